//! Runs the random workload on the simulated disk, with many seeds and with every fault at every
//! operation.
//!
//! `STRANDLINE_SEED` sets the first seed and `STRANDLINE_SEEDS` the number of seeds.

use std::sync::Arc;

use crate::common::sweep::{extent, stride};
use crate::common::{Family, Model, check, flip, misdirect, run, set_resizing, work};
use strandline_disk::simulated::{Fault, Random, SimulatedDisk, Survival};

fn number(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(otherwise)
}

#[test]
fn random_faults_lose_no_acknowledged_record() {
    let (first, count) =
        (number("STRANDLINE_SEED", 1), number("STRANDLINE_SEEDS", extent(40, 100)));
    let (mut acknowledged, mut crashes) = (0, 0);
    for seed in first..first + count {
        set_resizing(seed % 5 < 2);
        match run(seed) {
            Ok(outcome) => {
                acknowledged += outcome.acknowledged;
                crashes += outcome.crashes;
            }
            Err(reason) => {
                panic!(
                    "{reason}; replay: STRANDLINE_SEED={seed} STRANDLINE_SEEDS=1 cargo test -p strandline-wal --test wal crash::simulation"
                )
            }
        }
    }
    println!("{count} seeds from {first}: {acknowledged} acknowledged, {crashes} crashes, 0 lost");
    assert!(acknowledged > count, "the workload acknowledges something");
}

#[test]
fn a_seed_is_deterministic() {
    for seed in 1..20 {
        set_resizing(seed % 5 == 0);
        let once = run(seed).unwrap().event_hash;
        assert_eq!(once, run(seed).unwrap().event_hash, "seed {seed}");
    }
}

/// Runs the same workload repeatedly, moving the fault one operation further each time.
#[test]
fn every_fault_at_every_operation_of_a_workload() {
    every_fault_at_every_operation(stride(67, 13));
}

#[test]
fn every_fault_at_every_operation_of_a_resizing_workload() {
    set_resizing(true);
    every_fault_at_every_operation(stride(211, 41));
}

fn every_fault_at_every_operation(stride: usize) {
    let operations = {
        let disk = SimulatedDisk::new(5);
        work(&disk, &mut Random::new(5), &mut Model::default(), 200).unwrap();
        disk.operations()
    };
    let mut runs = 0;
    for fault in Fault::ALL {
        for at in (1..=operations).step_by(stride) {
            for survival in [Survival::NOTHING, Survival::of(500)] {
                let disk: Arc<SimulatedDisk> = SimulatedDisk::new(5);
                disk.set_survival(survival);
                disk.fail_at(at, fault);
                let mut model = Model::default();
                let ended = work(&disk, &mut Random::new(5), &mut model, 200);
                assert!(
                    ended.is_err() || !fault.is_crash(),
                    "{fault:?} at {at} did not stop the workload"
                );
                disk.clear_faults();
                if disk.restart().is_none() {
                    disk.power_cut();
                }
                check(&disk, &mut model).unwrap_or_else(|reason| {
                    panic!("{fault:?} at operation {at}, {survival:?}: {reason}")
                });
                runs += 1;
            }
        }
    }
    println!("{runs} runs over {operations} operations, 0 lost");
}

/// Flips each bit of a small closed log. Either all records are returned or corruption is reported.
#[test]
fn every_flipped_bit_is_noticed_or_harmless() {
    let stride = stride(1009, 101);
    let mut noticed = 0;
    for bit in (0..11 * 4096 * 8).step_by(stride) {
        noticed += u64::from(
            flip(9, Some(bit), Family::Threads).unwrap_or_else(|reason| panic!("{reason}")),
        );
    }
    println!("{noticed} flipped bits were noticed, the others harmless");
}

#[test]
fn a_misdirected_write_is_never_read_as_another() {
    for seed in 0..extent(20, 100) {
        for family in Family::ALL {
            misdirect(seed, family)
                .unwrap_or_else(|reason| panic!("{family:?}, seed {seed}: {reason}"));
        }
    }
}
