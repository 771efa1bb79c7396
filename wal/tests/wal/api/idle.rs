//! An idle log writes a marker, which proves that its last acknowledged group was durable.
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use strandline_disk::{RealDisk, SimulatedDisk};
use strandline_wal::{Options, Space, Wal};

#[test]
fn every_tail_that_becomes_idle_is_marked() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(RealDisk::open(dir.path(), None).unwrap());
    let options = Options { segment_size: 1 << 20, preallocated_segments: 1, ..Options::default() };
    let (wal, _) = Wal::open(disk, &dir.path().join("log"), options).unwrap();
    for round in 1..=3 {
        wal.wait(wal.append(b"the last for a while").unwrap()).unwrap();
        let began = Instant::now();
        // Each round writes one group for the record and one for the marker.
        while wal.stats().groups < 2 * round {
            assert!(began.elapsed() < Duration::from_secs(60), "no marker in round {round}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
    wal.close().unwrap();
}

/// If the disk fails under an idle log, no record fails, so the log is not poisoned. It only runs
/// out of preallocated segments. A leader must be able to see that, or it would stall all writes.
#[test]
fn a_disk_failure_under_an_idle_log_is_reported() {
    let disk = SimulatedDisk::new(1);
    let options = Options {
        segment_size: 64 << 10,
        preallocated_segments: 1,
        background: false,
        ..Options::default()
    };
    let (wal, _) = Wal::open(disk.clone(), Path::new("/log"), options).unwrap();
    wal.wait(wal.append(b"the last for a while").unwrap()).unwrap();
    wal.prepare(false).unwrap();
    disk.fail_writes_from(disk.operations() + 1, 1 << 32);
    assert!((0..10).any(|_| wal.prepare(true).is_err() && wal.stats().is_failing));
    assert_eq!((wal.stats().space, wal.stats().is_full), (Space::Normal, false));

    disk.clear_faults();
    wal.prepare(false).unwrap();
    assert!(!wal.stats().is_failing);
    wal.wait(wal.append(b"after recovery").unwrap()).unwrap();
}
