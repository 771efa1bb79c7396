//! The plain data that a driver and the rules of a member share: settings, facts and effects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{Copies, NodeId, NodeList, PeerMessage, Refusal};
use crate::cluster::{MapChange, RoundTrips};
use crate::{ApplyTask, DiskTask, Error, Outcome, ReplicaId, Role, Status, Term};

/// The settings of a [`GroupMember`](super::GroupMember) beyond those of its replica.
#[derive(Clone, Debug)]
pub struct GroupConfig {
    /// The nodes that are known at startup, including this one.
    pub nodes: NodeList,
    /// The interval between ticks in microseconds.
    pub tick_us: u64,
    /// A leader hands over to a clearly faster node once a write has waited this many microseconds
    /// for its disk. 0 turns that off.
    pub disk_stall_us_max: u64,
    /// A leader hands over if its system has fewer bytes of memory free.
    pub memory_free_min: u64,
}

impl GroupConfig {
    /// The default of [`disk_stall_us_max`](Self::disk_stall_us_max), 1 s.
    pub const DISK_STALL_US_MAX: u64 = 1_000_000;

    /// Returns the default settings, which have no limit on free memory.
    pub fn new(nodes: NodeList, tick_us: u64) -> Self {
        Self { nodes, tick_us, disk_stall_us_max: Self::DISK_STALL_US_MAX, memory_free_min: 0 }
    }
}

/// The state of a node. Its driver [reports](super::GroupMember::report) this before each tick, and
/// the member draws all conclusions.
#[derive(Clone, Debug, Default)]
pub struct NodeFacts {
    /// The round trip to each peer that is heard.
    pub round_trips: Arc<RoundTrips>,
    /// Whether the heartbeats of the node's failure detector can reach no other member of the group.
    /// Raft has separate heartbeats, which may continue.
    pub is_unheard: bool,
    /// The bytes of memory that the system has free, if that is known.
    pub free_memory: Option<u64>,
    /// The queue to each peer. It is needed only while the member
    /// [has writes in flight](super::GroupMember::has_writes_in_flight).
    pub send_queues: BTreeMap<NodeId, SendQueue>,
}

/// The data that waits to be sent to a peer. The driver chooses the unit, such as bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SendQueue {
    /// How much has left the queue so far. It may wrap around.
    pub position: usize,
    /// How much is still queued or being sent.
    pub len: usize,
}

impl SendQueue {
    /// The position after the last queued frame.
    pub fn end(self) -> usize {
        self.position.wrapping_add(self.len)
    }

    /// Whether any frame before the position `end` is still queued or being sent.
    pub fn is_sending(self, end: usize) -> bool {
        // This is `position < end <= position + len`, in wrapping arithmetic.
        (1..=self.len).contains(&end.wrapping_sub(self.position))
    }
}

/// An operator's request to the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminCommand {
    /// Transfers leadership to this node.
    Transfer(NodeId),
    /// Transfers leadership to the most up-to-date voter.
    StepDown,
}

/// The work that a step leaves for the driver, which must empty every field.
#[derive(Debug, Default)]
pub struct Effects {
    /// Messages to send, in order.
    pub messages: Vec<(NodeId, PeerMessage)>,
    /// Changes to propose for the cluster map. The replica learns their outcome only from a later
    /// map, and repeats a change that it still wants.
    pub map_changes: Vec<MapChange>,
    /// Committed entries to apply, on any thread.
    pub apply: Option<ApplyTask>,
    /// Work for the disk, to run in this order on another thread. Each result must come back as
    /// [`Event::DiskDone`](crate::Event::DiskDone).
    pub disk_tasks: Vec<DiskTask>,
    /// The results of reads and operator commands, by token.
    pub results: Vec<(u64, Result<(), Refusal>)>,
    /// The results of [`Input::Wait`](super::Input::Wait), by token. `None` means that no leader
    /// can tell at present.
    pub copies: Vec<(u64, Option<Copies>)>,
    /// The replica's other outcomes, such as role changes, for logging and checking.
    pub outcomes: Vec<Outcome>,
    /// The transfer that this leader has started, for logging and checking.
    pub transfer: Option<(NodeId, Reason)>,
    /// Whether this replica has missed a broadcast. Later broadcasts are withheld until the driver
    /// has handled the loss and reset this field, which it must do before it steps the next
    /// message.
    pub has_missed_broadcast: bool,
    /// A peer that does not seem to hear this node. The connection to it should be replaced.
    pub redial: Option<NodeId>,
}

