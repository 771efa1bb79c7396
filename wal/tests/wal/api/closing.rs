//! The result of closing a log says whether it was marked as closed.
//!
//! A clean close writes a *marker*, which is a group without records, and a footer. Each proves to
//! recovery that the last record was durable. If the active segment is full, the marker needs a new
//! one, and may not use the *reserve* segment, which is kept for failed writes.
//!
//! On a *stepped* disk, a write stays in flight until the test completes it or waits for it.

use crate::common::*;

/// Each of these records takes one block.
const DATA: Series = Series(|lsn| numbered(lsn, 1000));
/// The number of records that leaves no room for a marker: 16 blocks, less the header and the
/// footer.
const FULL_SEGMENT: u64 = 14;

/// Returns a log with `count` records in its second segment. Its pool holds only the reserve.
fn without_spare_segment(count: u64) -> (Arc<SimulatedDisk>, Wal) {
    let (disk, wal) = create(1, small());
    DATA.write(&wal, FULL_SEGMENT + count);
    assert_eq!((wal.stats().segments_in_use, wal.stats().preallocated_segments), (2, 1));
    (disk, wal)
}

/// Regression test: closing succeeded without a marker if no segment could be created for it, or if
/// the disk reported the failure of a write only after queuing it.
#[test]
fn closing_succeeds_only_with_a_durable_marker_and_footer() {
    for count in [1, FULL_SEGMENT] {
        for is_stepped in [false, true] {
            let _case = Case(format!("{count} records, stepped: {is_stepped}"));
            at_every_operation(&Fault::ALL, 1, |injection| {
                let (disk, wal) = without_spare_segment(count);
                disk.set_stepped(is_stepped);
                let footers = wal.stats().footers;
                let closed = injection.run(&disk, || wal.close());
                assert!(closed.is_ok() || injection.was_reached(), "{closed:?}");

                disk.restart();
                lose_unsynced(&disk);
                let (reopened, recovery) = recover(&disk, small()).unwrap();
                assert_eq!(DATA.read(&reopened, 1).unwrap(), FULL_SEGMENT + count);
                if closed.is_ok() {
                    assert!(recovery.closed, "the marker is missing");
                    // A marker in a new segment follows no record, and needs no closing footer.
                    let has_footer = wal.stats().footers > footers;
                    assert!(has_footer || count == FULL_SEGMENT, "the footer is missing");
                }
            });
        }
    }
}

#[test]
fn closing_on_a_full_disk_fails_only_if_the_marker_needs_a_segment() {
    for count in [1, FULL_SEGMENT] {
        let (disk, wal) = without_spare_segment(count);
        disk.set_full(true);
        let closed = wal.close();
        let has_room = count < FULL_SEGMENT;
        assert_eq!(closed.is_ok(), has_room);
        assert!(matches!(closed, Ok(()) | Err(Error::Full { .. })), "{closed:?}");

        // The closing footer proves the last record durable in both cases.
        let corrupt = with_bytes(&disk, &newest_segment(&disk), count * BLOCK, &[0; BLOCK_LEN]);
        assert_corrupt(&corrupt, small());

        let (reopened, recovery) = recover(&disk, small()).unwrap();
        assert_eq!(recovery.closed, has_room);
        assert_eq!(DATA.read(&reopened, 1).unwrap(), FULL_SEGMENT + count);
    }
}

#[test]
fn a_removed_log_stays_removed_after_a_power_cut() {
    let (disk, wal) = create(1, small());
    wal.append(b"record").unwrap();
    wal.close().unwrap();
    drop(wal);

    drop(strandline_wal::remove(&*disk, Path::new(DIR)).unwrap());
    lose_unsynced(&disk);
    assert_eq!(open(&disk, small()).last(), Lsn(0));
}

#[test]
fn a_log_with_deferred_preallocation_creates_segments_only_once_it_needs_them() {
    let options = Options { defer_preallocation: true, ..small() };
    let (disk, wal) = create(1, options.clone());
    wal.shrink_and_close(Lsn(0)).unwrap();

    // Each round takes two blocks for markers, so only one of these needs a new segment.
    let mut created = 0;
    for _ in 0..10 {
        let (wal, recovery) = recover(&disk, options.clone()).unwrap();
        assert!(recovery.closed);
        wal.prepare(true).unwrap();
        wal.shrink_and_close(Lsn(0)).unwrap();
        created += u32::from(wal.stats().preallocated_bytes > 0);
    }
    assert_eq!(created, 1);

    let wal = open(&disk, options);
    DATA.write(&wal, 1);
    wal.prepare(false).unwrap();
    assert_eq!(wal.stats().preallocated_segments, 2);
}

#[test]
fn a_log_with_deferred_preallocation_survives_every_fault() {
    let options = || Options { defer_preallocation: true, ..small() };
    for count in [1, FULL_SEGMENT - 2] {
        at_every_operation(&Fault::ALL, 1, |injection| {
            let (disk, wal) = create(injection.at, options());
            DATA.write(&wal, count);
            wal.shrink_and_close(Lsn(0)).unwrap();

            let mut acknowledged = count;
            let _ = injection.run(&disk, || {
                recover(&disk, options())?.0.shrink_and_close(Lsn(0))?;
                let (wal, _) = recover(&disk, options())?;
                for lsn in count + 1..count + 4 {
                    wal.wait(wal.append(&numbered(lsn, 1000))?)?;
                    acknowledged = lsn;
                }
                wal.shrink_and_close(Lsn(0))
            });

            disk.restart();
            lose_unsynced(&disk);
            assert!(DATA.read(&open(&disk, options()), 1).unwrap() >= acknowledged);
        });
    }
}
