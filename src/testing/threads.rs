//! Decides which threads open their stores on the disk of a crash test.
//!
//! `Options::open`, checkpoints and restores call `disk_for`, so that the code under test needs no
//! change.
//!
//! Other tests run in the same process and must keep the real disk, so each crash test has a *mark*
//! that its threads carry. Rust has no thread-local value that a new thread inherits. Linux does
//! pass on one number per thread, the timer slack, which is the time by which the kernel may delay
//! the end of a sleep. A test raises it by some nanoseconds to a value of its own. That reaches the
//! threads of any runtime, including Python's. Elsewhere only the test's own thread has the mark.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};

use super::{TestDisk, resolve};
use crate::store::write::lock;

/// The default timer slack of Linux, in nanoseconds. The marks follow it.
const SLACK_DEFAULT: u32 = 50_000;

/// The marks that have been handed out. None is used twice, because a thread can outlive its test.
static MARKS: AtomicU32 = AtomicU32::new(0);

/// The running tests, by their marks.
static TESTS: Mutex<BTreeMap<u32, Test>> = Mutex::new(BTreeMap::new());

thread_local! {
    static MARK: Cell<Option<u32>> = const { Cell::new(None) };
}

#[derive(Default)]
struct Test {
    /// The disk of the current call of the workload or the check.
    disk: Option<TestDisk>,
    /// The directories that any thread has opened on the real disk since the test began.
    real_paths: BTreeSet<PathBuf>,
}

/// While this exists, the current thread and those that it starts belong to one crash test.
pub(super) struct Scope {
    mark: u32,
    outer_mark: Option<u32>,
    outer_slack: Option<u32>,
}

impl Scope {
    pub(super) fn enter() -> Self {
        let mark = SLACK_DEFAULT + 1 + MARKS.fetch_add(1, Ordering::Relaxed);
        lock(&TESTS).insert(mark, Test::default());

        let outer_slack = slack::get();
        if outer_slack.is_some() {
            slack::set(mark);
        }
        Self { mark, outer_mark: MARK.replace(Some(mark)), outer_slack }
    }

    pub(super) fn use_disk(&self, disk: &TestDisk) {
        self.with_test(|test| test.disk.replace(disk.clone()));
    }

    pub(super) fn was_opened_on_real_disk(&self, path: &Path) -> bool {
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
pub(crate) fn disk_for(path: &Path) -> Option<TestDisk> {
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

fn current_disk() -> Option<TestDisk> {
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