impl Effects {
    /// Sends a message to all other members of the group.
    pub(super) fn tell_members(&mut self, status: &Status, message: &PeerMessage) {
        let members = status.membership.members.iter().map(|member| member.id);
        let nodes = other_hosts(status.id, members);
        self.messages.extend(nodes.into_iter().map(|node| (node, message.clone())));
    }
}

/// Why a leader hands over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[expect(missing_docs, reason = "each variant has its description")]
pub enum Reason {
    #[error("an operator has asked for it")]
    Operator,
    #[error("it is stopping")]
    Stopping,
    #[error("it is being removed from the group")]
    Removed,
    #[error("its disk is full")]
    DiskFull,
    #[error("writes to its disk fail")]
    DiskFailing,
    #[error("a write to its disk takes too long")]
    DiskStalled,
    #[error("writes wait too long for its disk to read or to flush tables")]
    StoreStalled,
    #[error("the other nodes get no heartbeats from it, and so send it no clients")]
    Unheard,
    #[error("the system is low on memory")]
    LowMemory,
    #[error("its executor is stuck")]
    ExecutorStuck,
    #[error("it cannot run commands")]
    Impaired,
    #[error("too many processes have forwarded writes in its term")]
    TooManyForwarders,
    #[error("another node has better links")]
    BetterLinks,
    #[error("the cluster map prefers another node")]
    Preferred,
}

impl Reason {
    /// Whether something is wrong with the node, so that its operator should know.
    pub fn is_fault(self) -> bool {
        (Self::DiskFull..=Self::Impaired).contains(&self)
    }
}

/// The role of a member, as its replica has last reported it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Standing {
    pub(super) role: Role,
    pub(super) term: u64,
    pub(super) leader: Option<NodeId>,
}

impl Standing {
    pub(super) fn new(role: Role, term: Term, leader: Option<ReplicaId>) -> Self {
        Self { role, term: term.0, leader: leader.map(NodeId::hosting) }
    }

    pub(super) fn is_leader(self) -> bool {
        self.role == Role::Leader
    }

    pub(super) fn led_term(self) -> Option<u64> {
        self.is_leader().then_some(self.term)
    }
}

/// The most serious error of the current step.
#[derive(Debug, Default)]
pub(super) struct StepError(Option<Error>);

impl StepError {
    pub(super) fn note(&mut self, error: Error) {
        if matches!(self.0, None | Some(Error::Message { .. })) {
            self.0 = Some(error);
        }
    }

    pub(super) fn has_occurred(&self) -> bool {
        self.0.is_some()
    }

    pub(super) fn take(&mut self) -> Result<(), Error> {
        self.0.take().map_or(Ok(()), Err)
    }
}

/// Returns the nodes that host `peers`, except the node of `own`.
///
/// A node that has lost its disk is a member twice until its old replica has been removed.
pub(super) fn other_hosts(
    own: ReplicaId,
    peers: impl Iterator<Item = ReplicaId>,
) -> BTreeSet<NodeId> {
    peers.map(NodeId::hosting).filter(|node| *node != NodeId::hosting(own)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_with_an_old_and_a_new_replica_gets_one_copy_of_a_broadcast() {
        let renewed = |node: u64| ReplicaId((1 << 32) | node);
        let peers = [ReplicaId(1), ReplicaId(2), ReplicaId(3), renewed(2)];

        assert_eq!(other_hosts(renewed(1), peers.into_iter()), [NodeId(2), NodeId(3)].into());
    }
}
