//! Keeps concurrent compactions apart.
//!
//! A compaction holds a *range lock* on the key range of its inputs, in every level from its first
//! input to its output. Two compactions may run together only if their range locks do not overlap.
//! Then they share no input, their outputs do not overlap, and neither moves older versions below
//! the other's tombstones (invariant E10a).
//!
//! Level 0 and the value files are ordered by log index instead of by key, so each of them is
//! locked as a whole. A task that only removes tables without visible data changes no order, so it
//! locks just those tables, and no key range.
//!
//! For each choice of a task, the tree collects the range locks of the running compactions in
//! `RangeLocks`. The scheduler and the picker then offer their candidates to `admit`.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use strandline_disk::canary;

use super::picker::Task;
use crate::manifest::VALUES;
use crate::manifest::version::Shape;
use crate::table::TableId;
use crate::types::key::FullRange;

/// The part of the tree that one task changes.
#[derive(Clone, Debug)]
pub(crate) struct RangeLock {
    levels: RangeInclusive<u8>,
    /// The smallest and the largest key of the inputs. Both are empty for value files.
    keys: (Vec<u8>, Vec<u8>),
    inputs: BTreeSet<TableId>,
    is_removal: bool,
}

impl RangeLock {
    /// Returns the range lock of a task that was picked from `shape`.
    pub(crate) fn of(task: &Task, shape: &Shape<'_>) -> RangeLock {
        let (tables, to) = match task {
            Task::Remove(tables) => (tables, None),
            Task::Move { tables, to } => (tables, Some(*to)),
            Task::Merge(merge) => (&merge.tables, Some(merge.to)),
        };

        let levels = tables.iter().map(|(level, _)| *level).chain(to);
        let levels = levels.clone().min().unwrap_or(0)..=levels.max().unwrap_or(0);

        let inputs: BTreeSet<TableId> = tables.iter().map(|(_, id)| *id).collect();
        let candidates = levels.clone().filter_map(|level| shape.get(usize::from(level))).flatten();
        let tables = candidates.filter(|table| inputs.contains(&table.id));
        let smallest = tables.clone().map(|table| &table.smallest).min();
        let largest = tables.map(|table| &table.largest).max();
        let keys = (smallest.cloned().unwrap_or_default(), largest.cloned().unwrap_or_default());

        RangeLock { levels, keys, inputs, is_removal: to.is_none() }
    }

    /// Whether the task changes only value files.
    pub(crate) fn is_of_values(&self) -> bool {
        *self.levels.start() == VALUES
    }

    /// Whether the task changes tables that may have keys in `range`. Value files do not count.
    pub(crate) fn has_keys_in(&self, range: &FullRange) -> bool {
        !self.is_of_values() && range.overlaps(&self.keys.0, &self.keys.1)
    }

    /// Returns the tables that the task reads, moves or removes.
    pub(crate) fn inputs(&self) -> &BTreeSet<TableId> {
        &self.inputs
    }

    fn overlaps(&self, other: &RangeLock) -> bool {
        // The injected bug overlooks that compactions of adjacent levels share one level.
        if canary!("engine/compactions-overlap") && self.levels != other.levels {
            return false;
        }

        // The levels that both range locks include are `first..=last`. Value files count as a level
        // after all others, so `last == VALUES` means that both tasks change them.
        let first = *self.levels.start().max(other.levels.start());
        let last = *self.levels.end().min(other.levels.end());
        if self.is_removal || other.is_removal {
            return last == VALUES || !self.inputs.is_disjoint(&other.inputs);
        }

        let is_whole_level = first == 0 || last == VALUES;
        let share_keys = self.keys.0 <= other.keys.1 && other.keys.0 <= self.keys.1;
        first <= last && (is_whole_level || share_keys)
    }
}

/// The range locks that the next task must respect. Tasks are offered in order of urgency.
#[derive(Default)]
pub(crate) struct RangeLocks {
    running: Vec<Arc<RangeLock>>,
    /// The range locks of more urgent tasks that overlap a running one and so have to wait. Less
    /// urgent tasks must not overlap these either, or they could starve the urgent ones.
    waiting: Vec<RangeLock>,
    /// The tables that no merge may read, because they are corrupt.
    corrupt: Vec<TableId>,
}

impl RangeLocks {
    pub(crate) fn new(running: Vec<Arc<RangeLock>>) -> Self {
        Self { running, ..Self::default() }
    }

    /// Also refuses the merges that would read one of the `corrupt` tables. They can still be moved
    /// and removed.
    pub(crate) fn avoiding(self, corrupt: Vec<TableId>) -> Self {
        Self { corrupt, ..self }
    }

    /// Returns whether a running compaction reads this table.
    pub(crate) fn is_input(&self, table: TableId) -> bool {
        self.running.iter().any(|range_lock| range_lock.inputs.contains(&table))
    }

    /// Returns whether a running compaction has locked any part of this level.
    pub(crate) fn is_locked(&self, level: u8) -> bool {
        self.running.iter().any(|range_lock| range_lock.levels.contains(&level))
    }

    pub(crate) fn is_corrupt(&self, table: TableId) -> bool {
        self.corrupt.contains(&table)
    }

    /// Returns the first of the `alternatives` that may start now. If none may, the range lock of
    /// the first is recorded as waiting, and later calls admit no task that overlaps it.
    pub(crate) fn admit(
        &mut self,
        shape: &Shape<'_>,
        alternatives: impl IntoIterator<Item = Task>,
    ) -> Option<Task> {
        let mut first = None;
        for task in alternatives {
            if self.reads_corrupt_table(&task) {
                continue;
            }

            let range_lock = RangeLock::of(&task, shape);
            let mut others = self.running.iter().map(Arc::as_ref).chain(&self.waiting);
            if !others.any(|other| range_lock.overlaps(other)) {
                return Some(task);
            }
            first.get_or_insert(range_lock);
        }

        self.waiting.extend(first);
        None
    }

    /// Like [`admit`](RangeLocks::admit), but ignores the waiting tasks. Those may be waiting for a
    /// merge of the whole store, and writers would be stopped long before that ends.
    pub(crate) fn admit_urgent(&self, shape: &Shape<'_>, task: Task) -> Option<Task> {
        let range_lock = RangeLock::of(&task, shape);
        let is_free = !self.running.iter().any(|other| range_lock.overlaps(other));
        (is_free && !self.reads_corrupt_table(&task)).then_some(task)
    }

    fn reads_corrupt_table(&self, task: &Task) -> bool {
        matches!(task, Task::Merge(merge) if merge.tables.iter().any(|(_, id)| self.is_corrupt(*id)))
    }
}
