//! The simulated cluster: nodes, their processes, the network and virtual time.

pub(crate) mod apply;
mod control;
pub(crate) mod executor;
pub mod network;
pub(crate) mod node;
mod process;
mod settling;
pub mod time;
