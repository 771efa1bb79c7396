//! The digest of a backup, by which a restore proves that it has the right data. See
//! `docs/format/backup.md`.
//!
//! Hashing all pairs would make every backup read the whole store. The digest therefore covers the
//! two parts of a backup in different ways:
//!
//! - The *base* is restored byte for byte, so the hashes of its chunks stand for its data.
//! - The log after it is executed again, which could give other results. Each backup therefore
//!   adds a *check*: it lists the keys that were written since the previous one, and hashes what
//!   they hold. A restore stops at the index of each check, and reads the same keys.
//!
//! ```text
//!   base             check 1              check 2
//!    #-----------------|--------------------|------> log
//!   d0 = hash(files)   d1 = hash(d0, keys)  d2 = hash(d1, keys)
//! ```
//!
//! The lists are stored because a restore cannot derive them: a later version of a state machine
//! may skip a write that changes nothing, and must still restore the backup.
//!
//! A list has every key that got a value. A restore therefore also lists the keys that its replay
//! has written, and fails the check if one that the backup does not list has got another value.
//!
//! ```text
//! list    | probe | probe | ...
//! probe   | kind (1) | keyspace (4) | length (4) | key |
//! ```

use std::cmp::Ordering;
use std::collections::VecDeque;

use sha2::{Digest, Sha256};
use strandline_disk::Pacer;
use strandline_engine::{Index, KeyspaceId, Range, Read, View, WrittenKeys};

use crate::Result;
use crate::format::{Base, CHUNK_LEN, Invalid};

/// Reads the value of the key.
const GET: u8 = 1;
/// Reads the first pair at or after the key, which is the start of a deleted range.
const SEEK: u8 = 2;
const PROBE_HEADER_LEN: usize = 9;

/// One read of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Probe<'a> {
    kind: u8,
    keyspace: KeyspaceId,
    key: &'a [u8],
}

impl<'a> Probe<'a> {
    fn encode(&self, list: &mut Vec<u8>) {
        let len = u32::try_from(self.key.len()).expect("the engine bounds the length of a key");
        list.push(self.kind);
        list.extend(self.keyspace.0.to_le_bytes());
        list.extend(len.to_le_bytes());
        list.extend_from_slice(self.key);
    }

    /// Removes the first probe from `list`.
    pub(crate) fn decode(list: &mut &'a [u8]) -> std::result::Result<Self, Invalid> {
        let mut decode = || {
            let kind = *list.split_off_first().filter(|kind| [GET, SEEK].contains(kind))?;
            let mut number = || Some(u32::from_le_bytes(list.split_off(..4)?.try_into().ok()?));
            let keyspace = KeyspaceId(number()?);
            let len = usize::try_from(number()?).ok()?;
            Some(Probe { kind, keyspace, key: list.split_off(..len)? })
        };
        decode().ok_or_else(|| Invalid::Corrupt("it is not a list of keys".into()))
    }
}

/// A SHA-256 hash of numbers and of byte strings with their lengths.
#[derive(Default)]
struct Hash(Sha256);

impl Hash {
    fn number(&mut self, number: u64) {
        self.0.update(number.to_le_bytes());
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        self.0.update(bytes);
    }

    fn finish(self) -> u64 {
        u64::from_le_bytes(*self.0.finalize().first_chunk().expect("a hash has 32 bytes"))
    }
}

/// Returns the digest of a base without any check.
pub(crate) fn of_base(base: &Base) -> u64 {
    let mut hash = Hash::default();
    hash.number(base.index);
    for chunk in base.chunks() {
        hash.bytes(chunk.as_bytes());
    }
    hash.finish()
}

/// Returns the digest that follows `previous` at `index`. `state` is the result of a [`Checker`].
pub(crate) fn extend(previous: u64, index: u64, state: u64) -> u64 {
    let mut hash = Hash::default();
    for number in [previous, index, state] {
        hash.number(number);
    }
    hash.finish()
}

/// Hashes the keyspaces of a view, and what the probes of one check find in it.
pub(crate) struct Checker<'a> {
    view: &'a View,
    hash: Hash,
}

impl<'a> Checker<'a> {
    pub(crate) fn new(view: &'a View) -> Self {
        let mut hash = Hash::default();
        let keyspaces = view.keyspaces();
        hash.number(keyspaces.len() as u64);
        for (id, name) in keyspaces {
            hash.number(id.0.into());
            hash.bytes(name.as_bytes());
        }
        Self { view, hash }
    }

    /// Reads one key, and returns the number of bytes that it has hashed.
    pub(crate) fn read(&mut self, Probe { kind, keyspace, key }: Probe<'_>) -> Result<usize> {
        let found = if kind == GET {
            self.view.get(keyspace, key)?.map(|value| (key.to_vec(), value))
        } else {
            self.view.range(keyspace, Range::half_open(key, None)).next().transpose()?
        };

        self.hash.number(found.is_some().into());
        let Some((key, value)) = found else { return Ok(key.len()) };
        self.hash.bytes(&key);
        self.hash.bytes(&value);
        Ok(key.len() + value.len())
    }

    pub(crate) fn finish(self) -> u64 {
        self.hash.finish()
    }
}

