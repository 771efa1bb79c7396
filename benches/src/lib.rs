//! Benchmarks that compare Strandline with other stores on the same machine.
//!
//! The `compare` program runs Strandline and its *peers*, which in this crate are the stores that
//! it is compared with. They take turns in interleaved rounds, and the program prints their
//! throughput, latency and disk usage:
//!
//! ```text
//! cargo run --release -p strandline-benches --bin compare -- engine
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | [`suites`] | the rows of each comparison |
//! | [`sustained`] | long loads, measured for one store at a time |
//! | [`report`] | table and JSON output |
//! | [`peers`] | how each store is configured and opened |
//! | [`workloads`] | the operations that are measured |
//! | [`measure`] | interleaved rounds and disk counters |

pub mod measure;
pub mod peers;
pub mod random;
pub mod report;
pub mod suites;
pub mod sustained;
pub mod workloads;
