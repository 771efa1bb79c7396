//! The handle of a keyspace.

use std::sync::Arc;

use strandline_engine::KeyspaceId;

use crate::handles::retry::transact;
use crate::keys::range::Bounds;
use crate::store::Store;
use crate::{Batch, Error, Iter, KeyRange, Result, Value};

/// An ordered map from keys to values within a store. See [`Db::keyspace`](crate::Db::keyspace).
///
/// The handle is cheap to clone and can be shared between threads. Each write is atomic, and
/// returns when it has reached the store's [durability](crate::Options::durability).
///
/// # Errors
///
/// Reads fail with [`Error::Corruption`] if they need a corrupt file. Writes fail with
/// [`Error::InvalidArgument`] if a [limit](crate#limits) is exceeded, and with [`Error::ReadOnly`],
/// [`Error::DiskFull`] or [`Error::Storage`]. Both fail with [`Error::KeyspaceDropped`],
/// [`Error::Closed`] or [`Error::Forked`]. A replicated store adds [`Error::Unavailable`],
/// [`Error::Removed`], and [`Error::Unknown`] for writes.
#[derive(Clone)]
pub struct Keyspace {
    store: Arc<Store>,
    id: KeyspaceId,
    name: Arc<str>,
}

impl std::fmt::Debug for Keyspace {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_tuple("Keyspace").field(&self.name).finish()
    }
}

impl Keyspace {
    pub(crate) fn new(store: Arc<Store>, id: KeyspaceId, name: &str) -> Self {
        Self { store, id, name: name.into() }
    }

    pub(crate) fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Returns the keyspace's number, which is meaningful only in its own store.
    pub(crate) fn id_in(&self, store: &Arc<Store>) -> Result<KeyspaceId> {
        if !Arc::ptr_eq(&self.store, store) {
            let reason = format!("keyspace {:?} belongs to another store", self.name);
            return Err(Error::InvalidArgument(reason));
        }
        Ok(self.id)
    }

    fn check_exists(&self) -> Result<()> {
        self.store.check_keyspace(self.id)
    }

