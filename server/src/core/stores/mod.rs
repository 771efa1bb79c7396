//! The stores of one node.

mod role;
mod store;

use std::collections::BTreeMap;
use std::sync::{Arc, RwLock};

use strandline_engine::View;
use strandline_node::GroupId;

use crate::sync::{read, write};

pub(crate) use role::Role;
pub use role::admission_flags;
pub(crate) use store::release_request;
pub use store::{Deletion, Store};

/// One store for each group of which this node has a replica. A cluster node may have none.
#[derive(Debug, Default)]
pub struct Stores {
    all: RwLock<BTreeMap<GroupId, Arc<Store>>>,
}

impl Stores {
    /// Returns the store of a group.
    pub fn get(&self, id: GroupId) -> Option<Arc<Store>> {
        read(&self.all).get(&id).cloned()
    }

    /// Returns all stores, in the order of their group ids.
    pub fn all(&self) -> Vec<Arc<Store>> {
        read(&self.all).values().cloned().collect()
    }

    /// Adds the store of a replica that has been opened.
    pub fn insert(&self, store: Arc<Store>) {
        write(&self.all).insert(store.id(), store);
    }

    /// Removes the store of a replica that is about to be closed.
    pub fn remove(&self, id: GroupId) {
        write(&self.all).remove(&id);
    }

    /// Passes the submitted proposals of every store on to its log.
    pub fn flush(&self) {
        // A flush may execute requests, which must not happen under the lock.
        let stores = read(&self.all);
        let unflushed = stores.values().filter(|store| store.group().has_unflushed());
        let unflushed: Vec<_> = unflushed.cloned().collect();
        drop(stores);

        unflushed.iter().for_each(|store| store.group().flush());
    }

    /// Delivers the finished writes of a log that the connection threads drive. Returns whether they
    /// must then [`flush`](Self::flush).
    pub(crate) fn poll_completions(&self) -> bool {
        read(&self.all).values().any(|store| store.group().poll_completions())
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
