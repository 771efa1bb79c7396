//! Writes that are still in flight after `kill -9` must not harm the next process.

use crate::common::orphaned_writes;

/// Regression test, also reproduced on a slowed real disk: the next process recovered without these
/// writes, reused their offsets, and lost its own records when they completed.
#[test]
fn writes_of_a_killed_process_complete_before_the_next_one_starts() {
    for seed in 0..300 {
        orphaned_writes::run(seed).unwrap_or_else(|found| panic!("seed {seed}: {found}"));
    }
}
