//! The Redis data model: the wire protocol, the data commands, their executor and the state
//! machine. This crate uses no sockets, threads or clocks, so the simulator can run it unchanged.
//!
//! Each module imports only those below it:
//!
//! - [`feed`] sends the data and its changes to a Redis replica or an export.
//! - [`moves`] moves hash slots between groups.
//! - [`executor`] runs requests on the leader, and installs their changes on every replica.
//! - [`prefetch`] loads the rows of several commands from the disk together.
//! - [`acl`] defines users and checks their permissions.
//! - [`commands`] has the command table and one handler for each command.
//! - [`rdb`] reads and writes the files and `DUMP` payloads of Redis.
//! - [`types`] builds hashes, lists, sets and sorted sets from rows.
//! - [`state`] has the interfaces through which handlers read and write.
//! - [`slots`] has the ownership of hash slots.
//! - [`clients`] has the subscribers and the blocked clients of one node.
//! - [`request`] encodes the requests to the executor, and `parse` reads numbers and patterns.
//! - [`resp`] parses the requests of clients and writes replies.
//! - [`memory`] shares one budget among the running requests of a node.
//! - [`error`] has the errors of commands.
//! - [`encoding`] defines the stored formats.
//!
//! # Terms
//!
//! The modules use these terms, and `docs/glossary.md` has more.
//!
//! | term | meaning |
//! |---|---|
//! | group | One log with its engine and state machine, either local or replicated with Raft. |
//! | row | One key-value pair in the engine. A Redis key is stored as one or more rows. |
//! | head | The row under a Redis key. A large collection has further *element* rows. |
//! | view | A consistent read of the engine, which RocksDB calls a snapshot. |
//! | round | The requests that the leader's executor runs together and commits together. |
//! | install | To apply the rows of a committed round on a replica. |
//! | machine | The state machine, which installs rounds. |
//! | slice | A bounded piece of background work, between which client requests run. |
//! | home | The group that holds the keys of a database that is not sharded. |
//! | rule, block | A rule gives the keys with one prefix a block of 1,024 hash slots of their own. |

pub mod acl;
pub mod clients;
pub mod commands;
pub mod encoding;
pub mod error;
pub mod executor;
pub mod feed;
pub mod memory;
pub mod moves;
mod parse;
pub mod prefetch;
pub mod rdb;
pub mod request;
pub mod resp;
pub mod slots;
pub mod state;
#[cfg(test)]
mod tests;
pub mod types;

/// The most bytes of one command or transaction.
pub const COMMAND_LEN_MAX: usize = 48 << 20;
