//! `strandline backup` and `strandline restore`.
//!
//! Only `backup create` talks to a server. The other subcommands work on the target alone.

mod create;
mod dump;
mod inspect;
mod restore;
mod salvage;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use strandline_cli_common::error::{self, EXIT_BAD, EXIT_CANNOT, EXIT_USAGE, Error, Result};
use strandline_cli_common::{interrupt, progress_bar};
use strandline_node::backup::{self, Archive, Point, Progress, Target};
use strandline_server::backup::restore::{Kept, Outcome, run_keeping};

use dump::dump;
pub(crate) use restore::RestoreArgs;
pub(crate) use salvage::export;

/// How often a progress bar is updated.
const TICK: Duration = Duration::from_millis(50);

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
    Prune(inspect::PruneArgs),
}

/// The arguments that select a backup target.
#[derive(Debug, Args)]
pub(crate) struct TargetArgs {
    /// A directory, or s3://BUCKET/PREFIX with the usual AWS_ environment variables.
    url: String,
    /// The file with the key of encrypted backups.
    #[arg(long, value_name = "FILE")]
    backup_key_file: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl TargetArgs {
    fn open(&self) -> backup::Result<Target> {
        open_target(&self.url, self.backup_key_file.as_deref())
    }

    fn open_store(&self) -> Result<Vec<Archive>> {
        open_store(&self.url, self.backup_key_file.as_deref(), self.json)
    }
}

/// Opens a target whose backups are encrypted with the key in `key_file`, if there is one.
fn open_target(url: &str, key_file: Option<&Path>) -> backup::Result<Target> {
    Ok(Target::open(url)?.with_key(key_file.map(backup::read_key).transpose()?))
}

/// Returns the archives of the only store in a target. Fails if none of them has a manifest.
fn open_store(url: &str, key_file: Option<&Path>, is_quiet: bool) -> Result<Vec<Archive>> {
    let (archives, has_backup) = with_progress("listing", is_quiet, |_| {
        let archives = open_target(url, key_file)?.only_store()?;
        let newest = archives.iter().map(|archive| archive.newest_of_group(archive.group()));
        let has_backup = newest.collect::<backup::Result<Vec<_>>>()?.iter().any(Option::is_some);
        Ok((archives, has_backup))
    })?;
    if !has_backup {
        let reason = format!("{} holds no complete backup", archives[0].store_url());
        return Err(Error::Backup { reason, exit_code: EXIT_BAD });
    }
    Ok(archives)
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
    with_progress("restoring", is_quiet, restore)?.map_err(|error| match error {
        // The latest state must always be restorable, but any other point is the caller's choice.
        backup::Error::NoBackup(reason) => {
            let exit_code = if *point == Point::Latest { EXIT_BAD } else { EXIT_USAGE };
            Error::Backup { reason, exit_code }
        }
        error => backup_failed(error),
    })
}

/// Refuses a destination among the files of a store or of an archive. Their owner would take the
/// new files for its own, and could delete them or fail on them.
fn refuse_nested(destination: &Path) -> Result<()> {
    let has = |dir: &Path, names: [&str; 2]| names.iter().all(|name| dir.join(name).is_dir());
    let is_owned = |dir: &&Path| {
        let entries = || std::fs::read_dir(dir).into_iter().flatten().flatten();
        has(dir, ["backups", "heads"])
            || dir.ends_with("groups") && entries().any(|one| has(&one.path(), ["log", "state"]))
    };

    let path = std::path::absolute(destination).unwrap_or_else(|_| destination.into());
    let existing = path.ancestors().find_map(|dir| dir.canonicalize().ok()).unwrap_or_default();
    let Some(owner) = existing.ancestors().find(is_owned) else { return Ok(()) };
    let reason = format!(
        "{} is inside {}, which holds the files of a store or of its backups; choose a directory \
         outside it",
        destination.display(),
        owner.display()
    );
    Err(Error::Usage { reason })
}

/// Runs a subcommand. Exits with 1 if it finds a corrupt or missing object, or no complete backup.
pub(crate) fn run(command: &Command) -> ExitCode {
    match command {
        Command::Create(args) => error::exit("backup create", create::run(args)),
        Command::List(args) => error::exit("backup list", inspect::list(args)),
        Command::Verify(args) => error::exit("backup verify", inspect::verify(args)),
        Command::Drill(args) => error::exit("backup drill", restore::drill(args)),
        Command::Prune(args) => error::exit("backup prune", inspect::prune(args)),
    }
}

/// Runs `strandline restore`.
pub(crate) fn restore(args: &RestoreArgs) -> ExitCode {
    error::exit("restore", restore::run(args))
}

/// Runs an operation on another thread, shows its progress, and cancels it on a signal.
fn with_progress<T: Send>(
    activity: &'static str,
    is_json: bool,
    operation: impl FnOnce(&Progress) -> backup::Result<T> + Send,
) -> Result<T> {
    interrupt::watch()?;
    let progress = Progress::default();
    let bar = progress_bar(is_json).with_message(activity);
    let result = std::thread::scope(|scope| {
        let thread = scope.spawn(|| operation(&progress));
        while !thread.is_finished() {
            if interrupt::check().is_err() {
                progress.cancel();
            }
            let (done, total) = progress.get();
            bar.set_length(total.max(1));
            bar.set_position(done);
            std::thread::sleep(TICK);
        }
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    });
    bar.finish_and_clear();
    result.map_err(backup_failed)
}

/// Chooses the exit code for a failed operation on a backup.
fn backup_failed(error: backup::Error) -> Error {
    let exit_code = match &error {
        backup::Error::InvalidInput(_) => EXIT_USAGE,
        error if error.is_damage() => EXIT_BAD,
        _ => EXIT_CANNOT,
    };
    Error::Backup { reason: error.to_string(), exit_code }
}
