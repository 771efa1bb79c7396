//! Checks that a thread which keeps time never waits for a disk.
//!
//! Any call of a file system can block for seconds, including an unsynced write, a creation and a
//! rename, because each may wait for the journal. A thread that sends heartbeats or counts down
//! timeouts therefore runs inside [`forbid`]. Both disks call [`assert_allowed`] before each
//! operation, and so does code that takes a lock which is held during one. A test that reaches such
//! a call on the wrong thread then panics, however fast its disk is. Through a [`ReadWatch`], such a
//! thread can see that another one is waiting for a read.
//!
//! ```
//! use strandline_disk::blocking;
//!
//! let keeps_time = blocking::forbid();
//! assert!(!blocking::is_allowed());
//! drop(keeps_time);
//! assert!(blocking::is_allowed());
//! ```

use std::cell::{Cell, RefCell};
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::canary;

thread_local! {
    static IS_ALLOWED: Cell<bool> = const { Cell::new(true) };
    static WATCH: RefCell<Option<ReadWatch>> = const { RefCell::new(None) };
}

/// Restores the thread's earlier rule when it is dropped.
#[derive(Debug)]
#[must_use = "the rule ends when the scope is dropped"]
pub struct Scope {
    was_allowed: bool,
    /// The rule belongs to one thread, so the scope must not move to another.
    _not_send: PhantomData<*const ()>,
}

impl Drop for Scope {
    fn drop(&mut self) {
        IS_ALLOWED.set(self.was_allowed);
    }
}

/// Declares that this thread keeps time, and must not wait for a disk.
pub fn forbid() -> Scope {
    Scope { was_allowed: IS_ALLOWED.replace(false), _not_send: PhantomData }
}

/// Suspends [`forbid`], for a simulation that does the work of another thread on this one.
pub fn allow() -> Scope {
    Scope { was_allowed: IS_ALLOWED.replace(true), _not_send: PhantomData }
}

/// Returns whether this thread may wait for a disk.
pub fn is_allowed() -> bool {
    IS_ALLOWED.get()
}

/// Precedes an `operation` that may wait for a disk.
///
/// # Panics
///
/// Inside [`forbid`], in a build with debug assertions or with the feature `canary`.
#[track_caller]
pub fn assert_allowed(operation: &str) {
    assert!(
        !canary::COMPILED || is_allowed(),
        "a thread that keeps time would wait for the disk: {operation}"
    );
}

/// Shows other threads whether one thread is in a [`read`]. The reader needs no clock for it.
#[derive(Clone, Debug, Default)]
pub struct ReadWatch(Arc<AtomicU64>);

impl ReadWatch {
    /// Watches this thread while it does `work`.
    pub fn during<T>(&self, work: impl FnOnce() -> T) -> T {
        let outer = WATCH.replace(Some(self.clone()));
        let result = work();
        WATCH.set(outer);
        result
    }

    /// Returns a number that identifies the read in progress, if there is one.
    pub fn current(&self) -> Option<u64> {
        Some(self.0.load(Ordering::Relaxed)).filter(|count| count % 2 == 1)
    }
}

/// Does a read of stored data that may wait for the device.
#[inline]
pub fn read<T>(work: impl FnOnce() -> T) -> T {
    let count = || {
        // A thread that is ending may have dropped its watch already.
        let _ = WATCH.try_with(|watch| {
            watch.borrow().as_ref().map(|watch| watch.0.fetch_add(1, Ordering::Relaxed))
        });
    };
    count();
    let result = work();
    count();
    result
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::{Disk, SimulatedDisk};

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "would wait for the disk: stat")]
    fn an_operation_on_a_thread_that_keeps_time_panics() {
        let disk = SimulatedDisk::new(1);
        let _keeps_time = forbid();
        {
            let _stands_in = allow();
            disk.create_dir_all(Path::new("/db")).unwrap();
        }
        let _ = disk.exists(Path::new("/db"));
    }
}
