//! The injection of faults, and scripted failure scenarios.

pub(crate) mod figure8;
pub(crate) mod joint_partition;
mod lost_writes;
pub(super) mod membership;
pub(super) mod modes;
pub(super) mod nemesis;
pub(super) mod node_loss;
pub(super) mod outdated_files;
pub(crate) mod stale_admission;
pub(crate) mod stale_leader;
