//! Plans the recovery of a cluster that has permanently lost a majority.
//!
//! The caller asks every node for a [`NodeReport`]. Nodes that do not answer are taken to be lost.
//! Two kinds of majority can be missing, independently of each other:
//!
//! - **The acceptors of the map.** One survivor then *forces* a new version: it writes that version
//!   without Paxos.
//! - **The voters of a group.** The group is then rebuilt from the most up-to-date surviving log,
//!   the *seed*, by [`MapChange::RecoverGroup`]. Entries that only the lost nodes had are gone.
//!
//! Lost nodes stay in the map. One that returns receives the new version, which no longer lists its
//! old replicas, so they neither vote nor serve. One that returns with an empty disk joins as
//! usual.
//!
//! A node that was taken to be lost may in fact be running, and an operator may have run a recovery
//! there too. Both sides then continue from the same version with different data, and only their
//! [`RecoveryHistory`] tells them apart.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{ClusterMap, DirectoryId, GroupPlan, MapChange, MapError, Placement};
use crate::ids::{GroupId, LogId, NodeId};
use crate::{Index, Participation, RecoveryStatus, ReplicaId, Role, Status, Term};

/// Identifies the recoveries from which a map descends. Of two histories that have diverged, the
/// greater one wins: the one with more recoveries, or with the later last one if the counts are
/// equal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RecoveryHistory {
    count: usize,
    last_ms: u64,
}

impl ClusterMap {
    /// Summarizes [`recoveries_ms`](Self::recoveries_ms).
    pub fn history(&self) -> RecoveryHistory {
        let last_ms = self.recoveries_ms.last().copied().unwrap_or(0);
        RecoveryHistory { count: self.recoveries_ms.len(), last_ms }
    }

    /// Whether this map has gone through all the recoveries of `other`.
    pub(super) fn descends_from(&self, other: RecoveryHistory) -> bool {
        let place = other.count.checked_sub(1);
        place.is_none_or(|place| self.recoveries_ms.get(place) == Some(&other.last_ms))
    }

    /// Whether `other` comes from a separate recovery, over which this map prevails.
    pub fn supersedes(&self, other: RecoveryHistory) -> bool {
        self.history() > other && !self.descends_from(other)
    }
}

/// The state of one node that has answered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The node's directory, by which the map names it as an acceptor.
    pub directory: DirectoryId,
    /// The version of its map, or 0 if it has none.
    pub map_version: u64,
    /// Its replicas that take part in their groups.
    pub replicas: Vec<Survivor>,
}

/// A replica on a node that has answered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survivor {
    group: u64,
    placement: Placement,
    /// The term and the index of the last entry in its log, which order logs as in a Raft election.
    last: (Term, u64),
    committed: u64,
    is_leader: bool,
    /// Whether it may have lost entries that it has acknowledged.
    is_recovering: bool,
    is_corrupt: bool,
    /// The voters in the replica's membership, and the outgoing ones if that is joint.
    voters: [Vec<ReplicaId>; 2],
}

impl Survivor {
    /// Describes a replica, or returns `None` if it does not take part in its group.
    pub fn of(group: GroupId, status: &Status, is_witness: bool) -> Option<Survivor> {
        (status.participation == Participation::Active).then(|| Survivor {
            group: group.0,
            placement: Placement {
                replica: status.id,
                is_witness,
                directory: Some(status.directory),
            },
            last: (status.last_term, status.last.0),
            committed: status.committed.0,
            is_leader: status.role == Role::Leader,
            is_recovering: status.recovery_status != RecoveryStatus::Normal,
            is_corrupt: status.is_log_corrupt || status.state_corruption.is_some(),
            voters: [status.membership.voters(), status.membership.outgoing.clone()],
        })
    }
}

/// The rebuilding of one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupRecovery {
    /// The group.
    pub group: GroupId,
    /// The survivor from whose log the group continues.
    pub seed: Placement,
    /// The last entry of that log. Later entries are lost.
    pub last: LogId,
    /// The last entry that any survivor knows to be committed. If it is after `last`, acknowledged
    /// writes are certainly lost. Entries between it and `last` take effect.
    pub committed: Index,
    /// The other survivors.
    pub others: Vec<Placement>,
    /// The nodes whose voters are missing.
    pub missing: BTreeSet<NodeId>,
}

/// The steps that bring a cluster back into service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryPlan {
    /// The nodes that did not answer.
    pub silent: BTreeSet<NodeId>,
    /// Whether a majority of the acceptors is lost, so that the map must be forced.
    pub forces_map: bool,
    /// The groups that cannot elect a leader and can be rebuilt.
    pub groups: Vec<GroupRecovery>,
    /// The groups of which no intact copy survives.
    pub without_copy: Vec<GroupId>,
}

