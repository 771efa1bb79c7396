//! The stores of one node.

pub(super) mod read_failures;
mod role;
mod store;

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use strandline_engine::View;
use strandline_node::GroupId;

pub(crate) use role::Role;
pub use role::admission_flags;
pub use store::{Deletion, Store};

/// One store for each group of which this node has a replica. A cluster node may have none.
#[derive(Debug, Default)]
pub struct Stores {
    /// The store of a standalone server. It never changes, so hot paths reach it without a lock.
    standalone: Option<Arc<Store>>,
    all: RwLock<BTreeMap<GroupId, Arc<Store>>>,
}

impl Stores {
    /// Creates the set of a standalone server.
    pub fn of(store: Arc<Store>) -> Self {
        let all = RwLock::new(BTreeMap::from([(store.id(), store.clone())]));
        Self { standalone: Some(store), all }
    }

    /// Returns the store of a standalone server.
    pub fn standalone(&self) -> Option<&Arc<Store>> {
        self.standalone.as_ref()
    }

    /// Returns the store of a group.
    pub fn get(&self, id: GroupId) -> Option<Arc<Store>> {
        self.read().get(&id).cloned()
    }

    /// Returns all stores, in the order of their group ids.
    pub fn all(&self) -> Vec<Arc<Store>> {
        self.read().values().cloned().collect()
    }

    /// Adds the store of a replica that has been opened.
    pub fn insert(&self, store: Arc<Store>) {
        self.all.write().unwrap_or_else(PoisonError::into_inner).insert(store.id(), store);
    }

    /// Removes the store of a replica that is about to be closed.
    pub fn remove(&self, id: GroupId) {
        self.all.write().unwrap_or_else(PoisonError::into_inner).remove(&id);
    }

    /// Passes the submitted proposals of every store on to its log.
    pub fn flush(&self) {
        match &self.standalone {
            Some(store) => store.group().flush(),
            None => {
                // A flush may execute requests, which must not happen under the lock.
                let groups = self.read();
                let unflushed = groups.values().filter(|store| store.group().has_unflushed());
                let unflushed: Vec<_> = unflushed.cloned().collect();
                drop(groups);
                unflushed.iter().for_each(|store| store.group().flush());
            }
        }
    }

    /// Delivers the finished writes of a log that the connection threads drive. Returns whether they
    /// must then [`flush`](Self::flush).
    pub(crate) fn poll_completions(&self) -> bool {
        self.standalone.as_ref().is_some_and(|store| store.group().poll_completions())
    }

    fn read(&self) -> RwLockReadGuard<'_, BTreeMap<GroupId, Arc<Store>>> {
        self.all.read().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs `action` with a view that matches the directory of databases, repeating it if necessary.
pub(crate) fn with_view<T>(store: &Store, mut action: impl FnMut(&View) -> T) -> T {
    let directory = &store.redis().directory;
    loop {
        let moves = directory.moves();
        store.wait_for_moves();
        let result = action(&store.view());
        if store.is_unmoved(moves) {
            return result;
        }
    }
}
