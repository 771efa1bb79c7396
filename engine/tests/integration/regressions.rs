//! Small deterministic tests for bugs that were found by random runs and reviews.

use std::path::Path;

use strandline_disk::simulated::{Random, SimulatedDisk, Survival};
use strandline_engine::{Batch, Durability, Engine, Error, Worked, with_reserve};

use crate::common::{DIR, KEYSPACE, defaults, files, open, options, work};

/// A new store's directory was created outside the `Disk` trait without syncing its parent, so a
/// power cut lost the store and its first acknowledged writes.
#[test]
fn the_directory_of_a_new_store_outlives_a_power_cut() {
    let dir = Path::new("/not/there/yet");
    let disk = SimulatedDisk::new(1);
    disk.set_survival(Survival::NOTHING);
    let open = || Engine::open_on_disk(disk.mount(), dir, options()).unwrap();

    let engine = open();
    engine.put(KEYSPACE, b"key", b"value").unwrap();
    disk.power_cut();
    drop(engine);

    let engine = open();
    assert_eq!(engine.get(KEYSPACE, b"key").unwrap().as_deref(), Some(&b"value"[..]));
    assert!(!dir.exists(), "nothing was created on the real disk");
}

/// The WAL reports that it has no room for its closing marker, which must not fail a shutdown.
#[test]
fn a_store_whose_log_is_full_closes_without_an_error() {
    let disk = SimulatedDisk::new(1);
    let engine = open(&disk, &options()).unwrap();
    engine.put(KEYSPACE, b"key", b"value").unwrap();

    disk.set_full(true);
    let is_refused = (0..1000).any(|_| engine.put(KEYSPACE, b"other", b"value").is_err());
    assert!(is_refused, "the log never fills up");
    engine.close().unwrap();

    disk.power_cut();
    disk.set_full(false);
    let engine = open(&disk, &options()).unwrap();
    assert_eq!(engine.get(KEYSPACE, b"key").unwrap().as_deref(), Some(&b"value"[..]));
}

/// A deletion was refused, because the output of a compaction had taken the last free space.
#[test]
fn a_deletion_takes_the_space_of_a_running_compaction() {
    let mut options = defaults();
    options.wal.segment_size = 64 << 10;
    let disk = SimulatedDisk::new(1);
    let engine = open(&disk, &options).unwrap();

    let mut random = Random::new(1);
    for count in 1..=4000 {
        let mut row = [0; 900];
        random.fill(&mut row);
        engine.put(KEYSPACE, &row[..8], &row).unwrap();
        if count % 700 == 0 {
            engine.flush().unwrap();
        }
    }

    // Run a compaction until its output takes 1 MiB, and then leave no free space.
    let mut lowest = disk.used();
    while disk.used() < lowest + (1 << 20) {
        assert_eq!(engine.work().unwrap(), Worked::Done);
        lowest = lowest.min(disk.used());
    }
    disk.set_capacity(Some(disk.used()));
    // Each synced deletion takes a block of the WAL, so these need new segments.
    for key in 0..200_u8 {
        assert!(engine.delete(KEYSPACE, &[key]).is_ok(), "{key}");
    }
}

/// A store that was opened on a full disk spent its reserve on free segments. It could then not
/// flush, and refused writes for ever.
#[test]
fn opening_on_a_full_disk_leaves_most_of_the_reserve_for_flushes() {
    let dir = Path::new(DIR);
    let disk = SimulatedDisk::new(1);
    disk.set_capacity(Some(32 << 20));
    let open = || Engine::open_on_disk(with_reserve(disk.mount(), dir), dir, defaults()).unwrap();
    let count_segments = || files(&disk, ".segment").len();

    let engine = open();
    let mut value = vec![0; 100 << 10];
    for key in 0..10_u8 {
        Random::new(key.into()).fill(&mut value);
        engine.put(KEYSPACE, &[key], &value).unwrap();
    }
    engine.flush().unwrap();
    engine.close().unwrap();
    drop(engine);

    disk.set_capacity(Some(disk.used()));
    let before = count_segments();
    let _engine = open();
    assert_eq!(count_segments(), before + 1, "one segment follows the active one");
}

/// Deleted data was never reclaimed, because its tombstones were too small to trigger a compaction.
#[test]
fn deleted_data_is_reclaimed() {
    // Delete all keys, and then three out of four.
    for is_kept in [|_| false, |number: u32| number.is_multiple_of(4)] {
        let mut options = options();
        // Fill several levels, with more overlap than one part of a compaction takes.
        options.engine.table_size = 4 << 10;
        let engine = open(&SimulatedDisk::new(1), &options).unwrap();
        let settled_size = || {
            engine.flush().and_then(|()| work(&engine)).unwrap();
            engine.stats().0.stored_bytes()
        };

        let (count, mut value, mut random) = (800_u32, [0; 1000], Random::new(1));
        for number in 0..count {
            random.fill(&mut value);
            engine.put(KEYSPACE, &(number * 7919 % count).to_le_bytes(), &value).unwrap();
            engine.work().unwrap();
        }
        let full = settled_size();
        assert!(full > u64::from(count) * 900);
        for number in (0..count).filter(|number| !is_kept(*number)) {
            engine.delete(KEYSPACE, &number.to_le_bytes()).unwrap();
        }
        let left = settled_size();
        let kept = u64::try_from((0..count).filter(|number| is_kept(*number)).count()).unwrap();
        assert!(left <= full / u64::from(count) * kept + full / 5, "{left} of {full}");
        for number in 0..count {
            let found = engine.get(KEYSPACE, &number.to_le_bytes()).unwrap();
            assert_eq!(found.is_some(), is_kept(number), "{number}");
        }
    }
}

