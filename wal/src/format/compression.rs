//! Compressed group bodies.
//!
//! The body of a group with [`FLAG_LZ4`] consists of a *preamble* and one LZ4 block:
//!
//! ```text
//! 0         4         8          12      16
//! +---------+---------+----------+-------+-----------+
//! | raw_len | raw_crc | reserved | crc32 | LZ4 block |
//! +---------+---------+----------+-------+-----------+
//! ```
//!
//! The group's checksum covers the compressed body, so verifying it needs no decompression. The
//! preamble has its own checksum. It still identifies the records if the block is corrupt, so a
//! repair can be verified regardless of which compressor produced the block.
//!
//! A group is compressed when it is submitted, and only if that saves at least one block and an
//! eighth of its size. See `docs/format/log.md`.

use std::borrow::Cow;

use lz4_flex::block::{compress_into, decompress_into, get_maximum_output_size};

use crate::disk::Buffer;
use crate::format::frame::{
    BLOCK_LEN, FLAG_ENCRYPTED, FLAG_LZ4, GROUP_HEADER_LEN, GroupDecodeError, GroupHeader,
    len_on_disk, u32_at,
};

/// The size of the preamble, in bytes.
pub(crate) const PREAMBLE_LEN: usize = 16;

/// The largest uncompressed size that is accepted. It equals the upper limit of `group_size_max`.
pub(crate) const RAW_LEN_MAX: usize = 256 << 20;

/// The highest compression ratio of LZ4. A preamble that claims more is refused before memory is
/// allocated.
const EXPANSION_MAX: usize = 255;

/// Identifies the records of a compressed group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Preamble {
    /// Their uncompressed size, in bytes.
    pub raw_len: u32,
    /// The checksum of the uncompressed bytes.
    pub raw_crc: u32,
}

impl Preamble {
    fn encode(self) -> [u8; PREAMBLE_LEN] {
        let mut bytes = [0; PREAMBLE_LEN];
        bytes[0..4].copy_from_slice(&self.raw_len.to_le_bytes());
        bytes[4..8].copy_from_slice(&self.raw_crc.to_le_bytes());
        let crc = crc32fast::hash(&bytes[..12]);
        bytes[12..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes the preamble at the start of a body. Returns `None` if it is corrupt.
    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        let bytes = body.first_chunk::<PREAMBLE_LEN>()?;
        let is_whole = crc32fast::hash(&bytes[..12]) == u32_at(bytes, 12) && bytes[8..12] == [0; 4];
        is_whole.then(|| Self { raw_len: u32_at(bytes, 0), raw_crc: u32_at(bytes, 4) })
    }
}

/// Compresses `records` into `buffer`, after space for the group header. Returns `None` if that
/// saves too little.
pub(crate) fn compress(records: &[u8], raw_crc: u32, mut buffer: Buffer) -> Option<Buffer> {
    let raw_len = u32::try_from(records.len()).ok()?;
    // No group is smaller than one block.
    if len_on_disk(raw_len) <= BLOCK_LEN || records.len() > RAW_LEN_MAX {
        return None;
    }
    let from = GROUP_HEADER_LEN;
    let start = from + PREAMBLE_LEN;
    buffer.clear();
    buffer.resize(start + get_maximum_output_size(records.len()));
    let written = compress_into(records, &mut buffer.as_mut_slice()[start..]);
    let body_len = PREAMBLE_LEN + written.expect("the buffer has the maximum output size");
    let is_less = u32::try_from(body_len).is_ok_and(|len| len_on_disk(len) < len_on_disk(raw_len));
    if !is_less || body_len > records.len() - records.len() / 8 {
        return None;
    }
    buffer.resize(from + body_len);
    let preamble = Preamble { raw_len, raw_crc }.encode();
    buffer.as_mut_slice()[from..start].copy_from_slice(&preamble);
    Some(buffer)
}

impl GroupHeader {
    /// Whether an earlier version encrypted the body.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.flags & FLAG_ENCRYPTED != 0
    }

    /// Whether the body is compressed.
    pub fn is_compressed(&self) -> bool {
        self.flags & FLAG_LZ4 != 0
    }

