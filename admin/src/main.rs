//! The program `store-admin`, which needs only the library.

use std::process::ExitCode;

use clap::Parser;
use store_admin::{Command, Library, lacks_feature};
use strandline_cli_common::error::{self, Error};
use strandline_disk::STORE_ADMIN;

/// Check a disk, and inspect, verify and repair the files of a closed Strandline store.
///
/// The exit code is 0 for success, 1 if corruption remains, 2 for wrong usage, and 3 if the
/// subcommand could not run.
#[derive(Parser)]
#[command(version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

fn main() -> ExitCode {
    let command = Arguments::parse().command;
    let outcome = command.run(&Library).map_err(|error| match error {
        Error::Store(strandline_engine::Error::NeedsZstd { path }) => {
            lacks_feature(&path, "is not corrupt, but compressed with zstd", "zstd")
        }
        error => error,
    });
    error::exit_as(STORE_ADMIN, command.name(), outcome)
}
