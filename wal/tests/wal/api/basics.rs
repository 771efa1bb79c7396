//! Appending, reading, trimming and truncating, mostly on the real disk.
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};

use strandline_disk::{Disk, RealDisk, SimulatedDisk, SyncMethod};
use strandline_wal::{Error, Lsn, Options, Tail, Wal};

use crate::common::read_back::contents_from;
use crate::common::write;

fn options() -> Options {
    Options { segment_size: 256 << 10, group_size_max: 32 << 10, ..Options::default() }
}

fn open(dir: &Path, sync_method: Option<SyncMethod>) -> Option<(Wal, strandline_wal::Recovery)> {
    match RealDisk::open(dir, sync_method) {
        Ok(disk) => Some(Wal::open(Arc::new(disk), &dir.join("log"), options()).unwrap()),
        Err(error) => {
            eprintln!("skipped: {error}");
            None
        }
    }
}

#[test]
fn many_threads_on_every_sync_method_lose_nothing() {
    let sync_methods = [
        SyncMethod::IoUring,
        SyncMethod::Pwritev2,
        SyncMethod::DirectFdatasync,
        SyncMethod::BufferedFdatasync,
        SyncMethod::PortableFsync,
    ];
    for sync_method in sync_methods {
        let dir = tempfile::tempdir().unwrap();
        let Some((wal, _)) = open(dir.path(), Some(sync_method)) else { continue };
        let acknowledged = Mutex::new(BTreeMap::new());
        std::thread::scope(|scope| {
            for thread in 0..8_usize {
                let (wal, acknowledged) = (wal.clone(), &acknowledged);
                scope.spawn(move || {
                    for count in 0..60_usize {
                        let payload = format!("{thread}.{count}.").repeat(1 + count * thread);
                        let lsn = write(&wal, payload.as_bytes());
                        acknowledged.lock().unwrap().insert(lsn.0, payload.into_bytes());
                    }
                });
            }
        });
        let acknowledged = acknowledged.into_inner().unwrap();
        assert_eq!(
            contents_from(&wal, Lsn(1)),
            acknowledged,
            "{sync_method}: before it was closed"
        );
        wal.close().unwrap();
        assert!(matches!(wal.append(b"late"), Err(Error::Closed)));
        let (wal, recovery) = open(dir.path(), Some(sync_method)).unwrap();
        assert!(recovery.closed, "{sync_method}: {recovery:?}");
        assert_eq!(
            contents_from(&wal, Lsn(1)),
            acknowledged,
            "{sync_method}: after it was opened again"
        );
    }
}

#[test]
fn a_log_that_was_not_closed_is_recovered_completely() {
    let dir = tempfile::tempdir().unwrap();
    let mut expected = BTreeMap::new();
    for round in 0..5_u64 {
        let (wal, recovery) = open(dir.path(), None).unwrap();
        assert_eq!(recovery.tail, Tail::Clean);
        assert_eq!(contents_from(&wal, Lsn(1)), expected, "round {round}");
        for count in 0..200_u64 {
            let payload = vec![round.to_le_bytes()[0]; usize::try_from(count * 13 % 5000).unwrap()];
            let lsn = wal.append(&payload).unwrap();
            expected.insert(lsn.0, payload);
        }
        wal.sync().unwrap();
        // Imitate a kill by continuing with a copy of the directory as it is now.
        std::fs::rename(dir.path().join("log"), dir.path().join("gone")).unwrap();
        copy(&dir.path().join("gone"), &dir.path().join("log"));
        drop(wal);
        std::fs::remove_dir_all(dir.path().join("gone")).unwrap();
    }
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

#[test]
fn trimming_recycles_segments_and_keeps_the_rest() {
    let dir = tempfile::tempdir().unwrap();
    let (wal, _) = open(dir.path(), None).unwrap();
    for count in 0..3000_u64 {
        let lsn = write(&wal, &[count.to_le_bytes()[0]; 1000]);
        if count % 100 == 99 {
            wal.trim(Lsn(lsn.0 - 50));
        }
    }
    let first = wal.first();
    assert!(first > Lsn(2000), "whole segments were dropped: first is {first}");
    assert!(matches!(wal.reader(Lsn(1)).next_records(), Err(Error::OutOfRange { .. })));
    let found = contents_from(&wal, first);
    wal.close().unwrap();
    let files = std::fs::read_dir(dir.path().join("log")).unwrap().count();
    assert!(files < 14, "{files} files for 3 MB through segments of 256 KiB");
    let (wal, _) = open(dir.path(), None).unwrap();
    assert!(wal.first() <= first);
    assert_eq!(contents_from(&wal, first), found);
}

/// A lagging reader reads the active segment while it is being written. Its read-ahead must not
/// cache a group that was still incomplete.
#[test]
fn a_lagging_reader_sees_every_record_intact() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(RealDisk::open(dir.path(), None).unwrap());
    let options =
        Options { segment_size: 32 << 20, preallocated_segments: 1, ..Options::default() };
    let (wal, _) = Wal::open(disk, &dir.path().join("log"), options).unwrap();
    let payload = |lsn: u64| vec![lsn.to_le_bytes()[0]; usize::try_from(lsn * 7 % 9000).unwrap()];
    const COUNT: u64 = 4000;
    std::thread::scope(|scope| {
        let writer = wal.clone();
        scope.spawn(move || {
            for lsn in 1..=COUNT {
                assert_eq!(writer.append(&payload(lsn)).unwrap(), Lsn(lsn));
                if lsn % 10 == 0 {
                    writer.wait(Lsn(lsn)).unwrap();
                }
            }
        });
        let mut next = 1;
        while next <= COUNT {
            // Use a new reader each time, so that it starts without cached data.
            let mut reader = wal.reader(Lsn(next));
            for _ in 0..50 {
                let Some(records) = reader.next_records().unwrap() else { break };
                for record in records.iter() {
                    let (lsn, record) = record.unwrap();
                    assert_eq!((lsn, record.payload), (Lsn(next), &payload(next)[..]));
                    next += 1;
                }
            }
        }
    });
}

