//! Synchronization primitives. The models in `wal/models/` compile this crate with loom's types in
//! their place, to explore every interleaving of threads.

#[cfg(not(models))]
mod system {
    #[cfg(any(not(target_os = "linux"), strandline_portable))]
    pub(crate) use super::portable_futex as futex;
    #[cfg(all(target_os = "linux", not(strandline_portable)))]
    pub(crate) use rustix::thread::futex;
    pub(crate) use std::sync::atomic::{AtomicU8, AtomicU32, Ordering};
    pub(crate) use std::sync::{Mutex, MutexGuard};
    pub(crate) use std::thread::{Thread, current, park, yield_now};
    pub(crate) use std::thread_local;
    pub(crate) use strandline_disk::sync::lock;
}

#[cfg(models)]
#[path = "../models/src/sync.rs"]
mod system;

pub(crate) use system::*;

/// The subset of `rustix::thread::futex` that the log uses, built on condition variables.
#[cfg(all(any(not(target_os = "linux"), strandline_portable), not(models)))]
pub(crate) mod portable_futex {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::sync::{Condvar, Mutex, PoisonError};

    /// Words share these wait queues by address. A collision only causes a spurious wakeup.
    static QUEUES: [(Mutex<()>, Condvar); 61] = [const { (Mutex::new(()), Condvar::new()) }; 61];

    pub(crate) enum Flags {
        #[allow(clippy::upper_case_acronyms, reason = "matches the name in rustix")]
        PRIVATE,
    }

    fn queue_of(word: &AtomicU32) -> &'static (Mutex<()>, Condvar) {
        &QUEUES[word.as_ptr().addr() % QUEUES.len()]
    }

    /// Sleeps if `word` still equals `value`. May return spuriously.
    pub(crate) fn wait(word: &AtomicU32, _: Flags, value: u32, _: Option<()>) -> Result<(), ()> {
        let (lock, changed) = queue_of(word);
        let guard = lock.lock().unwrap_or_else(PoisonError::into_inner);
        if word.load(Ordering::Acquire) == value {
            drop(changed.wait(guard));
        }
        Ok(())
    }

    /// Wakes every thread that waits on `word`.
    pub(crate) fn wake(word: &AtomicU32, _: Flags, _: u32) -> Result<(), ()> {
        let (lock, changed) = queue_of(word);
        // Taking the lock waits for a thread that has read the old value but is not asleep yet.
        drop(lock.lock());
        changed.notify_all();
        Ok(())
    }
}
