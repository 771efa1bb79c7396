//! Retries a failed read once before the data is treated as lost.
//!
//! The device and the kernel have already retried for seconds, so more attempts would not help. The
//! one retry covers a path to the device that was briefly lost, for example during a controller
//! reset. Treating that as corruption could discard a whole database. Opening an existing file
//! counts as a read. Writes and syncs are never retried, because their effect after a failure is
//! unknown.

use crate::Result;

/// Calls `read`, and calls it again if the data was [unreadable](crate::Error::is_unreadable).
///
/// # Errors
///
/// Returns the error of the second attempt, or any other error of the first.
pub fn twice<T>(mut read: impl FnMut() -> Result<T>) -> Result<T> {
    match read() {
        Err(error) if error.is_unreadable() => read(),
        other => other,
    }
}