/// Each failed attempt to replace a failed manifest left a file until the store was reopened.
#[test]
fn failed_attempts_to_resume_do_not_pile_up_manifests() {
    let with_failed_manifest = |start| {
        let disk = SimulatedDisk::new(1);
        let engine = open(&disk, &options()).unwrap();
        engine.put(KEYSPACE, b"key", b"value").unwrap();
        disk.fail_writes_from(disk.operations() + start, u64::MAX);
        engine.flush().unwrap_err();
        let has_failed = matches!(engine.flush(), Err(Error::ReadOnly { .. }));
        has_failed.then_some((disk, engine))
    };

    // The outage returns at each operation of an attempt in turn.
    for start in 0..20 {
        let (disk, engine) = (0..).find_map(with_failed_manifest).unwrap();
        for seed in 0..10 {
            disk.clear_faults();
            disk.fail_writes_from(disk.operations() + start, u64::MAX);
            let _ = engine.resume();
            assert!(files(&disk, "MANIFEST").len() <= 3, "at operation {start}");

            let copy = disk.fork(seed);
            copy.power_cut();
            copy.clear_faults();
            assert!(open(&copy, &options()).unwrap().get(KEYSPACE, b"key").unwrap().is_some());
        }

        disk.clear_faults();
        engine.resume().unwrap();
        engine.flush().unwrap();
    }
}

/// The place of the read error in each segment. It lies within the first large entry.
const UNREADABLE: u64 = 1 << 20;

/// Returns a store that has stopped, because it cannot read the entries for `a` and `b` from its WAL.
fn stopped_by_read_error(disk: &SimulatedDisk) -> Engine {
    let mut options = defaults();
    options.wal.depth = 2;
    options.wal.segment_size = 8 << 20;
    options.wal.segment_size_min = 8 << 20;
    let engine = open(disk, &options).unwrap();
    engine.put(KEYSPACE, b"earlier", b"value").unwrap();

    // Both entries become durable together, and the WAL keeps only the second one in memory.
    disk.set_stepped(true);
    let [_, last] = [b"a", b"b"].map(|key| {
        let mut batch = Batch::new();
        batch.put(KEYSPACE, key, &vec![7; 3 << 20]).unwrap();
        let index = engine.append(&[batch.as_entry()], Durability::Disk).unwrap();
        engine.submit_due().unwrap();
        index
    });
    let writes = disk.in_flight_ids();
    assert_eq!(writes.len(), 2);
    assert!(writes.into_iter().rev().all(|id| disk.complete_id(id)));
    disk.set_stepped(false);

    fail_reads(disk, u32::MAX);
    assert!(matches!(engine.wait(last), Err(Error::Stopped { .. })));
    engine
}

fn fail_reads(disk: &SimulatedDisk, count: u32) {
    for path in files(disk, ".segment") {
        disk.fail_reads(&path, UNREADABLE, count);
    }
}

/// Returns whether the store has the keys `earlier`, `a` and `b`.
fn visible_keys(engine: &Engine) -> [bool; 3] {
    ["earlier", "a", "b"].map(|key| engine.get(KEYSPACE, key.as_bytes()).unwrap().is_some())
}

/// The store refused writes until it was reopened.
#[test]
fn a_store_resumes_after_a_read_error_of_its_log_has_passed() {
    let disk = SimulatedDisk::new(1);
    let engine = stopped_by_read_error(&disk);
    assert!(engine.resume().is_err() && engine.can_resume());
    assert!(matches!(engine.put(KEYSPACE, b"later", b"value"), Err(Error::Stopped { .. })));
    assert_eq!(visible_keys(&engine), [true, false, false]);

    fail_reads(&disk, 0);
    engine.resume().unwrap();
    assert_eq!(visible_keys(&engine), [true; 3]);
    engine.put(KEYSPACE, b"later", b"value").unwrap();
    engine.flush().unwrap();

    disk.power_cut();
    assert_eq!(visible_keys(&open(&disk, &defaults()).unwrap()), [true; 3]);
}

#[test]
fn a_store_whose_unreadable_entry_turns_out_to_be_corrupt_stays_stopped_and_readable() {
    let disk = SimulatedDisk::new(1);
    let engine = stopped_by_read_error(&disk);
    fail_reads(&disk, 0);
    for path in files(&disk, ".segment") {
        disk.flip_bit(&path, 8 * UNREADABLE);
    }

    assert!(engine.resume().is_err() && !engine.can_resume());
    assert_eq!(visible_keys(&engine), [true, false, false]);
}
