//! The log entries, replies and internal rows of a replicated store. See `docs/format/library.md`.

use sha2::{Digest, Sha256};
use strandline_engine as engine;
use strandline_engine::{EntryHeader, EntryKind, Index, KeyspaceId, Read};
use strandline_replication::Request;
use strandline_wal::canary;

use crate::keys::range::Bounds;
use crate::write::history::ReadSet;

/// Opens a session, whose id is the entry's index.
pub(crate) const OPEN_SESSION: EntryKind = EntryKind(32);
/// A numbered request of a session.
pub(crate) const REQUEST: EntryKind = EntryKind(33);

/// The keyspace of the cached replies and of the rows below. It is the first that a group creates.
pub(crate) const INTERNAL: KeyspaceId = KeyspaceId(1);
/// Holds the current [`Lease`], if any.
pub(crate) const LEASE_KEY: &[u8] = b"lease";

/// The index of a request without effect is stored in the slot `index % SKIPPED_SLOTS`. Reusing the
/// slots bounds their space, and affects only a change feed that is this many entries behind.
pub(crate) const SKIPPED_SLOTS: u64 = 1 << 20;

/// The most bytes of a batch. The rest of the engine's limit is left for the internal rows.
pub(crate) const WRITE_LEN_MAX: usize = engine::BATCH_LEN_MAX - (64 << 10);

/// A longer list of reads is replaced by one range for each keyspace.
const READS_LEN_MAX: usize = 8 << 20;

// Earlier versions used the tags 1 to 3, so their logs are refused.
const TAG_LEASE: u8 = 4;
const TAG_KEYSPACE: u8 = 5;
const TAG_WRITE: u8 = 6;

/// Returns the key of the slot for `index`.
pub(crate) fn skipped_key(index: Index) -> [u8; 4] {
    u32::try_from(index.0 % SKIPPED_SLOTS).expect("a slot number fits 32 bits").to_le_bytes()
}

/// The operation of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Body<'a> {
    /// Applies a batch, if the [proof](prove) is empty or still holds.
    Write { proof: &'a [u8], batch: &'a [u8] },
    /// Takes the lease for this many milliseconds, or gives it up if that is 0.
    Lease(u32),
    /// Creates or drops a keyspace, like a `KEYSPACE` entry with this command.
    Keyspace(&'a [u8]),
}

impl<'a> Body<'a> {
    pub(crate) fn encode_into(&self, out: &mut Vec<u8>) {
        match self {
            Body::Write { proof, batch } => {
                out.push(TAG_WRITE);
                put_bytes(out, proof);
                out.extend_from_slice(batch);
            }
            Body::Lease(length_ms) => {
                out.push(TAG_LEASE);
                out.extend_from_slice(&length_ms.to_le_bytes());
            }
            Body::Keyspace(command) => {
                out.push(TAG_KEYSPACE);
                out.extend_from_slice(command);
            }
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.encode_into(&mut out);
        out
    }

    fn decode(mut input: Input<'a>) -> engine::Result<Self> {
        Ok(match input.array::<1>()? {
            [TAG_WRITE] => Body::Write { proof: input.bytes()?, batch: input.0 },
            [TAG_LEASE] => Body::Lease(input.u32()?),
            [TAG_KEYSPACE] => {
                engine::decode_keyspace_command(input.0)?;
                Body::Keyspace(input.0)
            }
            [tag] => return Err(malformed(format!("a request has the unknown tag {tag}"))),
        })
    }
}

/// The start of a request entry, to which an encoded [`Body`] is appended. `owner` is a random
/// number that tells apart two sessions with the same id, which a forced recovery can cause.
pub(crate) fn request_prefix(header: EntryHeader, request: Request, owner: u32) -> Vec<u8> {
    let header = EntryHeader { kind: REQUEST, ..header }.encode();
    let session = request.session.to_le_bytes();
    let number = request.number.to_le_bytes();
    [&header[..], &session, &number, &owner.to_le_bytes()].concat()
}

pub(crate) fn decode_request(command: &[u8]) -> engine::Result<(Request, u32, Body<'_>)> {
    let mut input = Input(command);
    let request = Request { session: input.u64()?, number: input.u64()? };
    Ok((request, input.u32()?, Body::decode(input)?))
}

/// How a request ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The request has taken effect.
    Done = 0,
    /// The proof of a transaction no longer holds.
    Conflict = 1,
    /// The detail is the number of a keyspace that does not exist.
    NoKeyspace = 2,
    /// The detail is another session's lease. The request's number is still unused.
    Busy = 5,
    /// The request was not executed now, and it is not known whether it was earlier.
    Expired = 6,
}

