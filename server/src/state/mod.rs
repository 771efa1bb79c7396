//! The state that all parts of a server share.

pub(crate) mod audit;
pub mod auth;
pub mod backups;
pub mod client;
pub mod cluster;
mod command_id;
pub mod events;
pub mod overload;
pub mod routing;
pub mod scripts;
pub mod server;
pub mod shutdown;
pub mod stats;
pub mod stores;
pub(crate) mod takeover;

pub(crate) use command_id::CommandId;
pub use server::Core;
pub use stores::{StandaloneStore, Store, Stores};
