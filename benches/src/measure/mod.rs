//! Comparison on a noisy machine: interleaved rounds, a disk probe, and counters.
//!
//! The threads of a load and their latencies are those of [`durability_bench::measure`].

pub mod device;
pub(crate) mod process;
pub mod rounds;
pub mod tally;
pub(crate) mod usage;
