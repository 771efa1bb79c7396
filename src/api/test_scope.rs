//! Decides which threads open their stores on the disk of a crash test.
//!
//! `Options::open`, checkpoints and restores call `disk_for`, so that the code under test needs no
//! change. The module `testing` provides the disk.
//!
//! Other tests run in the same process and must keep the real disk, so each crash test has a *mark*
//! that its threads carry. Rust has no thread-local value that a new thread inherits. Linux does
//! pass on one number per thread, the timer slack, which is the time by which the kernel may delay
//! the end of a sleep. A test raises it by some nanoseconds to a value of its own. That reaches the
//! threads of any runtime, including Python's. Elsewhere only the test's own thread has the mark.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use strandline_disk::sync::lock;
use strandline_disk::{Disk, SimulatedDisk};

use crate::{Db, Options, Result};

/// The default timer slack of Linux, in nanoseconds. The marks follow it.
const SLACK_DEFAULT: u32 = 50_000;

/// The marks that have been handed out. None is used twice, because a thread can outlive its test.
static MARKS: AtomicU32 = AtomicU32::new(0);

/// The running tests, by their marks.
static TESTS: Mutex<BTreeMap<u32, Test>> = Mutex::new(BTreeMap::new());

thread_local! {
    static MARK: Cell<Option<u32>> = const { Cell::new(None) };
}

type Open = dyn Fn(&Path, &Options) -> Result<Db> + Send + Sync;

/// The simulated disk that takes the place of the real one.
#[derive(Clone)]
pub(crate) struct Substitute {
    pub disk: Arc<SimulatedDisk>,
    /// Opens a store on it, which the test then knows of.
    pub open: Arc<Open>,
}

impl Substitute {
    /// Returns a handle that stops working when the simulated process ends.
    pub(crate) fn mount(&self) -> Arc<dyn Disk> {
        self.disk.mount()
    }
}

#[derive(Default)]
struct Test {
    /// The disk of the current call of the workload or the check.
    disk: Option<Substitute>,
    /// The directories that any thread has opened on the real disk since the test began.
    real_paths: BTreeSet<PathBuf>,
}

/// While this exists, the current thread and those that it starts belong to one crash test.
pub(crate) struct Scope {
    mark: u32,
    outer_mark: Option<u32>,
    outer_slack: Option<u32>,
}

impl Scope {
    pub(crate) fn enter() -> Self {
        let mark = SLACK_DEFAULT + 1 + MARKS.fetch_add(1, Ordering::Relaxed);
        lock(&TESTS).insert(mark, Test::default());

        let outer_slack = slack::get();
        if outer_slack.is_some() {
            slack::set(mark);
        }
        Self { mark, outer_mark: MARK.replace(Some(mark)), outer_slack }
    }

    pub(crate) fn use_disk(&self, disk: Substitute) {
        self.with_test(|test| test.disk.replace(disk));
    }

    pub(crate) fn was_opened_on_real_disk(&self, path: &Path) -> bool {
        self.with_test(|test| test.real_paths.contains(path))
    }

    fn with_test<T>(&self, act: impl FnOnce(&mut Test) -> T) -> T {
        act(lock(&TESTS).get_mut(&self.mark).expect("a test is listed until its scope ends"))
    }
}

impl Drop for Scope {
    fn drop(&mut self) {
        MARK.set(self.outer_mark);
        if let Some(outer) = self.outer_slack {
            slack::set(outer);
        }
        lock(&TESTS).remove(&self.mark);
    }
}

/// Returns the disk of the current thread's crash test. Without one, the caller opens `path` on the
/// real disk, and the running tests take note of that.
pub(crate) fn disk_for(path: &Path) -> Option<Substitute> {
    let disk = current_disk();
    if disk.is_none() && has_any_test_run() {
        let path = resolve(path);
        for test in lock(&TESTS).values_mut() {
            test.real_paths.insert(path.clone());
        }
    }
    disk
}

/// Returns whether the current thread belongs to a running crash test.
pub fn is_running() -> bool {
    current_disk().is_some()
}

fn current_disk() -> Option<Substitute> {
    if !has_any_test_run() {
        return None;
    }
    let mark = MARK.get().or_else(slack::get)?;
    lock(&TESTS).get(&mark)?.disk.clone()
}

/// Returns whether this process has ever started a crash test. Checking this first spares all other
/// programs a system call, and a lock that a `fork` could leave locked.
fn has_any_test_run() -> bool {
    MARKS.load(Ordering::Relaxed) > 0
}

#[cfg(feature = "replicated")]
pub(crate) fn replication_refused() -> crate::Error {
    let reason = "a crash test cannot open a replicated store; use `testing::cluster_test`, which \
                  needs the feature `simulation`";
    crate::Error::InvalidArgument(reason.into())
}

/// Returns the one name of a directory on a simulated disk, which has no working directory and no
/// `..`.
pub(crate) fn resolve(path: &Path) -> PathBuf {
    let mut resolved = PathBuf::new();
    for component in std::path::absolute(path).as_deref().unwrap_or(path).components() {
        if component == Component::ParentDir {
            resolved.pop();
        } else {
            resolved.push(component);
        }
    }
    resolved
}

/// Returns the directory on the simulated disk that stands for a target of scheduled backups. The
/// real one would collect the backups of every run.
#[cfg(feature = "backup")]
pub(crate) fn dir_of_target(target: &strandline_backup::Target) -> PathBuf {
    format!("/strandline-backups/{:08x}", crc32fast::hash(target.url().as_bytes())).into()
}

/// Returns the target that a store of this thread's crash test has used in place of `target`.
#[cfg(feature = "backup")]
pub(crate) fn scheduled_target(
    target: &strandline_backup::Target,
) -> Option<strandline_backup::Target> {
    let substitute = current_disk()?;
    let dir = dir_of_target(target);
    let is_used = substitute.disk.files().iter().any(|file| file.path.starts_with(&dir));
    is_used.then(|| target.moved_to(substitute.mount(), &dir))
}

/// Returns the id for a new WAL on a simulated disk. A random one would make the bytes on disk
/// differ between runs.
pub(crate) fn log_id(dir: &Path) -> u64 {
    u64::from(crc32fast::hash(dir.as_os_str().as_encoded_bytes())) + 1
}

#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
mod slack {
    use libc::{PR_GET_TIMERSLACK, PR_SET_TIMERSLACK, c_ulong, prctl};

    const UNUSED: c_ulong = 0;

    pub(super) fn get() -> Option<u32> {
        // SAFETY: the call takes only numbers, and changes nothing.
        u32::try_from(unsafe { prctl(PR_GET_TIMERSLACK, UNUSED, UNUSED, UNUSED, UNUSED) }).ok()
    }

    /// If a sandbox refuses this, new threads lack the mark, as they do on other systems.
    pub(super) fn set(nanoseconds: u32) {
        // SAFETY: the call takes only numbers, and affects only the timers of this thread.
        unsafe { prctl(PR_SET_TIMERSLACK, c_ulong::from(nanoseconds), UNUSED, UNUSED, UNUSED) };
    }
}

#[cfg(not(target_os = "linux"))]
mod slack {
    pub(super) fn get() -> Option<u32> {
        None
    }

    pub(super) fn set(_: u32) {}
}
