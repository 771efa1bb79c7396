//! The *proof* of what a transaction has read: its key ranges, and hashes of the pairs in them. If
//! a later state gives the same hashes, the transaction would read the same there, and may commit.
//!
//! The writing node does not know the concurrent writes of other nodes. It therefore calls `prove`
//! at the commit and logs the result with the batch. Every replica calls `Proof::holds` before it
//! applies that batch.
//!
//! Comparing version numbers would be cheaper, but the replicas could disagree: one may have
//! compacted away a tombstone that another still has. The live pairs are the same on all of them.
//!
//! A replica applies no other entry while it computes a hash. A long scan is therefore split into
//! *parts* with a hash each, and the replica reads only the parts that [may have
//! changed](super::recent).
//!
//! A hash does not show a put of the value that a key already had. An ingestion must not delete
//! such a put, so its proof *forbids puts*: no live pair may be from an entry after its index.
//!
//! The proof of any write also has the [bindings](crate::commit::binding) of its handles,
//! because another node may have renamed or swapped their keyspaces.

use std::borrow::Cow;
use std::ops::Range;

use sha2::{Digest, Sha256};
use strandline_disk::canary;
use strandline_engine as engine;
use strandline_engine::{Index, KeyspaceId, Pair, Read, View};

use super::format::{Input, encode_ranges, length, malformed, put_bytes};
use crate::commit::binding::Binding;
use crate::commit::history::ReadSet;
use crate::keys::layout::Deadline;
use crate::keys::overlay::{Layered, Overlay};
use crate::keys::range::Bounds;

/// A longer list of reads is replaced by one range for each keyspace. The whole proof must fit into
/// the 12 MiB by which a record of the WAL can exceed a batch.
const READS_LEN_MAX: usize = 8 << 20;

/// A part ends once it reaches this size. Each pair counts as
/// `OVERHEAD + key length + value length`, so a part has 1,457 pairs of 116 bytes.
const PART_SIZE: usize = 256 << 10;
/// Each split adds `OVERHEAD + 2 * key length` bytes to the proof. Once the splits have added this
/// many, the last part takes all remaining pairs.
const CUTS_LEN_MAX: usize = 2 << 20;
/// The bytes that a pair or a split counts besides its keys and values.
const OVERHEAD: usize = 64;

/// A part starts with the byte 0 or 1, for `is_pending`. This value starts the deadline instead.
const TAG_DEADLINE: u8 = 2;
/// This value starts a keyspace and its name. Only the logs of earlier builds have it.
const TAG_NAME: u8 = 3;
/// This value starts a binding. The bindings come last.
const TAG_BINDING: u8 = 4;
/// This value stands alone, and comes first.
const TAG_FORBIDS_PUTS: u8 = 5;

/// The offset of the first tag, which follows the index.
const FIRST_TAG: usize = size_of::<u64>();

/// A decoded proof. An empty one has no parts, and always holds.
#[derive(Default)]
pub(crate) struct Proof {
    /// The index of the committed state that the transaction has read.
    pub at: Index,
    pub reads: ReadSet,
    /// The transaction is valid only in an entry from before this time.
    pub deadline: Option<Deadline>,
    forbids_puts: bool,
    bindings: Vec<Binding>,
    /// The write is valid only while none of these names belongs to another keyspace.
    names: Vec<(KeyspaceId, String)>,
    parts: Vec<Part>,
}

struct Part {
    /// Whether the transaction saw a write here that was not committed, and may never be.
    is_pending: bool,
    hash: [u8; 32],
    /// The positions of its ranges in [`Proof::reads`].
    ranges: Range<usize>,
}

