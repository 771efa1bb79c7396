//! The part of a check that depends on the program.
//!
//! A server keeps files of its own beside the store, and only its binary can decode them.
//! `store-admin` recognizes them by their names, and sends its user to that binary.

use std::path::Path;

use serde_json::{Map, Value};
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::quoted;
use strandline_disk::Disk;

use crate::corruption::Corruption;
use crate::store::OfflineStore;

/// The program whose directories are checked.
pub trait Owner {
    /// Refuses a store that this program cannot check completely. It is called before any check.
    ///
    /// # Errors
    ///
    /// The refusal, which names the program to use instead.
    fn admit(&self, store: &OfflineStore) -> Result<()>;

    /// Checks the files that only this program has. `has_entries` is whether the log was ever used.
    ///
    /// # Errors
    ///
    /// If the check cannot be completed. Corruption is a finding, not an error.
    fn check_files(&self, store: &OfflineStore, has_entries: bool) -> Result<OwnFiles>;

    /// Describes the file that holds the `REPLICAOF` state of a server.
    ///
    /// # Errors
    ///
    /// If the file cannot be read or decoded.
    fn inspect_replication_state(&self, disk: &dyn Disk, path: &Path) -> Result<String>;

    /// Prepares the directory of a server's node to found a new cluster with its keys, or only
    /// plans that unless `applies`. Returns the lines that describe the result.
    ///
    /// # Errors
    ///
    /// [`Error::Wrong`] if data is missing, in which case nothing has changed.
    fn refound(&self, store: &OfflineStore, applies: bool) -> Result<Vec<String>>;
}

/// The findings in the files of an [`Owner`].
#[derive(Debug, Default)]
pub struct OwnFiles {
    /// The files that are corrupt or missing.
    pub corruptions: Vec<Corruption>,
    /// The last position of a copy that replaces the log and the tables at the next start. It is 0
    /// for an empty copy.
    pub pending_copy: Option<u64>,
    /// Advice on recovering from another store, if this one follows it.
    pub peer: Option<String>,
    /// A line that `verify` prints unless a file outside the log is corrupt.
    pub note: Option<String>,
    /// Further fields for the JSON of `verify`.
    pub json: Map<String, Value>,
}

/// A program that embeds the library. It has no files beside those of the store.
#[derive(Debug)]
pub struct Library;

impl Owner for Library {
    fn admit(&self, store: &OfflineStore) -> Result<()> {
        if !store.is_of_server() {
            return Ok(());
        }
        let reason = format!(
            "{} belongs to a server, whose own files this program cannot check, so nothing was \
             checked or changed; use the server's binary, which has the same subcommands: \
             `strandline verify {}`",
            store.dir().display(),
            quoted(store.dir())
        );
        Err(Error::Refused { reason })
    }

    fn check_files(&self, _: &OfflineStore, _: bool) -> Result<OwnFiles> {
        Ok(OwnFiles::default())
    }

    fn inspect_replication_state(&self, _: &dyn Disk, path: &Path) -> Result<String> {
        let reason = format!(
            "only a server has such a file; use its binary: `strandline inspect replication-state {}`",
            quoted(path)
        );
        Err(Error::Refused { reason })
    }

    fn refound(&self, store: &OfflineStore, _: bool) -> Result<Vec<String>> {
        let reason = format!(
            "only the server's binary can repair this node: `strandline repair {} --without-peers`",
            quoted(store.dir())
        );
        Err(Error::Refused { reason })
    }
}

/// Returns the refusal of a `path` that needs a Cargo feature which this build lacks. `finding` is
/// the rest of a sentence that starts with the path.
pub fn lacks_feature(path: &Path, finding: &str, feature: &str) -> Error {
    // The new build must keep the features of this one, or the two refusals would alternate.
    let all = [("replicated", cfg!(feature = "replicated")), ("zstd", cfg!(feature = "zstd"))];
    let wanted = all.into_iter().filter(|(name, is_on)| *is_on || *name == feature);
    let features = wanted.map(|(name, _)| name).collect::<Vec<_>>().join(",");

    let reason = format!(
        "{} {finding}, which needs the feature `{feature}`; nothing was changed; in a clone of \
         Strandline's repository, run `cargo install --locked --path admin --features {features}`, \
         and try again; for the directory of a server, use the server's binary instead",
        path.display()
    );
    Error::Refused { reason }
}