/// Repeats a check on a restored store.
pub(crate) struct ReplayChecker<'a> {
    checker: Checker<'a>,
    /// The state at the previous check, or that of the base.
    before: &'a View,
    /// The keys that the replay has written since. Like those of the lists, they ascend.
    written: WrittenKeys,
    /// The part of the current slice of `written` that no probe has passed yet.
    slice: VecDeque<(KeyspaceId, Vec<u8>)>,
    /// Replicas need not agree on the contents of any other keyspace.
    keyspaces: Vec<KeyspaceId>,
}

impl<'a> ReplayChecker<'a> {
    pub(crate) fn new(before: &'a View, view: &'a View) -> Result<Self> {
        Ok(Self {
            checker: Checker::new(view),
            before,
            written: view.written_after(before.index())?,
            slice: VecDeque::new(),
            keyspaces: view.keyspaces().into_iter().map(|(id, _)| id).collect(),
        })
    }

    /// Reads the next probe of the lists.
    pub(crate) fn read(&mut self, probe: Probe<'_>) -> Result<()> {
        if probe.kind == GET {
            self.pass_written(Some((probe.keyspace, probe.key)))?;
        }
        self.checker.read(probe).map(drop)
    }

    pub(crate) fn finish(mut self) -> Result<u64> {
        self.pass_written(None)?;
        Ok(self.checker.finish())
    }

    /// Examines the written keys up to the `listed` one, or all that are left.
    fn pass_written(&mut self, listed: Option<(KeyspaceId, &[u8])>) -> Result<()> {
        loop {
            let Some((keyspace, key)) = self.slice.front() else {
                let Some(next) = self.written.next_slice(Pacer::SLICE_LEN)? else { return Ok(()) };
                self.slice = next.into();
                continue;
            };

            match listed.map_or(Ordering::Less, |listed| (*keyspace, &key[..]).cmp(&listed)) {
                Ordering::Greater => return Ok(()),
                // The backup has not hashed this pair, so adding it changes the result.
                Ordering::Less if self.has_new_value(*keyspace, key)? => {
                    self.checker.read(Probe { kind: GET, keyspace: *keyspace, key })?;
                }
                Ordering::Less | Ordering::Equal => {}
            }
            self.slice.pop_front();
        }
    }

    /// A key that is missing now proves nothing, because compaction may have dropped its deletion
    /// before the backup listed it. A later version may also add a write that changes nothing.
    fn has_new_value(&self, keyspace: KeyspaceId, key: &[u8]) -> Result<bool> {
        if self.keyspaces.binary_search(&keyspace).is_err() {
            return Ok(false);
        }
        let Some(value) = self.checker.view.get(keyspace, key)? else { return Ok(false) };
        Ok(self.before.get(keyspace, key)?.is_none_or(|old| old[..] != value[..]))
    }
}

/// Checks the keys of `view` that were written after `since`, and returns the result.
///
/// The work is done in slices as `pacer` allows. After each, `between` is called, with a list of
/// probes if one is complete.
pub(crate) fn check_changes(
    view: &View,
    since: Index,
    mut pacer: Pacer,
    mut between: impl FnMut(Option<Vec<u8>>) -> Result<()>,
) -> Result<u64> {
    // Replicas need not agree on the contents of internal keyspaces.
    let keyspaces: Vec<KeyspaceId> = view.keyspaces().into_iter().map(|(id, _)| id).collect();
    let mut written = view.written_after(since)?;
    let mut checker = Checker::new(view);
    let mut list = Vec::new();

    let mut slice = Some((SEEK, view.ranges_deleted_after(since)));
    while let Some((kind, mut keys)) = slice {
        keys.retain(|(keyspace, _)| keyspaces.binary_search(keyspace).is_ok());
        let probes = keys.iter().map(|(keyspace, key)| Probe { kind, keyspace: *keyspace, key });
        let mut probes = probes.peekable();
        while probes.peek().is_some() {
            let mut full = None;
            let read_slice = || -> Result<()> {
                let mut len = 0;
                while let Some(probe) = probes.next_if(|_| len < Pacer::SLICE_LEN) {
                    if (list.len() + PROBE_HEADER_LEN + probe.key.len()) as u64 > CHUNK_LEN {
                        assert!(full.is_none(), "a slice is shorter than a list");
                        full = Some(std::mem::take(&mut list));
                    }
                    probe.encode(&mut list);
                    len += PROBE_HEADER_LEN + checker.read(probe)?;
                }
                Ok(())
            };
            pacer.wait_and_run(Pacer::SLICE_LEN, read_slice)?;
            between(full)?;
        }

        between(None)?;
        let next = pacer.wait_and_run(Pacer::SLICE_LEN, || written.next_slice(Pacer::SLICE_LEN))?;
        slice = next.map(|keys| (GET, keys));
    }

    between((!list.is_empty()).then_some(list))?;
    Ok(checker.finish())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::tests::check_golden;

    #[test]
    fn a_list_matches_its_golden_file_and_no_part_of_a_probe_is_accepted() {
        let probes = [
            Probe { kind: SEEK, keyspace: KeyspaceId(0), key: b"" },
            Probe { kind: GET, keyspace: KeyspaceId(3), key: b"tide" },
        ];
        let mut list = Vec::new();
        for probe in probes {
            probe.encode(&mut list);
        }
        check_golden("v2/keys", &list);

        let mut rest = &list[..];
        assert_eq!([(); 2].map(|()| Probe::decode(&mut rest).unwrap()), probes);
        for end in PROBE_HEADER_LEN..list.len() {
            assert!(Probe::decode(&mut &list[PROBE_HEADER_LEN..end]).is_err());
        }
    }
}
