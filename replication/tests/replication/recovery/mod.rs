//! Replicas that restart with a lost log tail or a replaced disk.

mod lost_files;
mod rejoin;
mod resuming;
