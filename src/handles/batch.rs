//! Atomic batches.

use std::sync::Arc;

use strandline_engine as engine;
use strandline_engine::Op;

use crate::keys::range::Bounds;
use crate::store::Store;
use crate::write::{Action, Write};
use crate::{Durability, KeyRange, Keyspace, Position, Result};

/// Puts, deletes and range deletions in any keyspaces that take effect atomically, also across a
/// crash. The last operation on a key wins. Create one with [`Db::batch`](crate::Db::batch).
///
/// A batch holds at most 48 MiB, counting keys, values and 13 bytes for each operation.
#[must_use = "a batch does nothing until it is committed"]
pub struct Batch {
    store: Arc<Store>,
    ops: engine::Batch,
    durability: Durability,
}

impl std::fmt::Debug for Batch {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Batch").field("len", &self.len()).finish_non_exhaustive()
    }
}

impl Batch {
    pub(crate) fn new(store: Arc<Store>) -> Self {
        Self { durability: store.durability(), store, ops: engine::Batch::new() }
    }

    pub(super) fn store(&self) -> &Arc<Store> {
        &self.store
    }

    pub(super) fn push(&mut self, op: Op<'_>) -> Result<()> {
        Ok(self.ops.push(op)?)
    }

    /// Sets `key` to `value`.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`](crate::Error::InvalidArgument) if a [limit](crate#limits) would
    /// be exceeded, or the keyspace belongs to another store. The batch is then unchanged.
    pub fn put(
        &mut self,
        keyspace: &Keyspace,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<()> {
        Ok(self.ops.put(keyspace.id_in(&self.store)?, key.as_ref(), value.as_ref())?)
    }

    /// Deletes `key`.
    ///
    /// # Errors
    ///
    /// The same as [`put`](Batch::put).
    pub fn delete(&mut self, keyspace: &Keyspace, key: impl AsRef<[u8]>) -> Result<()> {
        Ok(self.ops.delete(keyspace.id_in(&self.store)?, key.as_ref())?)
    }

    /// Deletes all keys in `range`, including those that this batch has put so far. See
    /// [`Keyspace::delete_range`] for the cost.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let db = strandline::Db::open(&dir)?;
    /// db.put("index/old", "1")?;
    /// let mut batch = db.batch();
    /// batch.delete_range(&db, "index/".."index0")?;
    /// batch.put(&db, "index/new", "2")?;
    /// batch.commit()?;
    /// assert_eq!(db.iter().count(), 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// The same as [`put`](Batch::put).
    pub fn delete_range(&mut self, keyspace: &Keyspace, range: impl KeyRange) -> Result<()> {
        self.delete_bounds(keyspace, &Bounds::of(&range))
    }

    /// Deletes all keys that start with `prefix`, like [`delete_range`](Batch::delete_range).
    ///
    /// # Errors
    ///
    /// The same as [`put`](Batch::put).
    pub fn delete_prefix(&mut self, keyspace: &Keyspace, prefix: impl AsRef<[u8]>) -> Result<()> {
        self.delete_bounds(keyspace, &Bounds::of_prefix(prefix.as_ref()))
    }

    pub(crate) fn delete_bounds(&mut self, keyspace: &Keyspace, bounds: &Bounds) -> Result<()> {
        Ok(self.ops.delete_range(keyspace.id_in(&self.store)?, &bounds.to_range())?)
    }

    /// Returns the number of operations.
    pub fn len(&self) -> usize {
        self.ops.len()
    }

    /// Returns whether the batch has no operations.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// Overrides the store's [durability](crate::Options::durability) for this batch.
    pub fn set_durability(&mut self, durability: Durability) {
        self.durability = durability;
    }

    /// Applies the batch, waits until it has reached its durability, and returns its position. An
    /// empty batch writes nothing and returns the current position.
    ///
    /// # Errors
    ///
    /// Those of a write to a [`Keyspace`](Keyspace#errors).
    pub fn commit(self) -> Result<Position> {
        Ok(Arc::clone(&self.store).commit(self.into_write())?.position)
    }

    /// Like [`commit`](Batch::commit), but does not block. It works on any async runtime, and
    /// concurrent writes share one fsync.
    ///
    /// The batch is submitted when the future is first polled. Writes take effect in the order of
    /// their submission, and before any blocking write that starts later. It is safe to drop the
    /// future: the batch then takes effect in its place in that order, or not at all.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let db = strandline::Db::open(&dir)?;
    /// # futures_lite::future::block_on(async {
    /// let mut batch = db.batch();
    /// batch.put(&db, "key", "value")?;
    /// batch.commit_async().await
    /// # })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// The same as [`commit`](Batch::commit).
    pub async fn commit_async(self) -> Result<Position> {
        Ok(Arc::clone(&self.store).commit_async(self.into_write()).await?.position)
    }

    pub(crate) fn into_write(self) -> Write {
        Write { action: Action::Batch(self.ops), durability: self.durability, reads: None }
    }
}
