//! Online scrubbing of an open log, and repairing it with records from another replica.
use std::path::PathBuf;
use std::sync::Arc;

use strandline_disk::simulated::{Fault, SimulatedDisk, Survival};
use strandline_wal::record::{Kind, Record};
use strandline_wal::{Corruption, Error, Lsn, Wal};

use crate::common::read_back::{group_of, read_until_error};
use crate::common::{open, write};

const BLOCK: u64 = 4096;

fn payload(lsn: u64) -> Vec<u8> {
    vec![u8::try_from(lsn % 251).unwrap(); 5000]
}

/// Writes three sealed segments and an active one, with one record per group and a marker after the
/// twelfth.
fn written(disk: &Arc<SimulatedDisk>) -> Wal {
    let wal = open(disk);
    while wal.stats().segments_in_use < 4 {
        let lsn = write(&wal, &payload(wal.last().0 + 1));
        wal.prepare(lsn.0 == 12).unwrap();
    }
    // Reopen, so that reads go to the disk.
    wal.close().unwrap();
    drop(wal);
    open(disk)
}

fn is_intact(wal: &Wal) -> bool {
    let (found, error) = read_until_error(wal, wal.first());
    error.is_none() && (1..=wal.last().0).all(|lsn| found.get(&lsn) == Some(&payload(lsn)))
}

/// Runs one complete scrub in small steps.
fn scrub(wal: &Wal) -> Vec<Corruption> {
    let mut corruptions = Vec::new();
    loop {
        let step = wal.scrub(3 * BLOCK).unwrap();
        // A step may exceed its budget by one group or one gap.
        assert!(step.bytes < 12 * BLOCK, "a step is bounded: {step:?}");
        corruptions.extend(step.corruptions);
        if step.finished {
            return corruptions;
        }
    }
}

fn repair(wal: &Wal, first: Lsn, end: Lsn) -> Result<strandline_wal::Repaired, Error> {
    let payloads: Vec<_> = (first.0..end.0).map(payload).collect();
    let records: Vec<_> =
        payloads.iter().map(|payload| Record { kind: Kind::ENTRY, payload }).collect();
    wal.repair(first, &records)
}

/// Returns the file and offset of the group that starts at `lsn`.
fn locate(disk: &Arc<SimulatedDisk>, lsn: u64) -> (PathBuf, u64) {
    let (path, offset, _) = group_of(disk, crate::common::options().new_log_id, lsn);
    (path, offset)
}

/// Flips a bit in the body of the group that starts at `lsn`.
fn corrupt_record(disk: &Arc<SimulatedDisk>, lsn: u64) {
    let (path, offset) = locate(disk, lsn);
    disk.flip_bit(&path, offset * 8 + 800);
}

#[test]
fn scrubbing_a_valid_log_finds_nothing() {
    let disk = SimulatedDisk::new(1);
    let wal = written(&disk);
    assert_eq!(scrub(&wal), vec![]);
    assert_eq!(scrub(&wal), vec![], "a second scrub finds nothing either");
    let records = repair(&wal, Lsn(1), Lsn(3)).unwrap();
    assert_eq!(records.places, 0, "there is nothing to repair");
}

/// Flips bits in a group's body, in its header and in a marker.
#[test]
fn corruption_is_found_and_repaired_and_the_records_are_verified() {
    for (lsn, bit, first, end) in [
        (10, 8 * 100, 10, 11),
        (10, 8 * 4200, 10, 11),
        (10, 8 * 6, 10, 11),
        (10, 8 * 40, 10, 11),
        (12, 8 * (2 * BLOCK + 20), 13, 13),
    ] {
        let disk = SimulatedDisk::new(2);
        let wal = written(&disk);
        let (path, offset) = locate(&disk, lsn);
        disk.flip_bit(&path, offset * 8 + bit);
        let corruptions = scrub(&wal);
        assert_eq!(corruptions.len(), 1, "bit {bit}: {corruptions:?}");
        assert_eq!((corruptions[0].first, corruptions[0].end), (Lsn(first), Lsn(end)), "bit {bit}");
        assert_eq!(corruptions[0].path, path);
        assert_eq!(wal.corruptions(), corruptions);
        // A marker holds no records, and the offsets of the later groups are known.
        assert_eq!(is_intact(&wal), first == end, "bit {bit}");
        let done = repair(&wal, Lsn(first), Lsn(end)).unwrap();
        assert_eq!((done.records, done.proven), (end - first, end - first), "bit {bit}");
        assert!(is_intact(&wal), "bit {bit}");
        assert_eq!(scrub(&wal), vec![]);
        assert_eq!(wal.corruptions(), vec![]);
        disk.set_survival(Survival::NOTHING);
        disk.power_cut();
        drop(wal);
        assert!(is_intact(&open(&disk)), "bit {bit}: it was durable");
    }
}

