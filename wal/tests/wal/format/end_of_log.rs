//! The end of the newest segment: what recovery takes for a torn write, and what for corruption.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_disk::simulated::SimulatedDisk;
use strandline_wal::{Error, Lsn, Options, Recovery, Result, Tail, Wal, verify};

use crate::common::read_back;
use crate::common::write;

const DIR: &str = "/log";
const SEGMENT: u64 = 4 << 20;
const BLOCK: u64 = 4096;

fn options() -> Options {
    Options {
        segment_size: SEGMENT,
        // Keep the size fixed, also in tests that override it.
        segment_size_min: 4 << 30,
        background: false,
        new_log_id: 7,
        ..Options::default()
    }
}

fn open(disk: &Arc<SimulatedDisk>) -> Result<(Wal, Recovery)> {
    Wal::open(disk.clone(), Path::new(DIR), options())
}

fn payload(lsn: u64) -> Vec<u8> {
    [&lsn.to_le_bytes()[..], &[9; 992]].concat()
}

/// Appends `count` records, each in its own block.
fn append(wal: &Wal, count: u64) {
    for _ in 0..count {
        write(wal, &payload(wal.last().0 + 1));
    }
}

/// Writes `count` records to one segment and kills the process. Returns the disk and the segment's
/// path.
fn killed(count: u64) -> (Arc<SimulatedDisk>, PathBuf) {
    let disk = SimulatedDisk::new(count);
    let (wal, _) = open(&disk).unwrap();
    append(&wal, count);
    assert_eq!(wal.stats().segments_in_use, 1);
    disk.kill();
    drop(wal);
    disk.restart();
    (disk.mount(), Path::new(DIR).join("0000000000000001.segment"))
}

/// Reads and checks the records from `from` onwards, and returns their number.
fn read(wal: &Wal, from: u64) -> Result<u64> {
    Ok(read_back::read(wal, Lsn(from), payload)?.len() as u64)
}

#[test]
fn corruption_of_any_group_but_the_last_is_refused_at_opening() {
    let (disk, path) = killed(300);
    for group in [1, 2, 150, 299, 300] {
        let disk = disk.fork(1);
        disk.flip_bit(&path, (group * BLOCK + 100) * 8);
        let opened = open(&disk).map(|(_, recovery)| recovery.tail);

        if group == 300 {
            // Nothing was written after the last group, so its durability is unproven.
            assert!(matches!(opened, Ok(Tail::Suspect { first: Lsn(300), .. })), "{opened:?}");
        } else {
            assert!(matches!(opened, Err(Error::Corruption { .. })), "{group}: {opened:?}");
        }
    }
}

/// Regression test from the `segment` fuzz target: records after a corrupt marker were readable at
/// first, but not after the next reopening.
#[test]
fn records_after_a_corrupt_marker_stay_readable() {
    let disk = SimulatedDisk::new(1);
    let options = || Options { segment_size: 64 << 10, allow_corrupt_tail: true, ..options() };
    let open = || Wal::open(disk.clone(), Path::new(DIR), options()).unwrap().0;
    let wal = open();
    append(&wal, 2);
    wal.prepare(true).unwrap();
    append(&wal, 6);
    disk.kill();
    drop(wal);
    // The marker follows the header and two groups.
    let path = Path::new(DIR).join("0000000000000001.segment");
    assert_eq!(&disk.visible_content(&path).unwrap()[3 * 4096..][..4], b"SLGR");
    disk.flip_bit(&path, (3 * BLOCK + 30) * 8);
    let wal = open();
    assert_eq!(read(&wal, 1).unwrap(), 8);
    append(&wal, 20);
    assert!(wal.stats().segments_in_use > 1);
    wal.close().unwrap();
    assert_eq!(read(&open(), 1).unwrap(), 28);
}

/// With `keep_suspect_tail`, the tail is reported on every opening until the caller fences it.
#[test]
fn a_suspect_tail_is_kept_until_it_is_fenced() {
    let (disk, path) = killed(30);
    disk.flip_bit(&path, (30 * BLOCK + 100) * 8);
    let options = || Options { keep_suspect_tail: true, ..options() };
    let open = || Wal::open(disk.clone(), Path::new(DIR), options()).unwrap();
    for _ in 0..3 {
        let (wal, recovery) = open();
        assert!(matches!(recovery.tail, Tail::Suspect { first: Lsn(30), .. }));
        wal.prepare(true).unwrap();
        wal.close().unwrap();
    }
    open().0.fence().unwrap();
    assert_eq!(open().1.tail, Tail::Clean);
    let (wal, _) = open();
    assert_eq!(read(&wal, 1).unwrap(), 29);
}

/// The header and the closing footer can be misdirected onto the unproven last group.
/// After a power cut, that block must not look unwritten.
#[test]
fn a_misdirected_header_or_footer_hides_no_group() {
    let (disk, path) = killed(100);
    let block = usize::try_from(BLOCK).unwrap();
    let opened = disk.fork(1);
    drop(open(&opened).unwrap());
    let content = opened.visible_content(&path).unwrap();
    for written in [&content[..block], &content[content.len() - block..]] {
        let disk = disk.fork(2);
        disk.corrupt(&path, 100 * BLOCK, written);
        let (_, recovery) = open(&disk).unwrap();
        assert!(matches!(recovery.tail, Tail::Suspect { .. }), "{recovery:?}");
    }
}

/// A fence has nothing to do if an append has already invalidated the suspect tail. It also works
/// if there is not enough space to preallocate every segment.
#[test]
fn a_fence_works_with_pending_appends_and_little_space() {
    let (disk, path) = killed(30);
    disk.flip_bit(&path, (30 * BLOCK + 100) * 8);
    let options = Options { keep_suspect_tail: true, preallocated_segments: 3, ..options() };
    for room in [None, Some(2 * SEGMENT + 3 * BLOCK)] {
        let disk = disk.fork(1);
        disk.set_capacity(room.map(|room| disk.used() + room));
        let (wal, _) = Wal::open(disk.clone(), Path::new(DIR), options.clone()).unwrap();
        if room.is_none() {
            wal.append(b"new").unwrap();
        }
        wal.fence().unwrap();
        assert_eq!(wal.stats().segments_in_use, 2, "room for {room:?}");
        wal.fence().unwrap();
        assert_eq!(wal.stats().segments_in_use, 2);
    }
}

/// Regression test: the end of a cleanly closed log, including its marker, was overwritten with
/// zeros. It looked like a shorter log, and the last record was lost silently.
#[test]
fn a_zeroed_end_of_a_closed_log_is_detected() {
    for count in [1, 2, 40, 300] {
        let disk = SimulatedDisk::new(count);
        for run in 1..=2 {
            let (wal, recovery) = open(&disk).unwrap();
            assert!(recovery.closed);
            append(&wal, count);
            wal.close().unwrap();
            let corrupt = disk.fork(run);
            // There is a marker between the two runs.
            let last = count * run + (run - 1);
            let path = Path::new(DIR).join("0000000000000001.segment");
            corrupt.corrupt(&path, last * BLOCK, &[0; 3 * 4096]);
            assert_eq!(verify(&*corrupt, Path::new(DIR)).unwrap().corruptions.len(), 1);
            let opened = open(&corrupt).map(|(_, recovery)| recovery);
            assert!(matches!(opened, Err(Error::Corruption { .. })), "{count}: {opened:?}");
        }
    }
}
