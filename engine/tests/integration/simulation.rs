//! Runs the random workloads of the whole store with many seeds.
//!
//! `STRANDLINE_SEED` is the first seed and `STRANDLINE_SEEDS` is the number of seeds. A failure
//! prints its seed.
//!
//! The workloads are in `common/`, and check their own results. Expensive ones run only a fraction
//! of the seeds.

use crate::common::{
    bit_rot, compactions, failed_flush, full_disk, ingestion, no_links, sustained, writers,
};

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
fn a_fault_between_two_parts_of_a_compaction_loses_nothing() {
    let first = number("STRANDLINE_SEED", 1);
    let run = |seed| {
        compactions::run_in_parts(seed).unwrap_or_else(|reason| panic!("seed {seed}: {reason}"))
    };
    let count = number("STRANDLINE_SEEDS", 100).div_ceil(50).max(4);
    let interrupted: u64 = (first..first + count).map(run).sum();
    assert!(interrupted > 0, "no fault met a compaction between two parts");
}

#[test]
fn no_writer_is_stopped_for_long_on_a_slow_disk() {
    let seed = number("STRANDLINE_SEED", 1);
    let [loaded, overwritten, idle] =
        sustained::run(seed).unwrap_or_else(|reason| panic!("seed {seed}: {reason}"));
    println!("{loaded:?}\n{overwritten:?}\n{idle:?}");

    assert!(loaded.throttle.paused.iter().any(|time| !time.is_zero()), "the load is too light");
    assert!(idle.throttle.stopped.is_zero() && idle.throttle.rate.is_none());
    assert!(overwritten.write_amplification() < 5.0, "{}", overwritten.write_amplification());

    // A pair takes 200 bytes and about 15 more in a table.
    assert!(overwritten.stored_bytes() < sustained::PAIRS * 215 * 5 / 2);
    assert!(idle.stored_bytes() < sustained::PAIRS * 215 * 11 / 10);
    // Level 0 keeps fewer runs than trigger a merge, and each level is a tenth of the next.
    assert!(idle.level_0_runs < 4 && idle.read_amplification() - idle.level_0_runs <= 2);
}

#[test]
#[ignore = "slow"]
fn overlapping_writers_give_the_state_of_the_log_order() {
    let first = number("STRANDLINE_SEED", 1);
    for seed in first..first + number("STRANDLINE_SEEDS", 100) {
        writers::run(seed).unwrap_or_else(|reason| panic!("seed {seed}: {reason}"));
    }
}

#[test]
fn a_checkpoint_that_was_installed_without_hard_links_survives_a_power_cut() {
    assert_eq!(no_links::run(1), Ok(0));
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
fn a_failure_while_a_large_table_is_written_loses_nothing() {
    let first = number("STRANDLINE_SEED", 1);
    for seed in first..first + number("STRANDLINE_SEEDS", 100).div_ceil(5) {
        // The result is the number of faults, which proves that the planned one has occurred.
        assert_eq!(failed_flush::run(seed), Ok(1), "seed {seed}");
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

#[test]
fn a_scan_finds_a_key_that_was_ingested_among_deleted_ones() {
    ingestion::run(1).unwrap();
}
