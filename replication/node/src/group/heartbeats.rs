//! Keeps a leader in office while it or its followers are busy with large entries.
//!
//! A leader copies an entry to its log and into a message for each follower. For several entries of
//! many megabytes that can take longer than an election timeout, and the replica cannot tick in the
//! middle of a round. Between two copies, the driver therefore repeats the last heartbeats.
//!
//! All followers copy such an entry at the same time, and answer no heartbeat meanwhile. The leader
//! would step down for lack of a quorum, so its driver repeats their last answers for a while.
//!
//! Both are safe, because a network may duplicate any message. A duplicate extends no lease and
//! confirms no read.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use strandline_replication::Body;
use strandline_replication::group::{NodeId, PeerMessage};

use super::driver::TICK;

/// An older message is not repeated, so that a replica that has really stopped is noticed.
const AGE_MAX: Duration = Duration::from_secs(2);

/// A follower's answer is repeated after this much silence, which is about two heartbeats.
const SILENCE: Duration = Duration::from_millis(60);

/// The last heartbeat that a leader has sent to each follower, and the last answers.
#[derive(Debug, Default)]
pub(super) struct Heartbeats {
    sent: BTreeMap<NodeId, (Instant, Vec<u8>)>,
    repeated_at: Option<Instant>,
    answers: BTreeMap<NodeId, Answer>,
    /// When a large entry was last on its way to a follower.
    large_at: Option<Instant>,
}

#[derive(Debug)]
struct Answer {
    message: PeerMessage,
    received_at: Instant,
    /// When it was received or last repeated.
    stepped_at: Instant,
}

impl Heartbeats {
    /// Keeps the encoded `message` if it is a heartbeat.
    pub(super) fn observe(&mut self, to: NodeId, message: &PeerMessage, encoded: &[u8]) {
        if let PeerMessage::Raft(envelope) = message
            && matches!(envelope.message.body, Body::Heartbeat { .. })
        {
            self.sent.insert(to, (Instant::now(), encoded.to_vec()));
        }
    }

    /// Keeps `message` if it answers a heartbeat.
    pub(super) fn observe_answer(&mut self, from: NodeId, message: &PeerMessage) {
        if let PeerMessage::Raft(envelope) = message
            && matches!(envelope.message.body, Body::HeartbeatAnswer { .. })
        {
            let now = Instant::now();
            let answer = Answer { message: message.clone(), received_at: now, stepped_at: now };
            self.answers.insert(from, answer);
        }
    }

    /// Notes that a large entry is on its way to a follower.
    pub(super) fn note_large(&mut self, now: Instant) {
        self.large_at = Some(now);
    }

    /// Returns the answers to repeat for followers that are probably copying a large entry.
    pub(super) fn due_answers(&mut self, now: Instant) -> Vec<(NodeId, PeerMessage)> {
        if self.large_at.is_none_or(|at| now >= at + AGE_MAX) {
            return Vec::new();
        }

        let mut due = Vec::new();
        for (from, answer) in &mut self.answers {
            if now >= answer.stepped_at + SILENCE && now < answer.received_at + AGE_MAX {
                answer.stepped_at = now;
                due.push((*from, answer.message.clone()));
            }
        }
        due
    }

    /// Returns the heartbeats to repeat, if the tick that was due at `next_tick` is late.
    pub(super) fn due(&mut self, now: Instant, next_tick: Instant) -> Vec<(NodeId, Vec<u8>)> {
        if now < self.repeated_at.map_or(next_tick, |at| at.max(next_tick)) + TICK {
            return Vec::new();
        }

        self.repeated_at = Some(now);
        self.sent.retain(|_, (sent_at, _)| now < *sent_at + AGE_MAX);
        self.sent.iter().map(|(to, (_, encoded))| (*to, encoded.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recent_heartbeat_is_repeated_once_for_each_tick_that_is_missed() {
        let start = Instant::now();
        let mut heartbeats = Heartbeats::default();
        heartbeats.sent.insert(NodeId(2), (start, vec![7]));
        heartbeats.observe(NodeId(3), &PeerMessage::Busy, &[8]);

        let at = |ms| start + Duration::from_millis(ms);
        let counts = [15, 25, 30, 35, 2500].map(|ms| heartbeats.due(at(ms), at(10)).len());
        assert_eq!(counts, [0, 1, 0, 1, 0]);
    }

    #[test]
    fn a_silent_follower_counts_as_active_only_briefly_and_after_a_large_entry() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut heartbeats = Heartbeats::default();
        let answer = Answer { message: PeerMessage::Busy, received_at: start, stepped_at: start };
        heartbeats.answers.insert(NodeId(2), answer);
        assert_eq!(heartbeats.due_answers(at(100)), []);

        let counts = [100, 110, 170, 2500].map(|ms| {
            heartbeats.note_large(at(ms));
            heartbeats.due_answers(at(ms)).len()
        });
        assert_eq!(counts, [1, 0, 1, 0]);
    }
}
