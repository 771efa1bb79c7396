//! Gives the node's planner the server's zone and the sizes of its slots.

use std::sync::Arc;

use strandline_node::Result;

use crate::state::Server;

/// Makes a cluster node take part in automatic repair and balancing.
pub(crate) fn start(server: &Arc<Server>) -> Result<()> {
    let Some(node) = server.node() else { return Ok(()) };
    let zone = server.config().zone.clone();
    let server = Arc::downgrade(server);
    node.start_planner(zone, move |group| {
        let store = server.upgrade().and_then(|server| server.store(group));
        let usages = store.map(|store| store.redis().slots.usages()).unwrap_or_default();
        usages.into_iter().map(|(slot, usage)| (slot, usage.bytes)).collect()
    })
}
