//! Tests of the apply loop.

use std::path::Path;

use strandline_disk::SimulatedDisk;

use super::*;
use crate::tree::tests::{BatchesOnly, returns};
use crate::{Db, DbOptions, Durability, EntryHeader, Options};

fn open(disk: &Arc<SimulatedDisk>) -> Db {
    let options = DbOptions { background: false, ..DbOptions::default() };
    Db::open_with(disk.clone(), Path::new("/store"), options, Box::new(BatchesOnly)).unwrap()
}

fn batch(key: &[u8]) -> Batch {
    let mut batch = Batch::new();
    batch.put(KeyspaceId::DEFAULT, key, b"value").unwrap();
    batch
}

/// No other thread drives the WAL, so the writer must sync the earlier entry itself.
#[test]
fn memory_write_returns_behind_a_pending_disk_write() {
    let db = open(&SimulatedDisk::new(1));
    db.append(&[batch(b"a").as_entry()], Durability::Disk).unwrap();
    let appending = db.clone();
    let writing = db.clone();
    let append = move || appending.append(&[batch(b"b").as_entry()], Durability::Memory);
    assert_eq!(returns(append).unwrap(), Index(2));
    assert_eq!(db.applied(), Index(0), "it is applied only after the first write is durable");
    let write = move || writing.write(&batch(b"c"), Durability::Memory);
    assert_eq!(returns(write).unwrap(), Index(3));
    assert_eq!(db.applied(), Index(3));
    for key in [b"a", b"b", b"c"] {
        assert!(db.get(KeyspaceId::DEFAULT, key).unwrap().is_some());
    }
}

#[test]
fn memory_write_reports_a_wal_failure() {
    let disk = SimulatedDisk::new(2);
    let db = open(&disk);
    db.append(&[batch(b"a").as_entry()], Durability::Disk).unwrap();
    disk.kill();
    returns(move || db.write(&batch(b"b"), Durability::Memory)).unwrap_err();
}

/// Counts the entries that it has started.
#[derive(Default)]
struct Counter(u8);

impl StateMachine for Counter {
    fn apply(&mut self, entry: &Entry<'_>, _: &mut Changes<'_>) -> Result<()> {
        self.0 += 1;
        let reason = "it could not read what it needs".into();
        let fails = entry.command == b"fails";
        if fails { Err(Error::Stopped { reason }) } else { Ok(()) }
    }

    fn state(&self) -> Vec<u8> {
        vec![self.0]
    }

    fn restore(&mut self, state: &[u8]) -> Result<()> {
        self.0 = state[0];
        Ok(())
    }
}

/// Regression: the state machine's state after a failed entry was saved as the state before it. On
/// replay, a request in that entry was then mistaken for a duplicate.
#[test]
fn partial_state_of_a_failed_entry_is_not_flushed() {
    let disk = SimulatedDisk::new(4);
    let options = DbOptions { background: false, ..DbOptions::default() };
    let machine = Box::new(Counter::default());
    let db = Db::open_with(disk.clone(), Path::new("/store"), options, machine).unwrap();
    let command = |bytes: &[u8]| {
        let mut payload = EntryHeader::of_kind(EntryKind::COMMAND).encode().to_vec();
        payload.extend_from_slice(bytes);
        payload
    };
    db.append(&[&command(b"a")], Durability::Disk).unwrap();
    db.flush().unwrap();
    // The append may return before the entry is applied.
    let _ = db.append(&[&command(b"fails")], Durability::Disk);
    let refused = db.flush().unwrap_err();
    assert!(matches!(refused, Error::Stopped { .. }), "{refused}");
    db.request_flush();
    let _ = db.work();
    assert_eq!((db.flushed(), db.machine_state()), (Index(1), vec![1]));
}

/// Writes the command as a key, and then panics at `b` while the flag is set.
struct Panicking(Arc<AtomicBool>);

