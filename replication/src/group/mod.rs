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
//! | `proposals` | Takes a write to the leader, splits it if it is large, and returns its reply once. |
//! | `execution` | Executes proposals on the leader, and applies committed entries on every node. |
//! | `mode` | Chain replication, and commits that wait for all in-sync replicas. |
//! | `reconciler` | Changes Raft's membership to match the cluster map. |
//! | `leadership` | Decides when the leader hands over, and to which node. |
//! | `waiting` | Decides how long a request waits. |
//! | `throttle` | Slows writers down when a voter cannot keep up. |
//! | `notices` | Saves the messages that only carry a new commit index. |
//! | `time` | Derives the time by which keys expire from the clocks of a majority. |
//! | `message` | Encodes the messages between members. |

mod execution;
mod leadership;
mod member;
mod message;
mod mode;
mod notices;
mod proposals;
mod reconciler;
mod throttle;
mod time;
mod waiting;

pub use execution::machine::{Application, GroupMachine, ReplyBuffer, Shared, keyspace_entries};
pub use execution::round::{READING_ROUND, ROUND, mark_round_as_reading, round_entry};
pub use execution::{Accepted, Execution, Executor, Listener, Load, Progress, Round, Work};
pub use leadership::{AdminCommand, ExecutorHealth, Impairment, Reason};
pub use member::{Effects, GroupConfig, GroupMember, Input, NodeFacts};
pub use message::{Copies, ForwardNumber, PeerMessage};
#[doc(hidden)]
pub use mode::{Candidate, InSyncTracker, LeaderView};
pub use mode::{Hop, ModeMessage, ModeStatus, RelayedAck};
pub use proposals::reply_cache::{CACHED_REPLY_LEN_MAX, ReplyCache, RequestState};
pub use proposals::sessions::{Request, SESSION_WINDOW, SESSIONS_MAX};
pub use proposals::{Completion, CompletionSink, Failure, Proposal, Tag, Waiter};
pub use throttle::{Backlog, LagControl};
pub use time::{ClockReport, GroupTime, Now, TimeUncertainty, WrongClock};
pub use waiting::{DELAYED_US_MAX, Delay, SendQueue};

pub use crate::Refusal;
pub use crate::cluster::nodes::{self, NodeInfo, NodeList};
pub use crate::ids::{ClusterId, GroupId, LogId, NodeId};
