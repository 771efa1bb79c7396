//! The helpers and names that the tests of the log share. Tests import all of them.
#![allow(dead_code, unused_imports, unreachable_pub, clippy::unwrap_used)]

mod files;
pub(crate) mod hooked_disk;
pub(crate) mod model;
mod records;
pub(crate) mod scenarios;
pub(crate) mod small_log;
mod sweep;
pub(crate) mod workload;

use std::panic::resume_unwind;
pub(crate) use std::path::{Path, PathBuf};
pub(crate) use std::sync::Arc;
use std::sync::mpsc;
pub(crate) use std::time::Duration;
use std::time::Instant;

pub(crate) use strandline_disk::simulated::{Fault, Random, SimulatedDisk, Survival};
pub(crate) use strandline_disk::{Disk, RealDisk};
pub(crate) use strandline_wal::{Error, Lsn, Options, Recovery, Result, Space, Tail, Wal};

pub(crate) use self::{files::*, records::*, sweep::*};

/// The directory of the log on a simulated disk.
pub(crate) const DIR: &str = "/log";
pub(crate) const LOG_ID: u64 = 77;
/// Anything that takes longer than this is considered hung.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns options for segments of one size, with a small pool and no background worker.
pub(crate) fn fixed_size(segment_size: u64) -> Options {
    Options {
        segment_size,
        segment_size_min: segment_size,
        preallocated_segments: 1,
        background: false,
        new_log_id: LOG_ID,
        ..Options::default()
    }
}

/// Returns options with small segments and groups, so that a short workload fills many of them.
pub(crate) fn small() -> Options {
    // Keep as many writes in flight as possible, so that more can go wrong.
    let depth = usize::MAX;
    Options { group_size_max: 8 << 10, pending_size_max: 32 << 10, depth, ..fixed_size(64 << 10) }
}

/// Opens the log in a new process. After a crash, that log no longer reaches the disk.
pub(crate) fn recover(disk: &SimulatedDisk, options: Options) -> Result<(Wal, Recovery)> {
    Wal::open(disk.mount(), Path::new(DIR), options)
}

/// Like [`recover`], for a log that must open.
#[track_caller]
pub(crate) fn open(disk: &SimulatedDisk, options: Options) -> Wal {
    recover(disk, options).unwrap().0
}

/// Creates a disk with an empty log.
pub(crate) fn create(seed: u64, options: Options) -> (Arc<SimulatedDisk>, Wal) {
    let disk = SimulatedDisk::new(seed);
    let wal = open(&disk, options);
    (disk, wal)
}

/// Asserts that the log does not open because it is corrupt, and returns the file and the offset.
#[track_caller]
pub(crate) fn assert_corrupt(disk: &SimulatedDisk, options: Options) -> (PathBuf, u64) {
    match recover(disk, options).map(|(_, recovery)| recovery) {
        Err(Error::Corruption { path, offset, .. }) => (path, offset),
        other => panic!("expected corruption, got {other:?}"),
    }
}

/// Returns the first missing LSN if the tail is suspect.
pub(crate) fn suspect_from(recovery: &Recovery) -> Option<Lsn> {
    if let Tail::Suspect { first, .. } = recovery.tail { Some(first) } else { None }
}

/// Cuts the power and loses everything that was not synced.
pub(crate) fn lose_unsynced(disk: &SimulatedDisk) {
    disk.set_survival(Survival::NOTHING);
    disk.power_cut();
}

/// Completes the crash that took the disk down, or else cuts the power.
pub(crate) fn reboot(disk: &SimulatedDisk) {
    if disk.restart().is_none() {
        disk.power_cut();
    }
}

/// Runs `work` on its own thread, and passes on its panic. Panics if it hangs.
pub(crate) fn within<T: Send + 'static>(
    timeout: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    let (sender, receiver) = mpsc::channel();
    // The receiver is gone after a timeout.
    let thread = std::thread::spawn(move || drop(sender.send(work())));
    match receiver.recv_timeout(timeout) {
        Err(mpsc::RecvTimeoutError::Disconnected) => resume_unwind(thread.join().unwrap_err()),
        result => result.expect("a waiter hangs"),
    }
}

/// Runs `work` on `count` threads at once, and returns their results. Each gets its number.
pub(crate) fn in_threads<T: Send>(count: usize, work: impl Fn(usize) -> T + Sync) -> Vec<T> {
    let work = &work;
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..count).map(|number| scope.spawn(move || work(number))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

#[track_caller]
pub(crate) fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < TIMEOUT, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(1));
    }
}
