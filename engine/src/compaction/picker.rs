//! Chooses the next tables to compact, as a pure function of the shape of a version.
//!
//! The level that is furthest over its target goes first. Level 0 is measured in tables, because
//! each one slows every lookup. The other levels are measured in bytes, including the values that
//! they point to ([`TableMeta::weight`]). Level 0 is compacted all at once, since level 1 has to be
//! rewritten anyway. From other levels, the table with the least overlap below it is chosen, which
//! minimizes write amplification.
//!
//! A table with no overlap below it moves down by a manifest edit, so keys written in order are
//! never rewritten.
//!
//! When no level is over its target, tables that delete much of the data below them are compacted.
//! Tombstones are small, so size alone would never trigger that.
//!
//! When flushes outrun compaction and level 1 is large, level 0 tables are first merged with each
//! other, as in universal compaction. Lookups get cheaper at once, and level 1 is rewritten only
//! once for all of them.

use super::claims::Claims;
use crate::manifest::LEVELS;
use crate::manifest::version::{Shape, overlapping};
use crate::table::{TableId, TableMeta};
use crate::types::key::FullRange;
use crate::{Index, Options};

/// The size ratio between consecutive levels.
const FAN_OUT: u64 = 10;
/// The maximum number of level 0 tables in one compaction, which bounds its temporary space.
const LEVEL_0_INPUTS_MAX: usize = 16;
/// Level 0 may be merged within itself from this multiple of the trigger.
const ESCAPE_TRIGGERS: usize = 3;
/// Level 0 is merged within itself if its overlap in level 1 is more than this many times its size.
const ESCAPE_RATIO: u64 = 4;
/// The minimum number of tables for a merge within level 0.
const ESCAPE_TABLES_MIN: usize = 4;
/// The number of tables of a level that are tried while other compactions are in the way.
const ALTERNATIVES_MAX: usize = 16;

/// A table may overlap at most this many full tables in the level below it, which bounds the size
/// of one compaction.
pub(crate) const OVERLAP_TABLES_MAX: u64 = 25;

/// A unit of compaction work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Task {
    /// Remove these tables, which hold no visible data.
    Remove(Vec<(u8, TableId)>),
    /// Move this table one level down.
    Move {
        /// The table's current level.
        from: u8,
        /// The table to move.
        table: TableId,
    },
    /// Merge these tables.
    Merge(Inputs),
}

/// The inputs and the output level of a merge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Inputs {
    /// The input tables, each with its level.
    pub tables: Vec<(u8, TableId)>,
    /// The output level.
    pub to: u8,
}

/// Returns the most urgent task that `claims` admit, if there is one.
pub(crate) fn pick(shape: &Shape<'_>, options: &Options, claims: &mut Claims) -> Option<Task> {
    let due = due_levels(shape, options, claims);
    if due.is_empty() {
        return claims.admit(shape, pick_deletions(shape, 2, options));
    }
    due.into_iter().find_map(|level| {
        if level == 0 {
            return claims.admit(shape, [pick_level_0(shape, options)]);
        }
        let tables = by_overlap_below(shape, level, claims).into_iter().take(ALTERNATIVES_MAX);
        claims.admit(shape, tables.map(|table| push_down(shape, level, table, options)))
    })
}

/// A request to compact all data that was in a range at one moment. Later writes do not prolong it.
pub(crate) struct ManualCompaction {
    pub range: FullRange,
    /// The flushed index at that moment.
    pub flushed: Index,
    /// Tables from this number on were written after that moment.
    pub first_new_table: TableId,
}

/// Returns the next task of a manual compaction. It pushes the data down to the last level in use,
/// and then rewrites the tables there that no merge has replaced.
pub(crate) fn pick_manual(
    shape: &Shape<'_>,
    manual: &ManualCompaction,
    options: &Options,
) -> Option<Task> {
    let last = shape.iter().rposition(|level| !level.is_empty())?.max(1);
    let (level, table) = find_table(shape, last + 1, |level, table| {
        manual.range.overlaps(&table.smallest, &table.largest)
            && table.index_min <= manual.flushed
            && (level < last || table.id < manual.first_new_table || table.purged < manual.flushed)
    })?;
    Some(if level < last {
        push_down(shape, level, table, options)
    } else {
        rewrite(level_number(level), table)
    })
}

