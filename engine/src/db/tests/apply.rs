//! Tests of the apply loop of a standalone store, and of the bounds on its memory and its WAL.

use Durability::{Disk, Memory};
use strandline_wal::Lsn;

use super::*;

/// Room for eight small segments and a few tiny tables, but not for a ninth segment.
const SMALL_DISK: u64 = (512 + 60) << 10;

fn small_segments() -> Setup {
    Setup::new().with(|options| options.wal.segment_size = 64 << 10)
}

/// No other thread drives the WAL, so the writer must sync the earlier entry itself.
#[test]
fn memory_write_returns_behind_a_pending_disk_write() {
    let db = Setup::new().open();
    returns(move || {
        assert_eq!(db.append(&[&command("a")], Disk).unwrap(), Index(1));
        assert_eq!(db.append(&[&command("b")], Memory).unwrap(), Index(2));
        assert_eq!(db.applied(), Index(0), "it is applied only after the first write is durable");

        assert_eq!(write(&db, b"c", Memory).unwrap(), Index(3));
        assert_eq!(db.applied(), Index(3));
        assert!(has(&db, b"a") && has(&db, b"b") && has(&db, b"c"));
    });
}

#[test]
fn memory_write_reports_a_wal_failure() {
    let setup = Setup::new();
    let db = setup.open();
    db.append(&[&command("a")], Disk).unwrap();
    setup.disk.kill();
    returns(move || write(&db, b"b", Memory)).unwrap_err();
}

/// Regression: the write was not durable, so its memtable could never be flushed.
#[test]
fn flush_finishes_despite_unsynced_writes() {
    let db = Setup::new().open();
    let index = write(&db, b"key", Memory).unwrap();
    assert_eq!(returns(move || db.inner.flush_applied().map(|()| db.flushed())).unwrap(), index);
}

#[test]
fn the_default_keyspace_is_not_dropped() {
    let db = Setup::new().open();
    db.drop_keyspace(KEYSPACE).unwrap_err();
    assert_eq!(db.applied(), Index(0));
}

/// Regression: the state machine's state after a failed entry was saved as the state before it. On
/// replay, a request in that entry was then mistaken for a duplicate.
#[test]
fn partial_state_of_a_failed_entry_is_not_flushed() {
    let db = Setup::new().open();
    db.append(&[&command("a")], Disk).unwrap();
    db.flush().unwrap();

    // The append may return before the entry is applied.
    let _ = db.append(&[&command("fails")], Disk);
    let refused = db.flush().unwrap_err();
    assert!(matches!(refused, Error::Stopped { .. }), "{refused}");
    db.request_flush();
    let _ = db.work();
    assert_eq!((db.flushed(), db.machine_state()), (Index(1), vec![1]));
}

/// Regression: the entry and the rest of its group were skipped. Later entries were applied over
/// the gap and flushed, and the WAL was trimmed.
#[test]
fn a_panic_while_an_entry_is_applied_stops_the_store() {
    let assert_panicked = |result: Result<()>| match result {
        Err(Error::ApplyPanicked { index: Index(2), message }) if message == "injected panic" => {}
        other => panic!("{other:?}"),
    };
    let assert_stopped = |db: Db| {
        assert_panicked(db.check_running());
        assert_panicked(write(&db, b"d", Disk).map(drop));
        assert_panicked(write(&db, b"d", Memory).map(drop));
        assert_panicked(db.flush());
        assert_eq!((db.applied(), db.flushed()), (Index(1), Index(0)));
        assert!(has(&db, b"a") && !has(&db, b"panics"), "only the entry is rolled back");
        db.close().unwrap();
    };

    for durability in [Disk, Memory] {
        let setup = Setup::new();
        let db = setup.open();
        let entries = [&command("a")[..], &command("panics"), &command("c")];
        assert_panicked(db.append(&entries, durability).and_then(|last| db.wait(last)));
        assert_stopped(db);
        // Replay panics at the same entry.
        assert_stopped(setup.open());

        let db = setup.open_with(Commands { is_fixed: true, started: 0 }).unwrap();
        assert_eq!(db.applied(), Index(3));
        assert!(has(&db, b"a") && has(&db, b"panics") && has(&db, b"c"));
    }
}

/// Regression: only the entry's writer got the error, and later writers waited forever.
#[test]
fn an_entry_that_cannot_be_applied_from_memory_stops_the_store() {
    let db = Setup::new().open();
    db.append(&[&command("fails")], Memory).unwrap_err();
    let written = returns(move || write(&db, b"a", Memory));
    assert!(matches!(written, Err(Error::Stopped { .. })), "{written:?}");
}

/// Regression: writes at level `Memory` were flushed and trimmed before the WAL reader reached
/// them, which stopped the store.
#[test]
fn trimming_does_not_break_the_apply_reader() {
    let db = small_segments().open();
    for _ in 0..100 {
        db.write(&batch(b"a", &[7; 4000]), Memory).unwrap();
    }

    std::thread::scope(|scope| {
        let _held = db.inner.committer.lock();
        scope.spawn(|| db.log().sync().unwrap());
        while db.log().durable() < db.log().last() {
            std::thread::yield_now();
        }
        db.inner.engine.seal(Vec::new());
        while db.inner.background.flush().unwrap() == Worked::Done {}
        assert!(db.log().first() > Lsn(1), "the log was trimmed");
    });
    write(&db, b"c", Disk).unwrap();
}

