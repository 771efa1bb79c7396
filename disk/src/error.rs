//! The errors of a disk and of the files on it. Each message says what happened and what to do next.

use std::io;
use std::path::PathBuf;
use std::sync::OnceLock;

use crate::platform;

/// The result of an operation on a log or a disk.
pub type Result<T> = std::result::Result<T, Error>;

/// The program with which a user of the library checks and repairs a store.
pub const STORE_ADMIN: &str = "store-admin";

static ADMIN_PROGRAM: OnceLock<&str> = OnceLock::new();

/// The operation of an [`Error::Io`] for a thread that the system has refused.
pub(crate) const THREAD_START: &str = "thread start";

/// Makes all advice name `program` instead of [`STORE_ADMIN`]. A program that has the same
/// subcommands calls this once, at its start, because its user may have no other.
pub fn set_admin_program(program: &'static str) {
    ADMIN_PROGRAM.get_or_init(|| program);
}

/// Returns the program whose subcommands `verify` and `repair` the user of this process can run.
pub fn admin_program() -> &'static str {
    ADMIN_PROGRAM.get().unwrap_or(&STORE_ADMIN)
}

/// Returns the remedy for data that is corrupt or unreadable.
pub fn repair_advice() -> String {
    let program = admin_program();
    let for_library = if program == STORE_ADMIN {
        "; if a table is damaged, `salvage`, in that program or in the library, copies the intact \
         keys into a new store (see docs/library/operating.md)"
    } else {
        ""
    };
    format!(
        "make a copy of the directory, then run `{program} repair` on it to see what can be \
         repaired and what would be lost{for_library}"
    )
}

/// An error of a log or a disk. [`Error::duplicate`] takes the place of `Clone`.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A system call failed.
    #[error(
        "{operation} of {} at offset {offset} failed: {source}{}",
        path.display(),
        self.io_advice()
    )]
    Io {
        /// The operation, such as `write` or `sync`.
        operation: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The offset in bytes, or 0 if the operation has none.
        offset: u64,
        /// The error of the operating system.
        source: io::Error,
    },
    /// Data that was durable no longer matches what was written.
    #[error(
        "{} is corrupt at offset {offset}: expected {expected}, found {found}; {}",
        path.display(),
        repair_advice()
    )]
    Corruption {
        /// The corrupt file.
        path: PathBuf,
        /// The offset of the corrupt structure, in bytes.
        offset: u64,
        /// A description of the expected content.
        expected: String,
        /// A description of the actual content.
        found: String,
    },
    /// A file has a format version that this program does not support.
    #[error(
        "{} has format version {found}, but this program reads version {known}; \
         use the version of the program that wrote it",
        path.display()
    )]
    FormatVersion {
        /// The file.
        path: PathBuf,
        /// The newest supported format version.
        known: u16,
        /// The format version of the file.
        found: u16,
    },
    /// A structure has a valid checksum but an unknown value, so another program wrote it on
    /// purpose. Nothing was changed.
    #[error(
        "{} has an unknown value at offset {offset}: expected {expected}, found {found}; \
         the file is not corrupt, so open it with the program that wrote it",
        path.display()
    )]
    Unknown {
        /// The file.
        path: PathBuf,
        /// The offset of the unknown value, in bytes.
        offset: u64,
        /// A description of the supported values.
        expected: String,
        /// The actual value.
        found: String,
    },
    /// A file belongs to another log or another program.
    #[error(
        "{} does not belong here: expected {expected}, found {found}; it may be part of another \
         store, so check the settings and the mounts",
        path.display()
    )]
    Foreign {
        /// The file.
        path: PathBuf,
        /// A description of the expected file.
        expected: String,
        /// A description of the actual file.
        found: String,
    },
    /// Another process, or another open log in this process, uses the directory.
    #[error(
        "{} is locked: another process uses this directory; stop it or choose another directory",
        path.display()
    )]
    Locked {
        /// The lock file.
        path: PathBuf,
    },
    /// An open segment no longer has its path, because the file or a directory above it was
    /// removed, renamed or replaced. The log stops, because recovery would not find its writes.
    #[error(
        "{} was removed, renamed or replaced while in use; save the data that can still be \
         read, then put the data directory back or restore it from a backup",
        path.display()
    )]
    Vanished {
        /// The path that the file should have.
        path: PathBuf,
    },
    /// The disk is full. The write was refused before anything changed, and appends succeed again
    /// as soon as there is space.
    #[error(
        "no space for the log in {}: the write was refused; writes resume when space is freed",
        path.display()
    )]
    Full {
        /// The directory of the log.
        path: PathBuf,
    },
    /// A write failed and could not be repeated in another segment. Every append returns this error
    /// until the log is resumed or reopened.
    #[error(
        "the log stopped after a failed write ({reason}); no later write was acknowledged; \
         check the disk; writes are refused until the log has been resumed or reopened"
    )]
    Poisoned {
        /// The message of the original error.
        reason: String,
    },
    /// A record or an atomic batch is too large.
    #[error("a record or batch of {size} bytes is over the limit of {size_max} bytes")]
    TooLarge {
        /// The size of the payload, in bytes.
        size: usize,
        /// The largest allowed size, in bytes.
        size_max: usize,
    },
    /// The log was truncated or reset during an iteration.
    #[error("the log was truncated or reset while it was being read; start a new iterator")]
    Truncated,
    /// An LSN has been trimmed or has not been written yet.
    #[error("position {lsn} is not in the log, which holds {first} to {last}")]
    OutOfRange {
        /// The requested LSN.
        lsn: u64,
        /// The first LSN in the log.
        first: u64,
        /// The last LSN in the log.
        last: u64,
    },
    /// The records supplied for a repair differ from the original ones. Nothing was changed.
    #[error(
        "the record supplied for position {lsn} differs from the original: expected {expected}, \
         found {found}; repair from another copy"
    )]
    Mismatch {
        /// The LSN of the first record that cannot be correct.
        lsn: u64,
        /// A description of what is known about the original.
        expected: String,
        /// A description of what was supplied.
        found: String,
    },
    /// A setting is out of range or contradicts another.
    #[error("invalid option: {reason}")]
    InvalidOption {
        /// The setting and the rule that it breaks.
        reason: String,
    },
    /// The log has been closed.
    #[error("the log is closed")]
    Closed,
}

