//! What the log does on a simulated disk, seed by seed and fault by fault.
#![allow(clippy::unwrap_used)]

#[path = "../common/mod.rs"]
mod common;

mod announced_early;
mod astray;
mod cap;
mod compression;
mod failing_sync;
mod footers;
mod ghosts;
mod last_spare;
mod late;
mod opening;
mod opening_faults;
mod parts;
mod recovery_points;
mod regressions;
mod repair;
mod reset;
mod shared_disk;
mod unknown;
mod unreadable;
mod whole;
