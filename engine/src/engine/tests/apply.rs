//! Tests of the apply loop of a standalone store, and of the bounds on its memory and its WAL.
//!
//! The stores run the state machine `Commands` from `mod.rs`. The command `fails` returns an error,
//! `panics` panics, `idles` writes nothing, and `grows` writes 50 kB. Any other command puts its
//! own name as a key. `returns` fails a test that hangs.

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
    let engine = Setup::new().open();
    returns(move || {
        assert_eq!(engine.append(&[&command("a")], Disk).unwrap(), Index(1));
        assert_eq!(engine.append(&[&command("b")], Memory).unwrap(), Index(2));
        assert_eq!(
            engine.applied(),
            Index(0),
            "it is applied only after the first write is durable"
        );

        assert_eq!(write(&engine, b"c", Memory).unwrap(), Index(3));
        assert_eq!(engine.applied(), Index(3));
        assert!(has(&engine, b"a") && has(&engine, b"b") && has(&engine, b"c"));
    });
}

#[test]
fn memory_write_reports_a_wal_failure() {
    let setup = Setup::new();
    let engine = setup.open();
    engine.append(&[&command("a")], Disk).unwrap();
    setup.disk.kill();
    returns(move || write(&engine, b"b", Memory)).unwrap_err();
}

/// Regression: the write was not durable, so its memtable could never be flushed.
#[test]
fn flush_finishes_despite_unsynced_writes() {
    let engine = Setup::new().open();
    let index = write(&engine, b"key", Memory).unwrap();
    assert_eq!(
        returns(move || engine.inner.flush_applied().map(|()| engine.flushed())).unwrap(),
        index
    );
}

#[test]
fn the_default_keyspace_is_not_dropped() {
    let engine = Setup::new().open();
    engine.drop_keyspace(KEYSPACE).unwrap_err();
    assert_eq!(engine.applied(), Index(0));
}

/// Regression: the state machine's state after a failed entry was saved as the state before it. On
/// replay, a request in that entry was then mistaken for a duplicate.
#[test]
fn partial_state_of_a_failed_entry_is_not_flushed() {
    let engine = Setup::new().open();
    engine.append(&[&command("a")], Disk).unwrap();
    engine.flush().unwrap();

    // The append may return before the entry is applied.
    let _ = engine.append(&[&command("fails")], Disk);
    let refused = engine.flush().unwrap_err();
    assert!(matches!(refused, Error::Stopped { .. }), "{refused}");
    engine.request_flush();
    let _ = engine.work();
    // The machine's state counts the commands that it has started. It must not include the second.
    assert_eq!((engine.flushed(), engine.machine_state()), (Index(1), vec![1]));
}

/// Regression: the entry and the rest of its group were skipped. Later entries were applied over
/// the gap and flushed, and the WAL was trimmed.
#[test]
fn a_panic_while_an_entry_is_applied_stops_the_store() {
    let assert_panicked = |result: Result<()>| match result {
        Err(Error::ApplyPanicked { index: Index(2), message }) if message == "injected panic" => {}
        other => panic!("{other:?}"),
    };
    let assert_stopped = |engine: Engine| {
        assert_panicked(engine.check_running());
        assert_panicked(write(&engine, b"d", Disk).map(drop));
        assert_panicked(write(&engine, b"d", Memory).map(drop));
        assert_panicked(engine.flush());
        assert_eq!((engine.applied(), engine.flushed()), (Index(1), Index(0)));
        assert!(has(&engine, b"a") && !has(&engine, b"panics"), "only the entry is rolled back");
        engine.close().unwrap();
    };

    for durability in [Disk, Memory] {
        let setup = Setup::new();
        let engine = setup.open();
        let entries = [&command("a")[..], &command("panics"), &command("c")];
        assert_panicked(engine.append(&entries, durability).and_then(|last| engine.wait(last)));
        assert_stopped(engine);
        // Replay panics at the same entry.
        assert_stopped(setup.open());

        let engine = setup.open_with(Commands { is_fixed: true, started: 0 }).unwrap();
        assert_eq!(engine.applied(), Index(3));
        assert!(has(&engine, b"a") && has(&engine, b"panics") && has(&engine, b"c"));
    }
}

/// Regression: only the entry's writer got the error, and later writers waited forever.
#[test]
fn an_entry_that_cannot_be_applied_from_memory_stops_the_store() {
    let engine = Setup::new().open();
    engine.append(&[&command("fails")], Memory).unwrap_err();
    let written = returns(move || write(&engine, b"a", Memory));
    assert!(matches!(written, Err(Error::Stopped { .. })), "{written:?}");
}

