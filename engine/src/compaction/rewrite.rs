//! Chooses the next value files to rewrite, as a pure function of their usage.
//!
//! `scheduler.rs` calls it in turn with the picker of tables. A value file holds the large values
//! of one range of log indexes, and its *garbage* is the values that no table points to any more.
//!
//! A rewrite is a [compaction](crate::compaction) that merges adjacent value files into one and
//! keeps the values that tables point to. The files must be adjacent so that the output has its own
//! index range. There are two rules, in this order:
//!
//! 1. While there is too much garbage, the file with the largest share of it is rewritten, together
//!    with neighbours that are also over the limit. This frees the most space per byte written (the
//!    greedy policy in Rosenblum and Ousterhout, *The Design and Implementation of a Log-Structured
//!    File System*, 1992, section 3.5).
//! 2. Small files are merged, so that the number of files stays proportional to their size.

use std::ops::Range;

use crate::value::garbage::Usage;

/// The maximum number of files in one rewrite.
const INPUTS_MAX: usize = 16;
/// The minimum number of small files that is worth merging.
const SMALL_FILES_MIN: usize = 4;

/// Returns the range of `files`, which ascend by index, to rewrite next. Garbage may be at most
/// `garbage_percent_max` percent of the total, and a rewrite of several files may keep at most
/// `live_max` bytes.
pub(crate) fn pick(
    files: &[Usage],
    garbage_percent_max: u32,
    live_max: u64,
) -> Option<Range<usize>> {
    let fits = |series: &[Usage]| {
        series.len() <= INPUTS_MAX && Usage::sum(series.iter().copied()).live() <= live_max
    };

    let is_over = |usage: &Usage| per_million(usage) > 10_000 * garbage_percent_max;
    if is_over(&Usage::sum(files.iter().copied())) {
        let worst = (0..files.len()).max_by_key(|at| per_million(&files[*at]))?;
        let takes = |series: Range<usize>| {
            files.get(series).is_some_and(|series| fits(series) && series.iter().all(is_over))
        };
        let mut series = worst..worst + 1;
        while series.start > 0 && takes(series.start - 1..series.end) {
            series.start -= 1;
        }
        while takes(series.start..series.end + 1) {
            series.end += 1;
        }
        return Some(series);
    }

    // Rule 2: from the oldest possible start, take the longest series of similar files that fits.
    (0..files.len()).find_map(|start| {
        let candidates = (start + SMALL_FILES_MIN..=files.len()).map(|end| start..end);
        let candidates = candidates.take_while(|series| fits(&files[series.clone()]));
        candidates.filter(|series| is_even(&files[series.clone()])).last()
    })
}

/// Returns the share of garbage, in millionths.
fn per_million(usage: &Usage) -> u32 {
    let share = u128::from(usage.garbage) * 1_000_000 / u128::from(usage.bytes.max(1));
    u32::try_from(share).unwrap_or(u32::MAX)
}

/// Returns whether no file holds more than half of the live bytes of `series`. Each rewrite then at
/// least doubles the size of the file that a value is in, which bounds write amplification.
fn is_even(series: &[Usage]) -> bool {
    let live = Usage::sum(series.iter().copied()).live();
    series.iter().all(|file| file.live() <= live / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Picks among files given as (bytes, garbage), allowing 50 % of garbage and keeping at most
    /// 100 bytes.
    fn picked(files: &[(u64, u64)]) -> Option<Range<usize>> {
        let files: Vec<_> =
            files.iter().map(|&(bytes, garbage)| Usage { bytes, garbage }).collect();
        pick(&files, 50, 100)
    }

    #[test]
    fn garbage_within_the_allowance_stays() {
        assert_eq!(picked(&[]), None);
        assert_eq!(picked(&[(100, 99), (100, 1)]), None);
    }

    #[test]
    fn worst_file_is_picked_with_qualifying_neighbours() {
        assert_eq!(picked(&[(100, 60), (100, 40), (100, 90), (100, 40)]), Some(2..3));
        assert_eq!(picked(&[(100, 55), (100, 55), (100, 90), (100, 70)]), Some(0..3));
        assert_eq!(picked(&[(100, 0), (100, 80), (100, 90), (100, 70)]), Some(1..4));
        assert_eq!(picked(&[(1000, 600)]), Some(0..1), "however large it is");
    }

    #[test]
    fn small_files_are_merged_without_their_large_neighbours() {
        assert_eq!(picked(&[(100, 0), (5, 0), (5, 0), (5, 0), (100, 0)]), None);
        assert_eq!(picked(&[(50, 0), (5, 0), (5, 0), (5, 0), (5, 0), (100, 0)]), Some(1..5));
    }

    /// For any flush size, the number of files and the write amplification stay bounded.
    #[test]
    fn many_flushes_leave_few_files() {
        for len in [1, 7, 60, 240, 260] {
            let (mut files, mut rewritten) = (Vec::new(), 0);
            for _ in 0..2000 {
                files.push(Usage { bytes: len, garbage: 0 });
                while let Some(series) = pick(&files, 50, 1000) {
                    let joined = Usage::sum(files[series.clone()].iter().copied());
                    rewritten += joined.bytes;
                    files.splice(series, [joined]);
                }
            }
            let (bytes, count) = (2000 * len, u64::try_from(files.len()).unwrap());
            assert!(count <= 20 + bytes / 200, "{count} files of {len} bytes each at first");
            assert!(rewritten <= 7 * bytes, "{rewritten} of {bytes}");
        }
    }
}
