//! The pairs of `compare api`. They are computed from their numbers, so that fetching them from
//! memory is no part of a measurement.

use std::ops::Deref;

use crate::random::Random;

/// The longest key that can be asked for.
pub const KEY_LEN_MAX: usize = 128;

/// Values start at this many different places in the pool.
const POOL_STARTS: u64 = 1 << 20;

/// A prime that exceeds any number of pairs. Multiplying by it therefore permutes their numbers.
const SCATTER: u64 = 4_294_967_311;

/// A key, which starts with a number in an encoding that keeps its order.
#[derive(Clone, Copy, Debug)]
pub struct Key {
    bytes: [u8; KEY_LEN_MAX],
    len: usize,
}

impl Deref for Key {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// The pairs with the numbers below `pairs`.
#[derive(Debug)]
pub(super) struct Data {
    pub(super) pairs: u64,
    pub(super) value_len: usize,
    key_len: usize,
    /// Each run of 16 random bytes occurs twice, so that a value compresses to about half.
    pool: Vec<u8>,
}

impl Data {
    pub(super) fn new(pairs: u64, key_len: usize, value_len: usize) -> Data {
        assert!((8..=KEY_LEN_MAX).contains(&key_len) && pairs < SCATTER);
        let halves = Random::new(1).bytes((POOL_STARTS as usize + value_len) / 2 + 16);
        let pool = halves.chunks(16).flat_map(|run| run.repeat(2)).collect();
        Data { pairs, value_len, key_len, pool }
    }

    pub(super) fn key(&self, number: u64) -> Key {
        self.key_with(2 * number)
    }

    /// Returns a key between those of the pairs `number` and `number + 1`.
    pub(super) fn missing_key(&self, number: u64) -> Key {
        self.key_with(2 * number + 1)
    }

    fn key_with(&self, start: u64) -> Key {
        let mut key = Key { bytes: [b'.'; KEY_LEN_MAX], len: self.key_len };
        key.bytes[..8].copy_from_slice(&encode(start));
        key.bytes[8..16].copy_from_slice(&encode(mix(start)));
        key
    }

    pub(super) fn value(&self, number: u64) -> &[u8] {
        &self.pool[(mix(number) % POOL_STARTS) as usize..][..self.value_len]
    }

    /// Returns whether a pair that was read is right, by its length and its last byte. It reads
    /// each cache line of the value, because a caller has no use for a mere pointer.
    pub(super) fn is_right(&self, key: &[u8], value: &[u8]) -> bool {
        touch(value) == self.value_len && value.last() == self.value(number_of(key)).last()
    }
}

/// Reads each cache line of `value`, and returns its length.
pub(super) fn touch(value: &[u8]) -> usize {
    std::hint::black_box(value.chunks(64).map(|line| line[0]).max());
    value.len()
}

/// Returns a different number below `count` for each `turn` below `count`, in no order.
pub(super) fn scattered(turn: u64, count: u64) -> u64 {
    turn * (SCATTER % count) % count
}

/// Returns a number below `count` that looks random, and depends only on `turn`.
pub(super) fn drawn(turn: u64, count: u64) -> u64 {
    mix(turn) % count
}

fn mix(number: u64) -> u64 {
    Random::new(number).below(u64::MAX)
}

/// Encodes a number as the start of a key, or as the value of a counter.
#[allow(clippy::big_endian_bytes, reason = "big-endian integers sort numerically")]
pub(crate) fn encode(number: u64) -> [u8; 8] {
    number.to_be_bytes()
}

/// Decodes the value of a counter. One that does not exist is 0.
#[allow(clippy::big_endian_bytes, reason = "big-endian integers sort numerically")]
pub(crate) fn counter(value: Option<&[u8]>) -> u64 {
    value.and_then(<[u8]>::first_chunk).map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

/// Returns the number of the pair that has this key.
pub(super) fn number_of(key: &[u8]) -> u64 {
    counter(Some(key)) / 2
}