impl Error {
    /// Copies the error. An inner `io::Error` keeps its kind and message.
    pub fn duplicate(&self) -> Error {
        match self {
            Error::Io { operation, path, offset, source } => Error::Io {
                operation,
                path: path.clone(),
                offset: *offset,
                source: match source.raw_os_error() {
                    Some(code) => io::Error::from_raw_os_error(code),
                    None => io::Error::new(source.kind(), source.to_string()),
                },
            },
            Error::Corruption { path, offset, expected, found } => Error::Corruption {
                path: path.clone(),
                offset: *offset,
                expected: expected.clone(),
                found: found.clone(),
            },
            Error::FormatVersion { path, known, found } => {
                Error::FormatVersion { path: path.clone(), known: *known, found: *found }
            }
            Error::Unknown { path, offset, expected, found } => Error::Unknown {
                path: path.clone(),
                offset: *offset,
                expected: expected.clone(),
                found: found.clone(),
            },
            Error::Foreign { path, expected, found } => Error::Foreign {
                path: path.clone(),
                expected: expected.clone(),
                found: found.clone(),
            },
            Error::Locked { path } => Error::Locked { path: path.clone() },
            Error::Vanished { path } => Error::Vanished { path: path.clone() },
            Error::Full { path } => Error::Full { path: path.clone() },
            Error::Poisoned { reason } => Error::Poisoned { reason: reason.clone() },
            Error::TooLarge { size, size_max } => {
                Error::TooLarge { size: *size, size_max: *size_max }
            }
            Error::Truncated => Error::Truncated,
            Error::OutOfRange { lsn, first, last } => {
                Error::OutOfRange { lsn: *lsn, first: *first, last: *last }
            }
            Error::Mismatch { lsn, expected, found } => {
                Error::Mismatch { lsn: *lsn, expected: expected.clone(), found: found.clone() }
            }
            Error::InvalidOption { reason } => Error::InvalidOption { reason: reason.clone() },
            Error::Closed => Error::Closed,
        }
    }

