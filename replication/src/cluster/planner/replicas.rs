//! Decides on which nodes the replicas of each group are.
//!
//! `next_step` calls `repair`, and with the lowest priority `balance`, for each database. Each
//! returns at most one change of the map.
//!
//! A placement is judged by three criteria, in this order:
//!
//! 1. Few pairs of the group's replicas share a zone.
//! 2. Few of its replicas are witnesses.
//! 3. Each node has few replicas for the size of its disk. The measure is the node's *fill*,
//!    `load * cost`, where `load` counts its replicas and `cost` is higher for a smaller disk
//!    (`Scope::cost`).
//!
//! The first two are the group's *risk*. Every move improves one criterion without making an
//! earlier one worse, so the moves come to an end.
//!
//! A group's *owner* is its preferred leader, and a *follower* is a node that replicates the owner
//! because of `CLUSTER REPLICATE`. A node is *lost* if it is down and is no longer waited for. A
//! *surplus* group is being emptied. The parent module defines *ordinary* databases and the *home*
//! group.

use std::collections::BTreeMap;

use super::{COST_MIN, Scope, Step, holders};
use crate::cluster::{DEFAULT_DATABASE, GroupPlan, NODE_REPLICAS_MAX};
use crate::ids::{GroupId, NodeId};

/// A node receives at most this many new replicas at once, which leaves it capacity for clients.
const INCOMING_MAX: usize = 2;

/// Replaces the replicas on nodes that are lost or leaving, and adds or removes replicas until each
/// group has its number of copies. Groups that lack a copy come first.
pub(super) fn repair(scope: &Scope<'_>) -> Option<Step> {
    let placer = Placer::new(scope);
    // A group without a leader cannot change its members.
    let mut led = scope.all_groups().filter(|(id, _)| scope.cluster.seen.groups.contains_key(id));
    if scope.is_ordinary() {
        return led.find_map(|(id, plan)| placer.release_draining(id, plan));
    }
    let mut idle = led.clone().filter(|(id, _)| scope.is_idle(*id) && !scope.surplus.contains(id));
    let restored = led.find_map(|(id, plan)| placer.restore_copies(id, plan));
    restored.or_else(|| idle.find_map(|(id, plan)| placer.conform(id, plan)))
}

/// Moves the replica whose move improves the placement most. It waits for slot moves to end, because
/// a new node should copy groups after they have shrunk.
pub(super) fn balance(scope: &Scope<'_>) -> Option<Step> {
    let is_resharding = !scope.database.moves.is_empty()
        || !scope.surplus.is_empty()
        || scope.is_balanced() && scope.occupied.len() < scope.groups.len();
    if scope.is_ordinary() || is_resharding {
        return None;
    }
    let placer = Placer::new(scope);
    let targets = scope.nodes.iter().copied().filter(|node| placer.may_receive(*node));
    let targets: Vec<NodeId> = targets.filter(|node| placer.takes_share(*node)).collect();
    let is_whole = |plan: &GroupPlan| holders(plan).all(|node| scope.cluster.is_running(node));
    let groups = scope.all_groups().filter(|(id, plan)| scope.is_idle(*id) && is_whole(plan));
    let moves = groups.filter_map(|(id, plan)| Some((placer.best_move(plan, &targets)?, id)));

    // A replica of the home group moves only to lower the risk, and never just to even out disks.
    let moves = moves.filter(|((effect, ..), id)| Some(*id) != scope.home || effect.lowers_risk());
    let ((_, from, to), group) = moves.min()?;
    Some(Step::ChangeReplicas { group, add: Some(to), remove: Some(from) })
}

/// The pairs of replicas that share a zone, and the number of witnesses. Lower is better.
type Risk = (isize, isize);

/// How a move changes the three criteria. Negative is better. The derived order compares the fields
/// from first to last, so they must stay in the order of the criteria.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Effect {
    shared_zones: isize,
    witnesses: isize,
    fill: isize,
}

impl Effect {
    const NONE: Self = Self { shared_zones: 0, witnesses: 0, fill: 0 };

    fn is_improvement(self) -> bool {
        self < Self::NONE
    }

    fn lowers_risk(self) -> bool {
        Self { fill: 0, ..self }.is_improvement()
    }
}

/// Compares the nodes of one database as places for replicas.
pub(super) struct Placer<'a> {
    scope: &'a Scope<'a>,
    /// For each node, the number of its replicas that are comparable in size with those of this
    /// database: the replicas of the same divided database, or else those of all undivided
    /// databases other than the default one.
    loads: BTreeMap<NodeId, isize>,
    /// The replicas on each node that do not vote yet.
    incoming: BTreeMap<NodeId, usize>,
}

