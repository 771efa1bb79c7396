//! Gives the node's planner the server's zone and the sizes of its slots.

use std::sync::Arc;

use strandline_node::Result;

use crate::core::Core;

/// Makes a cluster node take part in automatic repair and balancing.
pub(crate) fn start(core: &Arc<Core>) -> Result<()> {
    let Some(node) = core.node() else { return Ok(()) };
    let zone = core.config().zone.clone();
    let core = Arc::downgrade(core);
    node.start_planner(zone, move |group| {
        let store = core.upgrade().and_then(|core| core.store(group));
        let usages = store.map(|store| store.redis().slots.usages()).unwrap_or_default();
        usages.into_iter().map(|(slot, usage)| (slot, usage.bytes)).collect()
    })
}
