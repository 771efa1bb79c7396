//! Loads the blocks and the metadata of a table: from the block cache, or else from the file.
//!
//! ```text
//!   block cache --miss--> read into a new buffer --> verify --> decompress --> block cache
//! ```
//!
//! Every byte that comes from the file is verified, each time, in memory that the process owns.
//! Nothing that happens to the file afterwards can change it.
//!
//! `reader.rs` does these steps, and this file has their types. An event loop must not wait for the
//! disk, so its reads fail with a `Miss` instead. Another thread loads the miss into the cache, and
//! the read is repeated. `PointRead::run_together` collects misses to load them together.

use std::any::Any;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use strandline_disk::{ReadRequest, read_together};

use super::cache::Usage;
use super::format::trailer::{Compression, Extent};
use super::metadata::Piece;
use super::reader::Table;
use crate::Result;
use crate::types::error::Miss;

/// How a read uses the block cache and the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ReadMode {
    /// Waits for the disk, and adds the blocks to the cache.
    #[default]
    Cached,
    /// Like `Cached`, for the tree's own lookups, which the statistics leave out.
    Background,
    /// Waits for the disk, and bypasses the cache. For cursors that read whole tables, as in a
    /// compaction.
    Uncached,
    /// Fails with a [`Miss`] if the data is in neither the block cache nor the page cache.
    InMemory,
}

impl ReadMode {
    /// Returns whether reads in this mode count in the [statistics](crate::ReadStats).
    pub(super) fn is_foreground(self) -> bool {
        matches!(self, ReadMode::Cached | ReadMode::InMemory)
    }
}

/// A part of a table that is loaded, verified and cached as a unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CacheUnit {
    /// A data block.
    Block { number: usize, extent: Extent, compression: Compression },
    /// A piece of the [metadata](super::metadata).
    Metadata(Piece),
}

/// The contents of a [`Miss`].
pub(super) struct Missing {
    pub(super) table: Arc<Table>,
    /// `None` if the table has yet to read its metadata as a whole.
    pub(super) unit: Option<CacheUnit>,
}

impl std::fmt::Debug for Missing {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_tuple("Miss").field(&self.table.path()).field(&self.range()).finish()
    }
}

impl Missing {
    fn range(&self) -> Range<usize> {
        self.unit.map_or_else(|| self.table.metadata_range(), |unit| self.table.range_of(unit))
    }
}

impl Miss {
    fn missing(&self) -> &Missing {
        (&*self.0 as &dyn Any).downcast_ref().expect("only a table reports a miss")
    }

    /// Reads the data into the block cache, waiting for the disk. Any thread may call this.
    ///
    /// # Errors
    ///
    /// If the data is corrupt or cannot be read.
    pub fn load(&self) -> Result<()> {
        Miss::load_all(std::slice::from_ref(self))
    }

    /// Like [`load`](Miss::load) for each of `misses`, but with all reads in flight together.
    ///
    /// # Errors
    ///
    /// The first error. The other data is loaded anyway.
    pub fn load_all(misses: &[Miss]) -> Result<()> {
        Miss::load_each(misses).into_iter().collect()
    }

    /// Like [`load_all`](Miss::load_all), but returns an outcome for each miss. Of several misses
    /// of the same data, only the first can get an error.
    pub(crate) fn load_each(misses: &[Miss]) -> Vec<Result<()>> {
        let mut outcomes: Vec<_> = misses.iter().map(|_| Ok(())).collect();
        let mut seen = BTreeSet::new();
        let mut units = Vec::new();
        for (miss, outcome) in misses.iter().zip(&mut outcomes) {
            // Neighbouring keys miss the same block.
            if !seen.insert(miss.place()) {
                continue;
            }
            let miss = miss.missing();
            // Whole metadata is read one table at a time, because that of many tables would take
            // too much memory at once.
            match miss.unit {
                Some(unit) => units.push((&miss.table, unit, outcome)),
                None => *outcome = miss.table.load_metadata(),
            }
        }

        let reads: Vec<ReadRequest<'_>> =
            units.iter().map(|(table, unit, _)| table.request(table.range_of(*unit))).collect();
        let _in_flight = misses.first().map(|miss| miss.missing().table.disk_reads().begin());
        for ((table, unit, outcome), read) in units.into_iter().zip(read_together(&reads)) {
            let stored = table.conclude_read(read);
            let decoded = stored.and_then(|stored| table.decode(unit, stored));
            *outcome = decoded.map(|bytes| table.admit(unit, &bytes, Usage::Awaited));
        }
        outcomes
    }

    /// Returns a value that is equal for the misses of the same data.
    pub(crate) fn place(&self) -> (*const Table, Option<(u64, u64)>) {
        let Missing { table, unit } = self.missing();
        (Arc::as_ptr(table), unit.map(|unit| table.cache_key(unit)))
    }

    /// Returns the number of bytes that [`load`](Miss::load) reads.
    pub fn size(&self) -> usize {
        self.missing().range().len()
    }
}