impl StateMachine for Panicking {
    fn apply(&mut self, entry: &Entry<'_>, changes: &mut Changes<'_>) -> Result<()> {
        changes.put(KeyspaceId::DEFAULT, entry.command, b"value")?;
        let panics = entry.command == b"b" && self.0.load(Ordering::Relaxed);
        assert!(!panics, "injected panic");
        Ok(())
    }
}

/// Regression: the entry and the rest of its group were skipped. Later entries were applied over
/// the gap and flushed, and the WAL was trimmed.
#[test]
fn a_panic_while_an_entry_is_applied_stops_the_store() {
    for durability in [Durability::Disk, Durability::Memory] {
        let disk = SimulatedDisk::new(8);
        let panics = Arc::new(AtomicBool::new(true));
        let open = || {
            let options = DbOptions { background: false, ..DbOptions::default() };
            let machine = Box::new(Panicking(Arc::clone(&panics)));
            Db::open_with(disk.clone(), Path::new("/store"), options, machine).unwrap()
        };
        let db = open();
        let header = EntryHeader::of_kind(EntryKind::COMMAND).encode();
        let entries = [b"a", b"b", b"c"].map(|command| [&header[..], command].concat());
        let entries = entries.each_ref().map(Vec::as_slice);
        let assert_panicked = |result: Result<()>| match result {
            Err(Error::ApplyPanicked { index: Index(2), message }) => {
                assert_eq!(message, "injected panic")
            }
            other => panic!("{other:?}"),
        };
        let assert_stopped = |db: Db| {
            assert_panicked(db.check_running());
            for durability in [Durability::Disk, Durability::Memory] {
                assert_panicked(db.write(&batch(b"d"), durability).map(drop));
            }
            assert_panicked(db.flush());
            assert_eq!((db.applied(), db.flushed()), (Index(1), Index(0)));
            assert!(db.get(KeyspaceId::DEFAULT, b"a").unwrap().is_some());
            assert!(db.get(KeyspaceId::DEFAULT, b"b").unwrap().is_none(), "rolled back");
            db.close().unwrap();
        };
        assert_panicked(db.append(&entries, durability).and_then(|last| db.wait(last)));
        assert_stopped(db);
        // Replay panics at the same entry.
        assert_stopped(open());

        panics.store(false, Ordering::Relaxed);
        let db = open();
        assert_eq!(db.applied(), Index(3));
        for key in [b"a", b"b", b"c"] {
            assert!(db.get(KeyspaceId::DEFAULT, key).unwrap().is_some());
        }
    }
}

/// Regression: only the entry's writer got the error, and later writers waited forever.
#[test]
fn an_entry_that_cannot_be_applied_from_memory_stops_the_store() {
    let db = open(&SimulatedDisk::new(3));
    let command = EntryHeader::of_kind(EntryKind::COMMAND).encode();
    db.append(&[&command], Durability::Memory).unwrap_err();
    let written = returns(move || db.write(&batch(b"a"), Durability::Memory));
    assert!(matches!(written, Err(Error::Stopped { .. })), "{written:?}");
}

/// Regression: writes at level `Memory` were flushed and trimmed before the WAL reader reached
/// them, which stopped the store.
#[test]
fn trimming_does_not_break_the_apply_reader() {
    let mut options = DbOptions { background: false, ..DbOptions::default() };
    options.wal.segment_size = 64 << 10;
    let disk = SimulatedDisk::new(5);
    let opened = Db::open_with(disk, Path::new("/store"), options, Box::new(BatchesOnly));
    let db = opened.unwrap();
    let writing = db.clone();
    for _ in 0..100 {
        let mut batch = batch(b"a");
        batch.put(KeyspaceId::DEFAULT, b"b", &[7; 4000]).unwrap();
        db.write(&batch, Durability::Memory).unwrap();
    }
    let held = db.inner.committer.lock();
    let syncing = std::thread::spawn(move || writing.log().sync());
    while db.log().durable() < db.log().last() {
        std::thread::yield_now();
    }
    db.inner.engine.seal(Vec::new());
    while db.inner.background.flush().unwrap() != crate::Worked::Idle {}
    assert!(db.log().first().0 > 1, "the log was trimmed");
    drop(held);
    syncing.join().unwrap().unwrap();
    db.write(&batch(b"c"), Durability::Disk).unwrap();
}

