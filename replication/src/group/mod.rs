//! One node's part in a replication group, without clocks, threads or sockets.

pub mod addresses;
mod machine;
pub mod nodes;
mod reply_cache;

pub use addresses::PeerAddresses;
pub use machine::{Machine, ReplyBuffer};
pub use nodes::{NodeInfo, NodeList};
pub use reply_cache::{CACHED_REPLY_LEN_MAX, ReplyCache, RequestState};
