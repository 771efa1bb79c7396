//! The entries that carry one large entry through the log in fragments.
//!
//! A replica copies, checksums and sends an entry in one step, during which it handles no
//! heartbeat. A leader therefore logs a large entry as `FRAGMENT` entries and a final `JOIN` entry.
//! Other entries may come in between.
//!
//! ```text
//! FRAGMENT   | may grow (1) | bytes |
//! JOIN       | may grow (1) | kind (1) | first (8) | count (4) | length (4) |
//! DISCARD    empty
//! ```
//!
//! Applying a fragment stores its bytes as a row of a hidden keyspace. Flushes, snapshots and
//! backups therefore need no rule for an entry that is still incomplete. Applying the `JOIN`
//! deletes these rows, and executes the whole entry at the index of the `JOIN`. A state machine
//! sees no difference.
//!
//! A leader has one such entry in progress at a time. If it gives up, it logs a `DISCARD`. If it is
//! deposed, the `NOOP` that starts the next term has the same effect.

use strandline_disk::canary;

use crate::types::bytes::Bytes;
use crate::{
    BATCH_LEN_MAX, Batch, Entry, EntryHeader, EntryKind, Error, Index, KeyspaceId, Range, Read,
    Result,
};

const JOIN_LEN: usize = 18;

/// Encodes a fragment of an entry's command. `may_grow` says whether that entry may add data.
pub fn fragment_entry(bytes: &[u8], may_grow: bool) -> Vec<u8> {
    [&EntryHeader::of_kind(EntryKind::FRAGMENT).encode()[..], &[may_grow.into()], bytes].concat()
}

/// Encodes the entry that deletes the fragments of an entry that was given up.
pub fn discard_entry() -> Vec<u8> {
    EntryHeader::of_kind(EntryKind::DISCARD).encode().to_vec()
}

/// Returns the bytes that the command of a `FRAGMENT` entry carries.
///
/// # Errors
///
/// [`Error::Malformed`] if the command is invalid.
pub fn decode_fragment(command: &[u8]) -> Result<&[u8]> {
    match command {
        [0 | 1, bytes @ ..] => Ok(bytes),
        _ => Err(Error::malformed("fragment", "it does not start with 0 or 1")),
    }
}

/// The command of a `JOIN` entry, which describes an entry that was logged in fragments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Join {
    /// Whether that entry may add data.
    pub may_grow: bool,
    /// Its kind. The other fields of its header are those of the `JOIN` entry.
    pub kind: EntryKind,
    /// The index of its first fragment.
    pub first: Index,
    /// The number of its fragments. They are the next `FRAGMENT` entries from `first` on.
    pub count: u32,
    /// The length of its command in bytes.
    pub len: u32,
}

impl Join {
    /// Encodes the `JOIN` entry for an entry with this header.
    pub fn encode(&self, header: EntryHeader) -> Vec<u8> {
        let mut entry = EntryHeader { kind: EntryKind::JOIN, ..header }.encode().to_vec();
        entry.extend_from_slice(&[self.may_grow.into(), self.kind.0]);
        entry.extend_from_slice(&self.first.0.to_le_bytes());
        entry.extend_from_slice(&self.count.to_le_bytes());
        entry.extend_from_slice(&self.len.to_le_bytes());
        entry
    }

    /// Decodes the command of a `JOIN` entry.
    ///
    /// # Errors
    ///
    /// [`Error::Malformed`] if it is invalid.
    pub fn decode(command: &[u8]) -> Result<Join> {
        let malformed = |reason: &str| Err(Error::malformed("join entry", reason));
        if command.len() != JOIN_LEN || command[0] > 1 {
            return malformed("it must have 18 bytes and start with 0 or 1");
        }

        let kind = EntryKind(command[1]);
        if kind == EntryKind::NOOP || kind.is_internal() {
            return malformed("an entry of this kind cannot have fragments");
        }

        let fields = Bytes(command);
        Ok(Join {
            may_grow: command[0] == 1,
            kind,
            first: Index(fields.u64(2)),
            count: fields.u32(10),
            len: fields.u32(14),
        })
    }

