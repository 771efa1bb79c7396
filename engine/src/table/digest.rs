//! The table digest: 64 bits that distinguish tables with the same number and size.
//!
//! The CRC-32 of the whole file cannot do that. Each section ends with its own CRC-32, and data
//! followed by its CRC always leaves the same remainder, so all intact tables with equal section
//! lengths have the same file CRC. The digest combines the block checksums with different
//! arithmetic.
//!
//! The writer computes the digest, and the manifest stores it. It is part of a table's name in
//! checkpoints, by which replicas and backups recognize the files that they already have.

use super::format::trailer::{self, TRAILER_LEN};

/// The digest of the blocks added so far.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Digest(u64);

impl Digest {
    /// Adds the block with this trailer.
    pub(super) fn add(&mut self, trailer: &[u8; TRAILER_LEN]) {
        // Each step is invertible, so changing one checksum always changes the digest.
        let mixed = (self.0 ^ u64::from(trailer::checksum_in(trailer))).wrapping_add(1);
        self.0 = mixed.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    }

    /// Returns the digest for the manifest, which reserves 0 for "none".
    pub(super) fn finish(self) -> u64 {
        self.0.max(1)
    }
}
