//! Measurement on a noisy machine: interleaved rounds, a disk probe, and counters.

pub mod device;
pub(crate) mod process;
pub mod rounds;
pub mod tally;
pub(crate) mod usage;
