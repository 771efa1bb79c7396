//! The Strandline server, which serves Redis clients.
//!
//! A [`connection`] parses requests on one of the event loop threads. It answers a read at once
//! from a view of the store. It sends a write to the executor of the group's leader, which returns
//! the reply once the changes are committed.
//!
//! The [`admin`] commands act on the connection or the server.
//!
//! The command line and the tests start a server with [`runtime::start::start`].

const _: () = assert!(
    cfg!(any(debug_assertions, feature = "canary")) || !strandline_wal::canary::COMPILED,
    "a release build of the server has no canaries unless its feature `canary` asks for them"
);

pub mod admin;
pub mod backup;
pub mod config;
pub mod connection;
pub mod monitor;
pub mod overload;
pub mod replicaof;
pub mod routing;
pub mod runtime;
mod sentinel;
