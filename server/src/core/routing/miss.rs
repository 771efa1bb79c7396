//! [`Miss`]: the proof that a request has not been executed, with the reason.
//!
//! Only the code that refuses a request creates one. An error reply proves nothing, because a
//! script can return any text after it has written.

use serde::{Deserialize, Serialize};
use strandline_node::{GroupHandle, Refusal};
use strandline_redis::error::{DISK_FULL, THROTTLED};
use strandline_redis::slots::Closed;

use crate::core::{Absence, Core};

const BUSY: &str = "BUSY the leader is running a slow script or command; the command was not \
                    executed. SCRIPT KILL on the leader stops a script.";

/// The kind of a [`Miss`], which decides whether a proxy makes another attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// The slot belongs to another group or node.
    Moved,
    /// There is an election, a slot move or a start-up, which normally ends soon.
    Unavailable,
    /// The lane is idle, or its node stops or leaves.
    Leaving,
    /// The blocked command has been removed from the executor without effect.
    Withdrawn,
    /// The node is shedding load.
    Throttled,
    /// The group lacks disk space or replicas, or is held up by a script.
    Degraded,
    /// No group can ever have executed the request.
    Impossible,
    /// The request is not valid or not allowed now, and will not be in a moment.
    Denied,
}

impl Cause {
    /// Returns whether another attempt may succeed soon, perhaps on another node.
    pub fn passes(self) -> bool {
        matches!(self, Self::Moved | Self::Unavailable | Self::Leaving | Self::Withdrawn)
    }
}

/// The reason why this attempt at a request has had no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Miss {
    /// The kind of the reason.
    pub cause: Cause,
    /// The error reply.
    pub text: String,
    /// Whether the reason should pass on this node in a moment, so that waiting is better than
    /// replying.
    pub is_transient: bool,
}

impl Miss {
    /// Creates a miss that is answered at once.
    pub fn new(cause: Cause, text: impl Into<String>) -> Self {
        Self { cause, text: text.into(), is_transient: false }
    }

    /// Creates a miss of the kind [`Cause::Denied`].
    pub fn denied(text: impl Into<String>) -> Self {
        Self::new(Cause::Denied, text)
    }

    /// Creates a miss of the kind [`Cause::Unavailable`].
    pub fn unavailable(text: impl Into<String>) -> Self {
        Self::new(Cause::Unavailable, text)
    }

    /// Like [`unavailable`](Self::unavailable), but it is answered only if it persists.
    pub fn transient(text: impl Into<String>) -> Self {
        Self { is_transient: true, ..Self::unavailable(text) }
    }

    /// Returns the miss for a slot that is being handed over.
    pub fn moving(slot: u16) -> Self {
        Closed { slot, is_sealed: true }.into()
    }

    /// Returns the miss for a refusal by `group`, which names the cause where the refusal has only a
    /// symptom.
    pub fn of_refusal(core: &Core, group: Option<&GroupHandle>, refusal: &Refusal) -> Self {
        match refusal {
            // A fenced node closes its replicas too.
            Refusal::Closed => Self::of_excluded_node(core).unwrap_or_else(|| refusal.into()),
            Refusal::Overloaded if let Some(group) = group => {
                (&group.delays().explain(Refusal::Overloaded)).into()
            }
            _ => refusal.into(),
        }
    }

    /// Returns the miss of a node that was removed or is fenced. Such a node hears of no leader,
    /// however healthy its cluster is.
    pub fn of_excluded_node(core: &Core) -> Option<Self> {
        let Absence::Excluded(why) = core.absence()? else { return None };
        Some(Self::unavailable(format!("CLUSTERDOWN {why}")))
    }
}

impl From<Closed> for Miss {
    fn from(closed: Closed) -> Self {
        let text = closed.to_string();
        if closed.is_sealed { Self::transient(text) } else { Self::denied(text) }
    }
}

impl From<&Refusal> for Miss {
    fn from(refusal: &Refusal) -> Self {
        let degraded = |text: String| Self::new(Cause::Degraded, text);
        match refusal {
            Refusal::Overloaded => Self::new(Cause::Throttled, THROTTLED),
            Refusal::HungDisk(_) => Self::new(
                Cause::Throttled,
                format!(
                    "THROTTLED retry_in_ms=1000 reason={refusal}; the command was not executed"
                ),
            ),
            Refusal::Busy => degraded(BUSY.into()),
            Refusal::DiskFull => degraded(DISK_FULL.into()),
            Refusal::Storage(reason) => degraded(format!("MISCONF {reason}")),
            Refusal::TooFewNodes(reason) => degraded(format!("NOREPLICAS {reason}")),
            Refusal::TooFewInSync { .. } => degraded(format!("NOREPLICAS {refusal}")),
            Refusal::NotLeader(_) => Self::denied(format!("READONLY {refusal}")),
            Refusal::Invalid(reason) => Self::denied(format!("ERR {reason}")),
            Refusal::NotReady(reason) => Self::unavailable(format!("TRYAGAIN {reason}")),
            Refusal::Overwritten | Refusal::LeaderLost | Refusal::Closed => {
                Self::unavailable(format!("TRYAGAIN {refusal}; the command was not executed"))
            }
            Refusal::Witness | Refusal::Corrupt | Refusal::Leaving | Refusal::Stopped => {
                Self::unavailable(format!("CLUSTERDOWN {refusal}; ask another node"))
            }
            _ => Self::unavailable(format!(
                "CLUSTERDOWN {refusal}; the command was not executed, try again"
            )),
        }
    }
}
