//! Permanent loss of machines, and recovery from the loss of a majority.
//!
//! The simulator switches off a node that was removed from the cluster. If there is none, it
//! destroys a member (preferably the leader), provided that there are at least three voters.
//!
//! A cluster tolerates such a loss only when all members are healthy and agree on the membership.
//! The simulated operator later removes or replaces the lost member. If further faults have cost
//! the cluster its majority by then, the operator recovers it, as `cluster recover` does.

use std::collections::{BTreeMap, BTreeSet};

use easy_ext::ext;
use strandline_disk::simulated::Fault;
use strandline_replication::cluster::{ControlInput, NodeReport, RecoveryPlan, Survivor};
use strandline_replication::group::{GroupId, NodeId};
use strandline_replication::{Membership, Participation, RecoveryStatus, ReplicaId, Status};
use strandline_simulation::driver::node::{Node, host};
use strandline_simulation::world::swarm::FaultClass;
use strandline_simulation::world::violation::CheckResult;

use crate::simulation::control::Controllers;
use crate::simulation::faults::nemesis::Nemesis;
use crate::simulation::replicas::NodeController;
use crate::simulation::{OneGroup, Simulation};

#[ext(NodeLoss)]
pub(crate) impl Simulation {
    /// Returns the membership if all members are running, healthy, not recovering, and agree on it.
    fn agreed_members(&self) -> Option<Membership> {
        let leader = self.leader_status()?;
        let agrees = |status: &Status| {
            status.membership == leader.membership
                && leader.membership.contains(status.id)
                && status.participation == Participation::Active
                && !status.is_changing
                && !status.is_log_corrupt
                && status.recovery_status == RecoveryStatus::Normal
        };
        let is_well = |id: &ReplicaId| {
            let node = &self.nodes[id];
            !node.health.is_corrupt && node.status().is_some_and(|status| agrees(&status))
        };

        let members: BTreeSet<_> =
            leader.membership.members.iter().map(|one| host(one.id)).collect();
        (members == self.state.wanted && members.iter().all(is_well)).then_some(leader.membership)
    }

    /// Returns the membership known to the replica with the highest applied index.
    fn newest_members(&self) -> Option<Membership> {
        let statuses = self.nodes.values().filter_map(Node::status);
        Some(statuses.max_by_key(|status| status.applied)?.membership)
    }

    /// Returns the member whose machine is permanently lost, if any.
    fn gone_member(&self) -> Option<ReplicaId> {
        let newest = self.newest_members()?;
        let mut gone = self.nodes.values().filter(|node| node.is_gone).map(|node| node.id);
        gone.find(|id| {
            newest.on_node(NodeId::hosting(*id)).is_some() || self.state.wanted.contains(id)
        })
    }

    /// Permanently loses a machine, if the cluster can tolerate it.
    fn lose_machine(&mut self, victim: ReplicaId) {
        let Some(membership) = self.agreed_members() else { return };
        let mut running = self.running().into_iter();
        let removed = running.find(|id| !self.state.wanted.contains(id));
        let may_lose = membership.voters().len() >= 3 && self.state.wanted.contains(&victim);
        let Some(id) = removed.or(may_lose.then_some(victim)) else { return };
        self.trace(|| format!("{id} is permanently lost"));
        self.stats.departures += 1;
        let node = self.node(id);
        node.crash(Fault::PowerCut);
        node.lose();
        node.is_gone = true;
    }

    /// Returns true if membership changes or lost machines rule out corrupting a disk now.
    ///
    /// An acknowledged write is on a majority of the voters. One disk may therefore be lost even
    /// during a membership change, unless the cluster once had a single voter. A second may be lost
    /// while the group has five voters and wants no others.
    fn forbids_corruption(&self) -> bool {
        if !self.swarm.has(FaultClass::Membership) {
            return self.nodes.values().any(|node| node.is_gone);
        }
        let Some(members) = self.newest_members() else { return true };
        let voters = members.voters();
        let is_stable =
            !members.is_joint() && voters.iter().all(|id| self.state.wanted.contains(&host(*id)));
        let tolerated = match voters.len() {
            _ if self.swarm.shape.replicas < 2 => 0,
            5.. if is_stable => 2,
            2.. => 1,
            _ => 0,
        };
        let corrupt = self.nodes.values().filter(|node| node.health.is_corrupt && !node.is_gone);
        corrupt.count() + usize::from(self.gone_member().is_some()) >= tolerated
    }

    /// Recovers the cluster if lost disks or machines have cost it a majority. Every acknowledged
    /// write still has a copy on a running node, so none may be lost.
    fn recover_lost_majority(&mut self) -> CheckResult {
        let report = |node: &Node<OneGroup>| {
            let (controller, status) = (node.controller()?, node.status()?);
            let survivor = Survivor::of(GroupId::FIRST, &status, self.swarm.is_witness(node.id));
            let report = NodeReport {
                directory: controller.directory(),
                map_version: controller.map().version,
                replicas: Vec::from_iter(survivor),
            };
            Some((NodeId::hosting(node.id), report))
        };
        let reports: BTreeMap<NodeId, NodeReport> =
            self.nodes.values().filter_map(report).collect();
        // The last version that was chosen may have been lost with the only node that knew of it.
        let held = |node: &Node<OneGroup>| Some((node.id, node.controller()?.map().clone()));
        let newest = self.nodes.values().rev().filter_map(held).max_by_key(|(_, map)| map.version);
        let Some((via, map)) = newest else { return Ok(()) };
        // With all voters present, a missing leader is a bug that a recovery would hide.
        let recovery = RecoveryPlan::new(&map, &reports);
        if recovery.is_empty() || recovery.groups.iter().any(|group| group.missing.is_empty()) {
            return Ok(());
        }
        self.trace(|| format!("the operator recovers through {via}: {recovery:?}"));
        self.stats.recoveries += 1;
        if recovery.forces_map {
            // The count serves as the time, which only has to differ between recoveries.
            let forced = recovery.forced_map(&map, self.stats.recoveries);
            let map = Box::new(forced.expect("the plan was made for this map"));
            return self.control(via, ControlInput::Force { token: 0, map });
        }
        for change in recovery.changes() {
            self.suggest(via, change)?;
        }
        Ok(())
    }
}
