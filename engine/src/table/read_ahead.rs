//! Detects sequential reads of a table and asks the system to read ahead.
//!
//! Tables are opened without the kernel's read-ahead, so that a point read fetches only its block.
//! Once a reader has loaded a few neighbouring blocks in one direction, the blocks that follow are
//! prefetched in the background. The distance doubles with the length of the run, so a short scan
//! wastes little and a long one keeps the disk busy.
//!
//! A *run* is such a series of loads, and each load after its first is a *step*. `Table` calls
//! `advise` whenever a block is not in the cache, and starts the prefetch.

use std::ops::Range;
use std::sync::atomic::{AtomicIsize, AtomicUsize, Ordering};

/// The largest step between two blocks of one run. Skipped blocks may have been in the cache.
const STEP_MAX: usize = 2;

/// The run length from which the distance stops growing. Twice as many blocks are prefetched.
const RUN_MAX: usize = 64;

/// The most bytes that are prefetched at once, which limits the distance for large blocks.
const PREFETCH_LEN_MAX: u64 = 4 << 20;

/// The recent loads of one reader. Threads may share it, and races only cost some read-ahead.
#[derive(Debug, Default)]
pub(super) struct ReadAhead {
    /// The number of the block that was loaded last.
    last: AtomicUsize,
    /// The number of steps in the current run, which is negative if they go backward.
    run: AtomicIsize,
}

impl ReadAhead {
    /// Records that block `number`, which is stored at `stored`, is about to be loaded. Returns the
    /// range of the file to prefetch, if any.
    pub(super) fn advise(&self, number: usize, stored: Range<u64>) -> Option<Range<u64>> {
        let last = self.last.swap(number, Ordering::Relaxed);
        let run = self.run.load(Ordering::Relaxed);
        let run = match number.abs_diff(last) {
            0 => return None,
            1..=STEP_MAX if number > last => run.max(0) + 1,
            1..=STEP_MAX => run.min(0) - 1,
            _ => 0,
        };
        self.run.store(run, Ordering::Relaxed);

        // Prefetches happen after 2, 4, 8, ... steps, and then every `steps_max` steps. Each covers
        // twice the distance to the next, so the reader does not run out of prefetched blocks.
        let block_len = stored.end - stored.start;
        let steps_max = (PREFETCH_LEN_MAX / 2 / block_len.max(1)).clamp(1, RUN_MAX as u64);
        let steps = run.unsigned_abs() as u64;
        let is_due = if steps < steps_max {
            steps.is_power_of_two()
        } else {
            steps.is_multiple_of(steps_max)
        };
        if steps < 2 || !is_due {
            return None;
        }

        let len = 2 * steps.min(steps_max) * block_len;
        Some(if run > 0 {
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
