//! Recovery from lost or corrupt data, using the copies that peers hold.
//!
//! Raft assumes that a disk never loses what was synced. These modules keep its guarantees when a
//! disk does:
//!
//! | fault | module | remedy |
//! |---|---|---|
//! | replaced disk, lost hard state | [`identity`](crate::raft::replica::identity) | join under a new replica id |
//! | lost log tail | [`rejoin`] | restrict votes until caught up |
//! | only a replica that cannot lead has the log tail | [`tail`] | fetch the tail without a leader |
//! | corrupt entries inside the log | [`log`] | fetch the same entries from any peer |
//! | corrupt tables or manifest | [`state`] | install a snapshot from the leader |
//! | a rolled-back peer has helped to elect a leader | [`history`] | keep this copy, and stop |

pub(crate) mod history;
pub(crate) mod log;
pub(crate) mod rejoin;
pub(crate) mod state;
pub(crate) mod tail;

/// The action that the replica must take after a repair step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub(crate) enum Next {
    Continue,
    /// The log was changed without Raft's knowledge, so Raft must be restarted from the disk.
    RestartRaft,
}
