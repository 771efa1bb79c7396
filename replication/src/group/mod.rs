//! One node's part in a replication group, without clocks, threads or sockets.
//!
//! A [`RaftReplica`](crate::RaftReplica) replicates log entries. This module adds what clients need on top
//! of that: a write can be proposed on any node, and its proposer learns the outcome and the reply.
//!
//! ```text
//!             Input                                    Effects
//!   proposals, reads, peer messages, ticks ---> GroupMember ----> peer messages, results
//!                                                |        |
//!                      registers each proposal   |        | ApplyTask, run on any thread
//!                                                v        v
//!                                             Shared <--- GroupMachine ---> Application
//!                                                              |
//!                                                              +---> Completion, to the proposer
//! ```
//!
//! The `node` crate drives [`GroupMember`] with threads and TCP, and the simulator drives the same
//! code with a virtual clock and network. A group that is not replicated uses only the lower half
//! of the diagram.
//!
//! If the machine has an [`Executor`], the leader executes proposals first and logs their effects.
//! [`Execution`] describes that.

mod broadcasts;
mod execution;
mod forwarding;
mod fragments;
mod handover;
mod machine;
mod member;
mod message;
mod mode;
mod notices;
mod proposals;
mod reconciler;
mod reply_cache;
mod round;
mod sessions;
mod throttle;
mod time;

pub use execution::{Accepted, Execution, Executor, Listener, Load, Progress, Round, Work};
pub use machine::{Application, GroupMachine, ReplyBuffer, Shared, keyspace_entries};
pub use member::{Effects, GroupConfig, GroupMember, Input};
pub use message::{Copies, ForwardNumber, PeerMessage};
#[doc(hidden)]
pub use mode::{Candidate, InSyncTracker, LeaderView};
pub use mode::{Hop, ModeMessage, ModeStatus, RelayedAck};
pub use proposals::{Completion, CompletionSink, Failure, Proposal, Tag, Waiter};
pub use reconciler::AdminCommand;
pub use reply_cache::{CACHED_REPLY_LEN_MAX, ReplyCache, RequestState};
pub use round::{READING_ROUND, ROUND, mark_round_as_reading, round_entry};
pub use sessions::{Request, SESSION_WINDOW, SESSIONS_MAX};
pub use throttle::{Backlog, LagControl};
pub use time::Now;

pub use crate::Refusal;
pub use crate::cluster::nodes::{self, NodeInfo, NodeList};
pub use crate::ids::{ClusterId, GroupId, LogId, NodeId};
