//! `REPLICAOF` replication between real processes.

mod commands;
mod full_sync;
pub(crate) mod harness;
mod link_faults;
mod roles;
