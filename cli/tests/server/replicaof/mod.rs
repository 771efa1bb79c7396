//! `REPLICAOF` replication between real processes.

mod commands;
mod full_sync;
mod link_faults;
mod roles;
