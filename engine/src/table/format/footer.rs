//! The header, which identifies a table file, and the footer, which locates its sections.
//!
//! ```text
//! header  0        8                10   16            24   28      32
//!         +--------+----------------+----+-------------+----+-------+
//!         | magic  | format version | 0  | table number| 0  | crc32 |
//!         +--------+----------------+----+-------------+----+-------+
//! footer  0              16      32           48           56       64                66  68      72
//!         +--------------+-------+------------+------------+--------+----------------+---+-------+-------+
//!         | block index  | filter| properties | table num. | blocks | format version | 0 | crc32 | magic |
//!         +--------------+-------+------------+------------+--------+----------------+---+-------+-------+
//! ```
//!
//! Each section is given as a 64-bit offset and a 64-bit length that excludes its trailer. The data
//! blocks, filter, block index, properties and footer follow each other without gaps, so a checksum
//! covers every byte of the file. A filter length of 0 means that there is no filter.
//!
//! The header has the same layout in all format versions, so an older program reports a newer file
//! as too new and not as corrupt. The version encodes three features:
//!
//! ```text
//! version = 1 + (1 if blocks may be compressed with zstd)
//!             + (2 if the filter may hold key prefixes)
//!             + (4 if the block index is divided into groups)
//! ```
//!
//! For example, version 6 has zstd and groups. A build without zstd refuses such a table by its
//! header.

use std::path::Path;

use super::corruption::Corruption;
use super::trailer::{Compression, Extent};
use super::zstd;
use crate::table::TableId;
use crate::types::bytes::Bytes;
use strandline_wal::Error;

/// The format version of a table without zstd blocks.
const PLAIN_VERSION: u16 = 1;

/// The format version of a table that may have zstd blocks.
const ZSTD_VERSION: u16 = 2;

/// The amount by which the version is higher if the filter may hold prefixes.
const PREFIXES_STEP: u16 = 2;

/// The amount by which the version is higher if the block index is divided into groups.
const GROUPS_STEP: u16 = 4;
const NEWEST_VERSION: u16 = ZSTD_VERSION + PREFIXES_STEP + GROUPS_STEP;

/// The length of the header, which is also the offset of the first block.
pub(in crate::table) const HEADER_LEN: usize = 32;

/// The length of the footer.
pub(in crate::table) const FOOTER_LEN: usize = 80;

const MAGIC: [u8; 8] = *b"StrTable";
const FOOTER_MAGIC: [u8; 8] = *b"StrTbEnd";

const VERSION_AT: usize = MAGIC.len();
const HEADER_RESERVED_AT: usize = VERSION_AT + size_of::<u16>();
const HEADER_ID_AT: usize = 16;
const HEADER_PAD_AT: usize = HEADER_ID_AT + size_of::<u64>();
const HEADER_CRC_AT: usize = HEADER_PAD_AT + size_of::<u32>();

const _: () = assert!(HEADER_CRC_AT + size_of::<u32>() == HEADER_LEN, "the header is full");

const INDEX_AT: usize = 0;
const FILTER_AT: usize = INDEX_AT + EXTENT_LEN;
const PROPERTIES_AT: usize = FILTER_AT + EXTENT_LEN;
const FOOTER_ID_AT: usize = PROPERTIES_AT + EXTENT_LEN;
const BLOCKS_AT: usize = FOOTER_ID_AT + size_of::<u64>();
const FOOTER_VERSION_AT: usize = BLOCKS_AT + size_of::<u64>();
const FOOTER_RESERVED_AT: usize = FOOTER_VERSION_AT + size_of::<u16>();
const FOOTER_CRC_AT: usize = FOOTER_RESERVED_AT + size_of::<u16>();
const FOOTER_MAGIC_AT: usize = FOOTER_CRC_AT + size_of::<u32>();
const EXTENT_LEN: usize = 16;

const _: () = assert!(FOOTER_MAGIC_AT + FOOTER_MAGIC.len() == FOOTER_LEN, "the footer is full");

/// The header of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::table) struct Header {
    /// The number under which the table was written.
    pub(in crate::table) id: TableId,
    /// The format version.
    pub(in crate::table) version: u16,
}

impl Header {
    /// Describes a new table, with the lowest format version that allows its compression.
    pub(in crate::table) fn new(id: TableId, compression: Compression) -> Self {
        let version = if compression == Compression::Zstd { ZSTD_VERSION } else { PLAIN_VERSION };
        Self { id, version }
    }

    /// Allows the filter of a new table to hold prefixes.
    pub(in crate::table) fn with_prefixes(self) -> Self {
        Self { version: self.version + PREFIXES_STEP, ..self }
    }

