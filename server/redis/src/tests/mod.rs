//! Tests that run commands against the state machine on an in-memory store.

mod collections;
#[cfg(unix)]
mod differential;
mod documentation;
mod dump;
mod field_expiry;
pub(crate) mod fixture;
mod hostile;
mod keys;
mod lists;
mod memory;
mod patches;
pub(crate) mod runner;
mod scripts;
mod spreading;

use strandline_disk::random::Random;

/// Returns a generator with the seed in `STRANDLINE_SEED`, or with a fixed one, so that
/// a test run is repeatable. It prints the seed.
pub(crate) fn seeded_random() -> Random {
    let seed = std::env::var("STRANDLINE_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("seed {seed}");
    Random::new(seed)
}
