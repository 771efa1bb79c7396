//! Handles that a store takes back when it is closed.
//!
//! A store's files stay open until its last handle is dropped, and Windows cannot rename or remove
//! their directory until then. In Python, `db` is still alive after `with open(..) as db`.
//!
//! The locks here are taken only with the GIL, and nothing waits while it holds one. A `fork`
//! therefore never copies a lock that is held.

use std::sync::{Arc, Mutex, Weak};

use strandline::{Error, Keyspace, Result};
use strandline_disk::sync::lock;

/// A handle of the library, or nothing once its store is closed.
pub(crate) struct Handle<T>(Mutex<Option<T>>);

impl<T: Clone> Handle<T> {
    pub(crate) fn new(handle: T) -> Self {
        Self(Mutex::new(Some(handle)))
    }

    pub(crate) fn get(&self) -> Result<T> {
        lock(&self.0).clone().ok_or(Error::Closed)
    }

    pub(crate) fn take(&self) -> Option<T> {
        lock(&self.0).take()
    }
}

/// The handles of keyspaces that a store has given out.
#[derive(Default)]
pub(crate) struct Keyspaces(Mutex<Vec<Weak<Handle<Keyspace>>>>);

impl Keyspaces {
    pub(crate) fn add(&self, keyspace: Keyspace) -> Arc<Handle<Keyspace>> {
        let handle = Arc::new(Handle::new(keyspace));
        let mut all = lock(&self.0);

        // Dropped handles are forgotten only when the list is full, so most calls scan nothing.
        if all.len() == all.capacity() {
            all.retain(|earlier| earlier.strong_count() > 0);
        }
        all.push(Arc::downgrade(&handle));
        handle
    }

    pub(crate) fn take_all(&self) -> Vec<Keyspace> {
        lock(&self.0).drain(..).filter_map(|handle| handle.upgrade()?.take()).collect()
    }
}