/// Regression: writes at level `Memory` were flushed and trimmed before the WAL reader reached
/// them, which stopped the store.
#[test]
fn trimming_does_not_break_the_apply_reader() {
    let engine = small_segments().open();
    for _ in 0..100 {
        engine.write(&batch(b"a", &[7; 4000]), Memory).unwrap();
    }

    std::thread::scope(|scope| {
        // Hold the applier's lock, so that its reader stays at the first entry while the WAL is
        // synced, flushed and trimmed.
        let _held = engine.inner.committer.lock();
        scope.spawn(|| engine.log().sync().unwrap());
        while engine.log().durable() < engine.log().last() {
            std::thread::yield_now();
        }
        engine.inner.tree.seal(Vec::new());
        while engine.inner.background.flush().unwrap() == Worked::Done {}
        assert!(engine.log().first() > Lsn(1), "the log was trimmed");
    });
    // This entry is applied from the WAL, so the reader has to skip the trimmed entries.
    write(&engine, b"c", Disk).unwrap();
}

/// Regression: the WAL filled up before the memtable did, so nothing was flushed and it stayed
/// full.
#[test]
fn full_wal_triggers_a_flush() {
    // At level `Memory`, many writes share one group commit.
    for (durability, count) in [(Disk, 1000), (Memory, 50_000)] {
        let setup = small_segments();
        setup.disk.set_capacity(Some(SMALL_DISK));
        let engine = setup.open();

        let mut refused = 0;
        for error in (0..count).filter_map(|_| write(&engine, b"a", durability).err()) {
            assert!(error.is_full(), "{error}");
            refused += 1;
            work_all(&engine);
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
    let engine = setup.open();
    while write(&engine, b"a", Disk).is_ok() {}
    // Flush through the tree, which does not trim the WAL.
    while engine.inner.tree.flush_work(engine.applied()).unwrap() == Worked::Done {}
    setup.disk.kill();
    drop(engine);

    let engine = setup.open();
    // The refused write must repeat the trim, which makes room for the next attempt.
    assert!(write(&engine, b"b", Disk).unwrap_err().is_full());
    work_all(&engine);
    write(&engine, b"b", Disk).unwrap();
}

/// Regression: the reader pinned the last replayed segment, so it was never recycled.
#[test]
fn a_replay_holds_no_segment() {
    let setup = small_segments();
    let engine = setup.open();
    for _ in 0..40 {
        write(&engine, b"a", Disk).unwrap();
    }
    drop(engine);

    let engine = setup.open();
    engine.flush().unwrap();
    assert!(engine.log().first() > Lsn(1), "the log was trimmed");
    assert_eq!(engine.log().stats().segments_read, 0);
}

/// Regression: the WAL grew without bound when entries wrote little or nothing.
#[test]
fn a_log_of_entries_that_write_nothing_is_trimmed() {
    let engine = small_segments().with(|options| options.engine.memtable_size = 8 << 10).open();
    for _ in 0..100 {
        engine.wait(engine.append(&[&command("idles")], Disk).unwrap()).unwrap();
    }
    work_all(&engine);
    assert!(engine.flushed() > Index(50), "{}", engine.flushed());
    assert!(engine.log().first() > Lsn(1));
    assert_eq!(engine.stats().0.active_bytes, 0);
}

/// Regression: the memtables were full of entries that were not durable, so writers waited forever
/// for a flush.
#[test]
fn writers_at_level_memory_are_not_stalled_for_ever() {
    let engine = Setup::new().with(|options| options.engine.memtable_size = 8 << 10).open();
    for number in 0..200 {
        engine.write(&batch(&[number], &[number; 1000]), Memory).unwrap();
    }
    assert!(has(&engine, &[0]));
}

/// Regression: all entries of one append, or of one group during replay, were applied before memory
/// use was checked.
#[test]
fn memory_is_bounded_when_short_entries_have_large_effects() {
    // The entries write 10 MB in total, of which less than 1 MiB may be in memory.
    let check = |engine: &Engine| {
        let stats = engine.stats().0;
        assert!(stats.active_bytes + stats.sealed_bytes < 1 << 20, "{stats:?}");
        assert!((1..=200_u64).all(|index| has(engine, &index.to_le_bytes())));
    };

    for durability in [Disk, Memory] {
        println!("{durability:?}");
        let mut setup = Setup::new().with(|options| options.engine.memtable_size = 128 << 10);
        setup.options.engine.sealed_max = 1;
        let engine = setup.open();
        let last = engine.append(&[&command("grows")[..]; 200], durability).unwrap();
        if durability == Disk {
            engine.wait(last).unwrap();
        }
        check(&engine);

        drop(engine);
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
        let engine = setup.with(|options| options.background = background).open();

        // The first entry fills a group, so its sync does not cover the others.
        let first = engine.log().append(&entry(EntryKind::NOOP, &[0; 1 << 20])).unwrap();
        let last = engine.append(&[&command("grows")[..]; 200], Memory).unwrap();
        engine.log().wait(first).unwrap();
        let stats = engine.stats().0;
        assert!(stats.sealed_bytes < 2 << 20, "{stats:?}");

        if !background {
            assert!(
                engine.applied() < last && engine.durable() < last,
                "some entries are held back"
            );
            engine.wait(last).unwrap();
        }
        wait_until(|| engine.applied() == last);
    }
}
