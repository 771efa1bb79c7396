//! The errors of a benchmark run.

use std::path::PathBuf;

/// The error of any store under test.
pub type StoreError = Box<dyn std::error::Error + Send + Sync>;

/// A measurement that could not be made.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A store returned an error or a wrong result.
    #[error("{name} could not {operation}: {source}")]
    Store {
        /// The store's name.
        name: &'static str,
        /// The operation that failed.
        operation: &'static str,
        /// The store's error.
        source: StoreError,
    },
    /// A file or process operation of the benchmark itself failed.
    #[error("could not {operation} {}: {source}", path.display())]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The file, directory or program.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// A server did not become ready in time.
    #[error("{name} did not become ready: {}", output.trim())]
    NotReady {
        /// The server's name.
        name: &'static str,
        /// The end of its output, or the last error.
        output: String,
    },
    /// The output of redis-benchmark could not be parsed.
    #[error("redis-benchmark printed no results: {output}")]
    Unreadable {
        /// The output.
        output: String,
    },
}

impl Error {
    /// Returns a function for `map_err` that wraps an error of the store `name`.
    pub fn store<E: Into<StoreError>>(
        name: &'static str,
        operation: &'static str,
    ) -> impl FnOnce(E) -> Error {
        move |source| Error::Store { name, operation, source: source.into() }
    }

    /// Returns a function for `map_err` that wraps an I/O error.
    pub fn io(
        operation: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(std::io::Error) -> Error {
        move |source| Error::Io { operation, path: path.into(), source }
    }
}

/// A result whose error is [`Error`] by default.
pub type Result<T, E = Error> = std::result::Result<T, E>;
