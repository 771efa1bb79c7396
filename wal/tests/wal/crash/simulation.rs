//! Runs the random workload on the simulated disk, with many seeds and with every fault at every
//! operation, and runs the other seeded scenarios.
//!
//! `STRANDLINE_SEED` sets the first seed and `STRANDLINE_SEEDS` the number of seeds.
//!
//! The checks are in `common`: the workload compares the log with a model of its contents after
//! each crash, and the scenarios panic at a silent loss. `Workload::new` takes the seed, the kind
//! of disk (`None` lets the seed choose), and whether segments grow and shrink.
//!
//! `Survival::of(500)` lets about half of the unsynced changes reach the disk.

use crate::common::model::Family;
use crate::common::workload::Workload;
use crate::common::*;

fn number(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(otherwise)
}

#[test]
fn random_faults_lose_no_acknowledged_record() {
    let first = number("STRANDLINE_SEED", 1);
    let count = number("STRANDLINE_SEEDS", extent(40, 100));
    let command = "cargo test -p strandline-wal --test wal crash::simulation";
    let mut commits = 0;
    let mut crashes = 0;

    for seed in first..first + count {
        let _case = Case(format!("STRANDLINE_SEED={seed} STRANDLINE_SEEDS=1 {command}"));
        let workload = Workload::new(seed, None, seed % 5 < 2).run();
        commits += workload.commits;
        crashes += workload.crashes;
    }
    println!("{count} seeds from {first}: {commits} commits, {crashes} crashes, 0 lost");
    assert!(commits > count, "the workload acknowledges something");
}

#[test]
fn a_seed_is_deterministic() {
    for seed in 1..20 {
        let hash = || Workload::new(seed, None, seed % 5 == 0).run().disk.event_hash();
        assert_eq!(hash(), hash(), "seed {seed}");
    }
}

/// Runs the same workload repeatedly, moving the fault one operation further each time.
#[test]
fn every_fault_at_every_operation_of_a_workload() {
    every_fault_at_every_operation(false, false, stride(67, 13));
}

#[test]
fn every_fault_at_every_operation_of_a_resizing_workload() {
    every_fault_at_every_operation(true, false, stride(211, 41));
}

#[test]
fn every_fault_at_every_operation_of_a_workload_with_reserved_segments() {
    every_fault_at_every_operation(true, true, stride(211, 41));
}

fn every_fault_at_every_operation(is_resizing: bool, reserves_zeros: bool, step: usize) {
    for survival in [Survival::NOTHING, Survival::of(500)] {
        let _case = Case(format!("{survival:?}"));
        at_every_operation(&Fault::ALL, step, |injection| {
            let mut workload = Workload::new(5, Some(Family::Threads), is_resizing);
            let disk = workload.disk.clone();
            disk.set_survival(survival);
            disk.set_reserves_zeros(reserves_zeros);

            let ended = injection.run(&disk, || workload.work(240));
            if injection.was_reached() {
                assert!(ended.is_err() || !injection.fault.is_crash(), "the workload went on");
            } else {
                ended.unwrap();
            }

            workload.model.crash(Fault::PowerCut);
            workload.model.check();
        });
    }
}

/// Flips each bit of a small closed log. Either all records are returned or corruption is reported.
#[test]
fn every_flipped_bit_is_noticed_or_harmless() {
    let noticed = (0..11 * BLOCK * 8).step_by(stride(1009, 101)).filter(|bit| {
        let _case = Case(format!("bit {bit}"));
        scenarios::flipped_bit(9, Some(*bit), Family::Threads)
    });
    println!("{} flipped bits were noticed, the others harmless", noticed.count());
}

#[test]
fn a_misdirected_write_is_never_read_as_another() {
    for seed in 0..extent(20, 100) {
        for family in Family::ALL {
            let _case = Case(format!("{family:?}, seed {seed}"));
            scenarios::misdirected_write(seed, family);
        }
    }
}

/// Regression test, also reproduced on a slowed real disk: the next process recovered without these
/// writes, reused their offsets, and lost its own records when they completed.
#[test]
fn writes_of_a_killed_process_complete_before_the_next_one_starts() {
    for seed in 0..300 {
        let _case = Case(format!("seed {seed}"));
        scenarios::orphaned_writes(seed);
    }
}
