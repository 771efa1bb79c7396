//! Drives the Raft replica of a cluster node.

mod answer;
pub mod driver;
mod forward;
pub mod group;
pub mod health;
pub mod members;
mod proposing;
pub mod question;
pub mod time;
mod transfer_leadership;

#[cfg(feature = "tls")]
pub use strandline_node::transport::tls;
pub use strandline_node::transport::{Frame, Inbox, Peers, Secret, Security, link, peers, secret};
pub use strandline_replication::group::{NodeInfo, NodeList, PeerAddresses, nodes};
