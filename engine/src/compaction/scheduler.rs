//! Alternates between compacting tables and rewriting value files.
//!
//! Neither kind of work may wait until the other is idle. Under load there is always a table to
//! merge, so garbage would fill the disk. On a full disk a merge keeps failing, and only a rewrite
//! frees space.

use std::sync::Arc;

use super::dead_bytes::DeadBytes;
use super::picker::{self, Inputs, ManualCompaction, Task};
use crate::compaction::rewrite;
use crate::manifest::VALUES;
use crate::manifest::version::Version;
use crate::table::Table;
use crate::types::cursor::Cursor;
use crate::types::key::full_key;
use crate::types::key::keyspace_of;
use crate::{Index, Options};

/// Decides which kind of compaction runs next.
#[derive(Default)]
pub(crate) struct Scheduler {
    /// Whether value files go first, because the last merge was one of tables.
    is_values_turn: bool,
    /// Whether a compaction failed on a full disk. The next rewrite then takes a single file.
    pub is_disk_full: bool,
    pub dead_bytes: DeadBytes,
}

impl Scheduler {
    /// Returns the next task for `version`, if there is one. No reader is below `floor`.
    pub(crate) fn pick(
        &mut self,
        version: &Version,
        floor: Index,
        options: &Options,
    ) -> Option<Task> {
        if let Some(dead) = dead_values(version) {
            return Some(dead);
        }
        let tables = || {
            let shape = version.shape();
            let dead_bytes = |level, id| self.dead_bytes.get(level, id);
            picker::pick(&shape, &version.keyspaces, options)
                .or_else(|| shared_with_dropped(version))
                .or_else(|| picker::pick_dead_bytes(&shape, dead_bytes, options))
                .or_else(|| picker::pick_unpinned(&shape, floor, options))
        };
        let mut values =
            || rewrite_values(version, options, std::mem::take(&mut self.is_disk_full));
        let task = match self.is_values_turn {
            true => values().or_else(tables),
            false => tables().or_else(values),
        };
        // A task that only edits the manifest does not use up a turn.
        if let Some(Task::Merge(inputs)) = &task {
            self.is_values_turn = inputs.to != VALUES;
        }
        task
    }
}

/// Returns the next task of a manual compaction, which ends by collecting garbage in value files.
pub(crate) fn pick_manual(
    version: &Version,
    manual: &ManualCompaction,
    options: &Options,
) -> Option<Task> {
    picker::pick_manual(&version.shape(), manual, options)
        .or_else(|| dead_values(version))
        .or_else(|| rewrite_values(version, options, false))
}

/// Removes value files that hold only garbage without reading them, which works on a full disk. As
/// a safeguard, the tables' own pointer totals must match the live bytes of the remaining files.
fn dead_values(version: &Version) -> Option<Task> {
    let dead = version.values.all().iter().filter(|file| file.usage.live() == 0);
    let dead: Vec<_> = dead.map(|file| (VALUES, file.table.meta().id)).collect();
    let tables = version.levels.iter().flat_map(|level| level.iter());
    let pointed = || tables.fold(0, |sum, table| table.meta().pointed.saturating_add(sum));
    (!dead.is_empty() && pointed() == version.values.usage().live()).then_some(Task::Remove(dead))
}

fn rewrite_values(version: &Version, options: &Options, is_disk_full: bool) -> Option<Task> {
    let files = version.values.all();
    let usage: Vec<_> = files.iter().map(|file| file.usage).collect();
    // Keep the output no larger than that of a flush.
    let live_max = if is_disk_full { 0 } else { u64::try_from(options.memtable_size).ok()? };
    let run = &files[rewrite::pick(&usage, options.garbage_percent_max, live_max)?];
    let tables = run.iter().map(|file| (VALUES, file.table.meta().id)).collect();
    Some(Task::Merge(Inputs { tables, to: VALUES }))
}

/// Rewrites a table with pointers that is shared between a dropped keyspace and live ones. The
/// picker cannot detect this case, because it does not read tables.
fn shared_with_dropped(version: &Version) -> Option<Task> {
    let dropped: Vec<_> = version.keyspaces.dropped().collect();
    let holds_dropped = |table: &&Arc<Table>| {
        let meta = table.meta();
        let first = dropped.partition_point(|id| *id < keyspace_of(&meta.smallest));
        let mut within =
            dropped[first..].iter().take_while(|id| **id <= keyspace_of(&meta.largest));
        within.any(|id| {
            let mut cursor = table.cursor();
            // If the seek fails, the merge will hit the same error and report it.
            cursor.seek(&full_key(*id, b""), Index(u64::MAX)).is_err()
                || cursor.cell().is_some_and(|cell| keyspace_of(cell.key) == *id)
        })
    };
    (0..).zip(&version.levels).find_map(|(level, tables)| {
        let mut pointing = tables.iter().filter(|table| table.meta().pointed > 0);
        let table = pointing.find(holds_dropped)?;
        Some(Task::Merge(Inputs { tables: vec![(level, table.meta().id)], to: level }))
    })
}