#[test]
fn truncation_is_permanent() {
    let dir = tempfile::tempdir().unwrap();
    let (wal, _) = open(dir.path(), None).unwrap();
    for count in 0..1000_u64 {
        wal.append(&count.to_le_bytes()).unwrap();
    }
    wal.truncate(Lsn(400)).unwrap();
    assert_eq!((wal.last(), wal.durable()), (Lsn(400), Lsn(400)));
    let lsn = wal.append(b"another").unwrap();
    assert_eq!(lsn, Lsn(401));
    wal.wait(lsn).unwrap();
    let found = contents_from(&wal, Lsn(1));
    assert_eq!((found.len(), &found[&401]), (401, &b"another".to_vec()));
    wal.close().unwrap();
    let (wal, _) = open(dir.path(), None).unwrap();
    assert_eq!(contents_from(&wal, Lsn(1)), found);
}

#[test]
fn a_directory_cannot_be_opened_twice() {
    let dir = tempfile::tempdir().unwrap();
    let (wal, _) = open(dir.path(), None).unwrap();
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(dir.path(), None).unwrap());
    let second = Wal::open(disk.clone(), &dir.path().join("log"), options());
    assert!(matches!(second, Err(Error::Locked { .. })));
    drop(wal);
    Wal::open(disk, &dir.path().join("log"), options()).unwrap();
}

#[test]
fn invalid_requests_change_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (wal, _) = open(dir.path(), None).unwrap();
    let large = vec![0; 256 << 10];
    assert!(matches!(wal.append(&large), Err(Error::TooLarge { .. })));
    assert!(matches!(wal.wait(Lsn(1)), Err(Error::OutOfRange { .. })));
    assert_eq!(wal.last(), Lsn(0));
    let bad = Options { segment_size: 5000, ..options() };
    let disk = Arc::new(RealDisk::open(dir.path(), None).unwrap());
    let refused = Wal::open(disk, &dir.path().join("other"), bad);
    assert!(matches!(refused, Err(Error::InvalidOption { .. })));
}

/// Regression test: an append that needed more segments than were preallocated never finished. This
/// happens with a batch of large records, or with many appends that nothing waits for.
#[test]
fn appends_take_as_many_segments_as_they_need() {
    let options = Options {
        segment_size: 64 << 10,
        preallocated_segments: 1,
        background: false,
        new_log_id: 7,
        ..Options::default()
    };
    let large = vec![7; 50_000];
    let batch = [&large[..]; 6];
    for is_stepped in [false, true] {
        let disk = SimulatedDisk::new(1);
        let (wal, _) = Wal::open(disk.clone(), Path::new("/log"), options.clone()).unwrap();
        for _ in 0..20 {
            wal.append(&large).unwrap();
        }
        let last = match is_stepped {
            false => wal.append_all(&batch).unwrap(),
            true => loop {
                wal.pump().unwrap();
                if let Some(last) = wal.try_append_all(&batch).unwrap() {
                    break last;
                }
            },
        };
        wal.wait(last).unwrap();
        assert_eq!(
            (last, wal.stats().preallocated_segments),
            (Lsn(26), 1),
            "no extra segment was preallocated"
        );
        drop(wal);
        let (wal, _) = Wal::open(disk, Path::new("/log"), options.clone()).unwrap();
        assert_eq!(contents_from(&wal, Lsn(1)).len(), 26);
    }
}

/// Regression test: after the whole active segment was truncated, `first` was beyond the end.
#[test]
fn the_first_lsn_is_never_beyond_the_end() {
    let options = Options { segment_size: 64 << 10, background: false, ..Options::default() };
    let (wal, _) = Wal::open(SimulatedDisk::new(1), Path::new("/log"), options).unwrap();
    for last in [2, 1, 0] {
        for _ in 0..4 {
            write(&wal, &[7; 40_000]);
        }
        wal.truncate(Lsn(last)).unwrap();
        assert_eq!((wal.first(), wal.last()), (Lsn(1), Lsn(last)));
    }
    // Trimming must not move `first` past records that are still pending.
    for _ in 0..3 {
        write(&wal, &[7; 40_000]);
    }
    wal.truncate(Lsn(1)).unwrap();
    wal.append(b"waits").unwrap();
    wal.append(b"waits").unwrap();
    wal.trim(Lsn(1));
    assert_eq!((wal.first(), wal.last()), (Lsn(2), Lsn(3)));
}

/// Regression test: a rejected truncation reset the waiters' progress, so the next wait hung.
#[test]
fn a_truncation_that_is_refused_changes_nothing() {
    let options = Options { segment_size: 64 << 10, background: false, ..Options::default() };
    let (wal, _) = Wal::open(SimulatedDisk::new(1), Path::new("/log"), options).unwrap();
    for _ in 0..6 {
        write(&wal, &[7; 40_000]);
    }
    wal.trim(Lsn(4));
    assert!(matches!(wal.truncate(Lsn(2)), Err(Error::OutOfRange { .. })));
    wal.wait(Lsn(6)).unwrap();
    wal.sync().unwrap();
}
