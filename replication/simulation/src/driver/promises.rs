//! Checks that a replica honours its earlier messages after a restart.
//!
//! | after a replica has | it must never |
//! |---|---|
//! | acknowledged entries in a term | acknowledge, confirm a read or vote in a lower term |
//! | voted for a candidate in a term | vote for another candidate in that term |
//! | taken part under an ID | do so with another directory |
//! | used a read ID | reuse that ID in another lifetime |
//!
//! The first rule applies only across restarts, because within one lifetime a message that waits
//! for a sync can leave after a later message.
//!
//! A *lifetime* numbers the successive processes of a node. The `World` passes each message to this
//! checker as it is sent, so a forgotten vote is found even if it never leads to lost data.

use std::collections::BTreeMap;

use strandline_replication::cluster::DirectoryId;
use strandline_replication::group::{ModeMessage, PeerMessage};
use strandline_replication::{Body, Envelope, HardState, Index, ReplicaId, Term, VoteKind};

use crate::hash::Hash;
use crate::world::violation::{CheckResult, Checker, Violation};

/// The promise that a message makes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Promise {
    /// The sender has entries from the leader of this term.
    HasEntries(Term),
    /// The sender confirms the leader of this term for a read.
    ConfirmsLeader(Term),
    /// The sender votes for this candidate in this term.
    Votes(Term, ReplicaId),
    /// The sender requests confirmation of the read with this ID.
    RequestsRead(u64),
}

impl Promise {
    /// Returns the promises that the sender of a message makes. On the route `chain`, a message
    /// also relays the acknowledgements of other replicas. Only those with one hop are the sender's
    /// own.
    pub(super) fn all_of(message: &PeerMessage) -> impl Iterator<Item = (ReplicaId, Promise)> {
        let (direct, relayed) = match message {
            PeerMessage::Raft(envelope) => (Some(envelope), &[][..]),
            PeerMessage::Mode(ModeMessage::Acks(acks)) => (None, &acks[..]),
            _ => (None, &[][..]),
        };
        let own = relayed.iter().filter(|ack| ack.hops == 1).map(|ack| &ack.envelope);
        direct.into_iter().chain(own).filter_map(|sent| Some((sent.from, Promise::of(sent)?)))
    }

    /// Returns the promise that a message makes, if any.
    pub(super) fn of(envelope: &Envelope) -> Option<Promise> {
        let term = envelope.message.term;
        match &envelope.message.body {
            // An answer with index 0 only informs a stale leader of the current term.
            Body::Appended { last, .. } if *last > Index(0) => Some(Promise::HasEntries(term)),
            Body::HeartbeatAnswer { context, .. } if !context.is_empty() => {
                Some(Promise::ConfirmsLeader(term))
            }
            Body::VoteAnswer { kind: VoteKind::Real, granted: true, .. } => {
                Some(Promise::Votes(term, envelope.to))
            }
            Body::ReadRequest { context } | Body::Heartbeat { context, .. }
                if !context.is_empty() =>
            {
                Some(Promise::RequestsRead(Hash::default().bytes(context).get()))
            }
            _ => None,
        }
    }
}

/// The promises of one replica.
#[derive(Debug, Default)]
struct Promised {
    /// The lifetime in which the replica last sent a promise.
    lifetime: u64,
    /// The highest term in which it acknowledged entries.
    acknowledged: Term,
    /// The highest term in which it acknowledged entries before its latest restart.
    acknowledged_before_restart: Term,
    /// Its last vote.
    vote: Option<(Term, ReplicaId)>,
}

/// The promises of all replicas.
#[derive(Debug, Default)]
pub(super) struct Promises {
    promised: BTreeMap<ReplicaId, Promised>,
    directories: BTreeMap<ReplicaId, DirectoryId>,
    /// The replica and lifetime that created each read ID.
    reads: BTreeMap<u64, (ReplicaId, u64)>,
}

