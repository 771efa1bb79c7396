//! The state of a replica's connection to its primary, as `INFO` and `ROLE` show it.

use strandline_engine::Index;
use strandline_node::platform::clock::Instant;

/// The state of the connection to the primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkState {
    /// The replica is not connected.
    Down {
        /// When the connection was lost.
        since: Instant,
        /// The last error.
        reason: String,
        /// The kind of that error.
        cause: Cause,
    },
    /// A full sync is in progress, with the bytes received and the total.
    Syncing(u64, u64),
    /// Entries are being streamed.
    Up {
        /// When the last frame arrived.
        heard: Instant,
        /// The primary's last durable entry, as far as is known.
        durable: Index,
    },
}

/// Why a replica is not connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The primary does not answer, or has not been tried yet.
    Unreachable,
    /// This node has entries that the primary lacks.
    Diverged,
    /// Following would form a cycle.
    Cycle,
    /// Any other error, such as a wrong password or a failure of this node's disk.
    Other,
}

impl LinkState {
    /// Returns the state of a link that has just gone down for this reason.
    pub fn down(reason: impl Into<String>, cause: Cause) -> Self {
        LinkState::Down { since: Instant::now(), reason: reason.into(), cause }
    }
}