/// The answer to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// How the request ended.
    pub outcome: Outcome,
    /// The entry that decided the outcome. After a retry, that is the first attempt.
    pub index: Index,
    /// More information, whose meaning depends on the outcome.
    pub detail: Vec<u8>,
}

impl Reply {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = [&[self.outcome as u8][..], &self.index.0.to_le_bytes()].concat();
        put_bytes(&mut out, &self.detail);
        out
    }

    /// Decodes the concatenated replies of a proposal.
    pub(crate) fn decode_all(bytes: &[u8]) -> engine::Result<Vec<Reply>> {
        use Outcome::*;
        const ALL: [Outcome; 5] = [Done, Conflict, NoKeyspace, Busy, Expired];

        let mut input = Input(bytes);
        let mut replies = Vec::new();
        while !input.0.is_empty() {
            let [code] = input.array()?;
            let outcome = ALL.into_iter().find(|outcome| *outcome as u8 == code);
            let outcome = outcome.ok_or_else(|| malformed(format!("unknown outcome {code}")))?;
            replies.push(Reply {
                outcome,
                index: Index(input.u64()?),
                detail: input.bytes()?.into(),
            });
        }
        Ok(replies)
    }
}

/// One session's exclusive right to write, which lets a transaction of its node finish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lease {
    pub session: u64,
    pub term: u64,
    pub since_ms: u64,
    pub length_ms: u32,
}

impl Lease {
    /// A lease is timed by one leader's clock, so it ends with the term, or if that clock goes
    /// back.
    pub(crate) fn is_valid_at(&self, header: &EntryHeader) -> bool {
        let age_ms = header.time_ms.checked_sub(self.since_ms);
        header.term == self.term && age_ms.is_some_and(|age_ms| age_ms < u64::from(self.length_ms))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let words = [self.session, self.term, self.since_ms].map(u64::to_le_bytes);
        [words.as_flattened(), &self.length_ms.to_le_bytes()].concat()
    }

    pub(crate) fn decode(bytes: &[u8]) -> engine::Result<Self> {
        let mut input = Input(bytes);
        let session = input.u64()?;
        let term = input.u64()?;
        let since_ms = input.u64()?;
        Ok(Self { session, term, since_ms, length_ms: input.u32()? })
    }
}

/// Returns a *proof* of what a transaction has read: a hash of the pairs in its ranges, the index
/// `at` which they were read, and the ranges. If a later state gives the same hash, the transaction
/// would read the same there. `at` is 0 if the pairs are not those of a committed state.
///
/// Versions would be cheaper to compare, but a replica may have compacted a deletion away that
/// another still has. The pairs are the same on all of them.
pub(crate) fn prove(
    reads: &ReadSet,
    snapshot: &dyn Read,
    mut at: Index,
) -> engine::Result<Vec<u8>> {
    let mut ranges = encode_ranges(reads.ranges());
    if ranges.len() > READS_LEN_MAX {
        let keyspaces = reads.ranges().chunk_by(|a, b| a.0 == b.0).map(|ranges| {
            let (keyspace, first) = &ranges[0];
            let (_, last) = &ranges[ranges.len() - 1];
            (*keyspace, Bounds { start: first.start.clone(), end: last.end.clone() })
        });
        ranges = encode_ranges(&keyspaces.collect::<Vec<_>>());
        // The caller has vouched only for the narrower ranges.
        at = Index(0);
    }
    Ok([&hash_ranges(&ranges, snapshot)?[..], &at.0.to_le_bytes(), &ranges].concat())
}

/// Returns the index and the ranges of a proof, unless it is empty.
pub(crate) fn reads_of(proof: &[u8]) -> engine::Result<Option<(Index, ReadSet)>> {
    if proof.is_empty() {
        return Ok(None);
    }
    let mut input = Input(proof);
    input.array::<32>()?;
    let at = Index(input.u64()?);

    let mut ranges = Vec::new();
    while !input.0.is_empty() {
        let keyspace = KeyspaceId(input.u32()?);
        let start = input.bytes()?;
        let end = input.bytes()?;
        let end = (!end.is_empty()).then(|| end.to_vec());
        ranges.push((keyspace, Bounds { start: start.to_vec(), end }));
    }
    Ok(Some((at, ReadSet::new(ranges.into_iter()))))
}

