//! `strandline backup` and `strandline restore`.
//!
//! Only `backup create` talks to a server. The other subcommands work on the target alone.

mod create;
mod dump;
mod prune;
mod restore;
mod salvage;

use std::path::Path;
use std::process::ExitCode;

use clap::Subcommand;
use store_admin::backup::{
    TICK, TargetArgs, backup_failed, list, open_store, restore_failed, verify, with_progress,
};
use store_admin::refuse_nested;
use strandline_cli_common::error::{self, Result};
use strandline_node::backup::{Archive, Point, Progress};
use strandline_server::backup::restore::{Kept, Outcome, run_keeping};

use dump::dump;
pub(crate) use restore::RestoreArgs;
pub(crate) use salvage::export;

/// The subcommands of `strandline backup`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Take a backup of a running server or cluster now.
    Create(create::CreateArgs),
    /// List the backups and the range of the archived log.
    List(TargetArgs),
    /// Read every object and check its checksum.
    Verify(TargetArgs),
    /// Restore into a temporary directory and compare the digest.
    Drill(restore::DrillArgs),
    /// Delete old backups and the objects that only they need.
    Prune(prune::PruneArgs),
}

/// Restores the `archives` of one store into `dir`, and shows the progress.
fn restore_store(
    kept: Kept,
    archives: &[Archive],
    dir: &Path,
    point: &Point,
    is_quiet: bool,
) -> Result<Outcome> {
    let restore = |progress: &Progress| Ok(run_keeping(kept, archives, dir, point, progress));
    with_progress("restoring", is_quiet, restore)?.map_err(|error| restore_failed(error, point))
}

/// Runs a subcommand. Exits with 1 if it finds a corrupt or missing object, or no complete backup.
pub(crate) fn run(command: &Command) -> ExitCode {
    match command {
        Command::Create(args) => error::exit("backup create", create::run(args)),
        Command::List(args) => error::exit("backup list", list(args)),
        Command::Verify(args) => error::exit("backup verify", verify(args)),
        Command::Drill(args) => error::exit("backup drill", restore::drill(args)),
        Command::Prune(args) => error::exit("backup prune", prune::prune(args)),
    }
}

/// Runs `strandline restore`.
pub(crate) fn restore(args: &RestoreArgs) -> ExitCode {
    error::exit("restore", restore::run(args))
}
