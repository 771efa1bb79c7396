//! Chooses the records on which operations work, as the generators of YCSB do.
//!
//! The loaded records have the numbers `0..keys`, and the inserts of all threads continue that
//! series. A record can be chosen once it and all earlier ones have been acknowledged.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use strandline_disk::simulated::Random;

use super::Distribution;

/// The exponent of YCSB's Zipfian distribution.
const SKEW: f64 = 0.99;
/// YCSB draws a rank among this many items, whatever the number of keys, and hashes it to a key.
const ZIPFIAN_ITEMS: u64 = 10_000_000_000;

/// The numbers of the records of one store.
#[derive(Debug)]
pub(super) struct Numbers {
    loaded: u64,
    /// The number of the next insert.
    next: AtomicU64,
    /// All records below this number exist.
    existing: AtomicU64,
    /// The starts and ends of the inserts that were acknowledged before an earlier one.
    early: Mutex<BTreeMap<u64, u64>>,
}

impl Numbers {
    pub(super) fn new(loaded: u64) -> Numbers {
        Numbers { loaded, next: loaded.into(), existing: loaded.into(), early: Mutex::default() }
    }

    /// Returns the numbers for `count` new records.
    pub(super) fn reserve(&self, count: u64) -> Range<u64> {
        let first = self.next.fetch_add(count, Relaxed);
        first..first + count
    }

    /// Notes that the records of one reservation exist.
    pub(super) fn acknowledge(&self, numbers: Range<u64>) {
        let mut early = self.early.lock().expect("workers do not panic");
        early.insert(numbers.start, numbers.end);
        while let Some(end) = early.remove(&self.existing.load(Relaxed)) {
            self.existing.store(end, Release);
        }
    }

    /// Returns the number of a record that exists. There must be one.
    pub(super) fn choose(&self, distribution: Distribution, random: &mut Random) -> u64 {
        let existing = self.existing.load(Acquire);
        match distribution {
            Distribution::Uniform => random.below(existing),
            Distribution::Latest => existing - 1 - zipf(random, existing),
            Distribution::Zipfian => {
                // If ranks were hashed to the existing keys, each insert would move the popular
                // ones. So they are hashed to a range with room for inserts, as in YCSB.
                let room = self.loaded * existing.div_ceil(self.loaded).next_power_of_two();
                let mut numbers =
                    std::iter::repeat_with(|| fnv(zipf(random, ZIPFIAN_ITEMS)) % room);
                numbers.find(|number| *number < existing).expect("the series is endless")
            }
        }
    }
}

/// The hash FNV-1a, without its sign as in YCSB.
fn fnv(number: u64) -> u64 {
    let step = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    number.to_le_bytes().into_iter().fold(0xcbf2_9ce4_8422_2325, step).cast_signed().unsigned_abs()
}

/// Returns a number below `bound`. The probability of `n` is proportional to `(n + 1)^-SKEW`.
///
/// This is rejection sampling. The curve `min(1, x^-SKEW)` lies above that probability for all `x`
/// from `n` to `n + 1`, and its integral can be inverted. Few points are rejected.
fn zipf(random: &mut Random, bound: u64) -> u64 {
    assert!(bound > 0, "there is no record to choose");
    let mut fraction = || (random.next_u64() >> 11) as f64 / (1_u64 << 53) as f64;
    let rise = 1.0 - SKEW;
    let whole_area = ((bound as f64).powf(rise) - SKEW) / rise;

    loop {
        let area = fraction() * whole_area;
        let x = if area < 1.0 { area } else { (area * rise + SKEW).powf(1.0 / rise) };
        if fraction() < (x.max(1.0) / (x.floor() + 1.0)).powf(SKEW) {
            return (x as u64).min(bound - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zipf_follows_its_law() {
        let mut random = Random::new(1);
        let mut counts = [0.0; 20];
        for _ in 0..100_000 {
            counts[zipf(&mut random, 20) as usize] += 1.0;
        }

        let weight = |rank: i32| f64::from(rank).powf(-SKEW);
        let total: f64 = (1..=20).map(weight).sum();
        for (rank, count) in (1..).zip(counts) {
            let expected = 100_000.0 * weight(rank) / total;
            assert!((count - expected).abs() < 4.0 * expected.sqrt(), "{counts:?}");
        }
    }

    /// Regression: they got 60% of the operations.
    #[test]
    fn the_most_popular_hundredth_of_the_keys_gets_30_percent_as_in_ycsb() {
        let numbers = Numbers::new(100_000);
        let mut random = Random::new(1);
        let mut counts = vec![0; 100_000];
        for _ in 0..500_000 {
            counts[numbers.choose(Distribution::Zipfian, &mut random) as usize] += 1;
        }

        counts.sort_unstable();
        let percent = counts[99_000..].iter().sum::<u32>() / 5000;
        assert!((29..=31).contains(&percent), "{percent}");
    }

    /// Regression: each thread preferred its own inserts, and never read those of the others.
    #[test]
    fn latest_prefers_the_newest_record_that_has_no_pending_insert_before_it() {
        let numbers = Numbers::new(1000);
        let mut random = Random::new(1);
        let mut assert_newest = |newest| {
            let chosen: Vec<_> =
                (0..1000).map(|_| numbers.choose(Distribution::Latest, &mut random)).collect();
            assert_eq!(chosen.iter().max(), Some(&newest));
            assert!(chosen.iter().filter(|number| **number == newest).count() > 90);
        };

        let [first, second] = [2, 3].map(|count| numbers.reserve(count));
        numbers.acknowledge(second);
        assert_newest(999);
        numbers.acknowledge(first);
        assert_newest(1004);
    }
}
