//! An external merge sort, which turns the operations of an ingestion (a bulk load) into tables
//! that do not overlap, in bounded memory.
//!
//! 1. Operations are collected in a buffer. Each full buffer is sorted and written as one *run* of
//!    tables.
//! 2. At the end, tables of different runs that overlap are merged. The last operation on a key
//!    wins.
//!
//! If each keyspace gets its keys in order, no two tables overlap, and each byte is written once.
//!
//! The log index of the ingestion is not known yet, so the cells store the placeholder
//! [`INGESTED`]. No manifest names the tables yet, so the next opening removes any that a crash
//! leaves.
//!
//! `TableIngestion` feeds a sorter with the user's batches, and `tree/ingest.rs` feeds one with
//! rows that were staged through the log.

use std::collections::BTreeMap;
use std::sync::Arc;

use strandline_disk::parallel_map;

use super::merge_cursor::MergeCursor;
use super::output::{OutputWriter, Storage};
use crate::manifest::edit::Edit;
use crate::manifest::level_cursor::LevelCursor;
use crate::table::{BlockCache, INGESTED, ReadMode, Table, TableId, TableMeta};
use crate::types::cursor::Cursor;
use crate::types::key::{Cell, CellKind, FullRange, KEYSPACE_LEN, write_full_key};
use crate::types::range_tombstones::RangeTombstone;
use crate::{Batch, Index, KeyspaceId, Op, OpKind, Result};

/// The most runs in one merge, which bounds its buffers.
const MERGED_RUNS_MAX: usize = 32;

/// A thread gets at least this many bytes of a run, so that its tables are not tiny.
const SHARE_LEN_MIN: usize = 4 << 20;

/// A *stream* is a range of keys of one keyspace that arrived in ascending order. If a run has more
/// streams than this, only the large ones get tables of their own.
const STREAMS_MAX: usize = 64;

/// A stream counts as large only from this many cells or bytes. Shorter ones also occur by chance
/// in unsorted data.
const STREAM_CELLS_MIN: usize = 16;
const STREAM_LEN_MIN: usize = 64 << 10;

/// The place of an operation in the buffer, which holds its full key and then its value.
#[derive(Clone, Copy)]
struct Item {
    start: u32,
    key_len: u32,
    value_len: u32,
    kind: CellKind,
}

impl Item {
    fn cell(self, buffer: &[u8]) -> Cell<'_> {
        let (key, rest) = buffer[self.start as usize..].split_at(self.key_len as usize);
        Cell { key, index: INGESTED, kind: self.kind, value: &rest[..self.value_len as usize] }
    }
}

/// Predicts the disk space that it takes to turn batches into the tables of an ingestion.
#[derive(Debug, Default)]
pub struct IngestionSize {
    len: u64,
    /// The last key of each keyspace, as long as no tables need merging.
    last_keys: BTreeMap<KeyspaceId, Vec<u8>>,
    needs_merge: bool,
}

impl IngestionSize {
    /// Counts the next batch.
    pub fn add(&mut self, batch: &Batch) {
        self.len += batch.encoded().len() as u64;
        for op in batch.ops().filter(|op| !matches!(op.kind, OpKind::DeleteRange { .. })) {
            if self.needs_merge {
                return;
            }

            let last = self.last_keys.entry(op.keyspace).or_default();
            let is_ascending = op.key > last.as_slice();
            op.key.clone_into(last);
            self.needs_merge = !is_ascending || self.last_keys.len() > STREAMS_MAX;
        }
    }

    /// Returns the bytes of the batches.
    pub fn total(&self) -> u64 {
        self.len
    }

    /// Returns the most bytes of tables that exist at once. A merge removes its inputs at its end.
    pub fn peak(&self) -> u64 {
        if self.needs_merge { 2 * self.len } else { self.len }
    }
}

/// Writes the tables of one ingestion. Dropping it removes those that it has not
/// [released](Sorter::release). After an error it must be dropped.
pub(crate) struct Sorter {
    storage: Storage,
    cache: Arc<BlockCache>,
    /// The memory at which a run is written, and the size at which a table ends, in bytes.
    run_size: usize,
    table_size: u64,
    /// The most threads that write a run.
    threads: usize,
    buffer: Vec<u8>,
    items: Vec<Item>,
    /// The buffer for a full key.
    key: Vec<u8>,
    /// The tables so far. Until the end, each has the number of its run in place of a log index, so
    /// that a merge treats the cells of later runs as newer.
    tables: BTreeMap<TableId, TableMeta>,
    runs: u64,
    deleted: Vec<FullRange>,
}

