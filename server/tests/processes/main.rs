//! Integration tests of the server. They form one binary, because linking dominates the build time.

#![allow(clippy::unwrap_used)]

mod cli;
mod client;
mod cluster;
mod common;
mod operations;
mod replicaof;
mod session;
mod sharding;
mod storage;
mod transcript;
