//! Schisms: the network is cut between the old members and the new, at the moment in which a leader changes several at once.
//!
//! The old ones have acknowledged the change, and do not hear that it is committed. They may elect one of themselves, while
//! the leader goes on with the new ones: figure 10 of the Raft paper, which a joint membership is there to prevent. Cuts at
//! random meet this too seldom.

use strandline_replication::{Membership, ReplicaId};

use crate::simulation::{Happening, Phase, Simulation};
use crate::swarm::Class;
use crate::time::SECOND;

/// A cut that waits for its moment.
#[derive(Debug)]
pub(crate) struct Schism {
    leader: ReplicaId,
    /// As the leader had them when it was asked.
    before: Membership,
}

impl Simulation {
    /// The leader is about to be asked for so many changes. Every second time that they are several, and there are
    /// partitions, a schism follows.
    pub(crate) fn prepare_schism(&mut self, leader: ReplicaId, changes: usize) {
        self.schism = None;
        if changes > 1
            && self.streams.get_mut(&Class::Partitions).is_some_and(|random| random.chance(500))
            && let Some(replica) = self.nodes[&leader].replica()
        {
            self.schism = Some(Schism { leader, before: replica.status().membership });
        }
    }

    /// A replica has been stepped; what it has to say has not left yet.
    pub(crate) fn split_if_changed(&mut self, id: ReplicaId) {
        let has_changed = |schism: &mut Schism| {
            let replica = self.nodes[&id].replica().filter(|_| id == schism.leader);
            replica.is_some_and(|replica| replica.status().membership != schism.before)
        };
        let Some(schism) = self.schism.take_if(has_changed) else { return };
        if self.phase != Phase::Trouble || self.is_staged() {
            return;
        }
        let old = schism.before.members.iter().map(|member| member.id);
        let old: Vec<ReplicaId> = old.filter(|other| *other != id).collect();
        self.tell(|| format!("{old:?} are cut off from the leader and the new members"));
        let ids: Vec<ReplicaId> = self.nodes.keys().copied().collect();
        let cut = self.network.cut_off(&old, &ids);
        let span = self.random.below(3 * SECOND);
        self.agenda.after(span, Happening::Joins { cut });
    }
}
