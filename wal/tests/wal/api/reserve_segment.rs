//! The reserve segment: the last preallocated segment, which is kept for rewriting a failed write.
//!
//! It exists as soon as the log is open. A full log uses it only for a header that frees a
//! replacement.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use strandline_disk::simulated::{Fault, SimulatedDisk, Survival};
use strandline_wal::{Error, Lsn, Options, Wal};

use crate::common::DIR;
use crate::common::read_back::read;
use crate::common::sweep::extent;

const SEGMENT: u64 = 68 << 10;
/// The space available to the log, in bytes.
const ROOM: u64 = 12 * SEGMENT;

/// A full log whose sealed segments all have an older size, so that none can be recycled.
struct FullLog {
    disk: Arc<SimulatedDisk>,
}

impl FullLog {
    fn new(seed: u64) -> (Self, Wal) {
        let disk = SimulatedDisk::new(seed);
        disk.set_capacity(Some(ROOM + 8192));
        let log = Self { disk };
        // The same number of files fits at this size, so none is created besides the reserve.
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
        let small =
            Options { segment_size: SEGMENT, preallocated_segments: 1, ..Options::default() };
        Options { background: false, new_log_id: 7, ..small }
    }

    fn open(&self, options: Options) -> Wal {
        Wal::open(self.disk.mount(), Path::new(DIR), options).unwrap().0
    }
}

fn payload(lsn: u64) -> Vec<u8> {
    lsn.to_le_bytes().repeat(1000)
}

/// Appends until an append fails, and returns the error.
fn fill(wal: &Wal) -> Error {
    loop {
        let appended = wal.append(&payload(wal.last().0 + 1));
        if let Err(error) = appended.and_then(|lsn| wal.wait(lsn)) {
            return error;
        }
    }
}

/// Trims everything, and checks that the log then accepts much more than one segment of data.
fn assert_resumes(wal: &Wal, what: &str) {
    let last = wal.last();
    wal.trim(last);
    assert!(fill(wal).is_full(), "{what}");
    assert!(wal.last().0 > last.0 + 30, "{what}: from {last} to {}", wal.last());
    assert_eq!(wal.stats().preallocated_segments, 1, "{what}: the reserve segment is restored");
}

/// Regression test: the log stayed full forever. Files are only removed after a header records the
/// trim, and the reserve segment was not used for that header.
#[test]
fn a_full_log_resumes_although_no_segment_can_be_recycled() {
    let (_log, wal) = FullLog::new(1);
    assert_resumes(&wal, "after a trim");
}

/// Trims this many segments of a full log and checks that it keeps its reserve segment. Then checks
/// that it resumes after a complete trim.
fn assert_keeps_reserve(wal: &Wal, segments: usize) {
    assert!(fill(wal).is_full());
    let last = wal.last();
    (wal.first().0..).take_while(|_| wal.stats().segments_held < segments).for_each(|lsn| {
        wal.trim(Lsn(lsn));
    });
    assert!(fill(wal).is_full());
    assert_eq!((wal.last(), wal.stats().preallocated_segments), (last, 1));
    assert_resumes(wal, "all is trimmed");
}

/// The trimmed segment is smaller than a new one.
#[test]
fn the_reserve_is_kept_if_trimming_frees_too_little() {
    assert_keeps_reserve(&FullLog::new(1).1, 1);
}

/// Other programs can take the space of a removed file, but not that of a recycled segment.
#[test]
fn the_reserve_is_kept_if_a_later_segment_can_be_recycled() {
    let (log, wal) = FullLog::new(1);
    log.disk.set_capacity(Some(ROOM + 3 * SEGMENT));
    assert_keeps_reserve(&wal, 2);
}

/// The cost of this policy: without a reserve segment, only free space helps, not trimming.
#[test]
fn a_log_without_a_reserve_resumes_when_space_is_freed() {
    let (log, wal) = FullLog::new(1);
    let last = wal.last();
    log.disk.set_full(true);
    wal.trim(last);
    assert!(fill(&wal).is_full());
    assert!(wal.last() > last && wal.stats().preallocated_segments == 0);
    log.disk.set_full(false);
    assert_resumes(&wal, "there is room");
}

/// A caller that never blocks relies on the background worker to remove and preallocate segments.
#[test]
fn a_full_log_resumes_for_a_nonblocking_caller() {
    let (log, wal) = FullLog::new(1);
    drop(wal);
    let wal = log.open(Options { background: true, ..log.options() });
    assert!(fill(&wal).is_full());
    let (last, began) = (wal.last(), Instant::now());
    wal.trim(last);
    while wal.last().0 < last.0 + 30 {
        assert!(began.elapsed() < Duration::from_secs(60), "{:?}", wal.stats());
        match wal.try_append_all(&[&payload(wal.last().0 + 1)]) {
            Ok(Some(_)) => wal.pump().unwrap(),
            Err(error) if !error.is_full() => panic!("{error}"),
            _ => std::thread::yield_now(),
        }
    }
}

