//! Consistent reads across keyspaces.

use std::sync::Arc;

use strandline_engine::{Read, View};

use super::range::Bounds;
use crate::write::Store;
use crate::{Iter, KeyRange, Keyspace, Position, Result, Value};

/// All keyspaces of a store at one point in time. Later writes do not affect it.
///
/// A snapshot is cheap to create and to clone. It keeps the memtables and files that it reads from
/// being freed, so do not keep one for hours. Its methods fail like those of [`Keyspace`], except
/// that a keyspace that did not exist at that time is empty.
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
    view: Arc<View>,
    store: Arc<Store>,
}

impl std::fmt::Debug for Snapshot {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_tuple("Snapshot").field(&self.position()).finish()
    }
}

impl Snapshot {
    pub(crate) fn new(store: Arc<Store>, view: View) -> Self {
        Self { view: Arc::new(view), store }
    }

    pub(crate) fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Returns the position of the last commit that the snapshot includes.
    pub fn position(&self) -> Position {
        Position(self.view.index().0)
    }

    /// Returns the value of `key`, or `None` if the key does not exist.
    pub fn get(&self, keyspace: &Keyspace, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        Ok(self.view.get(keyspace.id_in(&self.store)?, key.as_ref())?)
    }

    /// Returns the value of each of `keys`. See [`Keyspace::multi_get`].
    pub fn multi_get(
        &self,
        keyspace: &Keyspace,
        keys: &[impl AsRef<[u8]>],
    ) -> Result<Vec<Option<Value>>> {
        Ok(self.view.multi_get(keyspace.id_in(&self.store)?, keys)?)
    }

    /// Iterates over all pairs of a keyspace.
    pub fn iter(&self, keyspace: &Keyspace) -> Iter {
        self.range(keyspace, ..)
    }

    /// Iterates over the pairs in `range`.
    pub fn range(&self, keyspace: &Keyspace, range: impl KeyRange) -> Iter {
        self.scan(keyspace, &Bounds::of(&range))
    }

    /// Iterates over the pairs whose keys start with `prefix`.
    pub fn prefix(&self, keyspace: &Keyspace, prefix: impl AsRef<[u8]>) -> Iter {
        self.scan(keyspace, &Bounds::of_prefix(prefix.as_ref()))
    }

    pub(crate) fn scan(&self, keyspace: &Keyspace, bounds: &Bounds) -> Iter {
        Iter::new(Arc::clone(&self.view), keyspace.id_in(&self.store), bounds)
    }
}
