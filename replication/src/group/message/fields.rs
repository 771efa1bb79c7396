//! The values that messages carry.

use serde::{Deserialize, Serialize};

use crate::group::{LogId, NodeId, Refusal};
use crate::{MemberRole, Role, Status, Term};

/// The most wrong clocks that a report lists.
pub(in crate::group) const WRONG_CLOCKS_MAX: usize = 64;

/// The clock readings that one member sends to another.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockReport {
    /// The sender's steady clock.
    pub sent_us: u64,
    /// A time on the recipient's steady clock that had passed when this report was made: `sent_us`
    /// of its last report, plus the time for which the sender has had that.
    pub echo_us: Option<u64>,
    /// The sender's wall clock, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// The group's time, if the sender has one.
    pub group_ms: Option<u64>,
    /// Whether that time stems from a majority of the clocks, and not from a guess.
    pub is_agreed: bool,
    /// Whether the recipient must answer with its own report.
    pub wants_answer: bool,
    /// From a leader, the members whose clocks are wrong.
    pub wrong_clocks: Vec<WrongClock>,
}

/// A member whose wall clock differs from the group's time by more than about a second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrongClock {
    /// Its node.
    pub node: NodeId,
    /// The milliseconds by which its clock is ahead. They are negative if it is behind.
    pub ahead_ms: i64,
}

/// The content of a [`PeerMessage::Backlog`](super::PeerMessage::Backlog).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backlog {
    /// The bytes per second that the node can apply and compact, or `None` if it keeps up.
    pub rate: Option<u64>,
    /// Whether the node's own writers are being throttled, and so need a share of the rate.
    pub has_waiting_writers: bool,
}

/// The most bytes of the reason for an impairment.
pub(in crate::group) const REASON_LEN_MAX: usize = 512;

/// Why a node cannot run commands, from the least to the most severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Impairment {
    /// Its program is too old for some command or stored value.
    Outdated,
    /// Its storage has failed under a command.
    StorageFault,
    /// Its program has provided no code for commands.
    NoMachine,
    /// A round has stalled, and still occupies the executor.
    Stalled,
}

/// Why entries have no reply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Failure {
    /// They were not executed and never will be. It is safe to propose them again.
    Refused(Refusal),
    /// They may have been executed, or may still be.
    Unknown,
}

/// The position of a forwarded proposal among those of its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardNumber {
    /// A random number that differs each time that the follower's replica is opened.
    pub incarnation: u64,
    /// Counts the proposals of the incarnation, from 1.
    pub sequence: u64,
}

/// The nodes that have the log on disk up to some entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copies {
    /// Whether the leader has it.
    pub on_leader: bool,
    /// How many other nodes have it, not counting witnesses.
    pub replicas: usize,
}

impl Copies {
    /// Counts the copies of `entry`. Only a leader of the entry's term or a later one can tell,
    /// because an older leader's log may have a different entry at that index.
    pub fn count(status: &Status, entry: LogId) -> Option<Copies> {
        if status.role != Role::Leader || status.term < Term(entry.term) {
            return None;
        }
        let data = status.peers.iter().filter(|peer| peer.role != MemberRole::Witness);
        let replicas = data.filter(|peer| peer.matched >= entry.index).count();
        Some(Copies { on_leader: status.durable >= entry.index, replicas })
    }
}
