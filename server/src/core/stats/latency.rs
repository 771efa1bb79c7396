//! The data behind `LATENCY`: a histogram for each command, and the history of slow ones.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

/// The last bucket holds all durations above 2^30 microseconds, which is about 18 minutes.
pub(super) const BUCKETS: usize = 32;

/// The number of samples that are kept for each event, as in Redis.
const SAMPLES_MAX: usize = 160;

/// Counts durations. Bucket `n` holds those of up to 2^n microseconds.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Histogram([u64; BUCKETS]);

impl Histogram {
    pub(super) fn bucket_of(microseconds: u64) -> usize {
        let bucket = (u64::BITS - microseconds.saturating_sub(1).leading_zeros()) as usize;
        bucket.min(BUCKETS - 1)
    }

    pub(super) fn add(&mut self, counts: [u64; BUCKETS]) {
        for (sum, count) in self.0.iter_mut().zip(counts) {
            *sum += count;
        }
    }

    /// Returns the upper bound of each bucket that is not empty, and the count up to that bound.
    pub(crate) fn cumulative(&self) -> Vec<(u64, u64)> {
        let used = (0..).zip(self.0).filter(|(_, count)| *count > 0);
        used.scan(0, |total, (bucket, count)| {
            *total += count;
            Some((1 << bucket, *total))
        })
        .collect()
    }
}

/// The times at which one kind of event exceeded `latency-monitor-threshold`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct History {
    /// The Unix time in seconds and the longest duration in that second, oldest first.
    pub(crate) samples: VecDeque<(u64, u64)>,
    /// The longest duration ever, in milliseconds.
    pub(crate) longest_ms: u64,
}

impl History {
    pub(crate) fn record(&mut self, time_s: u64, duration_ms: u64) {
        self.longest_ms = self.longest_ms.max(duration_ms);
        match self.samples.back_mut() {
            Some((second, longest_ms)) if *second == time_s => {
                *longest_ms = duration_ms.max(*longest_ms);
            }
            _ => self.samples.push_back((time_s, duration_ms)),
        }
        if self.samples.len() > SAMPLES_MAX {
            self.samples.pop_front();
        }
    }
}

/// The history of each event, by its name in Redis.
pub type Spikes = BTreeMap<String, History>;

/// All that `LATENCY` shows.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Latencies {
    pub(crate) spikes: Spikes,
    /// The histograms of the commands that have been used, by name.
    pub(crate) histograms: BTreeMap<String, Histogram>,
}

impl Latencies {
    /// Adds those of another node.
    pub(crate) fn add(&mut self, other: Latencies) {
        for (name, histogram) in other.histograms {
            self.histograms.entry(name).or_default().add(histogram.0);
        }

        for (event, other) in other.spikes {
            let history = self.spikes.entry(event).or_default();
            let mut samples: Vec<_> = history.samples.drain(..).chain(other.samples).collect();
            samples.sort_unstable();

            history.longest_ms = history.longest_ms.max(other.longest_ms);
            for (time_s, duration_ms) in samples {
                history.record(time_s, duration_ms);
            }
        }
    }
}
