//! The logs of a process share their background threads, and idle logs need none.

use std::fs;

use super::*;

/// Counts the threads that logs and disks have started in this process.
fn threads() -> usize {
    let tasks = fs::read_dir("/proc/self/task").unwrap();
    let names = tasks.filter_map(|one| fs::read_to_string(one.unwrap().path().join("comm")).ok());
    names.filter(|name| name.starts_with("strandline")).count()
}

#[test]
#[ignore = "slow"]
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
    let open = |log: usize| {
        Wal::open(disk.clone(), &dir.join(log.to_string()), options.clone()).unwrap().0
    };
    let logs: Vec<Wal> = (0..count).map(open).collect();
    in_threads(count, |log| {
        for record in 0..3 {
            write(&logs[log], format!("{record} of {log}").as_bytes());
        }
    });

    // Trimming wakes the background worker.
    for wal in &logs {
        wal.trim(Lsn(0));
    }
    for wal in &logs {
        wait_until("segments are preallocated", || wal.stats().preallocated_segments == 3);
        wait_until("the idle marker is written", || {
            let stats = wal.stats();

            // The three records take three groups, so a fourth is a marker.
            stats.groups > 3 && stats.syncs == stats.groups
        });
    }
    wait_until("only the timer thread and one worker are left", || threads() == 2);
    // Close and reopen each log while the later ones are still open.
    for (log, wal) in (0..count).zip(logs) {
        wal.close().unwrap();
        drop(wal);
        let wal = open(log);
        assert_eq!(wal.last(), Lsn(3));
        wal.close().unwrap();
    }
    wait_until("the last thread has exited", || threads() == 0);
}
