//! Loom's replacements for the types in the log's `sync` module. This file is compiled as part of
//! the log.

use std::sync::Arc;

use loom::sync::Condvar;
pub(crate) use loom::sync::atomic::{AtomicU8, AtomicU32, Ordering};
pub(crate) use loom::sync::{Mutex, MutexGuard};
pub(crate) use loom::thread::yield_now;
pub(crate) use loom::thread_local;

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// Thread parking with the semantics of the standard library, where an early `unpark` is never
/// lost. Loom's own version loses it if the thread is blocked on a lock.
#[derive(Clone)]
pub(crate) struct Thread(Arc<(Mutex<bool>, Condvar)>);

thread_local! {
    static THIS: Thread = Thread(Arc::new((Mutex::new(false), Condvar::new())));
}

pub(crate) fn current() -> Thread {
    THIS.with(Thread::clone)
}

pub(crate) fn park() {
    let Thread(this) = current();
    let mut token = this.0.lock().expect("nothing panics here");
    while !*token {
        token = this.1.wait(token).expect("nothing panics here");
    }
    *token = false;
}

impl Thread {
    pub(crate) fn unpark(&self) {
        *self.0.0.lock().expect("nothing panics here") = true;
        self.0.1.notify_one();
    }
}

/// A futex that spins until the word changes. That is equivalent, because the kernel compares and
/// sleeps atomically and the log always wakes after changing the word.
pub(crate) mod futex {
    use super::{AtomicU32, Ordering};

    pub(crate) fn wait(word: &AtomicU32, value: u32) {
        while word.load(Ordering::Relaxed) == value {
            loom::thread::yield_now();
        }
    }

    pub(crate) fn wake_all(_: &AtomicU32) {}
}
