//! Windows has no `fork`, and a child does not inherit the handles of a store.

use std::net::SocketAddr;
use std::path::PathBuf;

/// Returns a number that never changes.
#[inline]
pub fn count() -> u64 {
    0
}

/// Stands for the files of a WAL and the sockets of an address, which need no protection.
pub struct NotInherited;

impl NotInherited {
    /// Does nothing.
    pub fn new(_log_dir: PathBuf, _address: Option<SocketAddr>) -> Self {
        Self
    }
}