/// Returns the encoded proof that `reads` have the pairs that they have in `snapshot`.
pub(crate) fn prove(reads: &ReadSet, snapshot: &Layered) -> engine::Result<Vec<u8>> {
    let is_long =
        reads.size() > READS_LEN_MAX && encode_ranges(reads.ranges()).len() > READS_LEN_MAX;
    let reads = if is_long { Cow::Owned(reads.hull()) } else { Cow::Borrowed(reads) };

    let mut proof = snapshot.view.index().0.to_le_bytes().to_vec();
    let mut part = PartBuilder::default();
    let mut cuts_len = 0;
    for (keyspace, bounds) in reads.ranges() {
        let mut rest = bounds.clone();
        for pair in pairs(snapshot, *keyspace, bounds) {
            let pair @ (key, _) = &pair?;
            if part.size >= PART_SIZE && cuts_len < CUTS_LEN_MAX {
                let start = std::mem::replace(&mut rest.start, key.clone());
                part.ranges.push((*keyspace, Bounds { start, end: Some(key.clone()) }));
                std::mem::take(&mut part).finish(&snapshot.overlay, &mut proof);
                cuts_len += OVERHEAD + 2 * key.len();
            }
            part.add(*keyspace, pair);
        }
        part.ranges.push((*keyspace, rest));
    }

    part.finish(&snapshot.overlay, &mut proof);
    Ok(proof)
}

/// Makes an encoded proof fail from `deadline` on.
pub(crate) fn limit(mut proof: Vec<u8>, deadline: Deadline) -> Vec<u8> {
    if deadline != Deadline::NEVER {
        proof.push(TAG_DEADLINE);
        proof.extend_from_slice(&deadline.0.to_le_bytes());
    }
    proof
}

/// Makes an encoded proof fail after any put in its ranges. An empty one stays empty.
pub(crate) fn forbid_puts(mut proof: Vec<u8>) -> Vec<u8> {
    if !proof.is_empty() {
        proof.insert(FIRST_TAG, TAG_FORBIDS_PUTS);
    }
    proof
}

/// Returns whether an encoded proof is a result of [`forbid_puts`].
pub(crate) fn forbids_puts(proof: &[u8]) -> bool {
    proof.get(FIRST_TAG) == Some(&TAG_FORBIDS_PUTS)
}

/// Adds a binding to an encoded proof, which may be empty.
pub(crate) fn add_binding(proof: &mut Vec<u8>, Binding { keyspace, opened }: Binding) {
    if proof.is_empty() {
        proof.extend_from_slice(&0_u64.to_le_bytes());
    }
    proof.push(TAG_BINDING);
    proof.extend_from_slice(&keyspace.0.to_le_bytes());
    proof.extend_from_slice(&opened.0.to_le_bytes());
}

/// Returns whether an encoded proof is that of a write which has read something.
pub(crate) fn has_reads(proof: &[u8]) -> bool {
    proof.get(FIRST_TAG).is_some_and(|tag| *tag != TAG_BINDING)
}

impl Proof {
    pub(crate) fn decode(bytes: &[u8]) -> engine::Result<Self> {
        if bytes.is_empty() {
            return Ok(Self::default());
        }
        let mut input = Input(bytes);
        let mut proof = Self { at: Index(input.u64()?), ..Self::default() };

        let mut ranges = Vec::new();
        while !input.0.is_empty() {
            match input.array()? {
                [TAG_DEADLINE] => proof.deadline = Some(Deadline(input.u64()?)),
                [TAG_NAME] => {
                    let keyspace = KeyspaceId(input.u32()?);
                    proof.names.push((keyspace, String::from_utf8_lossy(input.bytes()?).into()));
                }
                [TAG_BINDING] => {
                    let keyspace = KeyspaceId(input.u32()?);
                    proof.bindings.push(Binding { keyspace, opened: Index(input.u64()?) });
                }
                [TAG_FORBIDS_PUTS] => proof.forbids_puts = true,
                [flag @ (0 | 1)] => {
                    let hash = input.array()?;
                    let first = ranges.len();
                    ranges.extend(input.ranges()?);
                    let ranges = first..ranges.len();
                    proof.parts.push(Part { is_pending: flag == 1, hash, ranges });
                }
                [tag] => return Err(malformed(format!("a proof has the unknown tag {tag}"))),
            }
        }

        proof.reads = ReadSet::new(ranges.iter().cloned());
        if proof.reads.ranges() != ranges {
            return Err(malformed("the ranges of a proof overlap or are out of order".into()));
        }
        Ok(proof)
    }