impl Sorter {
    pub(crate) fn new(
        storage: Storage,
        cache: Arc<BlockCache>,
        run_size: usize,
        table_size: u64,
        threads: usize,
    ) -> Self {
        Self {
            storage,
            cache,
            run_size,
            table_size,
            threads,
            buffer: Vec::new(),
            items: Vec::new(),
            key: Vec::new(),
            tables: BTreeMap::new(),
            runs: 0,
            deleted: Vec::new(),
        }
    }

    /// Adds an operation. A range deletion affects only the keys from before the ingestion.
    pub(crate) fn add(&mut self, op: Op<'_>) -> Result<()> {
        let (kind, value) = match op.kind {
            OpKind::Put(value) => (CellKind::Put, value),
            OpKind::Delete => (CellKind::Delete, &[][..]),
            OpKind::DeleteRange { .. } => {
                self.deleted.extend(op.deleted_range());
                return Ok(());
            }
        };

        self.key.clear();
        write_full_key(&mut self.key, op.keyspace, op.key);
        let [start, key_len, value_len] = [self.buffer.len(), self.key.len(), value.len()]
            .map(|len| u32::try_from(len).expect("a run and a value are far below 4 GiB"));
        self.items.push(Item { start, key_len, value_len, kind });
        self.buffer.extend_from_slice(&self.key);
        self.buffer.extend_from_slice(value);

        let size = self.buffer.len() + size_of_val(&self.items[..]);
        if size >= self.run_size { self.write_run() } else { Ok(()) }
    }

    fn write_run(&mut self) -> Result<()> {
        let mut buffer = std::mem::take(&mut self.buffer);
        let mut items = std::mem::take(&mut self.items);
        let key = |item: &Item| item.cell(&buffer).key;
        // The sort must be stable, so that the last operation on a key is the one that is kept.
        items.sort_by(|a, b| key(a).cmp(key(b)));
        items.dedup_by(|later, kept| {
            let is_same = key(later) == key(kept);
            if is_same {
                *kept = *later;
            }
            is_same
        });

        // Compressing takes most of the time, so several threads each write a range of the keys.
        let threads = (buffer.len() / SHARE_LEN_MIN).clamp(1, self.threads);
        let shares = share(divide(&items, &buffer), items.len().div_ceil(threads));
        self.runs += 1;
        let run = Index(self.runs);

        let guard = self.storage.lock_for_changes()?;
        let written = parallel_map(&shares, threads, |parts| {
            write_tables(&self.storage, self.table_size, |output| {
                for part in parts {
                    for item in *part {
                        output.add(item.cell(&buffer))?;
                    }
                    output.finish_table()?;
                }
                Ok(())
            })
        });
        drop(guard);

        // After an error too, the finished tables are noted, so that they are removed.
        for tables in written.iter().flatten() {
            self.note(run, tables);
        }

        // New memory for each run would have to be faulted in again.
        buffer.clear();
        items.clear();
        self.buffer = buffer;
        self.items = items;
        written.into_iter().try_for_each(|tables| tables.map(drop))
    }

    fn note(&mut self, run: Index, tables: &[TableMeta]) {
        self.tables.extend(tables.iter().map(|table| (table.id, table.ingested_at(run))));
    }

    /// Writes the rest, and returns an edit that adds the tables to level 0 and deletes the ranges.
    /// All its indexes are [`INGESTED`].
    pub(crate) fn finish(&mut self) -> Result<Edit> {
        self.write_run()?;
        self.buffer = Vec::new();
        self.items = Vec::new();

        loop {
            let groups = overlapping_groups(&self.tables);
            if groups.is_empty() {
                break;
            }
            for group in groups {
                let runs: Vec<_> = group.chunk_by(|a, b| a.index_max == b.index_max).collect();
                for runs in runs.chunks(MERGED_RUNS_MAX).filter(|runs| runs.len() > 1) {
                    self.merge(runs)?;
                }
            }
        }

        let tombstone = |range| RangeTombstone { range, index: INGESTED };
        Ok(Edit {
            added: self.tables.values().map(|table| (0, table.ingested_at(INGESTED))).collect(),
            range_tombstones: self.deleted.iter().cloned().map(tombstone).collect(),
            ..Edit::default()
        })
    }

