//! The reserve segment: the last preallocated segment, which is kept for rewriting a failed write.
//!
//! It exists as soon as the log is open. A full log uses it only for a header that frees a
//! replacement.
//!
//! `wal.prepare(false)` does the background work of a busy log, such as preallocating and recycling
//! segments. `fail_writes_from(0, n)` fails the next `n` durable writes or syncs.
//! `Survival::of(500)` lets about half of the unsynced changes reach the disk.

use crate::common::*;

const SEGMENT: u64 = 68 << 10;
/// The space available to the log, in bytes.
const ROOM: u64 = 12 * SEGMENT;
const DATA: Series = Series(|lsn| numbered(lsn, 8000));

fn options() -> Options {
    fixed_size(SEGMENT)
}

/// Returns a full log whose sealed segments all have an older size, so that none can be recycled.
fn full_log(seed: u64) -> (Arc<SimulatedDisk>, Wal) {
    let disk = SimulatedDisk::new(seed);
    disk.set_capacity(Some(ROOM + 8192));
    // The same number of files fits at this size, so none is created besides the reserve.
    assert!(DATA.fill(&open(&disk, fixed_size(SEGMENT - BLOCK))).is_full());

    let wal = open(&disk, options());
    let segments = wal.stats().segments;
    assert!(DATA.fill(&wal).is_full());
    assert_eq!((wal.stats().segments, wal.stats().preallocated_segments), (segments, 1));
    (disk, wal)
}

/// Trims everything, and checks that the log then accepts much more than one segment of data.
fn assert_resumes(wal: &Wal) {
    let last = wal.last();
    wal.trim(last);
    assert!(DATA.fill(wal).is_full());
    assert!(wal.last().0 > last.0 + 30, "from {last} to {}", wal.last());
    assert_eq!(wal.stats().preallocated_segments, 1, "the reserve segment is restored");
}

/// Regression test: the log stayed full forever. Files are only removed after a header records the
/// trim, and the reserve segment was not used for that header.
#[test]
fn a_full_log_resumes_although_no_segment_can_be_recycled() {
    assert_resumes(&full_log(1).1);
}

/// Trims this many segments of a full log and checks that it keeps its reserve segment. Then checks
/// that it resumes after a complete trim.
fn assert_keeps_reserve(wal: &Wal, segments: usize) {
    assert!(DATA.fill(wal).is_full());
    let last = wal.last();
    for _ in 0..segments {
        wal.trim(Lsn(wal.segment_end(wal.first()).unwrap().0 - 1));
    }
    assert_eq!(wal.stats().segments_held, segments);

    assert!(DATA.fill(wal).is_full());
    assert_eq!((wal.last(), wal.stats().preallocated_segments), (last, 1));
    assert_resumes(wal);
}

/// The trimmed segment is smaller than a new one.
#[test]
fn the_reserve_is_kept_if_trimming_frees_too_little() {
    assert_keeps_reserve(&full_log(1).1, 1);
}

/// Other programs can take the space of a removed file, but not that of a recycled segment.
#[test]
fn the_reserve_is_kept_if_a_later_segment_can_be_recycled() {
    let (disk, wal) = full_log(1);
    disk.set_capacity(Some(ROOM + 3 * SEGMENT));
    assert_keeps_reserve(&wal, 2);
}

/// The cost of this policy: without a reserve segment, only free space helps, not trimming.
#[test]
fn a_log_without_a_reserve_resumes_when_space_is_freed() {
    let (disk, wal) = full_log(1);
    let last = wal.last();
    disk.set_full(true);
    wal.trim(last);
    assert!(DATA.fill(&wal).is_full());
    assert!(wal.last() > last && wal.stats().preallocated_segments == 0);

    disk.set_full(false);
    assert_resumes(&wal);
}

