//! The client protocol, tested over sockets against a standalone node.

mod balanced;
mod connection;
mod differential;
mod redis_crate;
#[cfg(feature = "lua")]
mod scripts;
