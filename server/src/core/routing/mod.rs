//! Decides which replication group executes a command.
//!
//! A node hosts one [`Store`](crate::core::Store) for each group of which it has a
//! replica. [`Routing`] combines the cluster map with the leaders that the heartbeats report, and a
//! connection's [`Route`] uses it to choose a store or a redirection:
//!
//! | database | a command is executed if this node | otherwise |
//! |---|---|---|
//! | unsharded | has a replica, which forwards writes to the leader | `MOVED` |
//! | sharded | leads the slot's group, or has a replica and may read after `READONLY` | `MOVED` |
//!
//! On `forward-port`, any replica executes the commands of a sharded database too; see [`Reach`].
//! In a database with spread prefixes, every port behaves like that one; see [`Division`].
//!
//! Routing only guesses. A group checks the slot again when it applies a write or serves a read, and
//! a command that fails this check has not been executed. While a slot changes hands or a group has
//! no leader, the command waits briefly before it gets `TRYAGAIN` or `CLUSTERDOWN`.

mod division;
mod miss;
pub(crate) mod peers;
mod route;
pub(crate) mod subscriptions;
mod table;

pub use division::{Division, Slots};
pub use miss::{Cause, Miss};
pub use route::{CROSS_SLOT, NO_REPLICA, Need, Reach, Route, moved_elsewhere, slot_of_command};
pub use table::Routing;

/// The reply to a write whose outcome is unknown. Client libraries do not retry on this code.
pub(crate) const UNKNOWN: &str =
    "UNKNOWN the outcome of this write is not known: read before writing again";
