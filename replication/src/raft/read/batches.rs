//! Collects reads into *read batches*, each of which obtains one read index.
//!
//! A read index is a commit index for which a quorum has confirmed the leader. A linearizable read
//! may proceed once that entry is applied. `Reads` in the parent module exchanges the messages with
//! Raft; this module only tracks the reads, each by its caller's token.
//!
//! A read never joins a batch in flight, whose read index may be older than the read. Waiting for
//! that batch would add up to a round trip, so several batches may be in flight. Their rate is
//! limited, so that many reads still share one batch under load. The answer for a batch also
//! confirms the earlier ones, whose reads began before it too.
//!
//! A batch also bounds staleness. Suppose that it starts at time T on the local clock and gets the
//! read index 100. Once entry 100 is applied, the state contains everything that was committed at
//! T, and `fresh_us` becomes T. No clocks are compared.
//! [`Event::KeepFresh`](crate::Event::KeepFresh) starts *refresh batches*, which have no reads, for
//! that purpose alone.
//!
//! The *context* of a batch is the id that Raft carries in its requests and answers. It consists of
//! the replica id, the *incarnation* (a random number that differs each time that the replica is
//! opened) and the number of the batch. It is thus unique across replicas and restarts, so an old
//! answer cannot confirm a new batch.
//!
//! A leader also adds a unique suffix to each request from a follower. In raft-rs, the heartbeat
//! answers for one request confirm all requests that were queued before it. If the network
//! duplicated a request, late answers for the first copy would otherwise confirm newer requests.

use std::collections::VecDeque;

use bytes::Bytes;
use strandline_disk::canary;
use strandline_engine::Index;

use crate::{ReplicaId, Term};

/// A `KeepFresh` request lasts for this many ticks.
const KEEP_TICKS: u32 = 100;

/// No refresh batch starts while this many confirmed batches wait for the state.
const BATCHES_AHEAD_MAX: usize = 8;

/// While reads are in flight, further batches start at this interval on average. That adds little
/// to a slow round trip. On a fast network, most batches start when the previous one is answered.
const OVERLAP_INTERVAL_US: u64 = 1000;

/// After a pause, this many further batches may start at once. A few clients whose reads arrive
/// together then need not wait for the next event, which may be a whole tick away.
const OVERLAP_BURST: u64 = 16;

/// The most batches in flight. At the full rate, that is enough for a round trip of 256 ms.
const IN_FLIGHT_MAX: usize = 256;

/// A batch in flight.
#[derive(Debug)]
struct Batch {
    number: u64,
    tokens: Vec<u64>,
    /// Ticks since it started.
    ticks: u64,
    start: BatchStart,
}

/// A batch that has its read index, and waits until that entry is applied.
#[derive(Debug)]
struct Confirmed {
    index: Index,
    tokens: Vec<u64>,
    started_us: u64,
}

/// The circumstances in which a batch started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BatchStart {
    /// The local time in microseconds.
    pub(super) at_us: u64,
    /// The term, if this replica was the leader.
    pub(super) led_in: Option<Term>,
}

/// The reads that are waiting, in flight or confirmed.
#[derive(Debug, Default)]
pub(crate) struct Batches {
    /// The replica's id and incarnation, which prefix every context.
    identity: [u8; 16],
    /// The number of the last batch.
    batches: u64,
    /// Reads that wait for the next batch.
    waiting: Vec<u64>,
    /// The number of followers' requests that were given a suffix.
    requests: u64,
    /// Oldest first.
    in_flight: VecDeque<Batch>,
    /// The time at which the next overlapping batch is due, if none had started early.
    overlap_due_us: u64,
    confirmed: VecDeque<Confirmed>,
    /// The state contains everything that was committed at this time.
    fresh_us: Option<u64>,
    /// The age limit of a `KeepFresh` request, and its remaining ticks.
    keep: Option<(u64, u32)>,
}

impl Batches {
    pub(super) fn new(id: ReplicaId, incarnation: u64) -> Self {
        let mut identity = [0; 16];
        identity[..8].copy_from_slice(&id.0.to_le_bytes());
        if !canary!("raft/read-id-reused") {
            identity[8..].copy_from_slice(&incarnation.to_le_bytes());
        }
        Self { identity, ..Self::default() }
    }

    pub(super) fn count(&self) -> usize {
        let confirmed: usize = self.confirmed.iter().map(|batch| batch.tokens.len()).sum();
        let in_flight: usize = self.in_flight.iter().map(|batch| batch.tokens.len()).sum();
        self.waiting.len() + in_flight + confirmed
    }

    pub(super) fn push(&mut self, token: u64) {
        self.waiting.push(token);
    }

    /// The context of the newest batch.
    pub(super) fn context(&self) -> Vec<u8> {
        [&self.identity[..], &self.batches.to_le_bytes()].concat()
    }

    /// See [`Event::KeepFresh`](crate::Event::KeepFresh).
    pub(crate) fn keep_fresh(&mut self, age_us_max: u64) {
        // A looser limit must not replace a stricter one, whose reader would then find the state
        // too old. Nor does it prolong the stricter one, whose reader may be gone.
        if self.keep.is_none_or(|(current_us, _)| age_us_max <= current_us) {
            self.keep = Some((age_us_max, KEEP_TICKS));
        }
    }

