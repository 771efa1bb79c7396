//! Tests that run commands against the state machine on an in-memory store.

mod behaviour;
mod collections;
#[cfg(unix)]
mod differential;
mod documentation;
mod dump;
pub(crate) mod fixture;
mod keys;
mod sort_and_geo;
mod storage;
mod streams;

/// Returns the seed in `STRANDLINE_SEED`, or a random one.
fn random_seed() -> u64 {
    let given = std::env::var("STRANDLINE_SEED").map(|seed| seed.parse().unwrap());
    given.unwrap_or_else(|_| std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), 0))
}
