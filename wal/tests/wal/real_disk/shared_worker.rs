//! The logs of a process share their background threads, and idle logs need none.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use strandline_disk::RealDisk;
use strandline_wal::{Lsn, Options, Wal};

use super::{assert_passed, child_directory, on_every_sync_method, rerun_in_child};
use crate::common::sweep::extent;
use crate::common::write;

/// Counts the threads that logs and disks have started in this process.
fn threads() -> usize {
    let tasks = fs::read_dir("/proc/self/task").unwrap();
    let names = tasks.filter_map(|one| fs::read_to_string(one.unwrap().path().join("comm")).ok());
    names.filter(|name| name.starts_with("strandline")).count()
}

fn wait_until(failure: &str, condition: impl Fn() -> bool) {
    let begun = Instant::now();
    while !condition() {
        assert!(begun.elapsed() < Duration::from_secs(60), "{failure}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn idle_logs_own_no_threads() {
    match child_directory() {
        Some(_) => on_every_sync_method(open_many_logs),
        // Other tests in this process have their own threads, so count in a child.
        None => assert_passed(&rerun_in_child(&["env"]).unwrap()),
    }
}

/// Opens many logs and writes to each. The pool must preallocate segments and write idle
/// markers for all of them.
fn open_many_logs(disk: &RealDisk, dir: &Path) {
    let count = extent(10, 100);
    let disk = Arc::new(disk.clone());
    let options =
        Options { segment_size: 64 << 10, preallocated_segments: 2, ..Options::default() };
    let open =
        |log: u64| Wal::open(disk.clone(), &dir.join(log.to_string()), options.clone()).unwrap().0;
    let logs: Vec<Wal> = (0..count).map(open).collect();
    std::thread::scope(|scope| {
        for (log, wal) in (0..count).zip(&logs) {
            scope.spawn(move || {
                for record in 0..3 {
                    write(wal, format!("{record} of {log}").as_bytes());
                }
            });
        }
    });
    // Trimming wakes the background worker.
    logs.iter().for_each(|wal| wal.trim(Lsn(0)));
    for wal in &logs {
        wait_until("segments were not preallocated", || wal.stats().preallocated_segments == 3);
        wait_until("no idle marker was written", || {
            let stats = wal.stats();
            stats.groups > 3 && stats.syncs == stats.groups
        });
    }
    wait_until("more than the timer thread stays", || threads() == 1);
    // Close and reopen each log while the later ones are still open.
    for (log, wal) in (0..count).zip(logs) {
        wal.close().unwrap();
        drop(wal);
        let wal = open(log);
        assert_eq!(wal.last(), Lsn(3));
        wal.close().unwrap();
    }
    wait_until("the thread outlived the last log", || threads() == 0);
}
