//! The choice of faults for a run, their injection, and scripted failure scenarios.

pub(crate) mod figure8;
pub(crate) mod joint_partition;
pub(crate) mod membership;
mod modes;
mod nemesis;
mod node_loss;
pub mod profiles;
pub(crate) mod stale_leader;
pub mod swarm;
