//! Detects that an open log file was removed, renamed or replaced by another program.
//!
//! The kernel lets a process keep writing to such a file, and every sync succeeds. The log would
//! keep acknowledging writes that the next recovery cannot find. Before a durable write, the file
//! therefore checks that its path still leads to the same inode. This also covers the removal or
//! renaming of any directory above it, and a file system mounted over one.
//!
//! The check runs at most once per [`INTERVAL`], so other writes only pay for reading the clock,
//! and an idle log does no work. Writes submitted within that interval after the removal can still
//! be acknowledged.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::platform::{self, Identity};
use crate::{Error, Result};

/// How long a successful check stays valid.
const INTERVAL: Duration = Duration::from_millis(100);

/// The periodic check of one open file.
#[derive(Debug)]
pub(super) struct PathCheck {
    path: PathBuf,
    identity: Identity,
    opened: Instant,
    /// When the next check is due, in milliseconds since `opened`.
    due: AtomicU64,
}

impl PathCheck {
    pub(super) fn new(path: &Path, identity: Identity) -> Self {
        Self { path: path.to_path_buf(), identity, opened: Instant::now(), due: AtomicU64::new(0) }
    }

    /// Fails with [`Error::Vanished`] if a check is due and the path no longer leads to the file.
    pub(super) fn verify(&self) -> Result<()> {
        let now = self.opened.elapsed();
        if millis(now) < self.due.load(Ordering::Relaxed) {
            return Ok(());
        }
        let has_vanished = match platform::identity_at(&self.path) {
            Ok(found) => found != self.identity,
            // Other errors, such as a denied permission, do not show that the file is gone.
            Err(error) => matches!(
                error.kind(),
                ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::StaleNetworkFileHandle
            ),
        };
        if has_vanished {
            return Err(Error::Vanished { path: self.path.clone() });
        }
        self.due.store(millis(now + INTERVAL), Ordering::Relaxed);
        Ok(())
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
