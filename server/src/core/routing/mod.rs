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

use strandline_node::Refusal;
use strandline_redis::error::{DISK_FULL, THROTTLED};

mod division;
pub(crate) mod peers;
mod route;
pub(crate) mod subscriptions;
mod table;

pub use division::{Division, Slots};
pub use route::{
    CROSS_SLOT, Miss, NO_REPLICA, Need, Reach, Route, moved_elsewhere, slot_of_command,
};
pub use table::Routing;

/// The reply to a write whose outcome is unknown. Client libraries do not retry on this code.
pub(crate) const UNKNOWN: &str =
    "UNKNOWN the outcome of this write is not known: read before writing again";

const BUSY: &str = "BUSY the leader is running a slow script or command; the command was not \
                    executed. SCRIPT KILL on the leader stops a script.";

/// The error reply for a request that the group refused. Its code tells clients whether to retry.
pub(crate) fn refusal_text(refusal: &Refusal) -> String {
    match refusal {
        Refusal::Overloaded => THROTTLED.into(),
        Refusal::Busy => BUSY.into(),
        Refusal::DiskFull => DISK_FULL.into(),
        Refusal::Overwritten | Refusal::Closed => {
            format!("TRYAGAIN {refusal}; the command was not executed")
        }
        Refusal::NotLeader(_) => format!("READONLY {refusal}"),
        Refusal::Storage(reason) => format!("MISCONF {reason}"),
        Refusal::NotReady(reason) => format!("TRYAGAIN {reason}"),
        Refusal::TooFewNodes(reason) => format!("NOREPLICAS {reason}"),
        Refusal::TooFewInSync { .. } => format!("NOREPLICAS {refusal}"),
        Refusal::Invalid(reason) => format!("ERR {reason}"),
        Refusal::Witness | Refusal::Corrupt | Refusal::Leaving | Refusal::Stopped => {
            format!("CLUSTERDOWN {refusal}; ask another node")
        }
        _ => format!("CLUSTERDOWN {refusal}; the command was not executed, try again"),
    }
}