    /// Allows the block index of a new table to have several groups.
    pub(in crate::table) fn with_groups(self) -> Self {
        Self { version: self.version + GROUPS_STEP, ..self }
    }

    pub(in crate::table) fn has_prefixes(self) -> bool {
        self.has(PREFIXES_STEP)
    }

    pub(in crate::table) fn has_groups(self) -> bool {
        self.has(GROUPS_STEP)
    }

    pub(in crate::table) fn has_zstd(self) -> bool {
        self.has(ZSTD_VERSION - PLAIN_VERSION)
    }

    /// Returns whether the version includes the feature with this `step`. Each step is one bit of
    /// `version - 1`.
    fn has(self, step: u16) -> bool {
        (self.version - PLAIN_VERSION) & step != 0
    }
}

/// Encodes a header.
pub(in crate::table) fn encode_header(Header { id, version }: Header) -> [u8; HEADER_LEN] {
    let mut header = [0; HEADER_LEN];
    header[..VERSION_AT].copy_from_slice(&MAGIC);
    header[VERSION_AT..HEADER_RESERVED_AT].copy_from_slice(&version.to_le_bytes());
    header[HEADER_ID_AT..HEADER_PAD_AT].copy_from_slice(&id.0.to_le_bytes());
    let crc = crc32fast::hash(&header[..HEADER_CRC_AT]);
    header[HEADER_CRC_AT..].copy_from_slice(&crc.to_le_bytes());
    header
}

/// Decodes the header at the start of `file`.
///
/// # Errors
///
/// `Foreign` for a wrong magic number, `FormatVersion` for a newer format, `NeedsZstd` if this
/// build cannot read the blocks, and otherwise `Corruption`.
pub(in crate::table) fn decode_header(file: &[u8], path: &Path) -> Result<Header, crate::Error> {
    let Some(header) = file.first_chunk::<HEADER_LEN>() else {
        let found = format!("{} bytes", file.len());
        let expected = format!("a table of at least {HEADER_LEN} bytes");
        return Err(Corruption::new(0, expected, found).of(path));
    };
    if header[..VERSION_AT] != MAGIC {
        return Err(crate::Error::Wal(Error::Foreign {
            path: path.to_path_buf(),
            expected: format!("a table, which begins with {}", MAGIC.escape_ascii()),
            found: format!("{}", header[..VERSION_AT].escape_ascii()),
        }));
    }

    let crc_expected = Bytes(header).u32(HEADER_CRC_AT);
    let crc_found = crc32fast::hash(&header[..HEADER_CRC_AT]);
    if crc_expected != crc_found {
        return Err(Corruption::checksum(0, crc_expected, crc_found).of(path));
    }

    let version = Bytes(header).u16(VERSION_AT);
    if version > NEWEST_VERSION {
        let known = NEWEST_VERSION;
        return Err(Error::FormatVersion { path: path.to_path_buf(), known, found: version }.into());
    }

    // Re-encoding checks the reserved bytes.
    let decoded = Header { id: TableId(Bytes(header).u64(HEADER_ID_AT)), version };
    if version < PLAIN_VERSION || encode_header(decoded) != *header {
        let expected = "a format version from 1 to 8, and reserved bytes of 0";
        return Err(Corruption::new(0, expected, "other values").of(path));
    }
    if decoded.has_zstd() && !zstd::IS_AVAILABLE {
        return Err(crate::Error::NeedsZstd { path: path.to_path_buf() });
    }
    Ok(decoded)
}

/// The footer of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::table) struct Footer {
    /// The location of the block index.
    pub(in crate::table) index: Extent,
    /// The location of the filter, if there is one.
    pub(in crate::table) filter: Option<Extent>,
    /// The location of the properties.
    pub(in crate::table) properties: Extent,
    /// The number under which the table was written.
    pub(in crate::table) id: TableId,
    /// The format version.
    pub(in crate::table) version: u16,
    /// The number of data blocks.
    pub(in crate::table) block_count: u64,
}

impl Footer {
    /// Encodes the footer.
    pub(in crate::table) fn encode(&self) -> [u8; FOOTER_LEN] {
        let mut footer = [0; FOOTER_LEN];
        let filter = self.filter.unwrap_or(Extent { offset: self.index.offset, len: 0 });
        let extents =
            [(INDEX_AT, self.index), (FILTER_AT, filter), (PROPERTIES_AT, self.properties)];
        for (at, extent) in extents {
            footer[at..at + 8].copy_from_slice(&extent.offset.to_le_bytes());
            footer[at + 8..at + EXTENT_LEN].copy_from_slice(&extent.len.to_le_bytes());
        }
        footer[FOOTER_ID_AT..BLOCKS_AT].copy_from_slice(&self.id.0.to_le_bytes());
        footer[BLOCKS_AT..FOOTER_VERSION_AT].copy_from_slice(&self.block_count.to_le_bytes());
        footer[FOOTER_VERSION_AT..FOOTER_RESERVED_AT].copy_from_slice(&self.version.to_le_bytes());
        footer[FOOTER_MAGIC_AT..].copy_from_slice(&FOOTER_MAGIC);
        let crc = checksum(&footer);
        footer[FOOTER_CRC_AT..FOOTER_MAGIC_AT].copy_from_slice(&crc.to_le_bytes());
        footer
    }

