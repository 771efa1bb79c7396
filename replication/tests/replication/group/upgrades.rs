//! Raising the cluster version.
//!
//! A raise first makes the new version *required*, which locks old programs out. It becomes
//! *active* once all nodes have saved that. `Site::rolled(seed)` starts three nodes with the new
//! program and the old cluster version. `restart` returns false if the program refuses the
//! directory.

use strandline_replication::cluster::{ClusterVersion, Formats};

use crate::common::upgrades::{self, NEW, OLD, Site};

#[test]
fn the_version_is_raised_only_if_every_node_runs_the_new_program() {
    upgrades::raise_beside_an_old_or_silent_node(1);
}

#[test]
fn a_node_that_is_rolled_back_during_a_raise_stops_and_delays_the_new_formats() {
    let mut site = Site::rolled(1);
    // No time passes before the raise, so node 1 still believes that node 3 has the new program.
    assert!(site.restart(3, OLD));
    assert_eq!(site.raise(), Ok(Formats { required: NEW, active: OLD }));
    // Node 3 has stopped on learning of the requirement.
    assert_eq!(site.formats(3), None);
    assert!(!site.restart(2, OLD));

    assert!((1..=3).all(|id| site.restart(id, NEW)));
    site.run(3);
    assert!((1..=3).all(|id| site.formats(id) == Some(Formats::of(NEW))));
}

#[test]
fn no_old_program_runs_once_a_version_is_active() {
    for seed in 1..=100 {
        println!("seed {seed}");
        upgrades::raise_under_faults(seed);
    }
}

#[test]
fn a_majority_adopts_the_baseline_by_itself_and_leaves_later_versions_to_the_operator() {
    let later = ClusterVersion(NEW.0 + 1);
    for seed in 1..=10 {
        println!("seed {seed}");
        let mut site = Site::rolled(seed);
        for id in 1..=3 {
            site.crash(id);
        }
        site.baseline = NEW;

        assert!(site.restart(1, later));
        site.run(3);
        assert_eq!(site.formats(1), Some(Formats::of(OLD)));

        assert!(site.restart(2, later));
        site.run(3);
        assert!((1..=2).all(|id| site.formats(id) == Some(Formats::of(NEW))));

        assert!(site.restart(3, later));
        site.run(3);
        assert!((1..=3).all(|id| site.formats(id) == Some(Formats::of(NEW))));
        assert!(!site.restart(3, OLD));

        assert!(site.restart(3, later));
        site.run(1);
        assert_eq!(site.raise(), Ok(Formats::of(later)));
    }
}
