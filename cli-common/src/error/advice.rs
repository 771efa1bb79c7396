//! Advice appended to file-system errors: missing permissions, a read-only mount or a full disk.
//!
//! The right remedy depends on the current user and on the owner of the file, which are looked up
//! when the error is printed.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::path::Path;
#[cfg(unix)]
use std::{fs, fs::Metadata, os::unix::fs::MetadataExt};

/// Returns advice for a WAL error, or for an error caused by one. Returns an empty string if there
/// is none.
pub fn advice_on(error: &(dyn Error + 'static)) -> String {
    let mut causes = std::iter::successors(Some(error), |error| (**error).source());
    let refused = causes.find_map(|error| match error.downcast_ref() {
        // The data directory is the first directory that a store creates, so it is the one that
        // could not be created.
        #[cfg(unix)]
        Some(strandline_wal::Error::Io { operation: "create directory", path, source, .. })
            if source.kind() == ErrorKind::PermissionDenied =>
        {
            let user = rustix::process::geteuid().as_raw();
            Some(format!(
                "; create it for this user: `sudo install -d -o {user} {}`, and start again",
                crate::quoted(path)
            ))
        }
        Some(strandline_wal::Error::Io { path, source, .. }) => Some(advice(path, source)),
        Some(strandline_wal::Error::Full { .. }) => Some(DISK_FULL.into()),
        _ => None,
    });
    refused.unwrap_or_default()
}

/// Advice for a full disk. The user reads it after the program has exited.
pub const DISK_FULL: &str = "; free some space on that file system (up to 64 MiB per log \
    segment, and the same for tables) and start again; do not delete any file of the store";

const READ_ONLY: &str = "; the file system is read-only; unless it was mounted that way, the \
    kernel has detected a disk error: check `dmesg`, and copy the directory elsewhere before \
    doing anything else";

/// Returns advice for an error on `path`, or an empty string if there is none.
pub fn advice(path: &Path, error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::PermissionDenied => denial_advice(path),
        ErrorKind::ReadOnlyFilesystem => READ_ONLY.into(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => DISK_FULL.into(),
        _ => String::new(),
    }
}

#[cfg(windows)]
fn denial_advice(path: &Path) -> String {
    format!(
        "; check who has access with `icacls {}`, and that no other program has it open",
        crate::quoted(path)
    )
}

#[cfg(unix)]
fn denial_advice(path: &Path) -> String {
    // The path may not exist yet or may be in an unreadable directory, so use its nearest
    // accessible ancestor.
    let found = path.ancestors().find_map(|path| {
        let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        Some((path, fs::metadata(path).ok()?))
    });
    let user = rustix::process::geteuid().as_raw();
    found.map_or(String::new(), |(path, metadata)| permission_advice(user, path, &metadata))
}

/// The mode bits that the owner needs on a file and on a directory.
#[cfg(unix)]
const OWNER_FILE: u32 = 0o600;
#[cfg(unix)]
const OWNER_DIR: u32 = 0o700;

#[cfg(unix)]
fn permission_advice(user: u32, path: &Path, metadata: &Metadata) -> String {
    let owner = metadata.uid();
    let mode = metadata.mode() & 0o7777;
    let path = path.display();
    let needed = if metadata.is_dir() { OWNER_DIR } else { OWNER_FILE };

    // User 0 is root, which neither the owner nor the mode restricts.
    if user != 0 && owner != user {
        return format!(
            "; running as user {user}, but {path} belongs to user {owner} (mode {mode:o}): start \
             as the user who owns the data directory, or change its owner: `sudo chown -R {user} \
             DIR`"
        );
    }
    if user != 0 && mode & needed != needed {
        return format!(
            "; {path} belongs to this user ({user}), but its mode {mode:o} denies access: run \
             chmod u+rwX"
        );
    }
    format!(
        "; the mode of {path} permits user {user}: check its attributes (lsattr), how \
         it is mounted, and the security policy (SELinux, AppArmor)"
    )
}

// The advice on Windows does not depend on users and modes.
#[cfg(unix)]
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_user_and_the_owner() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let metadata = fs::metadata(dir).unwrap();
        let other_user = metadata.uid() + 1;
        let text = permission_advice(other_user, dir, &metadata);
        let whose = format!("{} belongs to user {}", dir.display(), metadata.uid());
        assert!(text.contains(&whose), "{text}");
        assert!(text.ends_with(&format!("`sudo chown -R {other_user} DIR`")), "{text}");
    }

    #[test]
    fn finds_the_cause_in_nested_errors() {
        let temp = tempfile::tempdir().unwrap();
        let error = |kind: ErrorKind| {
            strandline_engine::Error::Wal(strandline_wal::Error::Io {
                operation: "create",
                path: temp.path().join("probe"),
                offset: 0,
                source: kind.into(),
            })
        };
        assert_eq!(advice_on(&error(ErrorKind::NotFound)), "");
        assert!(advice_on(&error(ErrorKind::ReadOnlyFilesystem)).contains("dmesg"));
        assert!(advice_on(&error(ErrorKind::StorageFull)).contains("64 MiB"));
        let missing = strandline_wal::Error::Io {
            operation: "create directory",
            path: "/var/lib/my data".into(),
            offset: 0,
            source: ErrorKind::PermissionDenied.into(),
        };
        let text = advice_on(&missing);
        assert!(text.contains("install -d -o") && text.contains("'/var/lib/my data'`"), "{text}");
        let text = advice_on(&error(ErrorKind::PermissionDenied));
        assert!(text.contains(&temp.path().display().to_string()), "{text}");
        assert!(!text.contains("probe"), "the file does not exist: {text}");
    }
}
