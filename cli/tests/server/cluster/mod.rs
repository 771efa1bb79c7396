//! Clusters of real processes on loopback, including leader failures under load.

mod backups;
mod formation;
pub(crate) mod harness;
mod missing_directory;
mod modes;
mod planned_work;
mod recovery;
mod sentinel;
mod sessions;
mod stale_reads;
mod wait;
