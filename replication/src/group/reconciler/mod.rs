//! Moves a group's membership toward the cluster map.
//!
//! An operator adds and removes replicas by changing the map. The leader compares the map with
//! Raft's membership and takes one step at a time.

mod identity;
mod review;
mod steps;

pub(super) use self::review::{Reconciler, Review};
pub(super) use self::steps::{is_caught_up, keeps_up};
