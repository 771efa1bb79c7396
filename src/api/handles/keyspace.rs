//! The handle of a keyspace.
//!
//! Its methods are shortcuts. Reads go to `view`, each put or deletion commits a `Batch` of its
//! own, and a compare-and-swap runs as a transaction.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use strandline_engine as engine;
use strandline_engine::{KeyspaceId, Range, Read};

use super::retry::transact;
use super::schemas::Unrecorded;
use super::view::Source;
use crate::commit::binding::Binding;
use crate::keys::layout::Layout;
use crate::keys::range::Bounds;
use crate::store::Store;
use crate::upkeep::cleaning::orphans;
use crate::{
    AsKey, AsPrefix, AsValue, AsyncIter, Batch, Bytes, ChangeFeed, Error, Iter, KeyRange, KeyType,
    Position, Readable, Result, ValueType, View,
};

/// An ordered map from keys to values within a store. See [`Db::keyspace`](crate::Db::keyspace).
///
/// Keys and values are [`Bytes`], unless the keyspace was created with
/// [other types](crate::Db::typed_keyspace). [`Readable`] has further ways to read.
///
/// The handle is cheap to clone and can be shared between threads. Each write is atomic, and
/// returns when it has reached the store's [durability](crate::Options::durability).
///
/// # Errors
///
/// Reads fail with [`Error::Corruption`] if they need a corrupt file, and with
/// [`Error::WrongType`] if a typed key or value cannot be decoded. Writes fail with
/// [`Error::InvalidArgument`] if a [limit](crate#limits) is exceeded, with [`Error::UnknownField`]
/// if they could erase a field of a typed value, and with [`Error::ReadOnly`],
/// [`Error::DiskFull`] or [`Error::Storage`]. Both fail with [`Error::KeyspaceDropped`],
/// [`Error::KeyspaceReplaced`], [`Error::Closed`] or [`Error::Forked`]. A replicated store adds
/// [`Error::Unavailable`], [`Error::Removed`], and [`Error::Unknown`] for writes.
pub struct Keyspace<K = Bytes, V = Bytes> {
    store: Arc<Store>,
    id: KeyspaceId,
    layout: Arc<Layout>,
    /// `None` if the handle never becomes stale.
    binding: Option<Binding>,
    unrecorded: Option<Arc<Unrecorded>>,
    types: PhantomData<fn() -> (K, V)>,
}

impl<K, V> Clone for Keyspace<K, V> {
    fn clone(&self) -> Self {
        let unbound = Self::new(Arc::clone(&self.store), self.id, Arc::clone(&self.layout));
        Self { binding: self.binding, unrecorded: self.unrecorded.clone(), ..unbound }
    }
}

impl<K, V> std::fmt::Debug for Keyspace<K, V> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_tuple("Keyspace").field(&self.name()).finish()
    }
}

impl<K: KeyType, V: ValueType> Readable<K, V> for Keyspace<K, V> {
    fn as_view(&self) -> View<'_, K, V> {
        View::new(self, Source::Latest)
    }
}

impl<K, V> Keyspace<K, V> {
    pub(crate) fn new(store: Arc<Store>, id: KeyspaceId, layout: Arc<Layout>) -> Self {
        Self { store, id, layout, binding: None, unrecorded: None, types: PhantomData }
    }

    pub(crate) fn with_unrecorded(self, unrecorded: Option<Unrecorded>) -> Self {
        Self { unrecorded: unrecorded.map(Arc::new), ..self }
    }

    /// Returns the handle's types, if a full disk kept its opening from recording them.
    #[inline]
    pub(super) fn unrecorded(&self) -> Option<&Unrecorded> {
        self.unrecorded.as_deref()
    }

    /// Makes the handle fail once another keyspace takes its name.
    pub(crate) fn bound_to_name(self) -> Self {
        Self { binding: self.store.bind(self.id, self.name()), ..self }
    }

