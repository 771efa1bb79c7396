//! The same entries, in the same order, on every replica: the log of one store, replicated by Raft.
//!
//! A [`Replica`] is stepped: one [`Event`] in, and everything that follows from it out, in the one
//! legal order: persist, send, apply, reply. It has no clock, no thread and no socket, and draws no
//! randomness but from its seed, so that a simulator can step a whole cluster in one thread.
//!
//! ```text
//!   Propose  Received  Tick  LogMoved          messages        outcomes
//!      |        |       |       |                 ^               ^
//!      +--------+---+---+-------+                 |               |
//!                   v                             |               |
//!   Replica --> consensus (decides) --------------+               |
//!                   |                             |               |
//!                   +--> hard state (term, vote)  | after the     |
//!                   +--> log (entries) -----------+ sync          |
//!                   +--> committed --> Db applies them -----------+
//! ```
//!
//! The protocol is Raft with pre-votes, a leader that steps down when it hears from no quorum,
//! learners, joint changes of membership, and reads by read index (sections 3.6, 3.10, 4.3, 6.4,
//! 9.6 and 10.2.1 of Ongaro's dissertation). The decisions are those of the crate `raft`, which only
//! the module `consensus` knows. What is on disk and on the wire is ours.
//!
//! The pointers: `trimmed <= flushed <= applied <= committed`, `everywhere <= committed <= last`,
//! `durable <= last`; a replica counts itself in a quorum only up to its own `durable`.
//!
//! **Who promises what.** An entry is `Accepted` when it stands in the leader's log, and done when an
//! entry with its index *and its term* is applied. If another entry takes its place it is
//! `Overwritten` and will never be executed. If a snapshot takes the place of the state before, it is
//! `Unknown`. What was `Refused` was never proposed. Between accepted
//! and applied the outcome is unknown, and only a session makes a retry safe.
//!
//! **Who drives a replica** gives it an [`Event::Tick`] at even intervals, what peers send, and an [`Event::LogMoved`]
//! whenever [`Replica::set_log_hook`] says so; and sends what each step puts out. The first leader of a new group is elected
//! by all founders together: see the module `rejoin`.

mod consensus;
mod core;
mod error;
pub mod group;
mod message;
mod options;
mod read;
mod recovery;
mod replica;
mod snapshot;
mod state;
mod storage;

pub use error::{Error, Result};
pub use message::codec::{ENVELOPE_HEADER_LEN, decode, decode_shared, encode, frame_len};
pub use message::{Body, Envelope, FileOffer, Message, SnapshotBody, VoteKind};
pub use options::{LeaseOptions, Options};
pub use replica::Replica;
pub use replica::event::{Event, Outcome, Output, RejectReason, Request};
pub use replica::open::{identity, prepare};
pub use replica::status::{PeerState, PeerStatus, Role, Status, Transfer};
pub use state::applier::{Applied, ApplyTask};
pub use state::membership::{Member, MemberRole, Membership, MembershipChange};
pub use state::session::{SESSION_WINDOW, SESSIONS_MAX, Sessions, open_session_entry};
pub use storage::hard_state::{HardState, RecoveryStatus, inspect_hard_state};
pub use strandline_engine::Index;

impl Term {
    /// None is later.
    pub const MAX: Term = Term(u64::MAX);
}

/// Names a replica, for ever: a replaced disk is a new replica. Never 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaId(pub u64);

/// A leader's reign. Only rises.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Term(pub u64);

impl std::fmt::Display for ReplicaId {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(out)
    }
}

impl std::fmt::Display for Term {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(out)
    }
}
