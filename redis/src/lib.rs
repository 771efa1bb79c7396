//! The Redis data model: the wire protocol, the data commands and the state machine that executes
//! them. This crate uses no sockets, threads or clocks, so the simulator can run it unchanged.

pub mod commands;
pub mod encoding;
pub mod error;
pub mod resp;
pub mod state;
