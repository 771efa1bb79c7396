//! Members that come and go, as the leader's driver sees to it.
//!
//! ```text
//! add:      book with the node -> learner (a witness votes at once) .... caught up -> voter
//! remove:   no member any more -> book without the node
//! ```
//!
//! Each step is an entry of the log, asked for by a command of its own, and asking twice is harmless: so
//! whoever steers (`strandline cluster add`) may stop, or lose the leader, and go on from what is there.
//! The book goes before the membership when a node is added, so that who knows of a member knows where
//! it is; and after it when one is removed.

use std::sync::Arc;

use strandline_engine::{EntryHeader, Index};
use strandline_replication::{
    Event, Member, MemberRole, MembershipChange, Outcome, PeerState, PeerStatus, RejectReason,
    ReplicaId, Role, Status,
};
use strandline_wal::disk::Disk;
use tokio::sync::oneshot;

use super::PeerAddresses;
use super::answer::refusal_text;
use super::driver::Driver;
use super::group::Proposal;
use super::nodes::{self, NodeInfo, NodeList};
use crate::runtime::machine::{ADDRESSES, Shared};

/// A learner that lacks no more entries than this is made a voter: at full load it never lacks none.
pub const LAG_ENTRIES_MAX: u64 = 4096;

/// Where a node keeps its book, and who else has to know it.
#[derive(Debug)]
pub struct Shelf {
    /// The disk of the node.
    pub disk: Arc<dyn Disk>,
    /// Its directory.
    pub dir: std::path::PathBuf,
    /// Where the machine puts books that were applied.
    pub machine: Arc<Shared>,
}

/// Who is told what becomes of a command.
pub(super) type Sender = oneshot::Sender<Result<(), String>>;

impl Driver {
    /// A book has come, from the log or from another node. The newer one counts.
    pub(super) fn take_book(&self, book: PeerAddresses) {
        let Some(nodes) = self.group.nodes().after(&book) else { return };
        if let Err(error) = book.save(&*self.shelf.disk, &self.shelf.dir) {
            // It comes again from the others; without them it would not be of use.
            tracing::warn!(%error, "the list of nodes could not be saved");
        }
        tracing::info!(nodes = book.list, "the nodes of the cluster are these now");
        let nodes = Arc::new(nodes);
        self.group.set_nodes(nodes.clone());
        self.peers.update(nodes, book);
    }

    /// Whether the replica takes no writes for a moment, because members are changing.
    fn is_changing(&self) -> bool {
        self.role == Role::Leader && self.replica.is_changing()
    }

    /// Keeps a write for that moment, and behind others that are kept; gives it back if it need not wait.
    pub(super) fn hold(&mut self, proposal: Proposal) -> Option<Proposal> {
        if self.held.is_empty() && !self.is_changing() {
            return Some(proposal);
        }
        self.held.push(proposal);
        None
    }

    /// Proposes what was held, in its order, once members have changed or another node leads.
    pub(super) fn release(&mut self) {
        if !self.is_changing() {
            let held = std::mem::take(&mut self.held);
            self.propose(held);
        }
    }

    /// Takes a node in: as a learner, or as a witness.
    pub(super) fn add(&mut self, node: &NodeInfo, sender: Sender) {
        let nodes = self.group.nodes();
        let member = self.replica.status().membership.get(node.id);
        if let Err(reason) = may_add(node, &nodes, member, self.peers.is_protected()) {
            let _ = sender.send(Err(reason));
            return;
        }
        if nodes.get(node.id) != Some(node) {
            let id_last = nodes.id_last.max(node.id.0);
            if let Err(reason) = self.propose_book(&nodes.list_with(Ok(node)), id_last) {
                let _ = sender.send(Err(reason));
                return;
            }
        }
        if member.is_some() {
            let _ = sender.send(Ok(()));
            return;
        }
        let role = if node.is_witness { MemberRole::Witness } else { MemberRole::Learner };
        self.change(MembershipChange::Set(Member { id: node.id, role }), sender);
    }