/// An earlier reader may have either the old or the new file open, so neither may be recycled.
#[test]
fn a_repaired_segment_is_not_recycled_while_it_is_read() {
    let disk = SimulatedDisk::new(9);
    let wal = written(&disk);
    let mut reader = wal.reader(Lsn(10));
    let records = reader.next_records().unwrap().unwrap();
    let (path, offset) = locate(&disk, 10);
    disk.flip_bit(&path, (offset + 100) * 8);
    repair(&wal, Lsn(10), Lsn(11)).unwrap();
    wal.trim(wal.last());
    wal.prepare(false).unwrap();
    assert_eq!(wal.stats().segments_read, 1);
    drop((reader, records));
    wal.prepare(false).unwrap();
    assert_eq!(wal.stats().segments_read, 0);
}

/// The repair must seal the active segment first. Otherwise a replica that waits for its log to be
/// repaired would wait forever. (Cluster simulator, profile `default`, seed 380.)
#[test]
fn corruption_in_the_active_segment_is_repaired_too() {
    for is_full in [false, true] {
        let disk = SimulatedDisk::new(6);
        let wal = written(&disk);
        let last = wal.last().0;
        corrupt_record(&disk, last);
        let corruptions = scrub(&wal);
        assert_eq!((corruptions[0].first, corruptions[0].end), (Lsn(last), Lsn(last + 1)));
        assert!(matches!(repair(&wal, Lsn(last), Lsn(last + 2)), Err(Error::OutOfRange { .. })));
        if is_full {
            disk.set_full(true);
            assert!(repair(&wal, Lsn(last), Lsn(last + 1)).unwrap_err().is_full());
            disk.set_full(false);
        }
        let done = repair(&wal, Lsn(last), Lsn(last + 1)).unwrap();
        assert_eq!((done.records, done.proven), (1, 1));
        assert!(is_intact(&wal));
        let lsn = write(&wal, &payload(last + 1));
        assert_eq!(scrub(&wal), vec![]);
        disk.set_survival(Survival::NOTHING);
        disk.power_cut();
        drop(wal);
        let wal = open(&disk);
        assert_eq!(wal.last(), lsn);
        assert!(is_intact(&wal));
    }
}

/// If consecutive groups are lost with their headers, no checksum can verify the replacement.
#[test]
fn consecutive_lost_groups_are_repaired_without_verification() {
    let disk = SimulatedDisk::new(3);
    let wal = written(&disk);
    let (path, offset) = locate(&disk, 10);
    disk.corrupt(&path, offset, &[0xff; 4 * 4096]);
    let corruptions = scrub(&wal);
    assert_eq!((corruptions[0].first, corruptions[0].end), (Lsn(10), Lsn(12)));
    assert!(matches!(repair(&wal, Lsn(10), Lsn(11)), Err(Error::OutOfRange { .. })));
    let done = repair(&wal, Lsn(9), Lsn(13)).unwrap();
    assert_eq!((done.places, done.records, done.proven), (1, 2, 0));
    assert!(is_intact(&wal));
    drop(wal);
    let wal = open(&disk);
    assert!(is_intact(&wal));
    assert_eq!(scrub(&wal), vec![]);
}