impl RecoveryPlan {
    /// Compares the newest surviving map with the reports of the nodes that have answered.
    pub fn new(map: &ClusterMap, reports: &BTreeMap<NodeId, NodeReport>) -> RecoveryPlan {
        let is_alive = |(node, directory): &(&NodeId, &DirectoryId)| {
            reports.get(node).is_some_and(|report| report.directory == **directory)
        };
        let mut recovery = RecoveryPlan {
            silent: map.nodes.keys().copied().filter(|id| !reports.contains_key(id)).collect(),
            forces_map: 2 * map.acceptors.iter().filter(is_alive).count() <= map.acceptors.len(),
            ..RecoveryPlan::default()
        };
        for (group, plan) in &map.groups {
            let replicas = reports.values().flat_map(|report| &report.replicas);
            let survivors: Vec<&Survivor> = replicas
                .filter(|survivor| {
                    survivor.group == group.0 && plan.lists(survivor.placement.replica)
                })
                .collect();
            if !can_elect(&survivors) {
                match rebuild(*group, plan, &survivors) {
                    Some(rebuilt) => recovery.groups.push(rebuilt),
                    None => recovery.without_copy.push(*group),
                }
            }
        }
        recovery
    }

    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        !self.forces_map && self.groups.is_empty()
    }

    /// The changes that rebuild the groups.
    pub fn changes(&self) -> impl Iterator<Item = MapChange> {
        self.groups.iter().cloned().map(|GroupRecovery { group, seed, last, others, .. }| {
            MapChange::RecoverGroup { group, seed, last, others }
        })
    }

    /// Returns `map` with all [`changes`](Self::changes), ready to be forced. `now_ms` is the wall
    /// clock, which identifies this recovery.
    ///
    /// # Errors
    ///
    /// [`MapError`] if the plan was made for another map.
    pub fn forced_map(&self, map: &ClusterMap, now_ms: u64) -> Result<ClusterMap, MapError> {
        let mut forced = map.clone();
        forced.recoveries_ms.push(now_ms);
        forced.abandon_unbound_ids(now_ms);

        for change in self.changes() {
            forced = forced.apply(&change)?.unwrap_or(forced);
        }
        Ok(forced)
    }
}

/// Whether the survivors have a leader or will elect one by themselves.
fn can_elect(survivors: &[&Survivor]) -> bool {
    let Some(newest) = survivors.iter().max_by_key(|survivor| survivor.last) else { return false };
    let has_quorum = |counts: fn(&Survivor) -> bool| {
        let is_present = |id: &&ReplicaId| {
            survivors.iter().any(|survivor| survivor.placement.replica == **id && counts(survivor))
        };
        let is_majority = |ids: &[ReplicaId]| 2 * ids.iter().filter(is_present).count() > ids.len();
        let [voters, outgoing] = &newest.voters;
        is_majority(voters) && (outgoing.is_empty() || is_majority(outgoing))
    };

    // With a leader, recovering and corrupt survivors count too, because the leader repairs them. A
    // leader alone proves nothing, since it may not have noticed yet that its quorum is gone.
    survivors.iter().any(|survivor| survivor.is_leader) && has_quorum(|_| true)
        || has_quorum(|survivor| !survivor.is_recovering && !survivor.is_corrupt)
}

/// Chooses the seed of a group. Returns `None` if no survivor has an intact copy of the data.
fn rebuild(group: GroupId, plan: &GroupPlan, survivors: &[&Survivor]) -> Option<GroupRecovery> {
    // An empty log is a valid copy only on one of the group's initial members, where it can mean
    // that the group never started. Any other empty replica has simply not received the data.
    let has_data = |survivor: &Survivor| {
        survivor.last.1 > 0 || plan.founders.contains(&survivor.placement.replica)
    };
    let copies = survivors.iter().filter(|survivor| {
        !survivor.placement.is_witness && !survivor.is_corrupt && has_data(survivor)
    });
    let seed = copies.max_by_key(|survivor| survivor.last)?;
    let placements = || survivors.iter().map(|survivor| survivor.placement);
    let is_missing = |id: &&ReplicaId| placements().all(|placement| placement.replica != **id);
    let missing = seed.voters.iter().flatten().filter(is_missing);
    Some(GroupRecovery {
        group,
        seed: seed.placement,
        last: LogId { index: Index(seed.last.1), term: seed.last.0.0 },
        committed: Index(survivors.iter().map(|survivor| survivor.committed).max()?),
        others: placements().filter(|placement| *placement != seed.placement).collect(),
        missing: missing.map(|id| NodeId::hosting(*id)).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;

    #[test]
    fn a_report_matches_the_golden_file() {
        let directory = DirectoryId(7);
        let survivor = Survivor {
            group: 2,
            placement: Placement {
                replica: ReplicaId(3),
                is_witness: false,
                directory: Some(directory),
            },
            last: (Term(4), 300),
            committed: 299,
            is_leader: true,
            is_recovering: false,
            is_corrupt: true,
            voters: [vec![ReplicaId(1), ReplicaId(3)], vec![ReplicaId(5)]],
        };
        let report = NodeReport { directory, map_version: 9, replicas: vec![survivor] };

        let encoded = [postcard::to_vec(&report).unwrap()];
        golden::assert_matches(golden::PEER_PROTOCOL, "recovery-report.txt", &encoded);
    }
}
