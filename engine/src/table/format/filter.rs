//! The Bloom filter, which rules out most absent keys without reading a block.
//!
//! It is a blocked Bloom filter over full keys. A key's hash selects one 64-byte line and up to
//! seven bits in it, so a probe costs one cache miss. At 10 bits per key, about 1% of absent keys
//! pass.
//!
//! ```text
//! section: | 0 (pad to a multiple of 64 in the file) | lines, 64 bytes each | prefixes | tail |
//! prefix:  | keyspace (4, as in a full key) | length (4) |
//! tail:    | probes (1) | 0 (3) | number of prefixes (4) |
//! ```
//!
//! For each listed keyspace, the filter also holds the prefixes of that length of its full keys. A
//! scan within one prefix can then skip the table. A *full key* is the number of the keyspace
//! followed by the user's key.
//!
//! The hash function is part of the format and has no secret. An attacker who chooses keys can make
//! them all pass, which costs time but never gives a wrong result.

use std::sync::Arc;

use super::corruption::Corruption;
use super::trailer::Extent;
use crate::types::key::KEYSPACE_LEN;

/// The length of a line. Lines are aligned in the file, so none spans two pages.
const LINE_LEN: usize = 64;
const LINE_BITS: usize = LINE_LEN * 8;

/// The length of the tail: the probe count, three reserved bytes and the number of prefixes.
const TAIL_LEN: usize = 8;
const PREFIX_COUNT_AT: usize = 4;

/// A keyspace and the length of its prefixes, as they are stored.
type Prefix = [[u8; 4]; 2];

/// The bits of the hash that one probe uses. Seven probes fit in 64 bits.
const PROBE_BITS: u32 = 9;
const PROBES_MAX: u32 = 7;

/// The size of a new filter, and its number of probes. The best number is about ln 2 times the
/// bits per key.
const BITS_PER_KEY: usize = 10;
const PROBES: u8 = 6;

const _: () = assert!(1 << PROBE_BITS == LINE_BITS, "a probe addresses every bit of a line");
const _: () = assert!(PROBES_MAX * PROBE_BITS <= u64::BITS, "all probes fit one hash");

/// The maximum number of lines (512 MiB). Beyond 400 million keys the false positive rate rises.
const LINES_MAX: usize = 8 << 20;

const KEY_MULTIPLIER: u64 = 0x9E37_79B9_7F4A_7C15;
const BLOCK_MULTIPLIER: u64 = 0xD1B5_4A32_D192_ED03;
const PROBE_MULTIPLIER: u64 = 0xA24B_AED4_963E_E407;

/// Returns the XOR of the two halves of the 128-bit product.
fn fold(a: u64, b: u64) -> u64 {
    let product = u128::from(a) * u128::from(b);
    let high = u64::try_from(product >> 64).expect("the upper half of a product fits 64 bits");
    high ^ a.wrapping_mul(b)
}

/// Hashes a full key. One hash serves the filters of all tables.
pub(crate) fn hash(key: &[u8]) -> u64 {
    let (words, tail) = key.as_chunks::<8>();
    let mut state = KEY_MULTIPLIER ^ u64::try_from(key.len()).expect("a length fits 64 bits");
    for word in words {
        state = fold(state ^ u64::from_le_bytes(*word), BLOCK_MULTIPLIER);
    }
    let mut last = [0; 8];
    last[..tail.len()].copy_from_slice(tail);
    fold(fold(state ^ u64::from_le_bytes(last), BLOCK_MULTIPLIER), KEY_MULTIPLIER)
}

/// Maps a hash uniformly to one of `lines` lines.
fn line_of(hash: u64, lines: usize) -> usize {
    let lines = u128::try_from(lines).expect("a length fits 128 bits");
    usize::try_from((u128::from(hash) * lines) >> 64).expect("less than the count of lines")
}

/// Returns the byte offset and bit mask of each probe within a line.
fn probes_of(hash: u64, probes: u32) -> impl Iterator<Item = (usize, u8)> {
    // The upper bits chose the line. Mixing again makes the probes independent of that choice.
    let mixed = fold(hash ^ PROBE_MULTIPLIER, PROBE_MULTIPLIER);
    (0..probes).map(move |probe| {
        let bit = (mixed >> (probe * PROBE_BITS)) & ((1 << PROBE_BITS) - 1);
        let bit = usize::try_from(bit).expect("nine bits");
        (bit / 8, 1 << (bit % 8))
    })
}

