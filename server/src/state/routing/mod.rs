//! Decides which replication group executes a command.
//!
//! A node hosts one [`Store`](crate::state::Store) for each group of which it has a
//! replica. [`Routing`] combines the cluster map with the leaders that the heartbeats report, and a
//! connection's [`Route`] uses it to choose a store or a redirection:
//!
//! | database | a command is executed if this node | otherwise |
//! |---|---|---|
//! | unsharded | has a replica, which forwards writes to the leader | `MOVED` |
//! | sharded | leads the slot's group, or has a replica and may read after `READONLY` | `MOVED` |
//!
//! Routing only guesses. A group checks the slot again when it applies a write or serves a read, and
//! a command that fails this check has not been executed. While a slot changes hands or a group has
//! no leader, the command waits briefly before it gets `TRYAGAIN` or `CLUSTERDOWN`.

mod breakers;
pub(crate) mod peers;
mod route;
mod table;

pub use breakers::Breakers;
pub(crate) use breakers::dial;
pub use route::{CROSS_SLOT, Miss, NO_REPLICA, Need, Route, slot_of_command};
pub use table::Routing;

/// The reply to a write whose outcome is unknown. Client libraries do not retry on this code.
pub(crate) const UNKNOWN: &str =
    "UNKNOWN the outcome of this write is not known: read before writing again";
