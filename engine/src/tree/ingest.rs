//! Applies an entry that ingests data (a bulk load), by adding tables to level 0.
//!
//! The data has one of two sources. Either the tables are in the directory already (see
//! `engine/ingest.rs`), or earlier entries have *staged* the data as rows of a hidden keyspace,
//! from which each store builds its own tables.
//!
//! All ingested cells get the index of the entry, so they are newer than everything in the
//! memtables. A lookup assumes that memtables are newer than tables, so the memtables must be
//! flushed with them:
//!
//! 1. Build the tables, if they do not exist yet.
//! 2. Seal the active memtable, and attach the tables to it.
//! 3. Flush it. The manifest edit of that flush also adds the ingested tables, and moves the
//!    flushed index to the entry. That edit makes the entry visible. If the process dies before it,
//!    the entry is replayed.
//!
//! Later entries wait for all of this, so the tables of staged rows are normally *prepared* (built
//! ahead) before the entry is proposed. Prepared tables are only a cache: a restart removes them,
//! and the entry then builds them again.
//!
//! If the disk is full, a replica *postpones* the entry and tries again later. The flush of step 3
//! does not run between the attempts. It would advance the applied index, which in a replica may
//! move only while the replica applies entries. A standalone store stops after any error of the
//! disk, and tries again when it is resumed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use strandline_disk::sync::lock;

use crate::compaction::flush::Ingested;
use crate::compaction::sorter::Sorter;
use crate::manifest::edit::{self, Edit, RecordPosition};
use crate::types::key::FullRange;
use crate::types::keyspace::Keyspaces;
use crate::types::range_tombstones::RangeTombstone;
use crate::{Batch, Error, Index, IngestSource, KeyspaceId, Range, Read, Result, Tree, Worked};

/// The most memory in which an ingestion sorts, in bytes.
const RUN_SIZE_MAX: usize = 32 << 20;

/// The longest staged row. A batch with a large value takes several.
const STAGED_ROW_LEN_MAX: usize = 4 << 20;

/// The most staged bytes that a read-only store turns into tables, which it can keep only in
/// memory.
const READER_STAGED_LEN_MAX: usize = 16 << 20;

/// How long to sleep while other threads have all parts of the flush.
const PAUSE: Duration = Duration::from_millis(1);

/// Returns the writes that stage `batch` in the keyspace `staging`. An
/// [`Ingest`](crate::Ingest) applies the staged batches in the order of their numbers.
///
/// # Errors
///
/// [`Error::BatchLength`] if `batch` is within a few hundred bytes of its limit.
#[expect(clippy::big_endian_bytes, reason = "the rows must sort by number")]
pub fn stage_batch(staging: KeyspaceId, number: u64, batch: &Batch) -> Result<Batch> {
    let mut rows = Batch::new();
    let count = batch.encoded().len().div_ceil(STAGED_ROW_LEN_MAX);
    for (part, bytes) in (1_u8..).zip(batch.encoded().chunks(STAGED_ROW_LEN_MAX)) {
        let is_last = usize::from(part) == count;
        // The key is the batch number, the part number, and a byte that is 1 in the batch's last
        // part.
        rows.put(staging, &[&number.to_be_bytes()[..], &[part, is_last.into()]].concat(), bytes)?;
    }
    Ok(rows)
}

/// Encodes the result of a [`Sorter`] for an entry.
pub(crate) fn encode_tables(tables: &Edit) -> Vec<u8> {
    // The entry borrows the encoding of a manifest record. Its position means nothing here, so it
    // has the lowest valid numbers.
    tables.encode(RecordPosition { number: 0, sequence: 1 }, 0)
}

/// Reverses [`encode_tables`].
pub(crate) fn decode_tables(bytes: &[u8]) -> Result<Edit> {
    let edit = edit::decode(bytes).and_then(|record| record.edit.ok_or_else(|| "a marker".into()));
    edit.map_err(|found| Error::malformed("keyspace entry", format!("its tables are {found}")))
}

/// The prepared tables by staging keyspace. The inner lock is held while they are written.
pub(crate) type Preparations = Mutex<BTreeMap<KeyspaceId, Arc<Mutex<Option<Prepared>>>>>;

