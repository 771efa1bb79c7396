//! Names the bottleneck of a load.
//!
//! The kernel counts how long the threads ran, how long they were queued for a processor, and what
//! they fetched from the disk. The store counts how long it throttled them, how long they waited
//! for room in the WAL, and how long its syncs took. Any other sleep is taken to be a wait for
//! another thread, in the part of the work that only one thread can do.
//!
//! The first of these rules that applies decides:
//!
//! 1. If the load keeps up with its fixed rate, that rate is the limit.
//! 2. If the threads were throttled for 20% of their time, it is flushes or compaction.
//! 3. If the store writes 85% of the disk's bandwidth and the threads sleep for 20% of their time,
//!    it is the disk. A high rate of syncs does not count, because more writes can share each.
//! 4. If the process keeps the processors 85% busy, it is the processors. It is contention instead
//!    if a key takes 2.5 times as much processor time as with one thread.
//! 5. If the threads spend 80% of their time on useful work, it is the busy threads themselves.
//! 6. Otherwise it is whatever takes the largest share of their remaining time. A wait for a
//!    processor is blamed on other programs if those use 25% of the processors.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::measure::ThreadTime;
use crate::measure::other_load::BUSY_SHARE;

/// Writers are throttled only while background work is behind, so a small share already shows that.
const THROTTLED_SHARE_MIN: f64 = 0.2;
/// The processors or the disk are saturated from this share of their limit.
const SATURATED_SHARE: f64 = 0.85;
/// Threads that sleep less do not wait for the disk, however much the background work writes.
const ASLEEP_SHARE_MIN: f64 = 0.2;
/// The threads contend if `Evidence::cost_growth` reaches this. Two threads that merely share a
/// physical core stay below it.
const CONTENDED_COST_GROWTH: f64 = 2.5;
/// A thread is busy if it spends this share of its time on the work itself.
const WORKING_SHARE_MIN: f64 = 0.8;

/// Where the time of the threads went. The shares add up to 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Shares {
    pub running: f64,
    /// Ready to run, without a processor.
    pub queued: f64,
    pub throttled_by_flushes: f64,
    pub throttled_by_compaction: f64,
    /// Waiting for room in the WAL.
    pub wal: f64,
    /// Waiting for a sync of the WAL.
    pub syncs: f64,
    /// Waiting for data that is not in the page cache.
    pub reads: f64,
    /// Asleep for any other reason.
    pub serial: f64,
}

/// The waits that the store has counted, added up over all threads.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Waits {
    pub flushes: Duration,
    pub compaction: Duration,
    pub wal: Duration,
    /// These two are upper bounds.
    pub syncs: Duration,
    pub reads: Duration,
}

impl Shares {
    /// Divides the total time of the threads into shares.
    pub(super) fn of(time: &ThreadTime, waits: Waits) -> Shares {
        // The parts come from different clocks, and the last are only upper bounds, so each gets
        // no more than the earlier ones have left.
        let total = time.total.max(Duration::from_nanos(1));
        let mut left = total;
        let mut take = |wanted: Duration| {
            let part = wanted.min(left);
            left -= part;
            part.div_duration_f64(total)
        };

        Shares {
            running: take(time.running),
            queued: take(time.queued),
            throttled_by_flushes: take(waits.flushes),
            throttled_by_compaction: take(waits.compaction),
            wal: take(waits.wal),
            syncs: take(waits.syncs),
            reads: take(waits.reads),
            serial: take(Duration::MAX),
        }
    }

    pub(crate) fn throttled(&self) -> f64 {
        self.throttled_by_flushes + self.throttled_by_compaction
    }
}

/// The measurements that decide the limit.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Evidence {
    pub threads: usize,
    pub keeps_rate: bool,
    pub time: Shares,
    pub share_of_bandwidth: f64,
    pub share_of_processors: f64,
    /// The share of the processors that other programs used.
    pub other_share: f64,
    /// The processor time for each key, divided by that of the same load with one thread.
    pub cost_growth: f64,
}

/// The stage that limits throughput.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Limit {
    Rate,
    Flushes,
    Compaction,
    Disk,
    Wal,
    Processors,
    OtherPrograms,
    Contention,
    BusyThreads,
    Syncs,
    DiskReads,
    SerialPart,
    /// Only for nodes in separate processes, whose limit is found by other rules.
    Network,
}

impl Limit {
    pub(super) fn of(evidence: &Evidence) -> Limit {
        if evidence.keeps_rate {
            return Limit::Rate;
        }

        let time = evidence.time;
        if time.throttled() >= THROTTLED_SHARE_MIN {
            let is_for_flushes = time.throttled_by_flushes > time.throttled_by_compaction;
            return if is_for_flushes { Limit::Flushes } else { Limit::Compaction };
        }

        let asleep = 1.0 - time.running - time.queued;
        if evidence.share_of_bandwidth >= SATURATED_SHARE && asleep >= ASLEEP_SHARE_MIN {
            return Limit::Disk;
        }

        // Threads that spin keep processors as busy as threads that work.
        if evidence.share_of_processors >= SATURATED_SHARE {
            let is_contended = evidence.cost_growth >= CONTENDED_COST_GROWTH;
            return if is_contended { Limit::Contention } else { Limit::Processors };
        }
        Limit::of_largest_loss(evidence)
    }

