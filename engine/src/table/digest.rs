//! The digest of a table: 64 bits that tell it from another one of the same number and size.
//!
//! The CRC-32 over the whole file does not. Each section ends in its own CRC-32, and bytes that are followed by theirs
//! always leave the same remainder: so that of the file shows corruption, and is the same for all sound tables whose sections
//! are equally long. The digest is taken over the checksums of the blocks, by other arithmetic.

use super::format::trailer::{self, TRAILER_LEN};
use super::reader::Table;
use crate::Result;

/// Of the blocks so far.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Digest(u64);

impl Digest {
    /// Takes in the block that has this trailer.
    pub(super) fn add(&mut self, trailer: &[u8; TRAILER_LEN]) {
        // Each step can be undone, so one other checksum is always another digest.
        let mixed = (self.0 ^ u64::from(trailer::checksum_in(trailer))).wrapping_add(1);
        self.0 = mixed.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    }

    /// As the manifest has it, where 0 stands for none.
    pub(super) fn finish(self) -> u64 {
        self.0.max(1)
    }
}

impl Table {
    /// Whether these are the blocks that the manifest means, if it has a digest. All of the file has been touched.
    ///
    /// # Errors
    ///
    /// If they are not.
    pub(crate) fn check_digest(&self) -> Result<()> {
        let mut digest = Digest::default();
        for number in 0..self.block_count() {
            let end = self.block_entry(number)?.0.range().map(|range| range.end);
            if let Some(trailer) = end.and_then(|end| self.bytes().get(end..)?.first_chunk()) {
                digest.add(trailer);
            }
        }
        let (expected, found) = (self.meta().digest, digest.finish());
        if expected == 0 || expected == found {
            return Ok(());
        }
        let expected = format!("a table with the digest {expected:016x}");
        Err(self.corrupt_as_a_whole(expected, format!("{found:016x}")))
    }
}
