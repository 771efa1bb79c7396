//! Flushes: writing a sealed memtable to level 0, and its large values to value files.
//!
//! A flush has [parts](super::parts) that run on several threads, in two phases:
//!
//! 1. Each part writes one key range to one table, with pointers in place of large values.
//! 2. If there were any large values, further parts each write those of one range of log indexes to
//!    one value file.
//!
//! All parts drop the same obsolete cells as a compaction. One manifest edit then installs all
//! files together, and the memtable stays readable until then. The caller must ensure that all
//! entries of the memtable are durable in the WAL (invariant E4).
//!
//! `tree/work/flushes.rs` drives a flush. Each thread takes a part, calls `step` for one *slice* of
//! a few milliseconds, and puts the part back.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;

use strandline_disk::canary;

use super::parts::Parts;
use super::{CELL_COST, Progress};
use crate::compaction::output::{OutputWriter, Retention, Storage};
use crate::manifest::VALUES;
use crate::manifest::edit::Edit;
use crate::manifest::version::Version;
use crate::memtable::{Memtable, MemtableCursor};
use crate::table::{Table, pointer};
use crate::types::cursor::Cursor;
use crate::types::key::{Cell, CellKind};
use crate::types::keyspace::Keyspaces;
use crate::types::range_tombstones::{RangeTombstone, RangeTombstones};
use crate::{Index, Options, Result};

/// To estimate how many older cells a flush makes obsolete, it looks up one key in the Bloom
/// filters of older tables for every this many bytes that it keeps.
const SAMPLE_LEN: usize = 64 << 10;

/// A memtable that no longer receives writes.
pub(crate) struct Sealed {
    /// The memtable's cells.
    pub memtable: Arc<Memtable>,
    /// The range deletions of the same entries.
    pub range_tombstones: RangeTombstones,
    /// The index of the last entry applied before it was sealed.
    pub last: Index,
    /// The catalogue of keyspaces as of that entry.
    pub keyspaces: Arc<Keyspaces>,
    /// The state machine's state as of that entry.
    pub machine_state: Vec<u8>,
    /// Set if the entry after `last` is an ingestion, which takes effect with this flush.
    /// `keyspaces` and `machine_state` are then as of that later entry.
    pub ingested: Option<Ingested>,
}

/// The tables and range deletions of an entry that ingests data.
pub(crate) struct Ingested {
    /// The index of the entry.
    pub index: Index,
    pub tables: Vec<Arc<Table>>,
    pub range_tombstones: Vec<RangeTombstone>,
}

/// The work of one part.
enum Share {
    /// The cells from the first key up to but excluding the second.
    Keys(Vec<u8>, Option<Vec<u8>>),
    /// The large values of these entries.
    Values(RangeInclusive<Index>),
}

/// The counts that the parts of a flush collect.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Totals {
    /// The bytes of the keys and values in the memtable.
    pub bytes: u64,
    /// The bytes of the large values that are kept.
    large_bytes: u64,
    /// The estimated number of cells in older tables that the flush replaces or deletes.
    pub obsolete_cells: u64,
}

/// A running flush.
pub(crate) struct Flush {
    /// Distinguishes this flush from an earlier, failed attempt to flush the same memtable.
    id: u64,
    /// The memtable being flushed.
    pub sealed: Arc<Sealed>,
    /// The version when the flush began.
    version: Arc<Version>,
    storage: Storage,
    large_value_len_min: usize,
    /// The smallest size of a part, in bytes, and the largest number of parts in each phase.
    part_len_min: u64,
    parts_max: u64,
    /// The parts that have not been started.
    waiting: VecDeque<Share>,
    parts: Parts<FlushPart>,
    has_planned_values: bool,
    /// The output of the parts that are done.
    edit: Edit,
    pub totals: Totals,
}

