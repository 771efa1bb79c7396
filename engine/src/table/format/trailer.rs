//! The trailer after each section of a table, which holds its compression and checksum.
//!
//! ```text
//! 0             1     4                8        12
//! +-------------+-----+----------------+--------+
//! | compression | 0   | decoded length | crc32  |
//! +-------------+-----+----------------+--------+
//! ```
//!
//! The checksum covers the table number, the section's file offset, the stored bytes and the first
//! eight bytes of the trailer, in that order. The number and offset are not stored; the reader
//! supplies the values that it expects. A misdirected section, or one from another table, therefore
//! fails the check even if its own bytes are intact.
//!
//! `decoded length` is the uncompressed length, at most [`DECODED_LEN_MAX`]. It is used only after
//! the checksum has matched.

use super::corruption::Corruption;
use super::zstd;
use crate::table::TableId;
use crate::types::bytes::Bytes;
use crate::{KEY_LEN_MAX, VALUE_LEN_MAX};

/// The length of a trailer.
pub(in crate::table) const TRAILER_LEN: usize = 12;

const COMPRESSION_AT: usize = 0;
const RESERVED_AT: usize = 1;
const DECODED_LEN_AT: usize = 4;
const CRC_AT: usize = 8;

const _: () = assert!(CRC_AT + size_of::<u32>() == TRAILER_LEN, "the checksum ends the trailer");

/// The maximum uncompressed length of a compressed section, which bounds the allocation that a
/// corrupt length can cause. A block exceeds its target size only if it holds a single cell, and no
/// cell is this large.
pub(in crate::table) const DECODED_LEN_MAX: usize = 64 << 20;

const _: () = assert!(VALUE_LEN_MAX + KEY_LEN_MAX + 4096 < DECODED_LEN_MAX, "every cell fits");

/// The maximum expansion ratio of LZ4.
const LZ4_RATIO_MAX: usize = 255;

/// The maximum expansion ratio of zstd, which can describe 128 KiB with four bytes.
const ZSTD_RATIO_MAX: usize = 32 << 10;

/// The compression of a data block. The numbers are part of the table format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// No compression.
    None = 0,
    /// LZ4 block compression, for blocks where it saves space.
    Lz4 = 1,
    /// A zstd frame, for blocks where it saves space. It needs the feature `zstd`.
    Zstd = 2,
}

impl Compression {
    /// Decodes a code from the file.
    pub(in crate::table) fn of_code(code: u8) -> Option<Self> {
        match code {
            0 => Some(Compression::None),
            1 => Some(Compression::Lz4),
            2 => Some(Compression::Zstd),
            _ => None,
        }
    }
}

/// The location of a section's stored bytes. Its trailer follows them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::table) struct Extent {
    /// The file offset of the first byte.
    pub(in crate::table) offset: u64,
    /// The stored length, excluding the trailer.
    pub(in crate::table) len: u64,
}

impl Extent {
    /// Returns the offset after the trailer, or `None` on overflow.
    pub(in crate::table) fn end(self) -> Option<u64> {
        self.offset.checked_add(self.len)?.checked_add(u64::try_from(TRAILER_LEN).ok()?)
    }

    /// Returns the range of the stored bytes in the file.
    pub(in crate::table) fn range(self) -> Option<std::ops::Range<usize>> {
        let start = usize::try_from(self.offset).ok()?;
        Some(start..start.checked_add(usize::try_from(self.len).ok()?)?)
    }

    /// Returns the range of the stored bytes and the trailer.
    ///
    /// # Panics
    ///
    /// If the extent is not within a file.
    pub(in crate::table) fn with_trailer(self) -> std::ops::Range<usize> {
        let range = self.range().expect("the extent was validated");
        range.start..range.end + TRAILER_LEN
    }
}

/// A section whose checksum has been verified.
#[derive(Clone, Copy, Debug)]
pub(in crate::table) struct Section<'a> {
    /// The bytes as stored.
    pub(in crate::table) stored: &'a [u8],
    /// Their compression.
    pub(in crate::table) compression: Compression,
    /// Their uncompressed length.
    decoded_len: usize,
    /// Their file offset.
    pub(in crate::table) offset: u64,
}

