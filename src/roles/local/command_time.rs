//! Keeps the time of a local store's commands from running backwards after a restart.
//!
//! The first command of each millisecond that writes anything also writes its time, to an internal
//! row. The row thus survives whenever a later command does, also in a backup or a checkpoint.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use strandline_engine::{Batch, Engine};

use crate::Result;
use crate::commit::{Action, INTERNAL_KEYSPACE, Write};

/// The key of the row. Its value is the time in milliseconds since the Unix epoch (8).
const KEY: &[u8] = b"c";

#[derive(Default)]
pub(super) struct CommandTime {
    /// A time that the log has, or 0.
    saved_ms: AtomicU64,
}

/// Returns the saved time. The store must open even if the row's table is corrupt.
pub(super) fn load(engine: &Engine) -> Option<u64> {
    let row = engine.get(engine.keyspace(INTERNAL_KEYSPACE)?, KEY).ok()??;
    row.first_chunk().copied().map(u64::from_le_bytes)
}

impl CommandTime {
    /// Adds the row to the writes of a command, if that is needed. Returns whether it has.
    pub(super) fn stamp(&self, engine: &Engine, write: &mut Write, now_ms: u64) -> Result<bool> {
        // A full disk refuses puts, but a command must still be able to delete data.
        let is_full = || engine.reserve().is_some_and(|reserve| reserve.is_full_without_waiting());
        if now_ms == self.saved_ms.load(Ordering::Relaxed) || is_full() {
            return Ok(false);
        }

        let (Some(internal), Action::Batch(batch)) =
            (engine.keyspace(INTERNAL_KEYSPACE), &mut write.action)
        else {
            return Ok(false);
        };
        batch.put(internal, KEY, &now_ms.to_le_bytes())?;
        Ok(true)
    }

    pub(super) fn note_saved(&self, time_ms: u64) {
        self.saved_ms.store(time_ms, Ordering::Relaxed);
    }

    /// Returns the write that removes the row, unless there cannot be one.
    pub(super) fn removal(&self, engine: &Engine) -> Result<Option<Arc<Write>>> {
        self.note_saved(0);
        let Some(internal) = engine.keyspace(INTERNAL_KEYSPACE) else { return Ok(None) };
        let mut batch = Batch::new();
        batch.delete(internal, KEY)?;
        Ok(Some(Arc::new(Write::durable(Action::Batch(batch)))))
    }
}

#[cfg(all(test, feature = "typed"))]
mod tests {
    use std::time::{Duration, SystemTime};

    use crate::{Db, Error, Machine, Result, Transaction};

    struct Stamp(Db);

    impl Machine for Stamp {
        type Command = ();
        type Reply = SystemTime;
        type Error = Error;

        fn apply(&self, tx: &mut Transaction, (): ()) -> Result<SystemTime> {
            tx.put(&self.0, "key", "").map(|()| tx.now())
        }
    }

    #[test]
    fn the_time_of_commands_survives_a_restart_until_it_is_reset() {
        let dir = tempfile::tempdir().unwrap();
        let is_ahead = |db: Db| {
            let time = db.register(Stamp(db.clone())).unwrap().execute(&()).unwrap();
            db.close().unwrap();
            time > SystemTime::now() + Duration::from_secs(3600)
        };

        let db = Db::open(&dir).unwrap();
        db.store().writer().unwrap().raise_time_floor(db.store().now_ms() + 1_000_000_000);
        assert!(is_ahead(db));
        assert!(is_ahead(Db::open(&dir).unwrap()));

        Db::open(&dir).unwrap().reset_time().unwrap();
        assert!(!is_ahead(Db::open(&dir).unwrap()));
    }
}
