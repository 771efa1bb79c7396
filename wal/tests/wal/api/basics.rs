//! Appending, reading, trimming and truncating, mostly on the real disk.
//!
//! `wal.prepare` does the background work, such as preallocating and recycling segments. With
//! `true`, it also writes the marker and the watermark of an idle log. `fail_writes_from(0, n)`
//! fails the next `n` durable writes or syncs.

use std::sync::Mutex;

use strandline_disk::real::probe::PREFERENCE_ORDER;
use tempfile::TempDir;

use crate::common::*;

/// Each of these records takes most of a 64 KiB segment.
const LARGE: Series = Series(|lsn| numbered(lsn, 40_000));

fn options() -> Options {
    Options { segment_size: 256 << 10, group_size_max: 32 << 10, ..Options::default() }
}

fn reopen(dir: &TempDir) -> Wal {
    Wal::open_dir(dir.path(), options()).unwrap().0
}

fn create_real() -> (TempDir, Wal) {
    let dir = tempfile::tempdir().unwrap();
    let wal = reopen(&dir);
    (dir, wal)
}

#[test]
fn many_threads_on_every_sync_method_lose_nothing() {
    for sync_method in PREFERENCE_ORDER {
        let _case = Case(sync_method.to_string());
        let dir = tempfile::tempdir().unwrap();
        let Ok(disk) = RealDisk::open(dir.path(), Some(sync_method)) else {
            eprintln!("skipped: {sync_method} does not work here");
            continue;
        };
        let open = || Wal::open(Arc::new(disk.clone()), dir.path(), options()).unwrap();

        let (wal, _) = open();
        let acknowledged = Mutex::new(Contents::new());
        in_threads(8, |thread| {
            for count in 0..60 {
                let payload = format!("{thread}.{count}.").repeat(1 + count * thread);
                let lsn = write(&wal, payload.as_bytes());
                acknowledged.lock().unwrap().insert(lsn.0, payload.into_bytes());
            }
        });
        let acknowledged = acknowledged.into_inner().unwrap();
        assert_eq!(contents(&wal), acknowledged, "before it was closed");

        wal.close().unwrap();
        assert!(matches!(wal.append(b"late"), Err(Error::Closed)));
        let (wal, recovery) = open();
        assert!(recovery.closed, "{recovery:?}");
        assert_eq!(contents(&wal), acknowledged, "after it was opened again");
    }
}

#[test]
fn a_log_that_was_not_closed_is_recovered_completely() {
    const DATA: Series = Series(|lsn| numbered(lsn, usize::try_from(lsn % 200 * 13).unwrap()));
    let parent = tempfile::tempdir().unwrap();
    let [dir, gone] = ["log", "gone"].map(|name| parent.path().join(name));
    for round in 0..5 {
        let (wal, recovery) = Wal::open_dir(&dir, options()).unwrap();
        assert_eq!((recovery.tail, DATA.read(&wal, 1).unwrap()), (Tail::Clean, 200 * round));
        for _ in 0..200 {
            DATA.append(&wal, 1).unwrap();
        }
        wal.sync().unwrap();

        // Imitate a kill by continuing with a copy of the directory as it is now.
        std::fs::rename(&dir, &gone).unwrap();
        std::fs::create_dir(&dir).unwrap();
        for entry in std::fs::read_dir(&gone).unwrap().map(|entry| entry.unwrap()) {
            std::fs::copy(entry.path(), dir.join(entry.file_name())).unwrap();
        }
        drop(wal);
        std::fs::remove_dir_all(&gone).unwrap();
    }
}

#[test]
fn trimming_recycles_segments_and_keeps_the_rest() {
    const DATA: Series = Series(|lsn| numbered(lsn, 1000));
    let (dir, wal) = create_real();
    for _ in 0..30 {
        DATA.write(&wal, 100);
        wal.trim(Lsn(wal.last().0 - 50));
    }
    let first = wal.first();
    assert!(first > Lsn(2000), "whole segments were dropped: first is {first}");
    assert!(matches!(read_one(&wal, 1), Err(Error::OutOfRange { .. })));
    DATA.assert_intact(&wal, first.0);

    wal.close().unwrap();
    let files = std::fs::read_dir(dir.path()).unwrap().count();
    assert!(files < 14, "{files} files for 3 MB through segments of 256 KiB");
    assert_eq!(DATA.read(&reopen(&dir), first.0).unwrap(), 3000);
}

/// Regression test: the files that a truncation emptied were not reused until the next restart.
#[test]
fn files_of_truncated_segments_are_recycled() {
    let (disk, wal) = create(1, fixed_size(64 << 10));
    LARGE.write(&wal, 1);
    for round in 1..30 {
        LARGE.write(&wal, 1 + round % 3);
        wal.truncate(Lsn(1)).unwrap();
        wal.prepare(false).unwrap();
        let count = disk.files().len();
        assert!(count < 12, "{count} files after {round} truncations");
    }
}

