//! Measures how long writes wait for this node's store, which is everything but the WAL's syncs.
//!
//! The wait is the longest of these:
//!
//! | A write waits | Because of | Measure |
//! |---|---|---|
//! | to be applied | slow reads, or a stall of the engine | the age of the oldest committed entry |
//! | for the executor | slow reads | the time that its oldest proposal has spent behind such reads |
//! | in the throttle | slow flushes or compactions | the time that 1 MiB takes at the allowed rate |
//! | for a place in the log | the slow creation of a segment | the time since the last append |
//!
//! The time that the executor computes does not count, because another node would need it too.

use strandline_disk::canary;

use super::stage::{Position, Stage, Wait};
use crate::{Index, RaftReplica};

/// A read is slow once it has taken this many microseconds, which a healthy disk seldom needs.
const SLOW_READ_US: u64 = 20_000;

/// The bytes whose time at the allowed rate stands for the wait in the throttle.
const THROTTLED_LEN: u64 = 1 << 20;

/// That wait counts for at most the time that the limit has lasted, divided by this. A burst of
/// writes lowers the rate of a healthy store for a moment.
const LIMIT_RATIO: u64 = 4;

/// The proposals that wait for an executor. They are numbered in the order of their arrival.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::group) struct ExecutorQueue {
    pub(in crate::group) last: u64,
    /// The first that is queued or parked.
    pub(in crate::group) oldest: Option<u64>,
    /// Identifies the read that the running round waits for, and the oldest load.
    pub(in crate::group) reads: [Option<u64>; 2],
}

#[derive(Debug, Default)]
pub(super) struct StoreWatch {
    apply: Stage,
    /// Its clock is `blocked_us`.
    executor: Stage,
    /// The total time in which the executor has waited for a slow read.
    blocked_us: u64,
    /// The executor's reads at the last tick, and since when each has been seen.
    reads: [(Option<u64>, u64); 2],
    last_tick_us: u64,
    limited_since_us: Option<u64>,
}

impl StoreWatch {
    /// Returns the wait of the committed entries. A slow entry takes long on every node, so nothing
    /// counts while there is one.
    pub(super) fn of_entries(
        &mut self,
        replica: &RaftReplica,
        has_slow_entry: bool,
        now_us: u64,
    ) -> Wait {
        let db = replica.engine();
        let done = db.applied();
        let last = if has_slow_entry { done } else { replica.committed().min(db.durable()) };
        let has_other_work = !has_slow_entry && db.stalled();
        self.apply.observe(Position { last, done, steps: db.flushed().0, has_other_work }, now_us)
    }

    pub(super) fn of_executor(&mut self, queue: ExecutorQueue, now_us: u64) -> u64 {
        let mut is_blocked = canary!("group/slow-command-counts-as-read");
        for ((known, since_us), read) in self.reads.iter_mut().zip(queue.reads) {
            if std::mem::replace(known, read) != read {
                *since_us = now_us;
            }
            is_blocked |= read.is_some() && now_us >= *since_us + SLOW_READ_US;
        }

        let elapsed_us = now_us.saturating_sub(std::mem::replace(&mut self.last_tick_us, now_us));
        self.blocked_us += if is_blocked { elapsed_us } else { 0 };

        let done = Index(queue.oldest.map_or(queue.last, |oldest| oldest - 1));
        let position = Position { last: Index(queue.last), done, ..Position::default() };
        self.executor.observe(position, self.blocked_us).waited_us
    }

    /// `rate` is the bytes per second that the engine allows, if it has a limit.
    pub(super) fn of_throttle(&mut self, rate: Option<u64>, now_us: u64) -> u64 {
        self.limited_since_us = rate.map(|_| self.limited_since_us.unwrap_or(now_us));
        let Some((rate, since_us)) = rate.zip(self.limited_since_us) else { return 0 };
        (THROTTLED_LEN * 1_000_000 / rate.max(1)).min(now_us.saturating_sub(since_us) / LIMIT_RATIO)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proposal_waits_for_the_store_only_behind_reads_that_are_slow() {
        for (ticks_per_read, expected_us) in [(None, 0), (Some(2), 0), (Some(10), 800_000)] {
            let mut watch = StoreWatch::default();
            let waits = (0..100).map(|tick| {
                let read = ticks_per_read.map(|ticks| tick / ticks);
                let queue = ExecutorQueue { last: 9, oldest: Some(5), reads: [read, None] };
                watch.of_executor(queue, tick * 10_000)
            });
            assert_eq!(waits.max(), Some(expected_us));
        }
    }

    #[test]
    fn only_a_low_rate_that_lasts_is_a_long_wait() {
        let mut watch = StoreWatch::default();
        for (seconds, rate, expected_us) in [
            (0, Some(1 << 19), 0),
            (2, Some(1 << 19), 500_000),
            (20, Some(1 << 19), 2_000_000),
            (21, Some(100 << 20), 10_000),
            (22, None, 0),
            (23, Some(1 << 19), 0),
        ] {
            assert_eq!(watch.of_throttle(rate, seconds * 1_000_000), expected_us, "{seconds} s");
        }
    }
}
