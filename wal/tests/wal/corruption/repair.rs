//! Online scrubbing of an open log, and repairing it with records from another replica.
//!
//! `wal.prepare(false)` does the background work of a busy log, such as preallocating and recycling
//! segments. `Survival::of(500)` lets about half of the unsynced changes reach the disk.

use std::ops::Range;

use strandline_wal::Corruption;
use strandline_wal::record::{Kind, Record};

use crate::common::*;

const DATA: Series = Series(|lsn| numbered(lsn, 5000));
/// Offsets in a group: one in its header, and one in its body.
const IN_HEADER: u64 = 6;
const IN_BODY: u64 = 100;

/// Writes three sealed segments and an active one, with one record per group and a marker after the
/// twelfth.
fn written(seed: u64) -> (Arc<SimulatedDisk>, Wal) {
    let (disk, wal) = create(seed, small());
    while wal.stats().segments_in_use < 4 {
        wal.prepare(DATA.commit(&wal).unwrap() == Lsn(12)).unwrap();
    }

    // Reopen, so that reads go to the disk.
    drop(wal);
    let wal = open(&disk, small());
    (disk, wal)
}

fn is_intact(wal: &Wal) -> bool {
    DATA.read(wal, 1).is_ok_and(|last| last == wal.last().0)
}

/// Asserts that a power cut leaves the records up to `last` intact.
#[track_caller]
fn assert_durable(disk: &SimulatedDisk, last: Lsn) {
    lose_unsynced(disk);
    assert_eq!(DATA.read(&open(disk, small()), 1).unwrap(), last.0);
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

/// Runs a scrub, and returns the first LSN and the end of each finding.
fn corrupt_lsns(wal: &Wal) -> Vec<(u64, u64)> {
    scrub(wal).iter().map(|found| (found.first.0, found.end.0)).collect()
}

/// Flips a bit this many bytes after the start of the group with `lsn`. Returns the file.
fn flip(disk: &SimulatedDisk, lsn: u64, at: u64) -> PathBuf {
    let (path, group) = groups(disk).remove(&lsn).unwrap();
    disk.flip_bit(&path, (group.offset + at) * 8);
    path
}

/// Overwrites `len` bytes from the start of the group with `lsn`.
fn overwrite(disk: &SimulatedDisk, lsn: u64, len: usize) {
    let (path, group) = &groups(disk)[&lsn];
    disk.corrupt(path, group.offset, &vec![0xff; len]);
}

/// Repairs the log, and returns three counts: the corrupt ranges, the restored records, and those
/// of them that a surviving checksum proves identical to the originals.
fn repair(wal: &Wal, lsns: Range<u64>) -> (u64, u64, u64) {
    let done = DATA.repair(wal, lsns).unwrap();
    (done.places, done.records, done.proven)
}

#[test]
fn scrubbing_a_valid_log_finds_nothing() {
    let (_, wal) = written(1);
    assert_eq!(scrub(&wal), []);
    assert_eq!(scrub(&wal), [], "a second scrub finds nothing either");
    assert_eq!(repair(&wal, 1..3), (0, 0, 0), "there is nothing to repair");
}

/// Flips bits in a group's body, in its header and in a marker.
#[test]
fn corruption_is_found_and_repaired_and_the_records_are_verified() {
    // Each case has a group's LSN, an offset from its start, and the LSNs `first..end` that the
    // scrub must report. A group takes two blocks, so the last case hits the marker after LSN 12.
    let in_group = [IN_BODY, 4200, IN_HEADER, 40].map(|at| (10, at, 10, 11));
    for (lsn, at, first, end) in in_group.into_iter().chain([(12, 2 * BLOCK + 20, 13, 13)]) {
        let _case = Case(format!("{at} bytes after the start of LSN {lsn}"));
        let (disk, wal) = written(2);
        let path = flip(&disk, lsn, at);

        let corruptions = scrub(&wal);
        let [found] = &corruptions[..] else { panic!("{corruptions:?}") };
        assert_eq!((found.first.0, found.end.0, &found.path), (first, end, &path));
        assert_eq!(wal.corruptions(), corruptions);
        // A marker holds no records, and the offsets of the later groups are known.
        assert_eq!(is_intact(&wal), first == end);

        assert_eq!(repair(&wal, first..end), (1, end - first, end - first));
        assert!(is_intact(&wal));
        assert_eq!((scrub(&wal), wal.corruptions()), (vec![], vec![]));
        assert_durable(&disk, wal.last());
    }
}

#[test]
fn a_deleted_segment_is_found_and_repaired() {
    let (disk, wal) = written(1);
    let path = &segments_in_use(&disk)[0];
    disk.remove(path).unwrap();
    let corruptions = scrub(&wal);
    let [found] = &corruptions[..] else { panic!("{corruptions:?}") };
    assert_eq!(found.path, *path);

    repair(&wal, found.first.0..found.end.0);
    assert_eq!((scrub(&wal), wal.corruptions()), (vec![], vec![]));
    assert_durable(&disk, wal.last());
}

/// An earlier reader may have either the old or the new file open, so neither may be recycled.
#[test]
fn a_repaired_segment_is_not_recycled_while_it_is_read() {
    let (disk, wal) = written(9);
    let mut reader = wal.reader(Lsn(10));
    let records = reader.next_records().unwrap().unwrap();
    flip(&disk, 10, IN_BODY);
    repair(&wal, 10..11);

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
        let (disk, wal) = written(6);
        let last = wal.last().0;
        flip(&disk, last, IN_BODY);
        assert_eq!(corrupt_lsns(&wal), [(last, last + 1)]);
        assert!(matches!(DATA.repair(&wal, last..last + 2), Err(Error::OutOfRange { .. })));
        if is_full {
            disk.set_full(true);
            assert!(DATA.repair(&wal, last..last + 1).unwrap_err().is_full());
            disk.set_full(false);
        }

        assert_eq!(repair(&wal, last..last + 1), (1, 1, 1));
        assert!(is_intact(&wal));
        DATA.write(&wal, 1);
        assert_eq!(scrub(&wal), []);
        assert_durable(&disk, wal.last());
    }
}