    /// Returns a name that makes one of the write's handles stale in `view`.
    pub(crate) fn replaced_name(&self, view: &View) -> Option<String> {
        let is_replaced = |(keyspace, name): &&(KeyspaceId, String)| {
            view.keyspace(name).is_some_and(|holder| holder != *keyspace)
                && view.has_keyspace(*keyspace)
        };
        let of_names = || self.names.iter().find(is_replaced).map(|(_, name)| name.clone());
        self.bindings.iter().find_map(|binding| binding.replaced_name(view)).or_else(of_names)
    }

    /// Returns whether `view` has a put that the proof forbids. `written` is as for
    /// [`holds`](Self::holds), and is called only if the proof forbids any.
    pub(crate) fn has_forbidden_put(
        &self,
        view: &View,
        written: impl FnOnce() -> Option<Vec<bool>>,
    ) -> engine::Result<bool> {
        Ok(self.forbids_puts
            && written().is_none_or(|written| written.contains(&true))
            && self.reads.has_put_since(self.at, view)?)
    }

    pub(crate) fn part_count(&self) -> usize {
        self.parts.len()
    }

    /// Returns whether `state` has the pairs from which the proof was made. `written` tells for each
    /// range whether it was written since the proof's index, if that is known.
    pub(crate) fn holds(&self, state: &dyn Read, written: Option<&[bool]>) -> engine::Result<bool> {
        assert!(
            written.is_none_or(|written| written.len() == self.reads.ranges().len()),
            "each range of the proof has a flag"
        );

        if !canary!("library/proof-not-checked") {
            for part in &self.parts {
                // A part that no entry has written since the snapshot still has its hash. That does
                // not hold for a part with a pending write, which may never have been applied.
                let is_committed = !part.is_pending || canary!("library/pending-reads-trusted");
                if is_committed && written.is_some_and(|written| !part.is_among(written)) {
                    continue;
                }

                let mut found = PartBuilder::default();
                for (keyspace, bounds) in &self.reads.ranges()[part.ranges.clone()] {
                    for pair in pairs(state, *keyspace, bounds) {
                        found.add(*keyspace, &pair?);
                    }
                }
                if found.hash.finalize()[..] != part.hash {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Returns whether a range was `written` that the transaction has read in a committed state.
    pub(crate) fn is_outdated(&self, written: &[bool]) -> bool {
        self.parts.iter().any(|part| !part.is_pending && part.is_among(written))
    }
}

impl Part {
    fn is_among(&self, written: &[bool]) -> bool {
        written[self.ranges.clone()].contains(&true)
    }
}

#[derive(Default)]
struct PartBuilder {
    hash: Sha256,
    size: usize,
    ranges: Vec<(KeyspaceId, Bounds)>,
}

impl PartBuilder {
    fn add(&mut self, keyspace: KeyspaceId, (key, value): &Pair) {
        // Without the lengths, ("ab", "c") and ("a", "bc") would have the same hash.
        let header = [keyspace.0, length(key), length(value)].map(u32::to_le_bytes);
        self.hash.update(header.as_flattened());
        self.hash.update(key);
        self.hash.update(&value[..]);
        self.size += OVERHEAD + key.len() + value.len();
    }

    fn finish(mut self, pending: &Overlay, proof: &mut Vec<u8>) {
        self.ranges.retain(|(_, bounds)| !bounds.is_empty());
        proof.push(self.ranges.iter().any(|(id, bounds)| pending.touches(*id, bounds)).into());
        proof.extend_from_slice(&self.hash.finalize());
        put_bytes(proof, &encode_ranges(&self.ranges));
    }
}

fn pairs<'a>(
    state: &'a dyn Read,
    keyspace: KeyspaceId,
    bounds: &Bounds,
) -> Box<dyn Iterator<Item = engine::Result<Pair>> + 'a> {
    if canary!("library/proof-omits-scans") && !bounds.is_one_key() {
        return Box::new(std::iter::empty());
    }
    bounds.pairs(state, keyspace)
}
