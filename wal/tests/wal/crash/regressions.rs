//! Small deterministic tests for bugs that random runs found.
//!
//! In these tests, a power cut loses everything that was not synced.
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use strandline_disk::simulated::{Fault, SimulatedDisk, Survival};
use strandline_wal::{Error, Lsn, Options, Recovery, Tail, Wal};

use crate::common::read_back::contents;
use crate::common::{DIR, options, write};

const FIRST_SEGMENT: &str = "/log/0000000000000001.segment";
/// The offset of the first group in a segment.
const FIRST_GROUP: u64 = 4096;

fn disk(seed: u64) -> Arc<SimulatedDisk> {
    let disk = SimulatedDisk::new(seed);
    disk.set_survival(Survival::NOTHING);
    disk
}

fn open(disk: &Arc<SimulatedDisk>) -> Result<(Wal, Recovery), Error> {
    Wal::open(disk.mount(), Path::new(DIR), options())
}

/// A trimmed segment was removed immediately, but only the next segment's header records the trim.
/// After a crash before that header, recovery saw a gap and rejected the log as corrupt.
#[test]
fn a_trimmed_segment_stays_until_a_header_records_the_trim() {
    let disk = disk(1);
    let (wal, _) = open(&disk).unwrap();
    // Write eight segments of five groups, which is more than the log keeps for recycling.
    while wal.last() < Lsn(40) {
        write(&wal, &[wal.last().0.to_le_bytes()[0]; 9000]);
    }
    let before = contents(&wal);
    assert!(wal.stats().segments_in_use >= 8, "{:?}", wal.stats());
    wal.trim(Lsn(39));
    wal.prepare(false).unwrap();
    assert!(wal.first() > Lsn(30), "whole segments were trimmed");
    let first = wal.first();
    disk.power_cut();
    drop(wal);
    let (wal, _) = open(&disk).unwrap();
    let found = contents(&wal);
    assert!(before.range(first.0..).all(|(lsn, payload)| found.get(lsn) == Some(payload)));
}

/// A killed process had preallocated a segment whose name was not yet durable. The next process
/// used it without syncing the directory, and a power cut removed the file with its records.
#[test]
fn a_segment_left_by_a_killed_process_is_synced_before_use() {
    let mut named_in_the_cache_only = 0;
    for at in 1..40 {
        let disk = disk(at);
        disk.fail_at(at, Fault::Kill);
        let opened = open(&disk);
        disk.clear_faults();
        disk.restart();
        drop(opened);
        let is_segment = |path: &Path| path.extension().is_some();
        let files = disk.files().into_iter();
        let files: Vec<_> = files.filter(|file| is_segment(&file.path)).collect();
        named_in_the_cache_only += files.iter().filter(|file| file.durable_len.is_none()).count();

        let (wal, _) = open(&disk).unwrap();
        // Reach the second segment, but stop before another preallocation syncs the directory.
        let mut last = Lsn(0);
        while last < Lsn(20) {
            last = write(&wal, &[7; 3000]);
        }
        disk.power_cut();
        drop(wal);
        let (wal, _) = open(&disk).unwrap_or_else(|error| panic!("killed at {at}: {error}"));
        assert_eq!(wal.last(), Lsn(20), "killed at operation {at}");
        assert!(contents(&wal).values().all(|payload| *payload == [7; 3000]));
    }
    assert!(named_in_the_cache_only > 0, "the scenario was not exercised");
}

/// The marker of a killed process existed only in the cache, and recovery rewrote only groups with
/// records. The next group was written after it. A power cut then left a hole before a group that
/// declared everything earlier durable, and the log was rejected as corrupt.
#[test]
fn recovery_rewrites_a_marker_that_was_only_cached() {
    let mut in_the_cache_only = 0;
    for seed in 0..16 {
        let disk = disk(seed);
        let (wal, _) = open(&disk).unwrap();
        write(&wal, b"before");
        disk.fail_at(disk.operations() + 1, Fault::Kill);
        wal.prepare(true).unwrap_err();
        disk.restart();
        drop(wal);
        let differs = |content: Option<Vec<u8>>| content.unwrap()[8192..8196] == *b"SLGR";
        let (seen, durable) = (
            differs(disk.visible_content(Path::new(FIRST_SEGMENT))),
            differs(disk.durable_content(Path::new(FIRST_SEGMENT))),
        );
        in_the_cache_only += u32::from(seen && !durable);

        let (wal, _) = open(&disk).unwrap();
        write(&wal, b"after");
        disk.power_cut();
        drop(wal);
        let (wal, _) = open(&disk).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        let expected = [(1, b"before".to_vec()), (2, b"after".to_vec())];
        assert_eq!(contents(&wal), BTreeMap::from(expected), "seed {seed}");
    }
    assert!(in_the_cache_only > 0, "the scenario was not exercised");
}

