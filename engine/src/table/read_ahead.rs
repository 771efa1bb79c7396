//! Detects sequential reads of a table and asks the system to read ahead.
//!
//! Tables are opened without the kernel's read-ahead, so that a point read fetches only its block.
//! Once a reader has loaded a few neighbouring blocks in one direction, the blocks that follow are
//! prefetched in the background. The distance doubles with the number of sequential loads, so a
//! short scan wastes little and a long one keeps the disk busy.
//!
//! `Table` calls `advise` whenever a block is not in the cache, and starts the prefetch.

use std::ops::Range;
use std::sync::atomic::{AtomicIsize, AtomicUsize, Ordering};

/// The largest stride between two sequential loads, in blocks. Skipped blocks may have been in
/// the cache.
const STRIDE_MAX: usize = 2;

/// The length of a series of sequential loads from which the prefetch stops growing. Twice as many
/// blocks are prefetched.
const SERIES_LEN_MAX: usize = 64;

/// The most bytes that are prefetched at once, which limits the distance for large blocks.
const PREFETCH_LEN_MAX: u64 = 4 << 20;

/// The recent loads of one reader. Threads may share it, and races only cost some read-ahead.
#[derive(Debug, Default)]
pub(super) struct ReadAhead {
    /// The number of the block that was loaded last.
    last: AtomicUsize,
    /// The number of sequential loads after the first, which is negative if they go backward.
    series: AtomicIsize,
}

impl ReadAhead {
    /// Records that block `number`, which is stored at `stored`, is about to be loaded. Returns the
    /// range of the file to prefetch, if any.
    pub(super) fn advise(&self, number: usize, stored: Range<u64>) -> Option<Range<u64>> {
        let last = self.last.swap(number, Ordering::Relaxed);
        let series = self.series.load(Ordering::Relaxed);
        let series = match number.abs_diff(last) {
            0 => return None,
            1..=STRIDE_MAX if number > last => series.max(0) + 1,
            1..=STRIDE_MAX => series.min(0) - 1,
            _ => 0,
        };
        self.series.store(series, Ordering::Relaxed);

        // Prefetches happen after 2, 4, 8, ... loads, and then every `loads_max` loads. Each covers
        // twice the distance to the next, so the reader does not run out of prefetched blocks.
        let block_len = stored.end - stored.start;
        let loads_max = (PREFETCH_LEN_MAX / 2 / block_len.max(1)).clamp(1, SERIES_LEN_MAX as u64);
        let loads = series.unsigned_abs() as u64;
        let is_due = if loads < loads_max {
            loads.is_power_of_two()
        } else {
            loads.is_multiple_of(loads_max)
        };
        if loads < 2 || !is_due {
            return None;
        }

        let len = 2 * loads.min(loads_max) * block_len;
        Some(if series > 0 {
            stored.start..stored.start + len
        } else {
            stored.end.saturating_sub(len)..stored.end
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of the blocks, of 4 KiB each, had not been prefetched, and the bytes that
    /// were prefetched for nothing.
    fn read(blocks: impl Iterator<Item = usize>) -> (usize, usize) {
        let ahead = ReadAhead::default();
        let mut prefetched = std::collections::BTreeSet::new();
        let mut needed = Vec::new();
        let mut waits = 0;
        for number in blocks {
            let offset = number as u64 * 4096;
            waits += usize::from(!prefetched.contains(&offset));
            needed.push(offset);
            prefetched
                .extend(ahead.advise(number, offset..offset + 4096).unwrap_or(0..0).step_by(4096));
        }
        (waits, prefetched.iter().filter(|offset| !needed.contains(offset)).count() * 4096)
    }

    #[test]
    fn scans_in_both_directions_wait_only_for_their_first_blocks() {
        for (waits, wasted) in [read(500..1500), read((500..1500).rev())] {
            assert_eq!(waits, 3);
            assert!(wasted <= 512 << 10, "{wasted}");
        }
    }

    #[test]
    fn random_reads_prefetch_nothing() {
        assert_eq!(read((1..100).map(|number| number * 7919 % 1000)), (99, 0));
    }
}
