//! The part of `REPLICAOF` replication that belongs to a standalone store.
//! [`replicaof`](crate::replicaof) has the protocol that changes it.
//!
//! | module | purpose |
//! |---|---|
//! | [`state`], [`state_file`] | this node's role and history, in memory and on disk |
//! | [`timeline`] | the history by which two logs are compared |
//! | [`link_state`], [`full_sync`] | a replica's link, and the copy that replaces its data |
//! | [`ownership`] | the checks that keep standalone and cluster directories apart |
//! | [`replicas`] | the primary's list of replicas |
//! | [`retention`] | the log that is kept for them |

pub mod full_sync;
pub mod link_state;
pub mod ownership;
mod read_failures;
pub mod replicas;
pub mod retention;
mod standalone;
pub mod state;
pub mod state_file;
#[cfg(test)]
mod tests;
pub mod timeline;

pub use standalone::StandaloneStore;
pub use state::ReplicationState;
