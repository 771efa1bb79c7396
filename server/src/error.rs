//! The errors of starting and stopping a server.

use std::net::SocketAddr;

use crate::config::ConfigError;

/// Why the server cannot start, or did not stop cleanly.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The server would be open to other machines without a password.
    #[error(
        "{0} can be reached from other machines: set a password with --requirepass, listen on \
         127.0.0.1, or allow it with --insecure"
    )]
    Public(SocketAddr),
    /// Only users from the settings have protected the data, and they are gone.
    #[error(
        "an ACL file or `user` settings have protected this data, and without them clients would \
         need no password: start the server with those users again, or with --requirepass"
    )]
    UsersMissing,
    /// An address for clients cannot be bound.
    #[error(
        "cannot listen on {address}: {source}; stop the program that uses the port, or choose \
         another port with --listen"
    )]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The system's error.
        source: std::io::Error,
    },
    /// The address in `http` cannot be bound.
    #[error("cannot serve HTTP on {address}: {source}; choose another port with --http")]
    HttpListen {
        /// The address.
        address: SocketAddr,
        /// The system's error.
        source: std::io::Error,
    },
    /// The directory of a node that joins by `CLUSTER MEET` cannot be used.
    #[error("cannot use {} for a node with cluster-enabled yes: {source}", dir.display())]
    Membership {
        /// The directory.
        dir: std::path::PathBuf,
        /// The reason.
        source: std::io::Error,
    },
    /// The nodes are reachable from other machines, but have neither a secret nor TLS.
    #[error(
        "the nodes of the cluster can be reached from other machines, so they must authenticate \
         each other: give all of them the same --cluster-secret-file, or create certificates with \
         `strandline cluster certificates`"
    )]
    Unauthenticated,
    /// The TLS settings are incomplete, or their files cannot be loaded.
    #[error("{0}")]
    Tls(String),
    /// The cluster node cannot be opened or closed.
    #[error(transparent)]
    Node(strandline_node::Error),
    /// The store cannot be opened or closed.
    #[error(transparent)]
    Store(#[from] strandline_engine::Error),
    /// The system refused a thread or an event loop.
    #[error("the system refused a resource: {0}")]
    System(std::io::Error),
    /// A thread panicked.
    #[error("thread {0} panicked: report this as a bug")]
    Panicked(String),
}

impl From<strandline_node::Error> for Error {
    fn from(error: strandline_node::Error) -> Self {
        match error {
            strandline_node::Error::Unauthenticated => Error::Unauthenticated,
            strandline_node::Error::Storage(error) => Error::Store(error),
            error => Error::Node(error),
        }
    }
}

/// The result of starting or stopping a node.
pub type Result<T> = std::result::Result<T, Error>;
