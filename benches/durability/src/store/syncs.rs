//! The syncs that a store makes during a load, from the histogram of its WAL.
//!
//! A *freeze* is a sync of 100 ms or more. A disk that freezes for half of each second still
//! completes more than 99% of its syncs quickly, so percentiles do not show freezes. They are
//! counted by time instead. Syncs that end between the same two readings were frozen together, and
//! only the longest counts.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strandline::Statistics;

/// The shortest freeze. Replicas start an election after little more than this.
pub(crate) const FREEZE_MICROS: f64 = 100_000.0;
/// The middle of a bucket of the WAL's histogram, relative to its end.
const BUCKET_MIDDLE: f64 = 0.92;

/// The syncs of one or more loads. The field names are those of the JSON.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Syncs {
    pub count: u64,
    pub mean_bytes: f64,
    pub mean_us: f64,
    pub p50_us: f64,
    pub p99_us: f64,
    pub slowest_us: f64,
    pub freezes: u64,
    /// The share of the time that the freezes took.
    pub frozen_share: f64,
}

/// Collects syncs from readings of a store's statistics.
#[derive(Clone, Debug, Default)]
pub(crate) struct SyncLog {
    /// The number of syncs in each bucket, by the end of that bucket in microseconds.
    buckets: BTreeMap<u64, u64>,
    bytes: u64,
    freezes: u64,
    frozen_us: f64,
    time: Duration,
}

impl SyncLog {
    /// Adds the syncs between two readings that are `time` apart.
    pub(super) fn add_readings(&mut self, before: &Statistics, after: &Statistics, time: Duration) {
        let earlier: BTreeMap<_, _> = before.sync_micros.buckets().collect();
        let new = after.sync_micros.buckets().map(|(end, count)| {
            (end, count.saturating_sub(earlier.get(&end).copied().unwrap_or(0)))
        });
        self.add(new, after.wal_written_bytes.saturating_sub(before.wal_written_bytes), time);
    }

    fn add(&mut self, buckets: impl Iterator<Item = (u64, u64)>, bytes: u64, time: Duration) {
        let mut longest = 0.0;
        for (end, count) in buckets.filter(|(_, count)| *count > 0) {
            *self.buckets.entry(end).or_default() += count;
            longest = middle(end).max(longest);
        }

        if longest >= FREEZE_MICROS {
            self.freezes += 1;
            self.frozen_us += longest;
        }
        self.bytes += bytes;
        self.time += time;
    }

    /// Adds the syncs of another load.
    pub(crate) fn merge(&mut self, other: &SyncLog) {
        for (end, count) in &other.buckets {
            *self.buckets.entry(*end).or_default() += count;
        }
        self.bytes += other.bytes;
        self.freezes += other.freezes;
        self.frozen_us += other.frozen_us;
        self.time += other.time;
    }

    /// Returns `None` if there was no sync.
    pub(crate) fn summary(&self) -> Option<Syncs> {
        let count: u64 = self.buckets.values().sum();
        let micros_at = |quantile: f64| {
            let mut seen = 0;
            let reached = self.buckets.iter().find(|(_, more)| {
                seen += **more;
                seen as f64 >= quantile * count as f64
            });
            reached.map(|(end, _)| middle(*end))
        };
        let total: f64 = self.buckets.iter().map(|(end, count)| middle(*end) * *count as f64).sum();

        Some(Syncs {
            count,
            mean_bytes: self.bytes as f64 / count as f64,
            mean_us: total / count as f64,
            p50_us: micros_at(0.5)?,
            p99_us: micros_at(0.99)?,
            slowest_us: micros_at(1.0)?,
            freezes: self.freezes,
            frozen_share: (self.frozen_us / 1e6 / self.time.as_secs_f64()).min(1.0),
        })
    }
}

fn middle(bucket_end: u64) -> f64 {
    BUCKET_MIDDLE * bucket_end as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_freeze_counts_by_its_time_and_once_for_all_syncs_that_it_delays() {
        let mut log = SyncLog::default();
        assert!(log.summary().is_none());
        for _ in 0..3 {
            let half = Duration::from_millis(500);
            log.add([(100, 5000)].into_iter(), 0, half);
            log.add([(100, 0), (450_000, 3), (540_000, 5)].into_iter(), 0, half);
        }

        let syncs = log.summary().unwrap();
        assert_eq!((syncs.count, syncs.p99_us.round(), syncs.freezes), (15_024, 92.0, 3));
        assert!((syncs.frozen_share - 0.5).abs() < 0.01, "{syncs:?}");
    }
}