/// The sorted rows of a staging keyspace. Dropping this removes their tables.
pub(crate) struct Prepared {
    sorter: Sorter,
    /// The keyspaces that the tables write.
    keyspaces: BTreeSet<KeyspaceId>,
}

impl Tree {
    /// See [`Engine::prepare_ingestion`](crate::Engine::prepare_ingestion).
    pub(crate) fn prepare_ingestion(&self, staging: KeyspaceId) -> Result<()> {
        // Nothing is prepared while a snapshot is being installed. If that replaces a corrupt
        // state, it removes all files that no manifest names, which would include the prepared
        // tables.
        let mut all = lock(&self.preparations);
        if !self.state().keyspaces.is_live(staging) || self.is_restoring.load(Ordering::Acquire) {
            return Ok(());
        }
        let preparation = Arc::clone(all.entry(staging).or_default());
        drop(all);

        let mut preparation = lock(&preparation);
        if preparation.is_none() {
            let mut prepared = self.sort_staged(staging)?;
            prepared.sorter.finish()?;
            *preparation = Some(prepared);
        }
        Ok(())
    }

    /// Removes the prepared tables of the staging keyspaces that no longer exist.
    pub(crate) fn discard_preparations(&self) {
        let mut all = lock(&self.preparations);
        let keyspaces = Arc::clone(&self.state().keyspaces);
        all.retain(|staging, _| keyspaces.is_live(*staging));
    }

    /// Returns the sorted rows of `staging`. If they are being prepared, it waits for them.
    fn take_sorted(&self, staging: KeyspaceId, keyspaces: &Keyspaces) -> Result<Sorter> {
        let preparation = lock(&self.preparations).remove(&staging);
        let prepared = preparation.and_then(|preparation| lock(&preparation).take());

        // The tables must not bring rows into a keyspace that has been dropped meanwhile.
        match prepared.filter(|one| one.keyspaces.iter().all(|id| keyspaces.is_live(*id))) {
            Some(prepared) => Ok(prepared.sorter),
            None => Ok(self.sort_staged(staging)?.sorter),
        }
    }

    /// Starts writing the tables of an ingestion.
    pub(crate) fn sorter(&self) -> Sorter {
        let run_size = RUN_SIZE_MAX.min(self.memtable_size() / 2);
        let mut storage = self.storage.clone();
        storage.options.keys_max = self.table_keys_max();
        Sorter::new(
            storage,
            Arc::clone(&self.cache),
            run_size,
            self.options.table_size,
            self.threads,
        )
    }

    /// Applies the durable entry at `index`, which ingests `source` and also makes the puts and
    /// deletions in `writes`. `machine_state` is as of that entry.
    ///
    /// # Errors
    ///
    /// If the disk fails or the data is corrupt. No later entry may then be applied, unless a
    /// further call succeeds. A replica must first [postpone](Tree::postpone_ingestion) the entry.
    pub(crate) fn ingest(
        &self,
        index: Index,
        source: IngestSource<'_>,
        writes: &Batch,
        machine_state: Vec<u8>,
    ) -> Result<()> {
        self.is_ingesting.store(true, Ordering::Relaxed);
        let added = self.seal_ingested(index, source, writes, machine_state);
        let added = added.and_then(|()| self.flush_through(index));
        self.is_ingesting.store(false, Ordering::Relaxed);
        self.discard_preparations();
        added
    }

    /// Keeps the entry at `index` from taking effect until the next call of
    /// [`ingest`](Tree::ingest). Returns false if another thread has completed its flush.
    pub(crate) fn postpone_ingestion(&self, index: Index) -> Result<bool> {
        let _guard = self.storage.lock_for_changes()?;
        let _flushes = self.flushes.suspend();
        let is_postponed = self.flushed() < index;
        self.is_ingestion_postponed.store(is_postponed, Ordering::Relaxed);
        Ok(is_postponed)
    }

    /// Whether a postponed ingestion is between two attempts.
    pub(super) fn is_ingestion_paused(&self) -> bool {
        self.is_ingestion_postponed.load(Ordering::Relaxed)
            && !self.is_ingesting.load(Ordering::Relaxed)
    }

