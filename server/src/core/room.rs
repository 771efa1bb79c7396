//! The disk space that relocations and slot moves may use on this node.

use std::time::Duration;

use strandline_engine::{Db, Range, Result};
use strandline_redis::encoding::{DATA, ELEMENTS};

use super::Core;
use crate::sync::lock;

/// The reserve of an empty store.
const RESERVE_MIN: u64 = 1 << 20;
/// This fraction of the reserve's size is left for the writes of clients.
const CLIENT_DIVISOR: u64 = 8;
/// The pause after room has been made. More flushes would only add tiny tables.
const PAUSE: Duration = Duration::from_millis(200);
/// A store is compacted to make room if that frees at least this fraction of it.
const OBSOLETE_DIVISOR: u64 = 100;

impl Core {
    /// Returns the bytes that can be written before the writes of clients come close to being
    /// refused, or `None` if no limit is known. See `docs/internals/disk-reserve.md`.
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
        if left.is_none() {
            self.make_room();
        }
        left
    }

    /// Frees space on a thread of its own, unless that is under way or has just been done.
    fn make_room(&self) {
        let mut last = lock(&self.room_maker);
        if last.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return;
        }

        let stores = self.stores();
        let spawned = std::thread::Builder::new().name("make-room".into()).spawn(move || {
            for store in stores {
                if let Err(error) = reclaim(store.db()) {
                    tracing::debug!(%error, group = %store.id(), "cannot make room for a move");
                }
            }
            std::thread::sleep(PAUSE);
        });
        *last = spawned.ok();
    }
}

/// Frees the space of the log and of the rows that have moved away. The engine by itself tolerates
/// more garbage than a nearly full disk has room for.
fn reclaim(db: &Db) -> Result<()> {
    db.flush()?;

    let engine = db.stats().0;
    let tables: u64 = engine.levels.iter().map(|level| level.bytes).sum();
    if engine.obsolete_bytes > tables / OBSOLETE_DIVISOR {
        for keyspace in [DATA, ELEMENTS] {
            db.compact_range(keyspace, &Range::all())?;
        }
    }
    Ok(())
}
