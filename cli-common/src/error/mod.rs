//! The errors of the subcommands, and the exit code of each.
//!
//! An error is printed as one line that says what to do next. A bad result, such as lost writes or
//! detected corruption, is not an error: the subcommand prints it and returns `Ok(false)`.

pub mod advice;

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use super::output;

pub use super::exit_codes::{EXIT_BAD, EXIT_CANNOT, EXIT_USAGE};

/// The result of a subcommand, or of one of its steps.
pub type Result<T> = std::result::Result<T, Error>;

/// The reason why a subcommand could not do its work.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants and their fields")]
pub enum Error {
    /// The arguments are invalid.
    #[error("{reason}")]
    Usage { reason: String },
    /// The operation is not possible in the current state.
    #[error("{reason}")]
    Refused { reason: String },
    /// The result is bad, and there is nothing else to print. For example, stored data was missing.
    #[error("{reason}")]
    Wrong { reason: String },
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
    /// A server refuses its settings or cannot start. Each reason is printed on a line of its own.
    #[error("{}", reasons.join("; "))]
    Server { reasons: Vec<String>, exit_code: u8 },
    /// A backup cannot be read or changed. The exit code tells damage from other failures.
    #[error("{reason}")]
    Backup { reason: String, exit_code: u8 },
    #[error("a value cannot be decoded: {reason}")]
    Value { reason: String },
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

impl Error {
    /// Returns a function for `map_err` that names the operation and the file.
    pub fn path(operation: &'static str, path: &Path) -> impl Fn(io::Error) -> Error {
        move |source| Error::Path { operation, path: path.into(), source }
    }

    /// Returns the code with which the program exits after this error.
    pub fn exit_code(&self) -> u8 {
        match self {
            Error::Usage { .. } => EXIT_USAGE,
            Error::Wrong { .. } => EXIT_BAD,
            Error::Server { exit_code, .. } | Error::Backup { exit_code, .. } => *exit_code,
            _ => EXIT_CANNOT,
        }
    }

    /// Returns the lines to print, with advice if there is any.
    fn lines(&self) -> Vec<String> {
        let advice = match self {
            Error::Server { reasons, .. } => return reasons.clone(),
            Error::Path { path, source, .. } => advice::advice(path, source),
            Error::Log(error) => advice::advice_on(error),
            Error::Store(error) => advice::advice_on(error),
            _ => String::new(),
        };
        vec![format!("{self}{advice}")]
    }
}

/// Converts the outcome of a subcommand into an exit code, printing an error to standard error.
/// `Ok(true)` is a good result and `Ok(false)` a bad one.
pub fn exit(subcommand: &str, outcome: Result<bool>) -> ExitCode {
    exit_as("strandline", subcommand, outcome)
}

/// Like [`exit`], for a subcommand of `program`.
pub fn exit_as(program: &str, subcommand: &str, outcome: Result<bool>) -> ExitCode {
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(EXIT_BAD),
        Err(error) => {
            for line in error.lines() {
                let line = line.replace('\n', " ");
                output::print_error(format_args!("{program} {subcommand}: {line}"));
            }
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