    pub(super) fn binding(&self) -> Option<Binding> {
        self.binding
    }

    /// Fails if the handle is stale in `view`, or without one in the latest state of this node.
    pub(super) fn check_binding(&self, view: Option<&engine::View>) -> Result<()> {
        self.binding().map_or(Ok(()), |binding| self.store.check_binding(binding, view))
    }

    /// Fails if the handle was dropped or stale once the entry `index` had been applied, and still
    /// is.
    pub(crate) fn check_valid_at(&self, index: engine::Index) -> Result<()> {
        // The handle of a closed store can still decode the commits that its feed has returned.
        let Ok(engine) = self.store.engine() else { return Ok(()) };
        if engine.keyspace_dropped_at(self.id).is_some_and(|dropped| dropped <= index) {
            return self.store.check_keyspace(self.id);
        }

        let is_later = self.binding.is_some_and(|binding| binding.opened < index);
        let has_name = |then: String| Layout::decode(&then).name() == self.name();
        if is_later && !engine.keyspace_name_at(self.id, index).is_some_and(has_name) {
            return self.check_binding(None);
        }
        Ok(())
    }

    pub(crate) fn layout(&self) -> &Arc<Layout> {
        &self.layout
    }

    pub(crate) fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Encodes `range`, or fails if it could hold the wrong keys.
    #[inline]
    pub(crate) fn bounds_of(&self, range: &impl KeyRange<K>) -> Result<Bounds> {
        Bounds::of(range, &mut |prefix| self.has_prefix(prefix))
    }

    /// Like [`bounds_of`](Self::bounds_of), for a write.
    pub(crate) fn bounds_to_delete(&self, range: &impl KeyRange<K>) -> Result<Bounds> {
        Bounds::to_delete(range, &mut |prefix| self.has_prefix(prefix))
    }

    fn has_prefix(&self, prefix: &[u8]) -> Result<bool> {
        let rows = self.layout.row_bounds(Bounds::of_prefix(prefix)).to_range();
        Ok(self.store.engine()?.view().range(self.id, rows).next().transpose()?.is_some())
    }

    /// Returns the keyspace's number, which is meaningful only in its own store.
    pub(crate) fn id_in(&self, store: &Arc<Store>) -> Result<KeyspaceId> {
        if !Arc::ptr_eq(&self.store, store) {
            let reason = format!("keyspace {:?} belongs to another store", self.name());
            return Err(Error::InvalidArgument(reason));
        }
        Ok(self.id)
    }

    fn check_exists(&self) -> Result<()> {
        self.store.check_keyspace(self.id)?;
        self.check_binding(None)
    }

    /// Returns the name under which this handle was opened. The handle stays with its keyspace if
    /// that is [renamed](crate::Db::rename_keyspace).
    pub fn name(&self) -> &str {
        self.layout.name()
    }

    /// Returns the name that the keyspace has now, as far as this node or reader knows. For a
    /// dropped keyspace, that is its last name.
    pub fn current_name(&self) -> String {
        let stored = self.store.keyspace_name(self.id);
        Layout::decode(stored.as_deref().unwrap_or(self.name())).name().into()
    }
}

impl<K: KeyType, V: ValueType> Keyspace<K, V> {
    /// Returns the value of `key`, or `None` if the key does not exist.
    pub fn get(&self, key: impl AsKey<K>) -> Result<Option<V::Owned>> {
        Readable::get(self, key)
    }

