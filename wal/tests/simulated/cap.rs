//! A log that may not grow beyond a bound, and a reader that never advances.
#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::sync::Arc;

use strandline_wal::disk::simulated::SimulatedDisk;
use strandline_wal::{Error, Lsn, Options, Space, Wal};

const DIR: &str = "/log";
const SEGMENT: u64 = 64 << 10;
const CAP: u64 = 8 * SEGMENT;

fn options() -> Options {
    Options {
        segment_size: SEGMENT,
        preallocated_segments: 1,
        background: false,
        log_size_max: CAP,
        new_log_id: 7,
        ..Options::default()
    }
}

fn open(disk: &Arc<SimulatedDisk>) -> Wal {
    Wal::open(disk.mount(), Path::new(DIR), options()).unwrap().0
}

/// Appends until it is refused; the error.
fn fill(wal: &Wal) -> Error {
    loop {
        match wal.append(&[7; 9000]) {
            Ok(lsn) => wal.wait(lsn).unwrap(),
            Err(error) => return error,
        }
    }
}

#[test]
fn appends_are_refused_at_the_cap_and_resume_when_it_is_trimmed() {
    let disk = SimulatedDisk::new(1);
    let wal = open(&disk);
    assert_eq!(wal.stats().space, Space::Normal);
    for round in 0..20 {
        let last = match fill(&wal) {
            Error::Capped { size_max, first, last, .. } => {
                assert_eq!((size_max, first), (CAP, wal.first().0));
                Lsn(last)
            }
            error => panic!("{error}"),
        };
        assert_eq!(last, wal.durable(), "what was refused has changed nothing");
        assert!(wal.try_append_all(&[&[7; 9000]]).unwrap_err().is_full());
        assert_eq!(wal.stats().space, Space::Capped);
        assert!(disk.used() <= CAP, "round {round}: {} bytes", disk.used());
        // Everything can be read, and the log opens as it is.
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
    let disk = SimulatedDisk::new(2);
    drop(open(&disk));
    let wal = open(&disk);
    fill(&wal);
    // It has read one stretch of the oldest segment, and stops there.
    drop(wal);
    let wal = open(&disk);
    let mut reader = wal.reader(Lsn(1));
    let records = reader.next_records().unwrap().unwrap();
    for _ in 0..20 {
        wal.trim(Lsn(wal.durable().0 - 3));
        wal.prepare(false).unwrap();
        assert_eq!(wal.stats().segments_read, 1, "the reader's");
        assert!(matches!(fill(&wal), Error::Capped { held: 1, .. }));
        assert!(disk.used() <= CAP);
    }
    assert_eq!(records.iter().next().unwrap().unwrap().1.payload, [7; 9000]);
    assert!(matches!(reader.next_records(), Err(Error::OutOfRange { .. })), "it was left behind");
    drop((reader, records));
    wal.trim(wal.durable());
    wal.prepare(false).unwrap();
    assert_eq!(wal.stats().segments_read, 0);
}

/// Each reader that had come to the end kept the sealed segment that it had begun in, for as long as it followed. Found by reading.
#[test]
fn a_reader_that_follows_holds_no_segment() {
    let disk = SimulatedDisk::new(3);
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

/// What was dropped is given back by the header of the next segment, for which there was no room: nothing was ever taken again.
/// Found by reading.
#[test]
fn a_full_log_goes_on_where_it_was_truncated() {
    for is_capped in [true, false] {
        let disk = SimulatedDisk::new(3);
        let options = Options { log_size_max: if is_capped { CAP } else { 0 }, ..options() };
        let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), options).unwrap();
        (0..15).for_each(|_| wal.wait(wal.append(&[7; 9000]).unwrap()).unwrap());
        disk.set_full(!is_capped);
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
        assert!(wal.last() > Lsn(10), "what was dropped is room: {}", wal.last());
    }
}

/// Files of another size are not used again, and only the eight oldest are before a header says that they were trimmed: the last
/// spare takes that header. But not for files that give no spare back: there would be none when it counts.
#[test]
fn a_full_log_goes_on_where_the_oldest_segments_have_another_size() {
    for is_capped in [true, false] {
        let disk = SimulatedDisk::new(3);
        let other = Options { log_size_max: 2 * CAP, ..options() };
        fill(&Wal::open(disk.mount(), Path::new(DIR), other).unwrap().0);
        let log_size_max = if is_capped { 5 * CAP } else { 0 };
        let options = Options { segment_size: 2 * SEGMENT, log_size_max, ..options() };
        let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), options).unwrap();
        disk.set_capacity((!is_capped).then_some(3 * CAP));
        assert!(fill(&wal).is_full());
        wal.trim(Lsn(4));
        assert!(fill(&wal).is_full());
        assert_eq!(wal.stats().preallocated_segments, 1);
        goes_on_when_trimmed(&wal);
    }
}

#[test]
fn or_where_readers_hold_all_of_the_oldest_segments() {
    let disk = SimulatedDisk::new(3);
    let options = Options { log_size_max: 2 * CAP, ..options() };
    let open = || Wal::open(disk.mount(), Path::new(DIR), options.clone()).unwrap().0;
    fill(&open());
    let wal = open();
    let _held = crate::common::hold_oldest(&wal, 8);
    goes_on_when_trimmed(&wal);
    assert_eq!(wal.stats().segments_read, 8);
}

/// Fills the log, trims it, and sees that it takes more than its last spare holds.
fn goes_on_when_trimmed(wal: &Wal) {
    assert!(fill(wal).is_full());
    let last = wal.last();
    wal.trim(last);
    assert!(fill(wal).is_full());
    assert!(wal.last().0 > last.0 + wal.segment_size() / 9000, "from {last} to {}", wal.last());
    assert_eq!(wal.stats().preallocated_segments, 1, "one is left for a write that fails");
}

#[test]
fn a_cap_that_leaves_no_room_to_work_is_refused() {
    let small = Options { log_size_max: 3 * SEGMENT, ..options() };
    assert!(matches!(small.validate(), Err(Error::InvalidOption { .. })));
}
