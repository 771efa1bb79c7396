//! What a group of replicas does, on simulated disks and a simulated network: one program, since each would
//! compile the same cluster anew.
#![allow(clippy::unwrap_used)]

#[path = "../common/mod.rs"]
mod common;
#[path = "../workload/mod.rs"]
mod workload;

mod branches;
mod cluster;
mod departures;
mod lag;
mod leases;
mod lost_files;
mod membership;
mod random;
mod reads;
mod rejoin;
mod repair;
mod repair_groups;
mod replace;
mod snapshots;
mod strangers;
mod transfers;
mod unreadable;
mod witness;
