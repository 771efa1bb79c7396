//! Crash testing for code that uses a store.
//!
//! [`crash_test`] runs your code on a simulated disk in memory, and cuts the power at each I/O
//! operation in turn. For each cut, it tries the ways in which the unsynced writes can be lost.
//! This finds updates that should have been one batch or transaction, and writes that were
//! acknowledged before they were durable. [`crash_test_with`] injects other [faults](Fault).
//!
//! `cluster_test`, behind the feature `simulation`, tests a replicated store through failovers.
//!
//! # What runs on the simulated disk
//!
//! The code under test needs no change. During the workload and the check, [`Db::open`] and
//! [`Options::open`] use the simulated disk, whatever the path, and so do checkpoints and restores.
//! The target of `Options::backups` is replaced by a directory on that disk, which a restore then
//! reads. Other backup targets and the program's own files stay on the real disk. A replicated store
//! is refused.
//!
//! This applies to the thread of the test. On Linux it also applies to the threads that the test
//! starts, directly or not, so do not share a thread pool that it starts with other tests. All
//! other threads keep the real disk, unless they call [`TestDisk::open`]. The test fails if its
//! workload does no simulated I/O, if the check opens a store that only such a thread has opened,
//! or if no call of the check opens a store that exists.

mod cases;
#[cfg(feature = "simulation")]
mod cluster;
mod invariants;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, SystemTime};

use strandline_disk::runtime::Stepped;
use strandline_disk::{Disk, SimulatedDisk};

use self::invariants::{BLAME_WITHIN, Verdict, check_blame, check_expiry, check_sound};
use crate::api::test_scope::{Substitute, log_id, resolve};
use crate::commit::lock;
use crate::roles::local::journal::PageCache;
use crate::store::Store;
use crate::types::error::panic_message;
use crate::{Db, Error, Options, ProblemKind, Result, StorageError};

#[doc(hidden)]
pub use crate::api::test_scope::is_running;
pub use cases::Fault;
#[doc(hidden)]
pub use cases::{Failure, Stop, run};
#[cfg(feature = "simulation")]
pub use cluster::{Client, ClusterTest, Process, Report, cluster_test};
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub use cluster::{Setup, Speculation};

/// The time in which a store must have recovered from any fault that has ended. It may pause for a
/// minute before it resumes, and its other jobs follow.
#[doc(hidden)]
pub const RECOVERS_WITHIN: Duration = Duration::from_secs(150);

/// The simulated disk of one call of the workload or the check of a [`crash_test`].
///
/// Its stores start no threads. They flush and compact during writes. The jobs behind an async call
/// run when its future is polled, and the others while time passes, as in
/// [`advance_clock`](Self::advance_clock).
#[derive(Clone)]
pub struct TestDisk {
    disk: Arc<SimulatedDisk>,
    jobs: Arc<Stepped>,
    fault: Option<Fault>,
    /// Whether it runs a case of a crash test, and so a program that does not know of the test.
    is_of_case: bool,
    opened: Arc<Mutex<Opened>>,
}

#[derive(Default)]
struct Opened {
    /// Includes the directories that could not be opened.
    paths: BTreeSet<PathBuf>,
    /// Whether one of them had files before it was first opened.
    has_found_store: bool,
    writers: Vec<Weak<Store>>,
}

impl Debug for TestDisk {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("TestDisk").field("fault", &self.fault).finish_non_exhaustive()
    }
}

impl TestDisk {
    /// Wraps a disk into which the caller injects faults itself.
    #[doc(hidden)]
    pub fn new(disk: Arc<SimulatedDisk>) -> Self {
        Self::with_schedule(disk, 0)
    }

    /// Like [`new`](Self::new), with a seed that decides when the jobs run.
    #[doc(hidden)]
    pub fn with_schedule(disk: Arc<SimulatedDisk>, seed: u64) -> Self {
        let jobs = Stepped::new(Arc::clone(&disk), seed);
        Self { disk, jobs, fault: None, is_of_case: false, opened: Arc::default() }
    }

    fn of_case(disk: Arc<SimulatedDisk>, fault: Option<Fault>) -> Self {
        Self { fault, is_of_case: true, ..Self::new(disk) }
    }