impl<'a> Placer<'a> {
    pub(super) fn new(scope: &'a Scope<'a>) -> Self {
        let map = scope.cluster.map;
        let seen = scope.cluster.seen;
        let mut placer = Placer { scope, loads: BTreeMap::new(), incoming: BTreeMap::new() };
        for (id, plan) in &map.groups {
            let is_comparable = if scope.database.is_divided() {
                scope.groups.contains_key(id) && !scope.surplus.contains(id)
            } else {
                plan.database != DEFAULT_DATABASE && !map.databases[&plan.database].is_divided()
            };
            for placement in &plan.replicas {
                let report = seen.groups.get(id);
                let is_incoming =
                    report.is_some_and(|report| !report.voters.contains(&placement.replica));
                *placer.loads.entry(placement.node()).or_default() += isize::from(is_comparable);
                *placer.incoming.entry(placement.node()).or_default() += usize::from(is_incoming);
            }
        }
        placer
    }

    /// Whether the node is running and can open another replica.
    pub(super) fn has_room(&self, node: NodeId) -> bool {
        let cluster = self.scope.cluster;
        cluster.is_running(node) && cluster.replica_counts[&node] < NODE_REPLICAS_MAX
    }

    /// The best node for another replica of a group that has replicas on `nodes`.
    pub(super) fn best_addition(&self, nodes: &[NodeId], owner: Option<NodeId>) -> Option<NodeId> {
        self.additions(nodes).filter(|node| self.has_room(*node)).min_by_key(|node| {
            let is_kept_empty = !self.takes_share(*node);
            let fill = (self.load(*node) + 1) * self.scope.cost(*node);
            (!self.follows(*node, owner), self.risk(nodes, *node), is_kept_empty, fill)
        })
    }

    /// Whether some node could take another replica of the group, now or when it is back.
    pub(super) fn could_add(&self, nodes: &[NodeId]) -> bool {
        self.additions(nodes).next().is_some()
    }

    fn additions(&self, nodes: &[NodeId]) -> impl Iterator<Item = NodeId> {
        let allowed = self.scope.nodes.iter().copied();
        allowed.filter(move |node| !nodes.contains(node) && self.leaves_data_majority(nodes, *node))
    }

    /// Whether witnesses stay a minority if `node` joins a group with replicas on `nodes`.
    fn leaves_data_majority(&self, nodes: &[NodeId], node: NodeId) -> bool {
        let is_witness = |node: &NodeId| self.scope.cluster.map.nodes[node].is_witness;
        let witnesses = nodes.iter().filter(|node| is_witness(node)).count();
        !is_witness(&node) || 2 * (witnesses + 1) <= nodes.len()
    }

    /// The risk that `node` adds to a group with replicas on `others`.
    fn risk(&self, others: &[NodeId], node: NodeId) -> Risk {
        let nodes = &self.scope.cluster.map.nodes;
        let shares_zone = |other: &NodeId| isize::from(nodes[other].zone == nodes[&node].zone);
        (others.iter().map(shares_zone).sum(), isize::from(nodes[&node].is_witness))
    }

    fn load(&self, node: NodeId) -> isize {
        self.loads.get(&node).copied().unwrap_or(0)
    }

    fn may_receive(&self, node: NodeId) -> bool {
        self.has_room(node) && self.incoming.get(&node).is_none_or(|count| *count < INCOMING_MAX)
    }

    /// Whether the node should hold as many replicas as the others. Where the operator assigns the
    /// slots, a node stays empty until it has a role.
    fn takes_share(&self, node: NodeId) -> bool {
        let scope = self.scope;
        let owns_slots = |id: &GroupId| scope.groups[id].preferred_leader == Some(node);
        !scope.database.is_sharded
            || scope.is_balanced()
            || !scope.owners.contains_key(&node)
            || scope.occupied.iter().any(owns_slots)
    }

    /// Whether `node` follows `owner` because of `CLUSTER REPLICATE`.
    fn follows(&self, node: NodeId, owner: Option<NodeId>) -> bool {
        let replicates = self.scope.cluster.map.nodes[&node].replicates;
        self.scope.has_followers() && owner.is_some() && replicates == owner
    }

    /// The replicas that may be moved or removed at will: all but the owner's and its followers'.
    fn movable(&self, plan: &GroupPlan) -> impl Iterator<Item = NodeId> {
        let owner = plan.preferred_leader;
        holders(plan).filter(move |node| Some(*node) != owner && !self.follows(*node, owner))
    }

    /// Replaces a lost replica, or adds a missing one.
    fn restore_copies(&self, group: GroupId, plan: &GroupPlan) -> Option<Step> {
        let scope = self.scope;
        let mut lost = holders(plan).filter(|node| scope.cluster.is_lost(*node));
        let is_short = plan.replicas.len() < usize::from(scope.database.copies)
            && scope.cluster.is_settled(group)
            && !scope.surplus.contains(&group);
        lost.find_map(|node| self.replace(group, plan, Some(node)))
            .or_else(|| is_short.then(|| self.replace(group, plan, None))?)
    }