    /// Returns the records of a body whose checksum has been verified.
    ///
    /// # Errors
    ///
    /// [`GroupDecodeError::Encoding`] if a compressed body is invalid, or
    /// [`GroupDecodeError::Encrypted`].
    pub fn decode_body<'a>(&self, body: &'a [u8]) -> Result<Cow<'a, [u8]>, GroupDecodeError> {
        if self.is_encrypted() {
            return Err(GroupDecodeError::Encrypted);
        }
        match self.is_compressed() {
            true => decompress(body).map(Cow::Owned),
            false => Ok(Cow::Borrowed(body)),
        }
    }
}

/// Decompresses a body and verifies it against its preamble.
pub(crate) fn decompress(body: &[u8]) -> Result<Vec<u8>, GroupDecodeError> {
    let refuse = |reason| Err(GroupDecodeError::Encoding(reason));
    let Some(preamble) = Preamble::decode(body) else {
        return refuse("a corrupt preamble");
    };
    let block = &body[PREAMBLE_LEN..];
    let raw_len = usize::try_from(preamble.raw_len).unwrap_or(usize::MAX);
    if raw_len > RAW_LEN_MAX.min(block.len().saturating_mul(EXPANSION_MAX)) {
        return refuse("an uncompressed length that is impossible for its block");
    }
    let mut records = vec![0; raw_len];
    match decompress_into(block, &mut records) {
        Ok(len) if len == raw_len => {}
        _ => return refuse("a block that does not decompress to its length"),
    }
    match crc32fast::hash(&records) == preamble.raw_crc {
        true => Ok(records),
        false => refuse("records that do not match the preamble's checksum"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Lsn;

    fn records() -> Vec<u8> {
        (0..600_u32).flat_map(|number| [number.to_le_bytes(), *b"tide"].concat()).collect()
    }

    fn header(body: &[u8]) -> GroupHeader {
        GroupHeader {
            flags: FLAG_LZ4,
            sequence: 1,
            offset: 4096,
            first: Lsn(1),
            count: 1,
            body_len: u32::try_from(body.len()).unwrap(),
            durable: Lsn(0),
            chain: 0,
            body_crc: crc32fast::hash(body),
        }
    }

    fn compressed(records: &[u8]) -> Option<Vec<u8>> {
        let buffer = compress(records, crc32fast::hash(records), Buffer::with_capacity(0))?;
        Some(buffer[GROUP_HEADER_LEN..].to_vec())
    }

    #[test]
    fn compression_round_trips() {
        let body = compressed(&records()).unwrap();
        assert!(body.len() < records().len());
        assert_eq!(header(&body).decode_body(&body).unwrap(), records());
    }

    #[test]
    fn a_group_is_not_compressed_if_the_saving_is_small() {
        assert!(compressed(&[7; 4000]).is_none(), "it takes one block already");
        assert!(compressed(&[7; 4033]).is_some());
        let mut noise = vec![0; 20_000];
        crate::disk::simulated::Random::new(1).fill(&mut noise);
        assert!(compressed(&noise).is_none());
        noise[18_000..].fill(0);
        assert!(compressed(&noise).is_none(), "under an eighth");
    }

    /// Corruption is reported without a panic, even if the group's checksum is valid.
    #[test]
    fn every_bit_flip_and_truncation_is_rejected_or_harmless() {
        let body = compressed(&records()).unwrap();
        for bit in (0..body.len() * 8).step_by(3) {
            let mut corrupt = body.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(header(&body).check_body(&corrupt).is_err());
            if let Ok(found) = header(&body).decode_body(&corrupt) {
                assert_eq!(found, records(), "bit {bit}");
            }
        }
        for end in 0..body.len() {
            assert!(header(&body).decode_body(&body[..end]).is_err(), "cut at {end}");
        }
    }

    /// Regression: a body of 40 bytes caused an allocation of 4 GiB.
    #[test]
    fn lengths_are_checked_before_allocating() {
        for raw_len in [u32::MAX, 256 << 20, 24 * 255 + 1] {
            let preamble = Preamble { raw_len, raw_crc: 0 }.encode();
            let body = [&preamble[..], &[0; 24]].concat();
            let error = header(&body).decode_body(&body).unwrap_err();
            assert!(
                matches!(error, GroupDecodeError::Encoding(reason) if reason.contains("length"))
            );
        }
    }
}
