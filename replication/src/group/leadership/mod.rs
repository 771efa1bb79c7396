//! Decides when a leader hands over, and to which node.
//!
//! Drivers only report facts. [`Leadership::next_transfer`] is the one function that turns them into
//! a transfer, and it takes the first of these rules that names a successor:
//!
//! | [`Reason`] | The leader hands over when | To | Module |
//! |---|---|---|---|
//! | `Operator` | an operator asks for it | the named node, or the successor | |
//! | `Stopping` | its node is about to stop | the successor | `handover` |
//! | `Removed` | the cluster map no longer wants it | the most up-to-date wanted voter | `reconciler` |
//! | `DiskFull` | its disk is full, and a quorum has room | the successor | `health` |
//! | `DiskFailing` | writes to its disk fail | the successor | `health` |
//! | `DiskStalled` | a write has waited for its disk for `disk_stall_max` | a clearly faster voter | `health` |
//! | `StoreStalled` | writes have waited as long for its reads or flushes | a clearly faster voter | `health` |
//! | `Unheard` | its node's heartbeats reach no member | the successor | `health` |
//! | `LowMemory` | less than `memory_free_min` is free | the successor | `health` |
//! | `ExecutorStuck` | the application cannot stop a request | the successor | `health` |
//! | `Impaired` | its executor cannot run commands | a less impaired voter | `takeover` |
//! | `TooManyForwarders` | it cannot remember another follower process | the successor | `forwarding` |
//! | `BetterLinks` | another node is clearly nearer to a majority | that node | `preference` |
//! | `Preferred` | the program or the planner prefers another node | that node | `preference` |
//!
//! *The successor* is the most up-to-date voter. One that keeps failing, has poor links or has a
//! slow disk is passed over if another one keeps up. Only the first two rules interrupt a transfer
//! that is in progress.
//!
//! Three rules belong to Raft itself, because a replica without a group needs them too. A witness
//! and a replica with a corrupt state hand over, and a leader whose log is hung stops its
//! heartbeats. See `raft/replica/election.rs` and `raft/replica/stall.rs`.

mod failures;
mod handover;
mod health;
mod preference;
mod takeover;

use std::collections::BTreeSet;

pub(super) use self::handover::{Duties, Handover, LinkCheck};
use self::health::Health;
use self::preference::Preference;
pub use self::takeover::ExecutorHealth;
pub(super) use self::takeover::{RunningRound, Takeover};
use super::reconciler::{Review, keeps_up};
use super::waiting::Wait;
use super::{AdminCommand, GroupConfig, GroupId, NodeFacts, NodeId, Reason, Refusal};
use crate::cluster::ClusterMap;
use crate::{MemberRole, ReplicaId, Status};

/// The inputs from which a leader decides whether to hand over.
pub(super) struct Facts<'a> {
    pub(super) status: &'a Status,
    pub(super) node: &'a NodeFacts,
    pub(super) log: &'a strandline_wal::Stats,
    pub(super) map: Option<&'a ClusterMap>,
    pub(super) suspected: &'a BTreeSet<NodeId>,
    /// The result of the reconciler's review, if one has just run.
    pub(super) review: Review,
    /// How long this leader has been waiting for its own disk.
    pub(super) disk: Wait,
    /// The microseconds that writes wait for its store.
    pub(super) store_us: u64,
    pub(super) election_ticks: u64,
    pub(super) is_transferring: bool,
    pub(super) has_too_many_forwarders: bool,
    /// Whether a slow command is running, which a transfer would discard.
    pub(super) is_executor_busy: bool,
    pub(super) is_executor_stuck: bool,
}

/// The state of all rules. The member passes each part the events that concern it.
#[derive(Debug)]
pub(super) struct Leadership {
    pub(super) handover: Handover,
    pub(super) health: Health,
    pub(super) preference: Preference,
    /// `None` unless the executor has a [health](super::Executor::health).
    pub(super) takeover: Option<Takeover>,
    /// The voter that an operator has just named.
    requested: Option<ReplicaId>,
    /// The target of the latest transfer.
    target: Option<NodeId>,
}