/// The log ID in the only segment's header was corrupt, so none of its groups validated. The file
/// was mistaken for an unfinished preallocation, and the log started again empty.
#[test]
fn corruption_of_the_only_header_does_not_reset_the_log() {
    for bit in 0..64 * 8 {
        let disk = disk(2);
        let (wal, _) = open(&disk).unwrap();
        write(&wal, b"acknowledged");
        drop(wal);
        disk.flip_bit(Path::new(FIRST_SEGMENT), bit);
        let before = disk.visible_content(Path::new(FIRST_SEGMENT));
        match open(&disk) {
            Err(Error::Corruption { path, .. }) => assert_eq!(path, Path::new(FIRST_SEGMENT)),
            other => panic!("bit {bit} of the header: {:?}", other.map(|(_, recovery)| recovery)),
        }
        assert_eq!(
            disk.visible_content(Path::new(FIRST_SEGMENT)),
            before,
            "the corrupt file is left unchanged"
        );
    }
}

/// A corrupt header made the last group look unwritten, so the log ended cleanly without it.
/// Without a marker, that cannot be distinguished from a torn tail, but it must be reported as
/// suspect.
#[test]
fn a_corrupt_header_of_the_last_group_is_a_suspect_tail() {
    for bit in 0..64 * 8 {
        let disk = disk(3);
        let (wal, _) = open(&disk).unwrap();
        write(&wal, b"proven by the next");
        write(&wal, b"proven by nothing");
        disk.kill();
        drop(wal);
        let at = FIRST_GROUP * 2;
        disk.flip_bit(Path::new(FIRST_SEGMENT), at * 8 + bit);
        let (wal, recovery) = open(&disk).unwrap();
        let path = Path::new(FIRST_SEGMENT).to_path_buf();
        let suspect = Tail::Suspect { path, offset: at, first: Lsn(2) };
        assert_eq!(recovery.tail, suspect, "bit {bit} of the last group's header");
        assert_eq!(wal.last(), Lsn(1));
    }
}

/// A marker after the group proves that it was durable, so the log is rejected.
#[test]
fn a_corrupt_header_before_a_marker_is_corruption() {
    for bit in 0..64 * 8 {
        let disk = disk(4);
        let (wal, _) = open(&disk).unwrap();
        write(&wal, b"proven by the marker");
        wal.prepare(true).unwrap();
        disk.kill();
        drop(wal);
        disk.flip_bit(Path::new(FIRST_SEGMENT), FIRST_GROUP * 8 + bit);
        match open(&disk) {
            Err(Error::Corruption { offset, .. }) => assert_eq!(offset, FIRST_GROUP, "bit {bit}"),
            other => panic!("bit {bit}: {:?}", other.map(|(_, recovery)| recovery)),
        }
    }
}

/// If the last group filled its segment, there was no room for the closing marker. Corruption of
/// that group then looked like a torn tail.
#[test]
fn the_last_group_is_proven_durable_even_if_no_marker_fits() {
    for closes in [true, false] {
        let disk = disk(6);
        let (wal, _) = open(&disk).unwrap();
        for number in 0..14 {
            write(&wal, &[number; 100]);
        }
        assert_eq!(wal.stats().segments_in_use, 1, "the segment is exactly full");
        match closes {
            true => wal.close().unwrap(),
            false => wal.prepare(true).unwrap(),
        }
        disk.kill();
        drop(wal);
        let (reopened, recovery) = open(&disk).unwrap();
        assert_eq!((recovery.closed, recovery.last), (closes, Lsn(14)));
        disk.kill();
        drop(reopened);
        disk.flip_bit(Path::new(FIRST_SEGMENT), 14 * FIRST_GROUP * 8 + 100);
        match open(&disk) {
            Err(Error::Corruption { .. }) => {}
            // Sealed segments are checked when they are read.
            Ok((wal, recovery)) => {
                assert_eq!(recovery.last, Lsn(14), "closed: {closes}");
                let mut reader = wal.reader(Lsn(14));
                assert!(matches!(reader.next_records(), Err(Error::Corruption { .. })));
            }
            Err(error) => panic!("{error}"),
        }
    }
}