/// A repair ignores corruption in other segments, but must cover all corruption in its own. It used
/// to be rejected because of undetected corruption in the next segment. (Cluster simulator, profile
/// `corruption`, seed 31107702.)
#[test]
fn a_repair_leaves_corruption_in_other_segments() {
    let disk = SimulatedDisk::new(7);
    let wal = written(&disk);
    let end = wal.segment_end(Lsn(10)).unwrap();
    for lsn in [end.0 - 3, end.0 - 1, end.0] {
        corrupt_record(&disk, lsn);
    }
    let refused = repair(&wal, Lsn(end.0 - 1), end).unwrap_err();
    assert!(matches!(refused, Error::OutOfRange { .. }), "{refused}");
    let done = repair(&wal, Lsn(end.0 - 3), end).unwrap();
    assert_eq!((done.places, done.records), (2, 2));
    let corruptions = scrub(&wal);
    assert_eq!((corruptions.len(), corruptions[0].first), (1, end), "{corruptions:?}");
    assert_eq!(repair(&wal, end, end.next()).unwrap().places, 1);
    assert!(is_intact(&wal));
}

#[test]
fn a_wrong_replacement_record_is_rejected() {
    for bit in [8 * 100, 8 * 6] {
        let disk = SimulatedDisk::new(4);
        let wal = written(&disk);
        let (path, offset) = locate(&disk, 10);
        disk.flip_bit(&path, offset * 8 + bit);
        let before = disk.visible_content(&path);
        let other = payload(11);
        let offered = wal.repair(Lsn(10), &[Record { kind: Kind::ENTRY, payload: &other }]);
        if bit == 8 * 100 {
            // The group header is intact, so its checksum exposes the wrong record.
            assert!(matches!(offered, Err(Error::Mismatch { lsn: 10, .. })), "{offered:?}");
            assert_eq!(disk.visible_content(&path), before, "nothing has changed");
        } else {
            // Without the header, the replacement cannot be verified.
            assert_eq!(offered.unwrap().proven, 0);
        }
    }
}

/// If the offered records differ from valid ones in the log, they come from another history and
/// must not fill the gaps either. A peer's committed record was once placed between two uncommitted
/// ones. (Cluster simulator, profile `corruption`, seed 31127943.)
#[test]
fn replacement_records_must_match_the_intact_ones() {
    let disk = SimulatedDisk::new(4);
    let wal = written(&disk);
    for lsn in [10, 14] {
        let (path, offset) = locate(&disk, lsn);
        disk.corrupt(&path, offset, &[0xff; 100]);
    }
    let corruptions = scrub(&wal);
    assert_eq!((corruptions[0].first, corruptions[1].end), (Lsn(10), Lsn(15)));
    let before: Vec<_> = disk.files().iter().map(|f| disk.visible_content(&f.path)).collect();
    let payloads: Vec<_> = (9..16).map(payload).collect();
    for (other, kind) in [(9, Kind::ENTRY), (12, Kind::ENTRY), (15, Kind::ENTRY), (12, Kind::EDIT)]
    {
        let record = |(lsn, payload)| match lsn == other {
            true => Record { kind, payload: if kind == Kind::EDIT { payload } else { b"other" } },
            false => Record { kind: Kind::ENTRY, payload },
        };
        let records: Vec<Record<'_>> =
            (9..).zip(payloads.iter().map(Vec::as_slice)).map(record).collect();
        let refused = wal.repair(Lsn(9), &records).unwrap_err();
        assert!(matches!(refused, Error::Mismatch { lsn, .. } if lsn == other), "{refused}");
    }
    let after: Vec<_> = disk.files().iter().map(|f| disk.visible_content(&f.path)).collect();
    assert_eq!(before, after, "nothing has changed");
    assert_eq!(repair(&wal, Lsn(9), Lsn(16)).unwrap().places, 2);
    assert!(is_intact(&wal));
}

#[test]
fn a_full_disk_refuses_a_repair_and_nothing_else() {
    let disk = SimulatedDisk::new(5);
    let wal = written(&disk);
    corrupt_record(&disk, 10);
    disk.set_full(true);
    assert!(matches!(repair(&wal, Lsn(10), Lsn(11)), Err(Error::Full { .. })));
    write(&wal, &payload(wal.last().0 + 1));
    disk.set_full(false);
    repair(&wal, Lsn(10), Lsn(11)).unwrap();
    assert!(is_intact(&wal));
}

