//! What could not be read for a client, told in the server's own log.
//!
//! The client gets the error; who can repair it reads the log. One corrupt table is met by any number of reads, so each
//! file is told of once, and of a store that is corrupt all over no more than sixteen.
//! In a cluster the replica tells, and replaces its state.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use strandline_engine::Error;

use crate::cli::shell::quoted;

/// Of how many files the log tells: enough to see that it is not one alone. `strandline verify` lists them all.
const FILES_MAX: usize = 16;

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct ReadFailures {
    /// The files that were told of; an error that names none counts as one without a name.
    reported: Mutex<BTreeSet<PathBuf>>,
}

impl ReadFailures {
    /// Tells of an error that a client has met in the store in `dir`, if it is the first one of its file.
    pub fn report(&self, error: &Error, dir: &Path) {
        if self.is_new(error) {
            tracing::error!(
                "a client was refused what cannot be read: {error}; copy out what can still be read, for the store \
                 may not open again; then stop the server: `strandline repair {}` says what is corrupt, and whether it \
                 comes back without a backup",
                quoted(dir)
            );
        }
    }

    fn is_new(&self, error: &Error) -> bool {
        let path = match error {
            Error::Wal(
                strandline_wal::Error::Corruption { path, .. }
                | strandline_wal::Error::Io { path, .. },
            ) => path.clone(),
            _ => PathBuf::new(),
        };
        let mut reported = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        reported.len() < FILES_MAX && reported.insert(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_file_is_told_of_once_and_not_all_of_many() {
        let failures = ReadFailures::default();
        let of = |number: usize| {
            Error::Wal(strandline_wal::Error::Corruption {
                path: format!("{number}.table").into(),
                offset: 0,
                expected: "a block".into(),
                found: "another checksum".into(),
            })
        };
        assert!(failures.is_new(&of(0)));
        assert!(!failures.is_new(&of(0)));
        let reported = (0..100).filter(|number| failures.is_new(&of(*number))).count();
        assert_eq!(reported, FILES_MAX - 1);
    }
}
