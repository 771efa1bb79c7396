//! Keeps a key that a read has found expired from returning when the clock is set back.
//!
//! The background job deletes a key about a second after it has expired. To cover that time, a read
//! that finds an expired key raises a *mark* to its deadline, and saves it in a file. The store's
//! time never falls below the mark. If the clock does, the store first deletes the keys up to the
//! mark, then drops the mark, and follows the clock again (see `purge::follow_clock`). If it kept
//! the later time, a clock that was a year ahead for a moment would stop all expiry for that year.
//!
//! A read must not wait for an fsync, so the file is synced only when the store closes. Like the
//! journal, it survives the death of the process. It has these fields, in little-endian order:
//!
//! ```text
//! | magic "SLX1" (4) | mark in milliseconds since the Unix epoch (8) | CRC-32 of both (4) |
//! ```
//!
//! This assumes that every deadline is computed in this process. Another node would not know the
//! mark, and its new keys would be deleted early.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use strandline_disk::{Disk, OpenMode, flush_name, remove_durably};
use strandline_wal::Result as DiskResult;

use super::write::lock;

/// The name of the file in the group's directory.
pub(super) const FILE_NAME: &str = "seen-expired";
const MAGIC: [u8; 4] = *b"SLX1";
const LEN: usize = 16;

pub(crate) struct SeenExpired {
    /// The latest deadline that a read has found passed, or 0.
    mark_ms: AtomicU64,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// Held while the mark changes.
    file: Mutex<FileState>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FileState {
    Unchanged,
    Unsynced,
    /// The directory may belong to another process now.
    Closed,
}

impl SeenExpired {
    /// Returns a mark of 0, which is saved in `dir`.
    pub(super) fn new(disk: Arc<dyn Disk>, dir: &Path) -> Self {
        Self { mark_ms: 0.into(), disk, dir: dir.into(), file: FileState::Unchanged.into() }
    }

    fn path(&self) -> PathBuf {
        self.dir.join(FILE_NAME)
    }

    /// Reads the saved mark. A power cut can leave the file invalid, and it then counts as missing.
    pub(super) fn load(&self) {
        let mut bytes = [0; LEN];
        let file = self.disk.open(&self.path(), OpenMode::Read);
        let read = file.and_then(|file| file.read_at(&mut bytes, 0));
        self.mark_ms.store(read.ok().and_then(|_| decode(bytes)).unwrap_or(0), Ordering::Release);
    }

    pub(crate) fn mark_ms(&self) -> u64 {
        self.mark_ms.load(Ordering::Acquire)
    }

