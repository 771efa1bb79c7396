//! The work of a server as a node of a cluster: joining one, moving slots, and passing messages and
//! invalidations between the nodes.

pub(crate) mod credentials;
pub mod feeds;
pub(crate) mod forming;
pub(crate) mod lifecycle;
pub mod moves;
pub(crate) mod planner;
pub(crate) mod relay;
pub(crate) mod users;
