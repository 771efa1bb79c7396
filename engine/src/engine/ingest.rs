//! Ingestion: loading data in bulk by writing it directly to tables, like RocksDB's
//! `IngestExternalFile`. In a standalone store the data is written only once:
//!
//! 1. `TableIngestion` sorts the data into tables, and syncs them.
//! 2. The caller appends an entry that names those tables. The ingestion is committed when that
//!    entry is durable.
//! 3. Applying the entry adds the tables to the manifest (see `tree/ingest.rs`).
//!
//! After a crash between steps 2 and 3, no manifest names the tables, so they look like the
//! leftovers (*orphans*) that opening removes. Opening therefore first searches the WAL for such
//! entries, with `needed_tables`.
//!
//! Replicas cannot use each other's files in this way. They receive the data through the log, as
//! rows of a hidden *staging* keyspace, and each builds its own tables from those rows.

use std::path::Path;
use std::sync::atomic::Ordering;

use strandline_disk::{Disk, OpenMode, canary};
use strandline_wal::{Lsn, Wal};

use crate::compaction::sorter::Sorter;
use crate::table::{TableId, file_name, may_be_ingested};
use crate::tree::ingest::{decode_tables, encode_tables};
use crate::{
    Batch, ENTRY_HEADER_LEN, Engine, Entry, Error, Index, Ingest, IngestSource, KeyspaceId, Result,
};

/// Applying an ingestion flushes the memtable, and later writes wait for that. A memtable of this
/// size or more is therefore flushed before the entry is appended.
const FLUSHED_EARLY_FROM: usize = 1 << 20;

/// The bytes of a WAL file that are searched at a time.
const SEARCHED_LEN: usize = 1 << 20;

/// The tables that a standalone store is about to ingest. Dropping this removes them, unless they
/// were [kept](TableIngestion::keep). After an error it must be dropped.
pub struct TableIngestion {
    sorter: Sorter,
    engine: Engine,
}

impl std::fmt::Debug for TableIngestion {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("TableIngestion").finish_non_exhaustive()
    }
}

impl TableIngestion {
    /// Adds operations in any order. The last one on a key wins, but a range deletion affects only
    /// the keys from before the ingestion.
    ///
    /// # Errors
    ///
    /// If the disk is full or fails, or the store is closed.
    pub fn add(&mut self, batch: &Batch) -> Result<()> {
        self.engine.check_room_for_tables(batch.encoded().len() as u64)?;
        for op in batch.ops() {
            self.sorter.add(op)?;
        }
        Ok(())
    }

    /// Makes the tables durable, and returns the entry that ingests them. It must be appended at
    /// [`Durability::Disk`](crate::Durability::Disk), while all their keyspaces exist.
    ///
    /// `ranges` describes the key ranges that may change, for readers of the log. It is encoded as
    /// a batch of range deletions, but deletes nothing.
    ///
    /// # Errors
    ///
    /// The same as [`add`](TableIngestion::add).
    pub fn finish(&mut self, ranges: &Batch) -> Result<Vec<u8>> {
        let tables = encode_tables(&self.sorter.finish()?);
        self.engine.flush_before_ingestion()?;
        Ingest { ranges: ranges.encoded(), source: IngestSource::Tables(&tables) }.encode()
    }

    /// Leaves the tables to the store. This must be called if the entry may have been appended.
    pub fn keep(mut self) {
        self.sorter.release();
    }
}

impl Engine {
    /// Starts writing tables for an ingestion.
    pub fn begin_ingestion(&self) -> TableIngestion {
        TableIngestion { sorter: self.inner.tree.sorter(), engine: self.clone() }
    }

    /// Writes the tables for the rows that are staged in `staging`, so that the entry which ingests
    /// them does not hold up later ones. All of those rows must have been applied. Reads and writes
    /// continue meanwhile, and a second call finds the tables of the first.
    ///
    /// # Errors
    ///
    /// If the disk is full or fails. The store keeps running.
    pub fn prepare_ingestion(&self, staging: KeyspaceId) -> Result<()> {
        self.inner.tree.prepare_ingestion(staging)?;
        self.flush_before_ingestion()
    }

    /// Does most of the flushing that the entry of an ingestion needs.
    fn flush_before_ingestion(&self) -> Result<()> {
        let state = self.inner.tree.state();
        let is_due = !state.sealed.is_empty() || state.active.size() >= FLUSHED_EARLY_FROM;
        drop(state);
        if is_due { self.flush() } else { Ok(()) }
    }

