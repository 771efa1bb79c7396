//! The integration tests of the log, in one binary to save link time.
//!
//! By default, sweeps over seeds, faults and offsets try a sample. Set `STRANDLINE_EXHAUSTIVE=1`
//! for a larger one, or build with `--release` to try every case.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

mod api;
mod common;
mod corruption;
mod crash;
mod format;
mod real_disk;
mod recovery;
