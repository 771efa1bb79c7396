//! Permanent loss of machines.
//!
//! The simulator switches off a node that was removed from the cluster. If there is none, it
//! destroys a member (preferably the leader), provided that there are at least three voters.
//!
//! A cluster tolerates such a loss only when all members are healthy and agree on the membership.
//! The simulated operator then makes no other membership change until it has removed or replaced
//! the lost member.

use strandline_replication::{Membership, RecoveryStatus, ReplicaId, Status};

use crate::cluster::node::Node;
use crate::faults::swarm::FaultClass;
use crate::simulation::Simulation;

impl Simulation {
    /// Returns the membership if all members are running, healthy, not recovering, and agree on it.
    pub(crate) fn agreed_members(&self) -> Option<Membership> {
        let leader = self.leader().and_then(|id| self.nodes[&id].replica())?.status();
        let agrees = |status: &Status| {
            status.membership == leader.membership
                && !status.is_changing
                && !status.is_log_corrupt
                && status.recovery_status == RecoveryStatus::Normal
        };
        let mut nodes = leader.membership.members.iter().map(|member| &self.nodes[&member.id]);
        let is_well = |node: &Node| {
            let replica = node.replica().filter(|_| !node.health.is_corrupt);
            replica.is_some_and(|replica| agrees(&replica.status()))
        };
        nodes.all(is_well).then_some(leader.membership)
    }

    /// Returns the membership known to the replica with the highest applied index.
    fn newest_members(&self) -> Option<Membership> {
        let statuses = self.nodes.values().filter_map(|node| Some(node.replica()?.status()));
        Some(statuses.max_by_key(|status| status.applied)?.membership)
    }

    /// Returns the member whose machine is permanently lost, if any.
    pub(crate) fn gone_member(&self) -> Option<ReplicaId> {
        let newest = self.newest_members()?;
        let mut gone = self.nodes.values().filter(|node| node.is_gone).map(|node| node.id);
        gone.find(|id| newest.contains(*id))
    }

    /// Returns a lost node whose removal is still in progress. A recovering replica may still be
    /// waiting for its answer.
    pub(crate) fn lost_node_being_removed(&self) -> Option<ReplicaId> {
        let mut replicas = self.nodes.values().filter_map(|node| node.replica());
        let is_changing = replicas.any(|replica| replica.status().is_changing);
        // Restarting a node that was removed long ago would only add one more empty disk.
        let mut removals = self.removals.iter().rev().filter(|_| is_changing);
        removals.find(|id| self.nodes[id].is_gone).copied()
    }

    /// Permanently loses a machine, if the cluster can tolerate it.
    pub(crate) fn lose_machine(&mut self, victim: ReplicaId) {
        let Some(membership) = self.agreed_members() else { return };
        let mut running = self.running().into_iter();
        let removed = running.find(|id| !membership.contains(*id));
        let may_lose = membership.voters().len() >= 3 && membership.contains(victim);
        let Some(id) = removed.or(may_lose.then_some(victim)) else { return };
        self.trace(|| format!("{id} is permanently lost"));
        self.stats.departures += 1;
        let fault = strandline_wal::disk::simulated::Fault::PowerCut;
        let node = self.node(id);
        node.crash(fault);
        node.lose();
        node.is_gone = true;
    }

    /// Returns true if membership changes or lost machines rule out corrupting a disk now.
    ///
    /// One disk may be corrupt even during a membership change, because an acknowledged write is on
    /// at least two disks unless the cluster once had a single voter.
    pub(crate) fn forbids_corruption(&self) -> bool {
        let mut nodes = self.nodes.values();
        if self.swarm.strength(FaultClass::Membership).is_none() {
            return nodes.any(|node| node.is_gone);
        }
        let votes = self.newest_members().map_or(0, |members| members.voters().len());
        let is_one_lost = nodes.any(|node| node.health.is_corrupt) || self.gone_member().is_some();
        votes < 3 || self.swarm.shape.replicas < 2 || is_one_lost
    }
}