/// Returns the task that rewrites a table in its own level.
pub(super) fn rewrite(level: u8, table: &TableMeta) -> Task {
    Task::Merge(Inputs { tables: vec![(level, table.id)], to: level })
}

/// Returns the task that moves or merges a table into the next level. A table cannot leave level 0
/// before the older ones, so the task for that level as a whole is returned.
fn push_down(shape: &Shape<'_>, level: usize, table: &TableMeta, options: &Options) -> Task {
    if level == 0 {
        return pick_level_0(shape, options);
    }
    let below = overlapping(&shape[level + 1], &table.smallest, &table.largest);
    let from = level_number(level);
    if below.is_empty() && !is_wide(shape, level, table, options) {
        return Task::Move { from, table: table.id };
    }
    let below = below.iter().map(|table| (from + 1, table.id));
    let tables = std::iter::once((from, table.id)).chain(below).collect();
    Task::Merge(Inputs { tables, to: from + 1 })
}

/// Returns whether the table, moved down unchanged, would overlap too much of the level after that.
/// It is then rewritten in smaller pieces.
fn is_wide(shape: &Shape<'_>, level: usize, table: &TableMeta, options: &Options) -> bool {
    let after_next = shape.get(level + 2).map_or(&[][..], Vec::as_slice);
    let below = weight(overlapping(after_next, &table.smallest, &table.largest));
    below > options.table_size.saturating_mul(OVERLAP_TABLES_MAX)
}

/// Picks the uppermost table that deletes at least one in `divisor` of the cells below it.
pub(crate) fn pick_deletions(shape: &Shape<'_>, divisor: u64, options: &Options) -> Option<Task> {
    let live = |table: &&TableMeta| table.cells.saturating_sub(table.tombstones);
    let below = |level: usize, smallest: &[u8], largest: &[u8]| -> u64 {
        let below = shape[level + 1..].iter();
        below.flat_map(|level| overlapping(level, smallest, largest)).map(live).sum()
    };
    let is_worth = |tombstones: u64, below: u64| below > 0 && tombstones >= below.div_ceil(divisor);
    let smallest = shape[0].iter().map(|table| &table.smallest[..]).min();
    let largest = shape[0].iter().map(|table| &table.largest[..]).max();
    if let Some((smallest, largest)) = smallest.zip(largest) {
        let tombstones = shape[0].iter().map(|table| table.tombstones).sum();
        let beside: u64 = shape[0].iter().map(live).sum();
        if is_worth(tombstones, below(0, smallest, largest) + beside) {
            return Some(pick_level_0(shape, options));
        }
    }
    (1..LEVELS - 1).find_map(|level| {
        let deletes = |table: &&&TableMeta| {
            is_worth(table.tombstones, below(level, &table.smallest, &table.largest))
        };
        let table = shape[level].iter().find(deletes)?;
        Some(push_down(shape, level, table, options))
    })
}

/// Picks the uppermost table whose compaction would free more bytes of large values than it reads
/// on its way down. `dead_bytes` estimates the former for a table in a level.
pub(crate) fn pick_dead_bytes(
    shape: &Shape<'_>,
    dead_bytes: impl Fn(usize, TableId) -> u64,
    options: &Options,
) -> Option<Task> {
    let cost = |level: usize, table: &TableMeta| -> u64 {
        let below = shape[level + 1..].iter();
        let below = below.flat_map(|level| overlapping(level, &table.smallest, &table.largest));
        let inputs = if level == 0 { &shape[0][..] } else { std::slice::from_ref(&table) };
        below.map(|table| table.size).chain(inputs.iter().map(|table| table.size)).sum()
    };
    find_table(shape, LEVELS - 1, |level, table| {
        let dead = dead_bytes(level, table.id);
        // Small amounts wait for a regular compaction.
        dead > options.table_size / 8 && dead > cost(level, table)
    })
    .map(|(level, table)| push_down(shape, level, table, options))
}

