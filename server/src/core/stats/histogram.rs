//! Histograms of durations, with the fixed buckets that the metrics export.

use super::per_thread::{Count, PerThread};

/// The upper bounds of the buckets, in microseconds.
#[rustfmt::skip]
pub const BOUNDS_US: [u64; 17] = [
    50, 100, 250, 500, 1000, 2500, 5000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 10_000_000, u64::MAX,
];

fn bucket_of(duration_us: u64) -> usize {
    BOUNDS_US.partition_point(|bound| *bound < duration_us)
}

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

/// The number of durations in each bucket of [`BOUNDS_US`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Histogram {
    /// The counts, which are not cumulative.
    pub counts: [u64; BOUNDS_US.len()],
    /// The sum of all durations.
    pub sum_us: u64,
}

impl Histogram {
    /// Adds the log's histogram of microseconds. Its values are known only to within an eighth.
    pub fn add(&mut self, other: &strandline_wal::Histogram) {
        for (upper_us, count) in other.buckets() {
            let middle_us = upper_us - upper_us / 12;
            self.counts[bucket_of(middle_us)] += count;
            self.sum_us = self.sum_us.saturating_add(middle_us.saturating_mul(count));
        }
    }

    /// Returns the durations that were added after `earlier` was taken.
    pub fn since(&self, earlier: &Histogram) -> Histogram {
        let counts = std::array::from_fn(|at| self.counts[at].saturating_sub(earlier.counts[at]));
        Histogram { counts, sum_us: self.sum_us.saturating_sub(earlier.sum_us) }
    }

    /// Returns the number of durations.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Estimates a percentile by interpolation within its bucket, as Prometheus does. Returns
    /// `None` if the histogram is empty.
    pub fn percentile_us(&self, percent: u64) -> Option<u64> {
        // Ranks are in hundredths, so that a single value is not placed at its bucket's bound.
        let mut rank = self.count() * percent;
        let mut lower_us = 0;
        for (count, upper_us) in self.counts.iter().map(|count| count * 100).zip(BOUNDS_US) {
            if count > 0 && rank <= count {
                let width_us = if upper_us == u64::MAX { 0 } else { upper_us - lower_us };
                return Some(lower_us + width_us.saturating_mul(rank) / count);
            }
            rank -= count;
            lower_us = upper_us;
        }
        None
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
