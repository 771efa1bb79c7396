//! Reads into new buffers: one range, or several at the same time.

use super::real::immutable::read_concurrently;
use super::{File, twice};
use crate::Result;

/// A range of a file to read.
#[derive(Clone, Copy, Debug)]
pub struct ReadRequest<'a> {
    /// The file.
    pub file: &'a dyn File,
    /// The offset of the first byte.
    pub offset: u64,
    /// The number of bytes.
    pub len: usize,
}

impl ReadRequest<'_> {
    /// Returns the bytes of the range, or fewer if the file ends within it.
    ///
    /// # Errors
    ///
    /// If the read fails [twice].
    pub fn read(&self) -> Result<Vec<u8>> {
        let mut bytes = vec![0; self.len];
        let count = twice(|| self.file.read_at(&mut bytes, self.offset))?;
        bytes.truncate(count);
        Ok(bytes)
    }
}

/// Performs each of `reads` like [`ReadRequest::read`], but keeps them in flight at the same time.
///
/// [Immutable](super::OpenMode::Immutable) files of the real disk use io_uring if it is available.
/// Otherwise all ranges are [prefetched](File::prefetch) before the first one is read.
pub fn read_together(reads: &[ReadRequest<'_>]) -> Vec<Result<Vec<u8>>> {
    if let [only] = reads {
        return vec![only.read()];
    }

    let results = read_concurrently(reads).unwrap_or_else(|| {
        for read in reads {
            read.file.prefetch(read.offset, u64::try_from(read.len).unwrap_or(u64::MAX));
        }
        vec![None; reads.len()]
    });

    // An ordinary read retries a failed one, and reports its error in the usual way.
    results
        .into_iter()
        .zip(reads)
        .map(|(bytes, read)| bytes.map_or_else(|| read.read(), Ok))
        .collect()
}
