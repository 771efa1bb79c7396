//! Checks that a replica reports every broadcast that it has missed.
//!
//! The report is due as soon as the replica gets a later broadcast of the same leader and term, or a
//! count that includes the missing one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use strandline_replication::ReplicaId;
use strandline_replication::group::PeerMessage;

use crate::world::violation::{CheckResult, Checker, Violation};

/// A sender, a term, and the number of a broadcast in that term.
pub(super) type Position = (ReplicaId, u64, u64);

/// For each recipient, the broadcasts that were sent after its last report and have not arrived.
#[derive(Debug)]
pub(super) struct Outstanding<A>(BTreeMap<A, BTreeSet<Position>>);

impl<A: Copy + Ord + Display> Outstanding<A> {
    pub(super) fn new() -> Self {
        Self(BTreeMap::new())
    }

    pub(super) fn on_send(&mut self, from: ReplicaId, to: A, message: &PeerMessage) {
        if let PeerMessage::Broadcast { term, serial, .. } = *message {
            self.0.entry(to).or_default().insert((from, term, serial));
        }
    }

    /// Notes the arrival of a message. Returns the last broadcast that it tells its recipient of.
    pub(super) fn on_receive(
        &mut self,
        from: ReplicaId,
        to: A,
        message: &PeerMessage,
    ) -> Option<Position> {
        match *message {
            PeerMessage::Broadcast { term, serial, .. } => {
                self.0.entry(to).or_default().remove(&(from, term, serial));
                Some((from, term, serial))
            }
            PeerMessage::BroadcastCount { term, count } => Some((from, term, count)),
            _ => None,
        }
    }

    /// Notes that a replica has reported a loss, which ends all its subscriptions.
    pub(super) fn on_report(&mut self, replica: A) {
        self.0.remove(&replica);
    }

    /// Checks a replica that has handled a message which tells it of the broadcast at `last`.
    pub(super) fn check(&self, replica: A, last: Position) -> CheckResult {
        let (from, term, _) = last;
        let missed = self.0.get(&replica).and_then(|all| all.range((from, term, 0)..=last).next());
        let Some((_, _, serial)) = missed else { return Ok(()) };

        let reason = format!("{replica} misses broadcast {serial} of term {term} without noticing");
        Err(Violation::new(Checker::Messages, reason))
    }
}