/// Picks a table with many tombstones and nothing below it, as is left when the data that they
/// deleted is removed in another way. No regular compaction may ever reach such a table.
pub(crate) fn pick_needless_tombstones(shape: &Shape<'_>, options: &Options) -> Option<Task> {
    find_table(shape, LEVELS, |level, table| {
        let overlaps = |other: &&TableMeta| {
            other.index_max < table.index_min
                && other.smallest <= table.largest
                && table.smallest <= other.largest
        };
        table.tombstones >= table.cells.div_ceil(4)
            && !(level == 0 && shape[0].iter().any(overlaps))
            && shape[level + 1..]
                .iter()
                .all(|below| overlapping(below, &table.smallest, &table.largest).is_empty())
    })
    .map(|(level, table)| match level_number(level) {
        0 => pick_level_0(shape, options),
        level => rewrite(level, table),
    })
}

/// Returns the first table in the first `levels` levels that `accepts` accepts, with its level.
fn find_table<'a>(
    shape: &Shape<'a>,
    levels: usize,
    accepts: impl Fn(usize, &TableMeta) -> bool,
) -> Option<(usize, &'a TableMeta)> {
    let mut tables =
        (0..levels).flat_map(|level| shape[level].iter().map(move |table| (level, *table)));
    tables.find(|(level, table)| accepts(*level, table))
}

/// Returns the bytes by which the levels exceed their targets. It estimates work, so it uses file
/// sizes and ignores the values behind pointers.
pub(crate) fn debt(bytes: &[u64; LEVELS], options: &Options) -> u64 {
    let over = |level: usize| bytes[level].saturating_sub(target(level, options));
    (1..LEVELS - 1).map(over).sum()
}

/// A level needs compaction from this score, in thousandths of its target.
const SCORE_DUE: u64 = 1000;

/// Returns the levels that are over their target, the most urgent first. Tables that are being
/// compacted already do not count.
fn due_levels(shape: &Shape<'_>, options: &Options, claims: &Claims) -> Vec<usize> {
    let score = |level: usize| {
        let tables = unclaimed(shape, level, claims);
        let (size, target) = match level {
            0 => (tables.len() as u64, options.level_0_trigger as u64),
            _ => (weight(&tables), target(level, options)),
        };
        u128::from(size) * u128::from(SCORE_DUE) / u128::from(target)
    };

    let mut due: Vec<_> = (0..LEVELS - 1).map(|level| (level, score(level))).collect();
    due.retain(|(_, score)| *score >= u128::from(SCORE_DUE));
    due.sort_by_key(|(_, score)| std::cmp::Reverse(*score));
    due.into_iter().map(|(level, _)| level).collect()
}

/// Returns the tables of a level that no running compaction reads.
fn unclaimed<'a>(shape: &Shape<'a>, level: usize, claims: &Claims) -> Vec<&'a TableMeta> {
    let is_free = |table: &&TableMeta| !claims.is_input(level_number(level), table.id);
    shape[level].iter().copied().filter(is_free).collect()
}

fn target(level: usize, options: &Options) -> u64 {
    (1..level).fold(options.level_1_size, |size, _| size.saturating_mul(FAN_OUT))
}

fn weight(tables: &[&TableMeta]) -> u64 {
    tables.iter().fold(0, |sum, table| table.weight().saturating_add(sum))
}

fn level_number(level: usize) -> u8 {
    u8::try_from(level).expect("levels are few")
}

