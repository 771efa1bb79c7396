//! The subcommands that work on a backup target alone. The server's binary shares them, except for
//! `restore`, which has to replay the commands of the program that wrote the backups.

mod inspect;
mod restore;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use strandline_cli_common::error::{EXIT_BAD, EXIT_CANNOT, EXIT_USAGE, Error, Result};
use strandline_cli_common::{interrupt, progress_bar};
use strandline_node::backup::{self, Archive, Point, Progress, Target};

pub use inspect::{counted, list, verify};
pub use restore::{RestoreArgs, restore};

/// How often a progress bar is updated.
pub const TICK: Duration = Duration::from_millis(50);

/// The arguments that select a backup target.
#[derive(Debug, Args)]
pub struct TargetArgs {
    /// A directory, or s3://BUCKET/PREFIX with the usual AWS_ environment variables.
    url: String,
    /// The file with the key of encrypted backups.
    #[arg(long, value_name = "FILE")]
    pub backup_key_file: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

impl TargetArgs {
    fn open(&self) -> backup::Result<Target> {
        open_target(&self.url, self.backup_key_file.as_deref())
    }

    /// Calls [`open_store`] with these arguments.
    pub fn open_store(&self) -> Result<Vec<Archive>> {
        open_store(&self.url, self.backup_key_file.as_deref(), self.json)
    }
}

/// Opens a target whose backups are encrypted with the key in `key_file`, if there is one.
fn open_target(url: &str, key_file: Option<&Path>) -> backup::Result<Target> {
    Ok(Target::open(url)?.with_key(key_file.map(backup::read_key).transpose()?))
}

/// Returns the archives of the only store in a target. Fails if none of them has a manifest.
pub fn open_store(url: &str, key_file: Option<&Path>, is_quiet: bool) -> Result<Vec<Archive>> {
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

/// Runs an operation on another thread, shows its progress, and cancels it on a signal.
pub fn with_progress<T: Send>(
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
pub fn backup_failed(error: backup::Error) -> Error {
    let exit_code = match &error {
        backup::Error::InvalidInput(_) => EXIT_USAGE,
        error if error.is_damage() => EXIT_BAD,
        _ => EXIT_CANNOT,
    };
    let reason = match error {
        backup::Error::WrongKey { url, reason } => format!(
            "cannot use {url}: {reason}; pass the key file with which these backups were taken as \
             --backup-key-file, or leave that option out if they were taken without one"
        ),
        error => error.to_string(),
    };
    Error::Backup { reason, exit_code }
}

/// Like [`backup_failed`], for a restore to `point`.
pub fn restore_failed(error: backup::Error, point: &Point) -> Error {
    match error {
        // The latest state must always be restorable, but any other point is the caller's choice.
        backup::Error::NoBackup(reason) => {
            let exit_code = if *point == Point::Latest { EXIT_BAD } else { EXIT_USAGE };
            Error::Backup { reason, exit_code }
        }
        error => backup_failed(error),
    }
}
