//! The engine's fuzz targets, as plain functions of a byte string. The server's are in
//! `server/fuzz`.
//!
//! A target panics if Strandline panics, loses or changes acknowledged data, or fails to detect
//! corruption. The programs in `fuzz_targets/` pass these functions to libFuzzer. Built without it,
//! they replay the files on their command line. `tests/corpora.rs` runs every target on a stable
//! toolchain.
//!
//! An input is either the raw bytes for a decoder or a sequence of [`Choices`] that describes a
//! corruption or a series of operations. Every input is valid, so no mutation is wasted. When an
//! input is exhausted, all remaining choices are 0.

mod corruption;
mod runner;
mod seal;
mod seeds;
mod store;
mod targets;

pub use crash_fuzzer::Choices;
pub use runner::{Suite, Target};

/// The engine's targets.
pub const SUITE: Suite = Suite {
    package: env!("CARGO_PKG_NAME"),
    root: env!("CARGO_MANIFEST_DIR"),
    targets: TARGETS,
    seeds: seeds::seeds,
};

const TARGETS: &[Target] = &[
    Target { name: "record", run: targets::record::run, pace: 1000 },
    Target { name: "entry", run: targets::entry::run, pace: 50 },
    Target { name: "segment", run: targets::segment::run, pace: 250 },
    Target { name: "table", run: targets::table::run, pace: 100 },
    Target { name: "manifest", run: targets::manifest::run, pace: 50 },
    Target { name: "log_model", run: targets::log_model::run, pace: 50 },
    Target { name: "store_model", run: targets::store_model::run, pace: 5 },
];