    /// Moves replicas off the nodes that are leaving, gives each follower its replica, and removes
    /// those beyond the number of copies.
    fn conform(&self, group: GroupId, plan: &GroupPlan) -> Option<Step> {
        let scope = self.scope;
        let is_misplaced =
            |node: &NodeId| !scope.nodes.contains(node) && !scope.cluster.is_lost(*node);
        if let Some(node) = holders(plan).find(is_misplaced) {
            return self.replace(group, plan, Some(node));
        }
        let followers =
            scope.nodes.iter().filter(|node| self.follows(**node, plan.preferred_leader));
        let mut missing = followers.filter(|node| plan.placement_on(**node).is_none());
        if let Some(node) = missing.find(|node| self.may_receive(**node)) {
            return Some(Step::ChangeReplicas { group, add: Some(*node), remove: None });
        }
        let is_over = plan.replicas.len() > usize::from(scope.database.copies);
        let worst = self.movable(plan).filter(|_| is_over).max_by_key(|node| {
            let is_down = !scope.cluster.is_running(*node);
            // For the home group, only whole multiples of the lowest cost count, so similar disks
            // tie. `max_by_key` then takes the last replica, which is the newest, and the home
            // stays on its oldest nodes.
            let cost = scope.cost(*node);
            let fill =
                if scope.home == Some(group) { cost / COST_MIN } else { self.load(*node) * cost };
            (is_down, self.risk(&others(plan, Some(*node)), *node), fill)
        })?;
        removal(group, plan, worst)
    }

    /// Adds a replica in place of the one on `old`, or an additional one if that is `None`. If no
    /// other node could ever take it, a draining node gives up its replica anyway, whereas a lost
    /// node keeps it in case that node returns.
    fn replace(&self, group: GroupId, plan: &GroupPlan, old: Option<NodeId>) -> Option<Step> {
        let map = self.scope.cluster.map;
        let others = others(plan, old);
        if others.len() >= usize::from(self.scope.database.copies) {
            return removal(group, plan, old?);
        }
        if !self.could_add(&others) {
            return removal(group, plan, old.filter(|node| map.nodes[node].is_draining)?);
        }
        // A node gets a new replica only after its earlier one has left.
        let new = self.best_addition(&others, plan.preferred_leader)?;
        let step = Step::ChangeReplicas { group, add: Some(new), remove: old };
        (self.may_receive(new) && !map.hosts(group, new)).then_some(step)
    }

    /// Removes a draining node from the group of an ordinary cluster, without a replacement.
    fn release_draining(&self, group: GroupId, plan: &GroupPlan) -> Option<Step> {
        let cluster = self.scope.cluster;
        let leaving = holders(plan).find(|node| cluster.map.nodes[node].is_draining)?;

        // A running node is removed only once the others have a running majority. Before that, the
        // leader could not complete the removal, and it must remain possible to cancel it. A node
        // that is down is removed regardless, or a group with many such nodes could never shrink.
        let staying = || holders(plan).filter(|node| *node != leaving);
        let running = staying().filter(|node| cluster.is_running(*node)).count();
        let may_leave = !cluster.is_running(leaving) || 2 * running > staying().count();
        removal(group, plan, leaving).filter(|_| may_leave)
    }

    /// Returns the best move of one of the group's replicas, if any is an improvement: its effect,
    /// the old node and the new one.
    fn best_move(&self, plan: &GroupPlan, targets: &[NodeId]) -> Option<(Effect, NodeId, NodeId)> {
        let best_from = |from: NodeId| {
            let others = others(plan, Some(from));
            let before = self.risk(&others, from);
            let is_possible = |to: &&NodeId| {
                plan.placement_on(**to).is_none() && self.leaves_data_majority(&others, **to)
            };
            let effects = targets.iter().filter(is_possible).map(|to| {
                let after = self.risk(&others, *to);
                // `fill` is negative if (load(to) + 1.5) * cost(to) < load(from) * cost(from). With
                // equal disks, the source needs at least two replicas more than the target. The
                // extra half keeps disks whose reported sizes vary a little from passing a replica
                // back and forth.
                let fill = (2 * self.load(*to) + 3) * self.scope.cost(*to)
                    - 2 * self.load(from) * self.scope.cost(from);
                let effect = Effect {
                    shared_zones: after.0 - before.0,
                    witnesses: after.1 - before.1,
                    fill,
                };
                (effect, from, *to)
            });
            effects.min()
        };
        self.movable(plan)
            .filter_map(best_from)
            .min()
            .filter(|(effect, ..)| effect.is_improvement())
    }
}

fn others(plan: &GroupPlan, except: Option<NodeId>) -> Vec<NodeId> {
    holders(plan).filter(|node| Some(*node) != except).collect()
}

/// Removes the replica on `node`, unless it is the last that holds data.
fn removal(group: GroupId, plan: &GroupPlan, node: NodeId) -> Option<Step> {
    let has_other_copy =
        plan.replicas.iter().any(|other| other.node() != node && !other.is_witness);
    has_other_copy.then_some(Step::ChangeReplicas { group, add: None, remove: Some(node) })
}
