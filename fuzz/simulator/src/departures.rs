//! Departures: machines that are gone for good.
//!
//! | who | when |
//! |---|---|
//! | a node that was taken out of the cluster | its operator switches it off |
//! | a member, rather the leader | three vote, and no other one is gone or has lost its disk |
//!
//! A cluster stands that once all members agree who they are: nobody is in doubt, and no change is under way. The
//! operator makes no other change then before the one who is gone has been taken out, perhaps for a new one.

use strandline_replication::{Membership, RecoveryStatus, ReplicaId, Status};

use crate::node::Node;
use crate::simulation::Simulation;
use crate::swarm::Class;

impl Simulation {
    /// The members, if all of them run, are sound and sure of themselves, and agree who they are.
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

    /// The members, as who knows that has applied most.
    fn newest_members(&self) -> Option<Membership> {
        let statuses = self.nodes.values().filter_map(|node| Some(node.replica()?.status()));
        Some(statuses.max_by_key(|status| status.applied)?.membership)
    }

    /// The member that is gone for good.
    pub(crate) fn gone_member(&self) -> Option<ReplicaId> {
        let newest = self.newest_members()?;
        let mut gone = self.nodes.values().filter(|node| node.is_gone).map(|node| node.id);
        gone.find(|id| newest.contains(*id))
    }

    /// One that is gone for good and was removed, while that is not over: whoever is in doubt may still ask for it.
    pub(crate) fn removed_in_vain(&self) -> Option<ReplicaId> {
        let mut replicas = self.nodes.values().filter_map(|node| node.replica());
        let is_changing = replicas.any(|replica| replica.status().is_changing);
        // To begin anew with one that was removed long ago, and is asked for by nobody, would be one lost disk more.
        let mut removals = self.removals.iter().rev().filter(|_| is_changing);
        removals.find(|id| self.nodes[id].is_gone).copied()
    }

    /// Somebody is gone for good, if the cluster can stand it.
    pub(crate) fn depart(&mut self, victim: ReplicaId) {
        let Some(membership) = self.agreed_members() else { return };
        let mut running = self.running().into_iter();
        let removed = running.find(|id| !membership.contains(*id));
        let may_lose = membership.voters().len() >= 3 && membership.contains(victim);
        let Some(id) = removed.or(may_lose.then_some(victim)) else { return };
        self.tell(|| format!("{id} is gone for good"));
        self.figures.departures += 1;
        let fault = strandline_wal::disk::simulated::Fault::PowerCut;
        let node = self.node(id);
        node.crash(fault);
        node.lose();
        node.is_gone = true;
    }

    /// Whether no disk may be corrupt because members come, go, or are gone. One at a time may be, also while the members
    /// change: what is acknowledged is on two disks at least, if there never was a single voter.
    pub(crate) fn spares_disks(&self) -> bool {
        let mut nodes = self.nodes.values();
        if self.swarm.strength(Class::Membership).is_none() {
            return nodes.any(|node| node.is_gone);
        }
        let votes = self.newest_members().map_or(0, |members| members.voters().len());
        let is_one_lost = nodes.any(|node| node.health.is_corrupt) || self.gone_member().is_some();
        votes < 3 || self.swarm.shape.replicas < 2 || is_one_lost
    }
}
