//! The Strandline server, which serves Redis clients.
//!
//! A [`connection`] parses requests on one of the event loop threads. It answers a read at once
//! from a view of the store. It sends a write to the executor of the group's leader, which returns
//! the reply once the changes are committed.
//!
//! The modules, from the wiring at the top to the settings at the bottom:
//!
//! | module | purpose |
//! |---|---|
//! | [`runtime`] | start, shutdown, housekeeping and the wiring of the parts |
//! | [`connection`] | sockets, the pipeline, the batch and the dispatch of commands |
//! | [`monitor`] | the status, metrics, the dashboard, alerts and `INFO` |
//! | `fanout` | the server commands that the forward port executes on all nodes |
//! | [`cluster`], [`replicaof`], `sentinel`, [`backup`], `export` | one feature each, with its state, commands and tasks |
//! | [`clients`] | logins, transactions, subscriptions, tracking and overload control |
//! | [`proxy`] | the forwarding of commands to the nodes that own their slots |
//! | [`core`] | stores, routing, users, counters and events, which all features share |
//! | `peers` | calls and streams between the nodes |
//! | [`net`] | sockets, TLS and addresses |
//! | [`error`] | the reasons why a server cannot start |
//! | [`config`] | the settings |
//!
//! The command line and the tests start a server with [`runtime::start::start`].
//!
//! # Terms
//!
//! The modules use these terms, and `docs/glossary.md` has more.
//!
//! | term | meaning |
//! |---|---|
//! | group | One log with its engine and state machine, either local or replicated with Raft. |
//! | store | This node's replica of one group. |
//! | executor | Runs a group's writes on its leader, and logs the rows that they have changed. |
//! | round | The requests that an executor runs together and commits together. |
//! | cluster map | The versioned list of a cluster's nodes, databases, slots and replicas. |
//! | sharded | Said of a database that hashes all keys into slots, as Redis Cluster does. |
//! | home | The group that holds the keys of a database that is not sharded. |
//! | spread prefix | A key prefix whose keys were moved from the home to several groups. |
//! | forward port | A port on which a node proxies commands instead of replying `MOVED`. |
//! | lane | An internal connection over which the proxy runs one client's requests in one group. |
//! | receipt | The ID under which an executor keeps a reply, so that a repeated request runs once. |
//! | `UNKNOWN` | The error reply for a write that may or may not have been executed. |

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

const _: () = assert!(
    cfg!(any(debug_assertions, feature = "canary")) || !strandline_disk::canary::COMPILED,
    "a release build of the server has no canaries unless its feature `canary` asks for them"
);

pub mod backup;
pub mod clients;
pub mod cluster;
pub mod config;
pub mod connection;
pub mod core;
pub mod error;
mod export;
mod fanout;
#[cfg(test)]
mod fixture;
pub mod monitor;
pub mod net;
mod peers;
pub mod proxy;
pub mod replicaof;
pub mod runtime;
mod sentinel;
mod sync;
