//! Subcommands of the real binary: their output, exit codes and advice.

mod bench;
mod error_advice;
mod export;
mod fuzz;
mod import;
mod output;
mod repair;
mod spread_data;

use crate::transcript;

#[test]
fn mistakes_are_refused_with_a_reason() {
    transcript::run("cli", "refusals");
}
