//! Runs the whole store on the simulated disk, with many seeds and with every fault at every
//! operation.
//!
//! `STRANDLINE_SEED` is the first seed and `STRANDLINE_SEEDS` is the number of seeds. A failure
//! prints its seed.

use crate::common::{Model, bit_rot, check, full_disk, work};
use strandline_disk::simulated::{Fault, Random, SimulatedDisk, Survival};

fn is_exhaustive() -> bool {
    number("STRANDLINE_EXHAUSTIVE", 0) == 1
}
fn number(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(otherwise)
}

#[test]
fn concurrent_compactions_keep_the_data_and_the_garbage_totals() {
    let first = number("STRANDLINE_SEED", 1);
    for seed in first..first + number("STRANDLINE_SEEDS", 100).div_ceil(5) {
        let compactions = crate::common::compactions::run(seed);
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

/// Runs the same workload with the fault at each operation in turn. `STRANDLINE_STRIDE` sets the
/// step between the operations that are tried, and `STRANDLINE_EXHAUSTIVE=1` lowers its default.
#[test]
fn every_fault_at_every_operation_of_a_workload() {
    let operations = {
        let disk = SimulatedDisk::new(5);
        work(&disk, &mut Random::new(5), &mut Model::new(), 200).unwrap();
        disk.operations()
    };
    let full_stride = if cfg!(debug_assertions) { 23 } else { 1 };
    let stride = number("STRANDLINE_STRIDE", if is_exhaustive() { full_stride } else { 101 });
    let mut runs = 0;
    for fault in Fault::ALL {
        for at in (1..=operations).step_by(usize::try_from(stride).unwrap()) {
            let disk = SimulatedDisk::new(5);
            disk.set_survival(if at % 2 == 0 { Survival::NOTHING } else { Survival::of(500) });
            disk.fail_at(at, fault);
            let mut model = Model::new();
            // The workload may or may not survive the fault. Only the recovered state matters.
            let _ = work(&disk, &mut Random::new(5), &mut model, 200);
            disk.clear_faults();
            disk.set_full(false);
            if disk.restart().is_none() {
                disk.power_cut();
            }
            check(&disk, &mut model)
                .unwrap_or_else(|reason| panic!("{fault:?} at operation {at}: {reason}"));
            runs += 1;
        }
    }
    println!("{runs} runs over {operations} operations, 0 lost");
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