/// A lagging reader reads the active segment while it is being written. Its read-ahead must not
/// cache a group that was still incomplete.
#[test]
fn a_lagging_reader_sees_every_record_intact() {
    const DATA: Series = Series(|lsn| numbered(lsn, usize::try_from(lsn * 7 % 9000).unwrap()));
    const COUNT: u64 = 4000;
    let dir = tempfile::tempdir().unwrap();
    let options =
        Options { segment_size: 32 << 20, preallocated_segments: 1, ..Options::default() };
    let (wal, _) = Wal::open_dir(dir.path(), options).unwrap();

    std::thread::scope(|scope| {
        scope.spawn(|| {
            for lsn in 1..=COUNT {
                assert_eq!(DATA.append(&wal, 1).unwrap(), Lsn(lsn));
                if lsn % 10 == 0 {
                    wal.wait(Lsn(lsn)).unwrap();
                }
            }
        });

        // Each call uses a new reader, which starts without cached data.
        let mut last = 0;
        while last < COUNT {
            last = DATA.read(&wal, last + 1).unwrap();
        }
    });
}

/// Records that a reader has returned never change, even if their segment is recycled.
#[test]
fn records_outlive_their_reader_their_segment_and_their_log() {
    const DATA: Series = Series(|lsn| numbered(lsn, 6000));
    const OTHER: Series = Series(|lsn| numbered(!lsn, 6000));
    for change in ["trim", "truncate", "reset", "close", "trim and close"] {
        let _case = Case(change.into());
        let dir = tempfile::tempdir().unwrap();
        let open = || Wal::open_dir(dir.path(), fixed_size(64 << 10)).unwrap().0;
        // Reopening makes the reader use the file instead of the recent groups in memory.
        DATA.write(&open(), 32);
        let mut wal = open();
        let records = wal.reader(Lsn(1)).next_records().unwrap().unwrap();
        let mut late = wal.reader(Lsn(1));

        match change {
            "truncate" => wal.truncate(Lsn(3)).unwrap(),
            "reset" => wal.reset(Lsn(1000)).unwrap(),
            "close" => {}
            _ => wal.trim(wal.last()),
        }
        OTHER.write(&wal, 16);
        if change.ends_with("close") {
            wal.close().unwrap();
            wal = open();
        }

        // Trim and append repeatedly, so that every free segment is recycled.
        for _ in 0..4 {
            wal.trim(wal.last());
            OTHER.write(&wal, 24);
        }
        assert!(records.iter().map(|record| record.unwrap().1.payload).eq([&DATA.payload(1)]));
        assert_eq!(wal.stats().segments_read, 0, "records do not keep their segment");

        // A closed log does not report its recycled segments as corrupt.
        let error = late.next_records().err().unwrap();
        assert!(matches!(error, Error::Closed | Error::OutOfRange { .. }), "{error}");
    }
}

#[test]
fn truncation_is_permanent() {
    let (dir, wal) = create_real();
    for count in 0..1000_u64 {
        wal.append(&count.to_le_bytes()).unwrap();
    }
    wal.truncate(Lsn(400)).unwrap();
    assert_eq!((wal.last(), wal.durable()), (Lsn(400), Lsn(400)));

    assert_eq!(write(&wal, b"another"), Lsn(401));
    let found = contents(&wal);
    assert_eq!((found.len(), &found[&401]), (401, &b"another".to_vec()));
    wal.close().unwrap();
    assert_eq!(contents(&reopen(&dir)), found);
}

#[test]
fn a_directory_cannot_be_opened_twice() {
    let (dir, wal) = create_real();
    assert!(matches!(Wal::open_dir(dir.path(), options()), Err(Error::Locked { .. })));
    drop(wal);
    reopen(&dir);
}

#[test]
fn invalid_requests_change_nothing() {
    let (dir, wal) = create_real();
    assert!(matches!(wal.append(&vec![0; 256 << 10]), Err(Error::TooLarge { .. })));
    assert!(matches!(wal.wait(Lsn(1)), Err(Error::OutOfRange { .. })));
    assert_eq!(wal.last(), Lsn(0));

    let refused =
        Wal::open_dir(dir.path().join("other"), Options { segment_size: 5000, ..options() });
    assert!(matches!(refused, Err(Error::InvalidOption { .. })));
}

/// Regression test: an append that needed more segments than were preallocated never finished. This
/// happens with a batch of large records, or with many appends that nothing waits for.
#[test]
fn appends_take_as_many_segments_as_they_need() {
    let large = vec![7; 50_000];
    let batch = [&large[..]; 6];
    for is_blocking in [true, false] {
        let (disk, wal) = create(1, fixed_size(64 << 10));
        for _ in 0..20 {
            wal.append(&large).unwrap();
        }
        wal.wait(append_by(&wal, &batch, is_blocking)).unwrap();
        assert_eq!(wal.last(), Lsn(26));
        assert_eq!(wal.stats().preallocated_segments, 1, "no extra segment was preallocated");

        drop(wal);
        assert_eq!(contents(&open(&disk, fixed_size(64 << 10))).len(), 26);
    }
}