    /// Decodes the footer of the table with this header. `tail` holds the file from the offset
    /// `start` to its end.
    ///
    /// # Errors
    ///
    /// If the footer is corrupt or the sections do not fill the file.
    pub(in crate::table) fn decode(
        tail: &[u8],
        start: usize,
        Header { id, version }: Header,
    ) -> Result<Self, Corruption> {
        let Some((body, footer)) = tail.split_last_chunk::<FOOTER_LEN>() else {
            return Err(Corruption::new(0, "a footer", format!("{} bytes", start + tail.len())));
        };
        let offset = (start + body.len()) as u64;
        if footer[FOOTER_MAGIC_AT..] != FOOTER_MAGIC {
            let found = format!("{}", footer[FOOTER_MAGIC_AT..].escape_ascii());
            return Err(Corruption::new(offset, "the end of a table", found));
        }

        let crc_expected = Bytes(footer).u32(FOOTER_CRC_AT);
        if crc_expected != checksum(footer) {
            return Err(Corruption::checksum(offset, crc_expected, checksum(footer)));
        }

        let extent_at = |at: usize| Extent {
            offset: Bytes(footer).u64(at),
            len: Bytes(footer).u64(at + size_of::<u64>()),
        };
        let filter = extent_at(FILTER_AT);
        let decoded = Footer {
            index: extent_at(INDEX_AT),
            filter: (filter.len > 0).then_some(filter),
            properties: extent_at(PROPERTIES_AT),
            id: TableId(Bytes(footer).u64(FOOTER_ID_AT)),
            version,
            block_count: Bytes(footer).u64(BLOCKS_AT),
        };

        // Re-encoding checks the format version, the reserved bytes and an absent filter's offset.
        if decoded.encode() != *footer {
            let expected = format!("a footer of format version {version}");
            return Err(Corruption::new(offset, expected, "something else"));
        }
        if decoded.id != id {
            let found = format!("the footer of table {}", decoded.id);
            return Err(Corruption::new(offset, format!("a footer of table {id}"), found));
        }

        let filter_end = decoded.filter.map_or(Some(decoded.index.offset), Extent::end);
        let contiguous = filter_end == Some(decoded.index.offset)
            && decoded.index.end() == Some(decoded.properties.offset)
            && decoded.properties.end() == Some(offset)
            && usize::try_from(decoded.blocks_end()).is_ok_and(|end| end >= HEADER_LEN);
        if !contiguous {
            return Err(Corruption::new(offset, "contiguous sections", "a gap or an overlap"));
        }
        Ok(decoded)
    }

    /// Returns the offset at which the data blocks end.
    pub(in crate::table) fn blocks_end(&self) -> u64 {
        self.filter.unwrap_or(self.index).offset
    }
}

fn checksum(footer: &[u8; FOOTER_LEN]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&footer[..FOOTER_CRC_AT]);
    hasher.update(&footer[FOOTER_MAGIC_AT..]);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_newer_and_corrupt_headers_are_distinguished() {
        let path = Path::new("t");
        let header = encode_header(Header::new(TableId(12), Compression::Lz4));
        assert_eq!(decode_header(&header, path).unwrap().id, TableId(12));
        let mut foreign = header;
        foreign[0] = b'X';
        let refused = decode_header(&foreign, path);
        assert!(matches!(refused, Err(crate::Error::Wal(Error::Foreign { .. }))));
        let mut newer = header;
        newer[VERSION_AT] = 9;
        let refused = decode_header(&newer, path);
        assert!(matches!(refused, Err(crate::Error::Wal(Error::Corruption { .. }))));
        let crc = crc32fast::hash(&newer[..HEADER_CRC_AT]);
        newer[HEADER_CRC_AT..].copy_from_slice(&crc.to_le_bytes());
        let refused = decode_header(&newer, path);
        let version = Error::FormatVersion { path: path.into(), known: 8, found: 9 };
        assert_eq!(refused.unwrap_err().to_string(), version.to_string());
    }
}
