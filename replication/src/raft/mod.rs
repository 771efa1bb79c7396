//! One Raft replica: its log, its elections, its reads and its snapshots.
//!
//! This part knows nothing about clients or the cluster map. [`group`](crate::group) builds on it.
//!
//! | module | contents |
//! |---|---|
//! | `replica` | [`RaftReplica`](crate::RaftReplica), which routes each event to the parts below |
//! | `driver_interface` | the events that a driver passes in, and the effects that it gets back |
//! | `read`, `snapshot`, `recovery` | linearizable reads, snapshot transfers, and repair after a disk fault |
//! | `core` | the state that those three share: the protocol, the log and the store |
//! | `consensus`, `election_rules` | the adapter to raft-rs, and the rules that we add to its elections |
//! | `storage`, `applied_state` | the log and the hard state on disk, and what applied entries have changed |
//! | `message`, `membership`, `options` | the wire format, the members of a group, and the settings |

pub(crate) mod applied_state;
pub(crate) mod consensus;
pub(crate) mod core;
pub(crate) mod driver_interface;
pub mod election_rules;
pub(crate) mod membership;
pub(crate) mod message;
pub(crate) mod options;
pub(crate) mod read;
pub(crate) mod recovery;
pub(crate) mod replica;
pub(crate) mod snapshot;
pub(crate) mod storage;
