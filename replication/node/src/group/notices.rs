//! Lets the commit index travel with the next append.
//!
//! After each commit, Raft sends every follower a *notice*: an append without entries, which the
//! follower acknowledges. That doubles the messages of a client that writes one key after another.
//! While commits are frequent, a leader therefore holds each notice back briefly, and drops it if
//! another append follows. Raft tolerates both the delay and the loss of any message.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use strandline_replication::Body;
use strandline_replication::group::{NodeId, PeerMessage};

/// A notice is held for at most this long.
const DELAY_MAX: Duration = Duration::from_millis(2);

/// Notices are held only after a tick with this many, because the timer costs wake-ups too.
const PER_TICK_MIN: u32 = 8;

/// A node gets its notices at once for this many ticks after it has passed on a client's request.
/// That client may be blocked until the node installs a later entry.
const CLIENT_TICKS: u32 = 100;

/// The notices that a leader holds back.
#[derive(Debug, Default)]
pub(super) struct Notices {
    held: BTreeMap<NodeId, PeerMessage>,
    /// When the held notices are sent next. It is `None` while none may be held.
    due: Option<Instant>,
    count_in_tick: u32,
    /// The nodes that have clients, with the ticks for which that still counts.
    client_ticks: BTreeMap<NodeId, u32>,
}

impl Notices {
    /// Takes a message for `to`, and returns those that must be sent now, in order.
    pub(super) fn pass(
        &mut self,
        to: NodeId,
        message: PeerMessage,
    ) -> impl Iterator<Item = PeerMessage> + use<> {
        let entry_count = match &message {
            PeerMessage::Raft(envelope) => match &envelope.message.body {
                Body::Append { entries, .. } => Some(entries.len()),
                _ => None,
            },
            _ => None,
        };

        // Any append has the newest commit index. Other messages must not overtake the notice.
        let earlier = self.held.remove(&to).filter(|_| entry_count.is_none());
        let is_notice = entry_count == Some(0);
        self.count_in_tick += u32::from(is_notice);

        let mut message = Some(message);
        if is_notice && self.due.is_some() && !self.client_ticks.contains_key(&to) {
            self.held.extend(message.take().map(|notice| (to, notice)));
        }
        earlier.into_iter().chain(message)
    }

    /// Notes a message from a peer.
    pub(super) fn observe(&mut self, from: NodeId, message: &PeerMessage) {
        if matches!(message, PeerMessage::Forward { .. }) {
            self.client_ticks.insert(from, CLIENT_TICKS);
        }
    }

    /// Decides whether to hold notices until the next tick. Those that are held become due.
    pub(super) fn tick(&mut self, now: Instant) {
        self.due = (std::mem::take(&mut self.count_in_tick) >= PER_TICK_MIN).then_some(now);
        self.client_ticks.retain(|_, ticks| {
            *ticks -= 1;
            *ticks > 0
        });
    }

    /// The time at which [`take_due`](Self::take_due) must be called next.
    pub(super) fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Removes the notices that must be sent now.
    pub(super) fn take_due(&mut self, now: Instant) -> BTreeMap<NodeId, PeerMessage> {
        if self.due.is_some_and(|due| now < due) {
            return BTreeMap::new();
        }
        self.due = self.due.map(|_| now + DELAY_MAX);
        std::mem::take(&mut self.held)
    }
}

#[cfg(test)]
mod tests {
    use strandline_replication::{Envelope, Index, Message, ReplicaId, Term};

    use super::*;

    const PEER: NodeId = NodeId(2);

    fn append(entry_count: usize) -> PeerMessage {
        let body = Body::Append {
            previous: Index(1),
            previous_term: Term(1),
            committed: Index(1),
            entries: vec![Default::default(); entry_count],
        };
        let message = Message { term: Term(1), body };
        PeerMessage::Raft(Envelope { from: ReplicaId(1), to: ReplicaId(2), cluster: 1, message })
    }

    #[test]
    fn a_frequent_notice_waits_for_the_next_message_or_the_timer_unless_a_client_may_need_it() {
        let mut notices = Notices::default();
        let pass = |notices: &mut Notices, message| Vec::from_iter(notices.pass(PEER, message));
        for _ in 0..PER_TICK_MIN {
            assert_eq!(pass(&mut notices, append(0)), [append(0)]);
        }
        let now = Instant::now();
        notices.tick(now);
        assert!(notices.take_due(now).is_empty());

        for (next, sent) in
            [(append(1), vec![append(1)]), (PeerMessage::Busy, vec![append(0), PeerMessage::Busy])]
        {
            assert_eq!(pass(&mut notices, append(0)), []);
            assert_eq!(pass(&mut notices, next), sent);
        }

        assert_eq!(pass(&mut notices, append(0)), []);
        assert!(notices.take_due(now).is_empty());
        assert_eq!(notices.take_due(now + DELAY_MAX), [(PEER, append(0))].into());

        let forward = PeerMessage::Forward { id: 1, term: 1, format: 0, entries: Vec::new() };
        notices.observe(PEER, &forward);
        assert_eq!(pass(&mut notices, append(0)), [append(0)]);
    }
}