    /// Makes a learner that has caught up a voter.
    pub(super) fn promote(&mut self, id: ReplicaId, sender: Sender) {
        let status = self.replica.status();
        let reason = match status.membership.get(id).map(|member| member.role) {
            Some(MemberRole::Learner) => match status.peers.iter().find(|peer| peer.id == id) {
                Some(peer) if !peer.is_active => Some("does not answer"),
                Some(peer) if peer.state != PeerState::Replicating => Some("is being filled"),
                Some(peer) if peer.lag_entries > LAG_ENTRIES_MAX => Some("has not caught up"),
                Some(_) => None,
                None => Some("is not known to this leader yet"),
            },
            Some(_) => {
                let _ = sender.send(Ok(()));
                return;
            }
            None => Some("is no member: add it first"),
        };
        if let Some(reason) = reason {
            let _ = sender.send(Err(format!("TRYAGAIN node {id} {reason}: nothing was changed")));
            return;
        }
        self.change(MembershipChange::Set(Member { id, role: MemberRole::Voter }), sender);
    }

    /// Removes a node: first from the members, then from the book.
    pub(super) fn remove(&mut self, id: ReplicaId, force: bool, sender: Sender) {
        let status = self.replica.status();
        let nodes = self.group.nodes();
        if status.membership.contains(id) {
            if let Some(reason) = refuses_removal(&status, id, force) {
                let _ = sender.send(Err(reason));
                return;
            }
            return self.change(MembershipChange::Remove(id), sender);
        }
        if nodes.get(id).is_none() {
            let _ = sender.send(may_be_gone(&nodes, id));
            return;
        }
        let proposed = self.propose_book(&nodes.list_with(Err(id)), nodes.id_last);
        let _ = sender.send(proposed);
    }

    fn change(&mut self, change: MembershipChange, sender: Sender) {
        let token = self.token();
        self.commands.insert(token, sender);
        self.step(Event::ChangeMembership { token, changes: vec![change] });
    }

    fn propose_book(&mut self, list: &str, id_last: u64) -> Result<(), String> {
        // A list that no node can read would stop all of them. This one's own line may be of other addresses than the book's.
        nodes::check_list(list).map_err(|error| format!("ERR {error}"))?;
        let mut payload = EntryHeader::of_kind(ADDRESSES).encode().to_vec();
        payload.extend_from_slice(&id_last.to_le_bytes());
        payload.extend_from_slice(list.as_bytes());
        match self.offer_entries(vec![payload]) {
            Some(Outcome::Accepted { .. }) => Ok(()),
            Some(Outcome::Refused { reason, .. }) => Err(refusal_text(&reason)),
            _ => Err(refusal_text(&RejectReason::Stopped)),
        }
    }
}

/// Whether this node may be added, or given another address. A member that is not in the book is put there again:
/// another node, added at the same moment, has taken its line.
fn may_add(
    node: &NodeInfo,
    nodes: &NodeList,
    member: Option<Member>,
    is_protected: bool,
) -> Result<(), String> {
    let id = node.id;
    let known = nodes.get(id);
    if known.is_none() && member.is_none() && id.0 <= nodes.id_last {
        let next = nodes.id_last + 1;
        return Err(format!(
            "ERR number {id} was used before: a node that was removed, or whose disk was replaced, comes \
             back under a new number; the next is {next}"
        ));
    }
    let was_witness = member.map(|member| member.role == MemberRole::Witness);
    if was_witness.is_some_and(|was| was != node.is_witness) {
        return Err(format!("ERR node {id} is a member already, and a witness stays what it is"));
    }
    if !node.is_loopback() && !is_protected {
        return Err(format!(
            "ERR node {id} can be reached from other machines, and anybody could be it: start all nodes \
             with --cluster-secret-file or TLS first"
        ));
    }
    nodes::check_list(&nodes.list_with(Ok(node))).map_err(|error| format!("ERR {error}"))
}

/// The answer for a node that is not in the book. One that was removed may be asked for again: who steers may have
/// looked just before it went.
fn may_be_gone(nodes: &NodeList, id: ReplicaId) -> Result<(), String> {
    match id.0 <= nodes.id_last {
        true => Ok(()),
        false => Err(format!("ERR node {id} is not of this cluster")),
    }
}

/// Why a member cannot go now, if it cannot.
fn refuses_removal(status: &Status, id: ReplicaId, force: bool) -> Option<String> {
    if id == status.id {
        return Some(format!("ERR node {id} leads: hand over first (FAILOVER), then remove it"));
    }
    let is_left = |member: &&Member| member.role.votes() && member.id != id;
    let left: Vec<ReplicaId> =
        status.membership.members.iter().filter(is_left).map(|member| member.id).collect();
    let is_up = |voter: &&ReplicaId| {
        // Who answers and has nothing yet may have to hear all others before it acknowledges anything.
        let is_fit = |peer: &PeerStatus| peer.is_active && peer.matched > Index(0);
        **voter == status.id || status.peers.iter().any(|peer| peer.id == **voter && is_fit(peer))
    };
    let up = left.iter().filter(is_up).count();
    (up <= left.len() / 2 && !force).then(|| {
        format!(
            "NOREPLICAS without node {id} only {up} of {} voters would be running and filled: start the others, or \
             add nodes, first",
            left.len()
        )
    })
}

