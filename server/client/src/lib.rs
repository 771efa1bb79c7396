//! The Redis client with which the command line talks to servers, and servers to each other.
//!
//! | part | job |
//! |---|---|
//! | [`Scanner`] | finds where a reply ends, without decoding or copying it |
//! | [`Reply`] | a decoded RESP2 reply |
//! | [`Failure`] | says whether a command that got an error was executed |
//! | [`Connection`] | a blocking, pipelined connection, with [`Tls`] and a [`Login`] if needed |
//! | `access` | the flags with which a subcommand connects, with the feature of that name |
//!
//! The first three do no I/O. The proxy uses them on its lanes.
//!
//! A server is not trusted. The size and the nesting of its replies, and the time that it takes to
//! send them, are limited, so connecting to the wrong address gives an error and nothing worse.

#[cfg(feature = "access")]
pub mod access;
mod connection;
mod failure;
mod reply;
mod scanner;
mod tls;

pub use connection::{ConnectError, Connection, Login, Options, wait};
pub use failure::{Cause, Failure};
pub use reply::Reply;
pub use scanner::{REPLY_LEN_MAX, Scanner, split_array, split_replies};
pub use tls::{NameCheck, Tls, TlsError, TlsFiles};

/// The name of the library with which an import introduces itself. The trial of a prefix does not
/// count its requests, because it learns a new rule only after a moment, and then follows it.
pub const IMPORT_LIBRARY: &str = "strandline-import";
