//! Gives the node's planner the server's settings and the sizes of its slots.

use std::sync::Arc;
use std::time::Duration;

use strandline_node::{NodeId, PlannerOptions, Result};

use crate::config::Config;
use crate::state::Server;

/// Returns the planner's settings.
pub(crate) fn options(config: &Config) -> PlannerOptions {
    let wait_ms = config.rebuild_after_ms;
    PlannerOptions {
        zone: config.zone.clone(),
        groups_per_node: config.groups_per_node,
        rebuild_after: (wait_ms > 0).then(|| Duration::from_millis(wait_ms)),
    }
}

/// Makes a cluster node take part in automatic repair and balancing.
pub(crate) fn start(server: &Arc<Server>) -> Result<()> {
    let Some(node) = server.node() else { return Ok(()) };
    let (options, server) = (options(&server.config()), Arc::downgrade(server));
    node.start_planner(options, move |group| {
        let store = server.upgrade().and_then(|server| server.store(group));
        let usages = store.map(|store| store.redis().slots.usages()).unwrap_or_default();
        usages.into_iter().map(|(slot, usage)| (slot, usage.bytes)).collect()
    })
}

/// Returns the reply to `MEMBER PROGRESS`, which is empty when no work is left.
pub(crate) async fn progress(server: &Server, subject: NodeId) -> String {
    let Some(node) = server.node() else { return String::new() };
    let options = options(&server.config());
    node.planner_progress(&options, subject).await.unwrap_or_default()
}
