//! The background jobs of a store.
//!
//! | module | purpose |
//! |---|---|
//! | `backups` | takes the scheduled backups |
//! | [`cleaning`] | deletes expired and abandoned data |
//! | [`monitor`] | counts the commits, and finds and logs the problems of the store |
//! | [`resume`] | lets a store continue after a disk error |

#[cfg(feature = "backup")]
pub(crate) mod backups;
pub(crate) mod cleaning;
pub(crate) mod monitor;
mod resume;
