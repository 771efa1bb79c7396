//! Lets a replica notice that it has missed a broadcast.
//!
//! Broadcasts are not logged, so nothing repairs the loss of one. The sender numbers them from 1 for
//! each recipient and term, which reveals a gap. It also repeats the last number regularly, even
//! when it no longer leads, which reveals the loss of the last ones.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use strandline_replication::group::{NodeId, NodeList, PeerMessage};

/// The interval at which the last numbers are repeated.
const COUNT_INTERVAL: Duration = Duration::from_millis(200);

/// The term and the number of the last broadcast, for each peer.
type Counts = BTreeMap<NodeId, (u64, u64)>;

#[derive(Debug, Default)]
pub(super) struct Broadcasts {
    sent: Counts,
    received: Counts,
    repeated_at: Option<Instant>,
}

impl Broadcasts {
    /// Numbers a message for `to`, if it is a broadcast. The serial numbers of rounds have gaps.
    pub(super) fn number(&mut self, to: NodeId, message: &mut PeerMessage) {
        if let PeerMessage::Broadcast { term, serial, .. } = message {
            *serial = count_in(&self.sent, to, *term) + 1;
            self.sent.insert(to, (*term, *serial));
        }
    }

    /// Notes a message from a peer, and returns whether it reveals a loss.
    pub(super) fn reveals_loss(&mut self, from: NodeId, message: &PeerMessage) -> bool {
        let (term, count, is_new) = match *message {
            PeerMessage::Broadcast { term, serial, .. } => (term, serial, true),
            PeerMessage::BroadcastCount { term, count } => (term, count, false),
            _ => return false,
        };
        let expected = count_in(&self.received, from, term).saturating_add(is_new.into());
        self.received.insert(from, (term, count));

        // The replica drops a broadcast that one of a later leader has overtaken.
        let mut all = self.received.values().chain(self.sent.values());
        count != expected || is_new && all.any(|(other, _)| *other > term)
    }

    /// Returns the counts that must be sent now.
    pub(super) fn due(&mut self, now: Instant, nodes: &NodeList) -> Vec<(NodeId, PeerMessage)> {
        if self.repeated_at.is_some_and(|at| now < at + COUNT_INTERVAL) {
            return Vec::new();
        }

        self.repeated_at = Some(now);
        self.sent.retain(|node, _| nodes.get(*node).is_some());
        let counts = self.sent.iter();
        counts
            .map(|(&to, &(term, count))| (to, PeerMessage::BroadcastCount { term, count }))
            .collect()
    }
}

fn count_in(counts: &Counts, node: NodeId, term: u64) -> u64 {
    counts.get(&node).filter(|(known, _)| *known == term).map_or(0, |(_, count)| *count)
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
}