/// Regression: a write at level `Memory` was accepted during close and lost.
#[test]
fn closing_loses_no_write() {
    for seed in 0..50 {
        let disk = SimulatedDisk::new(seed);
        let db = open(&disk);
        let writing = db.clone();
        let write = move || writing.write(&batch(b"a"), Durability::Memory);
        let writer = std::thread::spawn(move || (0_u64..).take_while(|_| write().is_ok()).count());
        while db.applied() < Index(5 + seed) {
            std::thread::yield_now();
        }
        db.close().unwrap();
        let count = writer.join().unwrap();
        drop(db);
        assert_eq!(open(&disk).applied(), Index(u64::try_from(count).unwrap()), "seed {seed}");
    }
}

/// Room for eight segments and a few tiny tables, but not for a ninth segment.
const SMALL_DISK: u64 = (512 + 60) << 10;

/// Regression: the WAL filled up before the memtable did, so nothing was flushed and it stayed
/// full.
#[test]
fn full_wal_triggers_a_flush() {
    for durability in [Durability::Disk, Durability::Memory] {
        fill_small_disk(durability);
    }
}

fn fill_small_disk(durability: Durability) {
    let mut options = DbOptions { background: false, ..DbOptions::default() };
    options.wal.segment_size = 64 << 10;
    let disk = SimulatedDisk::new(6);
    disk.set_capacity(Some(SMALL_DISK));
    let opened = Db::open_with(disk, Path::new("/store"), options, Box::new(BatchesOnly));
    let db = opened.unwrap();
    let mut refused = 0;
    // At level `Memory`, many writes share one group commit.
    for _ in 0..if durability == Durability::Disk { 1000 } else { 50_000 } {
        if let Err(error) = db.write(&batch(b"a"), durability) {
            assert!(error.is_full(), "{error}");
            refused += 1;
            while db.work().unwrap() != crate::Worked::Idle {}
        }
    }
    assert!((1..50).contains(&refused), "{refused} were refused");
}

/// Regression: the whole WAL was flushed, but a crash lost the trim. With nothing left to flush,
/// the WAL stayed full forever.
#[test]
fn a_log_that_was_full_accepts_writes_after_a_restart() {
    let disk = SimulatedDisk::new(7);
    disk.set_capacity(Some(SMALL_DISK));
    let open = || {
        let mut options = DbOptions { background: false, ..DbOptions::default() };
        options.wal.segment_size = 64 << 10;
        Db::open_with(disk.mount(), Path::new("/store"), options, Box::new(BatchesOnly)).unwrap()
    };
    let db = open();
    while db.write(&batch(b"a"), Durability::Disk).is_ok() {}
    let engine = &db.inner.engine;
    while engine.flush_work(engine.applied()).unwrap() == crate::Worked::Done {}
    disk.kill();
    drop(db);
    let db = open();
    assert!(db.write(&batch(b"b"), Durability::Disk).unwrap_err().is_full());
    while db.work().unwrap() != crate::Worked::Idle {}
    db.write(&batch(b"b"), Durability::Disk).unwrap();
}

/// Writes 64 KiB for each short entry.
struct Growing;

impl StateMachine for Growing {
    fn apply(&mut self, entry: &Entry<'_>, changes: &mut crate::Changes<'_>) -> Result<()> {
        changes.put(KeyspaceId::DEFAULT, &entry.index.0.to_le_bytes(), &[7; 64 << 10])
    }
}