impl Leadership {
    pub(super) fn new(group: GroupId, config: &GroupConfig, takeover: Option<Takeover>) -> Self {
        Self {
            handover: Handover::default(),
            health: Health::new(config),
            preference: Preference::new(group),
            takeover,
            requested: None,
            target: None,
        }
    }

    /// Returns the transfer that this leader must start now, if any. The module's table has the
    /// rules, in the order of this function.
    pub(super) fn next_transfer(
        &mut self,
        facts: &Facts<'_>,
        now_us: u64,
    ) -> Option<(ReplicaId, Reason)> {
        let successor = self.successor(facts.status, now_us);

        let transfer = if let Some(to) = self.requested.take() {
            (to, Reason::Operator)
        } else if let Some(to) =
            successor.and_then(|id| self.handover.take_due_transfer(id, facts.status))
        {
            (to, Reason::Stopping)
        } else if facts.is_transferring {
            return None;
        } else if let Review::LeaderRemoved(to) = facts.review {
            (to, Reason::Removed)
        } else if let Some(transfer) = self.health.take_due_transfer(facts, successor, now_us) {
            transfer
        } else if let Some(to) =
            self.takeover.as_mut().and_then(|takeover| takeover.take_due_transfer(now_us))
        {
            (to, Reason::Impaired)
        } else if facts.has_too_many_forwarders {
            (successor?, Reason::TooManyForwarders)
        } else if facts.review == Review::Settled && !facts.is_executor_busy {
            let impaired = self.takeover.as_ref().map(Takeover::impaired_peers).unwrap_or_default();
            let is_unfit = |node| impaired.contains(&node) || self.health.is_slow(node, now_us);
            self.preference.take_due_transfer(facts, is_unfit)?
        } else {
            return None;
        };

        self.target = Some(NodeId::hosting(transfer.0));
        Some(transfer)
    }

    /// Takes an operator's request to this leader, for the next call of `next_transfer`.
    pub(super) fn request(
        &mut self,
        command: &AdminCommand,
        status: &Status,
        map: Option<&ClusterMap>,
        now_us: u64,
    ) -> Result<(), Refusal> {
        let to = match command {
            AdminCommand::Transfer(to) => {
                let voter = status
                    .membership
                    .on_node(*to)
                    .filter(|member| member.role == MemberRole::Voter);
                let reason = || format!("node {to} is not a voter, so it cannot lead");
                voter.ok_or_else(|| Refusal::Invalid(reason()))?.id
            }
            AdminCommand::StepDown => self
                .successor(status, now_us)
                .ok_or_else(|| Refusal::TooFewNodes("no other node is up to date".into()))?,
        };

        if let Some(map) = map {
            self.preference.note_manual_transfer(map, NodeId::hosting(to));
        }
        self.requested = Some(to);
        Ok(())
    }

    /// The time that the target of the latest transfer needs for its election, beyond the usual
    /// timeout. If the leader gave up earlier and appended entries, the target would lose.
    pub(super) fn transfer_us(&self, now_us: u64) -> u64 {
        self.target.map_or(0, |node| self.health.election_us_of(node, now_us))
    }

    fn successor(&self, status: &Status, now_us: u64) -> Option<ReplicaId> {
        let is_avoided = |id| {
            let node = NodeId::hosting(id);
            self.preference.avoids(node) || self.health.is_slow(node, now_us)
        };
        let best = status.successor()?.id;
        if !is_avoided(best) {
            return Some(best);
        }

        let other = status.successor_among(|peer| {
            keeps_up(peer, status) && !peer.is_disk_full && !is_avoided(peer.id)
        });
        Some(other.map_or(best, |peer| peer.id))
    }
}
