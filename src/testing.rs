//! Crash testing for code that uses a store.
//!
//! [`crash_test`] runs your code on a simulated disk in memory, and cuts the power at each I/O
//! operation in turn. After a power cut, any subset of the unsynced sectors and directory changes
//! may survive. This finds updates that should have been one batch or transaction, and writes that
//! were acknowledged before they were durable.

use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

use strandline_wal::disk::SimulatedDisk;
use strandline_wal::disk::simulated::Fault;

use crate::{Db, Options, Result};

/// The simulated disk of one run of a [`crash_test`].
///
/// Its stores start no threads. They flush and compact during writes, and have no periodic sync.
/// Their [checkpoints](Db::checkpoint) go to the same disk.
#[derive(Debug)]
pub struct TestDisk(Arc<SimulatedDisk>);

impl TestDisk {
    /// Opens the store at `path`, an absolute path on this disk, with the default options.
    ///
    /// # Errors
    ///
    /// The same as [`Db::open`].
    pub fn open(&self, path: impl AsRef<Path>) -> Result<Db> {
        self.open_with(path, &Options::default())
    }

    /// Opens the store at `path` with `options`. A [`memtable_size`](Options::memtable_size) of a
    /// few kilobytes brings flushes and compactions into a short test.
    ///
    /// # Errors
    ///
    /// The same as [`Options::open`].
    pub fn open_with(&self, path: impl AsRef<Path>, options: &Options) -> Result<Db> {
        options.validate()?;
        #[cfg(feature = "replicated")]
        if options.node.is_some() {
            let reason = "a crash test cannot open a replicated store";
            return Err(crate::Error::InvalidArgument(reason.into()));
        }

        let mut options = options.clone();
        options.engine.background = false;
        // A random id would make the bytes on disk differ between runs.
        options.engine.wal.new_log_id = 1;
        Db::open_on(self.0.mount(), path.as_ref(), &options)
    }
}

/// Runs `workload` once for each of its I/O operations, with a power cut at that operation, and
/// calls `check` after each. A last run cuts the power after the workload has finished. Returns the
/// number of runs.
///
/// Each run starts with an empty disk and a default `S`. The workload notes in `S` what the store
/// has acknowledged, and returns at its first error. The check reopens the store and compares it
/// with `S`. The write that was in progress may or may not have survived.
///
/// The time grows with the square of the workload's length, so keep it to tens of writes. A failure
/// repeats in every run of the test if the workload is deterministic and uses one thread.
///
/// ```
/// strandline::testing::crash_test(
///     |disk, is_saved: &mut bool| {
///         disk.open("/store")?.put("key", "value")?;
///         *is_saved = true;
///         Ok::<_, strandline::Error>(())
///     },
///     |disk, is_saved| {
///         assert!(disk.open("/store")?.contains_key("key")? || !is_saved);
///         Ok(())
///     },
/// );
/// ```
///
/// # Panics
///
/// If `check` fails or panics, or if `workload` fails while the power is on. The number of the
/// operation is printed to standard error.
pub fn crash_test<S: Default, E: Debug>(
    mut workload: impl FnMut(&TestDisk, &mut S) -> Result<(), E>,
    mut check: impl FnMut(&TestDisk, &S) -> Result<(), E>,
) -> u64 {
    let mut operation = 0;
    loop {
        operation += 1;
        let _report = ReportOnPanic(operation);
        let (disk, mut state) = (TestDisk(SimulatedDisk::new(operation)), S::default());
        disk.0.fail_at(operation, Fault::PowerCut);
        let outcome = workload(&disk, &mut state);
        let has_finished = disk.0.restart().is_none();
        if has_finished {
            outcome.expect("the workload failed without a power cut");
            disk.0.clear_faults();
            disk.0.power_cut();
        }
        check(&disk, &state).expect("the check failed after a power cut");
        if has_finished {
            return operation;
        }
    }
}

struct ReportOnPanic(u64);

impl Drop for ReportOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the crash test failed with a power cut at I/O operation {}", self.0);
        }
    }
}
