//! Sharded clusters and named databases, with real processes.

mod databases;
mod growth;
mod lanes;
mod moves;
mod protocol;
mod proxy;

use crate::transcript;

#[test]
#[ignore = "slow"]
fn nodes_form_and_change_a_cluster() {
    transcript::run("sharding", "forming");
}

#[test]
#[ignore = "slow"]
fn a_node_needs_credentials_to_join() {
    transcript::run("sharding", "credentials");
}

#[test]
#[ignore = "slow"]
fn named_databases_are_independent() {
    transcript::run("sharding", "databases");
}

#[test]
#[ignore = "slow"]
fn the_command_line_spreads_and_gathers_a_prefix() {
    transcript::run("sharding", "prefixes");
}
