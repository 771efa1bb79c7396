//! The Redis data model: the wire protocol, the data commands, their executor and the state
//! machine. This crate uses no sockets, threads or clocks, so the simulator can run it unchanged.
//!
//! - [`resp`] parses requests and writes replies.
//! - [`commands`] has the command table and one handler for each command.
//! - [`types`] builds hashes, lists, sets and sorted sets from rows.
//! - [`executor`] runs commands, transactions and blocking commands on the leader.
//! - [`state`] has the interfaces through which handlers read and write, and installs their changes.
//! - [`session`] has the subscribers and the blocked clients of one node.
//! - [`slots`] has the ownership of hash slots, and moves them between groups.
//! - [`acl`] defines users and checks their permissions.
//! - [`rdb`] reads the files and `DUMP` payloads of Redis.
//! - [`encoding`] defines the stored formats.

pub mod acl;
pub mod commands;
pub mod encoding;
pub mod error;
pub mod executor;
pub mod rdb;
pub mod resp;
pub mod session;
pub mod slots;
pub mod state;
#[cfg(test)]
mod tests;
pub mod types;
