//! Subcommands of the real binary: their output, exit codes and advice.

mod admin;
mod bench;
mod export;
mod fuzz;
mod import;
mod output;
mod spread_data;

use crate::transcript;

#[test]
fn mistakes_are_refused_with_a_reason() {
    transcript::run("cli", "refusals");
}

#[test]
#[ignore = "slow"]
fn a_node_without_peers_keeps_its_keys_after_losing_a_small_file() {
    transcript::run("cli", "lost_files");
}

#[test]
#[ignore = "slow"]
fn the_intact_keys_of_a_store_with_a_damaged_table_are_exported() {
    transcript::run("cli", "damaged_tables");
}
