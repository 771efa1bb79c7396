//! The disk space that relocations and slot moves may use on this node.

use std::time::{Duration, Instant};

use super::Core;
use crate::sync::lock;

/// The reserve of an empty store.
const RESERVE_MIN: u64 = 1 << 20;
/// This fraction of the reserve's size is left for the writes of clients.
const CLIENT_DIVISOR: u64 = 4;
/// The least time between two flushes that make room. More would only add tiny tables.
const FLUSH_INTERVAL: Duration = Duration::from_millis(500);

impl Core {
    /// Returns the bytes that can be written before the writes of clients come close to being
    /// refused, or `None` if no limit is known. See `docs/decisions/0185-disk-space-reserve.md`.
    pub(crate) fn room_to_move(&self) -> Option<u64> {
        let stores = self.stores();
        let reserve = stores.iter().find_map(|store| store.db().reserve())?;
        if reserve.is_full() {
            return Some(0);
        }

        let engines: Vec<_> = stores.iter().map(|store| store.db().stats().0).collect();
        let stored: u64 = engines.iter().map(|engine| engine.stored_bytes()).sum();
        let unflushed: u64 = engines.iter().map(|one| one.active_bytes + one.sealed_bytes).sum();

        // A flush turns the memtables into tables before it releases their part of the reserve.
        let kept = reserve.working_space().min(RESERVE_MIN + stored + unflushed);
        let spare = Some(reserve.spare()).filter(|spare| *spare != u64::MAX)?;
        Some(spare.saturating_sub(kept + kept / CLIENT_DIVISOR + unflushed))
    }

    /// Returns the room that is left beyond `need` bytes. If there is none, it starts to make some.
    pub(crate) fn room_beyond(&self, need: u64) -> Option<u64> {
        let left = self.room_to_move().unwrap_or(u64::MAX).checked_sub(need);

        // Until a flush, neither the log nor the rows that have moved away free their space.
        let mut flushed = lock(&self.room_made);
        if left.is_none() && flushed.is_none_or(|time| time.elapsed() >= FLUSH_INTERVAL) {
            *flushed = Some(Instant::now());
            self.stores().iter().for_each(|store| store.db().request_room());
        }
        left
    }
}
