//! Large range deletions, compaction, size estimates, checkpoints and backups on a real disk.

use strandline::{Db, Durability, Error};
use strandline_disk::simulated::Fault;
use strandline_disk::{Disk, SimulatedDisk};
use strandline_engine as engine;

use crate::{keys, open};

#[test]
#[ignore = "slow"]
fn a_range_with_50_megabytes_of_keys_is_deleted_and_reclaimed() {
    let dir = tempfile::tempdir().unwrap();
    let options = Db::options().memtable_size(8 << 20).durability(Durability::Memory);
    let db = options.open(&dir).unwrap();
    for number in 0..5000 {
        db.put(format!("b{number:05}{}", " ".repeat(10_000)), "").unwrap();
    }
    db.put("a", "").unwrap();
    db.put("c", "").unwrap();
    db.delete_prefix("b").unwrap();
    db.put("b1", "").unwrap();
    assert_eq!(keys(db.iter()), "a b1 c");
    db.close().unwrap();
    let db = options.open(&dir).unwrap();
    assert_eq!(keys(db.iter().rev()), "c b1 a");
    db.compact_range(..).unwrap();
    assert_eq!(keys(db.iter()), "a b1 c");
    assert!(db.estimate_size(..).unwrap() < 4096);
}

#[test]
#[ignore = "slow"]
fn a_batch_of_120_megabytes_is_one_commit() {
    let (dir, db) = open();
    let mut batch = db.batch();
    let value = vec![7; 30_000_000];
    for key in &["a", "b", "c", "d"] {
        batch.put(&db, key, &value).unwrap();
    }
    assert!(matches!(batch.put(&db, "e", &value), Err(Error::InvalidArgument(_))));
    assert_eq!(batch.commit().unwrap().0, 1);

    drop(db);
    assert_eq!(Db::open(&dir).unwrap().iter().try_count().unwrap(), 4);
}

#[test]
fn size_estimates_follow_the_data_in_memory_and_in_tables() {
    let (_dir, db) = open();
    let mut batch = db.batch();
    for key in 0..4000 {
        batch.put(&db, format!("{key:04}"), [0; 2000]).unwrap();
    }
    batch.commit().unwrap();

    // The data is in the memtable at first, and in tables the second time.
    for _ in 0..2 {
        let megabytes = [db.estimate_size(..), db.estimate_size("2000"..), db.estimate_size("x"..)]
            .map(|size| size.unwrap() as f64 / 1e6);
        for (estimate, actual) in megabytes.into_iter().zip([8.0, 4.0, 0.0]) {
            assert!((estimate - actual).abs() <= actual / 3.0, "{megabytes:?}");
        }
        db.compact_range(..).unwrap();
    }
    db.delete_range(..).unwrap();
    db.compact_range(..).unwrap();
    assert_eq!(db.estimate_size(..).unwrap(), 0);
}

#[test]
fn a_checkpoint_taken_during_writes_is_an_independent_store() {
    let dir = tempfile::tempdir().unwrap();
    // Where /dev/shm exists it is another file system, so the tables have to be copied.
    let backups = [tempfile::tempdir(), tempfile::tempdir_in("/dev/shm")];
    let db = Db::options().memtable_size(8 << 10).open(&dir).unwrap();
    db.put("first", [1; 5000]).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for key in 0..200 {
                db.put(key.to_string(), "").unwrap();
            }
        });
        for backup in backups.iter().flatten() {
            let position = db.checkpoint(backup).unwrap();
            db.compact_range(..).unwrap();
            let copy = Db::open(backup).unwrap();

            // Each commit adds one key, so a consistent copy has as many keys as its position says.
            assert_eq!(
                (copy.position(), copy.iter().count() as u64),
                (position, db.index_of(position).unwrap())
            );
            assert_eq!(copy.get("first").unwrap().unwrap(), [1; 5000]);
            assert!(matches!(copy.changes(Default::default()), Err(Error::ChangesTrimmed { .. })));
            copy.delete_range(..).unwrap();
            copy.compact_range(..).unwrap();
        }
    });
    assert_eq!(db.iter().count(), 201);
}

#[test]
fn an_interrupted_checkpoint_is_refused_unless_it_is_complete_or_has_left_nothing() {
    let dir = std::path::Path::new("/db");
    let options = engine::EngineOptions { background: false, ..Default::default() };
    let source = engine::Engine::open_on_disk(SimulatedDisk::new(0), dir, options.clone()).unwrap();
    source.create_keyspace("moons").unwrap();

    for threads in [1, 4] {
        for operation in 1.. {
            let disk = SimulatedDisk::new(operation);
            disk.set_readers_max(threads);
            disk.fail_at(operation, Fault::PowerCut);
            let written = source.checkpoint_to(disk.mount(), dir, Default::default(), true);
            let was_cut = disk.restart().is_some();
            disk.clear_faults();

            let disk = disk.mount();
            let is_refused = engine::Engine::refuse_incomplete_restore(&*disk, dir).is_err();
            assert!(!(written.is_ok() && is_refused));
            if !is_refused && disk.list(dir).is_ok_and(|names| !names.is_empty()) {
                let copy = engine::Engine::open_on_disk(disk, dir, options.clone()).unwrap();
                assert!(copy.keyspace("moons").is_some(), "power cut at operation {operation}");
            }
            if !was_cut {
                written.unwrap();
                break;
            }
        }
    }
}

