//! Merges messages that leave for the same peer in the same step.
//!
//! raft-rs produces an append for every proposal and an acknowledgement for every append. Under
//! load these messages would dominate the cost of replication. Merging them gives the batched
//! pipelining of section 10.2 of Ongaro's dissertation.

use crate::raft::message::{Body, Message};
use crate::{Index, ReplicaId};

/// Merges consecutive appends up to `len_max` bytes of entries, and consecutive acknowledgements.
/// The order of the messages to each peer is preserved.
pub(crate) fn merge(messages: &mut Vec<(ReplicaId, Message)>, len_max: usize) {
    if messages.len() < 2 {
        return;
    }
    let mut merged: Vec<(ReplicaId, Message)> = Vec::with_capacity(messages.len());
    for (to, message) in messages.drain(..) {
        let before = merged.iter_mut().rfind(|(peer, _)| *peer == to);
        let rest = match before {
            Some((_, before)) if before.term == message.term => {
                absorb(&mut before.body, message.body, len_max)
                    .map(|body| Message { term: message.term, body })
            }
            _ => Some(message),
        };
        merged.extend(rest.map(|message| (to, message)));
    }
    *messages = merged;
}

/// Merges `next` into `body`, or returns it if that is not possible.
fn absorb(body: &mut Body, next: Body, len_max: usize) -> Option<Body> {
    let len = |entries: &[bytes::Bytes]| entries.iter().map(bytes::Bytes::len).sum::<usize>();
    match (body, next) {
        (
            Body::Append { previous, committed, entries, .. },
            Body::Append { previous: from, committed: later, entries: more, .. },
        ) if from == Index(previous.0 + entries.len() as u64)
            && len(entries) + len(&more) <= len_max =>
        {
            *committed = later.max(*committed);
            entries.extend(more);
            None
        }
        (Body::Appended { last, committed }, Body::Appended { last: later, committed: also }) => {
            *last = later.max(*last);
            *committed = also.max(*committed);
            None
        }
        (_, next) => Some(next),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::Term;

    /// An append of `count` entries of 10 bytes each.
    fn append(previous: u64, count: usize, committed: u64) -> Message {
        let body = Body::Append {
            previous: Index(previous),
            previous_term: Term(2),
            committed: Index(committed),
            entries: vec![Bytes::from_static(b"0123456789"); count],
        };
        Message { term: Term(2), body }
    }

    fn appended(term: u64, last: u64) -> Message {
        Message {
            term: Term(term),
            body: Body::Appended { last: Index(last), committed: Index(1) },
        }
    }

    /// Merges messages, each of which is paired with the id of its recipient.
    fn merged(messages: &[(u64, Message)], len_max: usize) -> Vec<(u64, Message)> {
        let mut all: Vec<_> = messages.iter().map(|(to, m)| (ReplicaId(*to), m.clone())).collect();
        merge(&mut all, len_max);
        all.into_iter().map(|(to, message)| (to.0, message)).collect()
    }

    #[test]
    fn consecutive_appends_are_merged_per_peer() {
        let all = [
            (2, append(4, 1, 3)),
            (3, append(4, 1, 3)),
            (2, append(5, 2, 3)),
            (3, append(5, 2, 3)),
            (2, append(7, 0, 6)),
        ];
        assert_eq!(merged(&all, 1000), [(2, append(4, 3, 6)), (3, append(4, 3, 3))]);
    }

    #[test]
    fn merging_respects_the_size_limit() {
        let all = [(2, append(4, 2, 3)), (2, append(6, 2, 3)), (2, append(8, 1, 3))];
        assert_eq!(
            merged(&all, 20),
            [(2, append(4, 2, 3)), (2, append(6, 2, 3)), (2, append(8, 1, 3))]
        );
        assert_eq!(merged(&all, 30), [(2, append(4, 2, 3)), (2, append(6, 3, 3))]);
    }

    #[test]
    fn messages_that_are_not_consecutive_are_not_merged() {
        // A gap, an overlap, another term, and another message in between.
        for next in [append(6, 1, 3), append(4, 1, 3)] {
            let all = [(2, append(4, 1, 3)), (2, next)];
            assert_eq!(merged(&all, 1000), all);
        }
        let all =
            [(2, appended(1, 5)), (2, appended(2, 6)), (2, append(4, 1, 3)), (2, appended(2, 7))];
        assert_eq!(merged(&all, 1000), all);
    }

    #[test]
    fn the_highest_acknowledgement_replaces_the_others() {
        let all = [(1, appended(2, 5)), (1, appended(2, 9)), (1, appended(2, 7))];
        assert_eq!(merged(&all, 1000), [(1, appended(2, 9))]);
    }
}