    /// Opens the store at `path` on this disk with the default options, from any thread.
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
            return Err(crate::api::test_scope::replication_refused());
        }

        strandline_engine::check_path(path.as_ref())?;
        let path = &resolve(path.as_ref());
        self.note_opening(path);
        options.check_directory(&*self.mount(), path)?;
        let mut options = options.clone();
        options.runtime = self.jobs.runtime();
        if options.is_read_only {
            return Db::open_reader(self.mount(), path, &options);
        }

        #[cfg(feature = "backup")]
        if let Some(plan) = options.backups.as_mut().filter(|_| self.is_of_case) {
            let dir = crate::api::test_scope::dir_of_target(&plan.target);
            plan.target = plan.target.moved_to(self.mount(), &dir);
        }

        options.engine.background = false;
        options.engine.wal.new_log_id = log_id(path);
        let disk = strandline_engine::with_reserve(self.mount(), path);
        let db = Db::open_on(disk, path, &options, |_| PageCache::UNKNOWN)?;
        lock(&self.opened).writers.push(Arc::downgrade(db.store()));
        Ok(db)
    }

    /// In a check, returns the fault that is being tested. In a workload, returns `None`.
    pub fn fault(&self) -> Option<Fault> {
        self.fault
    }

    /// Returns the time by which keys on this disk expire. It starts at the Unix epoch, and each
    /// I/O operation takes some microseconds. In a check, it continues from the end of the
    /// workload.
    pub fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + self.disk.now()
    }

    /// Lets time pass without waiting, and runs the background jobs of the open stores meanwhile.
    /// They delete the expired keys, sync once the [`sync_interval`](Options::sync_interval) has
    /// passed since a write, resume after an error of the disk, and take the scheduled backups.
    ///
    /// # Errors
    ///
    /// If a fault hits that work, or a store remains stopped. The clock has advanced nevertheless.
    ///
    /// # Panics
    ///
    /// If the clock overflows, or if those jobs do not do their work although the disk lets them.
    pub fn advance_clock(&self, by: Duration) -> Result<()> {
        let faults = self.disk.counters().faults;
        let note = |db: Db| (failure_of(&db).is_err(), db.store().applied(), db);
        let stores: Vec<_> = self.writers().into_iter().map(note).collect();
        self.jobs.pass(by);

        // A simulated engine flushes within writes. A real one also retries a failed flush without.
        for engine in stores.iter().filter_map(|(.., db)| db.store().engine().ok()) {
            while matches!(engine.work(), Ok(strandline_engine::Worked::Done)) {}
        }
        self.jobs.run_all();

        // The call of another thread, or a future that nobody polls, waits while the clock jumps.
        let waits = [ProblemKind::RequestsFailing, ProblemKind::DiskSlow];
        let excused = if self.is_of_case { &waits[..] } else { &[] };
        let is_hit = || self.disk.counters().faults > faults || self.disk.is_down();
        for (had_failed, applied, db) in &stores {
            if *had_failed && by >= BLAME_WITHIN && failure_of(db).is_err() {
                assert_kept(check_blame(db, |problem| problem.kind == ProblemKind::StorageFailed));
            }

            // A volume that has a size may be full. The check itself can meet a fault.
            let is_sound = self.disk.volume("/".as_ref()).is_none() && db.corruption().is_empty();
            if by >= RECOVERS_WITHIN && is_sound && !is_hit() {
                let verdict = check_recovery(db, *applied, excused);
                assert_kept(verdict.or_else(|reason| is_hit().then_some(()).ok_or(reason)));
            }
        }

        // The jobs report to nobody, but the caller may rely on their work.
        for (.., db) in &stores {
            failure_of(db)?;
        }
        if self.disk.counters().faults > faults {
            let cause = std::io::Error::other("a fault has hit the background work of a store");
            return Err(Error::Storage(StorageError::new(cause)));
        }
        Ok(())
    }

    /// Returns the stores that are open for writing.
    fn writers(&self) -> Vec<Db> {
        let stores = lock(&self.opened).writers.clone();
        let stores = stores.iter().filter_map(Weak::upgrade);
        stores.filter(|store| store.writer().is_ok()).map(Db::of).collect()
    }

    /// Returns a handle that stops working when the simulated process ends.
    pub(crate) fn mount(&self) -> Arc<dyn Disk> {
        self.disk.mount()
    }

    /// Returns the means by which `Options::open` and the like use this disk.
    fn substitute(&self) -> Substitute {
        let disk = self.clone();
        let open = Arc::new(move |path: &Path, options: &Options| disk.open_with(path, options));
        Substitute { disk: Arc::clone(&self.disk), open }
    }

    fn note_opening(&self, path: &Path) {
        let mut opened = lock(&self.opened);
        if opened.paths.insert(path.into()) {
            // A simulated disk lists its files without the drive that a path has on Windows.
            let parts = path.components().filter(|part| !matches!(part, Component::Prefix(_)));
            let dir: PathBuf = parts.collect();
            opened.has_found_store |=
                self.disk.files().iter().any(|file| file.path.starts_with(&dir));
        }
    }

    fn has_found_store(&self) -> bool {
        lock(&self.opened).has_found_store
    }

    fn opened_paths(&self) -> BTreeSet<PathBuf> {
        lock(&self.opened).paths.clone()
    }
}

