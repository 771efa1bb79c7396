//! Checksums for the parts of a large payload.
//!
//! A payload of more than [`PART_LEN`] bytes is followed by a table with one checksum per part. The
//! checksum in the record header then covers the table instead of the payload. This locates
//! corruption within the payload, and keeps each CRC-32 to a length at which it is effective.
//!
//! ```text
//! +----------------------+---------+---------+-----+---------+--------------------+
//! | record header        | part 0  | part 1  | ... | part n  | n + 1 CRC-32       |
//! +----------------------+---------+---------+-----+---------+--------------------+
//! ```
//!
//! The payload itself stays contiguous, and shorter payloads have no table.

use crate::format::record::DecodeError;

/// The size of a part, in bytes. The last part may be shorter. At this size the cost of the table
/// is not measurable.
pub const PART_LEN: usize = 64 << 10;

/// The size of one checksum, in bytes.
const CRC_LEN: usize = 4;

/// The size of the table for a payload of this length, in bytes. 0 if it has only one part.
pub(crate) fn table_len(payload_len: usize) -> usize {
    if payload_len > PART_LEN { payload_len.div_ceil(PART_LEN) * CRC_LEN } else { 0 }
}

/// Accumulates the checksums of a payload, one part at a time.
#[derive(Default)]
pub(crate) struct Checksums {
    /// The checksum of all parts so far.
    pub whole: crc32fast::Hasher,
    /// The encoded checksum of each part.
    pub table: Vec<u8>,
}

impl Checksums {
    /// Adds the next part. Every part except the last must have [`PART_LEN`] bytes.
    pub(crate) fn add(&mut self, part: &[u8]) {
        let mut crc = crc32fast::Hasher::new();
        crc.update(part);
        self.whole.combine(&crc);
        self.table.extend_from_slice(&crc.finalize().to_le_bytes());
    }
}

/// Returns the checksum of the whole payload, and its table. The table is empty for a single part.
pub(crate) fn checksum(payload: &[u8]) -> (crc32fast::Hasher, Vec<u8>) {
    let mut whole = crc32fast::Hasher::new();
    if payload.len() <= PART_LEN {
        whole.update(payload);
        return (whole, Vec::new());
    }
    let mut checksums = Checksums::default();
    for part in payload.chunks(PART_LEN) {
        checksums.add(part);
    }
    (checksums.whole, checksums.table)
}

/// Yields an error for each part that does not match the table.
pub(crate) fn corrupt<'a>(
    payload: &'a [u8],
    table: &'a [u8],
) -> impl Iterator<Item = DecodeError> + 'a {
    let stored = table.as_chunks::<CRC_LEN>().0.iter().copied().map(u32::from_le_bytes);
    let of = payload.len().div_ceil(PART_LEN);
    payload.chunks(PART_LEN).zip(stored).enumerate().filter_map(
        move |(number, (part, expected))| {
            let found = crc32fast::hash(part);
            (found != expected).then_some(DecodeError::Part { number, of, expected, found })
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_combined_part_checksums_equal_the_whole_checksum() {
        for len in [0, 1, PART_LEN, PART_LEN + 1, 3 * PART_LEN, 3 * PART_LEN + 17] {
            let payload: Vec<u8> = (0..len).map(|at| at.to_le_bytes()[0] ^ 0x5a).collect();
            let (whole, table) = checksum(&payload);
            assert_eq!(whole.finalize(), crc32fast::hash(&payload), "{len} bytes");
            assert_eq!(table.len(), table_len(len), "{len} bytes");
            assert_eq!(corrupt(&payload, &table).count(), 0, "{len} bytes");
        }
    }
}