/// Encodes the trailer for `stored`, which will be written at `offset` in `table`.
///
/// # Panics
///
/// If the section is 4 GiB or longer, which the writer's limits rule out.
pub(in crate::table) fn encode(
    table: TableId,
    offset: u64,
    stored: &[u8],
    compression: Compression,
    decoded_len: usize,
) -> [u8; TRAILER_LEN] {
    let decoded_len = u32::try_from(decoded_len).expect("a section is under 4 GiB");
    let mut trailer = [0; TRAILER_LEN];
    trailer[COMPRESSION_AT] = compression as u8;
    trailer[DECODED_LEN_AT..CRC_AT].copy_from_slice(&decoded_len.to_le_bytes());
    let crc = checksum(table, offset, stored, &trailer[..CRC_AT]);
    trailer[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
    trailer
}

/// Verifies the section at `extent` against its trailer. `bytes` holds the file from the offset
/// `start` on.
///
/// # Errors
///
/// The first mismatch found.
pub(in crate::table) fn check(
    bytes: &[u8],
    start: usize,
    table: TableId,
    extent: Extent,
) -> Result<Section<'_>, Corruption> {
    let outside =
        || Corruption::new(extent.offset, format!("{} bytes", extent.len), "the file's end");
    let range = extent.range().ok_or_else(outside)?;
    let section = range.start.checked_sub(start).and_then(|from| bytes.get(from..));
    let (stored, rest) =
        section.and_then(|section| section.split_at_checked(range.len())).ok_or_else(outside)?;
    let trailer = rest.first_chunk::<TRAILER_LEN>().ok_or_else(outside)?;

    let trailer_offset = extent.offset + extent.len;
    let crc_expected = Bytes(trailer).u32(CRC_AT);
    let crc_found = checksum(table, extent.offset, stored, &trailer[..CRC_AT]);
    if crc_expected != crc_found {
        return Err(Corruption::checksum(extent.offset, crc_expected, crc_found));
    }
    let Some(compression) = Compression::of_code(trailer[COMPRESSION_AT]) else {
        let found = format!("{}", trailer[COMPRESSION_AT]);
        return Err(Corruption::new(trailer_offset, "compression 0, 1 or 2", found));
    };
    if trailer[RESERVED_AT..DECODED_LEN_AT] != [0; DECODED_LEN_AT - RESERVED_AT] {
        return Err(Corruption::new(trailer_offset, "reserved bytes of 0", "other values"));
    }
    let decoded_len = usize::try_from(Bytes(trailer).u32(DECODED_LEN_AT)).unwrap_or(usize::MAX);
    let decoded_len_max = match compression {
        Compression::None => stored.len(),
        Compression::Lz4 => stored.len().saturating_mul(LZ4_RATIO_MAX).min(DECODED_LEN_MAX),
        Compression::Zstd => stored.len().saturating_mul(ZSTD_RATIO_MAX).min(DECODED_LEN_MAX),
    };
    if decoded_len > decoded_len_max {
        let found = format!("{decoded_len}");
        let expected = format!("a decoded length of at most {decoded_len_max}");
        return Err(Corruption::new(trailer_offset, expected, found));
    }
    Ok(Section { stored, compression, decoded_len, offset: extent.offset })
}

impl<'a> Section<'a> {
    /// Returns the bytes of a section that must not be compressed.
    ///
    /// # Errors
    ///
    /// If it is compressed.
    pub(in crate::table) fn raw(self) -> Result<&'a [u8], Corruption> {
        match self.compression {
            Compression::None => Ok(self.stored),
            other => {
                Err(Corruption::new(self.offset, "an uncompressed section", format!("{other:?}")))
            }
        }
    }

    /// Returns the uncompressed bytes.
    ///
    /// # Errors
    ///
    /// If decompression fails.
    pub(in crate::table) fn decode(self) -> Result<Vec<u8>, Corruption> {
        let mut decoded = Vec::new();
        self.decode_into(&mut decoded)?;
        Ok(decoded)
    }

    /// Like [`decode`](Self::decode), but replaces the contents of `into`.
    pub(in crate::table) fn decode_into(self, into: &mut Vec<u8>) -> Result<(), Corruption> {
        let decompressed = match self.compression {
            Compression::None => {
                self.stored.clone_into(into);
                return Ok(());
            }
            Compression::Lz4 => {
                into.resize(self.decoded_len, 0);
                lz4_flex::block::decompress_into(self.stored, into)
                    .map_err(|error| error.to_string())
            }
            Compression::Zstd => {
                into.resize(self.decoded_len, 0);
                zstd::decompress(self.stored, into)
            }
        };

        let found = match decompressed {
            Ok(len) if len == self.decoded_len => return Ok(()),
            Ok(len) => format!("{len} bytes"),
            Err(reason) => reason,
        };
        let expected = format!("{:?} data for {} bytes", self.compression, self.decoded_len);
        Err(Corruption::new(self.offset, expected, found))
    }
}