/// Regression: a group of short entries with large writes was applied entirely before any flush,
/// also during replay.
#[test]
fn short_entries_with_large_effects_trigger_flushes() {
    let disk = SimulatedDisk::new(3);
    let open = || {
        let engine = Options { memtable_size: 128 << 10, sealed_max: 1, ..Options::default() };
        let options = DbOptions { engine, background: false, ..DbOptions::default() };
        Db::open_with(disk.mount(), Path::new("/store"), options, Box::new(Growing)).unwrap()
    };
    let db = open();
    let entry = EntryHeader::of_kind(EntryKind::COMMAND).encode();
    db.wait(db.append(&[&entry[..]; 200], Durability::Disk).unwrap()).unwrap();
    let check = |db: &Db| {
        assert_eq!(db.applied(), Index(200));
        let stats = db.stats().0;
        assert!(stats.active_bytes + stats.sealed_bytes < 1 << 20, "{stats:?}");
        assert!(db.get(KeyspaceId::DEFAULT, &200_u64.to_le_bytes()).unwrap().is_some());
    };
    check(&db);
    drop(db);
    disk.kill();
    check(&open());
}

/// Regression: the reader pinned the last replayed segment, so it was never recycled.
#[test]
fn a_replay_holds_no_segment() {
    let disk = SimulatedDisk::new(9);
    let open = || {
        let mut options = DbOptions { background: false, ..DbOptions::default() };
        options.wal.segment_size = 64 << 10;
        Db::open_with(disk.mount(), Path::new("/store"), options, Box::new(BatchesOnly)).unwrap()
    };
    let db = open();
    for _ in 0..40 {
        db.write(&batch(b"a"), Durability::Disk).unwrap();
    }
    drop(db);
    let db = open();
    db.flush().unwrap();
    let stats = db.log().stats();
    assert!(stats.first > Lsn(1), "the log was trimmed");
    assert_eq!(stats.segments_read, 0);
}

/// Regression: the WAL grew without bound when entries wrote little or nothing.
#[test]
fn a_log_of_entries_that_write_nothing_is_trimmed() {
    let engine = Options { memtable_size: 8 << 10, ..Options::default() };
    let mut options = DbOptions { engine, background: false, ..DbOptions::default() };
    options.wal.segment_size = 64 << 10;
    let machine = Box::new(Counter::default());
    let disk = SimulatedDisk::new(10);
    let db = Db::open_with(disk, Path::new("/store"), options, machine).unwrap();
    let command = EntryHeader::of_kind(EntryKind::COMMAND).encode();
    for _ in 0..100 {
        db.wait(db.append(&[&command], Durability::Disk).unwrap()).unwrap();
    }
    while db.work().unwrap() != crate::Worked::Idle {}
    assert!(db.flushed() > Index(50), "{}", db.flushed());
    assert!(db.log().first() > Lsn(1));
    assert_eq!(db.stats().0.active_bytes, 0);
}

#[test]
fn a_checkpoint_past_the_entry_recovers_a_replica_from_a_panic() {
    let replica = |disk: &Arc<SimulatedDisk>, panics| {
        let commit = crate::Commit::External;
        let options = DbOptions { commit, background: false, ..DbOptions::default() };
        let machine = Box::new(Panicking(Arc::new(AtomicBool::new(panics))));
        Db::open_with(disk.clone(), Path::new("/store"), options, machine).unwrap()
    };
    let commit = |db: &Db, command: &[u8]| {
        let header = EntryHeader::of_kind(EntryKind::COMMAND).encode();
        let lsn = db.log().append(&[&header[..], command].concat()).unwrap();
        db.log().sync().unwrap();
        db.commit(Index(lsn.0))
    };
    let disk = SimulatedDisk::new(1);
    let broken = replica(&disk, true);
    let healthy = replica(&SimulatedDisk::new(2), false);
    assert!(matches!(commit(&broken, b"b"), Err(Error::ApplyPanicked { index: Index(1), .. })));
    commit(&healthy, b"b").unwrap();
    healthy.flush().unwrap();

    crate::tree::tests::stage(&disk, Path::new("/staging"), &healthy.checkpoint()).unwrap();
    let mut install = broken.begin_install(Path::new("/staging")).unwrap();
    broken.continue_install(&mut install, &mut Default::default()).unwrap();
    broken.install(&install).unwrap();
    assert_eq!(commit(&broken, b"c").unwrap(), Index(2));
    assert!(broken.get(KeyspaceId::DEFAULT, b"b").unwrap().is_some());
}
