//! The data behind `LATENCY`: a histogram for each command, and the history of slow ones.

use std::collections::{BTreeMap, VecDeque};

/// The last bucket holds all durations above 2^30 microseconds, which is about 18 minutes.
pub(super) const BUCKETS: usize = 32;

/// The number of samples that are kept for each event, as in Redis.
const SAMPLES_MAX: usize = 160;

/// Counts durations. Bucket `n` holds those of up to 2^n microseconds.
#[derive(Debug, Default)]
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
#[derive(Debug, Default)]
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
pub type Spikes = BTreeMap<&'static str, History>;
