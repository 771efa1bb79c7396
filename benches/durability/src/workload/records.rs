//! Turns the number of a record into its key and its value.
//!
//! A key starts with up to 8 bytes of `number * SCATTER`, so consecutive numbers are far apart in
//! key order. The rest of the key and the value are slices of random data that the number selects.
//! Every read can therefore be verified from its key alone. An update writes the same value again.

use strandline_disk::simulated::Random;

/// An odd multiplier, so that distinct numbers give distinct keys, and its inverse modulo 2^64.
const SCATTER: u64 = 0x9e37_79b9_7f4a_7c15;
const GATHER: u64 = 0xf1de_83e1_9937_733d;
const _: () = assert!(SCATTER.wrapping_mul(GATHER) == 1);

/// The number of places at which a slice can start. It is so large that the values in one block of
/// a table rarely overlap, so they do not compress.
const PLACES: usize = 4 << 20;

/// The keys and values of a workload.
#[derive(Debug)]
pub struct Records {
    key_bytes: usize,
    value_bytes: usize,
    noise: Vec<u8>,
}

impl Records {
    /// Creates the records with these lengths. They are the same in every run.
    pub fn new(key_bytes: usize, value_bytes: usize) -> Records {
        let noise = crate::noise((PLACES + key_bytes + value_bytes) as u64);
        Records { key_bytes, value_bytes, noise }
    }

    /// Returns how many distinct keys of this length there are. Higher numbers wrap around.
    pub(crate) fn capacity(key_bytes: usize) -> u64 {
        if key_bytes < 8 { 1 << (8 * key_bytes) } else { u64::MAX }
    }

    /// Returns the key of a record.
    pub fn key(&self, number: u64) -> Vec<u8> {
        let mut key = self.slice(number)[..self.key_bytes].to_vec();
        let len = self.key_bytes.min(8);
        key[..len].copy_from_slice(&number.wrapping_mul(SCATTER).to_le_bytes()[..len]);
        key
    }

    /// Returns the value of a record.
    pub fn value(&self, number: u64) -> &[u8] {
        &self.slice(number)[self.key_bytes..]
    }

    /// Returns whether a key and a value are those of one record.
    pub fn is_intact(&self, key: &[u8], value: &[u8]) -> bool {
        let mut start = [0; 8];
        let len = key.len().min(8);
        start[..len].copy_from_slice(&key[..len]);

        let number = u64::from_le_bytes(start).wrapping_mul(GATHER);
        let (rest, expected) = self.slice(number).split_at(self.key_bytes);
        key.len() == rest.len() && key[len..] == rest[len..] && value == expected
    }

    /// Returns the random bytes for a key, followed by its value.
    fn slice(&self, number: u64) -> &[u8] {
        // A short key keeps only the low bits of its number, so no others may count.
        let bits = 8 * self.key_bytes.min(8) as u32;
        let start = Random::new(number & u64::MAX.unbounded_shr(64 - bits)).index(PLACES);
        &self.noise[start..start + self.key_bytes + self.value_bytes]
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn keys_of_any_length_are_distinct_and_identify_their_values() {
        for (key_bytes, count) in [(1, 256), (3, 2000), (8, 2000), (24, 2000)] {
            let records = Records::new(key_bytes, 20);
            let keys: HashSet<_> = (0..count).map(|number| records.key(number)).collect();
            assert_eq!(keys.len() as u64, count);

            for number in 0..count {
                let key = records.key(number);
                assert_eq!(key.len(), key_bytes);
                assert!(records.is_intact(&key, records.value(number)));
                assert!(!records.is_intact(&key, records.value(number + 1)));
                assert!(!records.is_intact(&key[1..], records.value(number)));
            }
        }
    }
}
