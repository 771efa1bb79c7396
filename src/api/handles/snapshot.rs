//! Consistent reads across keyspaces.

use std::sync::Arc;

use strandline_engine as engine;
use strandline_engine::KeyspaceId;

use super::closure;
use super::view::Source;
use super::workspace::Bystander;
use crate::commit::is_internal;
use crate::keys::layout::Layout;
use crate::store::Store;
use crate::store::expiry::ReadTime;
use crate::{
    AsKey, AsPrefix, Db, Error, Iter, KeyRange, KeyType, Keyspace, Position, Readable, Result,
    ValueType, View,
};

/// All keyspaces of a store at one point in time. Later writes do not affect it, and its keys do
/// not expire.
///
/// A snapshot is cheap to create and to clone. It keeps the memtables and files that it reads from
/// being freed, so do not keep one for hours. Its methods fail like those of [`Keyspace`], except
/// that a keyspace that was created later is empty, and one that was dropped later can be read. If
/// the snapshot could not be taken, for example because no majority of a replicated store answered,
/// every read returns that error.
///
/// A snapshot that is taken in the closure of [`Db::transact`] shows the committed state on which
/// that transaction is based. Its reads count for the transaction, on any thread.
///
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let db = strandline::Db::open(&dir)?;
/// db.put("tide", "high")?;
/// let snapshot = db.snapshot();
/// db.put("tide", "low")?;
/// assert_eq!(snapshot.get(&db, "tide")?.unwrap(), "high");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Snapshot {
    view: Result<Arc<engine::View>>,
    store: Arc<Store>,
    time: ReadTime,
    /// Set if its reads count for a transaction.
    bystander: Option<Bystander>,
}

/// The committed state on which a transaction is based. It has no handle of the store, because
/// cloning that would write to a counter that all threads share.
#[derive(Clone)]
pub(super) struct Base {
    pub view: Arc<engine::View>,
    pub time: ReadTime,
    pub bystander: Bystander,
}

impl Base {
    pub(super) fn into_snapshot(self, store: &Arc<Store>, is_plain: bool) -> Snapshot {
        let Self { view, time, bystander } = self;
        let bystander = bystander.announced(is_plain);
        Snapshot { view: Ok(view), store: Arc::clone(store), time, bystander: Some(bystander) }
    }
}

impl std::fmt::Debug for Snapshot {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_tuple("Snapshot").field(&self.position()).finish()
    }
}

impl Snapshot {
    pub(crate) fn new(store: Arc<Store>, view: Result<Arc<engine::View>>) -> Self {
        let time = store.read_time(view.as_deref().ok());
        store.lifecycle().show_read();
        Self { view, time, store, bystander: None }
    }

    /// Returns the snapshot that the program gets in the closure of a transaction of `store`.
    pub(crate) fn in_closure(store: &Arc<Store>) -> Option<Self> {
        closure::join(store, false).map(|snapshot| *snapshot)
    }

    pub(crate) async fn new_async(store: &Arc<Store>) -> Self {
        if let Some(snapshot) = Self::in_closure(store) {
            return snapshot;
        }
        let current = store.catch_up_async().await;
        Self::new(Arc::clone(store), current.and_then(|()| Ok(Arc::new(store.engine()?.view()))))
    }

    /// Returns the position of the last commit that the snapshot includes. It is
    /// [`Position::START`] if the snapshot could not be taken.
    pub fn position(&self) -> Position {
        self.view.as_ref().map_or(Position::START, |view| self.store.positions().of(view.index()))
    }

    /// Returns the keyspaces of the snapshot in order of creation, as [bytes](Db::raw_keyspace).
    /// Each has the [name](Keyspace::name) that it had then, even if it was renamed or dropped
    /// since.
    pub fn keyspaces(&self) -> Result<Vec<Keyspace>> {
        let db = Db::of(Arc::clone(&self.store));
        let all = self.source(KeyspaceId::DEFAULT)?.keyspaces().into_iter();
        let visible = all.filter(|(_, stored)| !is_internal(stored));
        visible.map(|(id, stored)| Ok(db.handle(id, Layout::decode_supported(&stored)?))).collect()
    }

    /// Returns `keyspace` as this snapshot sees it, with all reads of [`Readable`].
    pub fn view<'a, K: KeyType, V: ValueType>(
        &'a self,
        keyspace: &'a Keyspace<K, V>,
    ) -> View<'a, K, V> {
        View::new(keyspace, Source::Snapshot(self))
    }

    /// Returns the value of `key`, or `None` if the key does not exist.
    pub fn get<K: KeyType, V: ValueType>(
        &self,
        keyspace: &Keyspace<K, V>,
        key: impl AsKey<K>,
    ) -> Result<Option<V::Owned>> {
        self.view(keyspace).get(key)
    }

    /// Like [`get`](Self::get), but does not block on the disk. See [`View::get_async`].
    pub async fn get_async<K: KeyType, V: ValueType>(
        &self,
        keyspace: &Keyspace<K, V>,
        key: impl AsKey<K>,
    ) -> Result<Option<V::Owned>> {
        self.view(keyspace).get_async(key).await
    }

    /// Iterates over all pairs of a keyspace.
    pub fn iter<K: KeyType, V: ValueType>(&self, keyspace: &Keyspace<K, V>) -> Iter<K, V> {
        self.view(keyspace).iter()
    }

    /// Iterates over the pairs in `range`.
    pub fn range<K: KeyType, V: ValueType>(
        &self,
        keyspace: &Keyspace<K, V>,
        range: impl KeyRange<K>,
    ) -> Iter<K, V> {
        self.view(keyspace).range(range)
    }

    /// Iterates over the pairs whose keys start with `prefix`.
    pub fn prefix<K: KeyType, V: ValueType>(
        &self,
        keyspace: &Keyspace<K, V>,
        prefix: impl AsPrefix<K>,
    ) -> Iter<K, V> {
        self.view(keyspace).prefix(prefix)
    }
}

/// The reads of undecoded rows, which a [`View`] calls.
impl Snapshot {
    pub(super) fn store(&self) -> &Arc<Store> {
        &self.store
    }

    pub(super) fn time(&self) -> ReadTime {
        self.time
    }

    pub(super) fn bystander(&self) -> Option<&Bystander> {
        self.bystander.as_ref()
    }

    /// Like [`source`](Self::source), for a read of these rows.
    #[inline]
    pub(super) fn source_of(
        &self,
        keyspace: KeyspaceId,
        row_keys: &[impl AsRef<[u8]>],
    ) -> Result<&Arc<engine::View>> {
        let view = self.source(keyspace)?;
        if let Some(bystander) = &self.bystander {
            bystander.record_keys(keyspace, row_keys)?;
        }
        Ok(view)
    }

    pub(super) fn engine_view(&self) -> Result<&engine::View> {
        self.view.as_deref().map_err(Error::clone)
    }

    /// Returns the engine's view, unless the store is closed or the keyspace cannot be read in it.
    pub(super) fn source(&self, keyspace: KeyspaceId) -> Result<&Arc<engine::View>> {
        self.store.lifecycle().check()?;
        let view = self.view.as_ref().map_err(Error::clone)?;
        self.store.check_keyspace_in(view, keyspace)?;
        Ok(view)
    }
}
