//! Integration tests of the replication crate. Most run a whole cluster in one thread, on simulated
//! disks and a simulated network. They form one binary so that the harness is compiled once.
#![allow(clippy::unwrap_used)]

mod api;
mod common;
mod corruption;
mod group;
mod membership;
mod planner;
mod recovery;
mod scenarios;
mod snapshot;
