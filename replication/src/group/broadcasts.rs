//! Lets a replica notice that it has missed a broadcast.
//!
//! Broadcasts are not logged, so nothing repairs the loss of one. The sender numbers them from 1 for
//! each recipient and term, which reveals a gap. It also repeats the last number regularly, even
//! when it no longer leads, which reveals the loss of the last ones.
//!
//! The numbers belong to one replica. A later one on the same node has missed none of them, so its
//! numbers begin a new series. They must not start at 1 again: a node with an empty disk gets
//! broadcasts before its replica has been replaced, and would drop the lower numbers as late.

use std::collections::BTreeMap;

use strandline_disk::canary;

use super::{Effects, Execution, NodeId, NodeList, PeerMessage};
use crate::ReplicaId;

/// The interval at which the last numbers are repeated.
const COUNT_INTERVAL_US: u64 = 200_000;

/// A series of numbers follows a multiple of this.
const SERIES_LEN: u64 = 1 << 48;

/// The term and the number of the last broadcast, for each peer.
type Counts = BTreeMap<NodeId, (u64, u64)>;

#[derive(Debug, Default)]
pub(super) struct Broadcasts {
    sent: Counts,
    /// The replica that the numbers in `sent` belong to.
    recipients: BTreeMap<NodeId, ReplicaId>,
    received: Counts,
    repeated_at_us: Option<u64>,
    /// The term, number and bytes of a broadcast that waits until a loss before it is reported.
    deferred: Option<(u64, u64, Vec<u8>)>,
}

impl Broadcasts {
    /// Numbers a broadcast for `replica`. The serial numbers of rounds have gaps.
    pub(super) fn number(&mut self, replica: ReplicaId, message: &mut PeerMessage) {
        if let PeerMessage::Broadcast { term, serial, .. } = message {
            let to = NodeId::hosting(replica);
            let mut last = count_in(&self.sent, to, *term).unwrap_or(0);
            if self.recipients.insert(to, replica) != Some(replica) {
                last = last.next_multiple_of(SERIES_LEN);
            }

            *serial = last + 1;
            self.sent.insert(to, (*term, *serial));
        }
    }

    /// Handles a peer's broadcast or count.
    pub(super) fn receive(
        &mut self,
        from: NodeId,
        message: PeerMessage,
        execution: Option<&Execution>,
        effects: &mut Effects,
    ) {
        effects.has_missed_broadcast |= self.reveals_loss(from, &message);
        if let PeerMessage::Broadcast { term, serial, bytes } = message {
            self.deferred = Some((term, serial, bytes));
            self.deliver(execution, effects);
        }
    }

    /// Passes the last broadcast to the listener, once the driver has handled any loss before it. A
    /// subscriber that has missed a message must get no later one.
    pub(super) fn deliver(&mut self, execution: Option<&Execution>, effects: &Effects) {
        if !effects.has_missed_broadcast
            && let Some((term, serial, bytes)) = self.deferred.take()
            && let Some(execution) = execution
        {
            execution.receive(term, serial, &bytes);
        }
    }

    /// Notes a message from a peer, and returns whether it reveals a loss.
    fn reveals_loss(&mut self, from: NodeId, message: &PeerMessage) -> bool {
        let (term, count, is_new) = match *message {
            PeerMessage::Broadcast { term, serial, .. } => (term, serial, true),
            PeerMessage::BroadcastCount { term, count } => (term, count, false),
            _ => return false,
        };
        let last = count_in(&self.received, from, term).unwrap_or(count - count % SERIES_LEN);
        let expected = last.saturating_add(is_new.into());
        self.received.insert(from, (term, count));
        let has_gap = count != expected && !canary!("group/broadcast-gap-ignored");

        // The replica drops a broadcast that one of a later leader has overtaken.
        let mut all = self.received.values().chain(self.sent.values());
        has_gap || is_new && all.any(|(other, _)| *other > term)
    }

