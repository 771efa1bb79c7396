//! The commands that need the connection, the server or the cluster. The data commands are in
//! [`strandline_redis`].

pub mod admin;
pub(crate) mod cluster;
pub mod proxy;
pub(crate) mod sentinel;

pub use crate::connection::{Context, ReplyMode};
pub use crate::state::Server;