fn pick_level_0(shape: &Shape<'_>, options: &Options) -> Task {
    // Level 0 is ordered newest first.
    let level_0 = &shape[0];
    let oldest = level_0.last().expect("an empty level is not due");
    if overlapping(&shape[1], &oldest.smallest, &oldest.largest).is_empty()
        && !is_wide(shape, 0, oldest, options)
    {
        return Task::Move { from: 0, table: oldest.id };
    }
    let inputs = &level_0[level_0.len().saturating_sub(LEVEL_0_INPUTS_MAX)..];
    let smallest = inputs.iter().map(|table| &table.smallest).min().expect("not empty");
    let largest = inputs.iter().map(|table| &table.largest).max().expect("not empty");
    let below = overlapping(&shape[1], smallest, largest);
    let is_backlog = level_0.len() >= options.level_0_trigger * ESCAPE_TRIGGERS;
    if is_backlog && weight(below) > weight(inputs).saturating_mul(ESCAPE_RATIO) {
        let run = newest_run(level_0);
        if run.len() >= ESCAPE_TABLES_MIN {
            let tables = run.iter().map(|table| (0, table.id)).collect();
            return Task::Merge(Inputs { tables, to: 0 });
        }
    }
    let inputs = inputs.iter().map(|table| (0, table.id));
    let tables = inputs.chain(below.iter().map(|table| (1, table.id))).collect();
    Task::Merge(Inputs { tables, to: 1 })
}

/// Returns the newest tables, up to the first one that is larger than all newer ones together. This
/// avoids merging a large table again for little gain.
fn newest_run<'s, 'a>(level_0: &'s [&'a TableMeta]) -> &'s [&'a TableMeta] {
    let mut total = 0_u64;
    let mut len = 0;
    for table in level_0.iter().take(LEVEL_0_INPUTS_MAX) {
        if len > 1 && table.weight() > total {
            break;
        }
        total = total.saturating_add(table.weight());
        len += 1;
    }
    &level_0[..len]
}

