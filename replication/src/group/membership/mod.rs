//! Decides the steps by which the leader adds, promotes and removes nodes.
//!
//! ```text
//! add:      list the node's address -> make it a learner or witness ... caught up -> promote
//! remove:   remove the member       -> remove its address
//! ```
//!
//! Every command is idempotent, so the caller can stop or lose the leader at any point and continue
//! from the current state. An address is listed before the node becomes a member and is removed
//! afterwards, so every replica that knows a member also knows how to reach it.

mod follower;
mod identity;
mod steps;

pub(super) use self::follower::PlanFollower;
pub use self::steps::LAG_ENTRIES_MAX;
use super::{GroupId, NodeId, NodeInfo, NodeList, Refusal};
use crate::cluster::MapChange;
use crate::{
    Index, Member, MemberRole, MembershipChange, PeerState, PeerStatus, ReplicaId, Status,
};

/// An operator's request to the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminCommand {
    /// Transfers leadership to this node.
    Transfer(NodeId),
    /// Transfers leadership to the most up-to-date voter.
    StepDown,
    /// Adds a node as a learner or witness, or changes the address of a member.
    Add(NodeInfo),
    /// Makes a learner that has caught up a voter.
    Promote(NodeId),
    /// Removes a node from the membership or, if that is done, from the list of addresses.
    Remove {
        /// The node.
        id: NodeId,
        /// Skips the check that a majority of the remaining voters is running.
        force: bool,
    },
}

/// The actions that carry out a command, in this order. The default means that nothing is left to do.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Steps {
    pub(super) map_changes: Vec<MapChange>,
    pub(super) change: Option<MembershipChange>,
    pub(super) transfer: Option<ReplicaId>,
}

/// Plans `command` on a leader. `is_authenticated` says whether peers must prove their identity.
pub(super) fn plan(
    command: &AdminCommand,
    nodes: &NodeList,
    status: &Status,
    is_authenticated: bool,
) -> Result<Steps, Refusal> {
    let transfer = |to| Steps { transfer: Some(to), ..Steps::default() };
    match command {
        AdminCommand::Transfer(to) => match status.membership.on_node(*to) {
            Some(member) if member.role == MemberRole::Voter => Ok(transfer(member.id)),
            _ => Err(Refusal::Invalid(format!("node {to} is not a voter, so it cannot lead"))),
        },
        AdminCommand::StepDown => status
            .successor()
            .map(|peer| transfer(peer.id))
            .ok_or_else(|| Refusal::TooFewNodes("no other node is up to date".into())),
        AdminCommand::Add(node) => add(node, nodes, status, is_authenticated),
        AdminCommand::Promote(id) => promote(*id, status),
        AdminCommand::Remove { id, force } => remove(*id, *force, nodes, status),
    }
}

fn add(
    node: &NodeInfo,
    nodes: &NodeList,
    status: &Status,
    is_authenticated: bool,
) -> Result<Steps, Refusal> {
    let id = node.id;
    let member = status.membership.get(id.replica());
    // A member without an address may be listed again: when two nodes are added at the same time,
    // the second list can replace the first.
    if nodes.get(id).is_none() && member.is_none() && id.0 <= nodes.id_last {
        return Err(Refusal::Invalid(format!(
            "node id {id} was used before; a node that was removed or lost its disk needs a new id, \
             and the next is {}",
            nodes.id_last.saturating_add(1)
        )));
    }
    if member.is_some_and(|member| (member.role == MemberRole::Witness) != node.is_witness) {
        return Err(Refusal::Invalid(format!(
            "node {id} is already a member, and cannot change to or from a witness"
        )));
    }
    if !node.is_loopback() && !is_authenticated {
        return Err(Refusal::Invalid(format!(
            "node {id} can be reached from other machines, so peers must authenticate; restart all \
             nodes with a cluster secret (--cluster-secret-file) or TLS first"
        )));
    }
    let role = if node.is_witness { MemberRole::Witness } else { MemberRole::Learner };
    Ok(Steps {
        map_changes: vec![MapChange::add_node(node)],
        change: member
            .is_none()
            .then_some(MembershipChange::Set(Member { id: id.replica(), role })),
        transfer: None,
    })
}

fn promote(id: NodeId, status: &Status) -> Result<Steps, Refusal> {
    let replica = id.replica();
    let peer = status.peers.iter().find(|peer| peer.id == replica);
    let obstacle = match (status.membership.get(replica).map(|member| member.role), peer) {
        (None, _) => "is not a member yet",
        (Some(MemberRole::Voter | MemberRole::Witness), _) => return Ok(Steps::default()),
        (_, None) => "is not known to this leader yet",
        (_, Some(peer)) if !peer.is_active => "is not responding",
        (_, Some(peer)) if peer.state != PeerState::Replicating => "is still receiving the data",
        (_, Some(peer)) if peer.lag_entries > LAG_ENTRIES_MAX => "has not caught up",
        _ => {
            let change = MembershipChange::Set(Member { id: replica, role: MemberRole::Voter });
            return Ok(Steps { change: Some(change), ..Steps::default() });
        }
    };
    Err(Refusal::NotReady(format!("node {id} {obstacle}: nothing was changed")))
}

