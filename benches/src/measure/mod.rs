//! Measurement on a noisy machine: interleaved rounds, a disk probe, and counters.

pub mod device;
pub mod probe;
pub(crate) mod process;
pub mod rounds;
pub(crate) mod synced;
pub mod tally;
pub(crate) mod usage;
