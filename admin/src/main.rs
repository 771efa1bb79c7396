//! The program `store-admin`, which needs only the library.

use std::process::ExitCode;

use clap::{Parser, Subcommand};
#[cfg(feature = "replicated")]
use store_admin::backup;
use store_admin::{DataCommand, Library, lacks_feature};
use strandline_cli_common::error::{self, Error, Result};
use strandline_disk::STORE_ADMIN;

/// Show, copy, verify and repair a Strandline store, and restore its backups.
///
/// The exit code is 0 for success, 1 for a bad result such as corruption or a missing key, 2 for
/// wrong usage or input, and 3 if the subcommand could not run.
#[derive(Parser)]
#[command(version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    #[command(flatten)]
    Data(DataCommand),
    #[command(flatten)]
    Files(store_admin::Command),
    /// List or verify the backups in a target.
    #[cfg(feature = "replicated")]
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Restore a backup into an empty directory.
    #[cfg(feature = "replicated")]
    Restore(backup::RestoreArgs),
    /// List, verify or restore backups. This build lacks the feature that they need.
    #[cfg(not(feature = "replicated"))]
    #[command(alias = "restore")]
    Backup {
        #[arg(hide = true, allow_hyphen_values = true)]
        _arguments: Vec<std::ffi::OsString>,
    },
}

#[cfg(feature = "replicated")]
#[derive(Subcommand)]
enum BackupCommand {
    /// List the backups and the range of the archived log.
    List(backup::TargetArgs),
    /// Read every object and check its checksum.
    Verify(backup::TargetArgs),
}

impl Command {
    /// Runs the subcommand, and returns its name and its outcome.
    fn run(&self) -> (&'static str, Result<bool>) {
        match self {
            Command::Data(command) => (command.name(), command.run()),
            Command::Files(command) => (command.name(), command.run(&Library)),
            #[cfg(feature = "replicated")]
            Command::Backup(BackupCommand::List(args)) => ("backup list", backup::list(args)),
            #[cfg(feature = "replicated")]
            Command::Backup(BackupCommand::Verify(args)) => ("backup verify", backup::verify(args)),
            #[cfg(feature = "replicated")]
            Command::Restore(args) => ("restore", backup::restore(args)),
            #[cfg(not(feature = "replicated"))]
            Command::Backup { .. } => {
                let refusal = lacks_feature("this".as_ref(), "works on backups", "replicated");
                ("backup", Err(refusal))
            }
        }
    }
}

fn main() -> ExitCode {
    let (name, outcome) = Arguments::parse().command.run();
    let outcome = outcome.map_err(|error| match error {
        Error::Store(strandline_engine::Error::NeedsZstd { path }) => {
            lacks_feature(&path, "is not corrupt, but has the format of a build with zstd", "zstd")
        }
        error => error,
    });
    error::exit_as(STORE_ADMIN, name, outcome)
}
