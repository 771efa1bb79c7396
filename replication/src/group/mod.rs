//! One node's part in a replication group, without clocks, threads or sockets.
//!
//! A *group* is one log, one engine and one state machine. A [`RaftReplica`](crate::RaftReplica)
//! replicates the group's log entries. This module adds what clients need on top of that: a write
//! can be proposed on any node, and its proposer learns the outcome and the reply.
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
//! A *driver* supplies the inputs and carries out the effects. The `node` crate drives
//! [`GroupMember`] with threads and TCP, and the simulator drives the same code with a virtual
//! clock and network. A group that is not replicated uses only the lower half of the diagram.
//!
//! If the state machine has an [`Executor`], the leader executes proposals first and logs the
//! changes that they make. [`Execution`] describes that.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `member` | Takes every input, and calls the replica and the modules below. |
//! | `machine`, `proposals` | Apply committed entries, and return each reply to its proposer. |
//! | `forwarding` | Sends a follower's proposals to the leader. |
//! | `execution`, `round`, `broadcasts` | Execute proposals on the leader, and distribute the results. |
//! | `fragments` | Splits a large entry into several small ones. |
//! | `sessions`, `reply_cache` | Let a state machine execute a retried request at most once. |
//! | `mode` | Chain replication, and commits that wait for all in-sync replicas. |
//! | `reconciler` | Changes Raft's membership to match the cluster map. |
//! | `handover` | Transfers leadership before a shutdown. |
//! | `takeover` | Transfers leadership from a node whose executor cannot run commands. |
//! | `throttle` | Slows writers down when a voter cannot keep up. |
//! | `slow_syncs` | Keeps writes from timing out while the disks of a majority are slow. |
//! | `notices` | Saves the messages that only carry a new commit index. |
//! | `time` | Derives the time by which keys expire from the clocks of a majority. |
//! | `message` | Encodes the messages between members. |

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
mod slow_syncs;
mod takeover;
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
pub use slow_syncs::LogProgress;
pub use takeover::{ExecutorHealth, Impairment};
pub use throttle::{Backlog, LagControl};
pub use time::{ClockReport, GroupTime, Now, WrongClock};

pub use crate::Refusal;
pub use crate::cluster::nodes::{self, NodeInfo, NodeList};
pub use crate::ids::{ClusterId, GroupId, LogId, NodeId};