    /// Merges adjacent `runs`, which are given oldest first. The output takes the number of the
    /// newest.
    fn merge(&mut self, runs: &[&[TableMeta]]) -> Result<()> {
        let Storage { disk, dir, .. } = &self.storage;
        let open = |meta: &TableMeta| Table::open(disk, dir, meta.clone(), Arc::clone(&self.cache));
        let mut children = Vec::new();
        for run in runs.iter().rev() {
            let tables = run.iter().map(open).collect::<Result<_>>()?;
            children.push(LevelCursor::new(Arc::new(tables), ReadMode::Uncached));
        }

        let mut cursor = MergeCursor::new(children);
        let guard = self.storage.lock_for_changes()?;
        let merged = write_tables(&self.storage, self.table_size, |output| {
            let mut last = Vec::new();
            cursor.first()?;
            while let Some(cell) = cursor.cell() {
                if cell.key != last {
                    cell.key.clone_into(&mut last);
                    output.add(Cell { index: INGESTED, ..cell })?;
                }
                cursor.next()?;
            }
            Ok(())
        })?;
        drop((guard, cursor));
        self.note(runs[runs.len() - 1][0].index_max, &merged);

        let _guard = self.storage.lock_for_changes()?;
        for input in runs.iter().copied().flatten() {
            let is_own = self.tables.remove(&input.id).is_some();
            assert!(is_own, "a released table is never removed");
            // If this fails, the next opening removes the file.
            let _ = self.storage.remove(input.id);
        }
        Ok(())
    }

    /// Keeps the files, because an entry or a manifest may name them.
    pub(crate) fn release(&mut self) {
        self.tables.clear();
    }
}

impl Drop for Sorter {
    fn drop(&mut self) {
        // If the store is closed or removal fails, the next opening removes the files.
        let Ok(_guard) = self.storage.lock_for_changes() else { return };
        for id in self.tables.keys() {
            let _ = self.storage.remove(*id);
        }
    }
}

/// Durably writes the cells that `fill` adds. The caller holds the lock for changes.
fn write_tables(
    storage: &Storage,
    table_size: u64,
    fill: impl FnOnce(&mut OutputWriter) -> Result<()>,
) -> Result<Vec<TableMeta>> {
    let mut output = OutputWriter::new(storage.clone(), table_size);
    let written = fill(&mut output).and_then(|()| Ok(output.finish()?.tables.to_vec()));
    written.inspect_err(|_| output.abandon())
}

/// Groups consecutive parts into shares of `len` items. A part may be cut in two.
fn share(parts: Vec<&[Item]>, len: usize) -> Vec<Vec<&[Item]>> {
    let mut shares: Vec<Vec<_>> = Vec::new();
    let mut room = 0;
    for mut part in parts {
        while !part.is_empty() {
            if room == 0 {
                shares.push(Vec::new());
                room = len;
            }
            let (taken, rest) = part.split_at(room.min(part.len()));
            shares.last_mut().expect("a share has room").push(taken);
            room -= taken.len();
            part = rest;
        }
    }
    shares
}

/// Divides a sorted run into the parts that get separate tables.
///
/// The input may interleave several sorted streams, such as keyspaces. A table that held the end of
/// one and the start of the next would overlap everything that later runs add to the first.
fn divide<'a>(items: &'a [Item], buffer: &[u8]) -> Vec<&'a [Item]> {
    let keyspace = |item: &Item| &item.cell(buffer).key[..KEYSPACE_LEN];
    // `start` grows in the order of arrival, so a stream ends where the next key arrived earlier.
    let streams = || items.chunk_by(move |a, b| a.start < b.start && keyspace(a) == keyspace(b));
    if streams().nth(STREAMS_MAX).is_none() {
        return streams().collect();
    }

    let is_large = |stream: &[Item]| {
        let len: usize = stream.iter().map(|item| (item.key_len + item.value_len) as usize).sum();
        len >= STREAM_LEN_MIN.max(buffer.len() / STREAMS_MAX)
            || stream.len() >= STREAM_CELLS_MIN.max(items.len() / STREAMS_MAX)
    };

    let mut parts = Vec::new();
    let mut start = 0;
    let mut end = 0;
    for stream in streams() {
        if is_large(stream) {
            parts.extend([&items[start..end], stream]);
            start = end + stream.len();
        }
        end += stream.len();
    }
    parts.push(&items[start..]);
    parts.retain(|part| !part.is_empty());
    parts
}

/// Returns each set of tables that are connected by overlaps, ordered by run and then by key.
fn overlapping_groups(tables: &BTreeMap<TableId, TableMeta>) -> Vec<Vec<TableMeta>> {
    let mut tables: Vec<_> = tables.values().collect();
    tables.sort_by(|a, b| a.smallest.cmp(&b.smallest));

    let mut groups: Vec<Vec<TableMeta>> = Vec::new();
    let mut largest: &[u8] = &[];
    for table in tables {
        match groups.last_mut() {
            Some(group) if &table.smallest[..] <= largest => group.push(table.clone()),
            _ => groups.push(vec![table.clone()]),
        }
        largest = largest.max(&table.largest[..]);
    }

    groups.retain(|group| group.len() > 1);
    for group in &mut groups {
        group.sort_by_key(|table| table.index_max);
        let is_apart =
            |a: &TableMeta, b: &TableMeta| a.index_max < b.index_max || a.largest < b.smallest;
        assert!(group.is_sorted_by(is_apart), "the tables of a run do not overlap");
    }
    groups
}
