//! Membership changes: a simulated operator adds nodes, promotes learners and removes nodes.
//!
//! A new member is a new node with a new ID. It knows no peers until a leader adds it. Rejected
//! changes are not retried. The cluster keeps at least two voters and grows to at most five
//! members.

use strandline_replication::group::Input;
use strandline_replication::{
    Event as ReplicaEvent, Member, MemberRole, MembershipChange, ReplicaId,
};

use crate::checkers::violation::CheckResult;
use crate::cluster::node::Node;
use crate::cluster::time::MILLISECOND;
use crate::faults::swarm::FaultClass;
use crate::simulation::{Event, Simulation};

/// Larger clusters make runs slower without exposing more bugs.
const MEMBERS_MAX: usize = 5;
/// The limit on nodes created in one run, including removed ones.
pub(crate) const NODES_MAX: usize = 10;

impl Simulation {
    /// Asks the leader for a random membership change.
    pub(crate) fn change_members(&mut self) -> CheckResult {
        let Some(leader) = self.leader() else { return Ok(()) };
        let Some(replica) = self.nodes[&leader].replica() else { return Ok(()) };
        let members = replica.status().membership.members;
        let changes = match self.gone_member() {
            Some(gone) => self.random_replacement(gone, &members),
            None => self.random_changes(&members),
        };
        self.ask_for_members(leader, changes)
    }

    /// Submits membership changes to the leader, unless it is busy.
    pub(crate) fn ask_for_members(
        &mut self,
        leader: ReplicaId,
        changes: Vec<MembershipChange>,
    ) -> CheckResult {
        if changes.is_empty() || self.nodes[&leader].ready_at > self.queue.now() {
            return Ok(());
        }
        self.trace(|| format!("{leader} receives membership changes {changes:?}"));
        self.stats.membership_changes += 1;
        self.tokens += 1;
        let token = self.tokens;
        let removed = changes.iter().filter_map(|change| match change {
            MembershipChange::Remove(id) => Some(*id),
            MembershipChange::Set(_) => None,
        });
        self.removals.extend(removed);
        self.arm_joint_partition(leader, changes.len());
        self.process(leader, Input::Replica(ReplicaEvent::ChangeMembership { token, changes }))
    }

    /// Chooses how to handle a permanently lost member: remove it, add a learner, or replace it.
    fn random_replacement(&mut self, gone: ReplicaId, members: &[Member]) -> Vec<MembershipChange> {
        let may_grow = members.len() < MEMBERS_MAX && self.nodes.len() < NODES_MAX;
        let random = self.streams.get_mut(&FaultClass::Membership).expect("the class is on");
        let which = if may_grow { random.below(3) } else { 0 };
        let mut changes = Vec::new();
        if which > 0 {
            // A voter is added only together with the removal. On its own it would be needed for
            // every quorum, but could not acknowledge anything before hearing from the lost node.
            let role = if which == 1 { MemberRole::Voter } else { MemberRole::Learner };
            let id = self.new_node();
            changes.push(MembershipChange::Set(Member { id, role }));
        }
        if which < 2 {
            changes.push(MembershipChange::Remove(gone));
        }
        changes
    }

    fn random_changes(&mut self, members: &[Member]) -> Vec<MembershipChange> {
        let voters: Vec<ReplicaId> = members
            .iter()
            .filter(|member| member.role == MemberRole::Voter)
            .map(|member| member.id)
            .collect();
        let learners: Vec<ReplicaId> = members
            .iter()
            .filter(|member| member.role == MemberRole::Learner)
            .map(|member| member.id)
            .collect();
        let set = |id, role| MembershipChange::Set(Member { id, role });
        let random = self.streams.get_mut(&FaultClass::Membership).expect("the class is on");
        let which = random.below(6);
        let pick = |random: &mut strandline_wal::disk::simulated::Random, ids: &[ReplicaId]| {
            if ids.is_empty() { None } else { Some(ids[random.index(ids.len())]) }
        };
        let voter = pick(random, &voters);
        let learner = pick(random, &learners);
        let may_grow = members.len() < MEMBERS_MAX && self.nodes.len() < NODES_MAX;
        match (which, voter, learner) {
            (0, _, _) if may_grow => vec![set(self.new_node(), MemberRole::Learner)],
            (1, _, _) if may_grow => vec![set(self.new_node(), MemberRole::Voter)],
            (2, _, Some(learner)) => vec![set(learner, MemberRole::Voter)],
            (3, Some(voter), _) if voters.len() > 2 => vec![MembershipChange::Remove(voter)],
            (3, _, Some(learner)) => vec![MembershipChange::Remove(learner)],
            // Several changes at once use joint consensus.
            (4, Some(voter), _) if self.nodes.len() < NODES_MAX => {
                let new = self.new_node();
                vec![set(new, MemberRole::Voter), MembershipChange::Remove(voter)]
            }
            (5, Some(_), _) if voters.len() > 2 && self.nodes.len() + 2 <= NODES_MAX => {
                let mut changes: Vec<MembershipChange> =
                    voters[1..].iter().map(|id| MembershipChange::Remove(*id)).collect();
                for _ in 1..voters.len().min(3) {
                    changes.push(set(self.new_node(), MemberRole::Voter));
                }
                changes
            }
            _ => Vec::new(),
        }
    }

    /// Creates a node with an empty disk that waits to be added to the cluster.
    fn new_node(&mut self) -> ReplicaId {
        let last = self.nodes.keys().next_back().expect("a cluster has nodes");
        let id = ReplicaId(last.0 + 1);
        let mut node = Node::new(id, &self.swarm);
        node.is_joining = true;
        self.nodes.insert(id, node);
        let duration = 1 + self.random.below(50 * MILLISECOND);
        self.queue.after(duration, Event::Start { node: id });
        id
    }
}
