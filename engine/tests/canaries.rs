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

/// Each canary's name, its budget of seeds, and the simulation that must find it.
const CANARIES: &[(&str, u64, Simulation)] = &[
    ("engine/compactions-overlap", 20, common::compactions::run),
    ("engine/concurrent-garbage-lost", 20, common::compactions::run_in_parts),
    ("engine/parts-installed-out-of-order", 20, common::compactions::run_in_parts),
    ("engine/continuing-input-not-trimmed", 20, common::compactions::run_in_parts),
    ("engine/flush-installed-in-part", 20, common::compactions::run_in_parts),
    ("engine/writers-not-throttled", 1, |seed| common::sustained::run(seed).map(|_| 0)),
    ("engine/pacing-never-gives-way", 1, common::paced::run),
    ("disk/reserve-spent-on-growth", 20, common::full_disk::run),
    ("disk/reserve-not-held", 20, common::full_disk::run),
    ("engine/write-back-error-ignored", 50, common::failed_flush::run),
    ("engine/inserted-before-keyspace-change", 50, common::writers::run),
    ("engine/inserted-in-sealed-memtable", 50, common::writers::run),
    ("engine/sealed-memtable-shows-later-rows", 50, common::writers::run),
    ("engine/next-memtable-not-started", 50, common::writers::run),
    ("engine/dead-ranges-outlive-ingestion", 1, common::ingestion::run),
    ("engine/copied-table-not-synced", 1, common::no_links::run),
    ("engine/block-verified-only-once", 50, |seed| {
        common::bit_rot::run(seed, ".table").map(u64::from)
    }),
];

/// The canary switch is process-wide, so this binary has a single test.
#[test]
fn every_canary_is_caught_within_its_budget() {
    let mut missed = Vec::new();
    for &(name, budget, simulation) in CANARIES {
        canary::switch_on(name);
        let found =
            (1..=budget).find_map(|seed| match std::panic::catch_unwind(|| simulation(seed)) {
                Ok(Ok(_)) => None,
                Ok(Err(reason)) => Some((seed, reason)),
                Err(_) => Some((seed, "a panic".into())),
            });
        canary::switch_off();
        match found {
            Some((seed, reason)) => println!("canary {name}: caught at seed {seed}: {reason}"),
            None => missed.push((name, budget)),
        }
    }

    assert!(missed.is_empty(), "not caught (name, budget): {missed:?}");
}
