//! Crash testing for code that uses a store.
//!
//! [`crash_test`] runs your code on a simulated disk in memory, and cuts the power at each I/O
//! operation in turn. For each cut, it tries the ways in which the unsynced writes can be lost.
//! This finds updates that should have been one batch or transaction, and writes that were
//! acknowledged before they were durable.

use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

use strandline_disk::SimulatedDisk;
use strandline_disk::simulated::{Fault, PER_MILLE, Survival};

use crate::commit::journal::PageCache;
use crate::commit::purge;
use crate::{Db, Options, Result, read_only};

/// The simulated disk of one run of a [`crash_test`].
///
/// Its stores start no threads. They flush and compact during writes, and have no periodic sync.
/// Keys expire by the clock of the simulated disk, and are not deleted afterwards.
/// Their [checkpoints](Db::checkpoint) go to the same disk.
#[derive(Debug)]
pub struct TestDisk(Arc<SimulatedDisk>);

impl TestDisk {
    /// Wraps a disk into which the caller injects faults itself.
    #[doc(hidden)]
    pub fn new(disk: Arc<SimulatedDisk>) -> Self {
        Self(disk)
    }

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
        options.is_simulated = true;
        if options.is_read_only {
            return Ok(Db::of(read_only::open(self.0.mount(), path.as_ref(), &options)?.into()));
        }

        options.engine.background = false;
        options.engine.wal.new_log_id = log_id(path.as_ref());
        let disk = strandline_engine::with_reserve(self.0.mount(), path.as_ref());
        Db::open_on(disk, path.as_ref(), &options, |_| PageCache::UNKNOWN)
    }
}

/// Runs one step of the deletion of expired keys, which a store on a [`TestDisk`] does not do by
/// itself.
#[doc(hidden)]
pub fn purge(db: &Db) -> Result<()> {
    purge::step(&**db.store().writer()?, db.store().now_ms()).1
}

/// Returns the id for a new WAL on a simulated disk. A random one would make the bytes on disk
/// differ between runs.
pub(crate) fn log_id(dir: &Path) -> u64 {
    u64::from(crc32fast::hash(dir.as_os_str().as_encoded_bytes())) + 1
}

/// Runs `workload` once for each of its I/O operations, with a power cut at that operation. A
/// last run cuts the power after the workload has finished. Returns the number of calls of `check`,
/// which is called for each of these outcomes of each cut:
///
/// - All unsynced writes and directory changes survive.
/// - Each suffix of them is lost, up to all of them.
/// - Each one of them is lost, while the later ones survive.
/// - A random half of their sectors is lost.
///
/// Each run starts with an empty disk and a default `S`. The workload notes in `S` what the store
/// has acknowledged, and returns at its first error. The check reopens the store and compares it
/// with `S`. The write that was in progress may or may not have survived.
///
/// The time grows with the square of the workload's length, and with the number of writes between
/// syncs, so keep it to tens of writes. A failure repeats in every run of the test if the workload
/// is deterministic and uses one thread.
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
/// If `check` fails or panics, or if `workload` fails while the power is on. The cut and its
/// outcome are printed to standard error.
pub fn crash_test<S: Default, E: Debug>(
    mut workload: impl FnMut(&TestDisk, &mut S) -> Result<(), E>,
    mut check: impl FnMut(&TestDisk, &S) -> Result<(), E>,
) -> u64 {
    let mut operation = 0;
    let mut checks = 0;
    loop {
        operation += 1;
        let disk = TestDisk(SimulatedDisk::new(operation));
        let mut state = S::default();
        disk.0.fail_at(operation, Fault::PowerCut);
        let ended = workload(&disk, &mut state);
        let has_finished = !disk.0.is_down();
        if has_finished {
            ended.expect("the workload failed without a power cut");
        }

        // On a copy, the writes that were in flight count as unsynced too.
        let cut = disk.0.fork(operation);
        for loss in Loss::all(&cut.unsynced_operations()) {
            let _report = ReportOnPanic { operation, loss };
            let disk = TestDisk(cut.fork(operation));
            loss.inflict(&disk.0);
            check(&disk, &state).expect("the check failed after a power cut");
            checks += 1;
        }

        if has_finished {
            return checks;
        }
    }
}

/// The effect of a power cut on unsynced changes. The numbers are those of I/O operations.
#[derive(Clone, Copy)]
enum Loss {
    Nothing,
    Suffix(u64),
    /// The disk wrote the later changes first.
    Only(u64),
    Torn,
}

impl Loss {
    /// Lists the outcomes to try, given the unsynced operations in ascending order.
    fn all(unsynced: &[u64]) -> Vec<Loss> {
        let mut all: Vec<_> = unsynced.iter().copied().map(Loss::Suffix).collect();
        all.push(Loss::Nothing);
        if let Some((_, earlier)) = unsynced.split_last() {
            all.extend(earlier.iter().copied().map(Loss::Only));
            all.push(Loss::Torn);
        }
        all
    }

    fn inflict(self, disk: &SimulatedDisk) {
        match self {
            Loss::Nothing => disk.power_cut_losing(0..0),
            Loss::Suffix(first) => disk.power_cut_losing(first..u64::MAX),
            Loss::Only(operation) => disk.power_cut_losing(operation..operation + 1),
            Loss::Torn => {
                disk.set_survival(Survival::of(PER_MILLE / 2));
                disk.power_cut();
            }
        }
    }
}

struct ReportOnPanic {
    operation: u64,
    loss: Loss,
}

impl Drop for ReportOnPanic {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }

        let lost = match self.loss {
            Loss::Nothing => "nothing".into(),
            Loss::Suffix(first) => format!("all unsynced changes from operation {first} on"),
            Loss::Only(operation) => format!("only the unsynced change of operation {operation}"),
            Loss::Torn => "half of the unsynced sectors".into(),
        };
        let operation = self.operation;
        eprintln!("the crash test failed: a power cut at I/O operation {operation} lost {lost}");
    }
}
