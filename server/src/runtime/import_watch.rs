//! Revokes the lease of an import that has died, and has the expiry times restored that it has
//! [postponed](strandline_redis::executor::postponed).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use strandline_node::GroupId;
use strandline_node::platform::clock::Instant;
use strandline_node::platform::thread::{self, JoinHandle};
use strandline_redis::executor::postponed::{Lease, Pass, Postponed};

use crate::connection::Server;
use crate::core::Store;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A lease is revoked after this long without a renewal. By then, an import that is alive and cannot
/// reach the server gives up itself.
const LEASE_TIME: Duration = Duration::from_secs(60);

/// The part of a marker's value that the server reads.
#[derive(Deserialize)]
struct Marker {
    postponed: Postponed,
}

/// The state that is kept between the checks of one store.
#[derive(Debug, Default)]
pub(super) struct ImportWatch {
    checked: Option<Instant>,
    /// The expiry time of each marker, and since when this node has seen it as the leader.
    seen: BTreeMap<Vec<u8>, (i64, Instant)>,
    /// The thread that works on the leases which have run out. It waits for other groups.
    worker: Option<JoinHandle<()>>,
}

impl ImportWatch {
    pub(super) fn check(&mut self, server: &Arc<Server>, store: &Arc<Store>) {
        if self.checked.is_some_and(|checked| checked.elapsed() < CHECK_INTERVAL) {
            return;
        }
        let now = *self.checked.insert(Instant::now());

        // The time in which the group could not take a renewal does not count.
        let takes_writes =
            store.is_primary() && store.group().failure().is_none() && !server.is_paused(true);
        let mut leases = if takes_writes { leases_of(store) } else { Vec::new() };
        let earlier = std::mem::take(&mut self.seen);
        leases.retain(|lease| {
            let known = earlier.get(&lease.name).filter(|(time, _)| *time == lease.expire_ms);
            let since = known.map_or(now, |(_, since)| *since);
            self.seen.insert(lease.name.clone(), (lease.expire_ms, since));
            lease.is_revoked() || since.elapsed() >= LEASE_TIME
        });
        if leases.is_empty() || self.worker.as_ref().is_some_and(|one| !one.is_finished()) {
            return;
        }

        let server = server.clone();
        let store = store.clone();
        let work = move || {
            for lease in &leases {
                // After a failure, a later check starts again.
                let _ = advance(&server, &store, lease);
            }
        };
        self.worker = thread::spawn("import-lease", work).ok();
    }

    /// Waits for the thread, after shutdown has been requested.
    pub(super) fn finish(self) {
        if let Some(worker) = self.worker {
            let _ = worker.join();
        }
    }
}

fn leases_of(store: &Store) -> Vec<Lease> {
    Lease::all(&store.view(), store.redis()).unwrap_or_else(|error| {
        tracing::debug!(%error, "cannot look for unfinished imports");
        Vec::new()
    })
}

/// Revokes a lease, or makes one pass over all groups if it is revoked.
fn advance(server: &Server, store: &Store, lease: &Lease) -> Option<()> {
    let Marker { postponed } = serde_json::from_slice(&lease.value).ok()?;
    let propose = |group: GroupId, request: &[u8]| {
        // A resumed import has a new lease, and postpones the times again.
        let is_same =
            |found: &Lease| found.name == lease.name && found.expire_ms == lease.expire_ms;
        if server.shutdown.is_asked()
            || !store.is_primary()
            || !leases_of(store).iter().any(is_same)
        {
            return None;
        }
        match server.node() {
            Some(node) => thread::block_on(node.propose_to(group, request, true)).ok(),
            None => store.propose_housekeeping([request].into_iter())?.wait().pop()?,
        }
    };

    let database = store.database();
    if !lease.is_revoked() {
        propose(store.id(), &lease.revocation()).filter(|reply| reply.starts_with(b":1"))?;
        tracing::warn!(
            database,
            "an unfinished import has gone silent, so the expiry times that it has postponed are \
             being restored; the keys are incomplete until you resume the import"
        );
        return Some(());
    }

    let groups = match server.node() {
        Some(node) => node.map()?.groups_of(database).map(|(group, _)| group).collect(),
        None => vec![store.id()],
    };
    let mut has_found_work = false;
    for group in groups {
        let mut pass = Pass::new(postponed.clone());
        while let Some(request) = pass.request() {
            pass = Pass::after(&propose(group, &request)?)?;
        }
        has_found_work |= pass.has_found_work();
    }

    if !has_found_work {
        propose(store.id(), &lease.end()).filter(|reply| reply.starts_with(b":1"))?;
        tracing::info!(database, "the expiry times of the unfinished import are restored");
    }
    Some(())
}
