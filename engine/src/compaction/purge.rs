//! Chooses tables to *purge*: to remove or rewrite, in order to drop the cells that range
//! tombstones hide.
//!
//! Every compaction purges its inputs, so under load most range tombstones cost no extra work. The
//! rules here cover the rest:
//!
//! 1. A table that is hidden completely is removed, which writes no table.
//! 2. A table of which more than a quarter is hidden is rewritten in its own level.
//! 3. While the tombstones take too much memory, the table with the most of them for its size is
//!    rewritten in its own level. A tombstone is forgotten when all tables that it overlaps have
//!    been purged.
//!
//! `scheduler.rs` decides when each rule is tried. Range tombstones are kept in memory and in the
//! manifest, not in tables. Each table records in `purged` the log index up to which they have been
//! applied to it. Its *weight* is its size plus that of the large values that it points to.

use std::sync::Arc;

use super::picker::{Inputs, Method, Task, rewrite};
use super::range_locks::RangeLocks;
use crate::Options;
use crate::manifest::VALUES;
use crate::manifest::version::Version;
use crate::table::{Table, TableMeta};
use crate::types::range_tombstones::{RangeTombstone, RangeTombstones};
use crate::value::garbage::Usage;

/// One compaction reads at most 256 hidden tables, and about `25 * table_size` bytes of them.
const HIDDEN_INPUTS_MAX: usize = 256;
const HIDDEN_FULL_TABLES_MAX: u64 = 25;

/// Rule 2 rewrites a table if `hidden bytes > weight / 4`.
const HIDDEN_PART: u64 = 4;

/// The memory limit of range tombstones is `bytes of all tables / 256`, for example 16 MiB for
/// 4 GiB. A tombstone takes about 130 bytes, so rule 3 rewrites about 32 KiB for each one that it
/// frees.
const TABLE_BYTES_PER_BYTE: u64 = 256;

/// Returns a task that removes completely hidden tables without reading them.
///
/// A table with pointers must normally be read, to count the values that they point to as garbage.
/// It is removed unread only together with the value files that hold all those values.
pub(crate) fn remove_hidden(version: &Version, range_locks: &RangeLocks) -> Option<Task> {
    let (pointing, plain): (Vec<_>, Vec<_>) =
        hidden_tables(version, range_locks).partition(|(_, table)| table.pointed > 0);
    let ids = |tables: &[(u8, &TableMeta)]| {
        tables.iter().map(|(level, table)| (*level, table.id)).collect()
    };
    if !plain.is_empty() {
        return Some(Task::Remove(ids(&plain)));
    }
    if pointing.is_empty() {
        return None;
    }

    // A pointer has the same log index as its value. The tables that stay can therefore not point
    // to a value file outside the range of indexes that they span.
    let others = tables(version).map(|(_, table)| table.meta());
    let stays = |table: &TableMeta| {
        range_locks.is_input(table.id) || !is_hidden(&version.range_tombstones, table)
    };
    let others = others.filter(|table| table.pointed > 0 && stays(table));
    let spanned = others.map(|table| (table.index_min, table.index_max));
    let spanned = spanned.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)));
    let files = version.values.all().iter().filter(|file| {
        let meta = file.table.meta();
        spanned.is_none_or(|(first, last)| meta.index_max < first || last < meta.index_min)
    });

    // The live bytes of those files must be exactly what the hidden tables point to. Otherwise the
    // tables also point into a file that stays, and must be read to update its garbage total.
    let pointed: u64 = pointing.iter().map(|(_, table)| table.pointed).sum();
    if pointed != Usage::sum(files.clone().map(|file| file.usage)).live() {
        return None;
    }

    let mut removed: Vec<_> = ids(&pointing);
    removed.extend(files.map(|file| (VALUES, file.table.meta().id)));
    Some(Task::Remove(removed))
}

/// Merges a batch of hidden tables. This writes nothing, but counts their pointers as garbage.
pub(crate) fn count_hidden(
    version: &Version,
    options: &Options,
    range_locks: &RangeLocks,
) -> Option<Task> {
    let mut left = options.table_size.saturating_mul(HIDDEN_FULL_TABLES_MAX);
    let fits = |(_, table): &(u8, &TableMeta)| {
        let has_room = left > 0;
        left = left.saturating_sub(table.size);
        has_room
    };

    let tables = hidden_tables(version, range_locks).take(HIDDEN_INPUTS_MAX).take_while(fits);
    let tables: Vec<_> = tables.map(|(level, table)| (level, table.id)).collect();
    Some(Task::Merge(Inputs { to: tables.first()?.0, tables, method: Method::Discard }))
}

