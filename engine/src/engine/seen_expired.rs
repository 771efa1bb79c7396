//! Keeps a key that a read has found expired from returning when the clock is set back.
//!
//! A store deletes a key some time after it has expired. To cover that time, a read that finds an
//! expired key raises a *mark* to its deadline, and saves it in a file. The store's time never falls
//! below the mark. If the clock does, the store first deletes the keys up to the mark, then drops
//! the mark, and follows the clock again. If it kept the later time, a clock that was a year ahead
//! for a moment would stop all expiry for that year.
//!
//! A read must not wait for an fsync, so the file is synced only when the store closes. It
//! survives the death of the process. It has these fields, in little-endian order:
//!
//! ```text
//! | magic "SLX1" (4) | mark in milliseconds since the Unix epoch (8) | CRC-32 of both (4) |
//! ```
//!
//! The owner must not apply the mark to deadlines that another node has computed since. That node
//! does not know the mark, and its new keys would be deleted early.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use strandline_disk::sync::lock;
use strandline_disk::{Disk, OpenMode, flush_name, remove_durably};
use strandline_wal::Result as DiskResult;

const MAGIC: [u8; 4] = *b"SLX1";
const LEN: usize = 16;

/// The latest deadline that the reads of one store have found passed.
#[derive(Debug)]
pub struct SeenExpired {
    /// The latest deadline that a read has found passed, or 0.
    mark_ms: AtomicU64,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// Held while the mark changes.
    file: Mutex<FileState>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileState {
    Unchanged,
    Unsynced,
    /// The directory may belong to another process now.
    Closed,
}

impl SeenExpired {
    /// The name of the file in the group's directory.
    pub const FILE_NAME: &str = "seen-expired";

    /// Returns a mark of 0, which is saved in `dir`.
    pub fn new(disk: Arc<dyn Disk>, dir: &Path) -> Self {
        Self { mark_ms: 0.into(), disk, dir: dir.into(), file: FileState::Unchanged.into() }
    }

    fn path(&self) -> PathBuf {
        self.dir.join(Self::FILE_NAME)
    }

    /// Reads the saved mark. A power cut can leave the file invalid, and it then counts as missing.
    pub fn load(&self) {
        let mut bytes = [0; LEN];
        let file = self.disk.open(&self.path(), OpenMode::Read);
        let read = file.and_then(|file| file.read_at(&mut bytes, 0));
        self.mark_ms.store(read.ok().and_then(|_| decode(bytes)).unwrap_or(0), Ordering::Release);
    }

    /// Returns the mark in milliseconds since the Unix epoch, or 0 if there is none.
    pub fn mark_ms(&self) -> u64 {
        self.mark_ms.load(Ordering::Acquire)
    }

    /// Raises the mark to `deadline_ms`, provided that `has_passed` still holds.
    pub fn raise(&self, deadline_ms: u64, has_passed: impl FnOnce() -> bool) {
        let mut state = lock(&self.file);
        if *state == FileState::Closed || deadline_ms <= self.mark_ms() || !has_passed() {
            return;
        }

        // Reads continue on a disk that is full or takes no writes. The mark is published last, so
        // that no other read returns before it is in the file.
        let _ = self.write(deadline_ms);
        *state = FileState::Unsynced;
        self.mark_ms.store(deadline_ms, Ordering::Release);
    }

    fn write(&self, mark_ms: u64) -> DiskResult<()> {
        let file = match self.disk.open(&self.path(), OpenMode::Write) {
            Err(error) if error.is_not_found() => self.disk.open(&self.path(), OpenMode::Create),
            opened => opened,
        };
        file?.write_at(&encode(mark_ms), 0)
    }

    /// Drops the mark, unless it has risen above `deleted_ms`. All keys up to that time must be
    /// durably deleted.
    ///
    /// # Errors
    ///
    /// If the file cannot be removed. The mark then stays.
    pub fn clear(&self, deleted_ms: u64) -> DiskResult<()> {
        let mut state = lock(&self.file);
        if *state != FileState::Closed && self.mark_ms() <= deleted_ms {
            // If a power cut brought the file back, keys that are put from now on would expire
            // early.
            remove_durably(&*self.disk, &self.path())?;
            *state = FileState::Unchanged;
            self.mark_ms.store(0, Ordering::Release);
        }
        Ok(())
    }

    /// Makes the mark durable, if the disk allows it. The directory must still be locked.
    pub fn close(&self) {
        if std::mem::replace(&mut *lock(&self.file), FileState::Closed) == FileState::Unsynced {
            let _ = self.make_durable();
        }
    }

    fn make_durable(&self) -> DiskResult<()> {
        self.disk.open(&self.path(), OpenMode::Write)?.sync()?;
        flush_name(&*self.disk, &self.path())?;
        self.disk.sync_dir(&self.dir)
    }
}

fn encode(mark_ms: u64) -> Vec<u8> {
    let fields = [&MAGIC[..], &mark_ms.to_le_bytes()].concat();
    [&fields[..], &crc32fast::hash(&fields).to_le_bytes()].concat()
}

fn decode(bytes: [u8; LEN]) -> Option<u64> {
    let mark_ms = u64::from_le_bytes(*bytes.strip_prefix(&MAGIC)?.first_chunk()?);
    (encode(mark_ms) == bytes).then_some(mark_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_has_a_fixed_encoding() {
        let golden = *b"SLX1\x02\x01\0\0\0\0\0\0\x5f\xdb\xb9\x9b";
        assert_eq!(encode(0x0102), golden);
        assert_eq!(decode(golden), Some(0x0102));
        assert_eq!(decode(*b"SLX1\x03\x01\0\0\0\0\0\0\x5f\xdb\xb9\x9b"), None);
    }
}
