//! Decides which replication group executes a command.
//!
//! A node hosts one [`Store`](crate::runtime::store::Store) for each group of which it has a
//! replica. [`Stores`] is that set, and a connection's [`Route`] is the store that its current
//! command uses.

mod route;
mod stores;

pub use route::{NO_REPLICA, Route};
pub use stores::Stores;
