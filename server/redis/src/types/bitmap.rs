//! The positions of the fields of a large hash that have an expiry time.
//!
//! | row key                      | value                                                  |
//! |------------------------------|--------------------------------------------------------|
//! | `b`, chunk number (8 bytes)  | a bit for each of 1,024 positions, the lowest first    |
//!
//! A chunk without a set bit has no row. The clear bits lead to the fields that never expire, so a
//! read finds those without passing over the fields that have expired.

use strandline_engine::Range;

use super::Collection;
use crate::encoding::number::{ordered, split_ordered};
use crate::error::Result;
use crate::state::apply::Apply;
use crate::state::budget::Store;

const PREFIX: &[u8] = b"b";
const CHUNK_LEN: usize = 128;
const CHUNK_BITS: u64 = 8 * CHUNK_LEN as u64;

type Chunk = [u8; CHUNK_LEN];

/// Sets or clears the bit of a position, and returns what it was.
pub(super) fn replace(
    apply: &mut Apply<'_>,
    rows: &mut Collection,
    position: u64,
    is_set: bool,
) -> Result<bool> {
    let key = [PREFIX, &ordered(position / CHUNK_BITS)].concat();
    let mut chunk: Chunk = match rows.get(apply, &key)? {
        Some(row) => row[..].try_into().map_err(|_| rows.corrupt())?,
        None => [0; CHUNK_LEN],
    };

    let byte = &mut chunk[(position % CHUNK_BITS / 8) as usize];
    let bit = 1 << (position % 8);
    if (*byte & bit != 0) == is_set {
        return Ok(is_set);
    }
    *byte ^= bit;

    if chunk == [0; CHUNK_LEN] {
        rows.delete(apply, &key)?;
    } else {
        rows.put(apply, &key, &chunk)?;
    }
    Ok(!is_set)
}

/// A bitmap in memory, in which the clear bits are found by their rank.
#[derive(Debug)]
pub(super) struct ClearBits {
    /// For each stored chunk, its first position, the clear bits before it, and its bits.
    chunks: Vec<(u64, u64, Chunk)>,
}

impl ClearBits {
    pub(super) fn read(store: &dyn Store, rows: &Collection) -> Result<Self> {
        let mut chunks = Vec::new();
        let mut set_bits = 0;
        for row in rows.range(store, Range::prefix(PREFIX)) {
            let (key, value) = row?;
            let (number, _) = split_ordered(&key[PREFIX.len()..]).ok_or_else(|| rows.corrupt())?;
            let first = number.checked_mul(CHUNK_BITS).ok_or_else(|| rows.corrupt())?;
            let chunk: Chunk = value[..].try_into().map_err(|_| rows.corrupt())?;

            chunks.push((first, first - set_bits, chunk));
            set_bits += chunk.iter().map(|byte| u64::from(byte.count_ones())).sum::<u64>();
        }
        Ok(Self { chunks })
    }

    /// Returns the position of the clear bit that has `rank` clear bits before it.
    pub(super) fn position(&self, rank: u64) -> u64 {
        let count = self.chunks.partition_point(|(_, clear_before, _)| *clear_before <= rank);
        let Some((first, clear_before, chunk)) = self.chunks[..count].last() else { return rank };

        let mut position = *first;
        let mut left = rank - clear_before;
        for word in chunk.as_chunks().0 {
            let clear = !u64::from_le_bytes(*word);
            if left < clear.count_ones().into() {
                let rest = (0..left).fold(clear, |clear, _| clear & (clear - 1));
                return position + u64::from(rest.trailing_zeros());
            }
            left -= u64::from(clear.count_ones());
            position += u64::from(u64::BITS);
        }
        position + left
    }
}