    /// Whether the disk is full.
    pub fn is_full(&self) -> bool {
        match self {
            Error::Full { .. } => true,
            Error::Io { source, .. } => {
                matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
            }
            _ => false,
        }
    }

    /// Whether stored data could not be read, because of a bad sector or a corrupt file system. A
    /// failed write does not count.
    pub fn is_unreadable(&self) -> bool {
        let Error::Io { operation, source, .. } = self else { return false };
        matches!(*operation, "open" | "stat" | "read")
            && platform::is_among(source, platform::UNREADABLE)
    }

    /// Whether a rename or a removal was refused because a file is open, as on Windows. Nothing has
    /// changed, and a later attempt may succeed.
    pub fn is_in_use(&self) -> bool {
        let Error::Io { operation: "rename" | "remove", source, .. } = self else { return false };
        match source.raw_os_error() {
            // These are `ERROR_ACCESS_DENIED` and `ERROR_SHARING_VIOLATION`. An `EBUSY` of Unix, as
            // for a mount point, does not pass by itself.
            Some(code) => cfg!(windows) && matches!(code, 5 | 32),
            None => source.kind() == io::ErrorKind::ResourceBusy,
        }
    }

    /// Whether a file or directory does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Error::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }

    /// Whether the process has reached its limit on open files.
    pub(crate) fn is_out_of_descriptors(&self) -> bool {
        let Error::Io { source, .. } = self else { return false };
        source.raw_os_error() == Some(platform::TOO_MANY_FILES)
    }

    /// Returns the feature that the file system lacks, if it has refused a sync for that reason.
    fn missing_sync(&self) -> Option<String> {
        let Error::Io { operation, source, .. } = self else { return None };
        let feature = match *operation {
            "fsync" => platform::SYNC_CALL.into(),
            "fdatasync" => "fdatasync".into(),
            "sync directory" => format!("{} of a directory", platform::SYNC_CALL),
            _ => return None,
        };
        platform::is_among(source, platform::SYNC_UNSUPPORTED).then_some(feature)
    }

    fn io_advice(&self) -> String {
        let Error::Io { operation, source, .. } = self else { return String::new() };
        if let Some(feature) = self.missing_sync() {
            format!(
                "; this file system does not support {feature}, as is common for SMB shares, so a \
                 power cut could lose data; use a directory on a local disk"
            )
        } else if self.is_unreadable() {
            format!("; the data there cannot be read, so {}", repair_advice())
        } else if self.is_out_of_descriptors() {
            "; raise the limit on open files (`ulimit -n`, or `LimitNOFILE=` of a systemd service)"
                .into()
        } else if *operation == THREAD_START {
            "; raise the limit on threads (`ulimit -u`, `TasksMax=` of a systemd service, or \
             `pids.max` of a container)"
                .into()
        } else if source.kind() == io::ErrorKind::FileTooLarge && source.raw_os_error().is_some() {
            "; raise the limit on the size of files (`ulimit -f`, or `LimitFSIZE=` of a systemd \
             service)"
                .into()
        } else if platform::is_among(source, platform::HELD) {
            "; close the program that holds the file, or exclude the directory from the virus \
             scanner"
                .into()
        } else {
            String::new()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_sync_names_what_the_file_system_lacks() {
        let message = |operation, number| {
            let source = io::Error::from_raw_os_error(number);
            crate::io_error(operation, "share".as_ref(), 0, source).to_string()
        };
        let lacks = format!("does not support {}", platform::SYNC_CALL);

        for &number in platform::SYNC_UNSUPPORTED {
            assert!(message("fsync", number).contains(&lacks));
            assert!(message("sync directory", number).contains(&format!("{lacks} of a directory")));
            assert!(!message("write", number).contains(&lacks));
        }
        assert!(!message("fsync", platform::MEDIA_ERROR).contains(&lacks));
    }
}
