//! Measures how fast background work runs, and how fast writes arrive.
//!
//! The first sets the scale of [backpressure](super::backpressure). Their ratio decides how eagerly
//! levels are [merged](super::picker): a store that has time keeps nearly all its data in one level,
//! and a busy one merges less, so that it can take more writes.

use std::time::Duration;

/// The bounds of the size ratio, in percent. At the lower one, three levels of equal size are
/// merged into one. At the upper one, each level is a tenth of the next.
pub(crate) const SIZE_RATIO_MIN: u64 = 55;
pub(crate) const SIZE_RATIO_MAX: u64 = 1000;

/// The size ratio is the capacity divided by this many times the write rate. Each written byte
/// causes about two or three times the ratio in work, so merging eagerly takes at most a third of
/// the capacity.
const CAPACITY_DIVISOR: u64 = 10;

/// The write rate is measured over at least this time.
pub(crate) const WINDOW: Duration = Duration::from_secs(1);

/// The weight of past slices is halved whenever they add up to this time.
const WORK_HALF_LIFE: Duration = Duration::from_secs(4);

/// A longer slice has only the weight of this time. One that spans a hang of the disk or of the
/// process would otherwise displace all others, and slow writers down after the hang has ended.
const SLICE_WEIGHT_MAX: Duration = Duration::from_secs(1);

/// The recent speed of one store.
pub(crate) struct Speed {
    /// The bytes that recent slices have processed, and the time that they took.
    work: (u64, Duration),
    /// The start of the current window, and the bytes that had been written by then.
    window: (Duration, u64),
    /// The bytes that are written per second, or `None` during the first window.
    write_rate: Option<u64>,
}

impl Speed {
    pub(crate) fn new(now: Duration) -> Speed {
        // This guess of 100 MiB/s has the weight of a few slices.
        let work = (1 << 20, Duration::from_millis(10));
        Speed { work, window: (now, 0), write_rate: None }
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

    /// Returns the bytes that so many `threads` can flush or merge per second.
    pub(crate) fn capacity(&self, threads: usize) -> u64 {
        per_second(self.work.0, self.work.1).saturating_mul(threads as u64)
    }

    /// Returns the ratio of the size of a level to that of all above it, in percent, at which they
    /// are merged. `written` counts all bytes that were ever written to memtables.
    pub(crate) fn size_ratio(&mut self, now: Duration, written: u64, threads: usize) -> u64 {
        let (start, written_before) = self.window;
        let elapsed = now.saturating_sub(start);
        if elapsed >= WINDOW {
            // A short pause in a load must not start a merge of the whole store.
            let decay = 2 * (elapsed.as_secs() / WINDOW.as_secs()).min(31);
            let earlier = self.write_rate.unwrap_or(0) >> decay;
            let rate = per_second(written.saturating_sub(written_before), elapsed);
            self.write_rate = Some(rate.max(earlier));
            self.window = (now, written);
        }

        // Nor must a program that opens the store only for a moment.
        let Some(rate) = self.write_rate else { return SIZE_RATIO_MIN };
        let ratio = self.capacity(threads).saturating_mul(100 / CAPACITY_DIVISOR) / rate.max(1);
        ratio.clamp(SIZE_RATIO_MIN, SIZE_RATIO_MAX)
    }
}

/// Measures by how much reads have outweighed writes since the last flush.
///
/// A *visit* is a reader's look at a filter or a block, and costs about as much as merging a cell.
/// Once there have been as many as the store has cells, merging all runs is worth its cost, unless
/// writers would soon add new ones.
#[derive(Default)]
pub(crate) struct ReadSurplus {
    surplus: u64,
    /// The totals at the last look.
    visits: u64,
    written: u64,
}

impl ReadSurplus {
    /// Each written byte cancels this many visits, so a small write cancels hundreds of lookups.
    const VISITS_PER_BYTE: u64 = 32;
    /// Fewer visits do not pay for the syncs of a merge.
    const SURPLUS_MIN: u64 = 100_000;

    /// Takes the totals of visits and of bytes written to memtables. Returns whether readers have
    /// paid for a merge of so many `cells`.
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
        let mut ratio = |second, mib: u64| speed.size_ratio(WINDOW * second, mib * MIB, 2);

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
}
