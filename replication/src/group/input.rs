//! The events that a driver passes to its member.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{AdminCommand, LogId, ModeMessage, NodeId, PeerMessage, Proposal, Round};
use crate::cluster::ClusterMap;
use crate::cluster::planner::LeaderAdvice;
use crate::{Applied, Event, RaftReplica};

/// An event for a [`GroupMember`](super::GroupMember).
///
/// A driver works in *passes*. It steps all inputs that are ready and ends the pass with `Flush`,
/// or with `Tick` if one is due. Proposals, reads and replies wait for the end of the pass, so
/// that a busy replica handles them in batches.
#[derive(Debug)]
pub enum Input {
    /// Ends a pass, and advances logical time.
    Tick,
    /// Ends a pass. Also needed whenever the log's durable position has moved, and at the time that
    /// [`GroupMember::flush_due_us`](super::GroupMember::flush_due_us) returns.
    Flush,
    /// Writes from this node's clients. Each waiter is completed at most once.
    Propose(Vec<Proposal>),
    /// A round that [`Execution::run`](super::Execution::run) has emitted.
    Round(Round),
    /// Asks for a linearizable read. The answer appears in
    /// [`Effects::results`](super::Effects::results).
    Read {
        /// Identifies the request.
        token: u64,
    },
    /// Asks which nodes have an entry on disk. The answer appears in
    /// [`Effects::copies`](super::Effects::copies), unless a message is lost.
    Wait {
        /// Identifies the request.
        token: u64,
        /// The entry.
        entry: LogId,
    },
    /// An operator's request. It succeeds in [`Effects::results`](super::Effects::results) once the
    /// transfer has started.
    Admin {
        /// Identifies the request. Reads and commands must use different tokens.
        token: u64,
        /// The request.
        command: AdminCommand,
    },
    /// A message from an authenticated peer.
    Received(NodeId, PeerMessage),
    /// A version of the cluster map. It is ignored unless it is newer than the last one.
    Map(Arc<ClusterMap>),
    /// The nodes that this node's failure detector now suspects.
    Suspected(BTreeSet<NodeId>),
    /// Which nodes are better placed in the network to lead the group. It holds until the next such
    /// input.
    Advice(LeaderAdvice),
    /// The [`PeerMessage::Forward`] with this id was certainly not sent.
    NotSent(u64),
    /// The connection to a peer has closed, so its process has probably ended.
    Disconnected(NodeId),
    /// The connection from a peer has closed, so its latest messages may be lost.
    Interrupted(NodeId),
    /// There is no connection to this peer. A driver reports this before each tick for as long as
    /// it has none to the leader.
    Unconnected(NodeId),
    /// Data is arriving from this peer, and its heartbeats or their answers may be waiting behind it.
    Congested(NodeId),
    /// The node is about to stop, so the member passes on the leadership whenever it has it.
    Resign,
    /// Starts the shutdown. The driver keeps stepping until
    /// [`GroupMember::may_close`](super::GroupMember::may_close) is true.
    Stop,
    /// The task from [`Effects::apply`](super::Effects::apply) has run.
    Applied(Applied),
    /// An event that is passed to the replica unchanged, such as [`Event::KeepFresh`].
    Replica(Event),
}

impl Input {
    /// Whether `replica` can handle this input without waiting for the disk.
    pub(super) fn is_brief(&self, replica: &RaftReplica, is_leader: bool) -> bool {
        match self {
            Input::Flush
            | Input::Propose(_)
            | Input::Round(_)
            | Input::Read { .. }
            | Input::Applied(_) => true,
            Input::Received(_, message) => match message {
                PeerMessage::Raft(envelope)
                | PeerMessage::Mode(ModeMessage::Relay { append: envelope, .. }) => {
                    replica.is_brief(envelope)
                }
                PeerMessage::Mode(ModeMessage::Acks(acks)) => {
                    !is_leader || acks.iter().all(|ack| replica.is_brief(&ack.envelope))
                }
                PeerMessage::Forward { .. }
                | PeerMessage::ForwardReply { .. }
                | PeerMessage::Broadcast { .. }
                | PeerMessage::BroadcastCount { .. }
                | PeerMessage::Backlog(_)
                | PeerMessage::WriteRate(_)
                | PeerMessage::Time(_) => true,
                _ => false,
            },
            _ => false,
        }
    }
}
