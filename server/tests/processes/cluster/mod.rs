//! Clusters of real processes on loopback, including leader failures under load.

mod backups;
mod corruption;
mod fencing;
mod formation;
mod joining;
mod missing_directory;
mod modes;
mod peer_tls;
mod readiness;
mod recovery;
mod removal;
mod sentinel;

use crate::transcript;

#[test]
#[ignore = "slow"]
fn backups_cover_every_group() {
    transcript::run("cluster", "backups");
}

#[test]
#[ignore = "slow"]
fn a_passing_error_of_all_disks_needs_no_operator() {
    transcript::run("cluster", "disk_errors");
}

#[test]
#[ignore = "slow"]
fn lost_disks_are_recovered() {
    transcript::run("cluster", "recovery");
}

#[test]
#[ignore = "slow"]
fn either_of_two_histories_can_be_kept() {
    transcript::run("cluster", "histories");
}

#[test]
#[ignore = "slow"]
fn the_leader_is_changed() {
    transcript::run("cluster", "leadership");
}