/// Regression: the WAL filled up before the memtable did, so nothing was flushed and it stayed
/// full.
#[test]
fn full_wal_triggers_a_flush() {
    // At level `Memory`, many writes share one group commit.
    for (durability, count) in [(Disk, 1000), (Memory, 50_000)] {
        let setup = small_segments();
        setup.disk.set_capacity(Some(SMALL_DISK));
        let db = setup.open();

        let mut refused = 0;
        for error in (0..count).filter_map(|_| write(&db, b"a", durability).err()) {
            assert!(error.is_full(), "{error}");
            refused += 1;
            work_all(&db);
        }
        assert!((1..50).contains(&refused), "{refused} were refused at level {durability:?}");
    }
}

/// Regression: the whole WAL was flushed, but a crash lost the trim. With nothing left to flush,
/// the WAL stayed full forever.
#[test]
fn a_log_that_was_full_accepts_writes_after_a_restart() {
    let setup = small_segments();
    setup.disk.set_capacity(Some(SMALL_DISK));
    let db = setup.open();
    while write(&db, b"a", Disk).is_ok() {}
    while db.inner.engine.flush_work(db.applied()).unwrap() == Worked::Done {}
    setup.disk.kill();
    drop(db);

    let db = setup.open();
    assert!(write(&db, b"b", Disk).unwrap_err().is_full());
    work_all(&db);
    write(&db, b"b", Disk).unwrap();
}

/// Regression: the reader pinned the last replayed segment, so it was never recycled.
#[test]
fn a_replay_holds_no_segment() {
    let setup = small_segments();
    let db = setup.open();
    for _ in 0..40 {
        write(&db, b"a", Disk).unwrap();
    }
    drop(db);

    let db = setup.open();
    db.flush().unwrap();
    assert!(db.log().first() > Lsn(1), "the log was trimmed");
    assert_eq!(db.log().stats().segments_read, 0);
}

/// Regression: the WAL grew without bound when entries wrote little or nothing.
#[test]
fn a_log_of_entries_that_write_nothing_is_trimmed() {
    let db = small_segments().with(|options| options.engine.memtable_size = 8 << 10).open();
    for _ in 0..100 {
        db.wait(db.append(&[&command("idles")], Disk).unwrap()).unwrap();
    }
    work_all(&db);
    assert!(db.flushed() > Index(50), "{}", db.flushed());
    assert!(db.log().first() > Lsn(1));
    assert_eq!(db.stats().0.active_bytes, 0);
}

/// Regression: the memtables were full of entries that were not durable, so writers waited forever
/// for a flush.
#[test]
fn writers_at_level_memory_are_not_stalled_for_ever() {
    let db = Setup::new().with(|options| options.engine.memtable_size = 8 << 10).open();
    for number in 0..200 {
        db.write(&batch(&[number], &[number; 1000]), Memory).unwrap();
    }
    assert!(has(&db, &[0]));
}

/// Regression: all entries of one append, or of one group during replay, were applied before memory
/// use was checked.
#[test]
fn memory_is_bounded_when_short_entries_have_large_effects() {
    let check = |db: &Db| {
        let stats = db.stats().0;
        assert!(stats.active_bytes + stats.sealed_bytes < 1 << 20, "{stats:?}");
        assert!((1..=200_u64).all(|index| has(db, &index.to_le_bytes())));
    };

    for durability in [Disk, Memory] {
        println!("{durability:?}");
        let mut setup = Setup::new().with(|options| options.engine.memtable_size = 128 << 10);
        setup.options.engine.sealed_max = 1;
        let db = setup.open();
        let last = db.append(&[&command("grows")[..]; 200], durability).unwrap();
        if durability == Disk {
            db.wait(last).unwrap();
        }
        check(&db);

        drop(db);
        setup.disk.kill();
        check(&setup.open());
    }
}

/// Regression: once the earlier write was durable, all of the queued entries were applied, although
/// they could not be flushed.
#[test]
fn memory_is_bounded_when_unsynced_entries_are_queued_behind_a_synced_one() {
    for background in [false, true] {
        let setup = Setup::new().with(|options| options.engine.memtable_size = 64 << 10);
        let db = setup.with(|options| options.background = background).open();

        // The first entry fills a group, so its sync does not cover the others.
        let first = db.log().append(&entry(EntryKind::NOOP, &[0; 1 << 20])).unwrap();
        let last = db.append(&[&command("grows")[..]; 200], Memory).unwrap();
        db.log().wait(first).unwrap();
        let stats = db.stats().0;
        assert!(stats.sealed_bytes < 2 << 20, "{stats:?}");

        if !background {
            assert!(db.applied() < last && db.durable() < last, "some entries are held back");
            db.wait(last).unwrap();
        }
        wait_until(|| db.applied() == last);
    }
}
