//! Warns a node that is about to be removed from its cluster.
//!
//! The other nodes close their links to it as soon as they have the new map. Its clients would
//! then never learn what has become of the requests that it has passed on.

use std::time::Duration;

use strandline_replication::cluster::planner::Step;
use strandline_replication::cluster::{Health, MapChange};
use strandline_replication::group::NodeId;

use super::Node;
use crate::group::network::services::service;
use crate::platform::clock::Delay;
use crate::sync::until;

/// How long a removal waits for the node. One that hangs must still be removable.
const ANSWER_MAX: Duration = Duration::from_secs(3);

/// Lets a running node finish its requests, if `change` may remove it from the map. Returns that
/// node.
pub(super) async fn announce(node: &Node, change: &MapChange) -> Option<NodeId> {
    let leaving = match change {
        MapChange::RemoveNode(id)
        | MapChange::RemoveMember { node: id, .. }
        | MapChange::Planned { step: Step::RemoveNode(id), .. } => *id,
        _ => return None,
    };

    // A node stays in the map while it has replicas. A change that takes its last one can be applied
    // twice, if its proposer fails. One that repeats a removal can meet a newer map.
    let map = node.map()?;
    let next = map.apply(change).ok()?;
    let is_last_step =
        next.map_or(map.replica_count(leaving) <= 1, |next| next.replica_count(leaving) == 0);
    if !is_last_step || node.liveness().health(leaving) == Health::Down {
        return None;
    }

    let answer = node.request(leaving, service::DEPARTURE, vec![1]);
    until(&mut Delay::new(ANSWER_MAX), answer).await;
    Some(leaving)
}

/// Tells a node that the removal which was announced has been refused.
pub(super) fn call_off(node: &Node, staying: NodeId) {
    node.notify(staying, service::DEPARTURE, vec![0]);
}
