//! Replicas that restart with a lost log tail or a replaced disk.

mod divergent_logs;
mod lost_files;
mod rejoin;
