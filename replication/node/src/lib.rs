//! Runs replicated groups, for the server and for `strandline::replicated`. Programs should use
//! that module instead of this crate.
//!
//! A [`Node`] is one process's membership in a cluster. It hosts one or more [`GroupHandle`]s, each
//! a log replicated by Raft, a storage engine and a state machine. Any node accepts writes and
//! reads.
//!
//! ```
//! use strandline_node::{Joining, NodeOptions};
//!
//! # let dir = tempfile::tempdir()?;
//! # let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
//! // A real cluster lists three or five nodes: "10.0.0.1:7101,10.0.0.2:7101,...".
//! let node = Joining::start(dir.path(), NodeOptions::new(&address, &address)?)?.init()?;
//! assert_eq!(node.map().map(|map| map.groups.len()), Some(1));
//! node.close()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! The crate runs its own threads, so the caller needs no async runtime. The `_async` methods work
//! on any executor. The blocking methods must not be called from an async task.
//!
//! The protocol logic is in `strandline-replication`. This crate adds the threads, the clocks and
//! the network.
//!
//! | module | purpose |
//! |---|---|
//! | `joining` | founds or joins a cluster, and so creates the `Node` |
//! | `node` | opens and removes replicas, and runs the periodic work of a cluster member |
//! | `group` | runs one group: proposals, reads, and the threads that step its Raft replica |
//! | `transport` | encrypted connections between the nodes |
//! | `platform` | clocks, threads, disks and sockets, which are either real or simulated |
//!
//! A replica is *idle* after two seconds with nothing but heartbeats, and *busy* otherwise. A
//! message is *brief* if it is short and handling it never waits for the disk. The threads are:
//!
//! | thread | one per | work |
//! |---|---|---|
//! | replica | busy group | ticks Raft, and handles the inputs that other threads queue for it |
//! | executor | busy group | runs slow requests on the leader, if the machine has an executor |
//! | apply | busy group | runs the state machine for commands and for large entries |
//! | commit (two threads) | busy group | writes and syncs the log, and acknowledges what is durable |
//! | `control` | node | decides the cluster map with the other nodes, and sends heartbeats |
//! | `joining` | node without a cluster | contacts the nodes in `join` until it has founded or joined a cluster |
//! | `links` | core, but at most four, and at most one per group | receives from peers, handles brief messages, and sends long ones |
//! | `host` | node | opens and removes replicas as the cluster map says |
//! | `services` | node | handles requests from other nodes |
//!
//! A group borrows its threads from the process's pool, and returns them after a few seconds
//! without work. All idle groups send and answer their heartbeats on one thread.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

#[doc(hidden)]
pub mod backup;
#[doc(hidden)]
pub mod breaker;
mod error;
mod fence;
mod group;
mod introduction;
mod joining;
#[doc(hidden)]
pub mod logins;
#[doc(hidden)]
pub mod memory;
mod node;
mod options;
mod passwords;
#[doc(hidden)]
pub mod platform;
pub mod secret;
mod sync;
#[doc(hidden)]
pub mod transport;

pub use error::{Error, Result};
pub use fence::Fence;
pub use group::client::Proposed;
#[doc(hidden)]
pub use group::network::control::FENCED_FILE;
pub use group::network::services::{REQUEST_LEN_MAX, RequestError, service};
pub use group::{ClusterStatus, GroupHandle, GroupStatus};
pub use joining::Joining;
pub use node::{Groups, Hosted, Node, check_zone};
#[doc(hidden)]
pub use node::{check_forgotten_groups, with_placement};
pub use options::{GroupOptions, LocalData, NodeOptions, TICK};
pub use passwords::{PasswordSource, Passwords};
pub use strandline_engine::{
    Batch, Changes, Direction, EngineOptions, Entry, EntryHeader, Error as StorageError, Index,
    KeyspaceId, Op, OpKind, Range, Read, View,
};
pub use strandline_replication::cluster;
pub use strandline_replication::cluster::{CommitRule, Mode, ModeChange, Route};
pub use strandline_replication::group::{
    AdminCommand, Application, ClusterId, Completion, CompletionSink, Copies, Failure, GroupId,
    LogId, NodeId, NodeInfo, NodeList, Refusal, ReplyBuffer, Tag, Waiter,
};
pub use strandline_replication::group::{Hop, ModeStatus};
pub use strandline_replication::{MemberRole, PeerState, PeerStatus, Request, Role, Status};
#[cfg(feature = "tls")]
pub use transport::tls::Tls;
pub use transport::{DatagramStats, Secret, TlsStage, UnknownTlsStage};
