//! Histograms of durations, with the fixed buckets that the metrics export.

/// The upper bounds of the buckets, in microseconds.
#[rustfmt::skip]
pub const BOUNDS_US: [u64; 17] = [
    50, 100, 250, 500, 1000, 2500, 5000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 10_000_000, u64::MAX,
];

/// Returns the position of a duration's bucket in [`BOUNDS_US`].
#[inline]
pub fn bucket_of(duration_us: u64) -> usize {
    BOUNDS_US.partition_point(|bound| *bound < duration_us)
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
