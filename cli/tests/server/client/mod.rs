//! The client protocol, tested over sockets against a standalone node.

mod connection;
#[cfg(feature = "lua")]
pub(crate) mod functions;
mod redis_crate;
#[cfg(feature = "lua")]
mod scripts;
