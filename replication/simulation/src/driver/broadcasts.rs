//! Checks that a replica reports every broadcast that its subscribers have missed.
//!
//! A *broadcast* is data that a leader sends to its replicas outside the log, such as a published
//! message. It can be lost. The replica must report the gap, so that the server disconnects its
//! subscribers. The report is due when the replica receives one of these from the same process:
//!
//! - a later broadcast, in any term;
//! - a count of the broadcasts that includes the missing one.
//!
//! Only voters have subscribers, and a restart disconnects them. A broadcast is thus *owed* only
//! to a process that was running a voter when the broadcast was sent.
//!
//! The `World` reports each broadcast here when it is sent and when it arrives, and calls `check`
//! after the recipient's step. A *lifetime* numbers the successive processes of a node.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use strandline_replication::group::{NodeId, PeerMessage};
use strandline_replication::{MemberRole, ReplicaId, Status};

use crate::world::violation::{CheckResult, Checker, Violation};

/// A sender, the lifetime of its process, a term, and the number of a broadcast.
pub(super) type BroadcastId = (ReplicaId, u64, u64, u64);

#[derive(Debug)]
pub(super) struct Outstanding<A> {
    /// For each recipient, the broadcasts that were sent after its last report and have not arrived.
    missing: BTreeMap<A, BTreeSet<BroadcastId>>,
    /// The lifetime of the process that has broadcast, by sender, recipient and term.
    lifetimes: BTreeMap<(ReplicaId, A, u64), u64>,
}

/// Whether `recipient` may have subscribers that are older than a broadcast of `sender`.
pub(super) fn is_owed(sender: &Status, recipient: &Status) -> bool {
    let own = recipient.membership.get(recipient.id);
    let is_voter = own.is_some_and(|own| own.role == MemberRole::Voter);

    // A replica that a deposed leader has never heard of was added after its last broadcast.
    let node = NodeId::hosting(recipient.id);
    let mut known = sender.membership.members.iter().map(|member| member.id);
    is_voter && known.any(|id| NodeId::hosting(id) == node && id >= recipient.id)
}

impl<A: Copy + Ord + Display> Outstanding<A> {
    pub(super) fn new() -> Self {
        Self { missing: BTreeMap::new(), lifetimes: BTreeMap::new() }
    }

    /// Notes that a broadcast is sent, and whether it is [owed](is_owed) to its recipient.
    pub(super) fn on_send(&mut self, to: A, position: BroadcastId, is_owed: bool) {
        let (from, lifetime, term, _) = position;
        self.lifetimes.insert((from, to, term), lifetime);
        if is_owed {
            self.missing.entry(to).or_default().insert(position);
        }
    }

    /// Notes the arrival of a message. Returns the latest broadcast whose existence the message
    /// reveals to its recipient, if any.
    pub(super) fn on_receive(
        &mut self,
        from: ReplicaId,
        to: A,
        message: &PeerMessage,
    ) -> Option<BroadcastId> {
        let position =
            |term, number| Some((from, *self.lifetimes.get(&(from, to, term))?, term, number));
        match *message {
            PeerMessage::Broadcast { term, serial, .. } => {
                let position = position(term, serial)?;
                self.missing.entry(to).or_default().remove(&position);
                Some(position)
            }
            PeerMessage::BroadcastCount { term, count } => position(term, count),
            _ => None,
        }
    }

    /// Notes that a replica has no subscribers, because it has reported a loss or has just started.
    pub(super) fn on_subscriptions_end(&mut self, replica: A) {
        self.missing.remove(&replica);
    }

    /// Checks that a replica which has learned of the broadcast at `last` has received or reported
    /// every earlier broadcast of the same process.
    pub(super) fn check(&self, replica: A, last: BroadcastId) -> CheckResult {
        let (from, lifetime, ..) = last;
        let due = (from, lifetime, 0, 0)..=last;
        let missed = self.missing.get(&replica).and_then(|all| all.range(due).next());
        let Some((.., term, serial)) = missed else { return Ok(()) };

        let reason =
            format!("{replica} misses broadcast {serial:#x} of term {term} without noticing");
        Err(Violation::new(Checker::Messages, reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loss_is_due_from_the_same_process_in_any_term_unless_the_recipient_has_restarted() {
        let leader = ReplicaId(1);
        for (lifetime, has_restarted, is_due) in
            [(1, false, true), (2, false, false), (1, true, false)]
        {
            let mut outstanding = Outstanding::new();
            // Broadcast 1 of lifetime 1 and term 1 is owed to recipient 2, and never arrives.
            outstanding.on_send(2, (leader, 1, 1, 1), true);
            if has_restarted {
                outstanding.on_subscriptions_end(2);
            }

            outstanding.on_send(2, (leader, lifetime, 3, 2), true);
            let later = PeerMessage::Broadcast { term: 3, serial: 2, bytes: Vec::new() };
            let last = outstanding.on_receive(leader, 2, &later).unwrap();
            assert_eq!(outstanding.check(2, last).is_err(), is_due);
        }
    }
}