    /// See [`Engine::ingestion_progress`](crate::Engine::ingestion_progress).
    pub(crate) fn ingestion_progress(&self) -> Option<u64> {
        let is_ingesting = self.is_ingesting.load(Ordering::Relaxed);
        is_ingesting.then(|| self.storage.next_table.load(Ordering::Relaxed))
    }

    /// Writes the tables and hands them to a sealed memtable, unless an earlier attempt has.
    fn seal_ingested(
        &self,
        index: Index,
        source: IngestSource<'_>,
        writes: &Batch,
        machine_state: Vec<u8>,
    ) -> Result<()> {
        let state = self.state();
        if state.version.flushed >= index || state.ingested().is_some() {
            return Ok(());
        }
        let mut keyspaces = Keyspaces::clone(&state.keyspaces);
        drop(state);

        let mut sorter = self.sorter();
        let mut edit = Edit::default();
        match source {
            IngestSource::Tables(tables) => edit = decode_tables(tables)?,
            IngestSource::Staged(staging) if keyspaces.is_live(staging) => {
                if self.options.is_reader {
                    self.check_fits_reader(staging)?;
                }
                sorter = self.take_sorted(staging, &keyspaces)?;
                keyspaces.drop_ingested(index, staging);
                let range = FullRange::new(staging, &Range::all());
                edit.range_tombstones.push(RangeTombstone { range, index });
            }
            // The staging keyspace has been dropped, so only the entry's own writes remain.
            IngestSource::Staged(_) => {}
        }

        // A replayed entry may name files that appeared after this tree listed the directory. Their
        // numbers must not be assigned again.
        let unused = edit.added.iter().map(|(_, table)| table.id.0.saturating_add(1)).max();
        self.storage.next_table.fetch_max(unused.unwrap_or(0), Ordering::Relaxed);

        // The entry's own writes go into the ingested tables. In the memtable, they would give its
        // table the same index as the ingested ones, and the order of level 0 would be undefined.
        for op in writes.ops() {
            sorter.add(op)?;
        }
        let sorted = sorter.finish()?;

        let tables = edit.added.iter().chain(&sorted.added);
        let tables = tables.map(|(_, table)| self.open_table(&table.ingested_at(index)));
        let tables = tables.collect::<Result<_>>()?;
        let deleted = edit.range_tombstones.into_iter().chain(sorted.range_tombstones);
        let range_tombstones = deleted.map(|deleted| RangeTombstone { index, ..deleted }).collect();

        sorter.release();
        self.seal_before(Ingested { index, tables, range_tombstones }, keyspaces, machine_state);
        Ok(())
    }

    fn flush_through(&self, index: Index) -> Result<()> {
        while self.flushed() < index {
            if self.flush_work(index)? == Worked::Idle {
                std::thread::sleep(PAUSE);
            }
        }
        Ok(())
    }

    fn check_fits_reader(&self, staging: KeyspaceId) -> Result<()> {
        let view = self.view();
        let mut len = 0;
        for row in view.range(staging, Range::all()) {
            len += row?.1.len();
            if len > READER_STAGED_LEN_MAX {
                return Err(Error::IngestionPending);
            }
        }
        Ok(())
    }

    /// Passes the staged operations to a new sorter, except those in keyspaces that do not exist.
    fn sort_staged(&self, staging: KeyspaceId) -> Result<Prepared> {
        let mut prepared = Prepared { sorter: self.sorter(), keyspaces: BTreeSet::new() };
        let view = self.view();
        let mut batch = Vec::new();
        for row in view.range(staging, Range::all()) {
            let (key, bytes) = row?;
            batch.extend_from_slice(&bytes);
            // The batch continues in the next row.
            if key.last() == Some(&0) {
                continue;
            }

            for op in Batch::decode(&batch) {
                let op = op?;
                if view.has_keyspace(op.keyspace) {
                    prepared.keyspaces.insert(op.keyspace);
                    prepared.sorter.add(op)?;
                }
            }
            batch.clear();
        }
        Ok(prepared)
    }
}