/// Collects the key hashes of a table being written.
#[derive(Debug, Default)]
pub(in crate::table) struct FilterBuilder {
    hashes: Vec<u64>,
    prefixes: Vec<Prefix>,
    /// The length of the full keys' prefixes in the current keyspace, or 0 if it has none.
    prefix_len: usize,
}

impl FilterBuilder {
    /// Adds the hash of a key. Each key should be added once.
    pub(in crate::table) fn add(&mut self, hash: u64) {
        self.hashes.push(hash);
    }

    /// Starts the keyspace of `full_key`. `prefix_len` does not count the keyspace's number.
    pub(in crate::table) fn begin_keyspace(&mut self, full_key: &[u8], prefix_len: Option<u16>) {
        self.prefix_len = 0;
        if let Some((keyspace, len)) = full_key.first_chunk().zip(prefix_len) {
            self.prefix_len = KEYSPACE_LEN + usize::from(len);
            self.prefixes.push([*keyspace, (self.prefix_len as u32).to_le_bytes()]);
        }
    }

    /// Adds the prefix of a key, unless it is within the `shared` bytes of the previous key.
    pub(in crate::table) fn add_prefix(&mut self, full_key: &[u8], shared: usize) {
        if shared < self.prefix_len
            && let Some(prefix) = full_key.get(..self.prefix_len)
        {
            self.add(hash(prefix));
        }
    }

    /// Returns the number of hashes.
    pub(in crate::table) fn count(&self) -> usize {
        self.hashes.len()
    }

    /// Estimates the length of the section.
    pub(in crate::table) fn size_estimate(&self) -> usize {
        self.lines() * LINE_LEN + LINE_LEN + size_of_val(&self.prefixes[..]) + TAIL_LEN
    }

    fn lines(&self) -> usize {
        let bits = self.hashes.len().saturating_mul(BITS_PER_KEY);
        bits.div_ceil(LINE_BITS).clamp(1, LINES_MAX)
    }

    /// Encodes the section for writing at `offset`.
    pub(in crate::table) fn encode(&self, offset: u64) -> Vec<u8> {
        let lines = self.lines();
        let pad = pad_at(offset);
        let prefixes = self.prefixes.as_flattened().as_flattened();
        let mut section = vec![0; pad + lines * LINE_LEN + prefixes.len() + TAIL_LEN];
        let (body, rest) = section.split_at_mut(pad + lines * LINE_LEN);
        let count = u32::try_from(self.prefixes.len()).expect("keyspace numbers have 32 bits");
        rest.copy_from_slice(&[prefixes, &[PROBES, 0, 0, 0], &count.to_le_bytes()].concat());

        for &hash in &self.hashes {
            let start = pad + line_of(hash, lines) * LINE_LEN;
            for (byte, mask) in probes_of(hash, PROBES.into()) {
                body[start + byte] |= mask;
            }
        }
        section
    }
}

/// Returns the padding before the lines of a section at `offset`.
fn pad_at(offset: u64) -> usize {
    let line = u64::try_from(LINE_LEN).expect("a small constant");
    usize::try_from((line - offset % line) % line).expect("less than a line")
}

/// The location and parameters of a table's filter.
#[derive(Clone, Debug)]
pub(in crate::table) struct Filter {
    /// The file offset of the first line.
    start: usize,
    /// The number of lines.
    lines: usize,
    /// The number of bits set per key.
    probes: u32,
    /// Invariant: the keyspaces ascend.
    prefixes: Arc<[Prefix]>,
}

