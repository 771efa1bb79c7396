//! What clients are told of what was not done.

use strandline_replication::RejectReason;

use strandline_redis::error::{DISK_FULL, THROTTLED};

/// The answer to what was not done, in words that clients act on: they retry `CLUSTERDOWN`.
pub(super) fn refusal_text(reason: &RejectReason) -> String {
    match reason {
        RejectReason::NotLeader { leader: None } => {
            "CLUSTERDOWN no node is known to lead: nothing was done; try again".into()
        }
        RejectReason::NotLeader { leader: Some(leader) } => format!(
            "CLUSTERDOWN node {leader} leads and cannot be reached from here: nothing was done; try \
             again"
        ),
        RejectReason::NoQuorum => {
            "CLUSTERDOWN no majority of the nodes answers: nothing was done; try again".into()
        }
        RejectReason::Unheard { voter } => format!(
            "NOREPLICAS node {voter} has not answered lately, and without it a new voter cannot tell what it may \
             acknowledge: nothing was done; start node {voter}, or remove it first if it is lost"
        ),
        RejectReason::Overloaded => THROTTLED.into(),
        RejectReason::Full => DISK_FULL.into(),
        RejectReason::Corrupt => {
            "CLUSTERDOWN the state of this node is corrupt and is being replaced by the leader's: ask \
             another node, or try again"
                .into()
        }
        RejectReason::Stopped => {
            "CLUSTERDOWN this replica has stopped, see its log: nothing was done".into()
        }
        other => format!("ERR {other:?}: nothing was done"),
    }
}