/// If consecutive groups are lost with their headers, no checksum can verify the replacement.
#[test]
fn consecutive_lost_groups_are_repaired_without_verification() {
    let (disk, wal) = written(3);
    overwrite(&disk, 10, 4 * BLOCK_LEN);
    assert_eq!(corrupt_lsns(&wal), [(10, 12)]);
    assert!(matches!(DATA.repair(&wal, 10..11), Err(Error::OutOfRange { .. })));
    assert_eq!(repair(&wal, 9..13), (1, 2, 0));
    assert!(is_intact(&wal));

    drop(wal);
    let wal = open(&disk, small());
    assert!(is_intact(&wal));
    assert_eq!(scrub(&wal), []);
}

/// A repair ignores corruption in other segments, but must cover all corruption in its own. It used
/// to be rejected because of undetected corruption in the next segment. (Cluster simulator, profile
/// `corruption`, seed 31107702.)
#[test]
fn a_repair_leaves_corruption_in_other_segments() {
    let (disk, wal) = written(7);
    let end = wal.segment_end(Lsn(10)).unwrap().0;
    for lsn in [end - 3, end - 1, end] {
        flip(&disk, lsn, IN_BODY);
    }

    assert!(matches!(DATA.repair(&wal, end - 1..end), Err(Error::OutOfRange { .. })));
    assert_eq!(repair(&wal, end - 3..end), (2, 2, 2));
    assert_eq!(corrupt_lsns(&wal), [(end, end + 1)]);
    assert_eq!(repair(&wal, end..end + 1), (1, 1, 1));
    assert!(is_intact(&wal));
}

#[test]
fn a_wrong_replacement_record_is_rejected() {
    // The group header is intact, so its checksum exposes the wrong record.
    let (disk, wal) = written(4);
    flip(&disk, 10, IN_BODY);
    let before = segment_files(&disk);
    let offered = repair_with(&wal, 10, &[DATA.payload(11)]);
    assert!(matches!(offered, Err(Error::Mismatch { lsn: 10, .. })), "{offered:?}");
    assert!(segment_files(&disk) == before, "nothing has changed");

    // Without the header, the replacement cannot be verified.
    flip(&disk, 10, IN_HEADER);
    assert_eq!(repair_with(&wal, 10, &[DATA.payload(11)]).unwrap().proven, 0);
}

