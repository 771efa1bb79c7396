//! Warns a node that is about to be removed from its cluster. `Node::change_map` calls `announce`
//! before it proposes a change of the cluster map.
//!
//! The other nodes close their links to a removed node as soon as they have the new map. Without a
//! warning, its clients would never learn the outcome of the requests that it has forwarded.
//!
//! 1. The node that proposes the removal sends a `DEPARTURE` request with the byte 1.
//! 2. The leaving node answers when its requests have finished.
//! 3. The proposer changes the map after that answer, or after `ANSWER_MAX`.
//! 4. If the change is refused, the proposer sends the byte 0, which withdraws the warning.
//!
//! The proposer's side is here. The server's proxy handles the request on the leaving node.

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

// The bodies of a `DEPARTURE` request.
const ANNOUNCED: u8 = 1;
const WITHDRAWN: u8 = 0;

/// Lets a running node finish its requests, if `change` may remove it from the map. Returns that
/// node.
pub(super) async fn announce(node: &Node, change: &MapChange) -> Option<NodeId> {
    let leaving = match change {
        MapChange::RemoveNode(id)
        | MapChange::RemoveMember { node: id, .. }
        | MapChange::Planned { step: Step::RemoveNode(id), .. } => *id,
        _ => return None,
    };

    // Only a node without replicas can leave the map. `RemoveMember` takes replicas away from a
    // node that has some, but removes a node that has none. A change can be applied twice if its
    // proposer fails, so one `RemoveMember` can do both. Try the change on this node's map:
    //
    // - If it has an effect, warn when the node has no replica afterwards. This includes the
    //   ordinary removal of a node that was already empty.
    // - If it has no effect (`next` is `None`), warn even when one replica is left. The change may
    //   be applied to a newer map in which that replica is gone.
    let map = node.map()?;
    let next = map.apply(change).ok()?;
    let is_last_step =
        next.map_or(map.replica_count(leaving) <= 1, |next| next.replica_count(leaving) == 0);
    if !is_last_step || node.liveness().health(leaving) == Health::Down {
        return None;
    }

    let answer = node.request(leaving, service::DEPARTURE, vec![ANNOUNCED]);
    until(&mut Delay::new(ANSWER_MAX), answer).await;
    Some(leaving)
}

/// Tells a node that the removal which was announced has been refused.
pub(super) fn call_off(node: &Node, staying: NodeId) {
    node.notify(staying, service::DEPARTURE, vec![WITHDRAWN]);
}