/// A write that fails without a reserve segment poisons the log if there is no space for another.
/// Nothing is lost, and the log works again after reopening.
#[test]
fn a_fault_while_using_the_reserve_loses_nothing() {
    let mut stopped = 0;
    for fault in [Fault::PowerCut, Fault::Kill, Fault::Eio] {
        // This covers the header, the first groups, file removal and preallocation.
        for at in (1..=40).step_by(extent(3, 1)) {
            let what = format!("{fault:?} at {at}");
            let (log, wal) = FullLog::new(at);
            let trimmed = wal.last();
            wal.trim(trimmed);
            let kept = wal.first();
            log.disk.set_survival(Survival::of(500));
            log.disk.fail_at(log.disk.operations() + at, fault);
            let error = fill(&wal);
            stopped += u32::from(fault == Fault::Eio && matches!(error, Error::Poisoned { .. }));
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
            assert_resumes(&wal, &what);
        }
    }
    assert!(stopped > 0, "no fault hit the log while it had no reserve");
}

/// Opens a log, and lets a failed write use up one of its two preallocated segments.
fn open_after_a_failed_write(disk: &Arc<SimulatedDisk>) -> Wal {
    let small = Options { segment_size: SEGMENT, preallocated_segments: 1, ..Options::default() };
    let options = Options { background: false, ..small };
    let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), options).unwrap();
    disk.fail_writes_from(disk.operations() + 1, 1);
    wal.wait(wal.append(&payload(1)).unwrap()).unwrap();
    assert_eq!(wal.stats().preallocated_segments, 1);
    wal
}

/// Regression test: the log stopped if failed writes had emptied the pool.
#[test]
fn a_failed_write_gets_a_new_segment_if_the_pool_is_empty() {
    let drivers: [fn(&Wal); 2] = [|wal| wal.sync().unwrap(), |wal| wal.pump().unwrap()];
    for drive in drivers {
        let disk = SimulatedDisk::new(1);
        let wal = open_after_a_failed_write(&disk);

        // The group fails, and then the header of the last segment.
        disk.fail_writes_from(disk.operations() + 1, 2);
        wal.append(&payload(2)).unwrap();
        drive(&wal);
        assert_eq!((wal.durable(), wal.stats().rewrites), (Lsn(2), 3));

        disk.set_survival(Survival::NOTHING);
        disk.power_cut();
        let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), Options::default()).unwrap();
        assert_eq!(read(&wal, Lsn(1), payload).unwrap(), [1, 2]);
    }
}

#[test]
fn all_waiters_learn_that_no_segment_can_be_created_for_a_failed_write() {
    let disk = SimulatedDisk::new(1);
    let wal = open_after_a_failed_write(&disk);
    disk.set_full(true);
    disk.fail_writes_from(disk.operations() + 1, 2);

    let lsn = wal.append(&payload(2)).unwrap();
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| assert!(matches!(wal.wait(lsn), Err(Error::Poisoned { .. }))));
        }
    });
}

/// An event loop leaves the creation of the segment to the worker.
#[test]
fn the_worker_creates_the_segment_for_a_failed_write_of_an_event_loop() {
    let disk = SimulatedDisk::new(1);
    let small = Options { segment_size: SEGMENT, preallocated_segments: 1, ..Options::default() };
    let options = Options { events: true, ..small };
    let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), options).unwrap();
    wal.prepare(false).unwrap();

    // The group fails, and then the headers of both preallocated segments. The worker may refill
    // the pool in between, or meet one of the faults itself and try again.
    wal.append(&payload(1)).unwrap();
    disk.fail_writes_from(disk.operations() + 1, 3);
    let began = Instant::now();
    while wal.durable() < Lsn(1) {
        assert!(began.elapsed() < Duration::from_secs(60), "{:?}", wal.stats());
        wal.pump().unwrap();
        std::thread::yield_now();
    }
}

/// Regression test: the first preallocation was left to the background worker, so a write that
/// failed before it finished could not be rewritten.
#[test]
fn a_new_log_opens_with_a_reserve_segment() {
    let disk = SimulatedDisk::new(1);
    // The segment is too large for the background worker to have finished it by chance.
    let options =
        Options { segment_size_min: 16 << 20, segment_size: 16 << 20, ..Options::default() };
    let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), options).unwrap();
    assert!(wal.stats().preallocated_segments > 0);
}