#[test]
fn a_store_whose_files_are_created_side_by_side_opens_after_a_fault_at_any_operation() {
    let open = |disk: &SimulatedDisk| {
        let mut options = engine::EngineOptions::default();
        options.wal.defer_preallocation = true;
        engine::Engine::open_on_disk(disk.mount(), "/db".as_ref(), options)
    };
    let keyspace = engine::KeyspaceId::DEFAULT;

    // Opening takes fewer operations than these, so the last faults hit the write or the closing.
    for operation in 0..80 {
        for fault in [Fault::PowerCut, Fault::Kill, Fault::Enospc] {
            let disk = SimulatedDisk::new(operation);
            disk.set_readers_max(4);
            disk.fail_at(operation, fault);
            let is_written = open(&disk).and_then(|db| db.put(keyspace, b"first", b"")).is_ok();
            disk.restart();
            disk.clear_faults();

            let db = open(&disk).unwrap();
            db.put(keyspace, b"second", b"").unwrap();
            disk.power_cut();
            drop(db);
            let db = open(&disk).unwrap();
            let has = |name: &[u8]| db.get(keyspace, name).unwrap().is_some();
            assert!(has(b"second") && (has(b"first") || !is_written), "{fault:?} at {operation}");
        }
    }
}

/// Regression: a compaction kept the hashes of millions of keys for the filter of one table.
#[test]
fn a_small_memory_budget_limits_the_keys_of_a_table() {
    let disk = strandline::testing::TestDisk::new(SimulatedDisk::new(1));
    let options = Db::options().memory_budget(strandline::MemoryBudget::new(8 << 20));
    let db = disk.open_with("/db", &options).unwrap();
    for part in 0..7_u32 {
        let mut batch = db.batch();
        for key in 0..10_000 {
            batch.put(&db, (key * 7 + part).to_le_bytes(), "").unwrap();
        }
        batch.commit().unwrap();
    }

    db.compact_range(..).unwrap();

    // By their bytes, the 70,000 keys would fit into one table.
    assert_eq!(db.statistics().unwrap().tables_per_level.iter().sum::<usize>(), 2);
}

#[test]
fn the_errors_of_backups_convert_to_those_of_the_store() {
    use strandline::backup::{self, Point, Progress, Target};

    let (dir, db) = open();
    let backups = tempfile::tempdir().unwrap();
    let target = Target::open(backups.path().to_str().unwrap()).unwrap();
    let back_up = || -> strandline::Result<_> {
        db.archiver(&target)?.backup(&Progress::default())?;
        Ok(())
    };
    let restore = |dir: &std::path::Path, point| -> strandline::Result<_> {
        backup::restore(&target, dir, &point)?;
        Ok(())
    };
    db.put("key", "").unwrap();
    back_up().unwrap();

    assert!(matches!(restore(dir.path(), Point::Latest), Err(Error::InvalidArgument(_))));
    let too_early = restore(tempfile::tempdir().unwrap().path(), Point::Index(0));
    let Err(Error::Backup(cause)) = too_early else { panic!("{too_early:?}") };
    assert!(matches!(*cause, backup::Error::NoBackup(_)));

    db.clone().close().unwrap();
    assert!(matches!(back_up(), Err(Error::Closed)));
}

#[test]
fn a_paced_manual_compaction_can_be_cancelled() {
    let dir = tempfile::tempdir().unwrap();
    let refused = Db::options().compaction_rate(20).open(&dir);
    assert!(matches!(refused, Err(Error::InvalidArgument(_))), "{refused:?}");

    // At this rate the compaction would take minutes.
    let db = Db::options().compaction_rate(1 << 10).open(&dir).unwrap();
    let mut batch = db.batch();
    for number in 0..1000 {
        batch.put(&db, number.to_string(), [7; 200]).unwrap();
    }
    batch.commit().unwrap();

    let handle = db.clone();
    let compaction = std::thread::spawn(move || handle.compact_range(..));
    while !compaction.is_finished() {
        db.cancel_manual_compactions().unwrap();
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    assert!(matches!(compaction.join().unwrap(), Err(Error::Cancelled)));
    assert_eq!(db.iter().try_count().unwrap(), 1000);
}
