//! Compares a replica that has left its group with that group, before its directory is deleted
//! or an operator is told that it may be.
//!
//! If a node is rolled back to an old copy of its disk, a group can elect a leader that lacks
//! committed entries. The group then has *two histories*. A replica that still has those entries
//! normally reports the [`Conflict`] when that leader contacts it. But if the replica was down, the
//! group may have replaced it, and deleting it would destroy the only copy of acknowledged writes.
//!
//! 1. The node reads the replica's *commit point*, the last entry that it knew to be committed.
//! 2. It calls the group's members in turn, and asks whether they have that entry.
//! 3. If one has it, the entry is *covered*, and the directory may be deleted.
//! 4. If one has a different entry there, the node stops serving and keeps its files. It goes on
//!    asking all members, which report the conflict for as long as it does.
//! 5. If none can tell yet, the node asks again after a pause.
//! 6. If the group can never tell, as after a recovery, a node that stays in the cluster sets the
//!    replica aside. One that has been removed does not release its directory.
//!
//! The `host` thread calls `compare` for each replica that it has closed, and `poll` to collect
//! the answers. An `upkeep` task does the same for those that the application has opened itself.
//! `Calls::compare` is the side of the member that is asked.

use std::collections::BTreeMap;
use std::time::Duration;

use strandline_replication::cluster::ClusterMap;
use strandline_replication::cluster::joining::{Purpose, Verdict};
use strandline_replication::group::{GroupId, NodeId};
use strandline_replication::{CommitPoint, Comparison};
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::time::sleep;

use super::Node;
use crate::introduction::LOOK_TIMEOUT;

/// The pause after no member could answer.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The pause between the calls that remind the members of a conflict.
const REMINDER_PAUSE: Duration = Duration::from_secs(1);

/// The number of attempts after which a comparison without a result is reported: at least 30 s.
const ATTEMPTS_BEFORE_WARNING: u32 = 150;

/// The first member that could tell, and its answer.
type Answer = Option<(NodeId, Comparison)>;

/// The comparisons of this node's departed replicas.
#[derive(Default)]
pub(super) struct Comparisons {
    pending: BTreeMap<GroupId, (CommitPoint, oneshot::Receiver<Answer>)>,
    /// For each group, the last entry that it has confirmed or cannot verify, and which of the two.
    answers: BTreeMap<GroupId, (CommitPoint, Comparison)>,
    /// For each group, the number of attempts that have had no result.
    attempts: BTreeMap<GroupId, u32>,
}

impl Comparisons {
    /// Returns the group's answer about `point`, and starts to ask it while that is `Unknown`. A
    /// replica without a commit point has nothing to confirm, nor has one of a dropped group.
    pub(super) fn compare(
        &mut self,
        node: &Node,
        map: &ClusterMap,
        group: GroupId,
        point: Option<CommitPoint>,
    ) -> Comparison {
        let Some(point) = point.filter(|_| map.groups.contains_key(&group)) else {
            return Comparison::Covered;
        };
        if let Some((_, answer)) = self.answers.get(&group).filter(|(known, _)| *known == point) {
            return *answer;
        }
        self.pending.entry(group).or_insert_with(|| (point, ask(node, map, group, point)));
        Comparison::Unknown
    }

    /// Whether some group is being asked.
    pub(super) fn is_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Takes the answers that have arrived, and fences the node if one shows a conflict. Returns
    /// whether the departed replicas should be reviewed again.
    pub(super) fn poll(&mut self, node: &Node) -> bool {
        let count = self.pending.len();
        self.pending.retain(|group, (point, answer)| {
            match answer.try_recv() {
                Err(TryRecvError::Empty) => return true,
                Ok(Some((_, Comparison::Covered))) => {
                    tracing::info!(
                        group = group.0,
                        "the group has all committed writes of this node's removed replica"
                    );
                    self.answers.insert(*group, (*point, Comparison::Covered));
                    self.attempts.remove(group);
                }
                Ok(Some((_, Comparison::Unverifiable))) => {
                    tracing::warn!(
                        group = group.0,
                        "the group may lack committed writes of this node's removed replica, \
                         because it has since been recovered, or that replica is very old"
                    );
                    self.answers.insert(*group, (*point, Comparison::Unverifiable));
                    self.attempts.remove(group);
                }
                Ok(Some((peer, Comparison::Differs(term)))) => {
                    let conflict = point.conflict(*group, node.id(), (peer, term));
                    node.inner.network.control.fence_diverged(conflict);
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
    map: &ClusterMap,
    group: GroupId,
    point: CommitPoint,
) -> oneshot::Receiver<Answer> {
    let calls = node.inner.network.calls.clone();
    let purpose = Purpose::Compare { cluster: map.cluster, node: node.id(), group: group.0, point };
    let members = map.groups[&group].replicas.iter().map(|placement| placement.node());
    let mut members: Vec<_> = members
        .filter_map(|peer| Some((peer, map.nodes.get(&peer)?.peer_address.clone())))
        .collect();

    // Suspected members are asked too, because a removed node hears from none.
    let liveness = node.liveness();
    members.sort_by_key(|(peer, _)| liveness.suspected.contains(peer));

    let (sender, result) = oneshot::channel();
    node.spawn(async move {
        let call = |address| calls.call(address, purpose.clone(), LOOK_TIMEOUT);
        let mut found = None;
        for (peer, address) in &members {
            if let Ok(Verdict::Compared(comparison)) = call(address).await.map(|one| one.verdict)
                && comparison != Comparison::Unknown
            {
                found = Some((*peer, comparison));
                break;
            }
        }
        if found.is_none() {
            sleep(RETRY_PAUSE).await;
        }
        let _ = sender.send(found);

        // This ends with the node.
        if let Some((_, Comparison::Differs(_))) = found {
            for (_, address) in members.iter().cycle() {
                let _ = call(address).await;
                sleep(REMINDER_PAUSE).await;
            }
        }
    });
    result
}
