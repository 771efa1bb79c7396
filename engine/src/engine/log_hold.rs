//! Lets a slow reader of the WAL, such as a log archive, delay its trimming.
//!
//! A *hold* is the last index that a reader has seen, like a replication slot in PostgreSQL. The WAL
//! is trimmed only before the oldest hold. The reader needs only the later entries, but can
//! recognize the log by that one after a restart. An erasure trims it too, because an idle store
//! could otherwise never remove its last segment.
//!
//! Writes take priority, so holds are ignored while the disk is full, and the oldest is released
//! when the WAL grows too large.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use strandline_wal::{Lsn, Space, Wal};

use crate::{Engine, Error, Index, Result, Tree};

/// The most WAL that is kept for a reader, however large the disk is.
const HELD_BYTES_MAX: u64 = 4 << 30;

/// The position of a hold that keeps nothing.
const RELEASED: u64 = u64::MAX;

/// Keeps the WAL from an index on until it is dropped. See [`Engine::hold_log`].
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
    /// The same for the holds of [`Engine::hold_log_for_feed`].
    of_feeds: Vec<Arc<AtomicU64>>,
    /// The position of the hold that was dropped last.
    dropped: Option<u64>,
    /// Whether an erasure is trimming the WAL.
    is_erasing: bool,
}

impl Holds {
    fn iter(&self) -> impl Iterator<Item = &Arc<AtomicU64>> {
        self.all.iter().chain(&self.of_feeds)
    }
}

impl LogHolds {
    /// Locks the holds, and removes those that have been dropped.
    fn lock(&self) -> MutexGuard<'_, Holds> {
        let mut holds = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let dropped = holds.all.extract_if(.., |hold| Arc::strong_count(hold) == 1);
        let first = dropped.map(|hold| hold.load(Ordering::Acquire)).min();
        holds.dropped = first.or(holds.dropped);
        holds.of_feeds.retain(|hold| Arc::strong_count(hold) > 1);
        holds
    }

    /// Lowers `last`, the last entry to be trimmed, for a store that is closing. Its readers have
    /// just dropped their holds, but will need the same entries after the next opening.
    pub(crate) fn limit_at_close(&self, last: Index) -> Index {
        self.lock().dropped.map_or(last, |first| last.min(Index(first.saturating_sub(1))))
    }

    /// Lowers `last`, the last entry to be trimmed, so that the held entries are kept.
    pub(crate) fn limit(&self, last: Index, wal: &Wal, tree: &Tree) -> Index {
        let mut first = self.oldest();
        if first > last.0 {
            return last;
        }

        let log = wal.stats();
        if log.space == Space::Full {
            return last;
        }
        if log.live_bytes > HELD_BYTES_MAX.min(reader_share(tree)) {
            // Only the oldest hold is released. It is released completely, because its reader has
            // no use for later entries after a gap.
            for hold in self.lock().iter() {
                let _ = hold.compare_exchange(first, RELEASED, Ordering::AcqRel, Ordering::Acquire);
            }
            first = self.oldest();
        }
        last.min(Index(if self.lock().is_erasing { first } else { first.saturating_sub(1) }))
    }

    pub(crate) fn set_erasing(&self, is_erasing: bool) {
        self.lock().is_erasing = is_erasing;
    }

    fn oldest(&self) -> u64 {
        self.lock().iter().map(|hold| hold.load(Ordering::Acquire)).min().unwrap_or(RELEASED)
    }
}

fn reader_share(tree: &Tree) -> u64 {
    // On a volume of unknown size, the share is unlimited.
    let reserve = tree.reserve().filter(|reserve| reserve.spare() != u64::MAX);
    reserve.map_or(u64::MAX, |reserve| reserve.log_share())
}

impl Engine {
    /// Keeps the WAL from `first` on, in a standalone store or a replica. Writes take priority: the
    /// WAL is trimmed anyway when the disk is full. When the WAL exceeds 4 GiB or the
    /// [reader's share](Engine::reader_share), the oldest hold keeps nothing until it is set again.
    /// An [erasure](Engine::begin_erasure) keeps only the entries after `first`.
    pub fn hold_log(&self, first: Index) -> LogHold {
        let hold = Arc::new(AtomicU64::new(first.0));
        self.inner.background.holds.lock().all.push(Arc::clone(&hold));
        LogHold(hold)
    }

    /// Like [`hold_log`](Engine::hold_log), for a reader that does not return after a restart, and
    /// does not need ingested data to pass through the WAL. [`is_log_held`](Engine::is_log_held)
    /// does not count it.
    pub fn hold_log_for_feed(&self, first: Index) -> LogHold {
        let hold = Arc::new(AtomicU64::new(first.0));
        self.inner.background.holds.lock().of_feeds.push(Arc::clone(&hold));
        LogHold(hold)
    }

    /// Copies the entries after `after` out of the WAL, up to `last` and to about `len_max` bytes.
    /// They must be committed. The entries before a problem are returned without an error.
    ///
    /// # Errors
    ///
    /// [`OutOfRange`](strandline_wal::Error::OutOfRange) if the first was trimmed, or corruption.
    pub fn read_log(&self, after: Index, last: Index, len_max: usize) -> Result<Vec<Vec<u8>>> {
        // Each call creates a new reader. An older reader could have buffered uncommitted records,
        // which a new leader may have replaced since.
        let mut reader = self.log().reader(Lsn(after.0 + 1));
        let mut entries = Vec::new();
        let mut len = 0;
        while reader.next_lsn().0 <= last.0 && len < len_max {
            let records = match reader.next_records() {
                Ok(Some(records)) => records,
                Ok(None) => break,
                Err(_) if !entries.is_empty() => break,
                Err(error) => return Err(error.into()),
            };
            for record in records.iter() {
                let (lsn, record) = record.map_err(|error| Error::Malformed {
                    what: "log entry",
                    offset: 0,
                    reason: error.to_string(),
                })?;
                if lsn.0 <= last.0 {
                    debug_assert_eq!(lsn.0, after.0 + 1 + entries.len() as u64, "none is skipped");
                    len += record.payload.len();
                    entries.push(record.payload.to_vec());
                }
            }
        }
        Ok(entries)
    }

    /// Returns how many of the latest entries the WAL
    /// [retains](crate::EngineOptions::retained_entries).
    pub fn retained_entries(&self) -> u64 {
        self.inner.background.retained_entries
    }

    /// Returns whether a reader [holds](Engine::hold_log) the WAL.
    pub fn is_log_held(&self) -> bool {
        !self.inner.background.holds.lock().all.is_empty()
    }

    /// Returns the bytes that this store may keep for a slow reader. It is the store's part of the
    /// space that is still free, or `u64::MAX` if that is unknown.
    pub fn reader_share(&self) -> u64 {
        reader_share(&self.inner.tree)
    }
}
