//! Tests of the whole store, WAL and tree together, through the public API.

#![allow(clippy::unwrap_used)]

mod cold_reads;
#[path = "../common/mod.rs"]
mod common;
mod keyspace_options;
mod large_stores;
mod moving;
mod pacing;
mod regressions;
mod resources;
mod scrub;
mod simulation;
