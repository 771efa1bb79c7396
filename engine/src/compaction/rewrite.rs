//! Which value files to rewrite next: a pure function of their usage.
//!
//! A rewrite is a [compaction](crate::compaction) of neighbouring value files into one, which keeps what a table points
//! at. Neighbours, so that the outcome has a range of indexes to itself. In this order:
//!
//! 1. While there is more garbage than allowed, the file with the largest share of it is rewritten: that frees the most
//!    for each byte written (the greedy policy of Rosenblum and Ousterhout, *The Design and Implementation of a
//!    Log-Structured File System*, 1992, section 3.5). Neighbours that are over the allowance, too, go with it.
//! 2. Small files are joined, so that their number stays in proportion to their bytes.

use std::ops::Range;

use crate::value::garbage::Usage;

/// Files that one rewrite takes at the most.
const INPUTS_MAX: usize = 16;
/// Fewer small files are not worth being joined.
const SMALL_FILES_MIN: usize = 4;

/// Which of `files`, which ascend by index, are rewritten next, if any are: while no more than `garbage_percent_max` of
/// all may be garbage, and several files together may keep `live_max` bytes.
pub(crate) fn pick(
    files: &[Usage],
    garbage_percent_max: u32,
    live_max: u64,
) -> Option<Range<usize>> {
    let fits = |run: &[Usage]| {
        run.len() <= INPUTS_MAX && Usage::sum(run.iter().copied()).live() <= live_max
    };
    let is_over = |usage: &Usage| per_million(usage) > 10_000 * garbage_percent_max;
    if is_over(&Usage::sum(files.iter().copied())) {
        let worst = (0..files.len()).max_by_key(|at| per_million(&files[*at]))?;
        let takes = |run: Range<usize>| {
            files.get(run).is_some_and(|run| fits(run) && run.iter().all(is_over))
        };
        let mut run = worst..worst + 1;
        while run.start > 0 && takes(run.start - 1..run.end) {
            run.start -= 1;
        }
        while takes(run.start..run.end + 1) {
            run.end += 1;
        }
        return Some(run);
    }
    (0..files.len()).find_map(|start| {
        let runs = (start + SMALL_FILES_MIN..=files.len()).map(|end| start..end);
        let runs = runs.take_while(|run| fits(&files[run.clone()]));
        runs.filter(|run| is_even(&files[run.clone()])).last()
    })
}

/// The share of garbage.
fn per_million(usage: &Usage) -> u32 {
    let share = u128::from(usage.garbage) * 1_000_000 / u128::from(usage.bytes.max(1));
    u32::try_from(share).unwrap_or(u32::MAX)
}

/// Whether no file has more than half of all: then a value that is written again comes to lie in a file of twice the size
/// or more, which cannot happen often.
fn is_even(run: &[Usage]) -> bool {
    let live = Usage::sum(run.iter().copied()).live();
    run.iter().all(|file| file.live() <= live / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of files with so many bytes and so much garbage, where 100 bytes may be kept.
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
    fn the_worst_file_goes_first_with_the_neighbours_that_are_worth_it_and_fit() {
        assert_eq!(picked(&[(100, 60), (100, 40), (100, 90), (100, 40)]), Some(2..3));
        assert_eq!(picked(&[(100, 55), (100, 55), (100, 90), (100, 70)]), Some(0..3));
        assert_eq!(picked(&[(100, 0), (100, 80), (100, 90), (100, 70)]), Some(1..4));
        assert_eq!(picked(&[(1000, 600)]), Some(0..1), "however large it is");
    }

    #[test]
    fn small_files_are_joined_and_a_large_one_not_for_a_little_more() {
        assert_eq!(picked(&[(100, 0), (5, 0), (5, 0), (5, 0), (100, 0)]), None);
        assert_eq!(picked(&[(50, 0), (5, 0), (5, 0), (5, 0), (5, 0), (100, 0)]), Some(1..5));
    }

    /// Whatever the size of each flush, files stay few and no byte is written often.
    #[test]
    fn many_flushes_leave_few_files() {
        for len in [1, 7, 60, 240, 260] {
            let (mut files, mut rewritten) = (Vec::new(), 0);
            for _ in 0..2000 {
                files.push(Usage { bytes: len, garbage: 0 });
                while let Some(run) = pick(&files, 50, 1000) {
                    let joined = Usage::sum(files[run.clone()].iter().copied());
                    rewritten += joined.bytes;
                    files.splice(run, [joined]);
                }
            }
            let (bytes, count) = (2000 * len, u64::try_from(files.len()).unwrap());
            assert!(count <= 20 + bytes / 200, "{count} files of {len} bytes each at first");
            assert!(rewritten <= 7 * bytes, "{rewritten} of {bytes}");
        }
    }
}
