//! The temporary keyspaces that `cleaning::abandoned` must not drop.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;

use strandline_disk::sync::lock;

/// The state of the temporary keyspaces in one process.
#[derive(Default)]
pub(crate) struct Temporaries {
    in_use: Mutex<BTreeSet<String>>,
    /// An applied index at which there were no temporary keyspaces. An idle store stays at that
    /// index, and so does not search again.
    pub none_at: AtomicU64,
    /// The sequence number of the last mark or drop that `discard` has proposed.
    #[cfg(feature = "replicated")]
    pub proposed: AtomicU64,
}

impl Temporaries {
    /// Protects a keyspace that is about to be created.
    pub(crate) fn hold(&self, name: &str) {
        lock(&self.in_use).insert(name.into());
    }

    pub(crate) fn release(&self, name: &str) {
        lock(&self.in_use).remove(name);
    }

    pub(crate) fn is_held(&self, name: &str) -> bool {
        lock(&self.in_use).contains(name)
    }
}
