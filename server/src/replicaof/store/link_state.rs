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
        /// Whether the primary is reachable but cannot be followed.
        is_refused: bool,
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

impl LinkState {
    /// Returns the state of a link that has just gone down for this reason.
    pub fn down(reason: impl Into<String>, is_refused: bool) -> Self {
        LinkState::Down { since: Instant::now(), reason: reason.into(), is_refused }
    }
}
