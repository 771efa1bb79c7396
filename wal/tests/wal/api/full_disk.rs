//! A log on a full disk, and readers that pin segments.
use std::path::Path;
use std::sync::Arc;

use strandline_disk::simulated::SimulatedDisk;
use strandline_wal::{Error, Lsn, Options, Space, Wal};

const DIR: &str = "/log";
const SEGMENT: u64 = 64 << 10;
/// Room for eight segments.
const CAP: u64 = 8 * SEGMENT + 8192;

fn options() -> Options {
    Options {
        segment_size: SEGMENT,
        preallocated_segments: 1,
        background: false,
        new_log_id: 7,
        ..Options::default()
    }
}

fn disk_of(capacity: u64) -> Arc<SimulatedDisk> {
    let disk = SimulatedDisk::new(1);
    disk.set_capacity(Some(capacity));
    disk
}

fn open(disk: &Arc<SimulatedDisk>) -> Wal {
    Wal::open(disk.mount(), Path::new(DIR), options()).unwrap().0
}

/// Appends until an append fails, and returns the error.
fn fill(wal: &Wal) -> Error {
    loop {
        match wal.append(&[7; 9000]) {
            Ok(lsn) => wal.wait(lsn).unwrap(),
            Err(error) => return error,
        }
    }
}

#[test]
fn appends_are_refused_on_a_full_disk_and_resume_when_the_log_is_trimmed() {
    let disk = disk_of(CAP);
    let wal = open(&disk);
    assert_eq!(wal.stats().space, Space::Normal);
    for round in 0..20 {
        assert!(fill(&wal).is_full());
        let last = wal.last();
        assert_eq!(last, wal.durable(), "a rejected append changes nothing");
        assert!(wal.try_append_all(&[&[7; 9000]]).unwrap_err().is_full());
        assert_eq!(wal.stats().space, Space::Full);
        assert!(disk.used() <= CAP, "round {round}: {} bytes", disk.used());
        // A full log can still be opened.
        if round % 5 == 0 {
            let before = disk.used();
            let again = disk.fork(1);
            assert_eq!(open(&again).last(), last);
            assert!(again.used() <= before, "opening needs no room");
        }
        wal.trim(Lsn(last.0 - 3));
        wal.prepare(false).unwrap();
        assert_eq!(wal.stats().space, Space::Normal);
        assert_eq!(wal.stats().trimmed, Lsn(wal.first().0 - 1));
    }
}

#[test]
fn a_reader_that_never_advances_holds_one_segment_and_no_more() {
    let disk = disk_of(CAP);
    drop(open(&disk));
    let wal = open(&disk);
    fill(&wal);
    // The reader reads from the oldest segment once and never advances.
    drop(wal);
    let wal = open(&disk);
    let mut reader = wal.reader(Lsn(1));
    let records = reader.next_records().unwrap().unwrap();
    for _ in 0..20 {
        wal.trim(Lsn(wal.durable().0 - 3));
        wal.prepare(false).unwrap();
        assert_eq!(wal.stats().segments_read, 1, "only the reader's segment is pinned");
        assert!(fill(&wal).is_full());
        assert_eq!(wal.stats().segments_held, 1);
        assert!(disk.used() <= CAP);
    }
    assert_eq!(records.iter().next().unwrap().unwrap().1.payload, [7; 9000]);
    assert!(
        matches!(reader.next_records(), Err(Error::OutOfRange { .. })),
        "the reader was overtaken by the trim"
    );
    drop((reader, records));
    wal.trim(wal.durable());
    wal.prepare(false).unwrap();
    assert_eq!(wal.stats().segments_read, 0);
}

/// Regression test: a reader that had caught up kept pinning the sealed segment that it started in.
#[test]
fn a_reader_at_the_tail_pins_no_segment() {
    let disk = disk_of(CAP);
    let wal = open(&disk);
    fill(&wal);
    drop(wal);
    let wal = open(&disk);
    let mut reader = wal.reader(Lsn(1));
    while reader.next_records().unwrap().is_some() {}
    wal.trim(wal.durable());
    wal.prepare(false).unwrap();
    assert_eq!(wal.stats().segments_read, 0);
    wal.wait(wal.append(b"more").unwrap()).unwrap();
    assert_eq!(reader.next_records().unwrap().unwrap().iter().count(), 1);
}

/// Regression test: truncated segments are only freed by the next segment's header. A full log had
/// no room for that header, so it never accepted another append.
#[test]
fn a_full_log_resumes_after_truncation() {
    let disk = SimulatedDisk::new(3);
    let wal = open(&disk);
    (0..15).for_each(|_| wal.wait(wal.append(&[7; 9000]).unwrap()).unwrap());
    disk.set_full(true);
    assert!(fill(&wal).is_full());
    wal.truncate(Lsn(5)).unwrap();
    for is_stepped in [false, true] {
        let lsn = match is_stepped {
            true => wal.try_append_all(&[&[8; 9000]]).unwrap().unwrap(),
            false => wal.append(&[8; 9000]).unwrap(),
        };
        wal.wait(lsn).unwrap();
    }
    assert_eq!(wal.durable(), Lsn(7));
    assert!(fill(&wal).is_full());
    assert!(wal.last() > Lsn(10), "truncation frees space: {}", wal.last());
}

/// Segments of another size are not recycled, and only the eight oldest can be recycled before a
/// header records the trim. The reserve segment is used for that header, but only if doing so frees
/// a replacement for it.
#[test]
fn a_full_log_resumes_if_the_oldest_segments_have_another_size() {
    let disk = disk_of(2 * CAP);
    fill(&open(&disk));
    disk.set_capacity(None);
    let options = Options { segment_size: 2 * SEGMENT, ..options() };
    let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), options).unwrap();
    disk.set_capacity(Some(3 * CAP));
    assert!(fill(&wal).is_full());
    wal.trim(Lsn(4));
    assert!(fill(&wal).is_full());
    assert_eq!(wal.stats().preallocated_segments, 1);
    assert_resumes_after_trim(&wal);
}

#[test]
fn a_full_log_resumes_if_readers_pin_the_oldest_segments() {
    let disk = disk_of(2 * CAP);
    fill(&open(&disk));
    let wal = open(&disk);
    let _held = crate::common::hold_oldest(&wal, 8);
    assert_resumes_after_trim(&wal);
    assert_eq!(wal.stats().segments_read, 8);
}

/// Fills and trims the log, and checks that it then accepts more than one segment of data.
fn assert_resumes_after_trim(wal: &Wal) {
    assert!(fill(wal).is_full());
    let last = wal.last();
    wal.trim(last);
    assert!(fill(wal).is_full());
    assert!(
        wal.last().0 > last.0 + wal.stats().segment_size / 9000,
        "from {last} to {}",
        wal.last()
    );
    assert_eq!(wal.stats().preallocated_segments, 1, "the reserve segment is restored");
}
