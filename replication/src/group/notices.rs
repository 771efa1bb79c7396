//! Delays the messages that only carry a new commit index, so that the next append replaces them.
//!
//! After each commit, Raft sends every follower a *notice*: an append without entries, which the
//! follower acknowledges. That doubles the messages of a client that writes one key after another.
//! While commits are frequent, a leader therefore holds each notice back briefly, and drops it if
//! another append follows. Raft tolerates both the delay and the loss of any message.
//!
//! `GroupMember` passes the outgoing messages of each step through `filter`, and calls `release`
//! after each batch of inputs.

use std::collections::BTreeMap;

use strandline_disk::canary;

use super::{NodeId, PeerMessage};
use crate::Body;

/// A notice is held for at most this long.
const DELAY_US_MAX: u64 = 2_000;

/// Notices are held only if the previous tick interval had at least this many. At lower rates, the
/// timer that releases them is not worth its wake-ups.
const PER_TICK_MIN: u32 = 8;

/// A node gets its notices at once for this long after it has forwarded a request. Its client may
/// be blocked until the node applies a later entry.
const CLIENT_US: u64 = 1_000_000;

type Messages = Vec<(NodeId, PeerMessage)>;

/// The notices that a leader holds back.
#[derive(Debug, Default)]
pub(super) struct Notices {
    held: BTreeMap<NodeId, PeerMessage>,
    /// When the held notices are sent next. It is `None` while none may be held.
    due_us: Option<u64>,
    count_in_tick: u32,
    /// The nodes that have recently forwarded a request, and until when they get notices at once.
    clients: BTreeMap<NodeId, u64>,
    /// An empty buffer, which saves an allocation in each step.
    unfiltered: Messages,
}

impl Notices {
    /// Takes the notices that may wait out of `messages[first..]`, and puts held ones back in.
    pub(super) fn filter(&mut self, messages: &mut Messages, first: usize) {
        let mut unfiltered = std::mem::take(&mut self.unfiltered);
        unfiltered.extend(messages.drain(first..));
        for (to, message) in unfiltered.drain(..) {
            self.send(to, message, messages);
        }
        self.unfiltered = unfiltered;
    }

    fn send(&mut self, to: NodeId, message: PeerMessage, messages: &mut Messages) {
        let entry_count = match &message {
            PeerMessage::Raft(envelope) => match &envelope.message.body {
                Body::Append { entries, .. } => Some(entries.len()),
                _ => None,
            },
            _ => None,
        };

        // A new append replaces the held notice, because it carries the newest commit index. Any
        // other message must not overtake the notice, so the notice is sent first.
        if let Some(earlier) = self.held.remove(&to)
            && entry_count.is_none()
        {
            messages.push((to, earlier));
        }

        let is_notice = entry_count == Some(0);
        self.count_in_tick += u32::from(is_notice);
        if is_notice && self.due_us.is_some() && !self.clients.contains_key(&to) {
            self.held.insert(to, message);
        } else {
            messages.push((to, message));
        }
    }

    /// Notes that a node has forwarded a request.
    pub(super) fn note_client(&mut self, node: NodeId, now_us: u64) {
        if !canary!("group/notice-held-from-client") {
            self.clients.insert(node, now_us + CLIENT_US);
        }
    }

    /// Decides whether to hold notices until the next tick. Those that are held become due.
    pub(super) fn tick(&mut self, now_us: u64) {
        self.due_us = (std::mem::take(&mut self.count_in_tick) >= PER_TICK_MIN).then_some(now_us);
        self.clients.retain(|_, until_us| now_us < *until_us);
    }

    /// The time at which [`release`](Self::release) must be called next.
    pub(super) fn due_us(&self) -> Option<u64> {
        self.due_us
    }

    /// Adds the held notices to `messages`, if they are due.
    pub(super) fn release(&mut self, now_us: u64, messages: &mut Messages) {
        if self.due_us.is_some_and(|due_us| now_us < due_us) {
            return;
        }
        self.due_us = self.due_us.map(|_| now_us + DELAY_US_MAX);
        messages.extend(std::mem::take(&mut self.held));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Envelope, Index, Message, ReplicaId, Term};

    const PEER: NodeId = NodeId(2);

    fn append(entry_count: usize) -> PeerMessage {
        let body = Body::Append {
            previous: Index(1),
            previous_term: Term(1),
            committed: Index(1),
            entries: vec![Default::default(); entry_count],
        };
        let message = Message { term: Term(1), body };
        PeerMessage::Raft(Envelope {
            from: ReplicaId(1),
            to: ReplicaId(2),
            cluster: 1,
            message,
            history: Default::default(),
        })
    }

    /// Returns the messages that are sent when the member wants to send this one.
    fn pass(notices: &mut Notices, message: PeerMessage) -> Vec<PeerMessage> {
        let mut messages = vec![(PEER, message)];
        notices.filter(&mut messages, 0);
        messages.into_iter().map(|(_, sent)| sent).collect()
    }

    fn release(notices: &mut Notices, now_us: u64) -> Messages {
        let mut messages = Vec::new();
        notices.release(now_us, &mut messages);
        messages
    }

    #[test]
    fn a_frequent_notice_waits_for_the_next_message_or_the_timer_unless_a_client_may_need_it() {
        let mut notices = Notices::default();

        // `append(0)` is a notice. After this many, the next tick starts to hold them back.
        for _ in 0..PER_TICK_MIN {
            assert_eq!(pass(&mut notices, append(0)), [append(0)]);
        }
        notices.tick(0);
        assert!(release(&mut notices, 0).is_empty());

        for (next, sent) in
            [(append(1), vec![append(1)]), (PeerMessage::Busy, vec![append(0), PeerMessage::Busy])]
        {
            assert_eq!(pass(&mut notices, append(0)), []);
            assert_eq!(pass(&mut notices, next), sent);
        }

        assert_eq!(pass(&mut notices, append(0)), []);
        assert!(release(&mut notices, 0).is_empty());
        assert_eq!(release(&mut notices, DELAY_US_MAX), [(PEER, append(0))]);

        notices.note_client(PEER, 0);
        assert_eq!(pass(&mut notices, append(0)), [append(0)]);
    }
}
