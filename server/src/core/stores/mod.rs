//! The stores of one node.

mod fitness;
pub(crate) mod load;
mod role;
mod store;
mod watchdog;
mod window;

use std::collections::BTreeMap;
use std::sync::{Arc, RwLock};
use std::time::Duration;

use strandline_engine::View;
use strandline_node::GroupId;
use strandline_node::platform::channel::{self, RecvTimeoutError};
use strandline_node::platform::thread;
use strandline_redis::state::kill_switch::Cause;

use crate::sync::{read, write};

pub(crate) use fitness::Fault;
pub(crate) use role::Role;
pub use role::admission_flags;
pub(crate) use store::release_request;
pub use store::{Deletion, Store};
use watchdog::GRACE_TIME;
pub(crate) use watchdog::{Sighting, Situation};
pub(crate) use window::{Flight, Turn};

/// The interval at which a node that is closing its groups looks for slow requests.
const SHUTDOWN_POLL: Duration = Duration::from_millis(10);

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

    /// Returns the time of the first group whose time this node knows.
    pub(super) fn now_ms(&self) -> Option<u64> {
        let stores = read(&self.all);
        stores.values().find(|store| store.group().knows_time()).map(|store| store.now_ms())
    }

    /// Adds the store of a replica that has been opened.
    pub fn insert(&self, store: Arc<Store>) {
        write(&self.all).insert(store.id(), store);
    }

    /// Removes the store of a replica that is about to be closed.
    pub fn remove(&self, id: GroupId) {
        // Closing waits for the running request, which nothing would stop from now on.
        if let Some(store) = write(&self.all).remove(&id) {
            store.redis().kill_switch.stop_current(Cause::Abandoned);
        }
    }

    /// Stops the requests that hold up the shutdown.
    pub(crate) fn stop_slow_requests(&self) {
        self.stop_requests(Cause::Shutdown, |seen| seen.age >= GRACE_TIME);
    }

    /// Calls `close`, which closes the node's groups, and keeps requests from holding it up.
    ///
    /// A leader executes the requests of other nodes' clients until it has handed over, so short
    /// ones still run. After one has had to be stopped, the others get no time.
    pub(crate) fn stop_slow_requests_during<T>(&self, close: impl FnOnce() -> T) -> T {
        let (closing, closed) = channel::bounded::<()>(1);
        let watch = move || {
            let mut allowed = GRACE_TIME;
            while closed.recv_timeout(SHUTDOWN_POLL) == Err(RecvTimeoutError::Timeout) {
                if self.stop_requests(Cause::Shutdown, |seen| seen.age >= allowed) {
                    allowed = SHUTDOWN_POLL;
                }
            }
        };

        let close = || {
            let _closing = closing;
            close()
        };
        thread::beside("closing", watch, close).1
    }

    /// Stops the running requests for which `is_due` holds, and returns whether there were any.
    pub(crate) fn stop_requests(&self, cause: Cause, is_due: impl Fn(&Sighting) -> bool) -> bool {
        let mut has_stopped = false;
        for store in self.all() {
            if let Some(seen) = store.look_at_executor().filter(&is_due) {
                store.redis().kill_switch.stop(seen.running.request, cause);
                has_stopped = true;
            }
        }
        has_stopped
    }

    /// Passes the submitted proposals of every store on to its log.
    pub fn flush(&self) {
        // A flush may execute requests, which must not happen under the lock.
        let stores = read(&self.all);
        let unflushed = stores.values().filter(|store| store.group().has_unflushed());
        let unflushed: Vec<_> = unflushed.cloned().collect();
        drop(stores);

        for store in &unflushed {
            store.group().flush();
        }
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
