//! A store that is replicated across several processes with Raft. Needs the feature `replicated`.
//!
//! It is the same [`Db`](crate::Db), opened with
//! [`Options::replicated`](crate::Options::replicated). Any node accepts writes and reads. A write
//! is acknowledged once a majority of the nodes has it on disk, and is applied exactly once even if
//! the leader dies. A read sees every write that was acknowledged before it, on any node.
//!
//! ```
//! use strandline::Db;
//! use strandline::replicated::NodeOptions;
//!
//! # let dir = tempfile::tempdir()?;
//! # let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
//! // A real cluster lists three or five nodes, "10.0.0.1:7101,10.0.0.2:7101,...", and needs no `init`.
//! let node = NodeOptions::new(&address, &address).init(true);
//! let db = Db::options().replicated(node).open(&dir)?;
//! db.put("order:1", "paid")?;
//! assert_eq!(db.get("order:1")?.unwrap(), "paid");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! [`Db::group`](crate::Db::group) leads to the members and the leader. A [`Node`] hosts several
//! independent stores.
//!
//! A node waits for the others only at its first start, until it has founded or joined its cluster.
//! Requests wait for a leader, for about the
//! [request timeout](NodeOptions::request_timeout). Each read, snapshot and transaction starts with
//! a round trip to a majority. [`Db::snapshot_async`](crate::Db::snapshot_async) and
//! [`Db::transact_async`](crate::Db::transact_async) wait for it without blocking, on any runtime.

mod group;
mod local_data;
mod node;
mod restore;

pub use crate::options::node::NodeOptions;
pub use group::{Group, Status};
pub use node::{Node, Recovery};
#[doc(hidden)]
pub use restore::restore_with;
pub use restore::{RestoredCluster, restore};
pub use strandline_node::{CommitRule, Mode, ModeChange, Route, Secret};
/// Needs the feature `tls`.
///
#[cfg(feature = "tls")]
pub use strandline_node::{Tls, TlsStage, UnknownTlsStage};
