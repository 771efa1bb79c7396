//! A file that is corrupt, missing or outdated, as `verify` and `repair` report it.

use std::path::Path;

use serde::Serialize;
use strandline_cli_common::error::Result;

/// One corruption. Fields that the underlying error does not provide are empty.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub struct Corruption {
    file: String,
    offset: u64,
    expected: String,
    found: String,
    /// How the operator can correct it, if that is possible without a backup.
    #[serde(skip)]
    remedy: Option<String>,
    /// Whether founding a new cluster with the node's keys corrects it.
    #[serde(skip)]
    pub(crate) needs_new_cluster: bool,
}

impl Corruption {
    /// Returns a corruption that has no offset and no expected contents.
    pub fn in_file(path: &Path, found: impl ToString) -> Corruption {
        Corruption::unexpected(path, String::new(), found.to_string())
    }

    /// Returns a corruption that has no offset.
    pub(crate) fn unexpected(path: &Path, expected: String, found: String) -> Corruption {
        Corruption { file: path.display().to_string(), expected, found, ..Corruption::default() }
    }

    /// Adds the advice that `repair` gives instead of restoring a backup.
    pub fn with_remedy(self, remedy: impl ToString) -> Corruption {
        Corruption { remedy: Some(remedy.to_string()), ..self }
    }

    pub(crate) fn remedy(&self) -> Option<&str> {
        self.remedy.as_deref()
    }

    /// Converts an error that reports corruption.
    ///
    /// # Errors
    ///
    /// Returns any other error unchanged, because it leaves the store's condition unknown.
    pub(crate) fn of(error: strandline_wal::Error) -> Result<Corruption> {
        use strandline_wal::Error as Log;
        let is_unreadable = error.is_unreadable();
        match error {
            Log::Corruption { path, offset, expected, found } => {
                Ok(Corruption { offset, ..Corruption::unexpected(&path, expected, found) })
            }
            Log::Foreign { path, expected, found } => {
                Ok(Corruption::unexpected(&path, expected, found))
            }
            Log::Io { operation, path, offset, source }
                if is_unreadable || source.kind() == std::io::ErrorKind::NotFound =>
            {
                let found = format!("{operation}: {source}");
                let expected = "bytes that can be read".into();
                Ok(Corruption { offset, ..Corruption::unexpected(&path, expected, found) })
            }
            error => Err(error.into()),
        }
    }

    /// Converts an engine error about `path`.
    ///
    /// # Errors
    ///
    /// Returns an error of the disk that does not report corruption, and the refusal of a file that
    /// needs another version of the program.
    pub fn of_store(error: strandline_engine::Error, path: &Path) -> Result<Corruption> {
        match error {
            strandline_engine::Error::Wal(error) => Corruption::of(error),
            error @ strandline_engine::Error::WrongDirectory { .. } => Err(error.into()),
            other => Ok(Corruption::in_file(path, other)),
        }
    }

    /// Names the file as the user has named the store's directory `dir`. An error of the disk has
    /// the `resolved` path instead, which is absolute and has no symbolic links.
    pub(crate) fn rebase(&mut self, resolved: &Path, dir: &Path) {
        if let Ok(rest) = Path::new(&self.file).strip_prefix(resolved)
            && !self.is_in(dir)
        {
            self.file = dir.join(rest).display().to_string();
        }
    }

    /// Returns whether the corrupt file is `dir` or is inside it.
    pub(crate) fn is_in(&self, dir: &Path) -> bool {
        Path::new(&self.file).starts_with(dir)
    }

    /// Formats the corruption as a line of text.
    pub(crate) fn line(&self) -> String {
        let Corruption { file, offset, expected, found, .. } = self;
        if expected.is_empty() {
            format!("CORRUPT {file}: {found}\n")
        } else {
            format!("CORRUPT {file} at {offset}: expected {expected}, found {found}\n")
        }
    }
}
