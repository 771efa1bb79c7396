//! The work of a server as a node of a cluster: joining one, moving slots, passing messages between
//! the nodes, and the commands `CLUSTER`, `DATABASE`, `MEMBER` and `ROLE`.

pub(crate) mod commands;
pub(crate) mod credentials;
pub(crate) mod elected;
pub(crate) mod forming;
pub(crate) mod lifecycle;
pub(crate) mod member;
pub mod moves;
pub(crate) mod relay;
pub(crate) mod roles;
pub mod state;
pub(crate) mod users;
