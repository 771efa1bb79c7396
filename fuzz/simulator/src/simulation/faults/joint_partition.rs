//! Scripted scenario: a partition between the old and the new members during a membership change.
//!
//! The old members have acknowledged the change but do not learn that it is committed. They may
//! elect a leader of their own while the current leader continues with the new members. This is
//! figure 10 of the Raft paper, which joint consensus prevents. Random partitions produce it too
//! rarely.

use strandline_replication::{Membership, ReplicaId};

use crate::simulation::cluster::node::host;
use crate::simulation::{Event, Phase, Simulation};
use crate::world::swarm::FaultClass;
use crate::world::time::SECOND;

/// A partition that starts when the leader replaces voters.
#[derive(Debug)]
pub(crate) struct JointPartition {
    leader: ReplicaId,
    /// The leader's membership before its current step.
    before: Membership,
}

impl Simulation {
    /// Arms the partition for half of the requests that change several members, if partitions are
    /// enabled.
    pub(crate) fn arm_joint_partition(&mut self, leader: ReplicaId, changes: usize) {
        if changes > 1
            && self
                .streams
                .get_mut(&FaultClass::Partitions)
                .is_some_and(|random| random.chance(500))
            && let Some(replica) = self.nodes[&leader].replica()
        {
            self.joint_partition =
                Some(JointPartition { leader, before: replica.status().membership });
        }
    }

    /// Starts the armed partition if this step has both added and removed voters on the leader.
    /// Must be called before the step's messages are sent.
    pub(crate) fn split_if_changed(&mut self, id: ReplicaId) {
        let has_replaced = |joint_partition: &mut JointPartition| {
            let replica = self.nodes[&id].replica().filter(|_| id == joint_partition.leader);
            let Some(after) = replica.map(|replica| replica.status().membership) else {
                return false;
            };
            let (old, new) = (joint_partition.before.voters(), after.voters());
            let is_swap =
                old.iter().any(|id| !new.contains(id)) && new.iter().any(|id| !old.contains(id));
            if !is_swap {
                joint_partition.before = after;
            }
            is_swap
        };
        let Some(joint_partition) = self.joint_partition.take_if(has_replaced) else { return };
        if self.phase != Phase::Faults || self.is_scenario_running() {
            return;
        }
        let old = joint_partition.before.voters().into_iter().map(host);
        let old: Vec<ReplicaId> = old.filter(|other| *other != id).collect();
        self.trace(|| format!("{old:?} are cut off from the leader and the new members"));
        let ids: Vec<ReplicaId> = self.nodes.keys().copied().collect();
        let cut = self.network.cut_off(&old, &ids);
        let duration = self.random.below(3 * SECOND);
        self.queue.after(duration, Event::PartitionHeals { cut });
    }
}
