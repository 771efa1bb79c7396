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
//!
//! # Terms
//!
//! - The *store* is the replica's `Engine`. Its write-ahead log (WAL) is the Raft log.
//! - The *state* is the result of applying the entries: the store's memtables, tables and manifest.
//! - The *hard state* is a small file with the replica's id, term and vote.
//! - A *witness* is a voter that keeps the log but no state.
//! - The log is *idle* when all its entries are durable. The apply tracker is idle when no apply
//!   task is in flight.
//! - The log is *stalled* while it cannot take entries that Raft has already accepted, for example
//!   because the disk is full. Raft gets no messages meanwhile (`consensus/pipeline.rs`).
//! - To *restart Raft* is to rebuild the raft-rs node from the disk, without reopening the store.
//!   An *incarnation* lasts from one start of Raft to the next.
//! - `canary!` enables a deliberate bug in tests, which the test suite must detect. It is always
//!   false otherwise.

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
