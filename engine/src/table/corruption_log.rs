//! Records the corruption that readers find, so that a replica can repair its state.
//!
//! A reader gets the error directly, but the replica must also learn of it, whichever thread it
//! occurred on. The first error of each table is kept, for a few tables; one is enough to trigger a
//! repair.
//!
//! Tables add their errors here, and `Tree::corruption` looks for one whose table is still in use.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use strandline_wal::Error;

use super::TableId;

/// The maximum number of tables recorded, including obsolete tables that views still read.
const TABLES_MAX: usize = 16;

/// The first corruption found in each of a few tables.
#[derive(Debug, Default)]
pub(crate) struct CorruptionLog {
    /// Whether anything is recorded. A replica checks this at every step, so it avoids the lock.
    is_any: AtomicBool,
    found: Mutex<Vec<(TableId, Error)>>,
}

impl CorruptionLog {
    /// Records an error from reading table `id`.
    pub(super) fn note(&self, id: TableId, error: &crate::Error) {
        let crate::Error::Wal(error) = error else { return };
        let mut found = self.found.lock().unwrap_or_else(PoisonError::into_inner);
        if found.iter().any(|(known, _)| *known == id) {
            return;
        }
        if found.len() == TABLES_MAX {
            found.remove(0);
        }
        found.push((id, error.duplicate()));
        self.is_any.store(true, Ordering::Release);
    }

    /// Returns the first corruption in a table for which `counts` returns true.
    pub(crate) fn find(&self, counts: impl Fn(TableId) -> bool) -> Option<Error> {
        if !self.is_any.load(Ordering::Acquire) {
            return None;
        }
        let found = self.found.lock().unwrap_or_else(PoisonError::into_inner);
        found.iter().find(|(id, _)| counts(*id)).map(|(_, error)| error.duplicate())
    }
}
