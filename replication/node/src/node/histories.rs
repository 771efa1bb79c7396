//! Compares a replica that has left its group with that group, before its directory is deleted.
//!
//! If a node is rolled back to an old copy of its disk, a group can elect a leader that lacks
//! committed entries. The group then has *two histories*. A replica that still has those entries
//! normally reports the [`Conflict`] when that leader contacts it. But if the replica was down, the
//! group may have replaced it, and deleting it would destroy the only copy of acknowledged writes.
//!
//! 1. The node reads the replica's *commit point*, the last entry that it knew to be committed.
//! 2. It asks the group's members in turn whether they have that entry.
//! 3. If one has it, the entry is *covered*, and the directory may be deleted.
//! 4. If one has a different entry there, the node stops serving and keeps its files.
//! 5. If none can tell, the node asks again after a pause.
//!
//! The `host` thread calls `is_covered` before it deletes a replica, and `poll` to collect the
//! answers. `serve` is the side of the member that is asked.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::time::Duration;

use strandline_replication::cluster::GroupPlan;
use strandline_replication::group::{GroupId, NodeId};
use strandline_replication::{CommitPoint, Comparison, Conflict, Index};
use tokio::sync::oneshot::{self, error::TryRecvError};

use super::{Inner, Node};
use crate::group::network::services::service;

/// The pause after no member could answer.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The number of attempts after which a comparison without a result is reported: at least 30 s.
const ATTEMPTS_BEFORE_WARNING: u32 = 150;

/// The first member that could tell, and its answer.
type Answer = Option<(NodeId, Comparison)>;

/// Answers a request to [`service::HISTORY`].
pub(super) async fn serve(node: Weak<Inner>, request: Vec<u8>) -> Result<Vec<u8>, String> {
    let (group, point): (u64, CommitPoint) =
        postcard::from_bytes(&request).map_err(|error| error.to_string())?;
    let replica = Node::upgrade(&node).and_then(|node| node.hosted(GroupId(group)));

    let comparison = match replica.and_then(|replica| replica.compare(point)) {
        Some(answer) => answer.await.unwrap_or(Comparison::Unknown),
        None => Comparison::Unknown,
    };
    postcard::to_stdvec(&comparison).map_err(|error| error.to_string())
}

/// The comparisons of this node's departed replicas.
#[derive(Default)]
pub(super) struct Comparisons {
    pending: BTreeMap<GroupId, (CommitPoint, oneshot::Receiver<Answer>)>,
    /// The entries that their groups have confirmed, each with its index and its term's mark. The
    /// *mark* is a random number from the term's leader, which tells two leaders of one term apart.
    covered: BTreeSet<(GroupId, u64, u64)>,
    /// For each group, the number of attempts that have had no result.
    attempts: BTreeMap<GroupId, u32>,
}

impl Comparisons {
    /// Returns whether the group has confirmed `point`, and otherwise starts to ask it.
    pub(super) fn is_covered(
        &mut self,
        node: &Node,
        group: GroupId,
        plan: &GroupPlan,
        point: CommitPoint,
    ) -> bool {
        if self.covered.remove(&(group, point.index, point.mark)) {
            return true;
        }
        self.pending.entry(group).or_insert_with(|| (point, ask(node, group, plan, point)));
        false
    }

    /// Takes the answers that have arrived, and fences the node if one shows a conflict. Returns
    /// whether the departed replicas should be reviewed again.
    pub(super) fn poll(&mut self, node: &Node) -> bool {
        let count = self.pending.len();
        self.pending.retain(|group, (point, answer)| {
            match answer.try_recv() {
                Err(TryRecvError::Empty) => return true,
                Ok(Some((_, Comparison::Covered))) => {
                    self.covered.insert((*group, point.index, point.mark));
                    self.attempts.remove(group);
                }
                Ok(Some((peer, Comparison::Differs(term)))) => {
                    node.inner.network.control.fence_diverged(Conflict {
                        group: *group,
                        index: Index(point.index),
                        own: (node.id(), point.term),
                        other: (peer, term),
                        committed: Index(point.index),
                    });
                }

                // The group may be down, or belong to another history that is still shorter.
                Ok(_) | Err(TryRecvError::Closed) => {
                    let attempts = self.attempts.entry(*group).or_default();
                    *attempts = attempts.saturating_add(1);
                    if *attempts == ATTEMPTS_BEFORE_WARNING {
                        tracing::warn!(
                            group = group.0,
                            entry = point.index,
                            "a removed replica is kept until its group confirms this committed \
                             entry; if the group is up, a node may have been rolled back"
                        );
                    }
                }
            }
            false
        });
        self.pending.len() < count && node.fenced().is_none()
    }
}

/// Asks one member after another. The task does not hold the node, which may close meanwhile.
fn ask(
    node: &Node,
    group: GroupId,
    plan: &GroupPlan,
    point: CommitPoint,
) -> oneshot::Receiver<Answer> {
    let network = &node.inner.network;
    let liveness = network.control.liveness();
    let body = postcard::to_stdvec(&(group.0, point)).expect("a vector can grow");

    let members = plan.replicas.iter().map(|placement| placement.node());
    let requests: Vec<_> = members
        .filter(|peer| !liveness.suspected.contains(peer))
        .map(|peer| (peer, network.services.request(peer, service::HISTORY, body.clone())))
        .collect();

    node.run(async move {
        for (peer, request) in requests {
            let answer = request.await.ok().and_then(|bytes| postcard::from_bytes(&bytes).ok());
            if let Some(answer @ (Comparison::Covered | Comparison::Differs(_))) = answer {
                return Some((peer, answer));
            }
        }
        tokio::time::sleep(RETRY_PAUSE).await;
        None
    })
}