impl Filter {
    /// Decodes the parameters from a section whose checksum has been verified.
    ///
    /// # Errors
    ///
    /// If the section is malformed.
    pub(in crate::table) fn decode(section: &[u8], extent: Extent) -> Result<Self, Corruption> {
        let corruption = |what: &'static str| Corruption::new(extent.offset, "a filter", what);
        let pad = pad_at(extent.offset);
        let (start, body) = match (extent.range(), section.get(pad..)) {
            (Some(range), Some(body)) => (range.start + pad, body),
            _ => return Err(corruption("a section that is too short")),
        };
        let Some((lines, prefixes, tail)) = split(body) else {
            return Err(corruption("a section that is too short"));
        };
        if !prefixes.is_sorted_by(|a, b| a[0] < b[0]) {
            return Err(corruption("prefixes whose keyspaces do not ascend"));
        }
        if lines.is_empty() || !lines.len().is_multiple_of(LINE_LEN) {
            return Err(corruption("a missing or incomplete cache line"));
        }
        if section[..pad].iter().chain(&tail[1..PREFIX_COUNT_AT]).any(|&byte| byte != 0) {
            return Err(corruption("reserved bytes that are not 0"));
        }
        let probes = u32::from(tail[0]);
        if probes == 0 || probes > PROBES_MAX {
            return Err(corruption("a probe count outside the range 1 to 7"));
        }
        Ok(Self { start, lines: lines.len() / LINE_LEN, probes, prefixes: prefixes.into() })
    }

    /// Returns the length of the prefixes that the filter holds for the keyspace of `full_key`.
    pub(in crate::table) fn prefix_len(&self, full_key: &[u8]) -> Option<usize> {
        let keyspace = full_key.first_chunk()?;
        let position = self.prefixes.binary_search_by_key(keyspace, |prefix| prefix[0]).ok()?;
        usize::try_from(u32::from_le_bytes(self.prefixes[position][1])).ok()
    }

    /// Returns the range of the file that holds the line for this hash.
    pub(in crate::table) fn line(&self, hash: u64) -> std::ops::Range<usize> {
        let start = self.start + line_of(hash, self.lines) * LINE_LEN;
        start..start + LINE_LEN
    }

    /// Returns whether the key with this hash may be in the table, given its [`line`](Self::line).
    pub(in crate::table) fn may_contain(&self, line: &[u8], hash: u64) -> bool {
        probes_of(hash, self.probes).all(|(byte, mask)| line[byte] & mask != 0)
    }

    /// Describes the filter for a dump.
    pub(in crate::table) fn describe(&self) -> String {
        let shape =
            format!("{} lines of {LINE_LEN} bytes, {} probes per key", self.lines, self.probes);
        match self.prefixes.len() {
            0 => shape,
            count => format!("{shape}, prefixes of {count} keyspaces"),
        }
    }
}

/// Splits a section without its padding into the lines, the prefixes and the tail.
fn split(body: &[u8]) -> Option<(&[u8], &[Prefix], &[u8; TAIL_LEN])> {
    let (rest, tail) = body.split_last_chunk::<TAIL_LEN>()?;
    let count = usize::try_from(u32::from_le_bytes(*tail.last_chunk()?)).ok()?;
    let (lines, prefixes) =
        rest.split_at(rest.len().checked_sub(count.checked_mul(size_of::<Prefix>())?)?);
    Some((lines, prefixes.as_chunks::<4>().0.as_chunks().0, tail))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_false_negatives_and_few_false_positives() {
        for (count, offset) in [(1_u32, 0_u64), (100, 1), (20_000, 63)] {
            let mut builder = FilterBuilder::default();
            for key in 0..count {
                builder.add(hash(format!("key{key:08}").as_bytes()));
            }
            let section = builder.encode(offset);
            let extent = Extent { offset, len: u64::try_from(section.len()).unwrap() };
            let mut file = vec![0; usize::try_from(offset).unwrap()];
            file.extend_from_slice(&section);
            let filter = Filter::decode(&section, extent).unwrap();
            assert_eq!(filter.start % LINE_LEN, 0);
            let passes = |key: u32| {
                let hash = hash(format!("key{key:08}").as_bytes());
                filter.may_contain(&file[filter.line(hash)], hash)
            };
            assert!((0..count).all(passes));
            let passed = (count..count + 100_000).filter(|key| passes(*key)).count();
            // The theoretical rate is 1%. Twice that would indicate a bad hash.
            assert!(passed < 2_000, "{passed} false positives in 100000 lookups");
        }
    }

    #[test]
    fn the_hash_is_part_of_the_format() {
        assert_ne!(hash(b""), hash(b"\0"));
        assert_ne!(hash(b"12345678"), hash(b"12345678\0"));
        let first = hash(b"strandline");
        assert_eq!(
            first, 0x4bae_b615_28b3_fa84,
            "the hash has changed, which breaks existing tables: {first:#x}"
        );
    }
}