    /// Returns the present size at which a memtable is sealed, in bytes.
    pub fn memtable_size(&self) -> usize {
        self.inner.tree.memtable_size()
    }

    /// Checks that there is disk space for `len` bytes of tables.
    fn check_room_for_tables(&self, len: u64) -> Result<()> {
        // `admit` doubles its argument, because a normal write goes to the WAL and to a table.
        // These bytes are written only once.
        match self.reserve().filter(|reserve| !reserve.admit(len / 2)) {
            Some(reserve) => Err(Error::DiskFull { dir: reserve.dir().to_path_buf() }),
            None => Ok(()),
        }
    }

    /// While the entry of an ingestion is being applied, returns a number that rises with each
    /// table that the store writes.
    pub fn ingestion_progress(&self) -> Option<u64> {
        self.inner.tree.ingestion_progress()
    }

    /// Returns whether this replica applies nothing, because its next entry is an ingestion that
    /// has found the disk full. Later calls of [`commit`](Engine::commit) try again.
    pub fn is_ingestion_postponed(&self) -> bool {
        self.inner.tree.is_ingestion_postponed.load(Ordering::Relaxed)
    }

    /// Returns the index of the applied entry that has ingested the rows staged in `staging`.
    pub fn ingested_at(&self, staging: KeyspaceId) -> Option<Index> {
        self.inner.tree.state().keyspaces.get(staging)?.ingested_at()
    }
}

/// Returns the tables that opening must keep although the manifest does not name them, because an
/// entry after `flushed` may ingest them. `unnamed` lists all tables in `dir` that the manifest
/// does not name.
///
/// `is_reader` is true for a read-only opening. That removes no real file, so it need not keep any
/// for the sake of a later opening.
pub(super) fn needed_tables(
    wal: &Wal,
    disk: &dyn Disk,
    dir: &Path,
    flushed: Index,
    unnamed: &[TableId],
    is_reader: bool,
) -> Result<Vec<TableId>> {
    let mut needed = Vec::new();
    if canary!("engine/ingested-tables-taken-for-orphans") {
        return Ok(needed);
    }

    // The WAL ends with invalid data that may be a torn write or corruption, and no new segment has
    // voided that data yet. An entry there is unreadable now but may be readable at the next
    // opening, so every table that looks ingested is kept.
    if wal.needs_fence() && !is_reader {
        needed
            .extend(unnamed.iter().filter(|id| may_be_ingested(disk, &dir.join(file_name(**id)))));
    }

    let mut reader = wal.reader(wal.first().max(Lsn(flushed.0 + 1)));
    while reader.next_lsn() <= wal.durable()
        && let Some(records) = reader.next_records()?
    {
        for record in records.iter() {
            let (lsn, record) =
                record.map_err(|refusal| Error::malformed("log record", refusal.to_string()))?;
            if let Some(tables) = Entry::decode(Index(lsn.0), record.payload)?.ingested_tables() {
                needed.extend(decode_tables(tables)?.added.iter().map(|(_, table)| table.id));
            }
        }
    }
    Ok(needed)
}

/// Returns whether an entry of the closed WAL in `log_dir` may name ingested tables. The state then
/// cannot be rebuilt from that WAL. The answer is also true if a file cannot be read.
///
/// This searches the raw bytes, so that it also finds the entries behind a corruption.
pub fn may_name_tables(disk: &dyn Disk, log_dir: &Path) -> bool {
    let search = || -> Result<bool> {
        // All such entries start with the same header, tag and keyspace.
        let entry = Ingest { ranges: &[], source: IngestSource::Tables(&[]) }.encode()?;
        let start = &entry[..ENTRY_HEADER_LEN + 1 + size_of::<KeyspaceId>()];
        let is_start = |bytes: &[u8]| bytes[0] == start[0] && bytes == start;

        let mut buffer = vec![0; SEARCHED_LEN + start.len()];
        for name in disk.list(log_dir)?.iter().filter(|name| name.ends_with(".segment")) {
            let file = disk.open(&log_dir.join(name), OpenMode::Read)?;
            for offset in (0..file.len()?).step_by(SEARCHED_LEN) {
                let len = file.read_at(&mut buffer, offset)?;
                if buffer[..len].windows(start.len()).any(is_start) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    };
    search().unwrap_or(true)
}