/// Returns the error that has stopped the writes of a store.
fn failure_of(db: &Db) -> Result<()> {
    let engine = db.store().engine()?;
    engine.log().failure().map_or(Ok(()), Err)?;
    Ok(engine.check_running()?)
}

/// Checks a store that has had the time to recover, and had `applied` its log this far before.
#[cfg_attr(not(feature = "backup"), expect(unused_variables))]
fn check_recovery(db: &Db, applied: strandline_engine::Index, excused: &[ProblemKind]) -> Verdict {
    failure_of(db).map_err(|error| format!("it does not resume: {error}"))?;
    // The last few milliseconds may have passed in the jobs' own I/O.
    check_expiry(db, db.store().now_ms().saturating_sub(1000))?;
    #[cfg(feature = "backup")]
    invariants::check_archive(db, applied)?;
    check_sound(db, excused)
}

fn assert_kept(verdict: Verdict) {
    if let Err(reason) = verdict {
        panic!("the store breaks a promise: {reason}");
    }
}

/// Returns the engine of a store, so that the crash fuzzer can back it up.
#[doc(hidden)]
pub fn engine(db: &Db) -> Result<strandline_engine::Engine> {
    Ok(db.store().engine()?.into_owned())
}

/// Runs `workload` once for each of its I/O operations, with a [power cut](Fault::PowerCut) at that
/// operation. A last run cuts the power after the workload has finished. `check` is called for each
/// outcome of each cut. Returns the number of those calls.
///
/// Each run starts with an empty disk and a default `S`. The workload notes in `S` what the store
/// has acknowledged. After a crash all I/O fails, and the workload must then return or panic, and
/// end its threads. The check reopens the store and compares it with `S`. The write that was in
/// progress may or may not have survived.
///
/// The time grows with the square of the workload's length, and with the number of writes between
/// syncs, so keep it to tens of writes.
///
/// ```
/// use strandline::Db;
///
/// strandline::testing::crash_test(
///     |_, is_saved: &mut bool| {
///         Db::open("store")?.put("key", "value")?;
///         *is_saved = true;
///         Ok::<_, strandline::Error>(())
///     },
///     |_, is_saved| {
///         assert!(Db::open("store")?.contains_key("key")? || !is_saved);
///         Ok(())
///     },
/// );
/// ```
///
/// # Panics
///
/// If `check` fails or panics, if `workload` does so without a fault, or if either does not
/// [use the simulated disk](self#what-runs-on-the-simulated-disk).
///
/// The message names the earliest fault that fails, and a command that sets `STRANDLINE_REPLAY` to
/// run that case first. It fails again if the workload is deterministic and uses one thread at a
/// time. If it passes, the whole test runs.
#[track_caller]
pub fn crash_test<S: Default, E: Debug>(
    workload: impl FnMut(&TestDisk, &mut S) -> Result<(), E>,
    check: impl FnMut(&TestDisk, &S) -> Result<(), E>,
) -> u64 {
    crash_test_with(&[Fault::PowerCut], workload, check)
}

/// Like [`crash_test`], with each of `faults` in turn, for example [`Fault::ALL`]. A run has one
/// fault, which the check learns from [`TestDisk::fault`].
///
/// # Panics
///
/// Like [`crash_test`], and if `faults` is empty. After an [I/O error](Fault::IoError) or on a
/// [full disk](Fault::FullDisk), the workload may return an error but must not panic.
#[track_caller]
pub fn crash_test_with<S: Default, E: Debug>(
    faults: &[Fault],
    mut workload: impl FnMut(&TestDisk, &mut S) -> Result<(), E>,
    mut check: impl FnMut(&TestDisk, &S) -> Result<(), E>,
) -> u64 {
    let state = RefCell::new(None);
    let outcome = run(
        faults,
        &mut |disk| catch(|| workload(disk, state.borrow_mut().insert(S::default()))),
        &mut |disk| catch(|| check(disk, state.borrow().as_ref().expect("the workload has run"))),
    );

    match outcome {
        Ok(checks) => checks,
        Err(failure) => panic!("{failure}"),
    }
}

fn catch<E: Debug>(call: impl FnOnce() -> Result<(), E>) -> Result<(), Stop> {
    // The state that a panic leaves is what a crashed program had acknowledged.
    match catch_unwind(AssertUnwindSafe(call)) {
        Ok(ended) => ended.map_err(|error| Stop::Error(format!("{error:?}"))),
        Err(payload) => Err(Stop::Panic(panic_message(&*payload).into())),
    }
}
