//! The Redis data model: the wire protocol, the data commands and the state machine that executes
//! them. This crate uses no sockets, threads or clocks, so the simulator can run it unchanged.
//!
//! - [`resp`] parses requests and writes replies.
//! - [`commands`] has the command table and one handler for each command.
//! - [`types`] builds hashes, lists, sets and sorted sets from rows.
//! - [`state`] is the state machine, with the interfaces through which handlers read and write.
//! - [`session`] has transactions, pub/sub and the lines of blocked clients.
//! - [`slots`] has the ownership of hash slots, and moves them between groups.
//! - [`acl`] defines users and checks their permissions.
//! - [`rdb`] reads the files and `DUMP` payloads of Redis.
//! - [`encoding`] defines the stored formats.

pub mod acl;
pub mod commands;
pub mod encoding;
pub mod error;
pub mod rdb;
pub mod resp;
pub mod session;
pub mod slots;
pub mod state;
#[cfg(test)]
mod tests;
pub mod types;
