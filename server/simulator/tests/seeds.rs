//! A few seeds that keep the simulator itself working. `.ci/run` runs many more.
#![allow(clippy::unwrap_used)]

use strandline_simulation::world::stats::Stats;
use strandline_simulation::world::swarm::Swarm;
use strandline_simulator::profiles;
use strandline_simulator::runner;

/// Runs each seed twice and returns the summed counters.
fn run(profile: &str, seeds: std::ops::Range<u64>) -> Stats {
    let mut stats = Stats::default();
    for seed in seeds {
        let swarm = Swarm::generate(seed, profiles::named(profile).unwrap());
        let ended = runner::run_twice(&swarm);
        if let Some(violation) = ended.violation {
            panic!("seed {seed} of profile {profile}: {violation}");
        }
        stats.add(&ended.stats);
    }
    stats
}

#[test]
#[cfg_attr(
    debug_assertions,
    ignore = "takes minutes in a debug build; `.ci/run full` runs it in a release build"
)]
fn clusters_without_faults_serve_and_agree() {
    let stats = run("calm", 1..2);
    assert!(stats.acknowledged > 0 && stats.reads > 0, "{stats:?}");
    // The only power cut is the one at the end.
    assert_eq!((stats.kills, stats.stops, stats.partitions), (0, 0, 0));
    assert_eq!(stats.executed, stats.acknowledged, "nothing is refused once executed");
}

#[test]
fn clusters_with_faults_keep_their_promises() {
    let stats = run("default", 1..8);
    assert!(stats.power_cuts > 0 && stats.kills > 0 && stats.acknowledged > 0);
    assert!(stats.forwards > 0 && stats.delayed_applies > 0, "{stats:?}");

    // Only some seeds leave a key to active expiry, and any change to the simulator moves them.
    assert!((8..100).any(|seed| run("default", seed..seed + 1).sweeps > 0), "no seed sweeps");

    run("reads", 1..3);
    run("snapshots", 1..3);
}

#[test]
fn slots_move_between_groups_without_loss() {
    let stats = run("sharded", 1..4);
    assert!(stats.slot_moves > 0 && stats.slot_moves_cancelled > 0 && stats.kills > 0, "{stats:?}");
    assert!(stats.scripts > 0 && stats.transactions > 0 && stats.news > 0, "{stats:?}");
    assert!(stats.replayed > 0, "{stats:?}");
}

#[test]
fn prefixes_are_spread_and_gathered_without_loss() {
    let stats = run("spread", 1..4);
    assert!(stats.blocks_released > 0 && stats.blocks_joined > 0 && stats.kills > 0, "{stats:?}");
    assert!(stats.slot_moves > 0 && stats.renames > 0 && stats.scans > 0, "{stats:?}");

    // A prefix must lose its last key while it is gathered, which takes some luck.
    assert!((4..30).any(|seed| run("spread", seed..seed + 1).blocks_reused > 0), "no reuse");
}

#[test]
fn the_librarys_transfers_keep_their_total_while_leaders_are_killed() {
    let stats = run("library", 1..4);
    assert!(stats.kills > 0 && stats.acknowledged > 0 && stats.refused > 0, "{stats:?}");
    assert!(stats.retries > 0 && stats.unknown > 0 && stats.executed > 0, "{stats:?}");
}

#[test]
fn the_librarys_windows_fill_and_are_proposed_again() {
    let stats = run("window", 1..5);
    assert!(stats.full_windows > 0 && stats.retried_windows > 0 && stats.kills > 0, "{stats:?}");
}

#[test]
fn nodes_end_in_one_cluster_despite_an_operators_mistakes() {
    let stats = run("forming", 1..13);
    assert!(stats.clusters_founded > stats.seeds && stats.fenced > 0, "{stats:?}");
}

#[test]
fn a_follower_with_a_full_log_does_its_part_and_catches_up() {
    let stats = run("full-log", 1..4);
    assert!(stats.full_disks > 0 && stats.acknowledged > 0, "{stats:?}");
}

#[test]
fn one_slow_disk_does_not_set_the_pace_of_its_group() {
    let stats = run("limping", 1..7);
    assert!(stats.fault_transfers > 0 && stats.acknowledged > 0, "{stats:?}");
}

#[test]
fn a_rollback_is_reported_or_does_no_harm() {
    let stats = run("rollback", 1..13);
    assert!(stats.rollbacks > 0 && stats.fenced > 0 && stats.reads > 0, "{stats:?}");
}

#[test]
fn a_run_is_determined_by_its_seed() {
    let hash = |seed| {
        let swarm = Swarm::generate(seed, profiles::named("votes").unwrap());
        runner::run(&swarm, false).hash
    };
    assert_eq!(hash(3), hash(3));
    assert_ne!(hash(3), hash(4));
}