/// Returns whether `state` has the pairs from which `proof` was made. An empty proof always holds.
pub(crate) fn holds(proof: &[u8], state: &dyn Read) -> engine::Result<bool> {
    if proof.is_empty() || canary::is_on(canary::PROOF_NOT_CHECKED) {
        return Ok(true);
    }
    let mut input = Input(proof);
    let hash = input.array::<32>()?;
    let _at = input.u64()?;
    Ok(hash == hash_ranges(input.0, state)?)
}

fn encode_ranges(ranges: &[(KeyspaceId, Bounds)]) -> Vec<u8> {
    let mut out = Vec::new();
    for (keyspace, Bounds { start, end }) in ranges {
        out.extend_from_slice(&keyspace.0.to_le_bytes());
        put_bytes(&mut out, start);
        put_bytes(&mut out, end.as_deref().unwrap_or_default());
    }
    out
}

fn hash_ranges(ranges: &[u8], state: &dyn Read) -> engine::Result<[u8; 32]> {
    let mut input = Input(ranges);
    let mut hash = Sha256::new();
    while !input.0.is_empty() {
        let keyspace = KeyspaceId(input.u32()?);
        let start = input.bytes()?;
        let end = input.bytes()?;
        let mut add = |key: &[u8], value: &[u8]| {
            hash.update(
                [keyspace.0, length(key), length(value)].map(u32::to_le_bytes).as_flattened(),
            );
            hash.update(key);
            hash.update(value);
        };

        // A point lookup can use the Bloom filters, which a scan cannot.
        if end.strip_prefix(start) == Some(&[0]) {
            state.get(keyspace, start)?.inspect(|value| add(start, value));
            continue;
        }
        if canary::is_on(canary::PROOF_OMITS_SCANS) {
            continue;
        }
        let range = engine::Range::half_open(start, Some(end).filter(|end| !end.is_empty()));
        for pair in state.range(keyspace, range) {
            let (key, value) = pair?;
            add(&key, &value);
        }
    }
    Ok(hash.finalize().into())
}

fn length(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).expect("every field is limited to far less than 4 GiB")
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&length(bytes).to_le_bytes());
    out.extend_from_slice(bytes);
}

pub(crate) fn malformed(reason: String) -> engine::Error {
    engine::Error::Malformed { what: "entry", offset: 0, reason }
}

/// The bytes that are not decoded yet.
struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn take(&mut self, len: usize) -> engine::Result<&'a [u8]> {
        self.0.split_off(..len).ok_or_else(|| malformed("a request is truncated".into()))
    }

    fn array<const N: usize>(&mut self) -> engine::Result<[u8; N]> {
        Ok(self.take(N)?.try_into().expect("the length is right"))
    }

    fn u32(&mut self) -> engine::Result<u32> {
        self.array().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> engine::Result<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn bytes(&mut self) -> engine::Result<&'a [u8]> {
        let len = self.u32()?;
        self.take(usize::try_from(len).unwrap_or(usize::MAX))
    }
}

#[cfg(test)]
mod tests {
    use strandline_engine::ENTRY_HEADER_LEN;

    use super::*;

    #[test]
    fn requests_and_replies_have_a_fixed_encoding() {
        let golden: [(Body<'_>, &[u8]); 3] = [
            (Body::Write { proof: b"p", batch: b"b" }, b"\x06\x01\0\0\0pb"),
            (Body::Lease(9), b"\x04\x09\0\0\0"),
            (Body::Keyspace(b"\x02\x08\0\0\0"), b"\x05\x02\x08\0\0\0"),
        ];
        let request = Request { session: 5, number: 6 };
        let prefix = request_prefix(EntryHeader::of_kind(REQUEST), request, 7);
        let prefix = &prefix[ENTRY_HEADER_LEN..];
        assert_eq!(prefix, b"\x05\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0\x07\0\0\0");

        for (body, bytes) in golden {
            assert_eq!(body.encode(), bytes);
            let command = [prefix, bytes].concat();
            assert_eq!(decode_request(&command).unwrap(), (request, 7, body));
            assert!((0..prefix.len() + 5).all(|len| decode_request(&command[..len]).is_err()));
        }

        let reply = Reply { outcome: Outcome::Busy, index: Index(3), detail: b"d".into() };
        assert_eq!(reply.encode(), b"\x05\x03\0\0\0\0\0\0\0\x01\0\0\0d");
        assert_eq!(Reply::decode_all(&reply.encode()).unwrap(), [reply]);
    }
}
