//! Consistent reads across keyspaces.

use std::sync::Arc;

use strandline_engine::{KeyspaceId, Read, View};

use crate::keys::range::Bounds;
use crate::store::Store;
use crate::{Error, Iter, KeyRange, Keyspace, Position, Result, Value};

/// All keyspaces of a store at one point in time. Later writes do not affect it.
///
/// A snapshot is cheap to create and to clone. It keeps the memtables and files that it reads from
/// being freed, so do not keep one for hours. Its methods fail like those of [`Keyspace`], except
/// that a keyspace that was created later is empty, and one that was dropped later can be read. If
/// the snapshot could not be taken, for example because no majority of a replicated store answered,
/// every read returns that error.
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
    view: Result<Arc<View>>,
    store: Arc<Store>,
}

impl std::fmt::Debug for Snapshot {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_tuple("Snapshot").field(&self.position()).finish()
    }
}

impl Snapshot {
    pub(crate) fn new(store: Arc<Store>, view: Result<Arc<View>>) -> Self {
        Self { view, store }
    }

    pub(crate) async fn new_async(store: &Arc<Store>) -> Self {
        let current = store.catch_up_async().await;
        Self::new(Arc::clone(store), current.and_then(|()| Ok(Arc::new(store.engine()?.view()))))
    }

    fn source(&self, keyspace: &Keyspace) -> Result<(&Arc<View>, KeyspaceId)> {
        self.store.lifecycle().check()?;
        let (view, id) = (self.view.as_ref().map_err(Error::clone)?, keyspace.id_in(&self.store)?);
        self.store.check_keyspace_in(view, id).map(|()| (view, id))
    }

    /// Returns the position of the last commit that the snapshot includes. It is
    /// [`Position::START`] if the snapshot could not be taken.
    pub fn position(&self) -> Position {
        self.view.as_ref().map_or(Position::START, |view| Position(view.index().0))
    }

    /// Returns the value of `key`, or `None` if the key does not exist.
    pub fn get(&self, keyspace: &Keyspace, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        let (view, keyspace) = self.source(keyspace)?;
        Ok(view.get(keyspace, key.as_ref())?)
    }

    /// Returns the value of each of `keys`. See [`Keyspace::multi_get`].
    pub fn multi_get(
        &self,
        keyspace: &Keyspace,
        keys: &[impl AsRef<[u8]>],
    ) -> Result<Vec<Option<Value>>> {
        let (view, keyspace) = self.source(keyspace)?;
        Ok(view.multi_get(keyspace, keys)?)
    }

    /// Iterates over all pairs of a keyspace.
    pub fn iter(&self, keyspace: &Keyspace) -> Iter {
        self.range(keyspace, ..)
    }

    /// Iterates over the pairs in `range`.
    pub fn range(&self, keyspace: &Keyspace, range: impl KeyRange) -> Iter {
        self.scan(keyspace, Bounds::of(&range))
    }

    /// Iterates over the pairs whose keys start with `prefix`.
    pub fn prefix(&self, keyspace: &Keyspace, prefix: impl AsRef<[u8]>) -> Iter {
        self.scan(keyspace, Bounds::of_prefix(prefix.as_ref()))
    }

    fn scan(&self, keyspace: &Keyspace, bounds: Bounds) -> Iter {
        let source = self.source(keyspace).map(|(view, keyspace)| (Arc::clone(view), keyspace));
        Iter::of_view(&self.store, source, bounds)
    }
}
