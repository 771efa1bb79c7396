//! Compresses the blocks of a table, and stops trying where the data does not compress.
//!
//! A failed attempt costs almost as much as a successful one. After several failures in a row, the
//! following blocks are therefore stored without an attempt, and their number grows with the
//! failures. One success ends this, so data of mixed kinds loses little.

use lz4_flex::block::{CompressTable, compress_into_with_table, get_maximum_output_size};

use super::format::trailer::Compression;
use super::format::zstd;
use super::window::Window;
use super::{ReadMode, Table};
use crate::Result;
use crate::types::key::FullRange;

/// After a failed attempt, the next `failures in a row / 4` blocks are stored without one. For
/// example, the 8th failure skips 2 blocks.
const FAILURES_PER_SKIP: usize = 4;

/// The most blocks between two attempts. Data that starts to compress is noticed after this many.
const SKIPS_MAX: usize = 16;

/// Compresses consecutive blocks.
pub(super) struct Compressor {
    compression: Compression,
    output: Vec<u8>,
    /// The hash table of LZ4, which is reused for all blocks.
    lz4_table: CompressTable,
    /// The number of attempts that have failed in a row.
    failures: usize,
    /// The number of blocks before the next attempt.
    skips: usize,
}

impl Compressor {
    pub(super) fn new(compression: Compression) -> Self {
        let lz4_table = CompressTable::default();
        Self { compression, output: Vec::new(), lz4_table, failures: 0, skips: 0 }
    }

    /// Returns the bytes to store for `block`, and their compression.
    pub(super) fn compress<'a>(&'a mut self, block: &'a [u8]) -> (&'a [u8], Compression) {
        if self.skips > 0 {
            self.skips -= 1;
            return (block, Compression::None);
        }

        // Saving less than an eighth is not worth the decompression.
        let len_max = block.len() - block.len() / 8;
        let Some(len) = self.attempt(block).filter(|len| *len <= len_max) else {
            self.failures += 1;
            self.skips = (self.failures / FAILURES_PER_SKIP).min(SKIPS_MAX);
            return (block, Compression::None);
        };

        self.failures = 0;
        (&self.output[..len], self.compression)
    }

    /// Compresses `block` into the start of `output`, and returns the length.
    fn attempt(&mut self, block: &[u8]) -> Option<usize> {
        match self.compression {
            Compression::None => None,
            Compression::Lz4 => {
                self.output.resize(get_maximum_output_size(block.len()), 0);
                compress_into_with_table(block, &mut self.output, &mut self.lz4_table).ok()
            }
            Compression::Zstd => zstd::compress(block, &mut self.output),
        }
    }
}

/// Returns whether `wanted` would change how a block of `table` with keys in `range` is stored.
///
/// `Engine::compact_range` uses this to find the value files that a changed option affects.
///
/// # Errors
///
/// If the table is corrupt or cannot be read.
pub(crate) fn needs_recompression(
    table: &Table,
    range: &FullRange,
    wanted: Compression,
) -> Result<bool> {
    if !range.overlaps(&table.meta().smallest, &table.meta().largest) {
        return Ok(false);
    }

    let mut compressor = Compressor::new(wanted);
    let mut window = Window::default();
    let mut block = Vec::new();
    for number in table.blocks_of(range)? {
        let stored = table.block_entry(number, ReadMode::Background)?.compression;
        if stored == wanted {
            continue;
        }

        // An uncompressed block may simply be incompressible, which the file does not record. Only
        // an attempt tells.
        table.copy_block(number, &mut window, &mut block)?;
        if compressor.compress(&block).1 == stored {
            continue;
        }

        // The first and the last block may belong to other keyspaces.
        let mut is_in_range = false;
        table.visit_block(number, |cell| is_in_range |= range.contains(cell.key))?;
        if is_in_range {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use strandline_disk::simulated::Random;

    use super::*;

    fn is_compressed(compressor: &mut Compressor, block: &[u8]) -> bool {
        compressor.compress(block).1 == Compression::Lz4
    }

    fn noise() -> [u8; 512] {
        let mut noise = [0; 512];
        Random::new(1).fill(&mut noise);
        noise
    }

    #[test]
    fn random_data_is_rarely_tried_and_a_change_is_soon_noticed() {
        let mut compressor = Compressor::new(Compression::Lz4);
        let noise = noise();
        assert!((0..8000).all(|_| !is_compressed(&mut compressor, &noise)));
        assert!(compressor.failures < 8000 / 14, "{} attempts", compressor.failures);

        let missed = (0..100).filter(|_| !is_compressed(&mut compressor, &[7; 512])).count();
        assert!(missed <= SKIPS_MAX, "{missed}");
    }

    #[test]
    fn mixed_data_keeps_most_of_its_compression() {
        let mut compressor = Compressor::new(Compression::Lz4);
        let mut random = Random::new(2);
        let blocks = [noise(), [7; 512]];

        let compressed =
            (0..2000).filter(|_| is_compressed(&mut compressor, &blocks[random.index(2)])).count();
        assert!(compressed > 850, "{compressed} of about 1000");
    }
}
