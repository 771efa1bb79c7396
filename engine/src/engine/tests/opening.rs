//! Tests of opening and closing a store.
//!
//! The tests that reopen a store on a full disk rely on this: opening cannot write a new manifest
//! then, so the one that it has read is not known to be durable until `confirm` succeeds.

use strandline_disk::Disk;

use super::*;
use crate::log_dir;

/// Returns the setup of a closed store that has flushed one write.
fn flushed() -> Setup {
    let setup = Setup::new();
    let engine = setup.open();
    write(&engine, b"key", Durability::Disk).unwrap();
    engine.flush().unwrap();
    setup
}

/// The replayed entries exceed the memtable limit, and no flush can succeed.
#[test]
fn a_store_opens_on_a_full_disk() {
    let setup = Setup::new();
    let engine = setup.open();
    for number in 0..200 {
        engine.put(KEYSPACE, &[number], &[number; 1000]).unwrap();
    }
    drop(engine);

    setup.disk.set_full(true);
    let engine = setup.with(|options| options.engine.memtable_size = 8 << 10).open();
    for number in 0..200 {
        assert_eq!(engine.get(KEYSPACE, &[number]).unwrap().unwrap(), [number; 1000]);
    }
}

/// Regression: such entries became durable, and the store could never be opened again.
#[test]
fn entries_that_cannot_be_applied_are_not_appended() {
    let Setup { disk, options } = Setup::new();
    let open = || Engine::open_on_disk(disk.mount(), Path::new(DIR), options.clone()).unwrap();
    let engine = open();
    let valid = entry(EntryKind::NOOP, b"");
    for other in [
        b"short".to_vec(),
        entry(EntryKind::BATCH, b"no batch"),
        entry(EntryKind::KEYSPACE, b""),
        entry(EntryKind::MEMBERSHIP, b"\x01"),
        command("of a server"),
    ] {
        let refused = engine.append(&[&valid, &other], Durability::Disk);
        assert!(matches!(refused, Err(Error::Malformed { .. })), "{refused:?}");
    }

    assert_eq!(engine.append(&[&valid], Durability::Disk).unwrap(), Index(1));
    drop(engine);
    assert_eq!(open().applied(), Index(1));
}

/// Regression: with the WAL deleted and nothing flushed, the store opened as empty.
#[test]
fn a_store_that_has_lost_its_log_is_not_opened_empty() {
    let setup = Setup::new();
    write(&setup.open(), b"key", Durability::Disk).unwrap();
    for file in setup.disk.files() {
        if file.path.starts_with(log_dir(Path::new(DIR))) {
            setup.disk.remove(&file.path).unwrap();
        }
    }

    // The second attempt checks that the first has not created an empty WAL.
    for _ in 0..2 {
        let error = setup.open_with(Commands::default()).unwrap_err();
        assert!(error.to_string().contains("files are missing"), "{error}");
    }
}

/// On a full disk the manifest may exist only in the page cache. A power cut can then bring back an
/// earlier state, which needs the WAL.
#[test]
fn log_is_kept_until_the_manifest_is_durable() {
    let setup = flushed();
    setup.disk.set_full(true);
    let engine = setup.open();
    assert!(engine.reset_log(Index(2)).unwrap_err().is_full());
    assert_eq!(engine.log().last().0, 1);

    setup.disk.set_full(false);
    engine.reset_log(Index(2)).unwrap();
    assert_eq!(engine.log().first().0, 2);
    drop(engine);
    setup.disk.power_cut();
    assert!(has(&setup.open(), b"key"));
}

/// Replay stalls, and the compaction that it waits for finds a corrupt table.
#[test]
fn store_opens_when_compaction_finds_corruption_during_replay() {
    let mut setup = Setup::new();
    let engine = setup.open();
    for _ in 0..5 {
        write(&engine, b"key", Durability::Disk).unwrap();
        engine.flush().unwrap();
    }
    engine.put(KEYSPACE, b"key", b"last").unwrap();
    drop(engine);

    for path in &tables(&setup.disk) {
        // Offset 40 is in the first data block, which opening does not read.
        setup.disk.corrupt(path, 40, &[0xa5; 8]);
    }
    // With these limits, the five tables in level 0 stall the replay of the last write.
    setup.options.engine.level_0_trigger = 1;
    setup.options.engine.level_0_max = 3;
    let engine = setup.open();
    assert!(engine.stats().0.compaction_error.is_some());
    assert_eq!(engine.get(KEYSPACE, b"key").unwrap().unwrap(), b"last");
}

/// Regression: a closed store wrote a manifest into a directory that it no longer owned.
#[test]
fn a_closed_store_confirms_nothing() {
    let setup = flushed();
    setup.disk.set_full(true);
    let engine = setup.open();
    setup.disk.set_full(false);
    engine.close().unwrap();
    assert!(matches!(engine.confirm(), Err(Error::Closed)));
}

/// Regression: a closed handle kept compacting and removed tables that the next opener needed.
#[test]
fn a_closed_store_leaves_the_directory_alone() {
    let setup = Setup::new();
    let engine = setup.open();
    // These flushes make a compaction due.
    for number in 0..6 {
        engine.put(KEYSPACE, b"key", &[number]).unwrap();
        engine.flush().unwrap();
    }
    engine.close().unwrap();

    let next = setup.open();
    assert!((0..30).all(|_| matches!(engine.work(), Err(Error::Closed))));
    drop(next);
    assert_eq!(setup.open().get(KEYSPACE, b"key").unwrap().unwrap(), [5]);
}

/// Regression: a write at level `Memory` was accepted during close and lost.
#[test]
fn closing_loses_no_write() {
    for seed in 0..50 {
        let setup = Setup { disk: SimulatedDisk::new(seed), ..Setup::new() };
        let engine = setup.open();
        let writing = engine.clone();
        let writer = std::thread::spawn(move || {
            (0_u64..).take_while(|_| write(&writing, b"a", Durability::Memory).is_ok()).count()
        });
        while engine.applied() < Index(5 + seed) {
            std::thread::yield_now();
        }

        engine.close().unwrap();
        // Each acknowledged write is one entry, so their number must be the last index.
        let count = writer.join().unwrap();
        assert_eq!(setup.open().applied(), Index(count as u64), "seed {seed}");
    }
}

/// Regression: it appended to the manifest, although another process may own the directory.
#[test]
fn a_closed_store_saves_no_machine_state() {
    let setup = flushed();
    let engine = setup.open();
    engine.close().unwrap();

    assert!(matches!(engine.close_with_machine_state(vec![7]), Err(Error::Closed)));
    assert_eq!(setup.open().machine_state(), [0]);
}
