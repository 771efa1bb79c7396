//! The store that a connection's current command uses.

use std::sync::Arc;

use strandline_node::clock;
use strandline_redis::error::CommandError;

use crate::runtime::server::Server;
use crate::runtime::store::Store;

/// The reply to a command that needs a replica on this node when there is none.
pub const NO_REPLICA: &str =
    "CLUSTERDOWN this node has no replica of the database; ask another node";

/// The store that a connection's current command uses.
///
/// It is chosen anew for each pipeline, so an idle connection keeps no removed replica alive.
#[derive(Debug, Default)]
pub struct Route {
    store: Option<Arc<Store>>,
}

impl Route {
    /// Selects the store for commands without keys, at the start of a pipeline.
    pub fn begin(&mut self, server: &Server) {
        if self.store.is_none() {
            self.store = server.main_store();
        }
    }

    /// Releases the store at the end of a pipeline.
    pub fn end(&mut self) {
        self.store.take_if(|store| !store.is_standalone());
    }

    /// Returns the store, if this node has one for the current command.
    pub fn get(&self) -> Option<&Arc<Store>> {
        self.store.as_ref()
    }

    /// Returns the store for a command that cannot do without one.
    ///
    /// # Errors
    ///
    /// If this node has no replica of the connection's database.
    pub fn require(&self) -> Result<&Arc<Store>, CommandError> {
        self.get().ok_or(CommandError::other(NO_REPLICA))
    }

    /// Returns the store of a data command.
    ///
    /// # Panics
    ///
    /// If there is none. A data command that has no store is refused before it executes.
    pub fn store(&self) -> &Arc<Store> {
        self.get().expect("the command was routed to a store")
    }

    /// Returns the time by which the store's keys expire, in milliseconds since the Unix epoch.
    pub fn now_ms(&self) -> u64 {
        self.get().map_or_else(clock::now_ms, |store| store.now_ms())
    }
}
