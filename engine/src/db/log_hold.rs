//! Lets a slow reader of the WAL, such as a log archive, delay its trimming.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use strandline_wal::{Space, Wal};

use crate::{Db, Index};

/// Holds are ignored while the WAL is larger than this, so that a stuck reader cannot fill the
/// disk.
const HELD_BYTES_MAX: u64 = 4 << 30;

/// Keeps the WAL from an index on until it is dropped. See [`Db::hold_log`].
#[derive(Debug)]
pub struct LogHold(Arc<AtomicU64>);

impl LogHold {
    /// Keeps the entries from `first` on, as far as the WAL still has them.
    pub fn set(&self, first: Index) {
        self.0.store(first.0, Ordering::Release);
    }
}

/// The holds of one store.
#[derive(Default)]
pub(crate) struct LogHolds(Mutex<Holds>);

#[derive(Default)]
struct Holds {
    /// A hold has been dropped if this is the only reference to it.
    all: Vec<Arc<AtomicU64>>,
    /// The position of the hold that was dropped last.
    dropped: Option<u64>,
}

impl LogHolds {
    /// Locks the holds, and removes those that have been dropped.
    fn lock(&self) -> MutexGuard<'_, Holds> {
        let mut holds = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let dropped = holds.all.extract_if(.., |hold| Arc::strong_count(hold) == 1);
        let first = dropped.map(|hold| hold.load(Ordering::Acquire)).min();
        holds.dropped = first.or(holds.dropped);
        holds
    }

    /// Lowers `last` for a store that is closing. Its readers have just been stopped, and will
    /// continue after the next opening.
    pub(crate) fn limit_at_close(&self, last: Index) -> Index {
        self.lock().dropped.map_or(last, |first| last.min(Index(first.saturating_sub(1))))
    }

    /// Lowers `last`, the last entry to be trimmed, so that the held entries are kept.
    pub(crate) fn limit(&self, last: Index, wal: &Wal) -> Index {
        let holds = self.lock();
        let held = holds.all.iter().map(|hold| hold.load(Ordering::Acquire));
        let Some(first) = held.min().filter(|first| *first <= last.0) else { return last };
        drop(holds);

        let log = wal.stats();
        if log.space == Space::Full || log.live_bytes > HELD_BYTES_MAX {
            return last;
        }
        Index(first.saturating_sub(1))
    }
}

impl Db {
    /// Keeps the WAL from `first` on, in a standalone store or a replica. Writes take priority: the
    /// WAL is trimmed anyway when the disk is full or the WAL exceeds 4 GiB.
    pub fn hold_log(&self, first: Index) -> LogHold {
        let hold = Arc::new(AtomicU64::new(first.0));
        self.inner.background.holds.lock().all.push(Arc::clone(&hold));
        LogHold(hold)
    }
}
