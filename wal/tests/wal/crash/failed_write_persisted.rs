//! A failed write that reached the disk must not reappear after a later power cut.
//!
//! After a failed durable write, the disk and the page cache can each hold either the old or the
//! new bytes. Recovery may therefore read old bytes from the cache while the disk has new ones,
//! which only a power cut exposes. To prevent that, recovery rewrites every block that it relies
//! on.
//!
//! `wal.prepare` does the background work, such as preallocating and recycling segments. With
//! `true`, it also writes the marker and the watermark of an idle log. `fail_writes_from(0, n)`
//! fails the next `n` durable writes or syncs. On a *stepped* disk, a write stays in flight until
//! the test completes it or waits for it. `Survival::of(500)` lets about half of the unsynced
//! changes reach the disk.

use crate::common::*;

const DATA: Series = Series(|lsn| numbered(lsn, 9000));

/// Regression test. The headers of the last two available segments failed, and one reached the disk
/// but not the cache. Recovery trusted the cache and continued elsewhere. After a power cut, that
/// header either invalidated acknowledged records or left an empty segment in the middle of the
/// log. (Cluster simulator, profile `default`, seed 80369.)
#[test]
fn a_failed_header_does_not_reappear() {
    headers_fail(1, None);
}

/// The same with a recycled segment. No later header had recorded the trim, so the cached old
/// header made it look like a sealed part of the log.
#[test]
fn a_failed_header_of_a_recycled_segment_does_not_reappear() {
    headers_fail(1, Some(0));
}

/// Recovery rewrites only the headers of the eight oldest segments. No other segment may be
/// recycled before a header records its trim, even if readers pin those eight.
#[test]
fn a_failed_header_does_not_reappear_while_old_segments_are_pinned() {
    for read in [0, 7, 8] {
        headers_fail(14, Some(read));
    }
}

/// Fails header writes in a log of `sealed` segments. With `trimmed_and_read`, the log is trimmed
/// first and readers pin that many of the oldest segments.
fn headers_fail(sealed: usize, trimmed_and_read: Option<usize>) {
    // The headers that are newer in the cache, and those that are newer on the disk.
    let mut cached = 0;
    let mut on_disk = 0;

    for seed in 0..80 {
        let _case = Case(format!("seed {seed}"));
        let (disk, mut wal) = create(seed, small());
        // Each failed sector reaches the disk with a probability of one half.
        disk.set_survival(Survival::of(500));
        DATA.write_segments(&wal, sealed + 1);
        if trimmed_and_read > Some(0) {
            // Reopen, so that readers use the segments instead of using memory.
            drop(wal);
            wal = open(&disk, small());
        }

        // Fill the active segment. Only the two preallocated segments remain.
        DATA.write(&wal, 5);
        let acknowledged = wal.durable();
        let _held = hold_oldest(&wal, trimmed_and_read.unwrap_or(0));
        if let Some(read) = trimmed_and_read {
            wal.trim(Lsn(acknowledged.0 - 5));
            wal.prepare(false).unwrap();
            assert_eq!(wal.stats().segments_read, read);
        }

        wal.append(&[3; 9000]).unwrap();
        disk.fail_writes_from(0, 8);
        fail_and_kill(&disk, &wal);
        for (path, content) in segment_files(&disk) {
            let durable = sequence_of(&disk.durable_content(&path).unwrap());
            cached += u32::from(sequence_of(&content) > durable);
            on_disk += u32::from(sequence_of(&content) < durable);
        }

        let wal = open(&disk, small());
        assert!(wal.last() >= acknowledged);
        DATA.write(&wal, 9);
        assert_survives_power_cut(&disk, &wal);
    }
    assert!(cached > 10 && on_disk > 10, "the scenario was not exercised: {cached}, {on_disk}");
}

/// Lets the planned failures stop the log, and kills its process.
fn fail_and_kill(disk: &SimulatedDisk, wal: &Wal) {
    wal.sync().unwrap_err();
    disk.clear_faults();
    disk.kill();
}

fn assert_survives_power_cut(disk: &SimulatedDisk, wal: &Wal) {
    let before = contents(wal);
    lose_unsynced(disk);
    assert!(contents(&open(disk, small())) == before, "a power cut has changed the records");
}

/// Commits one record. Then fails the write that `submit` starts, a second group and all later
/// headers. If recovery finds only the one record, `after_loss` runs with the seed.
fn groups_fail(submit: fn(&Wal), after_loss: fn(&Wal, u64)) {
    let mut exercised = 0;
    for seed in 0..400 {
        let _case = Case(format!("seed {seed}"));
        let (disk, wal) = create(seed, small());
        disk.set_survival(Survival::EVERYTHING);
        disk.set_stepped(true);
        write(&wal, b"before");

        disk.fail_writes_from(0, 12);
        submit(&wal);
        // This forms a second group, submitted while the first is in flight.
        wal.append(&[7; 8000]).unwrap();
        fail_and_kill(&disk, &wal);

        let wal = open(&disk, small());
        if wal.last() == Lsn(1) {
            exercised += u32::from(seed % 2 == 0);
            after_loss(&wal, seed);
        }
        assert_survives_power_cut(&disk, &wal);
    }
    assert!(exercised > 10, "the scenario was not exercised");
}

/// Regression test: a record reappeared after recovery had reported it absent. Its write and the
/// rewrite had failed, and the group was on the disk but not in the cache. Its chain checksum
/// matches whenever the same records precede it.
#[test]
fn a_failed_group_does_not_reappear() {
    // Half of the runs append the failed record again.
    let append_again = |wal: &Wal, seed: u64| {
        if seed.is_multiple_of(2) {
            assert_eq!(write(wal, b"first"), Lsn(2));
        }
    };
    groups_fail(|wal| wal.request(wal.append(b"first").unwrap()), append_again);
}

/// Regression test: an idle marker and the record after it were lost in this way. Recovery wrote an
/// identical marker, which made the record valid again.
#[test]
fn a_group_after_a_failed_marker_does_not_reappear() {
    groups_fail(|wal| wal.prepare(true).unwrap(), |_, _| ());
}
