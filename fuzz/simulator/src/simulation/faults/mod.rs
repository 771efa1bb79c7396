//! The injection of faults, and scripted failure scenarios.

pub(crate) mod figure8;
pub(crate) mod joint_partition;
mod lost_writes;
mod membership;
mod modes;
mod nemesis;
mod node_loss;
pub(crate) mod stale_leader;
