//! Atomic batches.
//!
//! A batch encodes the program's writes as operations on the engine's rows. Transactions,
//! ingestions and single writes all collect their writes in one.
//!
//! A put is normally one row. With a time to live it is two: the *data row* with the deadline and
//! the value, and an *index row*, by which the background job finds the key when it is due. See
//! `keys::layout`.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use strandline_engine as engine;
use strandline_engine::{KeyspaceId, Op, OpKind};

use super::closure;
use super::fields::FieldCheck;
use crate::commit::binding::Bindings;
use crate::commit::{Action, Write};
use crate::keys::layout::{Deadline, index_key};
use crate::keys::overlay::Layered;
use crate::keys::range::{Bounds, check_unclipped};
use crate::store::Store;
use crate::{
    AsKey, AsPrefix, AsValue, Durability, Error, KeyRange, Keyspace, Position, Result, ValueType,
};

/// One write of a program, with its key and value encoded.
pub(super) enum Edit<'a> {
    Put(Cow<'a, [u8]>, &'a [u8], Option<Deadline>),
    Delete(Cow<'a, [u8]>),
    DeleteRange(Bounds),
}

/// Puts, deletes and range deletions in any keyspaces that take effect atomically, also across a
/// crash. The last operation on a key wins. Create one with [`Db::batch`](crate::Db::batch).
///
/// A batch holds at most 128 MiB, counting keys, values and 13 bytes for each operation.
#[must_use = "a batch does nothing until it is committed"]
pub struct Batch {
    store: Arc<Store>,
    ops: engine::Batch,
    bindings: Bindings,
    /// The expiring keyspaces in which it deletes keys, and so may leave their index rows behind.
    orphans_in: Vec<KeyspaceId>,
    /// Whether the time of an index row depends on its key, so that keys with the same time to live
    /// do not all become due at once. Without that, their index rows sort like the keys.
    spreads_index: bool,
    fields: FieldCheck,
    durability: Durability,
}

impl std::fmt::Debug for Batch {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Batch").field("len", &self.len()).finish_non_exhaustive()
    }
}

impl Batch {
    pub(crate) fn new(store: Arc<Store>) -> Self {
        Self {
            durability: store.durability(),
            store,
            ops: engine::Batch::new(),
            bindings: Bindings::default(),
            orphans_in: Vec::new(),
            spreads_index: true,
            fields: FieldCheck::default(),
        }
    }

    /// Returns a batch in which sorted keys with the same time to live have sorted index rows.
    pub(crate) fn for_ingestion(store: Arc<Store>) -> Self {
        Self { spreads_index: false, fields: FieldCheck::for_ingestion(), ..Self::new(store) }
    }