    /// Concatenates the first [`count`](Self::count) of `fragments` into the whole command.
    ///
    /// # Errors
    ///
    /// The first error of `fragments`, or [`Error::Malformed`] if they have the wrong length.
    pub fn concatenate(
        &self,
        fragments: impl Iterator<Item = Result<impl AsRef<[u8]>>>,
    ) -> Result<Vec<u8>> {
        let len = self.len as usize;
        let mut command = Vec::with_capacity(len.min(2 * BATCH_LEN_MAX));
        for fragment in fragments.take(self.count as usize) {
            command.extend_from_slice(fragment?.as_ref());
        }

        if command.len() != len {
            let Join { first, count, .. } = self;
            let found = command.len();
            let reason =
                format!("{count} fragments from index {first} have {found} bytes instead of {len}");
            return Err(Error::malformed("join entry", reason));
        }
        Ok(command)
    }

    /// Returns the whole entry, given the `JOIN` entry and the concatenated command.
    pub fn entry<'a>(&self, join: &Entry<'_>, command: &'a [u8]) -> Entry<'a> {
        Entry { index: join.index, header: EntryHeader { kind: self.kind, ..join.header }, command }
    }

    /// Reads the whole command from the stored fragments, and adds their deletion to `deletions`.
    pub(crate) fn take_stored(&self, state: &dyn Read, deletions: &mut Batch) -> Result<Vec<u8>> {
        let from_first = Range::half_open(&row_key(self.first, 0)[..], None);
        self.concatenate(state.range(KeyspaceId::FRAGMENTS, from_first).map(|row| {
            let (key, bytes) = row?;
            deletions.delete(KeyspaceId::FRAGMENTS, &key)?;
            Ok(bytes)
        }))
    }
}

/// Returns the key of a fragment's row. The index keeps the rows in log order, and the term shows
/// whether the leader that logged them has been deposed.
#[expect(clippy::big_endian_bytes, reason = "keys must sort by index")]
fn row_key(index: Index, term: u64) -> Vec<u8> {
    [index.0.to_be_bytes(), term.to_be_bytes()].concat()
}

/// Adds the row of a `FRAGMENT` entry to `batch`.
pub(crate) fn store(entry: &Entry<'_>, batch: &mut Batch) -> Result<()> {
    let key = row_key(entry.index, entry.header.term);
    batch.put(KeyspaceId::FRAGMENTS, &key, decode_fragment(entry.command)?)
}

/// Adds the deletion of all stored fragments to `batch`.
pub(crate) fn discard(batch: &mut Batch) -> Result<()> {
    if canary!("engine/fragments-not-discarded") {
        return Ok(());
    }
    batch.delete_range(KeyspaceId::FRAGMENTS, &Range::all())
}

/// Like [`discard`], but only if the fragments are not from the leader of `term`.
pub(crate) fn discard_abandoned(state: &dyn Read, term: u64, batch: &mut Batch) -> Result<()> {
    // Every term starts with this call, so the stored fragments are all from one term.
    match state.range(KeyspaceId::FRAGMENTS, Range::all()).next().transpose()? {
        // The key ends with the term, so this compares only the terms.
        Some((key, _)) if !key.ends_with(&row_key(Index(0), term)[size_of::<Index>()..]) => {
            discard(batch)
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ENTRY_HEADER_LEN;

    #[test]
    fn the_entries_have_the_documented_layout() {
        let fragment = fragment_entry(b"bytes", true);
        assert_eq!((fragment[0], &fragment[ENTRY_HEADER_LEN..]), (4, &b"\x01bytes"[..]));
        assert_eq!(discard_entry(), [&[6][..], &[0; ENTRY_HEADER_LEN - 1]].concat());

        let join =
            Join { may_grow: false, kind: EntryKind::BATCH, first: Index(7), count: 2, len: 9 };
        let entry = join.encode(EntryHeader::of_kind(EntryKind::BATCH));
        let command = &entry[ENTRY_HEADER_LEN..];
        assert_eq!((entry[0], command), (5, &b"\0\x01\x07\0\0\0\0\0\0\0\x02\0\0\0\x09\0\0\0"[..]));
        assert_eq!(Join::decode(command).unwrap(), join);
        assert!((0..JOIN_LEN).all(|len| Join::decode(&command[..len]).is_err()));
    }

    #[test]
    fn fragments_of_the_wrong_length_are_not_joined() {
        let join =
            Join { may_grow: true, kind: EntryKind::BATCH, first: Index(1), count: 2, len: 4 };
        let concatenate = |fragments: &[&str]| join.concatenate(fragments.iter().map(Ok)).ok();

        assert_eq!(concatenate(&["ab", "cd", "of the next entry"]), Some(b"abcd".to_vec()));
        assert_eq!(concatenate(&["ab"]), None);
        assert_eq!(concatenate(&["ab", "cde"]), None);
    }
}
