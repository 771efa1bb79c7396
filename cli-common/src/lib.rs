//! The shared parts of Strandline's commands: errors and exit codes, output, signals and reports.
//!
//! It depends on the embedded library but not on the server, so that the benchmark, the crash
//! fuzzer and `store-admin` build quickly and without a C compiler.

pub mod error;
mod exit_codes;
pub mod interrupt;
pub mod output;
pub mod process;
pub mod report;

use std::path::{Path, PathBuf};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
pub use strandline_disk::text::quoted;
use strandline_disk::{STORE_ADMIN, admin_program};
use tempfile::TempDir;

use error::{Error, Result};

/// Creates a private temporary directory in `parent`, or in the system's temporary directory.
///
/// Its name contains `purpose`, which identifies a directory left behind by SIGKILL.
pub fn temp_dir(parent: Option<&Path>, purpose: &str) -> Result<TempDir> {
    let parent = parent.map_or_else(std::env::temp_dir, Path::to_path_buf);
    builder_with_mode(0o700)
        .prefix(&format!("strandline-{purpose}-"))
        .tempdir_in(&parent)
        .map_err(Error::path("create a directory in", &parent))
}

/// Prepares a temporary file or directory. On Windows, it inherits the access list of its parent.
#[cfg_attr(windows, expect(unused_mut, unused_variables))]
fn builder_with_mode<'a>(mode: u32) -> tempfile::Builder<'a, 'a> {
    let mut builder = tempfile::Builder::new();
    #[cfg(unix)]
    builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(mode));
    builder
}

/// Returns the free bytes in `dir`, or `None` if its file system reports no size, like LazyFS.
pub fn free_space(dir: &Path) -> Result<Option<u64>> {
    let found = strandline_disk::platform::volume(dir);
    let found = found.map_err(Error::path("find the free space of", dir))?;
    Ok((found.total > 0).then_some(found.available))
}

/// Refuses to start work that needs `bytes` in `dir` if its file system is known to have less.
pub fn require_free_space(dir: &Path, bytes: u64) -> Result<()> {
    let Some(free) = free_space(dir)?.filter(|free| *free < bytes) else { return Ok(()) };

    let dir = dir.display();
    let free = free >> 20;
    let needed = bytes.div_ceil(1 << 20);
    let reason = format!(
        "{dir} has {free} MiB free, but this run needs {needed} MiB; free some space or choose \
         another directory"
    );
    Err(Error::Refused { reason })
}

/// Returns a progress bar on standard error. It is hidden with `--json` or without a terminal.
pub fn progress_bar(json: bool) -> ProgressBar {
    let bar = ProgressBar::new(1);
    if json {
        bar.set_draw_target(ProgressDrawTarget::hidden());
    }
    if let Ok(style) = ProgressStyle::with_template("[{elapsed_precise}] {bar:40} {msg}") {
        bar.set_style(style);
    }
    bar
}

/// Returns the path of this executable. If an upgrade has replaced the file, it is still reachable
/// through `/proc`.
pub fn program() -> Result<PathBuf> {
    let path = std::env::current_exe()
        .map_err(|source| Error::System { what: "the path of this executable", source })?;
    if path.exists() { Ok(path) } else { Ok(PathBuf::from("/proc/self/exe")) }
}

/// Returns the command with which the user of this program can verify the store in `dir`. Without
/// the server, that user has a clone of the repository, and need not have installed anything.
pub fn verify_command(dir: &Path, may_be_replicated: bool) -> String {
    let dir = quoted(dir);
    let features = if may_be_replicated { " --features replicated" } else { "" };
    match admin_program() {
        STORE_ADMIN => format!("cargo run --release -p {STORE_ADMIN}{features} -- verify {dir}"),
        program => format!("{program} verify {dir}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[test]
    fn a_file_system_without_a_size_is_not_taken_for_full() {
        require_free_space(Path::new("/proc"), 1).unwrap();
        require_free_space(&std::env::temp_dir(), u64::MAX).unwrap_err();
    }

    #[test]
    fn a_tool_without_the_server_suggests_store_admin() {
        let command = "cargo run --release -p store-admin --features replicated -- verify 'a b'";
        assert_eq!(verify_command(Path::new("a b"), true).replace('"', "'"), command);
    }

    #[test]
    fn names_a_missing_parent_directory() {
        let error = temp_dir(Some(Path::new("/nowhere/at/all")), "test").unwrap_err();
        assert!(error.to_string().contains("/nowhere/at/all"), "{error}");
    }
}