/// A caller that never blocks relies on the background worker to remove and preallocate segments.
#[test]
fn a_full_log_resumes_for_a_nonblocking_caller() {
    let (disk, _) = full_log(1);
    let wal = open(&disk, Options { background: true, ..options() });
    assert!(DATA.fill(&wal).is_full());

    let last = wal.last();
    wal.trim(last);
    wait_until("the log has accepted 30 records", || {
        match DATA.try_append(&wal) {
            Ok(Some(_)) => wal.pump().unwrap(),
            Ok(None) => {}
            Err(error) => assert!(error.is_full(), "{error}"),
        }
        wal.last().0 >= last.0 + 30
    });
}

/// A write that fails without a reserve segment poisons the log if there is no space for another.
/// Nothing is lost, and the log works again after reopening.
#[test]
fn a_fault_while_using_the_reserve_loses_nothing() {
    let mut stopped = 0;
    for fault in [Fault::PowerCut, Fault::Kill, Fault::Eio] {
        // This covers the header, the first groups, file removal and preallocation.
        for at in (1..=40).step_by(extent(3, 1)) {
            let _case = Case(format!("{fault:?} at {at}"));
            let (disk, old) = full_log(at);
            old.trim(old.last());
            let kept = old.first();

            disk.set_survival(Survival::of(500));
            disk.fail_at(disk.operations() + at, fault);
            let error = DATA.fill(&old);
            stopped += u32::from(fault == Fault::Eio && matches!(error, Error::Poisoned { .. }));
            disk.clear_faults();
            if disk.restart().is_none() {
                disk.kill();
            }

            let wal = open(&disk, options());
            DATA.assert_intact(&wal, kept.0);
            assert!(wal.last() >= old.durable(), "{} of {}", wal.last(), old.durable());
            assert_resumes(&wal);
        }
    }
    assert!(stopped > 0, "no fault hit the log while it had no reserve");
}

/// Opens a log, and lets a failed write use up one of its two preallocated segments. Then appends a
/// record whose group will fail, and after it the header of the last segment.
fn with_failing_writes() -> (Arc<SimulatedDisk>, Wal) {
    let (disk, wal) = create(1, options());
    disk.fail_writes_from(0, 1);
    DATA.write(&wal, 1);
    assert_eq!(wal.stats().preallocated_segments, 1);

    disk.fail_writes_from(0, 2);
    DATA.append(&wal, 1).unwrap();
    (disk, wal)
}

/// Regression test: the log stopped if failed writes had emptied the pool.
#[test]
fn a_failed_write_gets_a_new_segment_if_the_pool_is_empty() {
    for drive in [Wal::sync, Wal::pump] {
        let (disk, wal) = with_failing_writes();
        drive(&wal).unwrap();
        assert_eq!((wal.durable(), wal.stats().rewrites), (Lsn(2), 3));

        lose_unsynced(&disk);
        assert_eq!(DATA.read(&open(&disk, Options::default()), 1).unwrap(), 2);
    }
}

#[test]
fn all_waiters_learn_that_no_segment_can_be_created_for_a_failed_write() {
    let (disk, wal) = with_failing_writes();
    disk.set_full(true);
    in_threads(3, |_| assert!(matches!(wal.wait(Lsn(2)), Err(Error::Poisoned { .. }))));
}

/// An event loop leaves the creation of the segment to the worker.
#[test]
fn the_worker_creates_the_segment_for_a_failed_write_of_an_event_loop() {
    let (disk, wal) = create(1, Options { events: true, background: true, ..options() });
    wal.prepare(false).unwrap();

    // The group fails, and then the headers of both preallocated segments. The worker may refill
    // the pool in between, or meet one of the faults itself and try again.
    DATA.append(&wal, 1).unwrap();
    disk.fail_writes_from(0, 3);
    wait_until("the record is durable", || {
        wal.pump().unwrap();
        wal.durable() == Lsn(1)
    });
}

/// Regression test: the first preallocation was left to the background worker, so a write that
/// failed before it finished could not be rewritten.
#[test]
fn a_new_log_opens_with_a_reserve_segment() {
    // The segment is too large for the background worker to have finished it by chance.
    let (_, wal) = create(1, Options { background: true, ..fixed_size(16 << 20) });
    assert!(wal.stats().preallocated_segments > 0);
}
