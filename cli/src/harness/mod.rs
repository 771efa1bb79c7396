//! Tools with which `demo`, `bench` and `cluster` start servers and send commands to them.

pub(super) mod access;
pub(super) mod interrupt;
pub(super) mod process;

use std::fs::Permissions;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use strandline_client::Reply;
pub(super) use strandline_disk::sync::lock;
use tempfile::TempDir;

use super::error::{Error, Result};

/// Creates a private temporary directory in `parent`, or in the system's temporary directory.
///
/// Its name contains `purpose`, which identifies a directory left behind by SIGKILL.
pub(super) fn temp_dir(parent: Option<&Path>, purpose: &str) -> Result<TempDir> {
    let parent = parent.map_or_else(std::env::temp_dir, Path::to_path_buf);
    tempfile::Builder::new()
        .prefix(&format!("strandline-{purpose}-"))
        .permissions(Permissions::from_mode(0o700))
        .tempdir_in(&parent)
        .map_err(Error::path("create a directory in", &parent))
}

/// Refuses to start work that needs `bytes` in `dir` if its file system has less.
pub(super) fn require_free_space(dir: &Path, bytes: u64) -> Result<()> {
    let found = rustix::fs::statvfs(dir).map_err(std::io::Error::from);
    let found = found.map_err(Error::path("find the free space of", dir))?;
    let free = found.f_bavail.saturating_mul(found.f_frsize);
    if free >= bytes {
        return Ok(());
    }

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
pub(super) fn progress_bar(json: bool) -> ProgressBar {
    let bar = ProgressBar::new(1);
    if json {
        bar.set_draw_target(ProgressDrawTarget::hidden());
    }
    if let Ok(style) = ProgressStyle::with_template("[{elapsed_precise}] {bar:40} {msg}") {
        bar.set_style(style);
    }
    bar
}

/// Returns `count` loopback addresses that are currently unused.
pub(super) fn free_addresses(count: usize) -> Result<Vec<SocketAddr>> {
    let taken = |source| Error::System { what: "a free port", source };
    let listeners = (0..count)
        .map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))
        .collect::<std::io::Result<Vec<_>>>()
        .map_err(taken)?;
    listeners.iter().map(|listener| listener.local_addr().map_err(taken)).collect()
}

/// Returns a field of a reply to `INFO`.
pub(super) fn info_field(info: &Reply, name: &str) -> Option<String> {
    let value = |line: &str| Some(line.strip_prefix(name)?.strip_prefix(':')?.to_owned());
    String::from_utf8_lossy(info.bytes()?).lines().find_map(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_a_missing_parent_directory() {
        let error = temp_dir(Some(Path::new("/nowhere/at/all")), "test").unwrap_err();
        assert!(error.to_string().contains("/nowhere/at/all"), "{error}");
    }
}
