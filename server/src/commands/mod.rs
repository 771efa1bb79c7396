//! The commands that need the connection, the server or the cluster. The data commands are in
//! [`strandline_redis`].

pub(crate) mod admin;
pub(crate) mod cluster;
mod context;
pub(crate) mod functions;
mod next;
pub mod proxy;
pub(crate) mod sentinel;
mod server;
pub mod session;

pub(crate) use context::{Audience, ClientState, Context, ReplyMode};
pub(crate) use next::{Next, Wait};
pub use server::Server;
