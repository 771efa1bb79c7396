//! The watermark reveals that a disk has lost the end of the log, and raises no false alarm.
//!
//! The watermark is a copy of the durable LSN in a separate file. Without it, a log whose last
//! synced writes have vanished would only look shorter.
//!
//! `wal.prepare` does the background work, such as preallocating and recycling segments. With
//! `true`, it also writes the marker and the watermark of an idle log.

use strandline_wal::{Salvage, WATERMARK_FILE};

use crate::common::*;

const RECORDS: Series = Series(|lsn| numbered(lsn, 100));

fn replica() -> Options {
    Options { allow_corrupt_tail: true, keep_suspect_tail: true, ..small() }
}

/// Returns a crashed disk whose segments have not kept the last `count` records, and the last LSN
/// that remains. The segments are recycled ones, so old groups take the place of the lost ones.
fn with_lost_records(count: u64) -> (Arc<SimulatedDisk>, Lsn) {
    let (disk, wal) = create(1, small());
    for _ in 0..5 {
        RECORDS.write_segments(&wal, 2);
        wal.trim(wal.last());
        wal.prepare(false).unwrap();
    }
    let last = wal.last();

    // Combine the segments from before the last writes with the watermark from after them.
    let old = disk.fork(1);

    RECORDS.write(&wal, count);
    wal.prepare(true).unwrap();
    let path = Path::new(DIR).join(WATERMARK_FILE);
    put_file(&old, &path, &disk.durable_content(&path).unwrap());
    (old, last)
}

#[test]
fn lost_records_and_segments_are_reported_and_salvaged_only_with_consent() {
    // The larger counts reach one and two segments further.
    for count in [1, 5, 20, 35] {
        let (disk, last) = with_lost_records(count);
        assert_corrupt(&disk, small());
        assert_eq!(verify(&disk).corruptions.len(), 1);

        let salvage = |consent| Salvage::apply(&*disk, Path::new(DIR), Lsn(1), consent).unwrap();
        let refused = salvage(None);
        assert!(!refused.is_applied);
        assert_eq!(refused.lost[0].first, last.next());
        assert!(refused.lost[0].last.0 >= last.0 + count);
        assert_corrupt(&disk, small());

        assert!(salvage(Some(last.next())).is_applied);
        assert!(verify(&disk).corruptions.is_empty());
        let wal = open(&disk, small());
        assert_eq!(RECORDS.commit(&wal).unwrap(), last.next());
        RECORDS.assert_intact(&wal, wal.first().0);
    }
}

#[test]
fn a_replica_is_told_of_the_loss_until_it_fences_the_tail() {
    let (disk, last) = with_lost_records(5);
    for fences in [false, true] {
        let (wal, recovery) = recover(&disk, replica()).unwrap();
        assert_eq!(suspect_from(&recovery), Some(last.next()));
        assert!(recovery.proven_loss().is_some());

        wal.prepare(true).unwrap();
        if fences {
            wal.fence().unwrap();
            lose_unsynced(&disk);
        }
    }
    assert_eq!(recover(&disk, replica()).unwrap().1.tail, Tail::Clean);
}

#[test]
fn the_watermark_follows_the_last_write_by_itself() {
    let (disk, wal) = create(1, Options { background: true, ..small() });
    for _ in 0..2 {
        RECORDS.write(&wal, 3);
        wait_until("the watermark is saved", || wal.is_watermark_current());
    }

    lose_unsynced(&disk);

    // The last write may be a marker without records, so two are needed to lose a record.
    disk.lose_durable_writes(2);
    assert_corrupt(&disk, small());
}

#[test]
fn neither_a_commit_nor_an_idle_log_syncs_the_watermark() {
    let (disk, wal) = create(1, small());
    let before = disk.operations();
    RECORDS.write(&wal, 5);
    assert_eq!(disk.operations(), before + 5);

    wal.prepare(true).unwrap();
    let before = disk.operations();
    wal.prepare(true).unwrap();
    assert_eq!(disk.operations(), before);
}

#[test]
fn a_log_that_is_shorter_for_a_good_reason_opens() {
    let changes: [fn(&Wal) -> Result<()>; 4] = [
        |wal| wal.truncate(Lsn(18)),
        |wal| wal.truncate(Lsn(3)),
        |wal| wal.reset(Lsn(2)),
        |wal| RECORDS.append(wal, 3).map(drop),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        for at in 1.. {
            let (disk, wal) = create(at, small());
            RECORDS.write(&wal, 20);
            wal.prepare(true).unwrap();

            disk.fail_at(disk.operations() + at, Fault::PowerCut);
            let _ = change(&wal)
                .and_then(|()| wal.prepare(true))
                .and_then(|()| RECORDS.commit(&wal))
                .and_then(|_| wal.prepare(true));
            if disk.restart().is_none() {
                break;
            }
            let error = recover(&disk, small()).err();
            assert!(error.is_none(), "change {number}, operation {at}: {error:?}");
        }
    }
}

#[test]
fn a_new_log_does_not_inherit_the_watermark() {
    let (disk, _) = with_lost_records(5);
    for path in segment_files(&disk).keys() {
        disk.lose(path);
    }

    let _crashed = open(&disk, small());
    lose_unsynced(&disk);
    assert_eq!(open(&disk, small()).last(), Lsn(0));
}

#[test]
fn a_damaged_watermark_is_written_again() {
    let damages: [fn(&SimulatedDisk, &Path); 3] = [
        |disk, path| disk.lose(path),
        |disk, path| disk.flip_bit(path, 200),
        |disk, path| disk.make_unreadable(path, 0),
    ];
    for damage in damages {
        let (disk, wal) = create(1, small());
        RECORDS.write(&wal, 3);
        wal.close().unwrap();
        damage(&disk, &Path::new(DIR).join(WATERMARK_FILE));

        // The first log saves a new watermark when it is dropped, and the second one finds it.
        assert!(!open(&disk, small()).is_watermark_current());
        assert!(open(&disk, small()).is_watermark_current());
    }
}
