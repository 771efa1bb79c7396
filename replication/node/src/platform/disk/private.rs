//! The permissions of the operator's secrets and keys, and changes to their files.

use std::fs::File;
use std::io;
use std::path::Path;

use strandline_disk::text::quoted;

/// The access that accounts other than the owner have to a file.
pub(crate) enum Exposure {
    /// Nobody, or the file was evidently provided this way.
    Private,
    /// Others can read the file, but it is marked as read-only.
    ReadOnly,
    /// Others have access. The text says who, and how to change that.
    Open(String),
}

/// Checks the mode of the open `file`. Its `path` is for the advice.
#[cfg(unix)]
pub(crate) fn exposure(file: &File, path: &Path) -> io::Result<Exposure> {
    use std::os::unix::fs::MetadataExt;

    use rustix::fs::{StatVfsMountFlags, fstatvfs};

    let metadata = file.metadata()?;
    let mode = metadata.mode() & 0o7777;
    let is_mounted = fstatvfs(file).is_ok_and(|fs| fs.f_flag.contains(StatVfsMountFlags::RDONLY));
    // The masks are: 0o027, group write or any access by others; 0o077, any access except by the
    // owner; 0o222, any write permission; 0o004, readable by all.
    let is_for_group = mode & 0o027 == 0 && metadata.uid() != rustix::process::geteuid().as_raw();

    if mode & 0o077 == 0 || is_mounted || is_for_group {
        return Ok(Exposure::Private);
    }
    if mode & 0o222 != 0 {
        return Ok(Exposure::Open(format!(
            "the file mode {mode:04o} gives other users access to a secret; run: chmod 600 {}",
            quoted(path)
        )));
    }
    Ok(if mode & 0o004 != 0 { Exposure::ReadOnly } else { Exposure::Private })
}

/// Checks the access list of the open `file`. Its `path` is for the advice.
#[cfg(windows)]
pub(crate) fn exposure(file: &File, path: &Path) -> io::Result<Exposure> {
    let Some(account) = strandline_disk::platform::other_account_with_access(file)? else {
        return Ok(Exposure::Private);
    };
    if file.metadata()?.permissions().readonly() {
        return Ok(Exposure::ReadOnly);
    }

    Ok(Exposure::Open(format!(
        "the access list gives the account {account} access to a secret; run in cmd.exe: icacls \
         {} /inheritance:r /remove:g *{account} /grant:r \"%USERNAME%\":F",
        quoted(path)
    )))
}

/// Creates a new file that all users can read on Unix. On Windows, its directory decides that.
#[cfg(feature = "tls")]
pub(crate) fn create_public_file(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o644);
    options.write(true).create_new(true).open(path)
}

/// Numbers that differ after a file is edited or replaced.
#[cfg(feature = "tls")]
pub(crate) type Version = (u64, u64, i64, i64);

/// Returns the inode, the length and the change time of a file.
#[cfg(all(feature = "tls", unix))]
pub(crate) fn version_of(path: &Path) -> Option<Version> {
    use std::os::unix::fs::MetadataExt;

    let found = path.metadata().ok()?;
    Some((found.ino(), found.len(), found.ctime(), found.ctime_nsec()))
}

/// Returns a hash of the contents, because a file on Windows can be replaced by one with the same
/// length and the same times.
#[cfg(all(feature = "tls", windows))]
pub(crate) fn version_of(path: &Path) -> Option<Version> {
    use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

    let bytes = std::fs::read(path).ok()?;
    let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(&bytes);
    Some((hash, bytes.len() as u64, 0, 0))
}
