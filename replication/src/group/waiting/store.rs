//! Measures how long writes wait for this node's store, which is everything but the WAL's syncs.
//!
//! The wait is the longest of these:
//!
//! | A write waits | Because of | Measure |
//! |---|---|---|
//! | to be applied | slow reads, or a stall of the engine | the age of the oldest committed entry |
//! | for the executor | slow reads | the time that its oldest proposal has spent behind such reads |
//! | in the throttle | slow flushes or compactions | the time that 1 MiB takes at the allowed rate |
//! | for tables | hung flushes, or a hung ingestion | the time without progress, once it counts as hung |
//! | for a place in the log | the slow creation of a segment | the time without progress |
//!
//! The engine's `WriteWatch` measures the last three, which also count during a large write.
//!
//! The time that the executor computes does not count, because another node would need it too.

use strandline_disk::canary;
use strandline_engine::monitoring::stage::{Position, Stage, Wait};

use crate::{Index, RaftReplica};

/// A read is slow once it has taken this many microseconds, which a healthy disk seldom needs.
const SLOW_READ_US: u64 = 20_000;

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
}
