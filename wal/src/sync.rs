//! Synchronization primitives. The models in `wal/models/` compile this crate with loom's types in
//! their place, to explore every interleaving of threads.

#[cfg(not(models))]
mod system {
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

/// Sleeping until a word changes. Linux has a system call for it, and the portable backend uses
/// condition variables.
#[cfg(not(models))]
pub(crate) mod futex {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::sync::{Condvar, Mutex, PoisonError};

    #[cfg(target_os = "linux")]
    use rustix::thread::futex as linux;

    /// Words share these wait queues by address. A collision only causes a spurious wakeup. The
    /// count is prime, so that aligned addresses spread over all queues.
    static QUEUES: [(Mutex<()>, Condvar); 61] = [const { (Mutex::new(()), Condvar::new()) }; 61];

    fn queue_of(word: &AtomicU32) -> &'static (Mutex<()>, Condvar) {
        &QUEUES[word.as_ptr().addr() % QUEUES.len()]
    }

    /// Sleeps if `word` still equals `value`. May return spuriously.
    pub(crate) fn wait(word: &AtomicU32, value: u32) {
        #[cfg(target_os = "linux")]
        if !strandline_disk::is_portable() {
            let _ = linux::wait(word, linux::Flags::PRIVATE, value, None);
            return;
        }

        let (lock, changed) = queue_of(word);
        let guard = lock.lock().unwrap_or_else(PoisonError::into_inner);
        if word.load(Ordering::Acquire) == value {
            drop(changed.wait(guard));
        }
    }

    /// Wakes every thread that waits on `word`.
    pub(crate) fn wake_all(word: &AtomicU32) {
        #[cfg(target_os = "linux")]
        if !strandline_disk::is_portable() {
            // This fails only for an invalid address.
            let _ = linux::wake(word, linux::Flags::PRIVATE, i32::MAX.unsigned_abs());
            return;
        }

        let (lock, changed) = queue_of(word);
        // Taking the lock waits for a thread that has read the old value but is not asleep yet.
        drop(lock.lock());
        changed.notify_all();
    }
}
