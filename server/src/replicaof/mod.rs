//! Asynchronous primary-replica replication with `REPLICAOF`.
//!
//! A replica has the same entries at the same indexes as its primary. The primary sends an entry
//! once it is durable there, and the replica acknowledges it once it is durable too. The primary
//! waits for replicas only if a client uses `WAIT`. Failover is manual; automatic failover needs a
//! cluster.
//!
//! ```text
//!   replica                                        primary
//!      ---- FOLLOW HELLO ------------------------>  an ordinary client connection
//!      <--- first and last index, timelines
//!   checks that its log is a prefix
//!      ---- FOLLOW FROM index ------------------->  the connection becomes a stream
//!      <--- timelines, entries, heartbeats
//!      ---- acknowledgements -------------------->  used by WAIT, INFO and log retention
//! ```
//!
//! Logs are compared by their history of timelines. A node whose log is not a prefix of the
//! primary's refuses to follow and keeps serving reads, until it is given
//! `REPLICAOF host port DISCARD`.
//!
//! | module | purpose |
//! |---|---|
//! | `feature` | what the other features ask of this one |
//! | [`role_change`] | `REPLICAOF` and `FAILOVER` |
//! | [`follower`], [`upstream`] | the replica's side |
//! | `stream` | the primary's side |
//! | [`frame`] | the wire format |
//! | [`store`] | the role, the history and the list of replicas |
//! | `commands` | `FOLLOW`, and the forms of `ROLE` and `INFO` that a standalone server has |

#![allow(clippy::disallowed_methods, reason = "standalone servers are not simulated")]

pub(crate) mod commands;
mod feature;
pub mod follower;
pub mod frame;
pub mod role_change;
pub mod store;
pub(crate) mod stream;
pub mod upstream;

pub use feature::Link;
pub(crate) use feature::Replicaof;
