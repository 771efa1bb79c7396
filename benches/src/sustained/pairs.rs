//! The keys and values of a sustained load.
//!
//! A pair costs one copy and one random number for every eight bytes, so that the generator leaves
//! the processors to the store. The buffers are reused from batch to batch.

use crate::random::Random;
use crate::workloads::embedded::{KEY_LEN, Key};

/// The compressible part of a value is a piece of this text, repeated as often as needed.
const WORDS: &str = "order customer shipped invoice pending address street warehouse payment \
                     refund parcel account delivery created updated status ";

/// Returns the key with this number. All its bytes look random, and no two numbers share a key.
pub(super) fn key(number: u64) -> Key {
    let mut key = [0; KEY_LEN];
    Random::new(number).fill(&mut key);
    key
}

/// A batch of pairs, which can be refilled.
pub(super) struct Pairs {
    value_len: usize,
    words_len: usize,
    text: Vec<u8>,
    random: Random,
    /// Each key, followed by its value.
    bytes: Vec<u8>,
}

impl Pairs {
    /// Creates an empty batch. Its values end with `words_len` bytes of words, and are otherwise
    /// random.
    pub(super) fn new(seed: u64, value_len: usize, words_len: usize) -> Pairs {
        assert!(words_len <= value_len, "the words are a part of the value");
        let text = WORDS.bytes().cycle().take(WORDS.len() + words_len).collect();
        Pairs { value_len, words_len, text, random: Random::new(seed), bytes: Vec::new() }
    }

    /// Replaces the pairs by new values for the keys with these numbers.
    pub(super) fn refill(&mut self, numbers: impl Iterator<Item = u64>) {
        self.bytes.clear();
        for number in numbers {
            self.bytes.extend_from_slice(&key(number));

            let start = self.bytes.len();
            self.bytes.resize(start + self.value_len - self.words_len, 0);
            self.random.fill(&mut self.bytes[start..]);

            let offset = self.random.below(WORDS.len() as u64) as usize;
            self.bytes.extend_from_slice(&self.text[offset..offset + self.words_len]);
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.bytes.chunks_exact(KEY_LEN + self.value_len).map(|pair| pair.split_at(KEY_LEN))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_value_is_random_bytes_and_then_words() {
        let mut pairs = Pairs::new(1, 801, 400);
        pairs.refill(0..7);
        pairs.refill(0..1000);

        let keys: BTreeSet<_> = pairs.iter().map(|(key, _)| key).collect();
        let starts: BTreeSet<_> = pairs.iter().map(|(_, value)| &value[..8]).collect();
        assert_eq!([pairs.iter().count(), keys.len(), starts.len()], [1000; 3]);
        assert!(keys.contains(&key(999)[..]));

        let text = WORDS.repeat(5);
        for (_, value) in pairs.iter() {
            assert!(!value[..401].is_ascii());
            assert!(text.contains(std::str::from_utf8(&value[401..]).unwrap()));
        }
    }
}