#[cfg(test)]
pub(super) mod tests {
    use strandline_engine::Index;
    use strandline_replication::{Membership, PeerStatus, RecoveryStatus, Role, Term};

    use super::*;

    pub(in crate::cluster) fn status(voters: &[u64], active: &[u64]) -> Status {
        let members: Vec<Member> = voters
            .iter()
            .map(|id| Member { id: ReplicaId(*id), role: MemberRole::Voter })
            .collect();
        let peer = |id: &u64| PeerStatus {
            id: ReplicaId(*id),
            role: MemberRole::Voter,
            state: PeerState::Replicating,
            matched: Index(1),
            lag_entries: 0,
            lag_bytes: 0,
            lag_ticks: 0,
            is_active: active.contains(id),
            is_corrupt: false,
            sending: None,
        };
        Status {
            is_log_corrupt: false,
            state_corruption: None,
            states_replaced: 0,
            corrupt: 0,
            repaired: 0,
            id: ReplicaId(1),
            role: Role::Leader,
            term: Term(1),
            leader: Some(ReplicaId(1)),
            committed: Index(1),
            min_match_index: Index(1),
            applied: Index(1),
            last: Index(1),
            durable: Index(1),
            first: Index(1),
            recovery_status: RecoveryStatus::Normal,
            membership: Membership::new(&members),
            is_changing: false,
            peers: voters.iter().filter(|id| **id != 1).map(peer).collect(),
            has_lease: false,
            lacks_room: false,
            unusable_snapshot: None,
            lease_reads: 0,
            receiving: None,
        }
    }

    /// `cluster remove` ended with an error when the node went between its last look and its next step.
    #[test]
    fn a_node_is_removed_twice_and_one_that_never_was_is_not() {
        let nodes = NodeList::parse(1, "1=a:1@2,2=a:3@4").unwrap();
        let book = PeerAddresses { index: 9, id_last: 3, list: "1=a:1@2".into() };
        let nodes = nodes.after(&book).unwrap();
        assert_eq!(may_be_gone(&nodes, ReplicaId(2)), Ok(()));
        assert_eq!(may_be_gone(&nodes, ReplicaId(3)), Ok(()));
        assert!(may_be_gone(&nodes, ReplicaId(4)).is_err());
    }

    /// Of two nodes that were added at once one was in the book, and the other could never come into it.
    #[test]
    fn a_member_that_the_book_lacks_is_put_there_again() {
        let nodes = NodeList::parse(1, "1=127.0.0.1:1@2").unwrap();
        let book =
            PeerAddresses { index: 9, id_last: 3, list: "1=127.0.0.1:1@2,3=127.0.0.1:5@6".into() };
        let nodes = nodes.after(&book).unwrap();
        let node = NodeList::parse(2, "2=127.0.0.1:3@4").unwrap().own().clone();
        let member = Member { id: ReplicaId(2), role: MemberRole::Learner };
        assert_eq!(may_add(&node, &nodes, Some(member), false), Ok(()));
        assert!(may_add(&node, &nodes, None, false).unwrap_err().contains("was used before"));
    }

    #[test]
    fn who_would_take_the_majority_along_stays() {
        let refuses = |voters: &[u64], active: &[u64], id: u64| {
            refuses_removal(&status(voters, active), ReplicaId(id), false)
        };
        assert_eq!(refuses(&[1, 2, 3], &[2, 3], 3), None);
        assert_eq!(refuses(&[1, 2, 3], &[2], 3), None, "the one that is down goes");
        let found = refuses(&[1, 2, 3], &[2], 2).unwrap();
        assert!(found.contains("only 1 of 2 voters"), "{found}");
        assert_eq!(refuses_removal(&status(&[1, 2, 3], &[2]), ReplicaId(2), true), None);
        assert!(refuses(&[1, 2, 3], &[2, 3], 1).unwrap().contains("hand over first"));
        assert_eq!(refuses(&[1, 2], &[], 2), None, "one alone decides");
    }
}
