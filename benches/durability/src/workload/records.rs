//! Turns the number of a record into its key and its value.
//!
//! A key starts with up to 8 bytes of `number * SCATTER`, so consecutive numbers are far apart in
//! key order. The rest of the key and the value are slices of random data that the number selects.
//! Each update writes a new *version* of the value, which selects another slice. The first 4 bytes
//! of a value encode its version, so every read can be verified from its key and its value alone.

use std::borrow::Cow;

use strandline_disk::simulated::Random;

use super::Workload;

/// An odd multiplier, so that distinct numbers give distinct keys, and its inverse modulo 2^64.
const SCATTER: u64 = 0x9e37_79b9_7f4a_7c15;
const GATHER: u64 = 0xf1de_83e1_9937_733d;
const _: () = assert!(SCATTER.wrapping_mul(GATHER) == 1);

/// The number of places at which a slice can start. It is so large that the values in one block of
/// a table rarely overlap, so they do not compress.
const PLACES: usize = 4 << 20;

/// The random data consists of pieces of this length, each of which ends with its share of zeros.
const PIECE_BYTES: usize = 100;
/// A shorter value has only version 0.
pub(super) const VERSION_BYTES: usize = size_of::<u32>();

/// The keys and values of a workload.
#[derive(Debug)]
pub(super) struct Records {
    key_bytes: usize,
    value_bytes: usize,
    noise: Vec<u8>,
}

impl Records {
    /// Creates the records of a workload. They are the same in every run.
    pub(super) fn new(workload: &Workload) -> Records {
        let Workload { key_bytes, value_bytes, compressible_percent, .. } = *workload;
        let mut noise = crate::noise((PLACES + key_bytes + value_bytes) as u64);
        for piece in noise.as_chunks_mut::<PIECE_BYTES>().0 {
            piece[PIECE_BYTES - compressible_percent..].fill(0);
        }
        Records { key_bytes, value_bytes, noise }
    }

    /// Returns how many distinct keys of this length there are. Higher numbers wrap around.
    pub(super) fn capacity(key_bytes: usize) -> u64 {
        if key_bytes < 8 { 1 << (8 * key_bytes) } else { u64::MAX }
    }

    /// Returns the key of a record.
    pub(super) fn key(&self, number: u64) -> Vec<u8> {
        let mut key = self.slice(number, 0)[..self.key_bytes].to_vec();
        let len = self.key_bytes.min(8);
        key[..len].copy_from_slice(&number.wrapping_mul(SCATTER).to_le_bytes()[..len]);
        key
    }

    /// Returns one version of the value of a record.
    pub(super) fn value(&self, number: u64, version: u32) -> Cow<'_, [u8]> {
        let mut value = Cow::Borrowed(&self.slice(number, version)[self.key_bytes..]);
        if version > 0 {
            let start = self.mask(number) ^ version;
            value.to_mut()[..VERSION_BYTES].copy_from_slice(&start.to_le_bytes());
        }
        value
    }

    /// Returns the version of a value, or `None` unless it and the key are those of one record.
    pub(super) fn version_of(&self, key: &[u8], value: &[u8]) -> Option<u32> {
        let mut start = [0; 8];
        let len = key.len().min(8);
        start[..len].copy_from_slice(&key[..len]);
        let number = u64::from_le_bytes(start).wrapping_mul(GATHER);
        if (key.len(), value.len()) != (self.key_bytes, self.value_bytes) {
            return None;
        }

        let (version, body) = match value.split_first_chunk() {
            Some((start, body)) => (self.mask(number) ^ u32::from_le_bytes(*start), body),
            None => (0, value),
        };
        let is_key_intact = key[len..] == self.slice(number, 0)[len..self.key_bytes];
        (is_key_intact && self.slice(number, version).ends_with(body)).then_some(version)
    }

    /// Returns the start of version 0 of a value. A version is stored as its difference from this.
    fn mask(&self, number: u64) -> u32 {
        let start = self.slice(number, 0)[self.key_bytes..].first_chunk();
        u32::from_le_bytes(*start.expect("the value has room for a version"))
    }

    /// Returns the random bytes for a key, followed by those for one version of its value.
    fn slice(&self, number: u64, version: u32) -> &[u8] {
        // A short key keeps only the low bits of its number, so no others may count.
        let bits = 8 * self.key_bytes.min(8) as u32;
        let number = number & u64::MAX.unbounded_shr(64 - bits);
        let start = Random::new(number ^ (u64::from(version) << 32)).index(PLACES);
        &self.noise[start..start + self.key_bytes + self.value_bytes]
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;
    use crate::workload::Preset;

    #[test]
    fn keys_of_any_length_are_distinct_and_identify_their_values() {
        for (key_bytes, count) in [(1, 256), (3, 2000), (8, 2000), (24, 2000)] {
            let records = Records::new(&Workload { key_bytes, ..Preset::Reads.workload() });
            let keys: HashSet<_> = (0..count).map(|number| records.key(number)).collect();
            assert_eq!(keys.len() as u64, count);

            for number in 0..count {
                let key = records.key(number);
                assert_eq!(key.len(), key_bytes);
                for version in [0, 7] {
                    let value = records.value(number, version);
                    assert_eq!(records.version_of(&key, &value), Some(version));
                    assert_eq!(records.version_of(&key, &value[1..]), None);
                    assert_eq!(records.version_of(&key[1..], &value), None);
                    assert_eq!(records.version_of(&key, &records.value(number + 1, version)), None);
                }
            }
        }
    }
}