impl Flush {
    /// Prepares to flush the oldest sealed memtable on up to `workers` threads.
    pub(crate) fn new(
        id: u64,
        sealed: Arc<Sealed>,
        version: Arc<Version>,
        storage: Storage,
        options: &Options,
        workers: usize,
    ) -> Flush {
        let part_len_min = options.table_size.div_ceil(4);
        let count = (sealed.memtable.size() as u64 / part_len_min).clamp(1, workers as u64);

        let mut waiting = VecDeque::new();
        let mut start = Vec::new();
        for end in sealed.memtable.split_keys(count as usize) {
            waiting.push_back(Share::Keys(std::mem::replace(&mut start, end.clone()), Some(end)));
        }
        waiting.push_back(Share::Keys(start, None));

        let range_tombstones = sealed.range_tombstones.iter().cloned().collect();
        Flush {
            id,
            sealed,
            version,
            storage,
            large_value_len_min: options.large_value_len_min,
            part_len_min,
            parts_max: workers as u64,
            waiting,
            parts: Parts::default(),
            has_planned_values: false,
            edit: Edit { range_tombstones, ..Edit::default() },
            totals: Totals::default(),
        }
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// Takes a part for one slice, and returns it with its number. It prefers a part that `worker`
    /// has paused, then a new part, and then a part that another worker has paused.
    pub(crate) fn take(&mut self, worker: usize) -> Option<(usize, FlushPart)> {
        if let Some(own) = self.parts.resume(Some(worker)) {
            return Some(own);
        }
        let Some(share) = self.waiting.pop_front() else { return self.parts.resume(None) };

        let storage = self.storage.clone();
        let tombstones = self.sealed.range_tombstones.clone();
        let part = FlushPart {
            sink: match share {
                Share::Keys(..) => OutputWriter::of_one_table(storage),
                Share::Values(_) => OutputWriter::of_values(storage),
            },
            share,
            cursor: self.sealed.memtable.cursor(self.sealed.last),
            is_started: false,
            retention: Retention::new(tombstones, &self.version, &[], 0),
            large_value_len_min: self.large_value_len_min,
            last: self.sealed.last,
            is_replacing: false,
            sample_left: 0,
            edit: Edit::default(),
            totals: Totals::default(),
        };
        Some((self.parts.start(), part))
    }

    /// Puts a part back after a slice. Returns whether that has made more parts available.
    pub(crate) fn put_back(
        &mut self,
        number: usize,
        part: FlushPart,
        worker: usize,
        is_done: bool,
    ) -> bool {
        let refused = self.parts.put_back(number, part, worker, is_done);
        assert!(refused.is_none(), "an abandoned flush is dropped at once");

        while let Some(part) = self.parts.pop_done() {
            self.edit.added.extend(part.edit.added);
            self.edit.usage.extend(part.edit.usage);
            self.totals.bytes += part.totals.bytes;
            self.totals.large_bytes += part.totals.large_bytes;
            self.totals.obsolete_cells += part.totals.obsolete_cells;
        }

        // The second phase is planned when the first has ended, because only then is the size of
        // the large values known.
        if self.has_planned_values || !self.waiting.is_empty() || !self.parts.is_empty() {
            return false;
        }
        self.plan_values();
        !self.waiting.is_empty()
    }

    /// Divides the large values by index, because the index ranges of value files must not overlap.
    fn plan_values(&mut self) {
        self.has_planned_values = true;
        if self.totals.large_bytes == 0 {
            return;
        }

        // Each file gets the same number of entries, and on average at least `2 * part_len_min`
        // bytes. A rewrite would soon combine smaller files.
        let first = self.version.flushed.0 + 1;
        let entries = self.sealed.last.0 + 1 - first;
        let count = (self.totals.large_bytes / (2 * self.part_len_min)).clamp(1, self.parts_max);
        let bound = |part: u64| first + entries * part / count;
        for part in (0..count).filter(|part| bound(*part) < bound(part + 1)) {
            self.waiting.push_back(Share::Values(Index(bound(part))..=Index(bound(part + 1) - 1)));
        }
    }

    /// Returns the edit that adds the output, once all parts are done. It has no files if every
    /// cell was dropped.
    pub(crate) fn take_edit(&mut self) -> Option<Edit> {
        let is_done = self.parts.is_empty() || canary!("engine/flush-installed-in-part");
        let is_done = is_done && self.waiting.is_empty();
        if !is_done {
            return None;
        }

        // The two phases have counted the large values separately. One that is missing from the
        // value files would be lost when the WAL is trimmed.
        if !canary!("engine/flush-installed-in-part") {
            let stored: u64 = self.edit.usage.iter().map(|(_, usage)| usage.bytes).sum();
            assert_eq!(stored, self.totals.large_bytes, "every pointer has its value");
        }
        Some(std::mem::take(&mut self.edit))
    }

    /// Removes the output of all parts that are not running. The thread that runs a part removes
    /// that part's output itself.
    pub(crate) fn abandon(mut self) {
        for part in self.parts.abandon() {
            part.abandon();
        }
        for (_, table) in &self.edit.added {
            let _ = self.storage.remove(table.id);
        }
    }
}

/// A part of a flush.
pub(crate) struct FlushPart {
    share: Share,
    /// The next cell to process.
    cursor: MemtableCursor,
    is_started: bool,
    retention: Retention,
    large_value_len_min: usize,
    /// The index of the memtable's last entry.
    last: Index,
    sink: OutputWriter,
    /// Whether the last sampled key may be in an older table, and the bytes until the next sample.
    is_replacing: bool,
    sample_left: usize,
    edit: Edit,
    totals: Totals,
}

impl FlushPart {
    /// Processes about `budget` bytes. If that reaches the end, it also makes the output durable.
    ///
    /// # Errors
    ///
    /// If the disk fails. The flush must then be abandoned.
    pub(crate) fn step(&mut self, budget: usize) -> Result<Progress> {
        let (start, end, indexes) = match &self.share {
            Share::Keys(start, end) => (&start[..], end.as_deref(), None),
            Share::Values(indexes) => (&[][..], None, Some(indexes)),
        };
        if !self.is_started {
            self.cursor.seek(start, Index::NEWEST)?;
            self.is_started = true;
        }

        let mut progress = Progress::default();
        while progress.bytes < budget {
            let Some(cell) = self.cursor.cell().filter(|cell| end.is_none_or(|end| cell.key < end))
            else {
                let level = if indexes.is_some() { VALUES } else { 0 };
                self.edit.add(level, self.sink.finish()?, self.last);
                return Ok(Progress { is_done: true, ..progress });
            };

            let len = cell.key.len() + cell.value.len();
            let is_kept = self.retention.keeps(&cell);
            let is_large =
                cell.kind == CellKind::Put && cell.value.len() >= self.large_value_len_min;
            progress.bytes += CELL_COST;

            // A part of the second phase scans the whole memtable for the large values of its
            // entries.
            if let Some(indexes) = indexes {
                if is_kept && is_large && indexes.contains(&cell.index) {
                    self.sink.add(cell)?;
                    progress.bytes += len;
                }
                self.cursor.next()?;
                continue;
            }

            self.totals.bytes += len as u64;
            if is_kept && is_large {
                let value = &pointer::encode(cell.value);
                self.sink.add(Cell { kind: CellKind::Pointer, value, ..cell })?;
                self.totals.large_bytes += len as u64;
            } else if is_kept {
                self.sink.add(cell)?;
                progress.bytes += len;
            }

            // Each sample stands for the cells up to the next one.
            if is_kept {
                if self.sample_left == 0 {
                    self.is_replacing = self.retention.may_have_older_version(cell.key);
                    self.sample_left = SAMPLE_LEN;
                }
                self.sample_left = self.sample_left.saturating_sub(len + CELL_COST);
                self.totals.obsolete_cells += u64::from(self.is_replacing);
            }
            self.cursor.next()?;
        }
        Ok(progress)
    }

    /// Removes the output.
    pub(crate) fn abandon(self) {
        self.sink.abandon();
    }
}
