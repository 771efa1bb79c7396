//! `REPLICAOF` replication between real processes.

mod full_sync;
mod link_faults;
mod roles;

use crate::transcript;

#[test]
#[ignore = "slow"]
fn no_history_is_lost_without_discard() {
    transcript::run("replicaof", "histories");
}

#[test]
fn commands_and_settings_control_replication() {
    transcript::run("replicaof", "commands");
}

#[test]
#[ignore = "slow"]
fn no_order_of_restarts_loses_a_key() {
    transcript::run("replicaof", "restarts");
}
