//! A store that is replicated across several processes with Raft.
//!
//! Each process opens a [`Node`] and its [`Group`]. Any node accepts writes and reads, and a write
//! is acknowledged once a majority of the nodes has it on disk.
//!
//! ```no_run
//! use strandline::replicated::{Batch, Error, GroupOptions, KeyspaceId, Node, NodeOptions, Read};
//!
//! let peers = "1=10.0.0.1:7101,2=10.0.0.2:7101,3=10.0.0.3:7101";
//! let node = Node::open("data", NodeOptions::new(1, peers)?.secret_file("secret"))?;
//! let orders = node.group(GroupOptions::default())?;
//!
//! let mut batch = Batch::new();
//! batch.put(KeyspaceId::DEFAULT, b"order:1", b"paid")?;
//! match orders.write(&batch) {
//!     Ok(index) => println!("committed at {index}"),
//!     Err(Error::Unknown) => println!("may have been applied"),
//!     Err(error) => return Err(error), // Nothing was written.
//! }
//! let status = orders.read()?.get(KeyspaceId::DEFAULT, b"order:1")?;
//! # Ok::<(), Error>(())
//! ```
//!
//! [`Group::write_once`] makes retries safe, and [`Node::group_with`] replicates your own
//! [`Machine`]. The store runs its own threads, so you need no async runtime; the `_async` methods
//! work on any executor.

#[cfg(feature = "tls")]
pub use strandline_node::Tls;
pub use strandline_node::backup;
pub use strandline_node::{
    AdminCommand, Batch, Changes, ClusterId, ClusterStatus, CommitRule, CommittedEntry, Copies,
    DbOptions, Direction, Entry, EntryHeader, Error, Group, GroupOptions, GroupStatus, Hop, Index,
    KeyspaceId, LogId, Machine, MemberRole, Mode, ModeChange, ModeStatus, Node, NodeId, NodeInfo,
    NodeList, NodeOptions, Op, OpKind, Payload, PeerState, PeerStatus, Range, Read, Refusal,
    ReplyBuffer, Request, Result, Role, Route, Secret, Session, Status, StorageError, Subscription,
    View, WRITE_LEN_MAX,
};