    pub(super) fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Adds the operations on rows that make up `edit`, and calls `then` with each. After an
    /// error, it has done neither.
    pub(super) fn add<K, V>(
        &mut self,
        keyspace: &Keyspace<K, V>,
        edit: Edit<'_>,
        mut then: impl FnMut(&Op<'_>),
    ) -> Result<()> {
        let layout = keyspace.layout();
        let binding = keyspace.binding();
        let keyspace = keyspace.id_in(&self.store)?;
        if let Some(binding) = binding {
            self.bindings.insert(binding);
        }
        if layout.expires()
            && !matches!(edit, Edit::Put(..))
            && self.orphans_in.last() != Some(&keyspace)
        {
            self.orphans_in.push(keyspace);
        }

        let ops = &mut self.ops;
        let mut push = |rows: &[(&[u8], OpKind<'_>)]| -> Result<()> {
            let len = ops.len();
            let size = ops.encoded().len();
            let added = || rows.iter().map(|&(key, kind)| Op { keyspace, key, kind });

            // A put must add both of its rows or neither. A new index row could overwrite that of
            // the key's current deadline, and without the new data row the key would never be
            // purged.
            for op in added() {
                ops.push(op).inspect_err(|_| ops.truncate(len, size))?;
            }
            for op in added() {
                then(&op);
            }
            Ok(())
        };

        match edit {
            Edit::Put(key, value, deadline) if layout.expires() => {
                let deadline = deadline.unwrap_or(Deadline::NEVER);
                layout.check_lengths(&key, value, deadline)?;

                let row = [&deadline.encode(), value].concat();
                if deadline == Deadline::NEVER {
                    return push(&[(&layout.row_key(key)[..], OpKind::Put(&row))]);
                }

                let seed = if self.spreads_index { &key[..] } else { &[] };
                let index_row = index_key(deadline.index_time(seed, self.store.now_ms()), &key);
                push(&[
                    (&index_row[..], OpKind::Put(&deadline.encode())),
                    (&layout.row_key(key)[..], OpKind::Put(&row)),
                ])
            }
            Edit::Put(key, value, None) => push(&[(&key[..], OpKind::Put(value))]),
            Edit::Put(..) => Err(Error::InvalidArgument(format!(
                "the keys of keyspace {:?} cannot expire; create it with `expiring_keyspace`",
                layout.name()
            ))),
            Edit::Delete(key) => push(&[(&layout.row_key(key)[..], OpKind::Delete)]),
            Edit::DeleteRange(bounds) if bounds.is_empty() => Ok(()),
            Edit::DeleteRange(bounds) => {
                let Bounds { start, end } = layout.rows_to_delete(bounds);
                push(&[(&start[..], OpKind::DeleteRange { end: end.as_deref() })])
            }
        }
    }

    /// Sets `key` to `value`.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] if a [limit](crate#limits) would be exceeded, a typed value could
    /// not be read back, or the keyspace belongs to another store. [`Error::UnknownField`] if a
    /// stored field could be erased. The call then has no effect.
    pub fn put<K, V: ValueType>(
        &mut self,
        keyspace: &Keyspace<K, V>,
        key: impl AsKey<K>,
        value: impl AsValue<V>,
    ) -> Result<()> {
        self.write(keyspace, Edit::Put(key.to_key()?, &value.to_value()?, None))
    }

    /// Sets `key` to `value` until `ttl` has passed, counted from this call. See
    /// [`Keyspace::put_with_ttl`].
    ///
    /// # Errors
    ///
    /// The same as [`put`](Batch::put).
    pub fn put_with_ttl<K, V: ValueType>(
        &mut self,
        keyspace: &Keyspace<K, V>,
        key: impl AsKey<K>,
        value: impl AsValue<V>,
        ttl: Duration,
    ) -> Result<()> {
        let deadline = self.store.deadline(ttl, || self.store.now_ms())?;
        self.put_until(keyspace, key, value, deadline)
    }

    pub(crate) fn put_until<K, V: ValueType>(
        &mut self,
        keyspace: &Keyspace<K, V>,
        key: impl AsKey<K>,
        value: impl AsValue<V>,
        deadline: Deadline,
    ) -> Result<()> {
        self.write(keyspace, Edit::Put(key.to_key()?, &value.to_value()?, Some(deadline)))
    }

    /// Makes sure that the keyspace's schema has the fields of a value that is put. See
    /// [`FieldCheck::check`] for the rest.
    pub(super) fn check_fields<K, V>(
        &mut self,
        snapshot: Option<&Layered>,
        keyspace: &Keyspace<K, V>,
        edit: &Edit<'_>,
    ) -> Result<bool> {
        if let Edit::Put(key, ..) | Edit::Delete(key) = edit {
            check_unclipped(key)?;
        }
        if let (Edit::Put(..), Some(types)) = (edit, keyspace.unrecorded()) {
            types.record(&self.store, keyspace.id_in(&self.store)?, keyspace.name())?;
        }
        self.fields.check(&self.store, snapshot, keyspace, edit)
    }

    fn write<K, V>(&mut self, keyspace: &Keyspace<K, V>, edit: Edit<'_>) -> Result<()> {
        self.check_fields(None, keyspace, &edit)?;
        self.add(keyspace, edit, |_| ())
    }

    /// Deletes `key`.
    ///
    /// # Errors
    ///
    /// The same as [`put`](Batch::put).
    pub fn delete<K, V>(&mut self, keyspace: &Keyspace<K, V>, key: impl AsKey<K>) -> Result<()> {
        self.write(keyspace, Edit::Delete(key.to_key()?))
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
    /// assert_eq!(db.iter().try_count()?, 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// The same as [`put`](Batch::put).
    pub fn delete_range<K, V>(
        &mut self,
        keyspace: &Keyspace<K, V>,
        range: impl KeyRange<K>,
    ) -> Result<()> {
        self.write(keyspace, Edit::DeleteRange(keyspace.bounds_to_delete(&range)?))
    }

    /// Deletes all keys that start with `prefix`, like [`delete_range`](Batch::delete_range).
    ///
    /// # Errors
    ///
    /// The same as [`put`](Batch::put).
    pub fn delete_prefix<K, V>(
        &mut self,
        keyspace: &Keyspace<K, V>,
        prefix: impl AsPrefix<K>,
    ) -> Result<()> {
        let prefix = prefix.to_prefix()?;
        check_unclipped(&prefix)?;
        self.write(keyspace, Edit::DeleteRange(Bounds::of_prefix(&prefix)))
    }

    /// Returns the number of operations. A put with a time to live counts as two.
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
        closure::check_outside(&self.store)?;
        let (store, write) = self.into_parts();
        store.commit(write)
    }

    /// Like [`commit`](Batch::commit), but does not block. It works on any async runtime, and
    /// concurrent writes share one fsync. In a local store, a batch of up to about 64 KiB at
    /// [`Durability::Memory`] is written by the first poll, unless it has to wait for a sync, for
    /// backpressure or for another write. A loop of such writes therefore rarely yields.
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
        closure::check_outside(&self.store)?;
        let (store, write) = self.into_parts();
        store.commit_async(write).await
    }

    /// Returns the encoded length, in bytes.
    pub(crate) fn size(&self) -> usize {
        self.ops.encoded().len()
    }

    /// Removes the operations, and returns them with the expiring keyspaces in which they delete.
    pub(crate) fn take(&mut self) -> (engine::Batch, Vec<KeyspaceId>) {
        (std::mem::take(&mut self.ops), std::mem::take(&mut self.orphans_in))
    }

    /// Takes back the memory of the operations that were just [taken](Self::take).
    pub(crate) fn reuse(&mut self, mut ops: engine::Batch) {
        assert!(self.ops.is_empty(), "no operation is dropped");
        ops.clear();
        self.ops = ops;
    }

    /// Returns the bindings of all handles that were used, also before a [`take`](Self::take).
    pub(crate) fn bindings(&self) -> &Bindings {
        &self.bindings
    }

    /// Returns to an earlier [`len`](Self::len) and [`size`](Self::size).
    pub(super) fn truncate(&mut self, len: usize, size: usize) {
        assert!(len <= self.len() && size <= self.size(), "a batch returns only to its past");
        self.ops.truncate(len, size);
    }

    pub(crate) fn into_write(self) -> Write {
        self.into_parts().1
    }

    /// Cloning the store's handle instead would write to a counter that all threads share.
    fn into_parts(self) -> (Arc<Store>, Write) {
        let Self { store, ops, bindings, orphans_in, durability, .. } = self;
        (store, Write { durability, bindings, orphans_in, ..Write::durable(Action::Batch(ops)) })
    }
}
