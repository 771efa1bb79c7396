//! Gives each error of the server its advice and its exit code.

use store_admin::REPLACE_NODE;
use strandline_cli_common::error::advice::{DISK_FULL, advice, advice_on};
use strandline_cli_common::error::{EXIT_CANNOT, EXIT_USAGE, Error};
use strandline_node::Error::{InvalidInput, Replica, Unauthenticated};
use strandline_server::config::ConfigError;
use strandline_server::error::Error as ServerError;

/// Converts an error of the server or of its settings into that of a subcommand.
pub(crate) fn explain(error: impl Into<ServerError>) -> Error {
    use strandline_engine::Error::Wal;

    match error.into() {
        // The WAL's own message is worded for a server that keeps running.
        ServerError::Store(Wal(strandline_wal::Error::Full { path })) => Error::Refused {
            reason: format!("no space for the log in {}{DISK_FULL}", path.display()),
        },
        ServerError::Store(error) => Error::Store(error),
        ServerError::Config(ConfigError::Several(errors)) => {
            let reasons = errors.into_iter().map(|error| with_advice(&error.into())).collect();
            Error::Server { reasons, exit_code: EXIT_USAGE }
        }
        error => Error::Server { reasons: vec![with_advice(&error)], exit_code: exit_code(&error) },
    }
}

fn with_advice(error: &ServerError) -> String {
    let advice = match error {
        ServerError::Config(ConfigError::Unreadable { path, source }) => advice(path, source),
        ServerError::Node(Replica(strandline_replication::Error::Corruption { .. })) => {
            format!(
                "; {REPLACE_NODE}; if no other node is left, see `strandline repair DIR \
                 --without-peers`"
            )
        }
        ServerError::Node(Replica(error)) => advice_on(error),
        _ => String::new(),
    };
    format!("{error}{advice}")
}

fn exit_code(error: &ServerError) -> u8 {
    match error {
        ServerError::Config(ConfigError::Unreadable { .. }) => EXIT_CANNOT,
        ServerError::Config(_)
        | ServerError::Public(_)
        | ServerError::UsersMissing
        | ServerError::Node(InvalidInput(_) | Unauthenticated)
        | ServerError::Unauthenticated
        | ServerError::Tls(_) => EXIT_USAGE,
        _ => EXIT_CANNOT,
    }
}