    /// Raises the mark to `deadline_ms`, provided that `has_passed` still holds.
    pub(super) fn raise(&self, deadline_ms: u64, has_passed: impl FnOnce() -> bool) {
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
    pub(super) fn clear(&self, deleted_ms: u64) -> DiskResult<()> {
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
    pub(super) fn close(&self) {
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
    use std::time::Duration;

    use strandline_disk::SimulatedDisk;
    use strandline_disk::simulated::Fault;

    use super::*;
    use crate::store::journal::PageCache;
    use crate::{Db, Keyspace, Result};

    const HOUR: Duration = Duration::from_secs(3600);

    /// Without background jobs, nothing deletes a key when it expires.
    fn open(disk: &Arc<SimulatedDisk>) -> Result<Db> {
        let mut options = Db::options();
        options.engine.background = false;
        Db::open_on(disk.mount(), "/db".as_ref(), &options, |_| PageCache::UNKNOWN)
    }

    fn tokens(db: &Db) -> Keyspace {
        db.expiring_keyspace("tokens").unwrap()
    }

    /// Puts two keys, and sets the store's time ahead so that `short` expires. A floor stands in
    /// for the wrong clock, which a restart thus corrects.
    fn run_ahead(db: &Db) {
        tokens(db).put_with_ttl("short", "", HOUR).unwrap();
        tokens(db).put_with_ttl("long", "", 9 * HOUR).unwrap();
        let ahead_ms = db.store().now_ms() + 2 * HOUR.as_millis() as u64;
        db.store().writer().unwrap().machine().time_floor().raise(ahead_ms);
    }

    fn keys(db: &Db) -> Vec<String> {
        tokens(db).iter().keys().map(|key| String::from_utf8(key.unwrap()).unwrap()).collect()
    }

    fn follows_clock(db: &Db) -> bool {
        db.transaction().now() <= std::time::SystemTime::now()
    }

    #[test]
    fn the_file_has_a_fixed_encoding() {
        let golden = *b"SLX1\x02\x01\0\0\0\0\0\0\x5f\xdb\xb9\x9b";
        assert_eq!(encode(0x0102), golden);
        assert_eq!(decode(golden), Some(0x0102));
        assert_eq!(decode(*b"SLX1\x03\x01\0\0\0\0\0\0\x5f\xdb\xb9\x9b"), None);
    }

    #[test]
    fn a_key_that_was_seen_expired_stays_expired_after_a_kill_or_a_close() {
        for seed in 0..20 {
            let disk = SimulatedDisk::new(seed);
            let db = open(&disk).unwrap();
            run_ahead(&db);
            if seed % 4 < 2 {
                assert_eq!(tokens(&db).get("short").unwrap(), None);
            } else {
                assert_eq!(keys(&db), ["long"]);
            }

            if seed % 2 == 0 {
                disk.kill();
                drop(db);
            } else {
                drop(db);
                disk.power_cut();
            }
            let db = open(&disk).unwrap();
            assert_eq!(keys(&db), ["long"], "seed {seed}");
            assert!(follows_clock(&db));
        }
    }

    #[test]
    fn a_reader_hides_the_key_and_an_erasure_accepts_the_file() {
        let disk = SimulatedDisk::new(1);
        let db = open(&disk).unwrap();
        run_ahead(&db);
        assert_eq!(keys(&db), ["long"]);

        let options = Db::options().read_only(true);
        let reader = crate::read_only::open(disk.mount(), "/db".as_ref(), &options).unwrap();
        assert_eq!(keys(&Db::of(reader.into())), ["long"]);
        db.erase_deleted().unwrap();
    }

    #[test]
    fn a_power_cut_during_the_correction_neither_revives_a_key_nor_expires_a_later_one() {
        let original = SimulatedDisk::new(1);
        let db = open(&original).unwrap();
        run_ahead(&db);
        assert_eq!(keys(&db), ["long"]);
        db.close().unwrap();

        for at in 1.. {
            let disk = original.fork(at);
            disk.fail_at(disk.operations() + at, Fault::PowerCut);
            let put = |db: Db| db.keyspace("tokens")?.put_with_ttl("new", "", HOUR / 2);
            let is_cut = open(&disk).and_then(put).is_err();
            disk.clear_faults();
            disk.power_cut();

            let found = keys(&open(&disk).unwrap());
            assert!(found == ["long", "new"] || is_cut && found == ["long"], "{at}: {found:?}");
            if !is_cut {
                break;
            }
        }
    }

    #[test]
    fn a_running_store_deletes_the_key_before_it_follows_the_clock() {
        let db = Db::temporary().unwrap();
        run_ahead(&db);
        let ahead = db.snapshot();
        assert_eq!(keys(&db), ["long"]);

        db.store().writer().unwrap().machine().time_floor().clear();
        while !follows_clock(&db) {
            assert_eq!(keys(&db), ["long"]);
            std::thread::sleep(Duration::from_millis(1));
        }

        // A snapshot with the wrong time must not expire the keys that are put afterwards.
        tokens(&db).put_with_ttl("new", "", HOUR / 2).unwrap();
        assert_eq!(ahead.get(&tokens(&db), "short").unwrap(), None);
        assert_eq!(keys(&db), ["long", "new"]);
    }

    #[test]
    #[cfg(feature = "replicated")]
    fn a_key_that_was_seen_expired_stays_expired_in_a_cluster_of_one() {
        let dir = tempfile::tempdir().unwrap();
        let address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let address = address.to_string();
        let open = || {
            let node = crate::replicated::NodeOptions::new(&address, &address).init(true);
            Db::options().replicated(node).open(dir.path()).unwrap()
        };

        let db = open();
        run_ahead(&db);
        assert_eq!(keys(&db), ["long"]);
        db.close().unwrap();

        let db = open();
        assert_eq!(keys(&db), ["long"]);
        while !follows_clock(&db) {
            std::thread::sleep(Duration::from_millis(1));
        }
        assert_eq!(keys(&db), ["long"]);
    }
}