impl Promises {
    /// Records the directory that holds a replica's promises.
    ///
    /// # Errors
    ///
    /// Fails if another directory has had the same replica ID.
    pub(super) fn check_identity(&mut self, state: &HardState) -> CheckResult {
        let HardState { id, directory, is_dormant, .. } = *state;
        // A dormant replica has not been given its ID yet, and makes no promises.
        if is_dormant || *self.directories.entry(id).or_insert(directory) == directory {
            return Ok(());
        }
        let reason = format!("replica {id} takes part with a second directory");
        Err(Violation::new(Checker::Identity, reason))
    }

    /// Releases a replica from its promises, because its disk was rolled back.
    pub(super) fn forget(&mut self, id: ReplicaId) {
        self.promised.remove(&id);
    }

    /// Records a promise that a replica sends.
    ///
    /// # Errors
    ///
    /// Fails if it contradicts an earlier promise.
    pub(super) fn on_send(
        &mut self,
        id: ReplicaId,
        lifetime: u64,
        promise: Promise,
    ) -> CheckResult {
        let promised = self.promised.entry(id).or_default();
        if promised.lifetime != lifetime {
            promised.lifetime = lifetime;
            promised.acknowledged_before_restart = promised.acknowledged;
        }

        let reason = match promise {
            Promise::HasEntries(term) | Promise::ConfirmsLeader(term) | Promise::Votes(term, _)
                if term < promised.acknowledged_before_restart =>
            {
                let old = promised.acknowledged_before_restart;
                format!(
                    "sends {promise:?} after acknowledging entries in term {old} before a restart"
                )
            }
            Promise::HasEntries(term) => {
                promised.acknowledged = promised.acknowledged.max(term);
                return Ok(());
            }
            Promise::ConfirmsLeader(_) => return Ok(()),
            Promise::Votes(term, candidate) => match promised.vote.replace((term, candidate)) {
                Some((before, other)) if before == term && other != candidate => {
                    format!("votes for {candidate} in term {term}, and has voted for {other}")
                }
                _ => return Ok(()),
            },
            Promise::RequestsRead(read_id) => match self.reads.insert(read_id, (id, lifetime)) {
                Some((other, before)) if (other, before) != (id, lifetime) => {
                    format!("reuses a read ID of replica {other} in lifetime {before}")
                }
                _ => return Ok(()),
            },
        };
        Err(Violation::new(
            Checker::Promises,
            format!("replica {id} in lifetime {lifetime} {reason}"),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: ReplicaId = ReplicaId(1);
    const TWO: ReplicaId = ReplicaId(2);

    #[test]
    fn an_acknowledgement_binds_after_a_restart() {
        let mut promises = Promises::default();
        promises.on_send(ONE, 1, Promise::HasEntries(Term(5))).unwrap();
        promises.on_send(ONE, 1, Promise::HasEntries(Term(4))).unwrap();
        promises.on_send(TWO, 1, Promise::HasEntries(Term(4))).unwrap();
        promises.on_send(ONE, 2, Promise::HasEntries(Term(5))).unwrap();
        for promise in [
            Promise::HasEntries(Term(4)),
            Promise::ConfirmsLeader(Term(4)),
            Promise::Votes(Term(4), TWO),
        ] {
            let broken = promises.on_send(ONE, 3, promise).unwrap_err();
            assert_eq!(broken.checker, Checker::Promises);
        }
        promises.on_send(ONE, 3, Promise::Votes(Term(5), TWO)).unwrap();
    }

    #[test]
    fn votes_and_read_ids_cannot_be_reused() {
        let mut promises = Promises::default();
        promises.on_send(ONE, 1, Promise::Votes(Term(5), TWO)).unwrap();
        promises.on_send(ONE, 2, Promise::Votes(Term(5), TWO)).unwrap();
        assert!(promises.on_send(ONE, 2, Promise::Votes(Term(5), ReplicaId(3))).is_err());
        promises.on_send(ONE, 2, Promise::RequestsRead(7)).unwrap();
        promises.on_send(ONE, 2, Promise::RequestsRead(7)).unwrap();
        assert!(promises.on_send(TWO, 2, Promise::RequestsRead(7)).is_err());
        assert!(promises.on_send(TWO, 3, Promise::RequestsRead(7)).is_err());
    }
}
