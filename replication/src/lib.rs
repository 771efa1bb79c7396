//! Raft replication for a Strandline store.
//!
//! A [`RaftReplica`] is a state machine: [`RaftReplica::step`] takes one [`Event`] and adds its
//! effects to an [`Output`]. It has no clock, thread or socket, and its only randomness comes from
//! a seed. A simulator can therefore run a whole cluster in one thread. The [`group`] module adds
//! request forwarding and reply matching on top of it.
//!
//! ```text
//!   Propose  Read  Received  Tick  LogMoved  Applied  DiskDone
//!      |      |       |       |       |         |        |
//!      +------+-------+---+---+-------+---------+--------+
//!                         v
//!                      RaftReplica ---> log (entries)
//!                         |
//!      +----------+-------+------+
//!      v          v       v      v
//!   messages  outcomes    |   apply task ---> state machine, on any thread
//!                      disk tasks ----------> hard state (term and vote) and other files
//! ```
//!
//! The protocol is Raft with pre-vote, check-quorum, learners, joint consensus, read index and
//! parallel leader writes (sections 3.6, 3.10, 4.3, 6.4, 9.6 and 10.2.1 of Ongaro's dissertation).
//! The `raft` crate (raft-rs) makes the protocol decisions. This crate adds storage, the wire
//! format, snapshots, leases, witnesses and recovery from disk faults.
//!
//! The replica's store is a storage engine whose write-ahead log is also the Raft log. Six indexes
//! describe its progress:
//!
//! | index | the last entry that is |
//! |---|---|
//! | `trimmed` | removed from the start of the log |
//! | `flushed` | written to the engine's tables |
//! | `applied` | visible to readers |
//! | `committed` | known to be committed |
//! | `durable` | synced to this replica's log |
//! | `last` | appended to this replica's log |
//!
//! They satisfy `trimmed <= flushed <= applied <= committed <= last` and `durable <= last`. A
//! replica asserts that as it steps, and counts itself toward a quorum only up to its own
//! `durable`. While its log cannot take entries, it may know of committed ones beyond `last`.
//!
//! # Driving a replica
//!
//! The *driver* is the code that owns a replica and provides its threads, clock and network. It
//! must:
//!
//! - step [`Event::Tick`] at regular intervals, and [`Event::Received`] for each message from a
//!   peer;
//! - step [`Event::LogMoved`] whenever the hook given to [`RaftReplica::set_log_hook`] is called;
//! - send [`Output::messages`] after each step;
//! - run [`Output::apply`], preferably on another thread, and step [`Event::Applied`] with the
//!   result;
//! - do the same with [`Output::disk_tasks`] and [`Event::DiskDone`], in their order.
//!
//! `examples/tally.rs` is a complete driver. A replica that has lost its disk must come back under
//! a new id. The [`group`] module arranges that through the cluster map.
//!
//! # Outcomes of a proposal
//!
//! After [`Outcome::Refused`] nothing was appended, so a retry is safe. After [`Outcome::Accepted`]
//! the entry is in the leader's log, and takes effect only if an entry with its index *and term* is
//! applied. The [`group`] module tracks that for the proposer, forwards writes from followers and
//! recognizes retries. Most programs should use it.

pub mod cluster;
mod conflict;
mod disk_task;
mod error;
#[cfg(test)]
mod golden;
pub mod group;
mod ids;
mod raft;
mod version;
#[doc(hidden)]
pub mod watermark;

pub use conflict::Conflict;
pub use disk_task::{DiskDone, DiskTask, HUNG_AFTER_US};
pub use error::{Error, Result};
pub use group::{Request, SESSION_WINDOW, SESSIONS_MAX};
pub use ids::{ReplicaId, Term};
pub use raft::consensus::CommitGate;
pub use raft::driver_interface::apply_tracker::{Applied, ApplyTask};
pub use raft::driver_interface::event::{Event, Outcome, Output};
pub use raft::driver_interface::refusal::Refusal;
pub use raft::driver_interface::status::{
    Participation, PeerState, PeerStatus, Role, Status, Transfer,
};
pub use raft::membership::{Member, MemberRole, Membership, MembershipChange};
pub use raft::message::{
    Body, Envelope, FileOffer, History, Message, SnapshotBody, TermStart, VoteKind,
};
pub use raft::options::{LeaseOptions, Options};
pub use raft::recovery::history::{
    COMMIT_POINT_FILE, CommitPoint, Comparison, SEED_TERM_GAP, has_lost_commit_point,
    stored_commit_point, sync_commit_point,
};
pub use raft::replica::RaftReplica;
pub use raft::replica::open::{Repairs, SetAside, identity, set_aside};
pub use raft::replica::restored::{
    found_group, replication_state_len, restored_directory, saved_term_at,
};
pub use raft::snapshot::staging::{Staging, Wrote};
pub use raft::storage::log::discard_diverged_log;

pub use raft::election_rules;
pub use raft::storage::hard_state::{
    HARD_STATE_FILE, HardState, RecoveryStatus, inspect_hard_state, stored_replica,
};
pub use strandline_engine::Index;
