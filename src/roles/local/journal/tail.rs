//! Reads the records that another process adds to its [journal](super).
//!
//! The journal has the writes that are acknowledged but not yet synced to the WAL. A read-only
//! store needs those too, so `catch_up` calls this module before it reads the WAL.
//!
//! From its start, a file holds a chain of records, each of which has the index of the one before.
//! An empty end record ends the chain, and the writer's next record overwrites it. A reader
//! therefore continues at the end record. If the file's first record has changed, the writer has
//! begun to reuse the file, and the reader starts again from its beginning.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use strandline_disk::{Disk, File, OpenMode};
use strandline_engine::Index;

use super::{RECORD_HEADER_LEN, Record, parse_name, paths};

/// The size of a read, unless a record is larger.
const READ_LEN: usize = 64 << 10;

/// A reader's positions in the files of a journal.
pub(crate) struct JournalTail {
    places: BTreeMap<PathBuf, Place>,
    /// The highest `Record::applied` so far. Every entry up to it is in the journal or durable in
    /// the WAL.
    applied: Index,
}

#[derive(Default)]
struct Place {
    /// The header of the file's first record.
    first: Vec<u8>,
    /// The offset of the next record, and the index of the one before it.
    offset: u64,
    previous: Option<Index>,
}

impl JournalTail {
    /// Starts at the beginning of the present files, and notes them as those of the current writer.
    pub(crate) fn find(disk: &dyn Disk, dir: &Path) -> Option<Self> {
        let places = paths(disk, dir).ok()?.into_iter().map(|path| (path, Place::default()));
        Some(Self { places: places.collect(), applied: Index::default() })
    }

    /// Passes the new entries to `visit`, in any order. Returns an index up to which every entry
    /// has been passed by now or is durable in the WAL, or `None` if only a recovery can judge the
    /// files.
    pub(crate) fn read(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
        visit: &mut impl FnMut(Index, &[u8]),
    ) -> Option<Index> {
        // There are two passes, for two reasons. A record can prove an entry that arrived in
        // another file just after that file was read, so only the proof of the first pass is
        // returned. And an invalid record may be a write in progress, so it counts as corrupt only
        // if both passes stop at it.
        let invalid = self.pass(disk, dir, visit)?;
        let applied = self.applied;
        let is_stuck = self.pass(disk, dir, visit)?.iter().any(|place| invalid.contains(place));
        (!is_stuck).then_some(applied)
    }

    /// Returns whether all files that were seen still exist. A new writer removes them, and may
    /// then give the indexes of their last entries to other writes.
    pub(crate) fn is_of_current_writer(&self, disk: &dyn Disk, dir: &Path) -> bool {
        paths(disk, dir).is_ok_and(|paths| self.places.keys().all(|path| paths.contains(path)))
    }

    /// Reads each file up to its end record. Returns the files and offsets at which it found an
    /// invalid record instead.
    fn pass(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
        visit: &mut impl FnMut(Index, &[u8]),
    ) -> Option<Vec<(PathBuf, u64)>> {
        let mut invalid = Vec::new();
        for path in paths(disk, dir).ok()? {
            let (_, salt) = parse_name(&path)?;
            let file = disk.open(&path, OpenMode::Read).ok()?;
            let place = self.places.entry(path.clone()).or_default();

            let has_ended = place.advance(&*file, salt, |record| {
                self.applied = self.applied.max(record.applied);
                visit(record.index, record.entry);
            })?;
            if !has_ended {
                invalid.push((path, place.offset));
            }
        }
        Some(invalid)
    }
}

impl Place {
    /// Passes the new records to `visit`. Returns `true` if it has reached the end record, `false`
    /// if it has stopped at an invalid record, and `None` after an I/O error.
    fn advance(
        &mut self,
        file: &dyn File,
        salt: u32,
        mut visit: impl FnMut(Record<'_>),
    ) -> Option<bool> {
        let first = read(file, 0, RECORD_HEADER_LEN)?;
        if first.is_empty() {
            return Some(true);
        }
        if first != self.first {
            *self = Self { first, offset: 0, previous: None };
        }

        let mut len = READ_LEN;
        loop {
            let bytes = read(file, self.offset, len)?;
            let mut rest = &bytes[..];

            // While a write is in progress, a valid record from an earlier use of the file can
            // follow. Its `previous` does not continue the chain.
            while let Some(record) = Record::decode(salt, rest)
                && self.previous.is_none_or(|previous| previous == record.previous)
            {
                if record.entry.is_empty() {
                    return Some(true);
                }
                let record_len = RECORD_HEADER_LEN + record.entry.len();
                rest = &rest[record_len..];
                self.offset += record_len as u64;
                self.previous = Some(record.index);
                visit(record);
            }

            // Read again only if the next record is in the file, but did not fit into the buffer.
            let needed = Record::stated_len(rest).unwrap_or(RECORD_HEADER_LEN);
            let is_in_file = self.offset + needed as u64 <= file.len().ok()?;
            if bytes.len() < len || needed <= rest.len() || !is_in_file {
                return Some(false);
            }
            len = needed.max(READ_LEN);
        }
    }
}

/// Reads `len` bytes at `offset`, or fewer at the end of the file.
fn read(file: &dyn File, offset: u64, len: usize) -> Option<Vec<u8>> {
    let mut bytes = vec![0; len];
    let count = file.read_at(&mut bytes, offset).ok()?;
    bytes.truncate(count);
    Some(bytes)
}
