//! Membership changes: a simulated operator adds, replaces and removes nodes through the map.
//!
//! The operator keeps the set of nodes that should have a replica, and repeats its requests until
//! the map agrees. The leader then changes Raft's membership. A removed node keeps running. The
//! cluster keeps at least two data nodes and grows to at most five.

use easy_ext::ext;
use strandline_replication::ReplicaId;
use strandline_replication::cluster::{GroupPlan, MapChange};
use strandline_replication::group::{GroupId, NodeId};
use strandline_simulation::driver::node::host;
use strandline_simulation::driver::options::NODES_MAX;
use strandline_simulation::world::swarm::FaultClass;
use strandline_simulation::world::time::{MILLISECOND, SECOND};
use strandline_simulation::world::violation::CheckResult;

use crate::simulation::Simulation;
use crate::simulation::control::Controllers;
use crate::simulation::faults::joint_partition::JointPartitionScript;
use crate::simulation::faults::nemesis::Nemesis;

/// Larger clusters make runs slower without exposing more bugs.
const MEMBERS_MAX: usize = 5;

#[ext(MembershipFaults)]
pub(crate) impl Simulation {
    /// Returns the group's plan in the newest map.
    fn plan(&self) -> Option<&GroupPlan> {
        self.state.maps.newest()?.groups.get(&GroupId::FIRST)
    }

    /// Decides on a random membership change. The previous one need not have finished.
    fn change_members(&mut self) {
        let Some(leader) = self.leader().filter(|_| !self.awaits_joint_change()) else { return };
        let mut data: Vec<ReplicaId> = self.state.wanted.iter().copied().collect();
        data.retain(|id| !self.swarm.is_witness(*id));
        let gone = self.state.wanted.iter().copied().find(|id| self.nodes[id].is_gone);
        let random = self.streams.get_mut(&FaultClass::Membership).expect("the class is on");
        let any = gone.unwrap_or(data[random.index(data.len())]);
        let (added, removed) = match random.below(4) {
            0 if self.state.wanted.len() < MEMBERS_MAX => (1, Vec::new()),
            1 if data.len() > 2 => (0, vec![any]),
            2 => (1, vec![any]),
            // Replacing several voters at once needs joint consensus.
            3 if data.len() > 2 => (2, data.into_iter().filter(|id| *id != leader).collect()),
            _ => return,
        };
        if self.nodes.len() + added > NODES_MAX {
            return;
        }
        self.stats.membership_changes += 1;
        self.arm_joint_partition(leader, added + removed.len());
        self.state.wanted.retain(|id| !removed.contains(id));
        // Nodes that start late find the whole change in the map, and are promoted together.
        let is_late = self.awaits_joint_change() || self.random.chance(500);
        let delay = if is_late { SECOND } else { 1 + self.random.below(50 * MILLISECOND) };
        for _ in 0..added {
            let id = ReplicaId(self.nodes.len() as u64 + 1);
            self.add_node(id, delay);
            self.state.wanted.insert(id);
        }
        self.trace(|| format!("the operator wants replicas on {:?}", self.state.wanted));
    }

    /// Asks a random node for the changes that bring the map closer to the operator's wish.
    fn update_plan(&mut self) -> CheckResult {
        let (running, group) = (self.running(), GroupId::FIRST);
        let Some(map) = self.state.maps.newest() else { return Ok(()) };
        if running.is_empty() {
            return Ok(());
        }

        let plan = &map.groups[&group];
        let wanted = self.state.wanted.iter().map(|id| NodeId::hosting(*id));
        let missing = wanted.filter(|node| plan.placement_on(*node).is_none());
        let mut changes: Vec<_> =
            missing.map(|node| MapChange::AddReplica { group, node }).collect();
        if changes.is_empty() {
            let unwanted =
                plan.replicas.iter().filter(|it| !self.state.wanted.contains(&host(it.replica)));
            changes.extend(unwanted.map(|it| MapChange::RemoveReplica { group, node: it.node() }));
        }
        let gone = self.nodes.values().filter(|node| node.is_gone);
        let gone = gone.map(|node| NodeId::hosting(node.id));
        let listed = gone.filter(|node| map.nodes.contains_key(node) && !map.hosts(group, *node));
        changes.extend(listed.map(MapChange::RemoveNode));
        for change in changes {
            let via = self.pick(&running);
            self.suggest(via, change)?;
        }
        Ok(())
    }
}
