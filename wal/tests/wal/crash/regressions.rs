//! Small deterministic tests for bugs that random runs found.
//!
//! `wal.prepare` does the background work, such as preallocating and recycling segments. With
//! `true`, it also writes the marker and the watermark of an idle log. `fail_writes_from(0, n)`
//! fails the next `n` durable writes or syncs. On a *stepped* disk, a write stays in flight until
//! the test completes it or waits for it.

use crate::common::*;

const DATA: Series = Series(|lsn| numbered(lsn, 9000));

/// A trimmed segment was removed immediately, but only the next segment's header records the trim.
/// After a crash before that header, recovery saw a gap and rejected the log as corrupt.
#[test]
fn a_trimmed_segment_stays_until_a_header_records_the_trim() {
    let (disk, wal) = create(1, small());
    // Write eight segments of five groups, which is more than the log keeps for recycling.
    DATA.write(&wal, 40);
    assert!(wal.stats().segments_in_use >= 8, "{:?}", wal.stats());
    wal.trim(Lsn(39));
    wal.prepare(false).unwrap();
    assert!(wal.first() > Lsn(30), "whole segments were trimmed");

    lose_unsynced(&disk);
    let reopened = open(&disk, small());
    assert!(reopened.first() <= wal.first());
    assert_eq!(DATA.read(&reopened, reopened.first().0).unwrap(), 40);
}

/// A killed process had preallocated a segment whose name was not yet durable. The next process
/// used it without syncing the directory, and a power cut removed the file with its records.
#[test]
fn a_segment_left_by_a_killed_process_is_synced_before_use() {
    const DATA: Series = Series(|lsn| numbered(lsn, 3000));
    let mut named_in_the_cache_only = 0;
    at_every_operation(&[Fault::Kill], 1, |injection| {
        let disk = SimulatedDisk::new(injection.at);
        drop(injection.run(&disk, || recover(&disk, small())));
        disk.restart();
        let files = disk.files().into_iter().filter(|file| file.path.extension().is_some());
        named_in_the_cache_only += files.filter(|file| file.durable_len.is_none()).count();

        // Reach the second segment, but stop before another preallocation syncs the directory.
        let wal = open(&disk, small());
        DATA.write(&wal, 20);
        lose_unsynced(&disk);
        assert_eq!(DATA.read(&open(&disk, small()), 1).unwrap(), 20);
    });
    assert!(named_in_the_cache_only > 0, "the scenario was not exercised");
}

/// The marker of a killed process existed only in the cache, and recovery rewrote only groups with
/// records. The next group was written after it. A power cut then left a hole before a group that
/// declared everything earlier durable, and the log was rejected as corrupt.
#[test]
fn recovery_rewrites_a_marker_that_was_only_cached() {
    const DATA: Series = Series(|lsn| numbered(lsn, 8));
    let mut in_the_cache_only = 0;
    for seed in 0..16 {
        let _case = Case(format!("seed {seed}"));
        let (disk, wal) = create(seed, small());
        DATA.write(&wal, 1);
        disk.fail_at(disk.operations() + 1, Fault::Kill);
        wal.prepare(true).unwrap_err();
        disk.restart();

        let has_marker = |content: Option<Vec<u8>>| groups_in(&content.unwrap()).count() == 2;
        let is_cached = has_marker(disk.visible_content(&segment_path(1)));
        let is_durable = has_marker(disk.durable_content(&segment_path(1)));
        in_the_cache_only += u32::from(is_cached && !is_durable);

        let wal = open(&disk, small());
        DATA.write(&wal, 1);
        lose_unsynced(&disk);
        assert_eq!(DATA.read(&open(&disk, small()), 1).unwrap(), 2);
    }
    assert!(in_the_cache_only > 0, "the scenario was not exercised");
}

/// A poisoned and closed log still preallocated segments when it was dropped or asked to. It picked
/// a file name that the next instance had already used, failed to create it, and removed that file
/// with its acknowledged records.
#[test]
fn a_closed_poisoned_log_does_not_touch_its_directory() {
    let (disk, old) = create(7, small());
    write(&old, b"kept");
    disk.fail_writes_from(0, u64::MAX);
    let lsn = old.append(b"fails twice").unwrap();
    assert!(matches!(old.wait(lsn), Err(Error::Poisoned { .. })));
    assert!(matches!(old.append(b"refused"), Err(Error::Poisoned { .. })));

    disk.clear_faults();
    assert!(matches!(old.close(), Err(Error::Poisoned { .. })), "closing reports the failure");
    assert!(matches!(old.append(b"refused"), Err(Error::Closed)));
    let new = open(&disk, small());
    DATA.write_segments(&new, 3);

    let before = disk.operations();
    old.prepare(true).unwrap();
    old.close().unwrap();
    drop(old);
    assert_eq!(disk.operations(), before, "the closed log performs no operations");

    let last = write(&new, b"acknowledged");
    lose_unsynced(&disk);
    assert_eq!(contents(&open(&disk, small()))[&last.0], b"acknowledged");
}

/// A group had grown in a larger segment from an earlier run. When its write failed, it did not fit
/// in a new segment. The log panicked, and the next thread wrote the group to the failed segment.
#[test]
fn a_failed_write_is_rewritten_after_the_segment_size_shrank() {
    let (disk, wal) = create(3, fixed_size(4 << 20));
    write(&wal, b"before");
    wal.close().unwrap();

    let wal = open(&disk, Options { preallocated_segments: 2, ..fixed_size(64 << 10) });
    let last = wal.append_each(&[&[7; 8000][..]; 20], |_| ()).unwrap();
    disk.fail_writes_from(0, 1);
    wal.wait(last).unwrap();
    assert_eq!(wal.stats().rewrites, 1);

    disk.power_cut();
    assert_eq!(open(&disk, fixed_size(64 << 10)).last(), last);
}

/// The active segment is from an earlier run, and larger than the reserve that has to take all of
/// its groups in flight.
#[test]
fn failed_groups_of_a_larger_segment_are_rewritten_into_one_segment() {
    let (disk, wal) = create(6, fixed_size(1 << 20));
    wal.close().unwrap();

    let wal = open(&disk, small());
    disk.set_stepped(true);
    disk.fail_writes_from(0, 1);
    // Submit in pairs, so that at some point the second record is planned for the next segment.
    while let Some(last) = DATA.try_append(&wal).unwrap() {
        if !last.0.is_multiple_of(2) {
            wal.submit_due().unwrap();
        }
    }
    assert!(disk.in_flight().len() > 1, "{:?}", disk.in_flight());
    wal.sync().unwrap();
    assert_eq!(wal.stats().rewrites, 1);

    lose_unsynced(&disk);
    assert_eq!(DATA.read(&open(&disk, small()), 1).unwrap(), wal.last().0);
}

/// Only consecutive failures of segment headers may poison the log. Only headers are written here,
/// and each failed one is followed by a successful one.
#[test]
fn separate_header_failures_do_not_add_up() {
    let (disk, wal) = create(1, Options { preallocated_segments: 2, ..small() });
    for first in 10..16 {
        disk.fail_writes_from(0, 1);
        wal.reset(Lsn(first)).unwrap();
        wal.prepare(false).unwrap();
    }
    assert_eq!(wal.stats().rewrites, 6);
}
