//! A failed write that reached the disk must not reappear after a later power cut.
//!
//! After a failed durable write, the disk and the page cache can each hold either the old or the
//! new bytes. Recovery may therefore read old bytes from the cache while the disk has new ones,
//! which only a power cut exposes. To prevent that, recovery rewrites every block that it relies
//! on.
use std::path::Path;

use strandline_disk::simulated::{SimulatedDisk, Survival};
use strandline_wal::{Lsn, Wal};

use crate::common::read_back::contents;
use crate::common::{DIR, open, options, write};

/// Returns how many segment headers are newer in the cache, and how many are newer on the disk.
fn count_diverged_headers(disk: &SimulatedDisk) -> (usize, usize) {
    let sequence = |content: &[u8]| content.get(16..24).map(<[u8]>::to_vec);
    let (mut cached, mut on_disk) = (0, 0);
    for file in disk.files() {
        let seen = sequence(&disk.visible_content(&file.path).unwrap());
        let durable = sequence(&disk.durable_content(&file.path).unwrap());
        // The numbers are little-endian and small, so comparing their bytes works.
        cached += usize::from(seen > durable);
        on_disk += usize::from(seen < durable);
    }
    (cached, on_disk)
}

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
    let mut exercised = (0, 0);
    for seed in 0..80 {
        let disk = SimulatedDisk::new(seed);
        // Each failed sector reaches the disk with a probability of one half.
        disk.set_survival(Survival::of(500));
        let mut wal = open(&disk);
        while wal.stats().segments_in_use <= sealed {
            write(&wal, &[1; 9000]);
        }
        if trimmed_and_read > Some(0) {
            // Reopen, so that readers use the segments instead of using memory.
            drop(wal);
            wal = open(&disk);
        }
        // Fill the active segment. Only the two preallocated segments remain.
        for _ in 0..5 {
            write(&wal, &[2; 9000]);
        }
        let acknowledged = wal.durable();
        let mut held = Vec::new();
        if let Some(read) = trimmed_and_read {
            held = crate::common::hold_oldest(&wal, read);
            wal.trim(Lsn(acknowledged.0 - 5));
            wal.prepare(false).unwrap();
            assert_eq!(wal.stats().segments_read, read);
        }
        wal.append(&[3; 9000]).unwrap();
        disk.fail_writes_from(0, 8);
        wal.sync().unwrap_err();
        disk.clear_faults();
        disk.kill();
        drop((held, wal));
        let (cached, on_disk) = count_diverged_headers(&disk);
        exercised = (exercised.0 + cached, exercised.1 + on_disk);

        disk.set_survival(Survival::NOTHING);
        let wal = open(&disk);
        assert!(wal.last() >= acknowledged, "seed {seed}");
        for _ in 0..9 {
            write(&wal, &[4; 9000]);
        }
        let before = contents(&wal);
        disk.power_cut();
        drop(wal);
        let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), options())
            .unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert_eq!(contents(&wal).len(), before.len(), "seed {seed}");
        assert_eq!(contents(&wal), before, "seed {seed}");
    }
    assert!(exercised.0 > 10 && exercised.1 > 10, "the scenario was not exercised: {exercised:?}");
}

/// Regression test: a record reappeared after recovery had reported it absent. Its write and the
/// rewrite had failed, and the group was on the disk but not in the cache. Its chain checksum
/// matches whenever the same records precede it.
#[test]
fn a_failed_group_does_not_reappear() {
    let mut exercised = 0;
    for seed in 0..400 {
        let disk = SimulatedDisk::new(seed);
        disk.set_survival(Survival::EVERYTHING);
        disk.set_stepped(true);
        let wal = open(&disk);
        write(&wal, b"before");
        // Two groups are in flight. Both fail, and so do all later headers.
        wal.append(b"first").unwrap();
        wal.request(wal.last());
        disk.fail_writes_from(0, 12);
        // This forms a second group, submitted while the first is in flight.
        wal.append(&[7; 8000]).unwrap();
        wal.sync().unwrap_err();
        disk.clear_faults();
        disk.kill();
        drop(wal);

        disk.set_survival(Survival::NOTHING);
        let wal = open(&disk);
        let shown = contents(&wal);
        // Half of the runs append the failed record again.
        let mut expected = shown.clone();
        if seed % 2 == 0 && shown.len() == 1 {
            exercised += 1;
            write(&wal, b"first");
            expected.insert(2, b"first".to_vec());
        }
        disk.power_cut();
        drop(wal);
        assert_eq!(contents(&open(&disk)), expected, "seed {seed}");
    }
    assert!(exercised > 10, "the scenario was not exercised");
}

/// Regression test: an idle marker and the record after it were lost in this way. Recovery wrote an
/// identical marker, which made the record valid again.
#[test]
fn a_group_after_a_failed_marker_does_not_reappear() {
    let mut exercised = 0;
    for seed in 0..400 {
        let disk = SimulatedDisk::new(seed);
        disk.set_survival(Survival::EVERYTHING);
        disk.set_stepped(true);
        let wal = open(&disk);
        write(&wal, b"before");
        disk.fail_writes_from(0, 12);
        wal.prepare(true).unwrap();
        wal.append(&[7; 8000]).unwrap();
        wal.sync().unwrap_err();
        disk.clear_faults();
        disk.kill();
        drop(wal);

        disk.set_survival(Survival::NOTHING);
        let wal = open(&disk);
        let shown = contents(&wal);
        exercised += usize::from(shown.len() == 1);
        disk.power_cut();
        drop(wal);
        assert_eq!(contents(&open(&disk)), shown, "seed {seed}");
    }
    assert!(exercised > 10, "the scenario was not exercised");
}