/// If the offered records differ from valid ones in the log, they come from another history and
/// must not fill the gaps either. A peer's committed record was once placed between two uncommitted
/// ones. (Cluster simulator, profile `corruption`, seed 31127943.)
#[test]
fn replacement_records_must_match_the_intact_ones() {
    let (disk, wal) = written(4);
    overwrite(&disk, 10, 100);
    overwrite(&disk, 14, 100);
    assert_eq!(corrupt_lsns(&wal), [(10, 11), (14, 15)]);

    let before = segment_files(&disk);
    let payloads: Vec<_> = (9..16).map(DATA.0).collect();
    let other_payload = Record { kind: Kind::ENTRY, payload: b"other" };
    let other_kind = Record { kind: Kind::EDIT, payload: &payloads[3] };
    for (at, other) in [(0, other_payload), (3, other_payload), (6, other_payload), (3, other_kind)]
    {
        let records = payloads.iter().map(|payload| Record { kind: Kind::ENTRY, payload });
        let mut records: Vec<_> = records.collect();
        records[at] = other;
        let refused = wal.repair(Lsn(9), &records).unwrap_err();
        assert!(
            matches!(refused, Error::Mismatch { lsn, .. } if lsn == 9 + at as u64),
            "{refused}"
        );
    }
    assert!(segment_files(&disk) == before, "nothing has changed");

    assert_eq!(repair(&wal, 9..16).0, 2);
    assert!(is_intact(&wal));
}

#[test]
fn a_full_disk_refuses_a_repair_and_nothing_else() {
    let (disk, wal) = written(5);
    flip(&disk, 10, IN_BODY);
    disk.set_full(true);
    assert!(matches!(DATA.repair(&wal, 10..11), Err(Error::Full { .. })));
    DATA.write(&wal, 1);

    disk.set_full(false);
    repair(&wal, 10..11);
    assert!(is_intact(&wal));
}

/// Injects every fault at every operation of a repair. Afterwards the segment is either still
/// corrupt or repaired, and the log keeps working.
#[test]
fn an_interrupted_repair_is_atomic() {
    let mut repaired = 0;
    at_every_operation(&Fault::ALL, 1, |injection| {
        let (disk, wal) = written(injection.at);
        disk.set_survival(Survival::of(500));
        flip(&disk, 10, IN_BODY);
        let outcome = injection.run(&disk, || DATA.repair(&wal, 10..11));
        assert!(outcome.is_ok() || injection.was_reached(), "{outcome:?}");
        let last = wal.last().0;

        if disk.restart().is_some() {
            let wal = open(&disk, small());
            assert_eq!(wal.last().0, last);
            assert!(!has_replacement(&disk), "nothing is left over");
            repaired += u32::from(is_intact(&wal));
            repair(&wal, 10..11);
            return assert!(is_intact(&wal));
        }

        // The process survived. Recycle the replaced segment, then cut the power.
        wal.trim(Lsn(last - 1));
        wal.prepare(false).unwrap();
        DATA.write(&wal, 30);
        DATA.assert_intact(&wal, wal.first().0);
        disk.power_cut();
        let reopened = open(&disk, small());
        assert!(reopened.first() <= wal.first());
        assert_eq!(DATA.read(&reopened, reopened.first().0).unwrap(), last + 30);
    });
    assert!(repaired > 0);
}

#[test]
fn an_interrupted_repair_is_atomic_with_the_rules_of_windows() {
    for seed in 0..extent(1, 5) {
        scenarios::repair_with_windows_rules(100 * seed);
    }
}

/// Regression test: after the last group's header became corrupt, the scrub lost its place and
/// reported all later records as corrupt.
#[test]
fn records_appended_after_corruption_are_valid() {
    let (disk, wal) = written(7);
    let last = wal.last();
    flip(&disk, last.0, IN_HEADER);
    while wal.corruptions().is_empty() {
        wal.scrub(1).unwrap();
    }

    DATA.write(&wal, 5);
    for _ in 0..3 {
        scrub(&wal);
    }
    let corruptions = wal.corruptions();
    assert!(corruptions.iter().all(|corruption| corruption.end <= last.next()), "{corruptions:?}");
}

/// Regression test: corruption in truncated records was still reported, so a repaired replica still
/// considered its log corrupt.
#[test]
fn corruption_in_dropped_records_is_forgotten() {
    for is_reset in [false, true] {
        let (disk, wal) = written(1);
        overwrite(&disk, 10, 100);
        assert_eq!(corrupt_lsns(&wal), [(10, 11)]);

        if is_reset { wal.reset(Lsn(10)) } else { wal.truncate(Lsn(9)) }.unwrap();
        DATA.write(&wal, 2);
        assert_eq!(wal.corruptions(), [], "reset: {is_reset}");
    }
}

/// Regression test: a repair rewrote a segment without its truncated records before any header
/// recorded the truncation. After a power cut, the log had a gap.
#[test]
fn records_truncated_before_a_repair_do_not_return() {
    let (disk, wal) = written(4);
    flip(&disk, 10, IN_BODY);
    wal.truncate(Lsn(11)).unwrap();
    repair(&wal, 10..11);
    assert_durable(&disk, Lsn(11));
}
