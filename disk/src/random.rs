//! Seeded random numbers for the simulated disk, for the crates above this one, and for tests.
//!
//! The generator is SplitMix64. Its sequence must never change, because a seed recorded in a bug
//! report has to reproduce the failure later. It is not suitable for secrets.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

/// A random number generator whose sequence depends only on its seed.
///
/// ```
/// use strandline_disk::simulated::Random;
///
/// let (mut one, mut other) = (Random::new(7), Random::new(7));
/// assert_eq!(one.next_u64(), other.next_u64());
/// assert!(one.below(6) < 6);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Random {
    generator: SplitMix64,
}

/// The increment that SplitMix64 adds to its state before it computes an output.
const STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// The denominator of probabilities, which are given in thousandths.
pub const PER_MILLE: u32 = 1000;

impl Random {
    /// Creates a generator from a seed.
    pub fn new(seed: u64) -> Self {
        Self { generator: SplitMix64::seed_from_u64(seed) }
    }

    /// Returns the next number of the sequence.
    pub fn next_u64(&mut self) -> u64 {
        self.generator.next_u64()
    }

    /// Returns a number in `0..bound`.
    ///
    /// # Panics
    ///
    /// Panics if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        assert!(bound > 0, "the bound must be positive");
        let wide = u128::from(self.next_u64()) * u128::from(bound);
        u64::try_from(wide >> 64).expect("the upper half of 128 bits is 64 bits")
    }

    /// Returns an index in `0..len`.
    ///
    /// # Panics
    ///
    /// Panics if `len` is 0.
    pub fn index(&mut self, len: usize) -> usize {
        let bound = u64::try_from(len).expect("a length fits 64 bits");
        usize::try_from(self.below(bound)).expect("less than a length")
    }

    /// Returns true with a probability of `per_mille` / 1000.
    pub fn chance(&mut self, per_mille: u32) -> bool {
        self.below(u64::from(PER_MILLE)) < u64::from(per_mille)
    }

    /// Fills `bytes` with random data.
    pub fn fill(&mut self, bytes: &mut [u8]) {
        for piece in bytes.chunks_mut(8) {
            let noise = self.next_u64().to_le_bytes();
            piece.copy_from_slice(&noise[..piece.len()]);
        }
    }

    /// Derives a new generator, for a component whose random decisions must not affect others.
    #[must_use]
    pub fn split(&mut self) -> Random {
        Random::new(mix(self.next_u64()))
    }
}

/// The output function of SplitMix64, which maps distinct words to distinct, random-looking ones.
pub fn mix(word: u64) -> u64 {
    Random::new(word.wrapping_sub(STEP)).next_u64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sequence_of_a_seed_never_changes() {
        // If these values change, recorded seeds no longer reproduce their failures.
        let mut random = Random::new(0);
        assert_eq!(random.next_u64(), 0xe220_a839_7b1d_cdaf);
        assert_eq!(random.next_u64(), 0x6e78_9e6a_a1b9_65f4);
        assert_eq!(mix(STEP), 0xe220_a839_7b1d_cdaf);
    }

    #[test]
    fn indices_are_in_range_and_uniform() {
        let mut random = Random::new(1);
        let mut seen = [0_u32; 5];
        for _ in 0..5000 {
            seen[random.index(5)] += 1;
        }
        for count in seen {
            assert!((800..1200).contains(&count), "uneven: {seen:?}");
        }
    }

    #[test]
    fn chance_follows_the_given_probability() {
        let mut random = Random::new(2);
        assert!((0..1000).all(|_| !random.chance(0)));
        assert!((0..1000).all(|_| random.chance(PER_MILLE)));
        let hits = (0..10_000).filter(|_| random.chance(100)).count();
        assert!((850..1150).contains(&hits), "{hits} of 10000 at a chance of 100 per mille");
    }

    #[test]
    fn fill_and_split_produce_new_values() {
        let mut random = Random::new(3);
        let mut noise = [0_u8; 13];
        random.fill(&mut noise);
        assert_ne!(noise, [0; 13]);
        let mut child = random.split();
        assert_ne!(child.next_u64(), random.next_u64());
    }
}
