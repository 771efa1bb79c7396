//! Clusters of real processes on loopback, including leader failures under load.

mod backups;
mod fencing;
mod formation;
pub(crate) mod harness;
mod joining;
mod links;
mod missing_directory;
mod modes;
mod planned_work;
mod recovery;
mod removal;
mod sentinel;
mod sessions;
mod stale_reads;
mod wait;
