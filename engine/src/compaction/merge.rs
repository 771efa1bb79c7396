//! One part of a compaction: it merges a key range of the inputs, and describes the manifest edit
//! that puts the result in their place.
//!
//! That edit adds the output, and removes the inputs that end within the key range. An input that
//! continues beyond the range is *trimmed*: the manifest raises its smallest key to the end of the
//! range, and its file stays unchanged.
//!
//! Every cell is thus in exactly one table before and after each edit, and a compaction that stops
//! between two edits leaves a valid tree (invariant E10b). This assumes that the parts are
//! installed in key order, because only the start of a table can be trimmed.
//!
//! `plan.rs` chooses the key range and the inputs, which are the part's `Share`.
//! `tree/work/compactions.rs` calls `step` until the part is done, and then installs its edit. One
//! call of that method is only a short slice of work.
//!
//! With the pseudo-level `VALUES` as its output, the merge is a *rewrite* of value files, which
//! keeps only the large values that a table still points to.

use std::sync::Arc;

use strandline_disk::canary;

use super::merge_cursor::MergeCursor;
use super::output::{OutputWriter, Retention, Storage};
use super::plan::Share;
use super::{CELL_COST, Progress};
use crate::manifest::contents::Contents;
use crate::manifest::edit::Edit;
use crate::manifest::level_cursor::LevelCursor;
use crate::manifest::version::Version;
use crate::manifest::{LEVELS, VALUES};
use crate::table::{Table, TableId, TableMeta, pointer};
use crate::types::cursor::Cursor;
use crate::types::key::{Cell, CellKind};
use crate::value::file::ValueFiles;
use crate::value::garbage::GarbageMeter;
use crate::{Index, Result};

/// A part of a compaction.
pub(crate) struct Merge {
    /// The output level.
    to: u8,
    /// The first key of the part, and the key before which it ends. The last part has no end.
    start: Vec<u8>,
    end: Option<Vec<u8>>,
    /// The tables that move to the output level without being read, with their present levels.
    moved: Vec<(u8, TableId)>,
    /// For each child of the cursor, its last table if that continues beyond `end`.
    continuing: Vec<Option<Continuing>>,
    /// The flushed index when the part began. Its output has no cell that a range tombstone up to
    /// this index hides.
    purged: Index,
    cursor: MergeCursor<LevelCursor>,
    /// Whether the cursor has been positioned.
    is_started: bool,
    keep: Keep,
    sink: OutputWriter,
    /// The inputs that end within the part and, once it is done, its output.
    edit: Edit,
    /// The bytes of the inputs that end within the part.
    pub read_bytes: u64,
    /// The number of cells that were dropped, except for tombstones.
    pub dropped: u64,
}

/// An input that has cells after the end of the part.
struct Continuing {
    level: u8,
    table: Arc<Table>,
    /// The bytes of the large values that its pointers within the part refer to. Trimming subtracts
    /// them from the table's total.
    pointed: u64,
    /// The bytes of its file before the end of the part.
    trimmed: u64,
}

/// The rule for which cells a compaction keeps.
enum Keep {
    /// For tables: keep visible cells, and count dropped pointers as garbage.
    Visible(Retention, GarbageMeter),
    /// For value files: keep the values that the tables of this version point to.
    PointedAt(Arc<Version>),
}

impl Keep {
    fn keeps(&mut self, cell: &Cell<'_>) -> Result<bool> {
        match self {
            Keep::Visible(retention, meter) => {
                let keeps = retention.keeps(cell);
                if !keeps {
                    meter.count(cell);
                }
                Ok(keeps)
            }
            Keep::PointedAt(version) if canary!("engine/rewrite-drops-live-value") => {
                // The injected bug ignores pointers in level 0.
                let pointing = version.pointing_at(cell.key, cell.index)?;
                let is_new = |table| version.levels[0].iter().any(|new| Arc::ptr_eq(new, table));
                Ok(pointing.is_some_and(|table| !is_new(table)))
            }
            Keep::PointedAt(version) => Ok(version.pointing_at(cell.key, cell.index)?.is_some()),
        }
    }
}

impl Merge {
    /// Prepares to merge `share` into level `to`. `version` is the current one.
    pub(crate) fn new(
        share: Share,
        to: u8,
        version: &Arc<Version>,
        storage: Storage,
        table_size: u64,
    ) -> Merge {
        let Share { moved, runs, start, end } = share;
        let tombstones = &version.range_tombstones;
        let is_ended = |meta: &TableMeta| end.as_ref().is_none_or(|end| meta.largest < *end);

        let mut edit = Edit::default();
        let mut read_bytes = 0;
        let mut continuing = Vec::new();
        let mut cursors = Vec::new();
        for run in runs {
            for meta in run.tables.iter().map(|table| table.meta()).filter(|meta| is_ended(meta)) {
                edit.removed.push((run.level, meta.id));
                read_bytes += meta.size;
            }

            let last = run.tables.back().filter(|table| !is_ended(table.meta())).cloned();
            let level = run.level;
            continuing.push(last.map(|table| Continuing { level, table, pointed: 0, trimmed: 0 }));

            // Range tombstones do not apply to value files. A value must stay for as long as a
            // table points to it, even if that pointer is hidden (invariant E14).
            let purged = if level == VALUES { Default::default() } else { tombstones.clone() };
            cursors.push(LevelCursor::purging(run.tables.into(), purged));
        }

        let keep = if to == VALUES {
            Keep::PointedAt(Arc::clone(version))
        } else {
            let retention = Retention::new(tombstones.clone(), version, &edit.removed, to);
            Keep::Visible(retention, GarbageMeter::new(version.values.clone()))
        };
        let options = storage.options.for_level(usize::from(to) == LEVELS - 1);
        let storage = Storage { options, ..storage };
        let sink = match to {
            VALUES => OutputWriter::of_values(storage),
            0 => OutputWriter::of_one_table(storage),
            // A part may exceed its size a little, which must not leave a tiny second table.
            _ => OutputWriter::new(storage, table_size + table_size / 2),
        };

        Merge {
            to,
            start,
            end,
            moved,
            continuing,
            purged: version.flushed,
            cursor: MergeCursor::new(cursors),
            is_started: false,
            keep,
            sink,
            edit,
            read_bytes,
            dropped: 0,
        }
    }