    /// Returns the name of the keyspace.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the value of `key`, or `None` if the key does not exist.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        match self.store.current()?.get(self.id, key.as_ref())? {
            None => self.check_exists().map(|()| None),
            value => Ok(value),
        }
    }

    /// Returns the value of each of `keys`, in the same order and as of one moment.
    ///
    /// Values that are not in memory are read from the disk at the same time, through io_uring
    /// where it is available. That is several times as fast as one [`get`](Keyspace::get) after
    /// another.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let db = strandline::Db::open(&dir)?;
    /// db.put("tide", "high")?;
    /// let values = db.multi_get(&["tide", "wind"])?;
    /// assert!(values[0].is_some() && values[1].is_none());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn multi_get(&self, keys: &[impl AsRef<[u8]>]) -> Result<Vec<Option<Value>>> {
        let view = self.store.view()?;
        self.check_exists()?;
        Ok(view.multi_get(self.id, keys)?)
    }

    /// Returns whether `key` exists.
    pub fn contains_key(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        Ok(self.get(key)?.is_some())
    }

    /// Iterates over all pairs in key order, as of this moment.
    pub fn iter(&self) -> Iter {
        self.range(..)
    }

    /// Iterates over the pairs in `range`, such as `"a".."n"` or `start..`, as of this moment.
    pub fn range(&self, range: impl KeyRange) -> Iter {
        self.scan(Bounds::of(&range))
    }

    /// Iterates over the pairs whose keys start with `prefix`, as of this moment.
    pub fn prefix(&self, prefix: impl AsRef<[u8]>) -> Iter {
        self.scan(Bounds::of_prefix(prefix.as_ref()))
    }

    fn scan(&self, bounds: Bounds) -> Iter {
        let source =
            self.store.view().and_then(|view| self.check_exists().map(|()| (view, self.id)));
        Iter::of_view(&self.store, source, bounds)
    }

    /// Sets `key` to `value`.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        self.batch_of(key.as_ref(), Some(value.as_ref()))?.commit().map(drop)
    }

    /// Deletes `key`. It is not an error if the key does not exist.
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Result<()> {
        self.batch_of(key.as_ref(), None)?.commit().map(drop)
    }

    /// Like [`put`](Keyspace::put), but does not block. See [`Batch::commit_async`].
    pub async fn put_async(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        let batch = self.batch_of(key.as_ref(), Some(value.as_ref()))?;
        batch.commit_async().await.map(drop)
    }

    /// Like [`delete`](Keyspace::delete), but does not block. See [`Batch::commit_async`].
    pub async fn delete_async(&self, key: impl AsRef<[u8]>) -> Result<()> {
        let batch = self.batch_of(key.as_ref(), None)?;
        batch.commit_async().await.map(drop)
    }

    fn batch_of(&self, key: &[u8], value: Option<&[u8]>) -> Result<Batch> {
        let mut batch = Batch::new(Arc::clone(&self.store));
        match value {
            Some(value) => batch.put(self, key, value)?,
            None => batch.delete(self, key)?,
        }
        Ok(batch)
    }

    /// Atomically sets `key` to `new` if its value is `expected`, and returns whether it did.
    /// `None` stands for a key that does not exist. This never fails with [`Error::Conflict`].
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let db = strandline::Db::open(&dir)?;
    /// assert!(db.compare_and_swap("lock", None, Some(b"ada"))?);
    /// assert!(!db.compare_and_swap("lock", None, Some(b"bob"))?);
    /// assert!(db.compare_and_swap("lock", Some(b"ada"), None)?);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn compare_and_swap(
        &self,
        key: impl AsRef<[u8]>,
        expected: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Result<bool> {
        self.store.writer()?.check_writable()?;
        self.check_exists()?;
        transact(&self.store, |tx| {
            if tx.get(self, &key)?.as_deref() != expected {
                return Ok(false);
            }
            match new {
                Some(new) => tx.put(self, &key, new)?,
                None => tx.delete(self, &key)?,
            }
            Ok(true)
        })
    }

    /// Atomically deletes all keys in `range`.
    ///
    /// The call writes one small log record, however many keys there are, and scans seek past the
    /// deleted keys. The space returns in the background. To combine the deletion with other
    /// writes, use [`Batch::delete_range`].
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let db = strandline::Db::open(&dir)?;
    /// db.put("log/2024-06", "old")?;
    /// db.put("log/2025-01", "new")?;
    /// db.delete_range("log/".."log/2025")?;
    /// assert_eq!(db.iter().count(), 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn delete_range(&self, range: impl KeyRange) -> Result<()> {
        self.delete_bounds(Bounds::of(&range))
    }

    /// Atomically deletes all keys that start with `prefix`, at the cost of
    /// [`delete_range`](Keyspace::delete_range).
    pub fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<()> {
        self.delete_bounds(Bounds::of_prefix(prefix.as_ref()))
    }

    fn delete_bounds(&self, bounds: Bounds) -> Result<()> {
        self.check_exists()?;
        let mut batch = Batch::new(Arc::clone(&self.store));
        batch.delete_bounds(self, &bounds)?;
        batch.commit().map(drop)
    }

    /// Rewrites the tables that hold `range`, to free the space of deleted and overwritten values
    /// now. It blocks until that is done, while other threads can read and write.
    ///
    /// Compaction also runs by itself, so most programs never call this. Data that an open
    /// snapshot, transaction or iterator can see is kept. In a replicated store, this compacts only
    /// this node's copy.
    pub fn compact_range(&self, range: impl KeyRange) -> Result<()> {
        self.store.writer()?.check_writable()?;
        self.check_exists()?;
        Ok(self.store.engine()?.compact_range(self.id, &Bounds::of(&range).to_range())?)
    }

    /// Estimates the bytes that `range` occupies, without reading its data.
    ///
    /// The estimate includes deleted and overwritten values that are not compacted yet, and
    /// excludes the WAL. Large values and recent writes count with their uncompressed size.
    pub fn estimate_size(&self, range: impl KeyRange) -> Result<u64> {
        self.check_exists()?;
        Ok(self.store.engine()?.estimate_size(self.id, &Bounds::of(&range).to_range())?)
    }
}
