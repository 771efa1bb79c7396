//! Tables: immutable sorted files of cells.
//!
//! A table is like an SST file in RocksDB. It holds *cells* (versions of keys), sorted by keyspace
//! and key ascending, and then by log index descending. It is written sequentially, synced and
//! never changed, and a manifest edit then makes it visible.
//!
//! ```text
//! | header | block | block | ... | filter | block index | properties | footer |
//! ```
//!
//! Guarantees to readers:
//!
//! - A read returns what was written or an error that names the file and offset, and never panics.
//!   Bytes are verified each time that they come from the file, so this holds even if the file is
//!   changed, truncated or unreadable while it is open. Checksums cover the table number and the
//!   offset, so a misdirected write is detected.
//! - A value is a copy of the verified block that it came from, or shares memory with that block.
//!   It never shares memory with the file.
//!
//! A table knows keyspaces only for their [`tuning`]. It knows nothing about views or versions, and
//! does not delete itself.
//!
//! [`writer`] builds a file from the sections in [`format`](mod@format), with the [`compressor`].
//! [`reader`] and [`cursor`] [`load`] its blocks and [`metadata`] through the [`cache`], with
//! [`read_ahead`] for scans. Compactions bypass the cache and read through a [`window`].
//! [`lookup`] searches several tables for a key. [`verify`] checks a table, and [`dump`] prints it.

mod cache;
mod compressor;
mod corruption_log;
mod cursor;
mod digest;
mod dump;
mod format;
pub mod fuzzing;
mod load;
mod lookup;
mod lost;
mod metadata;
mod predecessor;
mod read_ahead;
mod reader;
mod separators;
mod tuning;
mod verify;
mod window;
mod writer;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use strandline_disk::canary;

use crate::Index;
use crate::types::key::CellKind;

pub use cache::MemoryReservation;
pub(crate) use cache::{BlockCache, SharedBlocks};
pub(crate) use compressor::needs_recompression;
pub(crate) use cursor::TableCursor;
pub use dump::inspect;
pub(crate) use format::filter::hash;
pub(crate) use format::pointer;
pub use format::trailer::Compression;
pub(crate) use load::ReadMode;
pub(crate) use lookup::look_up;
pub use predecessor::Predecessor;
pub(crate) use reader::{Table, may_be_ingested};
pub(crate) use tuning::Tuning;
pub use tuning::{CachePriority, KeyspaceOptions, KeyspaceRules};
pub(crate) use writer::TableWriter;

/// The placeholder index in the cells of an ingested table. Such a table is written before its
/// entry has an index. The manifest later records the real one, in `index_min`.
pub(crate) const INGESTED: Index = Index(0);

/// Identifies a table. Numbers are never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct TableId(pub u64);

impl std::fmt::Display for TableId {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(out)
    }
}

/// The metadata that the manifest records for a table.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct TableMeta {
    /// The number in the table's file name.
    pub id: TableId,
    /// The number under which the file was written, which its checksums cover. It differs from `id`
    /// if the table came from another tree's checkpoint.
    pub written_as: TableId,
    /// The size of the file, in bytes.
    pub size: u64,
    /// The CRC-32 of the whole file. It detects corruption but does not distinguish intact tables.
    pub checksum: u32,
    /// The [`digest`], which distinguishes intact tables.
    pub digest: u64,
    /// The full key of its first cell. In a trimmed table, the key from which its cells count.
    pub smallest: Vec<u8>,
    /// The full key of its last cell.
    pub largest: Vec<u8>,
    /// The lowest index of a cell. The file of an ingested table stores [`INGESTED`] in every
    /// cell, and they are all read with this index.
    pub index_min: Index,
    /// The highest index of a cell.
    pub index_max: Index,
    /// The number of cells.
    pub cells: u64,
    /// The number of cells that are tombstones.
    pub tombstones: u64,
    /// The bytes of keys and values that its pointers refer to.
    pub pointed: u64,
    /// The index up to which range deletions have been applied to the table: it holds no cell that
    /// one of those hides. It is at least `index_max`, so a later range deletion hides all of the
    /// table's cells in its range.
    pub purged: Index,
    /// If this is not 0, a compaction has already merged the cells before `smallest`, which take
    /// about this many bytes. They are still in the file, but no longer belong to the table.
    /// `pointed` excludes them, while the other counts describe the whole file.
    pub trimmed: u64,
}

/// Errors and logs show this, so it has only the lengths of the two keys.
impl std::fmt::Debug for TableMeta {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("TableMeta")
            .field("id", &self.id)
            .field("written_as", &self.written_as)
            .field("size", &self.size)
            .field("checksum", &self.checksum)
            .field("digest", &self.digest)
            .field("key_lens", &[self.smallest.len(), self.largest.len()])
            .field("indexes", &(self.index_min..=self.index_max))
            .field("cells", &self.cells)
            .field("tombstones", &self.tombstones)
            .field("pointed", &self.pointed)
            .finish_non_exhaustive()
    }
}

