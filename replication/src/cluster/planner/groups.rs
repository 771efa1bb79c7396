//! Decides which groups a database has, and which node owns each.
//!
//! A group's *owner* is its preferred leader. A balanced database should have `groups_per_node`
//! groups for each node that can own one. A *surplus* group is one that is no longer needed: the
//! module `slots` moves its slots away, and it is then deleted.
//!
//! `next_step` calls `tidy`, `create` and `balance_owners` for each database, which a `Scope`
//! describes. Each returns at most one change of the map. A database is *balanced* if the planner,
//! not the operator, assigns its slots. A node is *lost* if it is down and is no longer waited for.
//! A *follower* is a node that replicates another because of `CLUSTER REPLICATE`.

use std::collections::BTreeSet;

use super::replicas::Placer;
use super::{Scope, Step, holders};
use crate::cluster::GroupPlan;
use crate::ids::{GroupId, NodeId};

/// Returns the groups that should give up their slots: those whose owner is draining or has become
/// another node's follower, and those without an owner that no node needs. If that would be all
/// groups, the slots would have nowhere to go, so the groups that have slots stay and their
/// replicas move instead.
pub(super) fn surplus(scope: &Scope<'_>) -> BTreeSet<GroupId> {
    let nodes = &scope.cluster.map.nodes;
    let is_surplus = |id: GroupId, plan: &GroupPlan| match plan.preferred_leader {
        Some(owner) => nodes[&owner].is_draining || nodes[&owner].replicates.is_some(),
        None if scope.is_balanced() => {
            next_owner(scope, plan).is_none_or(|(_, owned)| owned >= scope.cluster.groups_per_node)
        }
        None => !scope.occupied.contains(&id),
    };
    let groups = scope.groups.iter().filter(|(id, plan)| is_surplus(**id, plan));
    let mut surplus: BTreeSet<GroupId> = groups.map(|(id, _)| *id).collect();
    if surplus.len() == scope.groups.len() {
        surplus.retain(|id| !scope.occupied.contains(id));
    }
    surplus
}

/// Of the nodes with a replica of the group, returns the one that owns the fewest groups, and that
/// number. Running nodes come first.
fn next_owner(scope: &Scope<'_>, plan: &GroupPlan) -> Option<(NodeId, usize)> {
    let owners = holders(plan).filter_map(|node| Some((node, *scope.owners.get(&node)?)));
    owners.min_by_key(|(node, owned)| (!scope.cluster.is_running(*node), *owned))
}

/// Deletes a surplus group that is empty, or finds a new owner for a group.
pub(super) fn tidy(scope: &Scope<'_>) -> Option<Step> {
    if scope.is_ordinary() {
        return None;
    }
    scope.groups.iter().find_map(|(id, plan)| {
        // A slot move changes the map last, so a group without slots in the map has none at all.
        let is_empty = !scope.occupied.contains(id) && !scope.is_moving(*id);
        match plan.preferred_leader {
            _ if scope.surplus.contains(id) => is_empty.then_some(Step::RemoveGroup(*id)),
            None => next_owner(scope, plan).map(|(node, _)| Step::PreferLeader(*id, node)),
            Some(owner) if !scope.cluster.is_lost(owner) => None,
            Some(_) if is_empty => Some(Step::RemoveGroup(*id)),
            Some(owner) => promote_follower(scope, plan, owner),
        }
    })
}

fn promote_follower(scope: &Scope<'_>, plan: &GroupPlan, primary: NodeId) -> Option<Step> {
    let cluster = scope.cluster;
    let follows = |node: &NodeId| cluster.map.nodes[node].replicates == Some(primary);
    let can_lead = |node: &NodeId| scope.nodes.contains(node) && cluster.is_running(*node);
    let node = holders(plan).filter(follows).find(can_lead)?;
    scope.has_followers().then_some(Step::Promote { node, primary })
}

/// Gives a group to the node that owns the fewest, from a node that owns at least two more.
///
/// This applies only to groups whose owner was their only initial member, as the first node of a
/// restored cluster is for all groups. The owners of other groups were chosen by the planner or by
/// an operator, and are left as they are.
pub(super) fn balance_owners(scope: &Scope<'_>) -> Option<Step> {
    let cluster = scope.cluster;
    let wanted = scope.owners.len() * cluster.groups_per_node;
    if !scope.is_balanced() || !scope.surplus.is_empty() || scope.groups.len() < wanted {
        return None;
    }

    let running = scope.owners.iter().filter(|(node, _)| cluster.is_running(**node));
    let (&poorest, &fewest) = running.clone().min_by_key(|(_, owned)| **owned)?;
    let has_room = Placer::new(scope).has_room(poorest);

    running.filter(|(_, owned)| **owned >= fewest + 2).find_map(|(owner, _)| {
        let founded_alone = scope.groups.iter().filter(|(_, plan)| {
            plan.preferred_leader == Some(*owner)
                && plan.founders.iter().map(|founder| NodeId::hosting(*founder)).eq([*owner])
        });

        // The owner keeps the first of those groups.
        let mut movable = founded_alone.skip(1).filter(|(id, _)| scope.is_idle(**id));
        let (id, _) = movable.find(|(_, plan)| has_room || plan.placement_on(poorest).is_some())?;
        Some(Step::PreferLeader(*id, poorest))
    })
}

/// Creates a group for a node that owns too few, but only if the database as a whole has too few.
/// An operator can therefore give a node's group to another node without causing any data to move.
pub(super) fn create(scope: &Scope<'_>) -> Option<Step> {
    let cluster = scope.cluster;
    let wanted = scope.owners.len() * cluster.groups_per_node;
    if !scope.is_balanced() || scope.groups.len() - scope.surplus.len() >= wanted {
        return None;
    }
    let placer = Placer::new(scope);
    let is_short = |node: &NodeId| scope.owners[node] < cluster.groups_per_node;
    let short = scope.owners.keys().copied().filter(is_short).filter(|node| placer.has_room(*node));
    let owner = short.min_by_key(|node| (scope.owners[node], cluster.replica_counts[node]))?;
    let mut nodes = vec![owner];
    let copies = usize::from(scope.database.copies).min(scope.nodes.len());
    while nodes.len() < copies {
        match placer.best_addition(&nodes, Some(owner)) {
            Some(node) => nodes.push(node),
            // Slots must not move to a group that has fewer copies than the cluster can give it.
            None if placer.could_add(&nodes) => return None,
            None => break,
        }
    }
    Some(Step::CreateGroup { database: scope.name.to_owned(), nodes })
}
