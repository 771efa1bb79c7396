//! Tests of who applies what was written.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use strandline_wal::disk::SimulatedDisk;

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

/// Nobody else drives the log, so who waits for what is before its write has to.
#[test]
fn a_write_at_level_memory_behind_one_that_waits_for_the_disk_returns() {
    let db = open(&SimulatedDisk::new(1));
    db.append(&[batch(b"a").as_entry()], Durability::Disk).unwrap();
    let (appending, writing) = (db.clone(), db.clone());
    let append = move || appending.append(&[batch(b"b").as_entry()], Durability::Memory);
    assert_eq!(returns(append).unwrap(), Index(2));
    assert_eq!(db.applied(), Index(0), "its turn comes when the first is durable");
    let write = move || writing.write(&batch(b"c"), Durability::Memory);
    assert_eq!(returns(write).unwrap(), Index(3));
    assert_eq!(db.applied(), Index(3));
    for key in [b"a", b"b", b"c"] {
        assert!(db.get(KeyspaceId::DEFAULT, key).unwrap().is_some());
    }
}

#[test]
fn a_write_at_level_memory_hears_that_the_log_has_failed() {
    let disk = SimulatedDisk::new(2);
    let db = open(&disk);
    db.append(&[batch(b"a").as_entry()], Durability::Disk).unwrap();
    disk.kill();
    returns(move || db.write(&batch(b"b"), Durability::Memory)).unwrap_err();
}

/// Counts what it has begun.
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

/// What the machine had made of an entry that failed was saved as the state before it: when the entry was applied again, a
/// request in it was taken for one that had been executed. Found by reading.
#[test]
fn what_is_left_of_an_entry_that_failed_is_not_flushed() {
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
    // Whoever appends it may be told that it is durable before it is applied.
    let _ = db.append(&[&command(b"fails")], Durability::Disk);
    let refused = db.flush().unwrap_err();
    assert!(matches!(refused, Error::Stopped { .. }), "{refused}");
    db.request_flush();
    let _ = db.work();
    assert_eq!((db.flushed(), db.machine_state()), (Index(1), vec![1]));
}

/// Sets the command's key, and panics once.
struct Panicking(Arc<AtomicBool>);

impl StateMachine for Panicking {
    fn apply(&mut self, entry: &Entry<'_>, changes: &mut Changes<'_>) -> Result<()> {
        let panics = entry.command == b"b" && self.0.swap(false, Ordering::Relaxed);
        assert!(!panics, "as the test wants it");
        changes.put(KeyspaceId::DEFAULT, entry.command, b"value")
    }
}

/// The entry was left out, and those behind it in its group. Later ones were applied over the gap and flushed, and the log was
/// trimmed. Found by reading.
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
        let append = || db.append(&entries, durability).and_then(|last| db.wait(last));
        // At level memory it is the writer's own panic.
        if let Ok(written) = catch_unwind(AssertUnwindSafe(append)) {
            assert!(matches!(written, Err(Error::Stopped { .. })), "{written:?}");
        }
        for durability in [Durability::Disk, Durability::Memory] {
            let written = db.write(&batch(b"d"), durability);
            assert!(matches!(written, Err(Error::Stopped { .. })), "{written:?}");
        }
        db.flush().unwrap_err();
        assert_eq!((db.applied(), db.flushed()), (Index(1), Index(0)));
        db.close().unwrap();
        let db = open();
        assert_eq!(db.applied(), Index(3));
        for key in [b"a", b"b", b"c"] {
            assert!(db.get(KeyspaceId::DEFAULT, key).unwrap().is_some());
        }
    }
}

/// The error was only told to who wrote the entry; those after it waited for their turn for ever.
#[test]
fn an_entry_that_cannot_be_applied_from_memory_stops_the_store() {
    let db = open(&SimulatedDisk::new(3));
    let command = EntryHeader::of_kind(EntryKind::COMMAND).encode();
    db.append(&[&command], Durability::Memory).unwrap_err();
    let written = returns(move || db.write(&batch(b"a"), Durability::Memory));
    assert!(matches!(written, Err(Error::Stopped { .. })), "{written:?}");
}

/// Writes at level memory were flushed and trimmed before whoever applies from the log had come that far. Then it found
/// nothing there, and the store stopped. Found by reading.
#[test]
fn who_applies_is_not_overtaken_by_the_trimming() {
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

/// A write at level memory was taken while the log was being closed, and was gone. Found by reading.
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

/// The log was full long before a memtable was, so that nothing was ever flushed, and it stayed full. Found by reading.
#[test]
fn a_log_that_is_full_has_memory_flushed() {
    for durability in [Durability::Disk, Durability::Memory] {
        fill_capped(durability);
    }
}

fn fill_capped(durability: Durability) {
    let mut options = DbOptions { background: false, ..DbOptions::default() };
    options.wal.segment_size = 64 << 10;
    options.wal.log_size_max = 512 << 10;
    let disk = SimulatedDisk::new(6);
    let opened = Db::open_with(disk, Path::new("/store"), options, Box::new(BatchesOnly));
    let db = opened.unwrap();
    let mut refused = 0;
    // At level memory many share a group.
    for _ in 0..if durability == Durability::Disk { 1000 } else { 50_000 } {
        if let Err(error) = db.write(&batch(b"a"), durability) {
            assert!(error.is_full(), "{error}");
            refused += 1;
            while db.work().unwrap() != crate::Worked::Idle {}
        }
    }
    assert!((1..50).contains(&refused), "{refused} were refused");
}

/// All of the log was in tables, and a crash came before a segment had noted that: it was full for ever, for nothing was left to be
/// flushed. Found by reading.
#[test]
fn a_log_that_was_full_takes_writes_after_a_restart() {
    let disk = SimulatedDisk::new(7);
    let open = || {
        let mut options = DbOptions { background: false, ..DbOptions::default() };
        options.wal.segment_size = 64 << 10;
        options.wal.log_size_max = 512 << 10;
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

/// Each entry of a few bytes writes 64 KiB.
struct Growing;

impl StateMachine for Growing {
    fn apply(&mut self, entry: &Entry<'_>, changes: &mut crate::Changes<'_>) -> Result<()> {
        changes.put(KeyspaceId::DEFAULT, &entry.index.0.to_le_bytes(), &[7; 64 << 10])
    }
}

/// Many short entries wrote large values in one group of the log: all were in memory before anything was flushed, also when the
/// store was opened again. Found by reading.
#[test]
fn short_entries_that_write_much_are_flushed_in_between() {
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

/// Whoever applies held the last segment that was replayed, so that it was not used again. Found by reading.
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

/// The log of entries that write little or nothing grew until a memtable was full of them. Found by reading.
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