/// Injects every fault at every operation of a repair. Afterwards the segment is either still
/// corrupt or repaired, and the log keeps working.
#[test]
fn an_interrupted_repair_is_atomic() {
    let mut repaired = 0;
    for fault in Fault::ALL {
        for ahead in 1.. {
            let disk = SimulatedDisk::new(ahead);
            disk.set_survival(Survival::of(500));
            let wal = written(&disk);
            corrupt_record(&disk, 10);
            let before = disk.operations();
            disk.fail_at(before + ahead, fault);
            let outcome = repair(&wal, Lsn(10), Lsn(11));
            let is_past = disk.operations() < before + ahead;
            assert!(outcome.is_ok() || !is_past, "{fault:?}: {outcome:?}");
            disk.clear_faults();
            let last = wal.last();
            if disk.restart().is_none() {
                // The process survived. Recycle the replaced segment, then cut the power.
                wal.trim(Lsn(last.0 - 1));
                wal.prepare(false).unwrap();
                while wal.last() < Lsn(last.0 + 30) {
                    write(&wal, &payload(wal.last().0 + 1));
                }
                let (_, error) = read_until_error(&wal, wal.first());
                assert!(error.is_none(), "{fault:?} at {ahead}: {error:?}");
                let (first, last) = (wal.first(), wal.last());
                disk.power_cut();
                drop(wal);
                let wal = open(&disk);
                let (found, error) = read_until_error(&wal, wal.first());
                assert!(error.is_none(), "{fault:?} at {ahead}: {error:?}");
                let is_there = |lsn| found.get(&lsn) == Some(&payload(lsn));
                assert!((first.0..=last.0).all(is_there), "{fault:?} at {ahead}");
            } else {
                drop(wal);
                let wal = open(&disk);
                assert_eq!(wal.last(), last, "{fault:?} at {ahead}");
                let left = disk.files().iter().any(|file| file.path.ends_with("replacement"));
                assert!(!left, "nothing is left over");
                repaired += u32::from(is_intact(&wal));
                repair(&wal, Lsn(10), Lsn(11)).unwrap();
                assert!(is_intact(&wal), "{fault:?} at {ahead}");
            }
            if is_past {
                break;
            }
        }
    }
    assert!(repaired > 0);
}

/// Regression test: after the last group's header became corrupt, the scrub lost its place and
/// reported all later records as corrupt.
#[test]
fn records_appended_after_corruption_are_valid() {
    let disk = SimulatedDisk::new(7);
    let wal = written(&disk);
    let last = wal.last();
    let (path, offset) = locate(&disk, last.0);
    disk.flip_bit(&path, (offset + 6) * 8);
    while wal.corruptions().is_empty() {
        wal.scrub(1).unwrap();
    }
    for lsn in last.0 + 1..last.0 + 6 {
        write(&wal, &payload(lsn));
    }
    (0..3).for_each(|_| drop(scrub(&wal)));
    let corruptions = wal.corruptions();
    assert!(corruptions.iter().all(|corruption| corruption.end <= last.next()), "{corruptions:?}");
}

/// Regression test: corruption in truncated records was still reported, so a repaired replica still
/// considered its log corrupt.
#[test]
fn corruption_in_dropped_records_is_forgotten() {
    for is_reset in [false, true] {
        let disk = SimulatedDisk::new(1);
        let wal = written(&disk);
        let (path, offset) = locate(&disk, 10);
        disk.corrupt(&path, offset, &[0xa5; 100]);
        let corruption = &scrub(&wal)[0];
        let last = Lsn(corruption.first.0 - 1);
        match is_reset {
            true => wal.reset(last.next()).unwrap(),
            false => wal.truncate(last).unwrap(),
        }
        while wal.last() < corruption.end {
            wal.wait(wal.append(&payload(wal.last().0 + 1)).unwrap()).unwrap();
        }
        assert_eq!(wal.corruptions(), []);
    }
}

/// Regression test: a repair rewrote a segment without its truncated records before any header
/// recorded the truncation. After a power cut, the log had a gap.
#[test]
fn records_truncated_before_a_repair_do_not_return() {
    let disk = SimulatedDisk::new(4);
    let wal = written(&disk);
    corrupt_record(&disk, 10);
    wal.truncate(Lsn(11)).unwrap();
    repair(&wal, Lsn(10), Lsn(11)).unwrap();
    disk.set_survival(Survival::NOTHING);
    disk.power_cut();
    drop(wal);
    let wal = open(&disk);
    assert!(is_intact(&wal), "{:?}", read_until_error(&wal, wal.first()).1);
    assert_eq!(wal.last(), Lsn(11));
}
