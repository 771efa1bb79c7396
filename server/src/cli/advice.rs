//! What to do where the system refuses a file or a directory: to the user who has started a verb, or to everybody.
//!
//! The error itself names the file. Who may use it depends on who this is and whose it is, so that is looked up here, when
//! the error is told.

use std::error::Error;
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::cli::shell::quoted;

/// What to add to this error of the log, or of what has one below it; nothing where the error says all.
pub(crate) fn advice_on(error: &(dyn Error + 'static)) -> String {
    let mut causes = std::iter::successors(Some(error), |error| (**error).source());
    let refused = causes.find_map(|error| match error.downcast_ref() {
        // The store's own directory is made first, so it is this one that is not there.
        Some(strandline_wal::Error::Io { operation: "create directory", path, source, .. })
            if source.kind() == ErrorKind::PermissionDenied =>
        {
            let user = rustix::process::geteuid().as_raw();
            Some(format!(
                "; make it for this user: `sudo install -d -o {user} {}`, and start again",
                quoted(path)
            ))
        }
        Some(strandline_wal::Error::Io { path, source, .. }) => Some(advice(path, source)),
        Some(strandline_wal::Error::Full { .. }) => Some(NO_ROOM.into()),
        _ => None,
    });
    refused.unwrap_or_default()
}

/// This program has ended by the time somebody reads it.
pub(crate) const NO_ROOM: &str = "; the program has ended: make room on that file system, 64 MiB for each segment of the log and as much \
                       again for tables, and start it again; delete no file of the store";

const READ_ONLY: &str = "; the file system takes no writes: unless it was mounted so, the kernel has seen an error of the disk: look at \
                         `dmesg`, and copy the directory away before anything else";

/// What to add to an error of `path`; nothing where the error says all.
pub(crate) fn advice(path: &Path, error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::PermissionDenied => {}
        ErrorKind::ReadOnlyFilesystem => return READ_ONLY.into(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => return NO_ROOM.into(),
        _ => return String::new(),
    }
    // What was to be created is not there, and what stands in a closed directory cannot be looked at.
    let found = path.ancestors().find_map(|path| {
        let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        Some((path, fs::metadata(path).ok()?))
    });
    let user = rustix::process::geteuid().as_raw();
    found.map_or(String::new(), |(path, metadata)| refusal(user, path, &metadata))
}

/// The mode bits with which an owner may read, write, and for a directory look things up.
const OWNER_FILE: u32 = 0o600;
const OWNER_DIR: u32 = 0o700;

fn refusal(user: u32, path: &Path, metadata: &Metadata) -> String {
    let (owner, mode, path) = (metadata.uid(), metadata.mode() & 0o7777, path.display());
    let needed = if metadata.is_dir() { OWNER_DIR } else { OWNER_FILE };
    if user != 0 && owner != user {
        return format!(
            "; this is user {user}, and {path} belongs to user {owner} (mode {mode:o}): start as the user who \
             owns the store's directory, or give that directory to this one: `sudo chown -R {user} DIR`"
        );
    }
    if user != 0 && mode & needed != needed {
        return format!(
            "; {path} belongs to this user, {user}, and its mode {mode:o} forbids it: chmod u+rwX"
        );
    }
    format!(
        "; this is user {user}, and not the mode of {path} forbids it: look at its attributes (lsattr), at how \
         it is mounted, and at the rules of the system (SELinux, AppArmor)"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::harness::scratch::Scratch;

    #[test]
    fn it_says_who_may_not_use_what() {
        let scratch = Scratch::create(None, "test").expect("there is a temporary directory");
        let dir = scratch.path();
        let metadata = fs::metadata(dir).expect("it is there");
        let stranger = metadata.uid() + 1;
        let text = refusal(stranger, dir, &metadata);
        let whose = format!("{} belongs to user {}", dir.display(), metadata.uid());
        assert!(text.contains(&whose), "{text}");
        assert!(text.ends_with(&format!("`sudo chown -R {stranger} DIR`")), "{text}");
    }

    #[test]
    fn only_a_refusal_gets_advice_and_however_deep_it_stands() {
        let scratch = Scratch::create(None, "test").expect("there is a temporary directory");
        let error = |kind: ErrorKind| {
            strandline_engine::Error::Wal(strandline_wal::Error::Io {
                operation: "create",
                path: scratch.path().join("probe"),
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
        assert!(text.contains(&scratch.path().display().to_string()), "{text}");
        assert!(!text.contains("probe"), "it is not there: {text}");
    }
}
