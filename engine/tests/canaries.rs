//! Checks that the simulation finds each canary (injected bug) within its budget of seeds.
//!
//! The programs of `strandline fuzz` check the engine's other canaries, in `fuzz/crash`.
//!
//! Release builds have no canaries, so this file is then empty.
#![cfg(any(feature = "canary", debug_assertions))]

mod common;

use strandline_disk::canary;

/// Runs a simulation with one seed.
type Simulation = fn(u64) -> Result<u64, String>;

/// Each canary's number, its budget of seeds, and the simulation that must find it.
const CANARIES: &[(u8, u64, Simulation)] = &[
    (canary::COMPACTIONS_OVERLAP, 20, common::compactions::run),
    (canary::CONCURRENT_GARBAGE_LOST, 20, common::compactions::run_in_steps),
    (canary::PARTS_INSTALLED_OUT_OF_ORDER, 20, common::compactions::run_in_steps),
    (canary::CONTINUING_INPUT_NOT_TRIMMED, 20, common::compactions::run_in_steps),
    (canary::FLUSH_INSTALLED_IN_PART, 20, common::compactions::run_in_steps),
    (canary::WRITERS_NOT_THROTTLED, 1, |seed| common::sustained::run(seed).map(|_| 0)),
    (canary::RESERVE_SPENT_ON_GROWTH, 20, common::full_disk::run),
    (canary::RESERVE_NOT_HELD, 20, common::full_disk::run),
    (canary::WRITE_BACK_ERROR_IGNORED, 50, common::failed_flush::run),
    (canary::INSERTED_BEFORE_KEYSPACE_CHANGE, 50, common::writers::run),
    (canary::INSERTED_IN_SEALED_MEMTABLE, 50, common::writers::run),
    (canary::SEALED_MEMTABLE_SHOWS_LATER_ROWS, 50, common::writers::run),
    (canary::NEXT_MEMTABLE_NOT_STARTED, 50, common::writers::run),
    (canary::DEAD_RANGES_OUTLIVE_INGESTION, 1, common::ingestion::run),
    (canary::BLOCK_VERIFIED_ONLY_ONCE, 50, |seed| {
        common::bit_rot::run(seed, ".table").map(u64::from)
    }),
];

/// The canary switch is process-wide, so this binary has a single test.
#[test]
fn every_canary_is_caught_within_its_budget() {
    let mut missed = Vec::new();
    for &(number, budget, simulation) in CANARIES {
        canary::switch_on(number);
        let found =
            (1..=budget).find_map(|seed| match std::panic::catch_unwind(|| simulation(seed)) {
                Ok(Ok(_)) => None,
                Ok(Err(reason)) => Some((seed, reason)),
                Err(_) => Some((seed, "a panic".into())),
            });
        canary::switch_on(0);
        match found {
            Some((seed, reason)) => println!("canary {number}: caught at seed {seed}: {reason}"),
            None => missed.push((number, budget)),
        }
    }

    assert!(missed.is_empty(), "not caught (number, budget): {missed:?}");
}
