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
//! Logs are compared by their [`timeline`] history. A node whose log is not a prefix of the
//! primary's refuses to follow and keeps serving reads, until it is given
//! `REPLICAOF host port DISCARD`.
//!
//! | module | purpose |
//! |---|---|
//! | [`state`], [`state_file`] | this node's role and history, in memory and on disk |
//! | [`role_change`] | `REPLICAOF` and `FAILOVER` |
//! | [`follower`], [`upstream`], [`full_sync`] | the replica's side |
//! | [`replicas`] | the primary's list of replicas |
//! | [`frame`] | the wire format |

pub mod follower;
pub mod frame;
pub mod full_sync;
pub mod link_state;
pub mod ownership;
pub mod replicas;
pub mod role_change;
pub mod state;
pub mod state_file;
#[cfg(test)]
mod tests;
pub mod timeline;
pub mod upstream;

pub use state::ReplicationState;
pub use timeline::{Relation, TimelineHistory};