    /// Names what takes most of the threads' time apart from the work, while processors are idle.
    fn of_largest_loss(evidence: &Evidence) -> Limit {
        let time = evidence.time;
        // Only the processor time that one thread would need counts as work, and the rest as
        // contention. For example, running for 60% of the time at a cost growth of 2 is 30% work.
        let working = time.running / evidence.cost_growth.max(1.0);
        // A single thread has no other to wait for, so its unexplained sleep counts as work.
        let unexplained = if evidence.threads == 1 { time.serial } else { 0.0 };
        if working + unexplained >= WORKING_SHARE_MIN {
            return Limit::BusyThreads;
        }

        let is_shared = evidence.other_share >= BUSY_SHARE;
        let losses = [
            (time.throttled_by_flushes, Limit::Flushes),
            (time.throttled_by_compaction, Limit::Compaction),
            (time.wal, Limit::Wal),
            (time.syncs, Limit::Syncs),
            (time.reads, Limit::DiskReads),
            (time.serial - unexplained, Limit::SerialPart),
            (time.running - working, Limit::Contention),
            (time.queued, if is_shared { Limit::OtherPrograms } else { Limit::Processors }),
        ];
        let largest = losses.into_iter().max_by(|a, b| a.0.total_cmp(&b.0));
        largest.expect("there are losses").1
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Limit::Rate => "fixed rate",
            Limit::Flushes => "flushes",
            Limit::Compaction => "compaction",
            Limit::Disk => "disk",
            Limit::Wal => "WAL",
            Limit::Processors => "processors",
            Limit::OtherPrograms => "other programs",
            Limit::Contention => "contention",
            Limit::BusyThreads => "busy threads",
            Limit::Syncs => "syncs",
            Limit::DiskReads => "disk reads",
            Limit::SerialPart => "serial part",
            Limit::Network => "network",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the shares of a total of 100 ms. `millis` has the times for running, being queued,
    /// throttling by flushes and by compaction, waiting for the WAL, and (at most) waiting for
    /// syncs.
    fn shares(millis: [u64; 6]) -> Shares {
        let [running, queued, flushes, compaction, wal, syncs] = millis.map(Duration::from_millis);
        let total = Duration::from_millis(100);
        let time = ThreadTime { total, running, queued, fetched_bytes: 0 };
        Shares::of(&time, Waits { flushes, compaction, wal, syncs, reads: Duration::ZERO })
    }

    #[test]
    fn only_sleep_that_nothing_else_explains_is_serial() {
        assert_eq!(shares([25, 0, 0, 25, 0, 0]).serial, 0.5);

        let synced = shares([25, 25, 0, 0, 0, 500]);
        assert_eq!((synced.syncs, synced.serial), (0.5, 0.0));
    }

    #[test]
    fn each_limit_is_named_from_its_symptoms() {
        for (threads, millis, share_of_bandwidth, share_of_processors, cost_growth, expected) in [
            (4, [60, 0, 30, 10, 0, 0], 0.1, 0.3, 1.0, Limit::Flushes),
            (4, [40, 10, 10, 40, 0, 0], 0.1, 1.0, 1.0, Limit::Compaction),
            (4, [10, 0, 0, 0, 0, 90], 0.9, 0.1, 1.0, Limit::Disk),
            (4, [95, 5, 0, 0, 0, 0], 0.1, 0.95, 1.6, Limit::Processors),
            (4, [3, 10, 0, 0, 0, 90], 0.1, 0.95, 0.3, Limit::Processors),
            (4, [30, 70, 0, 0, 0, 0], 0.1, 0.3, 1.0, Limit::Processors),
            (4, [95, 5, 0, 0, 0, 0], 0.1, 0.95, 9.0, Limit::Contention),
            (4, [90, 0, 5, 0, 0, 0], 0.1, 0.2, 1.1, Limit::BusyThreads),
            (4, [10, 5, 0, 0, 0, 70], 0.3, 0.2, 0.5, Limit::Syncs),
            (4, [10, 5, 0, 0, 0, 20], 0.3, 0.2, 0.5, Limit::SerialPart),
            (4, [20, 0, 0, 0, 0, 0], 0.1, 0.2, 3.0, Limit::SerialPart),
            (1, [70, 0, 0, 0, 0, 0], 0.1, 0.4, 1.0, Limit::BusyThreads),
            // Regression: these gained nothing from a second thread, yet were told to add more.
            (2, [74, 6, 0, 0, 0, 0], 0.1, 0.8, 1.6, Limit::Contention),
            (2, [44, 17, 0, 0, 30, 0], 0.7, 0.6, 1.2, Limit::Wal),
            (1, [67, 2, 0, 0, 30, 0], 0.7, 0.5, 1.0, Limit::Wal),
            // Regression: a thread that never waited was told to get a faster disk.
            (1, [95, 5, 0, 0, 0, 0], 1.0, 0.5, 1.0, Limit::BusyThreads),
        ] {
            let time = shares(millis);
            let evidence = Evidence {
                threads,
                time,
                share_of_bandwidth,
                share_of_processors,
                cost_growth,
                ..Evidence::default()
            };
            assert_eq!(Limit::of(&evidence), expected, "{evidence:?}");
        }
    }

    /// Regression: all processors were said to be busy, beside a figure of 0.4 cores.
    #[test]
    fn a_wait_for_processors_that_others_use_is_blamed_on_them() {
        let time = shares([20, 80, 0, 0, 0, 0]);
        let idle = Evidence { threads: 2, time, share_of_processors: 0.2, ..Evidence::default() };
        assert_eq!(Limit::of(&Evidence { other_share: 0.8, ..idle }), Limit::OtherPrograms);
    }
}
