//! Optimistic transactions. The [`writer`](super::writer) explains why they are serializable.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use strandline_engine::{Index, KeyspaceId};

use super::Store;
use super::history::ReadSet;
use super::writer::Write;
use crate::read::range::Bounds;
use crate::{Batch, Durability, Iter, KeyRange, Keyspace, Position, Result, Snapshot, Value};

/// A serializable transaction across any keyspaces.
///
/// It reads a snapshot together with its own writes, and blocks nobody. [`commit`](Self::commit)
/// fails with [`Error::Conflict`](crate::Error::Conflict) if a key or range that it read has been
/// written since the snapshot, by a transaction or by a plain write. There are no lost updates,
/// phantoms or write skew. Dropping a transaction discards its writes.
///
/// - A scan counts as a read of its whole range, even if you stop early. Keep ranges narrow.
/// - A transaction that only reads or only writes never conflicts.
/// - A transaction also conflicts if it stays open while others write about 32 MiB of keys,
///   counting 128 bytes more for each commit. Values do not count.
///
/// Reads fail like those of a [`Snapshot`], and writes like those of a [`Batch`].
///
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let db = strandline::Db::open(&dir)?;
/// let mut tx = db.transaction();
/// if tx.prefix(&db, "room 7/").next().is_none() {
///     tx.put(&db, "room 7/ada", "booked")?;
/// }
/// db.put("room 7/bob", "booked")?;
/// assert!(matches!(tx.commit(), Err(strandline::Error::Conflict)));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[must_use = "a transaction does nothing until it is committed"]
pub struct Transaction {
    open: OpenSnapshot,
    reads: RefCell<ReadSet>,
    batch: Batch,
    /// The last write to each key in `batch`. `None` is a deletion.
    writes: BTreeMap<KeyspaceId, BTreeMap<Vec<u8>, Option<Value>>>,
}

/// A snapshot for which the writer keeps the history of later writes.
struct OpenSnapshot(Snapshot);

impl Drop for OpenSnapshot {
    fn drop(&mut self) {
        self.0.store().writer().end_transaction(Index(self.0.position().0));
    }
}

impl std::fmt::Debug for Transaction {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_tuple("Transaction").field(&self.open.0).field(&self.batch).finish()
    }
}

impl Transaction {
    pub(crate) fn new(store: &Arc<Store>) -> Self {
        let view = store.writer().begin_transaction();
        Self {
            reads: RefCell::new(ReadSet::new(view.index())),
            open: OpenSnapshot(Snapshot::new(Arc::clone(store), view)),
            batch: Batch::new(Arc::clone(store)),
            writes: BTreeMap::new(),
        }
    }

    fn id(&self, keyspace: &Keyspace) -> Result<KeyspaceId> {
        keyspace.id_in(self.open.0.store())
    }

    /// Returns the value of `key`, or `None` if the key does not exist.
    pub fn get(&self, keyspace: &Keyspace, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        let (id, key) = (self.id(keyspace)?, key.as_ref());
        if let Some(own) = self.writes.get(&id).and_then(|writes| writes.get(key)) {
            return Ok(own.clone());
        }
        self.reads.borrow_mut().add_key(id, key);
        self.open.0.get(keyspace, key)
    }

    /// Iterates over all pairs of a keyspace. See [`range`](Self::range).
    pub fn iter(&self, keyspace: &Keyspace) -> Iter {
        self.range(keyspace, ..)
    }

    /// Iterates over the pairs in `range`. The iterator includes the transaction's writes so far,
    /// but not those that it makes while iterating.
    pub fn range(&self, keyspace: &Keyspace, range: impl KeyRange) -> Iter {
        self.scan(keyspace, Bounds::of(&range))
    }

    /// Iterates over the pairs whose keys start with `prefix`. See [`range`](Self::range).
    pub fn prefix(&self, keyspace: &Keyspace, prefix: impl AsRef<[u8]>) -> Iter {
        self.scan(keyspace, Bounds::of_prefix(prefix.as_ref()))
    }

    fn scan(&self, keyspace: &Keyspace, bounds: Bounds) -> Iter {
        let stored = self.open.0.scan(keyspace, &bounds);
        // For a keyspace of another store, the iterator already holds the error.
        let Ok(id) = self.id(keyspace) else { return stored };
        let own = self.writes.get(&id).into_iter();
        let own = own.flat_map(|writes| writes.range::<Vec<u8>, _>(&bounds.start..));
        let own = own.take_while(|(key, _)| bounds.contains(key));
        let own = own.map(|(key, value)| (key.clone(), value.clone())).collect();
        self.reads.borrow_mut().add_range(id, bounds);
        stored.with_own_writes(own)
    }

    /// Sets `key` to `value`.
    pub fn put(
        &mut self,
        keyspace: &Keyspace,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<()> {
        let (key, value) = (key.as_ref(), value.as_ref());
        self.batch.put(keyspace, key, value)?;
        self.remember(keyspace, key, Some(value.to_vec().into()))
    }

    /// Deletes `key`.
    pub fn delete(&mut self, keyspace: &Keyspace, key: impl AsRef<[u8]>) -> Result<()> {
        self.batch.delete(keyspace, key.as_ref())?;
        self.remember(keyspace, key.as_ref(), None)
    }

    fn remember(&mut self, keyspace: &Keyspace, key: &[u8], value: Option<Value>) -> Result<()> {
        let id = self.id(keyspace)?;
        self.writes.entry(id).or_default().insert(key.to_vec(), value);
        Ok(())
    }

    /// Overrides the store's [durability](crate::Options::durability) for this transaction.
    pub fn set_durability(&mut self, durability: Durability) {
        self.batch.set_durability(durability);
    }

    /// Validates the reads, applies the writes atomically, and returns their position.
    ///
    /// # Errors
    ///
    /// [`Error::Conflict`](crate::Error::Conflict), after which nothing was written, and the errors
    /// of [`Batch::commit`].
    pub fn commit(self) -> Result<Position> {
        let (open, write) = self.into_write();
        open.0.store().commit(&write)
    }

    /// Like [`commit`](Self::commit), but does not block. See [`Batch::commit_async`].
    ///
    /// # Errors
    ///
    /// The same as [`commit`](Self::commit).
    pub async fn commit_async(self) -> Result<Position> {
        let (open, write) = self.into_write();
        open.0.store().commit_async(write).await
    }

    /// Returns the write, and the snapshot that must stay open until the write is validated.
    fn into_write(self) -> (OpenSnapshot, Write) {
        (self.open, Write { reads: self.reads.into_inner(), ..self.batch.into_write() })
    }
}
