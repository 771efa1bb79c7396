//! Tests that run commands against the state machine on an in-memory store.

mod collections;
#[cfg(unix)]
mod differential;
mod documentation;
mod dump;
mod field_expiry;
pub(crate) mod fixture;
mod keys;
mod large;
mod patches;
mod scripts;
mod sort;
mod storage;
mod streams;

/// Returns the seed in `STRANDLINE_SEED`, or a fixed one, so that `cargo test` is repeatable.
pub(crate) fn test_seed() -> u64 {
    std::env::var("STRANDLINE_SEED").map_or(1, |seed| seed.parse().unwrap())
}