    /// Repeats the last numbers, if that is due. `term` is this replica's.
    pub(super) fn tick(
        &mut self,
        term: u64,
        nodes: &NodeList,
        is_member: impl Fn(ReplicaId) -> bool,
        now_us: u64,
        effects: &mut Effects,
    ) {
        if self.repeated_at_us.is_some_and(|at_us| now_us < at_us + COUNT_INTERVAL_US) {
            return;
        }
        self.repeated_at_us = Some(now_us);

        // A member can be missing from the list, and its numbers must not start again in a term.
        self.sent.retain(|node, (sent_in, _)| *sent_in == term || nodes.get(*node).is_some());
        self.recipients.retain(|node, _| self.sent.contains_key(node));
        self.repeat(is_member, effects);
    }

    /// Repeats the last numbers now.
    pub(super) fn repeat(&self, is_member: impl Fn(ReplicaId) -> bool, effects: &mut Effects) {
        for (&to, &(term, count)) in &self.sent {
            if is_member(self.recipients[&to]) {
                effects.messages.push((to, PeerMessage::BroadcastCount { term, count }));
            }
        }
    }
}

fn count_in(counts: &Counts, node: NodeId, term: u64) -> Option<u64> {
    counts.get(&node).filter(|(known, _)| *known == term).map(|(_, count)| *count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_or_late_broadcast_is_reported_once() {
        let broadcast = |term, serial| PeerMessage::Broadcast { term, serial, bytes: Vec::new() };
        let count = |term, count| PeerMessage::BroadcastCount { term, count };
        let mut broadcasts = Broadcasts::default();

        for (from, message, is_loss) in [
            (1, broadcast(1, 1), false),
            (1, count(1, 1), false),
            (1, broadcast(1, 3), true),
            (1, broadcast(1, 4), false),
            (2, broadcast(2, 1), false),
            (1, count(1, 5), true),
            (1, count(1, 5), false),
            (1, broadcast(1, 6), true),
            (1, broadcast(3, 1), false),
            (2, broadcast(4, 2), true),
        ] {
            assert_eq!(broadcasts.reveals_loss(NodeId(from), &message), is_loss, "{message:?}");
        }
    }

    /// Regression test: a node whose replica had left and returned disconnected its subscribers.
    #[test]
    fn a_new_replica_gets_no_numbers_of_an_earlier_one_on_its_node() {
        let nodes = NodeList::parse_peers(1, "1=host:1,2=host:2").unwrap();
        let [old, new] = [2, (1 << 32) | 2].map(ReplicaId);
        let mut message = PeerMessage::Broadcast { term: 1, serial: 0, bytes: Vec::new() };
        let mut sender = Broadcasts::default();
        sender.number(old, &mut message);

        for (member, now_us, counts) in [(old, 0, 1), (new, COUNT_INTERVAL_US, 0)] {
            let mut effects = Effects::default();
            sender.tick(1, &nodes, |id| id == member, now_us, &mut effects);
            assert_eq!(effects.messages.len(), counts);
        }

        sender.number(new, &mut message);
        assert!(!Broadcasts::default().reveals_loss(NodeId(1), &message));

        // A node that has got the earlier broadcast must not drop this one as late.
        assert!(matches!(message, PeerMessage::Broadcast { serial: 2.., .. }));
    }

    #[test]
    fn a_broadcast_after_a_gap_waits_until_the_driver_has_taken_the_report() {
        let mut broadcasts = Broadcasts::default();
        let mut effects = Effects::default();
        let second = PeerMessage::Broadcast { term: 1, serial: 2, bytes: Vec::new() };
        broadcasts.receive(NodeId(1), second, None, &mut effects);
        assert!(effects.has_missed_broadcast && broadcasts.deferred.is_some());

        broadcasts.deliver(None, &Effects::default());
        assert!(broadcasts.deferred.is_none());
    }
}
