//! Measures the speed of background work (the *capacity*) and the rate of writes.
//!
//! The capacity sets the scale of [backpressure](super::backpressure). Both together give the *size
//! ratio*, which decides how eagerly levels are [merged](super::picker):
//!
//! ```text
//! size ratio = capacity / (10 * write rate), limited to 0.55 ..= 10
//! ```
//!
//! For example, a capacity of 500 MiB/s and writes of 10 MiB/s give a ratio of 5. An idle store
//! thus keeps nearly all its data in one level. A busy one merges less, so that it can take more
//! writes. The caller supplies all times, so this module reads no clock.
//!
//! `tree/work/backlog.rs` reports each *slice*, which is a few milliseconds of a flush or merge.

use std::time::Duration;

/// The bounds of the size ratio, in percent. At the lower one, three levels of equal size are
/// merged into one. At the upper one, each level is a tenth of the next.
pub(crate) const SIZE_RATIO_MIN: u64 = 55;
pub(crate) const SIZE_RATIO_MAX: u64 = 1000;

/// The 10 in the formula of the size ratio. Merging processes about `3 * size ratio` bytes or fewer
/// for each written byte, so with this divisor it takes at most a third of the capacity.
const CAPACITY_DIVISOR: u64 = 10;

/// The write rate is measured over at least this time.
pub(crate) const WINDOW: Duration = Duration::from_secs(1);

/// An idle store takes at most this many bytes per second. The limit is above 0 because
/// few stores are never written: replicas log entries of their own, and keys expire.
const IDLE_WRITE_RATE_MAX: u64 = 16 << 10;

/// A store counts as idle only after this time at that rate. A pause between two batches must not
/// start the work of an idle store, which would raise the write amplification.
const IDLE_AFTER: Duration = Duration::from_secs(30);

/// The capacity is a moving average, `bytes / time` over past slices. Both sums are halved whenever
/// the time reaches this value, so that recent slices count most.
const WORK_HALF_LIFE: Duration = Duration::from_secs(4);

/// A slice that takes longer is counted as if it had run at the same speed for only this time.
/// Otherwise one that spans a hang of the disk or of the process would dominate the average, and
/// slow writers down after the hang has ended.
const SLICE_WEIGHT_MAX: Duration = Duration::from_secs(1);

/// The recent speed of one store.
pub(crate) struct Speed {
    /// The bytes that recent slices have processed, and the time that they took.
    work: (u64, Duration),
    /// The start of the current window, and the bytes that had been written by then.
    window: (Duration, u64),
    /// The bytes that are written per second, or `None` during the first window.
    write_rate: Option<u64>,
    /// The end of the last window with more writes than an idle store has, or the time of opening.
    busy_until: Duration,
}

impl Speed {
    pub(crate) fn new(now: Duration) -> Speed {
        // The initial guess is 100 MiB/s. It counts as only 10 ms of work, so a few slices correct
        // it.
        let work = (1 << 20, Duration::from_millis(10));
        Speed { work, window: (now, 0), write_rate: None, busy_until: now }
    }

    /// Records that a slice has processed `bytes` in the time `took`.
    pub(crate) fn record_slice(&mut self, bytes: usize, took: Duration) {
        let (all_bytes, time) = &mut self.work;
        if *time >= WORK_HALF_LIFE {
            *all_bytes /= 2;
            *time /= 2;
        }

        let within_weight = per_second(bytes as u64 * SLICE_WEIGHT_MAX.as_secs(), took);
        *all_bytes += within_weight.min(bytes as u64);
        *time += took.min(SLICE_WEIGHT_MAX);
    }

    /// Returns the bytes per second that `threads` threads together can flush or merge.
    pub(crate) fn capacity(&self, threads: usize) -> u64 {
        per_second(self.work.0, self.work.1).saturating_mul(threads as u64)
    }

    /// Returns whether the store was idle at the last call of [`size_ratio`](Self::size_ratio).
    pub(crate) fn is_idle(&self) -> bool {
        self.window.0.saturating_sub(self.busy_until) >= IDLE_AFTER
    }

