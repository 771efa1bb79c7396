//! Derives a replica's identity from the cluster map. `Reconciler::review` calls `judge` regularly
//! on every replica, and carries out the verdict.
//!
//! A replica in a new directory is *dormant*: it has no id, and ignores all messages. It *binds*
//! its node's placement to the directory with a change of the map, and takes the id once the map
//! names its directory. A *fenced* replica neither votes, acknowledges nor serves.
//!
//! | the replica | the map | result |
//! |---|---|---|
//! | dormant | has a placement on this node for this directory | takes its id |
//! | dormant | has a placement on this node, unbound or of another directory | binds it |
//! | has an id | lists it as wanted or as leaving | takes part |
//! | has an id | is too old to know it | stays as it is |
//! | has an id | has given it a new id after `cluster recover` | takes the new id |
//! | has an id | does not list it | is fenced |
//!
//! A *placement* is the entry of the map that gives a node a replica id in a group. Paxos decides
//! each binding once, so an id never belongs to two directories. Otherwise a node with a new disk
//! could vote a second time in a term.

use std::cmp::Ordering;

use strandline_disk::canary;

use crate::cluster::{ClusterMap, GroupPlan, MapChange};
use crate::group::{GroupId, NodeId};
use crate::raft::replica::identity::Assignment;
use crate::{Member, MemberRole, Participation, ReplicaId, Status};

/// The action that the map asks of a replica.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Wait,
    Bind(MapChange),
    Take(Assignment),
    Participate,
    Fence,
}

pub(super) fn judge(map: &ClusterMap, group: GroupId, status: &Status) -> Verdict {
    let plan = map.groups.get(&group);
    match status.participation {
        Participation::Dormant => plan.map_or(Verdict::Wait, |plan| bind(plan, group, status)),
        Participation::Changing => Verdict::Wait,
        // This map has not allocated the replica's id or group yet, so it is too old to fence the
        // replica. A node that has lost its copy of the map can be given an old version by a peer.
        _ if status.id.generation() > map.last_generation || group.0 > map.last_group => {
            Verdict::Wait
        }
        _ => plan.map_or(Verdict::Fence, |plan| check_member(plan, status)),
    }
}

fn bind(plan: &GroupPlan, group: GroupId, status: &Status) -> Verdict {
    let directory = status.directory;
    match plan.placement_on(NodeId::hosting(status.id)) {
        None => Verdict::Wait,
        Some(placement) if placement.directory == Some(directory) => {
            Verdict::Take(Assignment { id: placement.replica, is_seed: false })
        }
        Some(placement) => {
            Verdict::Bind(MapChange::BindReplica { group, placement: *placement, directory })
        }
    }
}

/// Judges a replica that has an id. After `cluster recover`, the group continues from the log of
/// one survivor, the *seed*, and all survivors get new ids.
fn check_member(plan: &GroupPlan, status: &Status) -> Verdict {
    if let Some(recovery) = &plan.recovery
        && let Some(id) = recovery.new_ids.get(&status.id)
    {
        // A log that is at least as up to date as another holds all of its committed entries (Raft
        // paper, section 5.4). A survivor may therefore keep its data only if it is not ahead of
        // the seed. The logs can have changed since the operator's command compared them.
        let order = (status.last_term, status.last.0).cmp(&(recovery.last_term, recovery.last));
        let is_seed = *id == recovery.seed;
        let is_usable = if is_seed {
            order != Ordering::Less && !status.is_log_corrupt
        } else {
            order != Ordering::Greater || canary!("group/newer-survivor-keeps-data")
        };
        return if is_usable {
            Verdict::Take(Assignment { id: *id, is_seed })
        } else {
            Verdict::Fence
        };
    }
    if plan.lists(status.id) || canary!("group/old-member-not-fenced") {
        Verdict::Participate
    } else {
        Verdict::Fence
    }
}

/// The group's initial Raft membership.
pub(super) fn founders(map: &ClusterMap, plan: &GroupPlan) -> Vec<Member> {
    let member = |id: &ReplicaId| {
        let node = NodeId::hosting(*id);
        let is_witness = match plan.placement_on(node) {
            Some(placement) => placement.is_witness,
            None => map.nodes.get(&node).is_some_and(|node| node.is_witness),
        };
        Member { id: *id, role: if is_witness { MemberRole::Witness } else { MemberRole::Voter } }
    };
    plan.founders.iter().map(member).collect()
}