    /// Like [`get`](Keyspace::get), but does not block on the disk or the network. See
    /// [`View::get_async`].
    ///
    /// ```
    /// # let db = strandline::Db::temporary()?;
    /// db.put("tide", "high")?;
    /// assert!(futures_lite::future::block_on(db.get_async("tide"))?.is_some());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub async fn get_async(&self, key: impl AsKey<K>) -> Result<Option<V::Owned>> {
        self.as_view().get_async(key).await
    }

    /// Returns the value of each of `keys`. See [`Readable::multi_get`].
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let db = strandline::Db::open(&dir)?;
    /// db.put("tide", "high")?;
    /// let values = db.multi_get(&["tide", "wind"])?;
    /// assert!(values[0].is_some() && values[1].is_none());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn multi_get(&self, keys: &[impl AsKey<K>]) -> Result<Vec<Option<V::Owned>>> {
        Readable::multi_get(self, keys)
    }

    /// Like [`multi_get`](Keyspace::multi_get), but does not block. See [`View::get_async`].
    pub async fn multi_get_async(&self, keys: &[impl AsKey<K>]) -> Result<Vec<Option<V::Owned>>> {
        self.as_view().multi_get_async(keys).await
    }

    /// Returns whether `key` exists.
    pub fn contains_key(&self, key: impl AsKey<K>) -> Result<bool> {
        Readable::contains_key(self, key)
    }

    /// Like [`contains_key`](Keyspace::contains_key), but does not block. See [`View::get_async`].
    pub async fn contains_key_async(&self, key: impl AsKey<K>) -> Result<bool> {
        self.as_view().contains_key_async(key).await
    }

    /// Iterates over all pairs in key order, as of this moment.
    pub fn iter(&self) -> Iter<K, V> {
        Readable::iter(self)
    }

    /// Iterates over the pairs in `range`, such as `"a".."n"` or `start..`, as of this moment.
    pub fn range(&self, range: impl KeyRange<K>) -> Iter<K, V> {
        Readable::range(self, range)
    }

    /// Iterates over the pairs whose keys start with `prefix`, as of this moment.
    pub fn prefix(&self, prefix: impl AsPrefix<K>) -> Iter<K, V> {
        Readable::prefix(self, prefix)
    }

    /// Like [`iter`](Keyspace::iter), but does not block on the disk or the network. It reads the
    /// keyspace as of the moment at which the future completes. See [`AsyncIter`].
    pub async fn iter_async(&self) -> AsyncIter<K, V> {
        self.as_view().iter_async().await
    }

    /// Like [`range`](Keyspace::range), but does not block. See [`AsyncIter`].
    pub async fn range_async(&self, range: impl KeyRange<K>) -> AsyncIter<K, V> {
        self.as_view().range_async(range).await
    }

    /// Like [`prefix`](Keyspace::prefix), but does not block. See [`AsyncIter`].
    pub async fn prefix_async(&self, prefix: impl AsPrefix<K>) -> AsyncIter<K, V> {
        self.as_view().prefix_async(prefix).await
    }

    /// Returns a [`Cursor`](crate::Cursor) that is limited to `range`, as of this moment. Pass `..`
    /// for all keys.
    pub fn cursor(&self, range: impl KeyRange<K>) -> crate::Cursor<K, V> {
        Readable::cursor(self, range)
    }

    /// Returns a feed of this keyspace's changes after the position `after`, with its types. See
    /// [`Db::changes`](crate::Db::changes), which covers all keyspaces.
    ///
    /// ```
    /// # let db = strandline::Db::temporary()?;
    /// let moons = db.keyspace("moons")?;
    /// let mut feed = moons.changes(db.position())?;
    /// db.put("elsewhere", "")?;
    /// moons.put("io", "hot")?;
    /// assert_eq!(feed.try_next()?.unwrap().position, db.position());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn changes(&self, after: Position) -> Result<ChangeFeed<K, V>> {
        let feed = ChangeFeed::new(Arc::clone(&self.store), after, Some(self.id))?;
        self.check_binding(None).map(|()| feed)
    }

    /// Sets `key` to `value`. This removes any time to live that the key had.
    pub fn put(&self, key: impl AsKey<K>, value: impl AsValue<V>) -> Result<()> {
        self.batch_of(|batch| batch.put(self, key, value))?.commit().map(drop)
    }

    /// Sets `key` to `value` until `ttl` has passed. The keyspace must have been created by
    /// [`Db::expiring_keyspace`](crate::Db::expiring_keyspace), which has an example.
    pub fn put_with_ttl(
        &self,
        key: impl AsKey<K>,
        value: impl AsValue<V>,
        ttl: Duration,
    ) -> Result<()> {
        self.batch_of(|batch| batch.put_with_ttl(self, key, value, ttl))?.commit().map(drop)
    }

    /// Deletes `key`. It is not an error if the key does not exist.
    pub fn delete(&self, key: impl AsKey<K>) -> Result<()> {
        self.batch_of(|batch| batch.delete(self, key))?.commit().map(drop)
    }

    /// Like [`put`](Keyspace::put), but does not block. See [`Batch::commit_async`].
    pub async fn put_async(&self, key: impl AsKey<K>, value: impl AsValue<V>) -> Result<()> {
        let batch = self.batch_of(|batch| batch.put(self, key, value))?;
        batch.commit_async().await.map(drop)
    }

    /// Like [`delete`](Keyspace::delete), but does not block. See [`Batch::commit_async`].
    pub async fn delete_async(&self, key: impl AsKey<K>) -> Result<()> {
        let batch = self.batch_of(|batch| batch.delete(self, key))?;
        batch.commit_async().await.map(drop)
    }

    fn batch_of(&self, write: impl FnOnce(&mut Batch) -> Result<()>) -> Result<Batch> {
        let mut batch = Batch::new(Arc::clone(&self.store));
        write(&mut batch).map(|()| batch)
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
    /// assert_eq!(db.iter().try_count()?, 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn delete_range(&self, range: impl KeyRange<K>) -> Result<()> {
        self.check_exists()?;
        self.batch_of(|batch| batch.delete_range(self, range))?.commit().map(drop)
    }

    /// Atomically deletes all keys that start with `prefix`, at the cost of
    /// [`delete_range`](Keyspace::delete_range).
    pub fn delete_prefix(&self, prefix: impl AsPrefix<K>) -> Result<()> {
        self.check_exists()?;
        self.batch_of(|batch| batch.delete_prefix(self, prefix))?.commit().map(drop)
    }

    /// Rewrites the tables that hold `range`, to free the space of deleted and overwritten values
    /// now, and to apply a changed compression or prefix filter to old data. It blocks until that
    /// is done, while other threads can read and write.
    ///
    /// Compaction also runs by itself, so most programs never call this. Data that an open
    /// snapshot, transaction or iterator can see is kept. In a replicated store, this compacts only
    /// this node's copy. For the whole of an expiring keyspace, it first removes the deleted keys
    /// from the index of deadlines, which is a write.
    ///
    /// It keeps to the [compaction rate](crate::Options::compaction_rate). Another thread can
    /// [cancel](crate::Db::cancel_manual_compactions) it, and it then fails with
    /// [`Error::Cancelled`](crate::Error::Cancelled).
    pub fn compact_range(&self, range: impl KeyRange<K>) -> Result<()> {
        let cancel = self.store.engine()?.cancel_token();
        self.store.writer()?.role().check_writable()?;
        self.check_exists()?;
        if self.layout.expires() && self.bounds_of(&range)? == Bounds::default() {
            orphans::run(&**self.store.writer()?, self.id, &cancel)?;
        }
        Ok(self.store.engine()?.compact_range_until(self.id, &self.rows_of(&range)?, &cancel)?)
    }

    /// Estimates the bytes that `range` occupies. Pass `..` for the size of the keyspace.
    ///
    /// The estimate includes deleted and overwritten values that are not compacted yet, and
    /// excludes the WAL. Large values and recent writes count with their uncompressed size. The
    /// call reads at most a few dozen blocks in each level, and a repeated one reads none until
    /// writes may have changed the result by a percent.
    pub fn estimate_size(&self, range: impl KeyRange<K>) -> Result<u64> {
        self.check_exists()?;
        Ok(self.store.engine()?.view().estimate_size(self.id, &self.rows_of(&range)?)?)
    }

    /// Estimates the number of keys in `range`, from about a thousand lookups in each level. A
    /// repeated call needs none until writes may have changed the result by a percent.
    ///
    /// Overwritten and deleted keys are not counted, but expired ones are until the store has
    /// deleted them. The result is exact for a range that has seen few writes, and otherwise
    /// usually within a tenth. [`Iter::try_count`] is always exact.
    ///
    /// ```
    /// # let db = strandline::Db::temporary()?;
    /// for moon in ["io", "europa", "io"] {
    ///     db.put(moon, "")?;
    /// }
    /// assert_eq!(db.estimate_count(..)?, 2);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn estimate_count(&self, range: impl KeyRange<K>) -> Result<u64> {
        let view = self.store.view()?;
        self.check_exists()?;
        let rows = self.layout.row_bounds(self.bounds_of(&range)?).to_range();
        Ok(view.estimate_count(self.id, &rows)?)
    }

    /// Returns the rows that hold `range`. The whole keyspace includes its index of deadlines.
    fn rows_of(&self, range: &impl KeyRange<K>) -> Result<Range> {
        let bounds = self.bounds_of(range)?;
        let is_all = bounds.start.is_empty() && bounds.end.is_none();
        Ok(if is_all { Range::all() } else { self.layout.row_bounds(bounds).to_range() })
    }
}