    /// Merges about `budget` bytes. If that reaches the end, it also makes the output durable.
    ///
    /// # Errors
    ///
    /// If an input is corrupt or the disk fails. The compaction must then be abandoned.
    pub(crate) fn step(&mut self, budget: usize) -> Result<Progress> {
        if !self.is_started {
            self.cursor.seek(&self.start, Index::NEWEST)?;
            self.is_started = true;
        }

        let mut progress = Progress::default();
        while progress.bytes < budget {
            let is_within = |cell: &Cell<'_>| self.end.as_deref().is_none_or(|end| cell.key < end);
            let Some(cell) = self.cursor.cell().filter(is_within) else {
                self.finish()?;
                return Ok(Progress { is_done: true, ..progress });
            };
            progress.bytes += cell.key.len() + cell.value.len() + CELL_COST;
            progress.cells += 1;

            // Trimming takes this pointer out of its input, whether or not the output keeps it.
            if cell.kind == CellKind::Pointer
                && let Some(input) = &mut self.continuing[self.cursor.current_child()]
                && cell.key >= &input.table.meta().smallest[..]
            {
                input.pointed += pointer::pointed(&cell);
            }

            if self.keep.keeps(&cell)? {
                self.sink.add(cell)?;
            } else if cell.kind != CellKind::Delete {
                self.dropped += 1;
            }
            self.cursor.next()?;
        }
        Ok(progress)
    }

    fn finish(&mut self) -> Result<()> {
        // This syncs the new tables and their directory. The manifest must not name a file that a
        // power cut could still lose (invariant E7).
        let written = self.sink.finish()?;
        self.edit.add(self.to, written, self.purged);
        // The inputs of a rewrite hold the only copy of their values. Before they are given up, the
        // bytes that were kept must match the live bytes in the manifest (invariant E15).
        if let Keep::PointedAt(version) = &self.keep
            && !canary!("engine/rewrite-drops-live-value")
        {
            version.values.check_rewrite(&self.edit.removed, written)?;
        }

        for input in self.continuing.iter_mut().flatten() {
            let end = self.end.as_ref().expect("nothing continues after the last part");
            // A value of 0 would mean that the table is not trimmed.
            input.trimmed = input.table.len_before(end)?.max(1);
        }
        Ok(())
    }

    /// Returns the manifest edit of a finished part, and the new files that the edit adds.
    ///
    /// `contents` must include the edits of all earlier parts. `values` must be the current value
    /// files, because other compactions may have changed them since this part began.
    pub(crate) fn into_edit(
        mut self,
        contents: &Contents,
        values: &ValueFiles,
    ) -> (Edit, Vec<TableMeta>) {
        let mut edit = std::mem::take(&mut self.edit);
        let written = edit.tables();
        self.record_garbage(&mut edit, values);

        // The inputs keep their cells from `end` on, and earlier parts have written those before
        // `start`. Output outside that range would put a cell into two tables.
        let is_within = |table: &TableMeta| {
            self.start <= table.smallest && self.end.as_ref().is_none_or(|end| table.largest < *end)
        };
        assert!(written.iter().all(is_within), "a part writes only its own key range");

        // The metadata comes from the manifest, because an earlier part may have trimmed the same
        // table since this part was planned.
        let current = |level: u8, id: TableId| contents.levels[usize::from(level)][&id].clone();
        for (level, id) in self.moved {
            edit.removed.push((level, id));
            edit.added.push((self.to, current(level, id)));
        }

        for Continuing { level, table, pointed, trimmed } in self.continuing.into_iter().flatten() {
            if level != self.to && canary!("engine/continuing-input-not-trimmed") {
                continue;
            }

            let meta = current(level, table.meta().id);
            let smallest = self.end.clone().expect("nothing continues after the last part");
            assert!(meta.smallest <= smallest, "the parts of a compaction ascend by key");
            assert!(smallest <= meta.largest, "a trimmed table keeps its last key");
            let pointed = meta.pointed.saturating_sub(pointed);
            edit.removed.push((level, meta.id));
            edit.added.push((level, TableMeta { smallest, pointed, trimmed, ..meta }));
        }
        (edit, written)
    }

    /// Returns the number of tables that the part moves down unread.
    pub(crate) fn moves(&self) -> u64 {
        self.moved.len() as u64
    }

    /// Adds the new garbage totals of the `current` value files to `edit`.
    fn record_garbage(&self, edit: &mut Edit, current: &ValueFiles) {
        match &self.keep {
            Keep::Visible(_, meter) => edit.usage.extend(meter.totals(current)),
            // Other compactions may have dropped pointers to the inputs during the rewrite. The
            // rewrite has copied those values anyway, so its output starts with that much garbage.
            Keep::PointedAt(version) => {
                let garbage = |files: &ValueFiles| files.usage_of(&edit.removed).garbage;
                let added = garbage(current) - garbage(&version.values);
                if let Some((_, output)) = edit.usage.first_mut() {
                    output.garbage = added.min(output.bytes);
                }
            }
        }
    }

    /// Removes the output.
    pub(crate) fn abandon(self) {
        self.sink.abandon();
    }
}