    /// See [`RaftReplica::fresh_us`](crate::RaftReplica::fresh_us).
    pub(crate) fn fresh_us(&self) -> Option<u64> {
        self.fresh_us
    }

    /// Whether a refresh batch is needed. It starts when the last confirmed batch is a quarter of
    /// the age limit old, for example after 250 ms with a limit of 1 s. That leaves time for
    /// retries. More batches do not help while the state is not advancing.
    pub(super) fn needs_refresh(&self, now_us: u64) -> bool {
        let asked_us = self.confirmed.back().map(|batch| batch.started_us);
        let is_old = |(age_us_max, _)| {
            let last_us = self.fresh_us.max(asked_us);
            last_us.is_none_or(|last_us| now_us.saturating_sub(last_us) >= age_us_max / 4)
        };
        self.confirmed.len() < BATCHES_AHEAD_MAX && self.keep.is_some_and(is_old)
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Adds a unique suffix to the context of a follower's request.
    pub(super) fn make_unique(&mut self, context: &[u8]) -> Bytes {
        self.requests += 1;
        let name = [context, &self.identity, &self.requests.to_le_bytes()].concat();
        Bytes::from(name)
    }

    /// Starts a batch for the waiting reads and returns its context, unless it has to wait for the
    /// batches in flight.
    pub(super) fn start(&mut self, start: BatchStart) -> Option<Vec<u8>> {
        if !self.in_flight.is_empty() && !self.admit_overlap(start.at_us) {
            return None;
        }

        self.batches += 1;
        let tokens = std::mem::take(&mut self.waiting);
        self.in_flight.push_back(Batch { number: self.batches, tokens, ticks: 0, start });
        Some(self.context())
    }

    /// Whether a batch may start beside those in flight. If so, it counts toward their rate.
    fn admit_overlap(&mut self, now_us: u64) -> bool {
        let due_us = self.overlap_due_us.max(now_us);
        let is_admitted = self.has_waiting()
            && self.in_flight.len() < IN_FLIGHT_MAX
            && due_us - now_us < OVERLAP_BURST * OVERLAP_INTERVAL_US;
        if is_admitted {
            self.overlap_due_us = due_us.saturating_add(OVERLAP_INTERVAL_US);
        }
        is_admitted
    }

    /// Gives the waiting reads a read index without a batch. Returns their number.
    pub(super) fn confirm_waiting(&mut self, index: Index, now_us: u64) -> usize {
        let tokens = std::mem::take(&mut self.waiting);
        let count = tokens.len();
        self.confirmed.push_back(Confirmed { index, tokens, started_us: now_us });
        count
    }

    /// Advances the timers. Every `retry_ticks` it returns the context of the newest unanswered
    /// batch, whose answer would confirm all of them.
    pub(super) fn tick(&mut self, retry_ticks: u64) -> Option<Vec<u8>> {
        self.keep = match self.keep {
            Some((age_us_max, ticks)) if ticks > 1 => Some((age_us_max, ticks - 1)),
            _ => None,
        };
        let batch = self.in_flight.back_mut()?;
        batch.ticks += 1;
        let is_due = batch.ticks.is_multiple_of(retry_ticks);
        is_due.then(|| self.context())
    }

    /// Gives a read index to the batch with this context and to all earlier ones. Returns `None` if
    /// that batch is not in flight.
    pub(super) fn confirm(&mut self, index: Index, context: &[u8]) -> Option<BatchStart> {
        let number = u64::from_le_bytes(context.strip_prefix(&self.identity)?.try_into().ok()?);
        let mut last = self.in_flight.iter().position(|batch| batch.number == number)?;
        if canary!("raft/read-confirmed-by-earlier-answer") {
            last = self.in_flight.len() - 1;
        }

        let start = self.in_flight[last].start;
        let tokens = self.in_flight.drain(..=last).flat_map(|batch| batch.tokens).collect();
        self.confirmed.push_back(Confirmed { index, tokens, started_us: start.at_us });
        Some(start)
    }

    /// Removes the confirmed reads whose read index is at most `applied`.
    pub(super) fn take_readable(&mut self, applied: Index) -> Vec<u64> {
        let mut readable = Vec::new();
        let fresh_us = &mut self.fresh_us;
        self.confirmed.retain_mut(|Confirmed { index, tokens, started_us }| {
            let is_readable = *index <= applied;
            if is_readable {
                readable.append(tokens);
                *fresh_us = (*fresh_us).max(Some(*started_us));
            }
            !is_readable
        });
        readable
    }

    /// Removes all reads, confirmed or not.
    pub(super) fn take_all(&mut self) -> Vec<u64> {
        let confirmed = std::mem::take(&mut self.confirmed);
        let mut all: Vec<u64> = confirmed.into_iter().flat_map(|batch| batch.tokens).collect();
        all.append(&mut self.take_unconfirmed());
        all
    }

    /// Removes the unconfirmed reads. Confirmed ones survive a change of leader, because their read
    /// index is committed.
    pub(super) fn take_unconfirmed(&mut self) -> Vec<u64> {
        let mut tokens: Vec<u64> =
            self.in_flight.drain(..).flat_map(|batch| batch.tokens).collect();
        tokens.append(&mut self.waiting);
        tokens
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(at_us: u64) -> BatchStart {
        BatchStart { at_us, led_in: None }
    }

    #[test]
    fn a_batch_serves_earlier_reads_once_the_state_is_applied() {
        let mut reads = Batches::new(ReplicaId(1), 5);
        reads.push(10);
        let first = reads.start(at(100)).unwrap();
        reads.push(11);
        assert_eq!(reads.tick(2), None);
        assert_eq!(reads.tick(2), Some(first.clone()));
        assert_eq!(reads.confirm(Index(7), b"from another incarnation"), None);
        assert_eq!(reads.confirm(Index(7), &first), Some(at(100)));
        assert_eq!(reads.take_readable(Index(6)), []);
        assert_eq!(reads.fresh_us(), None, "the read index is not applied yet");
        assert_eq!(reads.take_readable(Index(7)), [10]);
        assert_eq!(reads.fresh_us(), Some(100), "freshness dates from the start of the batch");
        let second = reads.start(at(200)).unwrap();
        assert_ne!(first, second);
        assert_eq!(reads.confirm(Index(8), &first), None);
        assert_eq!((reads.take_unconfirmed(), reads.count()), (vec![11], 0));
    }

    #[test]
    fn a_read_does_not_wait_for_a_refresh_and_does_not_use_its_answer() {
        let mut reads = Batches::new(ReplicaId(1), 5);
        let refresh = reads.start(at(100)).unwrap();
        assert_eq!(reads.start(at(105)), None);

        reads.push(10);
        let own = reads.start(at(110)).unwrap();
        assert_eq!(reads.confirm(Index(7), &refresh), Some(at(100)));
        assert_eq!(reads.take_readable(Index(8)), []);
        assert_eq!(reads.confirm(Index(8), &own), Some(at(110)));
        assert_eq!(reads.take_readable(Index(8)), [10]);
    }

    #[test]
    fn overlapping_batches_are_limited_in_rate_and_number() {
        let mut reads = Batches::new(ReplicaId(1), 5);
        let mut started_at = |now_us| {
            let starts = |token: &u64| {
                reads.push(*token);
                reads.start(at(now_us)).is_some()
            };
            (0..100).filter(starts).count() as u64
        };

        assert_eq!(started_at(0), 1 + OVERLAP_BURST);
        assert_eq!(started_at(3 * OVERLAP_INTERVAL_US), 3);
        for second in 1..100 {
            started_at(second * 1_000_000);
        }
        assert_eq!(reads.in_flight.len(), IN_FLIGHT_MAX);

        // One answer makes up for all lost ones.
        let newest = reads.tick(1).unwrap();
        reads.confirm(Index(1), &newest);
        assert!(reads.in_flight.is_empty());
    }

    #[test]
    fn refresh_batches_run_until_the_request_expires() {
        let mut reads = Batches::new(ReplicaId(1), 5);
        assert!(!reads.needs_refresh(1_000_000), "no refresh was requested");
        reads.keep_fresh(400);
        assert!(reads.needs_refresh(1_000_000), "the age of the state is unknown");
        let context = reads.start(at(1_000_000)).unwrap();
        reads.confirm(Index(1), &context);
        assert!(!reads.needs_refresh(1_000_099), "a batch has just run");
        reads.take_readable(Index(1));
        assert!(!reads.needs_refresh(1_000_099));
        assert!(reads.needs_refresh(1_000_100), "a quarter of the bound");
        for _ in 0..KEEP_TICKS {
            reads.tick(2);
        }
        assert!(!reads.needs_refresh(2_000_000));
    }

    #[test]
    fn the_strictest_staleness_bound_counts_until_it_expires() {
        let mut reads = Batches::new(ReplicaId(1), 5);
        let context = reads.start(at(1000)).unwrap();
        reads.confirm(Index(1), &context);

        reads.keep_fresh(400);
        for _ in 0..KEEP_TICKS {
            assert!(reads.needs_refresh(1100));
            reads.tick(2);
            reads.keep_fresh(4000);
        }
        assert!(!reads.needs_refresh(1100) && reads.needs_refresh(2000));
    }

    /// If the state stops advancing, confirmed batches must not accumulate without bound.
    #[test]
    fn refresh_batches_pause_while_the_state_does_not_advance() {
        let mut reads = Batches::new(ReplicaId(1), 5);
        reads.keep_fresh(400);
        let mut now_us = 1_000_000;
        while reads.needs_refresh(now_us) {
            let context = reads.start(at(now_us)).unwrap();
            reads.confirm(Index(now_us), &context);
            now_us += 100;
        }
        assert_eq!(reads.confirmed.len(), BATCHES_AHEAD_MAX);
        reads.take_readable(Index(now_us));
        assert!(reads.needs_refresh(now_us));
    }
}
