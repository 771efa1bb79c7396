//! Strandline's fuzz targets, as plain functions of a byte string.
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
mod seal;
mod seeds;
mod store;
mod targets;

pub use crash_fuzzer::Choices;
pub use seeds::seeds;

/// A fuzz target.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// The name of its program and of its corpus directory.
    pub name: &'static str,
    /// Runs the target on one input.
    pub run: fn(&[u8]),
    /// The approximate speed in a debug build, in tens of inputs per second. The tests use it to
    /// decide how many random inputs to try.
    pub pace: usize,
}

/// All targets. `fuzz_targets/` has a program for each.
pub const TARGETS: &[Target] = &[
    Target { name: "record", run: targets::record::run, pace: 1000 },
    Target { name: "request", run: targets::request::run, pace: 300 },
    Target { name: "dump", run: targets::dump::run, pace: 500 },
    Target { name: "entry", run: targets::entry::run, pace: 100 },
    Target { name: "segment", run: targets::segment::run, pace: 250 },
    Target { name: "table", run: targets::table::run, pace: 100 },
    Target { name: "manifest", run: targets::manifest::run, pace: 50 },
    Target { name: "log_model", run: targets::log_model::run, pace: 50 },
    Target { name: "store_model", run: targets::store_model::run, pace: 5 },
];

/// Finds a target by name.
///
/// # Panics
///
/// Panics if there is no such target.
#[must_use]
pub fn target(name: &str) -> Target {
    let found = TARGETS.iter().find(|target| target.name == name);
    *found.unwrap_or_else(|| panic!("no target {name}"))
}

/// Runs a target on the files named on the command line, to reproduce a failure without libFuzzer.
///
/// # Errors
///
/// Fails if a file cannot be read.
pub fn replay(name: &str) -> std::io::Result<()> {
    let target = target(name);
    for path in std::env::args_os().skip(1) {
        println!("{name}: {}", path.display());
        (target.run)(&std::fs::read(path)?);
    }
    Ok(())
}

/// Defines a target's entry point: libFuzzer's under cargo-fuzz, and otherwise [`replay`].
#[macro_export]
macro_rules! program {
    ($name:literal) => {
        #[cfg(fuzzing)]
        libfuzzer_sys::fuzz_target!(|data: &[u8]| ($crate::target($name).run)(data));

        #[cfg(not(fuzzing))]
        fn main() -> std::io::Result<()> {
            $crate::replay($name)
        }
    };
}
