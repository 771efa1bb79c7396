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
//! Each module imports only from those below it in this table. The *rules*, from `leadership` to
//! `time`, only decide, and the modules above them act.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `member` | Routes each `input` to the replica and the modules below, and collects the effects. |
//! | `appender` | Keeps the writes that wait to enter the log, and appends them when they may. |
//! | `execution` | Executes proposals on the leader, and applies committed entries on every node. |
//! | `leadership` | Decides when the leader hands over, and to which node. |
//! | `waiting` | Decides how long a request or an election waits. |
//! | `mode` | Chain replication, and commits that wait for all in-sync replicas. |
//! | `reconciler` | Changes Raft's membership to match the cluster map. |
//! | `throttle` | Slows writers down when a voter cannot keep up. |
//! | `notices` | Saves the messages that only carry a new commit index. |
//! | `time` | Derives the time by which keys expire from the clocks of a majority. |
//! | `proposals` | Takes a write to the leader, splits it if it is large, and returns its reply once. |
//! | `interface` | The settings, the facts that a driver reports, and the effects. |
//! | `message` | The messages between members, and their encoding. |

mod appender;
mod execution;
mod input;
mod interface;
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

pub use execution::machine::{Application, BriefCheck, GroupMachine, Shared, keyspace_entries};
pub use execution::round::{READING_ROUND, ROUND, mark_round_as_reading, round_entry};
pub use execution::{Accepted, Execution, Executor, Listener, Load, Progress, Round, Work};
pub use input::Input;
pub use interface::{AdminCommand, Effects, GroupConfig, NodeFacts, Reason, SendQueue};
pub use leadership::ExecutorHealth;
pub use member::GroupMember;
pub use message::{
    Backlog, ClockReport, Copies, Failure, ForwardNumber, Hop, Impairment, ModeMessage,
    PeerMessage, RelayedAck, WrongClock,
};
pub use mode::ModeStatus;
#[doc(hidden)]
pub use mode::{Candidate, InSyncTracker, LeaderView};
pub use proposals::reply_cache::{CACHED_REPLY_LEN_MAX, ReplyCache, RequestState};
pub use proposals::sessions::{Request, SESSION_WINDOW, SESSIONS_MAX};
pub use proposals::{Completion, CompletionSink, Proposal, ReplyBuffer, Tag, Waiter};
pub use throttle::LagControl;
pub use time::{GroupTime, Now, TimeUncertainty, TimeUnknown};
pub use waiting::{Cause, Deadline, Delay, DelayReport};

pub use crate::Refusal;
pub use crate::cluster::nodes::{self, NodeInfo, NodeList};
pub use crate::ids::{ClusterId, GroupId, LogId, NodeId};