/// Regression test: after the whole active segment was truncated, `first` was beyond the end.
#[test]
fn the_first_lsn_is_never_beyond_the_end() {
    let (_, wal) = create(1, fixed_size(64 << 10));
    for last in [2, 1, 0] {
        LARGE.write(&wal, 4);
        wal.truncate(Lsn(last)).unwrap();
        assert_eq!((wal.first(), wal.last()), (Lsn(1), Lsn(last)));
    }

    // Trimming must not move `first` past records that are still pending.
    LARGE.write(&wal, 3);
    wal.truncate(Lsn(1)).unwrap();
    wal.append(b"waits").unwrap();
    wal.append(b"waits").unwrap();
    wal.trim(Lsn(1));
    assert_eq!((wal.first(), wal.last()), (Lsn(2), Lsn(3)));
}

/// Regression test: a rejected truncation reset the waiters' progress, so the next wait hung.
#[test]
fn a_truncation_that_is_refused_changes_nothing() {
    let (_, wal) = create(1, fixed_size(64 << 10));
    LARGE.write(&wal, 6);
    wal.trim(Lsn(4));
    assert!(matches!(wal.truncate(Lsn(2)), Err(Error::OutOfRange { .. })));
    wal.wait(Lsn(6)).unwrap();
    wal.sync().unwrap();
}

/// An idle log writes a marker, which proves that its last acknowledged group was durable.
#[test]
fn every_tail_that_becomes_idle_is_marked() {
    let (_dir, wal) = create_real();
    for round in 1..=3 {
        write(&wal, b"the last for a while");
        // Each round writes one group for the record and one for the marker.
        wait_until("the marker is written", || wal.stats().groups >= 2 * round);
    }
    wal.close().unwrap();
}

/// If the disk fails under an idle log, no record fails, so the log is not poisoned. It only runs
/// out of preallocated segments. A leader must be able to see that, or it would stall all writes.
#[test]
fn a_disk_failure_under_an_idle_log_is_reported() {
    let (disk, wal) = create(1, fixed_size(64 << 10));
    write(&wal, b"the last for a while");
    wal.prepare(false).unwrap();
    disk.fail_writes_from(0, u64::MAX);
    assert!((0..10).any(|_| wal.prepare(true).is_err() && wal.stats().is_failing));
    assert_eq!((wal.stats().space, wal.stats().is_full), (Space::Normal, false));

    disk.clear_faults();
    wal.prepare(false).unwrap();
    assert!(!wal.stats().is_failing);
    write(&wal, b"after recovery");
}

#[test]
fn one_record_is_read_from_memory_or_from_any_segment() {
    let (disk, wal) = create(1, small());
    let payloads: Vec<_> = (1..=200).map(|lsn| numbered(lsn, 1000)).collect();
    for batch in payloads.chunks(5) {
        let batch: Vec<_> = batch.iter().map(Vec::as_slice).collect();
        wal.wait(wal.append_all(&batch).unwrap()).unwrap();
    }
    let check = |wal: &Wal| {
        for lsn in [1, 3, 5, 101, 198, 200] {
            assert_eq!(wal.read(Lsn(lsn)).unwrap(), Some(numbered(lsn, 1000)), "LSN {lsn}");
        }
        assert_eq!(wal.read(Lsn(201)).unwrap(), None);
        assert!(matches!(wal.read(Lsn(0)), Err(Error::OutOfRange { .. })));
    };
    check(&wal);

    wal.close().unwrap();
    let wal = open(&disk, small());
    check(&wal);

    assert_eq!(wal.read(wal.append(b"not durable").unwrap()).unwrap(), None);
    wal.trim(Lsn(200));
    assert!(matches!(wal.read(Lsn(1)), Err(Error::OutOfRange { .. })));
}

#[test]
fn an_empty_batch_appends_nothing_and_returns_the_last_lsn() {
    let (_disk, wal) = create(1, small());
    for last in [Lsn(0), Lsn(1)] {
        assert_eq!(wal.append_all(&[]).unwrap(), last);
        assert_eq!(wal.append_each(&[], |lsn| assert_eq!(lsn, last)).unwrap(), last);
        assert_eq!(wal.try_append_all(&[]).unwrap(), Some(last));
        assert_eq!(wal.try_append_each(&[]).unwrap(), Some(last));
        wal.wait(last).unwrap();
        assert_eq!(wal.append(b"next").unwrap(), last.next());
    }

    wal.close().unwrap();
    assert!(matches!(wal.append_all(&[]), Err(Error::Closed)));
}
