//! Locks a mutex and ignores poisoning. This module is not about `fsync`.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex, even if a thread has panicked while holding it. Use this only for data that a
/// panic cannot leave inconsistent, or whose owner asserts its own invariants.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
