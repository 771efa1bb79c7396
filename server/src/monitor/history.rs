//! The last five minutes of a node's activity, with one sample per second.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering::Relaxed;

use serde::{Deserialize, Serialize};
use strandline_engine::monitoring::{Histogram, slow_sync_ms};
use strandline_node::platform::clock;

use crate::clients::overload::Overload;
use crate::core::Core;

const SAMPLES_MAX: usize = 300;

/// The activity of one second. A percentile is `None` if nothing was measured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sample {
    /// The Unix time at the end of the second.
    pub time_s: u64,
    /// Commands, without those that another node has forwarded, so that the nodes' rates add up.
    pub commands_per_s: u64,
    /// Commands rejected by a rate limit or because of overload.
    pub throttled_per_s: u64,
    /// The median latency of data commands.
    pub latency_p50_us: Option<u64>,
    /// The 99th percentile of the latency of data commands.
    pub latency_p99_us: Option<u64>,
    /// The median duration of a sync of the log.
    pub sync_p50_us: Option<u64>,
    /// The 99th percentile of the duration of a sync of the log.
    pub sync_p99_us: Option<u64>,
}

impl Sample {
    /// Combines the histories of several nodes: rates add up, and the slowest node's times count.
    pub fn combine(histories: Vec<Vec<Sample>>) -> Vec<Sample> {
        let mut seconds: BTreeMap<u64, Sample> = BTreeMap::new();
        for sample in histories.into_iter().flatten() {
            let sum = seconds.entry(sample.time_s).or_default();
            *sum = Sample {
                time_s: sample.time_s,
                commands_per_s: sum.commands_per_s.saturating_add(sample.commands_per_s),
                throttled_per_s: sum.throttled_per_s.saturating_add(sample.throttled_per_s),
                latency_p50_us: sum.latency_p50_us.max(sample.latency_p50_us),
                latency_p99_us: sum.latency_p99_us.max(sample.latency_p99_us),
                sync_p50_us: sum.sync_p50_us.max(sample.sync_p50_us),
                sync_p99_us: sum.sync_p99_us.max(sample.sync_p99_us),
            };
        }
        seconds.into_values().collect()
    }
}

/// The counters from which samples are derived.
#[derive(Clone, Debug, Default)]
pub(crate) struct Totals {
    time_s: u64,
    steady_ms: u64,
    commands: u64,
    throttled: u64,
    latency: Histogram,
    syncs: Histogram,
    /// The group and the durable index of each log that has entries to sync.
    unsynced: Vec<(u64, u64)>,
}

impl Totals {
    pub(crate) fn of(core: &Core, overload: &Overload) -> Totals {
        let counters = &overload.counters;
        let mut totals = Totals {
            time_s: clock::now_ms() / 1000,
            steady_ms: clock::steady_us() / 1000,
            commands: core.stats.own_calls(),
            throttled: counters.limited.load(Relaxed) + counters.shed.load(Relaxed),
            latency: overload.latency.load(),
            ..Totals::default()
        };
        for store in core.stores() {
            let log = store.engine().log();
            let durable = store.engine().durable().0;
            totals.syncs.add(&log.stats().sync_micros);
            if log.last().0 > durable && store.group().failure().is_none() {
                totals.unsynced.push((store.id().0, durable));
            }
        }
        totals
    }
}

#[derive(Debug, Default)]
pub(crate) struct History {
    samples: VecDeque<Sample>,
    totals: Option<Totals>,
    /// How long some log has had entries to sync without making progress.
    stalled_ms: u64,
}

impl History {
    /// Adds a sample if a new second has begun. All nodes use the wall clock, so their samples
    /// align.
    pub(crate) fn record(&mut self, now: Totals) {
        let before = self.totals.get_or_insert_with(|| now.clone());
        if now.time_s == before.time_s {
            return;
        }
        let elapsed_ms = (now.steady_ms - before.steady_ms).max(1);
        let rate = |now: u64, before| now.saturating_sub(before) * 1000 / elapsed_ms;
        let latency = now.latency.since(&before.latency);
        let syncs = now.syncs.since(&before.syncs);
        self.samples.push_back(Sample {
            time_s: now.time_s,
            commands_per_s: rate(now.commands, before.commands),
            throttled_per_s: rate(now.throttled, before.throttled),
            latency_p50_us: latency.percentile_us(50),
            latency_p99_us: latency.percentile_us(99),
            sync_p50_us: syncs.percentile_us(50),
            sync_p99_us: syncs.percentile_us(99),
        });
        if self.samples.len() > SAMPLES_MAX {
            self.samples.pop_front();
        }
        let is_stalled = now.unsynced.iter().any(|log| before.unsynced.contains(log));
        self.stalled_ms = if is_stalled { self.stalled_ms + elapsed_ms } else { 0 };
        *before = now;
    }

    pub(crate) fn last(&self) -> Sample {
        self.samples.back().copied().unwrap_or_default()
    }

    pub(crate) fn since(&self, from_s: u64) -> Vec<Sample> {
        self.samples.iter().filter(|sample| sample.time_s >= from_s).copied().collect()
    }

    /// Returns the least median of the last three seconds with syncs, which one stall cannot raise.
    pub(crate) fn usual_sync_us(&self) -> u64 {
        let medians = self.samples.iter().rev().filter_map(|sample| sample.sync_p50_us);
        medians.take(3).min().unwrap_or(0)
    }

    /// Returns the time that a sync takes, if the disk is slow.
    pub(crate) fn slow_sync_ms(&self) -> Option<u64> {
        // A very slow disk finishes no sync in some seconds.
        let median_us = self.samples.iter().rev().take(5).find_map(|sample| sample.sync_p50_us);
        slow_sync_ms(median_us, self.stalled_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forwarded_command_counts_only_on_the_node_of_its_client() {
        let core = crate::fixture::core("");
        for _ in 0..3 {
            core.stats.count_call(0);
        }
        core.stats.count_forwarded(0);
        assert_eq!(Totals::of(&core, &Overload::default()).commands, 2);
    }

    #[test]
    fn a_log_that_makes_no_progress_is_a_slow_disk_until_it_moves() {
        let mut history = History::default();
        let mut slow_after = |time_s: u64, durable| {
            let (steady_ms, unsynced) = (time_s * 1000, vec![(1, durable)]);
            history.record(Totals { time_s, steady_ms, unsynced, ..Totals::default() });
            history.slow_sync_ms()
        };
        let seen =
            [(1, 7), (2, 7), (3, 7), (4, 7), (5, 8)].map(|(at, index)| slow_after(at, index));
        assert_eq!(seen, [None, None, None, Some(3000), None]);
    }
}