/// Groups of the active segment were read one at a time, with two reads each. Replaying many small
/// groups took eleven seconds.
#[test]
fn small_groups_are_not_read_one_by_one() {
    let disk = disk(5);
    let options = || strandline_wal::Options {
        segment_size: 2 << 20,
        segment_size_min: 2 << 20,
        ..options()
    };
    let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), options()).unwrap();
    while wal.last() < Lsn(500) {
        write(&wal, b"a group of its own");
    }
    disk.kill();
    drop(wal);
    let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), options()).unwrap();
    let before = disk.counters().reads;
    assert_eq!(contents(&wal).len(), 500);
    let reads = disk.counters().reads - before;
    assert!(reads < 20, "{reads} reads for 500 groups of one block");
}

/// A poisoned and closed log still preallocated segments when it was dropped or asked to. It picked
/// a file name that the next instance had already used, failed to create it, and removed that file
/// with its acknowledged records.
#[test]
fn a_closed_poisoned_log_does_not_touch_its_directory() {
    let disk = disk(7);
    let (old, _) = open(&disk).unwrap();
    write(&old, b"kept");
    disk.fail_writes_from(disk.operations() + 1, u64::MAX);
    let lsn = old.append(b"fails twice").unwrap();
    assert!(matches!(old.wait(lsn), Err(Error::Poisoned { .. })));
    assert!(matches!(old.append(b"refused"), Err(Error::Poisoned { .. })));
    disk.clear_faults();
    assert!(
        matches!(old.close(), Err(Error::Poisoned { .. })),
        "closing reports the earlier failure"
    );
    assert!(matches!(old.append(b"refused"), Err(Error::Closed)));
    let (new, _) = open(&disk).unwrap();
    while new.stats().segments_in_use < 3 {
        write(&new, &[1; 9000]);
    }
    let before = disk.operations();
    old.prepare(true).unwrap();
    old.close().unwrap();
    drop(old);
    assert_eq!(disk.operations(), before, "the closed log performs no operations");
    let last = write(&new, b"acknowledged");
    disk.power_cut();
    drop(new);
    let (again, _) = open(&disk).unwrap();
    assert_eq!(contents(&again).get(&last.0).unwrap(), b"acknowledged");
}

/// The active segment is from an earlier run, and larger than the reserve that has to take all of
/// its groups in flight.
#[test]
fn failed_groups_of_a_larger_segment_are_rewritten_into_one_segment() {
    let payload = |lsn: u64| vec![lsn.to_le_bytes()[0]; 9000];
    let disk = SimulatedDisk::new(6);
    let open = |segment_size| {
        let segment_size_min = segment_size;
        let options = Options { segment_size, segment_size_min, ..options() };
        Wal::open(disk.mount(), Path::new(DIR), options).unwrap().0
    };
    open(1 << 20).close().unwrap();

    let wal = open(64 << 10);
    disk.set_stepped(true);
    disk.fail_writes_from(disk.operations() + 1, 1);
    // Submit in pairs, so that at some point the second record is planned for the next segment.
    while let Some(last) = wal.try_append_all(&[&payload(wal.last().0 + 1)]).unwrap() {
        if !last.0.is_multiple_of(2) {
            wal.submit_due().unwrap();
        }
    }
    assert!(disk.in_flight().len() > 1, "{:?}", disk.in_flight());
    wal.sync().unwrap();
    assert_eq!(wal.stats().rewrites, 1);

    let last = wal.last().0;
    disk.set_survival(Survival::NOTHING);
    disk.power_cut();
    let found = crate::common::read_back::read(&open(64 << 10), Lsn(1), payload).unwrap();
    assert_eq!(found, (1..=last).collect::<Vec<_>>());
}
