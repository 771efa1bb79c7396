//! Reports failed reads in the server's log, so that the operator learns of them.
//!
//! Many reads can hit the same corrupt file, so each file is reported once. In a cluster the Raft
//! replica reports the error instead and replaces its state.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use strandline_disk::text::quoted;
use strandline_engine::Error;

use crate::sync::lock;

/// The most files reported. `strandline verify` lists all corrupt files.
const FILES_MAX: usize = 16;

/// Remembers which read failures have been logged.
#[derive(Debug, Default)]
pub(crate) struct ReadFailures {
    /// The reported files. Errors without a file share the empty path.
    reported: Mutex<BTreeSet<PathBuf>>,
}

impl ReadFailures {
    /// Logs a read error of the store in `dir`, if it is the first one for its file.
    pub(crate) fn report(&self, error: &Error, dir: &Path) {
        if self.is_new(error) {
            tracing::error!(
                "a read failed: {error}; copy out the readable data first, because the store may \
                 not open again; then stop the server and run `strandline repair {}` to see what \
                 is corrupt and whether it can be repaired",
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
        let mut reported = lock(&self.reported);
        reported.len() < FILES_MAX && reported.insert(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_file_is_reported_once_up_to_the_limit() {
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
