//! The errors of the subcommands, and the exit code of each.
//!
//! An error is printed as one line that says what to do next. A bad result, such as lost writes or
//! detected corruption, is not an error: the subcommand prints it and returns `Ok(false)`.

mod advice;

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use strandline_server::config::ConfigError;
use strandline_server::error::Error as StartError;

use super::output;

pub(crate) use super::exit_codes::{EXIT_BAD, EXIT_CANNOT, EXIT_USAGE};

/// Advice for a cluster node that cannot start.
pub(crate) const REPLACE_NODE: &str = "move the directory away, and start the node with an empty \
    one; it then receives the data from the other nodes";

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// The reason why a subcommand could not do its work.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The arguments are invalid.
    #[error("{reason}")]
    Usage { reason: String },
    /// The operation is not possible in the current state.
    #[error("{reason}")]
    Refused { reason: String },
    /// The stream from a Strandline source has ended, and only a new snapshot can replace it.
    #[error("{reason}")]
    Resync { reason: String },
    #[error("cannot {operation} {}: {source}", path.display())]
    Path { operation: &'static str, path: PathBuf, source: io::Error },
    #[error("cannot start {}: {source}", program.display())]
    Spawn { program: PathBuf, source: io::Error },
    /// A child server exited or timed out during start-up. `log` holds its last log lines.
    #[error("the server did not become ready: {reason}{}", labeled("; its log ends with: ", log))]
    NotReady { reason: String, log: String },
    #[error("the child process exited early; its last output was '{output}'")]
    EarlyExit { output: String },
    #[error("the connection to {address} failed: {source}; is the server running?")]
    Connection { address: String, source: io::Error },
    #[error("the server replied to {command} with {reply}")]
    UnexpectedReply { command: &'static str, reply: String },
    #[error("cannot obtain {what}: {source}")]
    System { what: &'static str, source: io::Error },
    #[error("interrupted; all temporary files were removed")]
    Interrupted,
    #[error(transparent)]
    Backup(#[from] strandline_backup::Error),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Start(StartError),
    #[error(transparent)]
    Replica(#[from] strandline_replication::Error),
    #[error(transparent)]
    Log(#[from] strandline_wal::Error),
    #[error(transparent)]
    Store(#[from] strandline_engine::Error),
    #[error(transparent)]
    Library(#[from] strandline::Error),
}

/// Returns `text` after `label`, or nothing if `text` is empty.
fn labeled(label: &str, text: &str) -> String {
    if text.is_empty() { String::new() } else { format!("{label}{text}") }
}

impl From<StartError> for Error {
    fn from(error: StartError) -> Self {
        use strandline_engine::Error::Wal;
        match error {
            // The WAL's own message is worded for a server that keeps running.
            StartError::Store(Wal(strandline_wal::Error::Full { path })) => Error::Refused {
                reason: format!("no space for the log in {}{}", path.display(), advice::DISK_FULL),
            },
            StartError::Config(error) => Error::Config(error),
            StartError::Store(error) => Error::Store(error),
            error => Error::Start(error),
        }
    }
}

impl Error {
    /// Returns a function for `map_err` that names the operation and the file.
    pub(crate) fn path(operation: &'static str, path: &Path) -> impl Fn(io::Error) -> Error {
        move |source| Error::Path { operation, path: path.into(), source }
    }

    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            Error::Config(ConfigError::Unreadable { .. }) => EXIT_CANNOT,
            Error::Backup(strandline_node::backup::Error::InvalidInput(_)) => EXIT_USAGE,
            Error::Backup(error) if error.is_damage() => EXIT_BAD,
            Error::Usage { .. }
            | Error::Config(_)
            | Error::Start(
                StartError::Public(_)
                | StartError::Node(strandline_node::Error::Unauthenticated)
                | StartError::Unauthenticated
                | StartError::Tls(_),
            ) => EXIT_USAGE,
            _ => EXIT_CANNOT,
        }
    }

    /// Returns the advice to append to the message, which may be empty.
    fn advice(&self) -> String {
        use strandline_node::Error::Replica;
        match self {
            Error::Path { path, source, .. }
            | Error::Config(ConfigError::Unreadable { path, source }) => {
                advice::advice(path, source)
            }
            Error::Start(StartError::Node(Replica(
                strandline_replication::Error::Corruption { .. },
            ))) => format!("; {REPLACE_NODE}"),
            Error::Log(error) => advice::advice_on(error),
            Error::Store(error) => advice::advice_on(error),
            Error::Replica(error) | Error::Start(StartError::Node(Replica(error))) => {
                advice::advice_on(error)
            }
            _ => String::new(),
        }
    }
}

/// Converts the outcome of a subcommand into an exit code, printing an error to standard error.
/// `Ok(true)` is a good result and `Ok(false)` a bad one.
pub(crate) fn exit(subcommand: &str, outcome: Result<bool>) -> ExitCode {
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(EXIT_BAD),
        Err(Error::Config(ConfigError::Several(errors))) => {
            for error in errors {
                exit(subcommand, Err(error.into()));
            }
            ExitCode::from(EXIT_USAGE)
        }
        Err(error) => {
            let message = format!("{error}{}", error.advice()).replace('\n', " ");
            output::print_error(format_args!("strandline {subcommand}: {message}"));
            ExitCode::from(error.exit_code())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_errors_exit_with_2_and_others_with_3() {
        assert_eq!(Error::Usage { reason: "use --nodes 1".into() }.exit_code(), EXIT_USAGE);
        assert_eq!(Error::Interrupted.exit_code(), EXIT_CANNOT);
        assert_eq!(Error::from(strandline_wal::Error::Closed).exit_code(), EXIT_CANNOT);
    }
}
