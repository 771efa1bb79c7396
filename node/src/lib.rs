//! Runs a replicated state machine: the threads, clocks and network around `strandline-replication`.

pub mod clock;
pub mod memory;
pub mod transport;
