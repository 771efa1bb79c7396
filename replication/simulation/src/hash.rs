//! A stable hash for digests that are compared between replicas and between runs.

/// A 64-bit hash based on FNV-1a, with a mixing step after each word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hash(u64);

impl Default for Hash {
    fn default() -> Self {
        Hash(0xcbf2_9ce4_8422_2325)
    }
}

impl Hash {
    /// Adds a byte string and its length.
    #[must_use]
    pub fn bytes(self, bytes: &[u8]) -> Hash {
        let (words, rest) = bytes.as_chunks::<8>();
        let mut hash = words.iter().fold(self, |hash, eight| hash.eight(*eight));
        if !rest.is_empty() {
            let mut eight = [0; 8];
            eight[..rest.len()].copy_from_slice(rest);
            hash = hash.eight(eight);
        }
        hash.word(u64::try_from(bytes.len()).unwrap_or(u64::MAX))
    }

    fn eight(self, bytes: [u8; 8]) -> Hash {
        let word = (self.0 ^ u64::from_le_bytes(bytes)).wrapping_mul(0x0000_0100_0000_01b3);
        Hash(word ^ (word >> 29))
    }

    /// Adds a number.
    #[must_use]
    pub fn word(self, number: u64) -> Hash {
        let word = (self.0 ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Hash(word ^ (word >> 32))
    }

    /// Returns the hash of everything added.
    pub fn get(self) -> u64 {
        let word = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        word ^ (word >> 31)
    }
}

/// Hashes one key-value pair. The hash of a state is the XOR of these, so it can be updated
/// incrementally.
pub fn pair(key: &[u8], value: &[u8]) -> u64 {
    Hash::default().bytes(key).bytes(value).get()
}

/// A summary of a whole state, used for comparisons.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digest {
    /// The number of key-value pairs.
    pub pairs: usize,
    /// The XOR of the hashes of all pairs.
    pub hash: u64,
}

impl Digest {
    /// Adds a pair.
    pub fn add(&mut self, key: &[u8], value: &[u8]) {
        self.pairs += 1;
        self.hash ^= pair(key, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boundaries_between_parts_affect_the_hash() {
        assert_ne!(pair(b"ab", b"c"), pair(b"a", b"bc"));
        assert_ne!(pair(b"a", b""), pair(b"", b"a"));
        assert_ne!(Hash::default().bytes(&[0; 8]).get(), Hash::default().bytes(&[0; 16]).get());
        assert_eq!(pair(b"key", b"value"), pair(b"key", b"value"));
    }
}
