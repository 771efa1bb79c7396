//! Subcommands of the real binary: their output, exit codes and advice.

mod bench;
mod error_advice;
mod export;
mod fuzz;
mod output;
mod repair;