impl<K: KeyType> Keyspace<K, Bytes> {
    /// Atomically sets `key` to `new` if its value is `expected`, and returns whether it did.
    /// `None` stands for a key that does not exist. This never fails with [`Error::Conflict`]. A
    /// key with a time to live keeps its expiry time.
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
        key: impl AsKey<K>,
        expected: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Result<bool> {
        self.swap_if(&key, |old| old.as_deref() == expected, new)
    }
}

#[cfg(feature = "typed")]
impl<K: KeyType, V> Keyspace<K, V>
where
    V: serde::Serialize + serde::de::DeserializeOwned + PartialEq + 'static,
{
    /// Atomically sets `key` to `new` if its value is `expected`, and returns whether it did. It
    /// works like the method for bytes, but compares the decoded values with `==`.
    ///
    /// ```
    /// # let db = strandline::Db::temporary()?;
    /// let stock = db.typed_keyspace::<String, u32>("stock")?;
    /// assert!(stock.compare_and_swap("oars", None, Some(&2))?);
    /// assert!(!stock.compare_and_swap("oars", Some(&3), None)?);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn compare_and_swap(
        &self,
        key: impl AsKey<K>,
        expected: Option<&V>,
        new: Option<&V>,
    ) -> Result<bool> {
        self.swap_if(&key, |old| old.as_ref() == expected, new)
    }
}

impl<K: KeyType, V: ValueType> Keyspace<K, V> {
    fn swap_if(
        &self,
        key: &impl AsKey<K>,
        is_expected: impl Fn(Option<V::Owned>) -> bool,
        new: Option<impl AsValue<V> + Copy>,
    ) -> Result<bool> {
        self.store.writer()?.role().check_writable()?;
        self.check_exists()?;

        // Each attempt of the transaction needs the key, but `impl AsKey` cannot be copied. The key
        // is therefore encoded once, and used through a handle that takes bytes as keys.
        let key = key.to_key()?;
        let Self { store, id, layout, binding, unrecorded, .. } = self.clone();
        let by_bytes =
            Keyspace::<Bytes, V> { store, id, layout, binding, unrecorded, types: PhantomData };
        let transacted = transact(&self.store, |tx| {
            if !is_expected(tx.get(&by_bytes, &key)?) {
                return Ok(false);
            }
            match new {
                Some(new) => tx.put_keeping_ttl(&by_bytes, &key, new)?,
                None => tx.delete(&by_bytes, &key)?,
            }
            Ok(true)
        });
        transacted.map(|(outcome, _)| outcome)
    }
}
