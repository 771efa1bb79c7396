//! Places replicas on nodes, gives them to directories and removes them.
//! A *placement* says that a node should have a replica of a group, and names the replica's id. An
//! empty directory on that node must *bind* the placement to itself before it takes part in Raft.
//! Each id is given to only one directory, so a node that has lost its disk cannot vote a second
//! time under its old id. See `raft/replica/identity.rs`.

use std::collections::BTreeMap;

use strandline_disk::canary;

use super::{MapError, invalid};
use crate::Term;
use crate::cluster::{ClusterMap, CommitRule, DirectoryId, Leaving, Placement, Recovery};
use crate::ids::{GroupId, LogId, NodeId};

pub(super) fn add(map: &mut ClusterMap, group: GroupId, node: NodeId) -> Result<(), MapError> {
    if map.plan_mut(group)?.placement_on(node).is_some() {
        return Ok(());
    }
    let entry = map.node_mut(node)?;
    if entry.is_proxy {
        return invalid(format!("node {node} is a proxy and holds no replicas"));
    }
    let is_witness = entry.is_witness;
    let replica = map.new_replica_id(node);
    map.plan_mut(group)?.replicas.push(Placement { replica, is_witness, directory: None });
    Ok(())
}

pub(super) fn remove(map: &mut ClusterMap, group: GroupId, node: NodeId) -> Result<(), MapError> {
    let plan = map.plan_mut(group)?;
    if let Some(placement) = plan.placement_on(node).copied() {
        plan.replicas.retain(|other| other.replica != placement.replica);
        plan.leaving.insert(placement.replica, Leaving::Removed);
        plan.preferred_leader.take_if(|leader| *leader == node);
    }
    if plan.replicas.iter().all(|placement| placement.is_witness) {
        return invalid(format!(
            "node {node} holds the last copy of group {group}; add another replica first"
        ));
    }
    Ok(())
}

/// Gives the placement `seen` to `directory`, with a new replica id if another directory had it.
pub(super) fn bind(
    map: &mut ClusterMap,
    group: GroupId,
    seen: &Placement,
    directory: DirectoryId,
) -> Result<(), MapError> {
    // A late request from a disk that has since been replaced must not displace its successor.
    let plan = map.plan_mut(group)?;
    let Some(at) = plan.replicas.iter().position(|placement| placement == seen) else {
        return Ok(());
    };
    let is_taken = seen.directory.is_some_and(|owner| owner != directory);
    if is_taken && !canary!("cluster/empty-disk-votes") {
        replace_lost(map, group, at)?;
    }

    let placement = &mut map.plan_mut(group)?.replicas[at];
    assert!(
        placement.directory.is_none_or(|owner| owner == directory)
            || canary!("cluster/empty-disk-votes"),
        "a replica id never passes to a second directory"
    );
    placement.directory = Some(directory);
    Ok(())
}

/// Gives the placement at position `at` a new, unbound id.
fn replace_lost(map: &mut ClusterMap, group: GroupId, at: usize) -> Result<(), MapError> {
    let old = map.plan_mut(group)?.replicas[at];
    let replica = map.new_replica_id(old.node());
    let plan = map.plan_mut(group)?;
    plan.replicas[at] = Placement { replica, directory: None, ..old };
    plan.leaving.insert(old.replica, Leaving::DiskLost);
    Ok(())
}

pub(super) fn prefer_leader(
    map: &mut ClusterMap,
    group: GroupId,
    node: NodeId,
    instead_of: Option<NodeId>,
) -> Result<(), MapError> {
    let plan = map.plan_mut(group)?;
    if plan.placement_on(node).is_none_or(|placement| placement.is_witness) {
        return invalid(format!("node {node} holds no copy of group {group}"));
    }
    if plan.preferred_leader == instead_of {
        plan.preferred_leader = Some(node);
    }
    Ok(())
}

pub(super) fn set_preferred_leader(
    map: &mut ClusterMap,
    group: GroupId,
    node: Option<NodeId>,
) -> Result<(), MapError> {
    let plan = map.plan_mut(group)?;
    if let Some(node) = node
        && plan.placement_on(node).is_none_or(|placement| placement.is_witness)
    {
        return invalid(format!(
            "node {node} cannot lead group {group}; choose a member that is not a witness"
        ));
    }
    plan.preferred_leader = node;
    Ok(())
}

/// Rebuilds a group that has lost its majority from the log of the survivor `seed`, which ends at
/// `last`. The `others` are survivors too, and keep their directories. See
/// `MapChange::RecoverGroup`.
pub(super) fn recover(
    map: &mut ClusterMap,
    group: GroupId,
    seed: &Placement,
    last: LogId,
    others: &[Placement],
) -> Result<(), MapError> {
    let mut plan = map.plan_mut(group)?.clone();
    // A repetition finds that the last recovery had the same seed.
    if plan
        .recovery
        .as_ref()
        .is_some_and(|done| done.new_ids.get(&seed.replica) == Some(&done.seed))
    {
        return Ok(());
    }
    if !plan.lists(seed.replica) || seed.is_witness {
        return invalid(format!("replica {} holds no current copy of group {group}", seed.replica));
    }

    let mut survivors: Vec<&Placement> =
        others.iter().filter(|other| plan.wants(other.replica)).collect();
    survivors.insert(0, seed);
    if plan.placement_on(seed.node()).is_none() {
        plan.replicas.insert(0, *seed);
    }

    // Every id changes, so that no old member can address a member of the rebuilt group.
    let mut new_ids = BTreeMap::new();
    for placement in &mut plan.replicas {
        let survivor = survivors.iter().find(|survivor| survivor.node() == placement.node());
        placement.replica = map.new_replica_id(placement.node());
        placement.directory = survivor.and_then(|survivor| survivor.directory);
        new_ids.extend(survivor.map(|survivor| (survivor.replica, placement.replica)));
    }

    let seed = new_ids[&seed.replica];
    plan.founders.clear();
    plan.leaving.clear();
    // Under `majority` there is no in-sync set. A new epoch voids the changes of the old leaders.
    plan.in_sync = [seed].into_iter().filter(|_| plan.commit == CommitRule::All).collect();
    plan.in_sync_epoch += 1;
    plan.recovery =
        Some(Recovery { seed, last_term: Term(last.term), last: last.index.0, new_ids });

    *map.plan_mut(group)? = plan;
    Ok(())
}

/// The least number of generations that are skipped when a map is *forced*: written by one
/// survivor, without Paxos. A generation is the counter that makes each new replica id unique.
const GENERATION_GAP: u32 = 100_000;

impl ClusterMap {
    /// Prepares this version to be forced after a majority of the acceptors was lost. Versions that
    /// no survivor has seen may have allocated replica ids and given placements to directories, so
    /// none of those ids may be handed out again.
    pub(in crate::cluster) fn abandon_unbound_ids(&mut self, now_ms: u64) {
        // Another survivor may be running a separate recovery. The jitter makes it unlikely that
        // both hand out the same ids.
        let jitter =
            u32::try_from(now_ms % u64::from(GENERATION_GAP)).expect("it is below the gap");
        self.last_generation += GENERATION_GAP + jitter;

        let mut unbound = Vec::new();
        for (group, plan) in &self.groups {
            let places = plan.replicas.iter().enumerate();
            let places = places.filter(|(_, placement)| placement.directory.is_none());
            unbound.extend(places.map(|(at, _)| (*group, at)));
        }
        for (group, at) in unbound {
            replace_lost(self, group, at).expect("the group exists");
        }
    }
}
