//! A histogram of durations that threads share.

use strandline_engine::monitoring::{BOUNDS_US, Histogram, bucket_of};

use super::per_thread::{Count, PerThread};

/// A histogram to which several threads add, each in a copy of its own.
#[derive(Debug, Default)]
pub struct SharedHistogram(PerThread<Counts>);

#[derive(Debug, Default)]
struct Counts {
    buckets: [Count; BOUNDS_US.len()],
    sum_us: Count,
}

impl SharedHistogram {
    /// Adds a duration `count` times.
    pub fn record(&self, duration_us: u64, count: u64) {
        let own = self.0.own();
        own.buckets[bucket_of(duration_us)].add(count);
        own.sum_us.add(duration_us.saturating_mul(count));
    }

    /// Returns the current counts.
    pub fn load(&self) -> Histogram {
        let mut histogram = Histogram::default();
        for copy in self.0.all() {
            for (sum, count) in histogram.counts.iter_mut().zip(&copy.buckets) {
                *sum += count.get();
            }
            histogram.sum_us = histogram.sum_us.saturating_add(copy.sum_us.get());
        }
        histogram
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_cover_only_the_durations_since_an_earlier_copy() {
        let histogram = SharedHistogram::default();
        histogram.record(u64::MAX, 1000);
        let earlier = histogram.load();
        assert_eq!(earlier.percentile_us(50), Some(10_000_000));
        assert_eq!(earlier.since(&earlier).percentile_us(50), None);
        histogram.record(700, 100);
        assert_eq!(histogram.load().since(&earlier).percentile_us(50), Some(750));
    }
}
