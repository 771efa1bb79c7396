//! The state that all parts of a server share.

pub mod auth;
pub mod client;
pub mod events;
pub mod overload;
pub mod routing;
pub mod scripts;
pub mod server;
pub mod shutdown;
pub mod stats;
mod stores;

pub use server::Server;
pub use stores::{Store, Stores};
