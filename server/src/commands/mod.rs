//! The commands that need the connection, the server or the cluster. The data commands are in
//! [`strandline_redis`].

pub mod admin;
pub(crate) mod cluster;
mod context;
pub(crate) mod functions;
pub mod proxy;
pub(crate) mod sentinel;
pub mod session;

pub use context::{Context, ReplyMode, State};