/// Returns the checksum stored in a trailer.
pub(in crate::table) fn checksum_in(trailer: &[u8; TRAILER_LEN]) -> u32 {
    Bytes(trailer).u32(CRC_AT)
}

fn checksum(table: TableId, offset: u64, stored: &[u8], trailer: &[u8]) -> u32 {
    let mut position = [0; 16];
    position[..8].copy_from_slice(&table.0.to_le_bytes());
    position[8..].copy_from_slice(&offset.to_le_bytes());
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&position);
    hasher.update(stored);
    hasher.update(trailer);
    hasher.finalize()
}

/// Finds the shortest section at `offset` with a valid checksum. `dump.rs` uses this to show the
/// blocks of a table that has lost its footer.
pub(in crate::table) fn find(file: &[u8], table: TableId, offset: u64) -> Option<Extent> {
    let body = file.get(usize::try_from(offset).ok()?..)?;
    let windows = body.windows(TRAILER_LEN).take(DECODED_LEN_MAX).enumerate();
    for (len, trailer) in windows {
        let decoded_len = usize::try_from(Bytes(trailer).u32(DECODED_LEN_AT)).ok()?;
        let plausible = trailer[RESERVED_AT..DECODED_LEN_AT] == [0; DECODED_LEN_AT - RESERVED_AT]
            && match Compression::of_code(trailer[COMPRESSION_AT]) {
                Some(Compression::None) => decoded_len == len,
                Some(_) => decoded_len > len && decoded_len <= DECODED_LEN_MAX,
                None => false,
            };
        if plausible {
            let extent = Extent { offset, len: u64::try_from(len).ok()? };
            if check(file, 0, table, extent).is_ok() {
                return Some(extent);
            }
        }
    }
    None
}

/// Recomputes a section's checksum, so that tests can reach the decoders with corrupt data.
#[cfg(test)]
pub(in crate::table) fn reseal(file: &mut [u8], table: TableId, extent: Extent) {
    let range = extent.range().unwrap();
    let (stored, rest) = file[range.start..].split_at_mut(range.len());
    let crc = checksum(table, extent.offset, stored, &rest[..CRC_AT]);
    rest[CRC_AT..TRAILER_LEN].copy_from_slice(&crc.to_le_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::TableOptions;

    #[test]
    fn a_compressed_section_must_have_exactly_its_decoded_length() {
        let block = [7; 1000];
        for compression in [Compression::Lz4, TableOptions::default().for_level(true).compression] {
            let mut compressor = crate::table::compressor::Compressor::new(compression);
            let (stored, _) = compressor.compress(&block);
            let decode = |stored: &[u8], decoded_len| {
                let file =
                    [stored, &encode(TableId(7), 0, stored, compression, decoded_len)].concat();
                let extent = Extent { offset: 0, len: stored.len() as u64 };
                check(&file, 0, TableId(7), extent)?.decode()
            };

            assert_eq!(decode(stored, 1000).unwrap(), block);
            for decoded_len in [0, 999, 1001, DECODED_LEN_MAX, u32::MAX as usize] {
                assert!(decode(stored, decoded_len).is_err(), "{compression:?}, {decoded_len}");
            }
            for end in 0..stored.len() {
                assert!(decode(&stored[..end], 1000).is_err(), "{compression:?}, cut at {end}");
            }
        }
    }

    #[test]
    fn a_section_is_valid_only_at_its_own_location() {
        let stored = b"strandline strandline";
        let mut file = b"before".to_vec();
        file.extend_from_slice(stored);
        file.extend(encode(TableId(7), 6, stored, Compression::None, stored.len()));
        let extent = Extent { offset: 6, len: 21 };
        assert_eq!(check(&file, 0, TableId(7), extent).unwrap().raw().unwrap(), stored);
        assert!(check(&file, 0, TableId(8), extent).is_err(), "of another table");
        assert!(check(&file[1..], 0, TableId(7), Extent { offset: 5, len: 21 }).is_err(), "moved");
        assert_eq!(find(&file, TableId(7), 6), Some(extent));
        assert_eq!(find(&file, TableId(8), 6), None);
        for bit in 6 * 8..file.len() * 8 {
            let mut corrupt = file.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(check(&corrupt, 0, TableId(7), extent).is_err(), "bit {bit} was not noticed");
        }
        for end in 0..file.len() {
            assert!(check(&file[..end], 0, TableId(7), extent).is_err(), "cut at {end}");
        }
    }
}
