//! The spare that is kept for a failing write: it is there from the start, and a log without room gives it up only for a header
//! that brings one back.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use strandline_wal::disk::simulated::{Fault, SimulatedDisk, Survival};
use strandline_wal::{Error, Lsn, Options, Wal};

use crate::common::DIR;
use crate::common::read_back::read;

const SEGMENT: u64 = 68 << 10;
/// Bytes that a log has room for.
const ROOM: u64 = 12 * SEGMENT;

/// A log that was opened without room, and all of whose sealed segments have another size and cannot be reused.
struct Cornered {
    disk: Arc<SimulatedDisk>,
    is_capped: bool,
}

impl Cornered {
    fn new(seed: u64, is_capped: bool) -> (Self, Wal) {
        let disk = SimulatedDisk::new(seed);
        disk.set_capacity((!is_capped).then_some(ROOM + 8192));
        let log = Self { disk, is_capped };
        // As many files fit of this size, and so none is made beside the last spare.
        let segment_size = SEGMENT - 4096;
        let before = Options { segment_size, ..log.options() };
        assert!(fill(&log.open(before)).is_full());
        let wal = log.open(log.options());
        let segments = wal.stats().segments;
        assert!(fill(&wal).is_full());
        assert_eq!((wal.stats().segments, wal.stats().preallocated_segments), (segments, 1));
        (log, wal)
    }

    fn options(&self) -> Options {
        let log_size_max = if self.is_capped { ROOM } else { 0 };
        let small =
            Options { segment_size: SEGMENT, preallocated_segments: 1, ..Options::default() };
        Options { log_size_max, background: false, new_log_id: 7, ..small }
    }

    fn open(&self, options: Options) -> Wal {
        Wal::open(self.disk.mount(), Path::new(DIR), options).unwrap().0
    }
}

fn payload(lsn: u64) -> Vec<u8> {
    lsn.to_le_bytes().repeat(1000)
}

/// Appends until that fails; the error.
fn fill(wal: &Wal) -> Error {
    loop {
        let appended = wal.append(&payload(wal.last().0 + 1));
        if let Err(error) = appended.and_then(|lsn| wal.wait(lsn)) {
            return error;
        }
    }
}

/// Trims all, and sees that the log takes far more than its last spare holds.
fn goes_on(wal: &Wal, what: &str) {
    let last = wal.last();
    wal.trim(last);
    assert!(fill(wal).is_full(), "{what}");
    assert!(wal.last().0 > last.0 + 30, "{what}: from {last} to {}", wal.last());
    assert_eq!(wal.stats().preallocated_segments, 1, "{what}: one is left for a write that fails");
}

/// It stayed full for good: its files go only when a header says that they were trimmed, and the last spare was not given for that.
#[test]
fn a_full_log_goes_on_although_none_of_its_files_is_used_again() {
    for is_capped in [true, false] {
        let (_log, wal) = Cornered::new(1, is_capped);
        goes_on(&wal, &format!("capped: {is_capped}"));
    }
}

/// Trims so many segments of a full log, and sees that it keeps its spare; and that it goes on when all is trimmed.
fn keeps_its_spare(wal: &Wal, segments: usize) {
    assert!(fill(wal).is_full());
    let last = wal.last();
    (wal.first().0..).take_while(|_| wal.stats().segments_held < segments).for_each(|lsn| {
        wal.trim(Lsn(lsn));
    });
    assert!(fill(wal).is_full());
    assert_eq!((wal.last(), wal.stats().preallocated_segments), (last, 1));
    goes_on(wal, "all is trimmed");
}

/// The trimmed segment is smaller than a new one.
#[test]
fn the_last_spare_is_not_given_for_too_little_room() {
    keeps_its_spare(&Cornered::new(1, false).1, 1);
}

#[test]
fn nor_if_the_log_stays_at_its_cap() {
    let (log, wal) = Cornered::new(1, true);
    drop(wal);
    let wal = log.open(Options { log_size_max: ROOM + SEGMENT, ..log.options() });
    assert!(fill(&wal).is_full());
    drop(wal);
    keeps_its_spare(&log.open(log.options()), 1);
}

/// Others may take the room that files give back; nobody takes a segment that is used again.
#[test]
fn nor_on_a_full_disk_if_a_later_segment_is_used_again() {
    let (log, wal) = Cornered::new(1, false);
    log.disk.set_capacity(Some(ROOM + 3 * SEGMENT));
    keeps_its_spare(&wal, 2);
}

/// The price: with no spare left, trimming does not help any more. Room does.
#[test]
fn if_others_take_the_room_the_log_is_full_until_there_is_more() {
    let (log, wal) = Cornered::new(1, false);
    let last = wal.last();
    log.disk.set_full(true);
    wal.trim(last);
    assert!(fill(&wal).is_full());
    assert!(wal.last() > last && wal.stats().preallocated_segments == 0);
    log.disk.set_full(false);
    goes_on(&wal, "there is room");
}

/// Who never waits relies on the log's thread to remove the files and to make the spares.
#[test]
fn it_goes_on_for_who_only_tries() {
    for is_capped in [true, false] {
        let (log, wal) = Cornered::new(1, is_capped);
        drop(wal);
        let wal = log.open(Options { background: true, ..log.options() });
        assert!(fill(&wal).is_full());
        let (last, began) = (wal.last(), Instant::now());
        wal.trim(last);
        while wal.last().0 < last.0 + 30 {
            assert!(began.elapsed() < Duration::from_secs(60), "capped: {is_capped}");
            match wal.try_append_all(&[&payload(wal.last().0 + 1)]) {
                Ok(Some(_)) => wal.pump().unwrap(),
                Err(error) if !error.is_full() => panic!("{error}"),
                _ => std::thread::yield_now(),
            }
        }
    }
}

/// A write that fails while there is no spare stops the log. Nothing is lost by that, and it goes on when it is opened again.
#[test]
fn whatever_befalls_the_header_in_the_last_spare() {
    let mut stopped = 0;
    for is_capped in [true, false] {
        for fault in [Fault::PowerCut, Fault::Kill, Fault::Eio] {
            // The header, the first groups, the removal of files, and the making of spares.
            for at in 1..=40 {
                let what = format!("capped: {is_capped}, {fault:?} at {at}");
                let (log, wal) = Cornered::new(at, is_capped);
                let trimmed = wal.last();
                wal.trim(trimmed);
                let kept = wal.first();
                log.disk.set_survival(Survival::of(500));
                log.disk.fail_at(log.disk.operations() + at, fault);
                let error = fill(&wal);
                stopped +=
                    u32::from(fault == Fault::Eio && matches!(error, Error::Poisoned { .. }));
                let durable = wal.durable();
                log.disk.clear_faults();
                if log.disk.restart().is_none() {
                    log.disk.kill();
                }
                drop(wal);
                let wal = log.open(log.options());
                let found = read(&wal, kept, payload).unwrap();
                assert!(found.iter().copied().eq(kept.0..=wal.last().0), "{what}: {found:?}");
                assert!(wal.last() >= durable, "{what}: {} of {durable}", wal.last());
                goes_on(&wal, &what);
            }
        }
    }
    assert!(stopped > 0, "no fault met the log without a spare");
}

/// The first spare was left to the log's thread, and a write that failed before it was there was not written once more.
#[test]
fn a_new_log_has_a_spare_when_it_is_open() {
    let disk = SimulatedDisk::new(1);
    // Large enough that the thread does not happen to be done.
    let options = Options { segment_size: 16 << 20, ..Options::default() };
    let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), options).unwrap();
    assert!(wal.stats().preallocated_segments > 0);
}
