//! Orders writes, validates transactions and appends to the WAL.
//!
//! A transaction is validated *before* it is appended, and the WAL gets only its writes, as an
//! ordinary batch. Replay therefore makes no decisions and always reaches the same state.
//!
//! A transaction is valid if no write between its snapshot and its own place in the log changed
//! anything that it read. It then behaves as if it had run entirely at that place, so the order of
//! the log is a serial order. To keep other writes out between validation and the append, the
//! transaction holds the `order` lock exclusively, while plain writes share it. Waiting for the
//! disk happens after the lock is released, so concurrent transactions share an fsync.
//!
//! Lock order: `order`, the WAL's lock, `history`.

use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use strandline_engine::{self as engine, Index, KeyspaceId, View, Worked};

use super::history::{Footprint, History, ReadSet};
use crate::{Durability, Error, Position, Result};

/// A batch that is ready to be committed.
pub(crate) struct Write {
    pub(super) batch: engine::Batch,
    pub durability: Durability,
    /// The reads to validate. It is empty for a plain batch.
    pub(super) reads: ReadSet,
}

/// The outcome of [`Writer::append`], to be passed to [`Writer::finish`].
pub(super) enum Appended {
    At(Index, Durability),
    /// Nothing was appended, because of the write at this index.
    Conflict(Index),
}

/// The only path by which the library writes to its engine.
pub(crate) struct Writer {
    engine: engine::Db,
    order: RwLock<()>,
    history: Mutex<History>,
    /// Whether the engine has background threads. Without them, writers do their work.
    has_threads: bool,
}

impl Writer {
    pub(super) fn new(engine: engine::Db, has_threads: bool) -> Self {
        Self { engine, order: RwLock::default(), history: Mutex::default(), has_threads }
    }

    pub(super) fn engine(&self) -> &engine::Db {
        &self.engine
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().expect("the history lock is not poisoned")
    }

    fn shared(&self) -> RwLockReadGuard<'_, ()> {
        self.order.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn exclusive(&self) -> RwLockWriteGuard<'_, ()> {
        self.order.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the snapshot of a new transaction, and keeps the history from there on.
    pub(super) fn begin_transaction(&self) -> View {
        let mut history = self.history();
        let view = self.engine.view();
        history.begin(view.index());
        view
    }

    pub(super) fn end_transaction(&self, snapshot: Index) {
        self.history().end(snapshot);
    }

    pub(crate) fn check_keyspace(&self, keyspace: KeyspaceId) -> Result<()> {
        if keyspace == KeyspaceId::DEFAULT || self.engine.has_keyspace(keyspace) {
            return Ok(());
        }
        let name = self.engine.keyspace_name(keyspace).unwrap_or_default();
        Err(Error::KeyspaceDropped { name })
    }

    /// Validates a write and appends it, without waiting for the disk.
    pub(super) fn append(&self, write: &Write) -> Result<Appended> {
        if write.batch.is_empty() {
            // A read-only transaction is serialized at its snapshot.
            return Ok(Appended::At(self.engine.applied(), Durability::Memory));
        }
        if write.reads.is_empty() {
            let _order = self.shared();
            return self.append_batch(write);
        }
        let _order = self.exclusive();
        let conflict = self.history().conflict(&write.reads);
        conflict.map_or_else(|| self.append_batch(write), |index| Ok(Appended::Conflict(index)))
    }

    /// Appends the batch of `write`. The caller holds `order`.
    fn append_batch(&self, write: &Write) -> Result<Appended> {
        write.batch.ops().try_for_each(|op| self.check_keyspace(op.keyspace))?;
        self.append_entry(write.batch.as_entry(), Footprint::of(&write.batch), write.durability)
    }

