//! What is compacted next: tables and value files take turns.
//!
//! Neither may wait for the other to have nothing to do: under load there is always a table to merge, and the garbage
//! would fill the disk; on a full disk a merge fails again and again, and a rewrite makes the room for it.

use std::sync::Arc;

use super::picker::{self, Inputs, Task};
use crate::compaction::rewrite;
use crate::manifest::VALUES;
use crate::manifest::version::Version;
use crate::memtable::keyspace_of;
use crate::table::Table;
use crate::types::cursor::Cursor;
use crate::types::key::full_key;
use crate::{Index, Options};

/// Whose turn it is.
#[derive(Default)]
pub(crate) struct Turns {
    /// Whether the last merge was one of tables.
    is_of_values: bool,
    /// Whether a compaction has failed for want of room: value files take as little as they can in their next turn.
    pub is_cramped: bool,
}

impl Turns {
    /// The next task in `version`, if there is any.
    pub(crate) fn pick(&mut self, version: &Version, options: &Options) -> Option<Task> {
        if let Some(dead) = dead_values(version) {
            return Some(dead);
        }
        let tables = || {
            let task = picker::pick(&version.shape(), &version.keyspaces, options);
            task.or_else(|| shared_with_dropped(version))
        };
        let mut values = || rewrite_values(version, options, std::mem::take(&mut self.is_cramped));
        let task = match self.is_of_values {
            true => values().or_else(tables),
            false => tables().or_else(values),
        };
        // What only edits the manifest uses no turn up.
        if let Some(Task::Merge(inputs)) = &task {
            self.is_of_values = inputs.to != VALUES;
        }
        task
    }
}

/// Value files that are all garbage go unread, which also makes room on a full disk. Only if the tables, which have counted
/// for themselves, point at as much as the other files are said to hold.
fn dead_values(version: &Version) -> Option<Task> {
    let dead = version.values.all().iter().filter(|file| file.usage.live() == 0);
    let dead: Vec<_> = dead.map(|file| (VALUES, file.table.meta().id)).collect();
    let tables = version.levels.iter().flat_map(|level| level.iter());
    let pointed = || tables.fold(0, |sum, table| table.meta().pointed.saturating_add(sum));
    (!dead.is_empty() && pointed() == version.values.usage().live()).then_some(Task::Remove(dead))
}

fn rewrite_values(version: &Version, options: &Options, is_cramped: bool) -> Option<Task> {
    let files = version.values.all();
    let usage: Vec<_> = files.iter().map(|file| file.usage).collect();
    // No larger than what a flush makes.
    let live_max = if is_cramped { 0 } else { u64::try_from(options.memtable_size).ok()? };
    let run = &files[rewrite::pick(&usage, options.garbage_percent_max, live_max)?];
    let tables = run.iter().map(|file| (VALUES, file.table.meta().id)).collect();
    Some(Task::Merge(Inputs { tables, to: VALUES }))
}

/// A table with pointers that a dropped keyspace shares with others is merged with itself. The picker cannot know of it
/// without reading.
fn shared_with_dropped(version: &Version) -> Option<Task> {
    let dropped: Vec<_> = version.keyspaces.dropped().collect();
    let holds_dropped = |table: &&Arc<Table>| {
        let meta = table.meta();
        let first = dropped.partition_point(|id| *id < keyspace_of(&meta.smallest));
        let mut within =
            dropped[first..].iter().take_while(|id| **id <= keyspace_of(&meta.largest));
        within.any(|id| {
            let mut cursor = table.cursor();
            // If the search fails, the merge meets the reason and tells of it.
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
