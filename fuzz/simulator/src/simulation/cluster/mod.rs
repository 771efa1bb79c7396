//! The simulated cluster: nodes and their processes.

pub(crate) mod apply;
mod control;
pub(crate) mod executor;
pub(crate) mod node;
mod process;
mod settling;
