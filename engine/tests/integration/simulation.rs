//! Runs the random workloads of the whole store with many seeds.
//!
//! `STRANDLINE_SEED` is the first seed and `STRANDLINE_SEEDS` is the number of seeds. A failure
//! prints its seed.

use crate::common::{bit_rot, compactions, full_disk};

fn number(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(otherwise)
}

#[test]
fn concurrent_compactions_keep_the_data_and_the_garbage_totals() {
    let first = number("STRANDLINE_SEED", 1);
    for seed in first..first + number("STRANDLINE_SEEDS", 100).div_ceil(5) {
        let compactions = compactions::run(seed);
        assert!(compactions.as_ref().is_ok_and(|count| *count > 0), "seed {seed}: {compactions:?}");
    }
}

#[test]
fn a_full_disk_can_be_emptied_whatever_the_seed() {
    let (first, count) = (number("STRANDLINE_SEED", 1), number("STRANDLINE_SEEDS", 200));
    // Each seed writes enough to fill a volume several times.
    for seed in first..first + count.div_ceil(100) {
        full_disk::run(seed).unwrap_or_else(|reason| panic!("seed {seed}: {reason}"));
    }
}

#[test]
fn bit_rot_under_a_running_store_never_gives_a_wrong_answer() {
    let (first, count) = (number("STRANDLINE_SEED", 1), number("STRANDLINE_SEEDS", 60).div_ceil(6));
    for kind in bit_rot::KINDS {
        let run = |seed| {
            bit_rot::run(seed, kind).unwrap_or_else(|reason| {
                panic!("{reason} after rot in {kind}; STRANDLINE_SEED={seed}")
            })
        };
        let noticed = (first..first + count).filter(|seed| run(*seed)).count();
        println!("{kind}: noticed in {noticed} of {count} seeds");
        assert!(noticed > 0 || count < 10, "the test does not reach the files of kind {kind}");
    }
}
