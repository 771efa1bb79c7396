//! Authenticated and encrypted connections between the nodes of a cluster.
//!
//! | term | meaning |
//! |---|---|
//! | link | A lasting TCP connection that carries messages in one direction, from the node that dialed it. |
//! | frame | One message on a link. *Urgent* frames, such as heartbeats, overtake queued data. |
//! | stripe | One of up to four links to the same peer, with its own queue and thread. Each group uses one. |
//! | call | A short connection for one request and one response, which works before a node has an id. |
//! | datagram | A UDP packet for the heartbeats of the failure detector. |
//!
//! `Peers` is the entry point. Delivery is not guaranteed: frames are dropped when a connection
//! breaks or a queue is full, and the senders must cope with that.

pub(crate) mod calls;
mod datagrams;
pub mod link;
mod noise;
pub mod peers;
mod stage;
mod stripe;
#[cfg(feature = "tls")]
pub mod tls;

use strandline_replication::group::NodeId;

pub use crate::secret::{self, Secret};
pub use calls::{Greeter, Greeting};
pub use datagrams::DatagramStats;
pub use link::{Frame, FrameKind};
pub use peers::{Inbox, Peers, Security};
pub use stage::{TlsStage, UnknownTlsStage};
pub use stripe::Stripe;

/// Stands for a node whose id is unknown, irrelevant or not assigned yet. Ids start at 1.
pub(crate) const NO_NODE: NodeId = NodeId(0);