/// Returns the unclaimed tables of a sorted level, ascending by the ratio of their overlap in the
/// next level to their own weight.
fn by_overlap_below<'a>(shape: &Shape<'a>, level: usize, claims: &Claims) -> Vec<&'a TableMeta> {
    let mut tables = unclaimed(shape, level, claims);
    tables.sort_by_cached_key(|table| {
        let below = weight(overlapping(&shape[level + 1], &table.smallest, &table.largest));
        u128::from(below) * 1_000_000 / u128::from(table.weight().max(1))
    });
    tables
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KeyspaceId;
    use crate::compaction::claims::Claim;
    use crate::types::key::full_key;

    const TABLE_SIZE: u64 = 4;

    /// A table with its level.
    type Placed = (usize, TableMeta);

    fn table(level: usize, id: u64, [smallest, largest]: &[u8; 2], size: u64) -> Placed {
        let [smallest, largest] = [smallest, largest].map(|key| full_key(KeyspaceId(1), &[*key]));
        let id = TableId(id);
        (level, TableMeta { id, size, smallest, largest, cells: 1, ..TableMeta::default() })
    }

    /// Gives the table this many cells, and tombstones among them.
    fn with_cells((level, table): Placed, cells: u64, tombstones: u64) -> Placed {
        (level, TableMeta { cells, tombstones, ..table })
    }

    fn merge(tables: &[(u8, u64)], to: u8) -> Option<Task> {
        let tables = tables.iter().map(|(level, id)| (*level, TableId(*id))).collect();
        Some(Task::Merge(Inputs { tables, to }))
    }

    fn picked(tables: &[Placed]) -> Option<Task> {
        picked_beside(&[], tables, 100)
    }

    fn picked_beside(
        running: &[Option<Task>],
        tables: &[Placed],
        level_1_size: u64,
    ) -> Option<Task> {
        let mut shape = Shape::default();
        tables.iter().for_each(|(level, table)| shape[*level].push(table));
        let options = Options {
            level_0_trigger: 2,
            level_1_size,
            table_size: TABLE_SIZE,
            ..Options::default()
        };
        let running = running.iter().flatten().map(|task| Claim::of(task, &shape));
        pick(&shape, &options, &mut Claims::new(running.collect()))
    }

    #[test]
    fn compactions_run_together_unless_they_overlap_or_delay_a_more_urgent_one() {
        let mut tables =
            vec![table(1, 1, b"ac", 100), table(1, 2, b"df", 60), table(1, 3, b"xz", 60)];
        tables.extend([table(2, 4, b"ad", 10), table(2, 5, b"yy", 90)]);
        let tasks = [merge(&[(1, 1), (2, 4)], 2), merge(&[(1, 3), (2, 5)], 2), None];
        for (running, next) in tasks.iter().enumerate() {
            assert_eq!(picked_beside(&tasks[..running], &tables, 100), *next);
        }

        tables.extend([9, 8, 7].map(|id| table(0, id, b"az", 1)));
        assert_eq!(picked_beside(&tasks[..1], &tables, 100), None, "level 0 waits for all keys");
    }

    #[test]
    fn nothing_is_due_below_the_targets() {
        assert_eq!(picked(&[table(0, 2, b"ac", 10), table(1, 1, b"ac", 99)]), None);
    }

    #[test]
    fn level_0_is_merged_with_its_overlap() {
        let level_0 = [table(0, 4, b"ac", 10), table(0, 3, b"bd", 10)];
        let level_1 = [table(1, 1, b"df", 50), table(1, 2, b"xz", 50)];
        assert_eq!(picked(&[level_0, level_1].concat()), merge(&[(0, 4), (0, 3), (1, 1)], 1));
    }

    #[test]
    fn sequential_keys_cause_only_trivial_moves() {
        let tables = [table(0, 2, b"cd", 10), table(0, 1, b"ab", 10)];
        assert_eq!(picked(&tables), Some(Task::Move { from: 0, table: TableId(1) }));
    }

    #[test]
    fn table_with_the_least_overlap_is_picked() {
        let level_1 = [table(1, 1, b"ac", 100), table(1, 2, b"df", 100)];
        let level_2 = [table(2, 3, b"ac", 90), table(2, 4, b"ee", 10)];
        assert_eq!(picked(&[level_1, level_2].concat()), merge(&[(1, 2), (2, 4)], 2));
    }

    /// Regression: deleted data was never reclaimed, because the tombstones were too small to
    /// trigger a compaction.
    #[test]
    fn table_that_deletes_half_of_the_data_below_is_compacted() {
        let data = |level| with_cells(table(level, 1, b"az", 50), 10, 0);
        let deleting = |level, tombstones| with_cells(table(level, 2, b"bc", 1), 8, tombstones);
        let moved = |from| Some(Task::Move { from, table: TableId(2) });

        assert_eq!(picked(&[deleting(1, 4), data(2)]), None);
        assert_eq!(picked(&[deleting(1, 7), data(2)]), merge(&[(1, 2), (2, 1)], 2));
        assert_eq!(picked(&[deleting(0, 7), data(3)]), moved(0));
        assert_eq!(picked(&[deleting(1, 7), data(3)]), moved(1));
        assert_eq!(picked(&[deleting(3, 7), data(2)]), None, "nothing is below it");
    }

    #[test]
    fn table_with_a_large_grandparent_overlap_is_split() {
        for from in [0, 1] {
            let wide = with_cells(table(from.into(), 2, b"az", 1), 8, 8);
            let data = table(usize::from(from) + 2, 1, b"bc", OVERLAP_TABLES_MAX * TABLE_SIZE + 1);
            assert_eq!(picked(&[wide, data]), merge(&[(from, 2)], from + 1));
        }
    }

    #[test]
    fn a_backlog_over_a_large_level_1_is_merged_within_level_0() {
        let ids = [15, 14, 13, 12, 11, 10];
        let mut tables = Vec::from(ids.map(|id| table(0, id, b"az", 10)));
        tables.push(table(1, 1, b"az", 1000));
        assert_eq!(picked_beside(&[], &tables, 5000), merge(&ids.map(|id| (0, id)), 0));
    }
}