impl TableMeta {
    /// Describes table `id` before its first cell.
    fn empty(id: TableId) -> Self {
        Self { id, written_as: id, index_min: Index::NEWEST, ..Self::default() }
    }

    /// Accounts for the next cell, except in `largest` and `pointed`.
    fn count(&mut self, key: &[u8], index: Index, kind: CellKind) {
        if self.cells == 0 {
            self.smallest = key.to_vec();
        }
        self.index_min = self.index_min.min(index);
        self.index_max = self.index_max.max(index);
        self.cells += 1;
        self.tombstones += u64::from(kind == CellKind::Delete);
    }

    /// Returns an ingested table as it is once the entry at `index` has added it.
    pub(crate) fn ingested_at(&self, index: Index) -> Self {
        Self { index_min: index, index_max: index, purged: index, ..self.clone() }
    }

    /// Returns the lowest index with which a cell is read. It replaces the placeholder in the cells
    /// of an ingested table, and changes nothing in other tables.
    fn index_floor(&self) -> Index {
        if canary!("engine/ingested-index-ignored") { INGESTED } else { self.index_min }
    }

    /// Returns a name derived from the file's contents, which is the same on every node.
    pub(crate) fn content_name(&self) -> String {
        let Self { written_as, checksum, size, digest, .. } = self;
        // Without a digest, keep the name that older programs send and stage.
        let digest = if *digest == 0 { String::new() } else { format!("-{digest:016x}") };
        format!("{:016}-{checksum:08x}-{size}{digest}.table", written_as.0)
    }

    /// Returns the size including the values behind pointers. Compaction uses this so that levels
    /// have the same shape as with inline values. Otherwise a few small tables could hide gigabytes
    /// of garbage and never be compacted.
    pub(crate) fn weight(&self) -> u64 {
        self.live_size().saturating_add(self.pointed)
    }

    /// Returns the size without the [trimmed](TableMeta::trimmed) cells.
    pub(crate) fn live_size(&self) -> u64 {
        self.size.saturating_sub(self.trimmed)
    }
}

/// The durable output of a flush or compaction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Written<'a> {
    /// The tables. Empty if no cell was written.
    pub tables: &'a [TableMeta],
    /// The uncompressed length of their keys and values.
    pub bytes: u64,
}

/// The settings for writing a table. Readers do not need them.
#[derive(Clone, Debug)]
pub(crate) struct TableOptions {
    /// The maximum size of a block, in bytes. A larger cell gets a block of its own, and keys with
    /// a long common prefix get larger blocks.
    pub block_size: usize,
    /// The compression for blocks. It is used only where it saves at least an eighth.
    pub compression: Compression,
    /// Whether to write a Bloom filter.
    pub filters: bool,
    /// The number of keys at which a table is full. It also limits the keys of the block index. It
    /// is `u64::MAX` if the output must be one table.
    pub keys_max: u64,
    /// See [`Options::allows_zstd`](crate::Options::allows_zstd).
    pub allows_zstd: bool,
    /// The options of single keyspaces, which take precedence.
    pub tuning: Option<Arc<Tuning>>,
}

impl TableOptions {
    /// Returns the settings for the tables of a level. Unless a keyspace asks for it, only the last
    /// level uses zstd, which is slower than LZ4. That level holds most of the data, and is read
    /// least often.
    pub(crate) fn for_level(&self, is_last: bool) -> Self {
        let uses_zstd = is_last && self.allows_zstd && format::zstd::IS_AVAILABLE;
        let compression = if uses_zstd { Compression::Zstd } else { self.compression };
        Self { compression, ..self.clone() }
    }

    /// Returns the compression for the keyspace of `full_key`.
    pub(crate) fn compression_of(&self, full_key: &[u8]) -> Compression {
        let has_zstd = self.allows_zstd && format::zstd::IS_AVAILABLE;
        let own = self.tuning.as_ref().and_then(|tuning| tuning.options_of(full_key).compression);
        own.filter(|own| *own != Compression::Zstd || has_zstd).unwrap_or(self.compression)
    }
}

impl Default for TableOptions {
    fn default() -> Self {
        Self {
            // One page, which is the least that a disk read returns.
            block_size: 4096,
            compression: Compression::Lz4,
            filters: true,
            keys_max: u64::MAX,
            allows_zstd: true,
            tuning: None,
        }
    }
}

/// Returns the file name of a table.
pub(crate) fn file_name(id: TableId) -> String {
    format!("{:016}.table", id.0)
}

/// Turns a "file not found" error for a table into a corruption error.
pub(crate) fn or_missing(
    path: &std::path::Path,
    error: strandline_wal::Error,
) -> strandline_wal::Error {
    if !error.is_not_found() {
        return error;
    }
    strandline_wal::Error::Corruption {
        path: path.to_path_buf(),
        offset: 0,
        expected: "a table that the manifest names".into(),
        found: "no such file".into(),
    }
}
