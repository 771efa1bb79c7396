//! Scripted scenario: a partition between the old and the new members during a membership change.
//!
//! The old members have acknowledged the change but do not learn that it is committed. They may
//! elect a leader of their own while the current leader continues with the new members. This is
//! figure 10 of the Raft paper, which joint consensus prevents. Random partitions produce it too
//! rarely.

use easy_ext::ext;
use strandline_replication::{Membership, ReplicaId};
use strandline_simulation::driver::DriverEvent;
use strandline_simulation::driver::node::host;
use strandline_simulation::world::swarm::FaultClass;
use strandline_simulation::world::time::{SECOND, Time};

use crate::simulation::Simulation;
use crate::simulation::faults::nemesis::Nemesis;
use crate::simulation::faults::stale_leader::StaleLeaderScript;

/// A partition that starts when the leader changes several voters.
#[derive(Debug)]
pub(crate) struct JointPartition {
    leader: ReplicaId,
    /// The leader's membership before its current step.
    before: Membership,
    /// Until then, no further request may disturb the change.
    quiet_until: Time,
}

#[ext(JointPartitionScript)]
pub(crate) impl Simulation {
    /// Arms the partition for half of the requests that change several members, if partitions are
    /// enabled.
    fn arm_joint_partition(&mut self, leader: ReplicaId, changes: usize) {
        if changes > 1
            && self.swarm.has(FaultClass::Partitions)
            && self.stream(FaultClass::Partitions).chance(500)
            && let Some(status) = self.nodes[&leader].status()
        {
            // Replacing one voter takes two steps, each of which is safe without joint consensus.
            let quiet_until = self.queue.now().after(if changes > 2 { 2 * SECOND } else { 0 });
            self.state.joint_partition =
                Some(JointPartition { leader, before: status.membership, quiet_until });
        }
    }

    /// Whether an armed partition is waiting for several nodes to be promoted together.
    fn awaits_joint_change(&self) -> bool {
        self.state
            .joint_partition
            .as_ref()
            .is_some_and(|armed| self.queue.now() < armed.quiet_until)
    }

    /// Starts the armed partition if this step has changed the leader's voters so much that an old
    /// and a new majority need not overlap. Running voters are removed only after a grace period, so
    /// most such steps only add voters or only remove them.
    ///
    /// Must be called before the step's messages are sent.
    fn split_if_changed(&mut self, id: ReplicaId) {
        let armed = self.state.joint_partition.as_mut().filter(|armed| armed.leader == id);
        let Some(armed) = armed else { return };
        let Some(status) = self.nodes[&id].status() else { return };
        let old = std::mem::replace(&mut armed.before, status.membership).voters();
        let new = armed.before.voters();
        let minority = new.len().saturating_sub(1) / 2;

        // The leader keeps just a majority of the new voters, which includes all added ones.
        let others = old.iter().copied().filter(|other| host(*other) != id);
        let (staying, mut apart): (Vec<_>, Vec<_>) = others.partition(|other| new.contains(other));
        apart.extend(staying.into_iter().take(minority));
        if 2 * apart.len() <= old.len() {
            return;
        }

        self.state.joint_partition = None;
        if !self.has_faults || self.is_scenario_running() {
            return;
        }
        let old: Vec<_> = apart.into_iter().map(host).collect();
        self.trace(|| format!("{old:?} are cut off from the leader and the new members"));
        let cut = self.cut_off(&old);
        self.queue.after(SECOND + self.random.below(2 * SECOND), DriverEvent::Heal(cut));

        // A leader holds back writes during a change, so only an election shows that its side has a
        // quorum too.
        self.restart_with_handover(id);
    }
}
