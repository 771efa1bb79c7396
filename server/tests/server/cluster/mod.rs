//! Clusters of real nodes on loopback: formed, asked, and killed under their clients.

mod compression;
mod formation;
mod harness;
mod sessions;
mod stale_reads;
mod wait;
