//! Tracks whether this thread is running the closure of a transaction, and so may hold a key lock.
//!
//! A retried transaction holds a *key lock* (see `key_locks`). The holder must not wait for
//! anything that waits for the lock. `retry` therefore uses this flag to refuse nested
//! transactions, and `Store::commit_async` to bypass the queue of async writes.

use std::cell::Cell;

thread_local! {
    static IS_RUNNING: Cell<bool> = const { Cell::new(false) };
}

pub(crate) fn is_running() -> bool {
    IS_RUNNING.get()
}

/// Calls the closure of a transaction.
pub(crate) fn run<T>(closure: impl FnOnce() -> T) -> T {
    /// Clears the flag also after a panic.
    struct Running;

    impl Drop for Running {
        fn drop(&mut self) {
            IS_RUNNING.set(false);
        }
    }

    assert!(!IS_RUNNING.replace(true), "transactions are not nested");
    let _running = Running;
    closure()
}