    /// Appends an entry and records it in the history. The caller holds `order`.
    fn append_entry(
        &self,
        entry: &[u8],
        footprint: Footprint,
        durability: Durability,
    ) -> Result<Appended> {
        // This runs under the WAL's lock, which keeps the history in log order.
        let record = |index| self.history().record(index, footprint, self.engine.applied());
        Ok(Appended::At(self.engine.append_then(&[entry], durability, record)?, durability))
    }

    /// Waits until an appended write is visible and as durable as requested.
    pub(super) fn finish(&self, appended: Appended) -> Result<Position> {
        match appended {
            Appended::At(index, Durability::Disk) => self.engine.wait(index)?,
            Appended::At(index, Durability::Memory) => self.wait_until_visible(index)?,
            Appended::Conflict(index) => {
                // Until the other write is visible, a retry would fail in the same way.
                self.wait_until_visible(index)?;
                return Err(Error::Conflict);
            }
        }
        // A failure of background work does not affect this write.
        while !self.has_threads && matches!(self.engine.work(), Ok(Worked::Done)) {}
        let (Appended::At(index, _) | Appended::Conflict(index)) = appended;
        Ok(Position(index.0))
    }

    fn wait_until_visible(&self, index: Index) -> Result<()> {
        if self.engine.applied() < index {
            self.engine.wait(index)?;
        }
        Ok(())
    }

    /// Commits `write` if `key` has the value `expected`, and returns whether it did.
    pub(crate) fn write_if(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        expected: Option<&[u8]>,
        write: &Write,
    ) -> Result<bool> {
        let order = self.exclusive();
        self.check_keyspace(keyspace)?;
        let mut reads = ReadSet::new(self.engine.applied());
        reads.add_key(keyspace, key);
        let pending = self.history().conflict(&reads);
        if let Some(index) = pending {
            // Keep the lock while waiting. Retrying without it could starve on a busy key.
            self.wait_until_visible(index)?;
        }
        if self.engine.get(keyspace, key)?.as_deref() != expected {
            return Ok(false);
        }
        let appended = self.append_batch(write)?;
        drop(order);
        self.finish(appended).map(|_| true)
    }

    pub(crate) fn create_keyspace(&self, name: &str) -> Result<KeyspaceId> {
        if let Some(keyspace) = self.engine.keyspace(name) {
            return Ok(keyspace);
        }
        // The lock keeps a racing creation from appearing twice in the change feed.
        let _order = self.exclusive();
        Ok(self.engine.create_keyspace(name)?)
    }

    pub(crate) fn drop_keyspace(&self, keyspace: KeyspaceId) -> Result<()> {
        // Keep the lock until the drop is applied. A write that was appended after it would be
        // acknowledged and then ignored.
        let _order = self.exclusive();
        self.check_keyspace(keyspace)?;
        let footprint = Footprint::of_keyspace(keyspace);
        let entry = engine::keyspace_drop_entry(keyspace);
        self.finish(self.append_entry(&entry, footprint, Durability::Disk)?).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use strandline_wal::disk::SimulatedDisk;

    use super::*;

    #[test]
    fn pending_transactions_are_validated_against_each_other_and_share_one_fsync() {
        let options = engine::DbOptions { background: false, ..Default::default() };
        let engine = engine::Db::open_on_disk(SimulatedDisk::new(1), "/db".as_ref(), options);
        let writer = Writer::new(engine.unwrap(), true);
        let appended = [b"a", b"b", b"c", b"a"].map(|key| {
            let mut reads = ReadSet::new(writer.begin_transaction().index());
            reads.add_key(KeyspaceId::DEFAULT, key);
            let mut batch = engine::Batch::new();
            batch.put(KeyspaceId::DEFAULT, key, b"").unwrap();
            writer.append(&Write { batch, durability: Durability::Disk, reads }).unwrap()
        });
        assert_eq!(writer.engine.durable(), Index(0));
        let [first, _, _, last] = appended;
        writer.finish(first).unwrap();
        assert_eq!(writer.engine.durable(), Index(3));
        assert!(matches!(writer.finish(last), Err(Error::Conflict)));
    }
}
