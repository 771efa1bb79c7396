//! Proposes an entry to any group of the cluster, whether or not this node has a replica of it.
//! This implements `Node::propose_to`. A *throttled* proposer gets its reply only after the pause
//! that the group's write rate limit demands.
//!
//! The entry goes to the local replica if there is one, and then to the other replicas in turn,
//! starting with the preferred leader. The next one is tried only if the entry was certainly not
//! appended, so it is appended at most once.
//!
//! ```text
//! request: | group id (8) | 1 if the proposer is throttled, or else 0 (1) | entry |
//! ```
//!
//! The response is a `PeerMessage::ForwardReply`, with which a leader also answers the proposals
//! that its followers forward.

use std::sync::Weak;
use std::time::Duration;

use strandline_engine::Pause;
use strandline_replication::group::{Failure, GroupId, LogId, NodeId, PeerMessage, Refusal};

use super::{Inner, Node};
use crate::GroupHandle;
use crate::group::network::services::{REQUEST_TIMEOUT, RequestError, service};
use crate::platform::clock::Delay;
use crate::sync::until;

/// How long a replica waits for the outcome. It is shorter than the timeout of a remote caller, so
/// that the answer still reaches that caller.
const OUTCOME_TIMEOUT: Duration = REQUEST_TIMEOUT.saturating_sub(Duration::from_secs(1));

type Outcome = Result<Vec<u8>, Failure>;

/// Offers the entry to the local replica, and then to the others, until one does not refuse it.
pub(super) async fn propose(
    node: &Node,
    group: GroupId,
    entry: &[u8],
    is_throttled: bool,
) -> Outcome {
    let map = node.map();
    let plan = map.as_ref().and_then(|map| map.groups.get(&group));
    let placements = plan.iter().flat_map(|plan| &plan.replicas);
    let mut candidates: Vec<NodeId> = placements.map(|placement| placement.node()).collect();
    let preferred = plan.and_then(|plan| plan.preferred_leader);
    candidates.sort_by_key(|node| Some(*node) != preferred);

    let mut outcome = propose_locally(node.hosted(group), entry, is_throttled).await;
    for peer in candidates.into_iter().filter(|peer| *peer != node.id()) {
        if !matches!(&outcome, Err(Failure::Refused(refusal)) if is_local(refusal)) {
            break;
        }
        let request = [&group.0.to_le_bytes()[..], &[u8::from(is_throttled)], entry].concat();
        outcome = match node.request(peer, service::PROPOSE, request).await {
            Ok(response) => decode(response),
            // The peer may have appended the entry, so no other peer may be tried.
            Err(RequestError::Unknown(_)) => Err(Failure::Unknown),
            Err(RequestError::Overloaded) => Err(Failure::Refused(Refusal::Overloaded)),
            Err(RequestError::Unreachable(_) | RequestError::NoService(_)) => outcome,
            Err(error) => Err(Failure::Refused(Refusal::Invalid(error.to_string()))),
        };
    }
    outcome
}

/// Whether this refusal concerns only the node that gave it, so that another node may accept.
fn is_local(refusal: &Refusal) -> bool {
    use Refusal::{Closed, LeaderUnreachable, Leaving, NoLeader, Stopped};
    matches!(refusal, NoLeader | LeaderUnreachable(_) | Leaving | Stopped | Closed)
}

async fn propose_locally(group: Option<GroupHandle>, entry: &[u8], is_throttled: bool) -> Outcome {
    let group = group.ok_or(Failure::Refused(Refusal::NoLeader))?;
    let mut deadline = Delay::new(OUTCOME_TIMEOUT);
    let outcome = until(&mut deadline, group.propose(entry).outcome()).await;
    let replies = outcome.unwrap_or(Err(Failure::Unknown))?;
    if !is_throttled {
        return Ok(replies);
    }

    // The pause ends at the deadline, because the caller must still get the outcome.
    let throttled = async {
        let mut pause = group.engine().pause_for(entry.len());
        while let Some(sleep) = pause.as_mut().and_then(Pause::next_sleep) {
            Delay::new(sleep).await;
        }
    };
    until(&mut deadline, throttled).await;
    Ok(replies)
}

/// Handles a request of the [`service::PROPOSE`] service.
pub(super) async fn serve(node: Weak<Inner>, request: Vec<u8>) -> Result<Vec<u8>, String> {
    let (group, rest) = request.split_first_chunk().ok_or("the proposal names no group")?;
    let (throttled, entry) = rest.split_first().ok_or("the proposal is truncated")?;
    let group = GroupId(u64::from_le_bytes(*group));
    let hosted = Node::upgrade(&node).and_then(|node| node.hosted(group));
    let (replies, failure) = match propose_locally(hosted, entry, *throttled != 0).await {
        Ok(replies) => (replies, None),
        Err(failure) => (Vec::new(), Some(failure)),
    };
    let executed = u64::from(failure.is_none());
    let last = LogId::default();
    Ok(PeerMessage::ForwardReply { id: 0, executed, last, failure, replies }.encode(group))
}

fn decode(response: Vec<u8>) -> Outcome {
    match PeerMessage::decode(response) {
        Ok((_, PeerMessage::ForwardReply { failure, replies, .. })) => {
            failure.map_or(Ok(replies), Err)
        }
        // The peer may have executed the entry, although its answer cannot be read.
        _ => Err(Failure::Unknown),
    }
}
