//! Helpers for membership changes and witnesses.

use strandline_replication::{Event, Member, MemberRole, MembershipChange, Options, ReplicaId};

use super::{Cluster, options};

pub fn set(id: u64, role: MemberRole) -> MembershipChange {
    MembershipChange::Set(Member { id: ReplicaId(id), role })
}

impl Cluster {
    /// Two voters and the witness 3, each retaining about this many bytes of log.
    pub fn with_a_witness(seed: u64, retention_bytes_max: u64) -> Self {
        let mut cluster = Self::empty(seed);
        let role = |id| if id == 3 { MemberRole::Witness } else { MemberRole::Voter };
        let members: Vec<Member> =
            (1..=3).map(|id| Member { id: ReplicaId(id), role: role(id) }).collect();
        for id in 1..=3 {
            let options = options(id, &members, seed);
            cluster.add(Options { is_witness: id == 3, retention_bytes_max, ..options });
        }
        cluster
    }

    /// Makes `count` proposals, with a tick only after every twentieth.
    pub fn flood(&mut self, leader: u64, count: u32, value: &[u8]) {
        for at in 0..count {
            self.propose(leader, &[&at.to_le_bytes(), value]);
            self.deliver();
            self.turn_disks();
            if at % 20 == 0 {
                self.round();
            }
        }
    }

    /// Proposes a membership change on the leader and returns its token.
    pub fn change(&mut self, changes: Vec<MembershipChange>) -> u64 {
        let leader = self.leader().unwrap();
        self.token += 1;
        let token = self.token;
        self.proposed.insert(token, vec![Vec::new()]);
        self.step(leader, Event::ChangeMembership { token, changes });
        token
    }
}