fn remove(id: NodeId, force: bool, nodes: &NodeList, status: &Status) -> Result<Steps, Refusal> {
    if status.membership.contains(id.replica()) {
        check_removal(id, force, status)?;
        let change = Some(MembershipChange::Remove(id.replica()));
        return Ok(Steps { change, ..Steps::default() });
    }
    if nodes.get(id).is_some() {
        let group = GroupId::FIRST;
        let map_changes = vec![
            MapChange::RemoveReplica { group, node: id },
            MapChange::ReplicaLeft { group, replica: id.replica() },
            MapChange::RemoveNode(id),
        ];
        return Ok(Steps { map_changes, ..Steps::default() });
    }
    match id.0 <= nodes.id_last {
        true => Ok(Steps::default()),
        false => Err(Refusal::Invalid(format!("node {id} does not belong to this cluster"))),
    }
}

fn check_removal(id: NodeId, force: bool, status: &Status) -> Result<(), Refusal> {
    if id.replica() == status.id {
        return Err(Refusal::Invalid(format!(
            "node {id} is the leader; transfer leadership first, then remove it"
        )));
    }
    let members = status.membership.members.iter();
    let left: Vec<&Member> =
        members.filter(|member| member.role.votes() && member.id != id.replica()).collect();
    // A voter with an empty log may have to hear from every other voter before it acknowledges.
    let is_ready = |peer: &&PeerStatus| peer.is_active && peer.matched > Index(0);
    let is_up = |voter: &&&Member| {
        voter.id == status.id
            || status.peers.iter().filter(is_ready).any(|peer| peer.id == voter.id)
    };
    let up = left.iter().filter(is_up).count();
    if up > left.len() / 2 || force {
        return Ok(());
    }
    Err(Refusal::TooFewNodes(format!(
        "without node {id}, only {up} of {} voters would be running and hold data; start the others \
         or add nodes first",
        left.len()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Membership;
    use crate::group::replica::tests::open;

    /// The status of node 1 as the leader of `voters`.
    fn status(voters: &[u64], active: &[u64]) -> Status {
        let role = MemberRole::Voter;
        let members: Vec<_> = voters.iter().map(|id| Member { id: ReplicaId(*id), role }).collect();
        let peer = |id: &u64| PeerStatus {
            id: ReplicaId(*id),
            role,
            state: PeerState::Replicating,
            matched: Index(1),
            lag_entries: 0,
            lag_bytes: 0,
            lag_ticks: 0,
            is_active: active.contains(id),
            is_corrupt: false,
            is_recovering: false,
            sending: None,
        };
        let peers = voters[1..].iter().map(peer).collect();
        Status { membership: Membership::new(&members), peers, ..open(1).replica().status() }
    }

    fn nodes(list: &str) -> NodeList {
        let mut nodes = NodeList::parse(1, list).unwrap();
        nodes.id_last = 3;
        nodes
    }

    #[test]
    fn removing_a_node_twice_succeeds_and_removing_an_unknown_node_fails() {
        let remove = |id| remove(NodeId(id), false, &nodes("1=127.0.0.1:1@2"), &status(&[1], &[]));
        assert_eq!((remove(2), remove(3)), (Ok(Steps::default()), Ok(Steps::default())));
        assert!(remove(4).is_err());
    }

    #[test]
    fn a_member_without_an_address_is_listed_again() {
        let nodes = nodes("1=127.0.0.1:1@2,3=127.0.0.1:5@6");
        let node = NodeInfo::parse("2=127.0.0.1:3@4").unwrap();
        let steps = add(&node, &nodes, &status(&[1, 2], &[2]), false).unwrap();
        assert!(!steps.map_changes.is_empty() && steps.change.is_none());
        let refusal = add(&node, &nodes, &status(&[1], &[]), false).unwrap_err();
        assert!(refusal.to_string().contains("was used before"));
    }

    #[test]
    fn a_removal_must_leave_a_running_majority() {
        let check = |voters: &[u64], active: &[u64], id, force| {
            check_removal(NodeId(id), force, &status(voters, active)).map_err(|why| why.to_string())
        };
        assert_eq!(check(&[1, 2, 3], &[2, 3], 3, false), Ok(()));
        assert_eq!(check(&[1, 2, 3], &[2], 3, false), Ok(()));
        assert!(check(&[1, 2, 3], &[2], 2, false).unwrap_err().contains("only 1 of 2 voters"));
        assert_eq!(check(&[1, 2, 3], &[2], 2, true), Ok(()));
        assert!(check(&[1, 2, 3], &[2, 3], 1, false).unwrap_err().contains("transfer leadership"));
        assert_eq!(check(&[1, 2], &[], 2, false), Ok(()));
    }
}
