//! The write path: group commit and the threads that drive it.

pub(crate) mod commit_delay;
pub(crate) mod core;
pub(crate) mod depth_tuner;
pub(crate) mod driver;
pub(crate) mod plan;
pub(crate) mod waiters;