    /// Returns the size ratio, in percent. `written` is the running total of the bytes written to
    /// memtables, and `capacity` is the bytes per second that compaction may count on.
    pub(crate) fn size_ratio(&mut self, now: Duration, written: u64, capacity: u64) -> u64 {
        let (start, written_before) = self.window;
        let elapsed = now.saturating_sub(start);
        if elapsed >= WINDOW {
            // The rate rises at once, but falls at most to a quarter with each window. Otherwise a
            // short pause in the writes would start a merge of the whole store.
            let decay = 2 * (elapsed.as_secs() / WINDOW.as_secs()).min(31);
            let earlier = self.write_rate.unwrap_or(0) >> decay;
            let rate = per_second(written.saturating_sub(written_before), elapsed);
            self.write_rate = Some(rate.max(earlier));
            self.window = (now, written);
            if rate > IDLE_WRITE_RATE_MAX {
                self.busy_until = now;
            }
        }

        // During the first window the store counts as busy, so that a program that opens it only
        // for a moment does not start such a merge either.
        let Some(rate) = self.write_rate else { return SIZE_RATIO_MIN };
        let ratio = capacity.saturating_mul(100 / CAPACITY_DIVISOR) / rate.max(1);
        ratio.clamp(SIZE_RATIO_MIN, SIZE_RATIO_MAX)
    }
}

/// Decides whether a store is *mostly read*, so that merging all its runs into one pays off.
///
/// A *visit* is a reader's use of a Bloom filter or a block, and costs about as much as merging one
/// cell. Writes count against the merge, because they will add new runs:
///
/// ```text
/// surplus = visits - 32 * bytes written, since the last flush, and never below 0
/// ```
///
/// The store is mostly read once `surplus >= max(cells in all tables, 100,000)`.
#[derive(Default)]
pub(crate) struct ReadSurplus {
    surplus: u64,
    /// The running totals at the last call of `pays_for`.
    visits: u64,
    written: u64,
}

impl ReadSurplus {
    /// Each written byte cancels this many visits, so a small write cancels hundreds of lookups.
    const VISITS_PER_BYTE: u64 = 32;
    /// Fewer visits do not pay for the syncs of a merge.
    const SURPLUS_MIN: u64 = 100_000;

    /// Updates the surplus from the running totals of visits and of bytes written to memtables.
    /// Returns whether it justifies a merge of `cells` cells.
    pub(crate) fn pays_for(&mut self, cells: u64, visits: u64, written: u64) -> bool {
        let gained = visits.saturating_sub(self.visits);
        let lost = written.saturating_sub(self.written).saturating_mul(Self::VISITS_PER_BYTE);
        *self = Self { surplus: (self.surplus + gained).saturating_sub(lost), visits, written };
        self.surplus >= cells.max(Self::SURPLUS_MIN)
    }

    pub(crate) fn note_flush(&mut self) {
        self.surplus = 0;
    }
}

fn per_second(bytes: u64, time: Duration) -> u64 {
    let rate = u128::from(bytes) * 1_000_000 / time.as_micros().max(1);
    u64::try_from(rate).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn levels_are_merged_lazily_under_load_and_eagerly_soon_after_it() {
        let mut speed = Speed::new(Duration::ZERO);
        let mut ratio = |second, mib: u64| speed.size_ratio(WINDOW * second, mib * MIB, 200 * MIB);

        // Writes run at 40 MiB/s, stop for three seconds, and resume. In the pause, the rate decays
        // to 10 and then 2.5 MiB/s.
        assert_eq!([ratio(0, 0), ratio(1, 40), ratio(2, 80)], [SIZE_RATIO_MIN; 3]);
        assert_eq!([ratio(3, 80), ratio(4, 80), ratio(5, 80)], [200, 800, SIZE_RATIO_MAX]);
        assert_eq!(ratio(6, 120), SIZE_RATIO_MIN);
    }

    #[test]
    fn the_capacity_survives_one_hang_of_two_threads() {
        let mut speed = Speed::new(Duration::ZERO);
        for (count, ms) in [(1000, 10), (2, 60_000), (10, 10)] {
            for _ in 0..count {
                speed.record_slice(1 << 20, Duration::from_millis(ms));
            }
        }
        assert!(speed.capacity(1) > 40 * MIB, "{}", speed.capacity(1));
    }

    #[test]
    fn the_capacity_follows_a_disk_that_becomes_slow() {
        let mut speed = Speed::new(Duration::ZERO);
        for _ in 0..10_000 {
            speed.record_slice(1 << 20, Duration::from_millis(2));
        }
        assert_eq!(speed.capacity(2).div_ceil(MIB), 1000);

        for _ in 0..30 {
            speed.record_slice(1 << 20, Duration::from_secs(1));
        }
        assert_eq!(speed.capacity(2) / MIB, 2);
    }

    #[test]
    fn a_store_is_idle_only_after_thirty_seconds_without_writes() {
        let mut speed = Speed::new(Duration::ZERO);
        for second in 0..100 {
            // A batch arrives every 15 seconds during the first minute.
            speed.size_ratio(WINDOW * second, u64::from(second.min(60) / 15) * MIB, MIB);
            assert_eq!(speed.is_idle(), second >= 90, "{second}");
        }
    }
}
