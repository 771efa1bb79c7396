//! The reasons for which a replica or a group refuses a request.
//!
//! Their order is part of the peer protocol, so a new one comes last.

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;

/// Why a request was not executed. A refused request has had no effect and never will.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Refusal {
    /// An election is in progress, or no majority is running.
    #[error("no leader is known")]
    NoLeader,
    /// The request could not be passed to this leader.
    #[error("the leader, node {0}, cannot be reached from this node")]
    LeaderUnreachable(NodeId),
    /// Only the leader, which is named, accepts this request.
    #[error("node {0} is the leader; send the request there")]
    NotLeader(NodeId),
    /// The leader could not confirm a read with a majority.
    #[error("no majority of the nodes answers")]
    NoQuorum,
    /// A new leader was elected before the write was committed, and discarded it.
    #[error("the leader changed before the write was committed")]
    Overwritten,
    /// The leader to which the write was forwarded has been replaced, and has never answered. Its
    /// successor does not have the write.
    #[error("the leader was replaced before the write was committed")]
    LeaderLost,
    /// Too many requests are in progress.
    #[error("too many requests are in progress")]
    Overloaded,
    /// The executor, which runs requests on the leader, has run only the earlier requests of the
    /// proposal. Propose the rest at once.
    #[error("the executor stopped before this request")]
    Deferred,
    /// The executor has been occupied by one request for several seconds.
    #[error("the leader is busy with a slow request")]
    Busy,
    /// The executor has stalled on this proposal, and the leader has abandoned it.
    #[error("the request has stopped making progress on the leader")]
    Stalled,
    /// An earlier request still occupies the executor, and no other node can take over.
    #[error(
        "an earlier command hangs on the leader, and no other node can take over; restart the \
         nodes that the status lists as impaired"
    )]
    ExecutorStalled,
    /// The leader's disk is full.
    #[error("the disk is full")]
    DiskFull,
    /// The request has failed because the disk of this member has completed nothing for seconds.
    #[error("the disk of node {0} does not complete its reads or writes")]
    HungDisk(NodeId),
    /// This replica cannot serve reads until its state has been replaced.
    #[error("this node's state is corrupt and is being replaced by the leader's")]
    Corrupt,
    /// This node is a witness.
    #[error("this node is a witness: it votes but holds no data")]
    Witness,
    /// This node's replica is about to be removed, and might not learn the outcome of a write.
    #[error("this node is leaving the group")]
    Leaving,
    /// An error has stopped this replica.
    #[error("this replica has stopped after an error; see its log")]
    Stopped,
    /// The group is being closed.
    #[error("this node is shutting down")]
    Closed,
    /// A group that is not replicated cannot write to its storage.
    #[error("{0}")]
    Storage(String),
    /// A membership change must wait for a node.
    #[error("{0}")]
    NotReady(String),
    /// A membership change or leadership transfer needs more running nodes.
    #[error("{0}")]
    TooFewNodes(String),
    /// Under the commit rule `all`, fewer replicas are in sync than `min-in-sync` demands.
    #[error(
        "too few replicas are in sync ({in_sync}, and min-in-sync is {min}); start the missing \
         nodes, or lower min-in-sync"
    )]
    TooFewInSync {
        /// The replicas that are in sync, including the leader.
        in_sync: u8,
        /// The minimum.
        min: u8,
    },
    /// The request can never succeed.
    #[error("{0}")]
    Invalid(String),
}

impl Refusal {
    /// Whether the cause ends as soon as a new leader is elected.
    pub fn is_due_to_election(&self) -> bool {
        matches!(
            self,
            Self::NoLeader
                | Self::LeaderUnreachable(_)
                | Self::NoQuorum
                | Self::Overwritten
                | Self::LeaderLost
        )
    }

    /// Whether the cause usually passes within an election or two, so that a retry makes sense.
    pub fn is_transient(&self) -> bool {
        self.is_due_to_election()
            || matches!(self, Self::Overloaded | Self::Stalled | Self::Corrupt | Self::NotReady(_))
    }
}