/// Rewrites a table of which a large part is hidden.
pub(crate) fn rewrite_partly_hidden(version: &Version, options: &Options) -> Option<Task> {
    rewrite_if_hidden(version, HIDDEN_PART, options)
}

/// Rewrites a table for which `hidden bytes > weight / divisor`.
pub(crate) fn rewrite_if_hidden(
    version: &Version,
    divisor: u64,
    options: &Options,
) -> Option<Task> {
    let is_worthwhile = |table: &Table| {
        hidden_bytes(&version.range_tombstones, table, options) > table.meta().weight() / divisor
    };
    let (level, table) = tables(version).find(|(_, table)| is_worthwhile(table))?;
    Some(rewrite(level, table.meta()))
}

/// While the tombstones are over their memory limit, rewrites the table with the highest ratio of
/// overlapping tombstone bytes to file size.
pub(crate) fn rewrite_for_memory(version: &Version, options: &Options) -> Option<Task> {
    if memory_percent(version, options) <= 100 {
        return None;
    }

    let density = |table: &TableMeta| {
        let size: usize =
            pending(&version.range_tombstones, table).map(|tombstone| tombstone.size()).sum();
        // The shift keeps the fraction that an integer division would lose.
        ((size as u128) << u64::BITS) / u128::from(table.size.max(1))
    };
    let densities = tables(version).map(|(level, table)| (density(table.meta()), level, table));
    let (density, level, table) = densities.max_by_key(|(density, ..)| *density)?;
    (density > 0).then(|| rewrite(level, table.meta()))
}

/// Returns the memory of the version's range tombstones, as a percentage of their limit:
///
/// ```text
/// limit = bytes of all tables / 256, limited to memtable_size / 16 ..= memtable_size
/// ```
///
/// By default, that is between 4 and 64 MiB.
pub(crate) fn memory_percent(version: &Version, options: &Options) -> u64 {
    let memtable_size = options.memtable_size as u64;
    let limit = version.bytes.iter().sum::<u64>() / TABLE_BYTES_PER_BYTE;
    let limit = limit.clamp(memtable_size / 16, memtable_size).max(1);
    version.range_tombstones.size() as u64 * 100 / limit
}

/// Estimates the bytes of a table, and of the values that it points to, that `tombstones` hide.
pub(crate) fn hidden_bytes(tombstones: &RangeTombstones, table: &Table, options: &Options) -> u64 {
    let meta = table.meta();
    if is_hidden(tombstones, meta) {
        return meta.weight();
    }

    // An estimate counts whole blocks, so on average it is one block too high. That block is
    // subtracted, but not the values behind its pointers, because a single one can be huge.
    let excess = (meta.size / table.block_count().max(1) as u64).min(options.block_size as u64);
    // A failed read counts as 0. The table itself records any corruption.
    let estimate = |tombstone: &RangeTombstone| table.estimate_size(&tombstone.range).unwrap_or(0);
    pending(tombstones, meta).map(|tombstone| estimate(tombstone).saturating_sub(excess)).sum()
}

/// Iterates over the tables with their levels, unless the version has no tombstones.
fn tables(version: &Version) -> impl Iterator<Item = (u8, &Arc<Table>)> {
    let levels = (0..).zip(&version.levels).filter(|_| !version.range_tombstones.is_empty());
    levels.flat_map(|(level, tables)| tables.iter().map(move |table| (level, table)))
}

/// Iterates over the hidden tables, except for those that a running compaction will drop.
fn hidden_tables<'a>(
    version: &'a Version,
    range_locks: &RangeLocks,
) -> impl Iterator<Item = (u8, &'a TableMeta)> {
    let tables = tables(version).map(|(level, table)| (level, table.meta()));
    tables.filter(|(_, table)| {
        is_hidden(&version.range_tombstones, table) && !range_locks.is_input(table.id)
    })
}

/// Iterates over the tombstones that overlap `table` and that it has not been purged of.
fn pending<'a>(
    tombstones: &'a RangeTombstones,
    table: &'a TableMeta,
) -> impl Iterator<Item = &'a RangeTombstone> {
    tombstones
        .overlapping(&table.smallest, &table.largest)
        .filter(|tombstone| tombstone.index > table.purged)
}

/// Returns whether the pending tombstones cover the table's key range without a gap.
fn is_hidden(tombstones: &RangeTombstones, table: &TableMeta) -> bool {
    let mut uncovered = &table.smallest;
    for tombstone in tombstones.overlapping(&table.smallest, &table.largest) {
        if tombstone.index <= table.purged || tombstone.range.start > *uncovered {
            return false;
        }
        uncovered = &tombstone.range.end;
    }
    *uncovered > table.largest
}
