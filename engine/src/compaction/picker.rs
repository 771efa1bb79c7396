//! Chooses the next tables to compact. This is a pure function of the table metadata of each level
//! (the *shape*), the load and the range locks of running compactions.
//!
//! `scheduler.rs` calls it when a thread looks for work. A *range lock* covers the key range and
//! the levels that a running compaction uses, and no new task may overlap one.
//!
//! Levels have no fixed sizes. They are filled from the bottom (level 11) up, and each is a sorted
//! run that is newer than those below it. The rules are:
//!
//! 1. When level 0 has `level_0_trigger` runs, they are merged into the empty level just above all
//!    levels that are in use.
//! 2. All levels above a level are merged into it when `their total size >= its size / size ratio`.
//!    The *size ratio* [follows the load](super::speed). It is 10 in an idle store, so a level of
//!    100 MiB is merged with 10 MiB above it. That is leveled compaction with dynamic level sizes.
//!    Under heavy load it falls to 0.55, so the same level waits for 182 MiB. That is tiered
//!    compaction, which writes each byte about a third as often.
//! 3. When too many cells are obsolete (overwritten or deleted), all levels are merged into the
//!    last. The limit is about 6 % of the live data in an idle store, and 50 % under heavy load. A
//!    store that is [mostly read](super::speed::ReadSurplus) merges all levels in any case.
//! 4. A table whose tombstones delete much of the data below it is merged downward. Tombstones are
//!    small, so rule 2 alone would never do that.
//!
//! This resembles RocksDB's universal compaction. A merge of whole levels does not need their space
//! a second time, because it [frees its inputs part by part](super::merge), as ScyllaDB's
//! incremental compaction does. It also [skips](super::plan) the tables that overlap nothing.
//!
//! Sizes in these rules are *weights*: the bytes of a table plus those of the large values that it
//! points to ([`TableMeta::weight`]).

use std::collections::BTreeSet;
use std::ops::Range;

use super::range_locks::RangeLocks;
use crate::manifest::LEVELS;
use crate::manifest::version::{Shape, overlapping, split_into_runs};
use crate::table::{TableId, TableMeta};
use crate::types::key::FullRange;
use crate::{CancelToken, Index, Options};

const LAST: usize = LEVELS - 1;

/// If more adjacent levels than this are in use, some are merged even if rule 2 does not demand it,
/// because each level slows reads.
const RUNS_MAX: usize = 6;

/// Level 0 takes part in a merge of further levels only if that merge is *short*:
///
/// ```text
/// bytes of all inputs <= 4 * max(bytes of level 0, table_size)
/// ```
///
/// For example, 100 MiB in level 0 may be merged with up to 300 MiB below it. Level 0 is locked
/// until the merge ends, so later flushes would pile up behind a longer one.
const LEVEL_0_MERGE_FACTOR: u64 = 4;

/// With `OBSOLETE_PERCENT_MAX`, this sets the obsolete bytes that rule 3 tolerates:
///
/// ```text
/// tolerated, in percent of the live bytes = min(60 / size ratio, 50)
/// ```
///
/// That is 6 % at ratio 10, and 50 % from ratio 1.2 down. The constant is 6,000 because the code
/// keeps the ratio in percent.
const OBSOLETE_DIVIDEND: u64 = 6000;
const OBSOLETE_PERCENT_MAX: u64 = 50;
/// Whatever the size ratio, rule 3 tolerates `max(1 MiB, live bytes / 16)` of obsolete bytes.
pub(crate) const OBSOLETE_BYTES_MIN: u64 = 1 << 20;
const OBSOLETE_DIVISOR: u64 = 16;

/// A table is compacted to free the large values that it overwrites or deletes only if
/// `bytes freed > bytes read / 4`. For example, reading 100 MiB must free more than 25 MiB.
const DEAD_BYTES_DIVISOR: u64 = 4;

/// Rule 4 merges a table downward if `its tombstones >= live cells below it / 2`.
const DELETIONS_DIVISOR: u64 = 2;

/// The most runs of level 0 in one merge, which bounds its buffers and the work for each cell.
const LEVEL_0_RUNS_MAX: usize = 32;

/// If a corrupt table keeps a level from being merged as a whole, up to this many of the level's
/// tables are considered for being merged downward one by one.
const ALTERNATIVES_MAX: usize = 16;

/// A unit of compaction work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Task {
    /// Remove these tables, which hold no visible data.
    Remove(Vec<(u8, TableId)>),
    /// Move these tables, which overlap nothing on their way, down to a level.
    Move {
        /// The tables, each with its level.
        tables: Vec<(u8, TableId)>,
        to: u8,
    },
    /// Merge these tables.
    Merge(Inputs),
}

impl Task {
    /// Whether this merges tables below level 0 only, which may keep them locked for a long time.
    pub(crate) fn merges_lower_levels(&self) -> bool {
        let Task::Merge(Inputs { tables, .. }) = self else { return false };
        tables.iter().all(|(level, _)| (1..LEVELS).contains(&usize::from(*level)))
    }
}

/// The inputs and the output level of a merge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Inputs {
    /// The input tables, each with its level.
    pub tables: Vec<(u8, TableId)>,
    /// The output level.
    pub to: u8,
    pub method: Method,
}

/// The way in which a merge treats its inputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Method {
    /// Rewrite the tables that overlap others, and move the rest.
    Overlapping,
    /// Rewrite all tables.
    All,
    /// Read tables that hold no visible data, only to count their pointers as garbage.
    Discard,
}

/// The state of the store that the picker needs besides the shape.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Load {
    /// The size ratio of rule 2, in percent: from 55 under heavy load to 1,000 in an idle store.
    pub size_ratio: u64,
    /// The estimated number of cells that newer ones have replaced or deleted.
    pub obsolete_cells: u64,
    /// Whether the disk is full or nearly so.
    pub is_short_of_space: bool,
    /// Whether readers would gain more from a single run than the merge costs.
    pub is_mostly_read: bool,
    /// Whether the store has had almost no writes for 30 seconds, and no reader holds replaced files.
    pub is_idle: bool,
}

/// Returns the most urgent task that `range_locks` admit, if there is one.
pub(crate) fn pick(
    shape: &Shape<'_>,
    load: Load,
    options: &Options,
    range_locks: &mut RangeLocks,
) -> Option<Task> {
    let level_0 = || {
        let task = pick_level_0(shape, load, options, range_locks);
        range_locks.admit_urgent(shape, task).or_else(|| bypass_corrupt_level_0(shape, range_locks))
    };
    let by_size = |levels: Range<usize>| {
        let first = levels.start.max(1);
        let last = due_level(shape, first..levels.end, load.size_ratio)?;
        range_locks.admit_urgent(shape, merge_within_space(shape, first..last + 1, load))
    };

    // Closing a gap (moving a level down into empty ones) reads nothing, and must come first. Under
    // load, level 0 is always due. If it came first, its merges would keep level 1 locked, so
    // level 1 could never move down, and each merge would rewrite that ever growing level.
    let urgent = close_gap(shape, range_locks)
        .and_then(|task| range_locks.admit_urgent(shape, task))
        .or_else(|| is_level_0_due(&shape[0], options).then(level_0).flatten())
        .or_else(|| {
            range_locks.admit_urgent(shape, pick_full_merge(shape, load, options, range_locks)?)
        })
        .or_else(|| free_spans(shape, range_locks).into_iter().find_map(by_size));

    urgent
        .or_else(|| {
            range_locks.admit(shape, around_corruption(shape, load.size_ratio, range_locks))
        })
        .or_else(|| range_locks.admit(shape, pick_deletions(shape, DELETIONS_DIVISOR, range_locks)))
}

/// Returns whether level 0 has enough runs, or the tables of enough flushes, to be merged.
fn is_level_0_due(level_0: &[&TableMeta], options: &Options) -> bool {
    // Flushes of ascending keys do not overlap and so form a single run. They are counted by
    // `purged`, which is the same for all tables of one flush.
    let flushes: BTreeSet<Index> = level_0.iter().map(|table| table.purged).collect();
    flushes.len().max(split_into_runs(level_0).len()) >= options.level_0_trigger
}

/// Returns the task that merges level 0. It includes further levels if they are due to be merged
/// and the merge is short (see `LEVEL_0_MERGE_FACTOR`).
fn pick_level_0(
    shape: &Shape<'_>,
    load: Load,
    options: &Options,
    range_locks: &RangeLocks,
) -> Task {
    let spans = free_spans(shape, range_locks);
    let adjacent = spans.first().filter(|levels| levels.start == 0 && !load.is_short_of_space);
    let last = adjacent.and_then(|levels| due_level(shape, levels.clone(), load.size_ratio));
    match last {
        Some(last) if is_short_merge(shape, last, options) => merge_levels(shape, 0..last + 1),
        _ => push_level_0(shape, range_locks),
    }
}

/// Returns whether level 0 may take part in a merge of all levels down to `last`.
fn is_short_merge(shape: &Shape<'_>, last: usize, options: &Options) -> bool {
    let bytes: u64 = shape[..=last].iter().map(|level| size(level)).sum();
    bytes <= size(&shape[0]).max(options.table_size).saturating_mul(LEVEL_0_MERGE_FACTOR)
}

/// Returns the task that merges level 0 into a new level, or into level 1 if all are in use.
fn push_level_0(shape: &Shape<'_>, range_locks: &RangeLocks) -> Task {
    merge_levels(shape, 0..free_level(shape, range_locks).unwrap_or(1) + 1)
}

/// Returns the deepest level that is empty and unlocked, like all levels between level 0 and it.
/// Returns `None` if level 1 is in use.
fn free_level(shape: &Shape<'_>, range_locks: &RangeLocks) -> Option<usize> {
    let is_free =
        |level: &usize| shape[*level].is_empty() && !range_locks.is_locked(number(*level));
    (1..LEVELS).take_while(is_free).last()
}

/// If a corrupt table keeps level 0 from being merged, returns a task that moves the oldest run of
/// level 0 to an empty level without reading it.
fn bypass_corrupt_level_0(shape: &Shape<'_>, range_locks: &RangeLocks) -> Option<Task> {
    if !shape[0].iter().any(|table| range_locks.is_corrupt(table.id)) {
        return None;
    }

    let oldest = split_into_runs(&shape[0]).pop()?;
    let tables = shape[0][oldest].iter().map(|table| (0, table.id)).collect();
    range_locks
        .admit_urgent(shape, Task::Move { tables, to: number(free_level(shape, range_locks)?) })
}

/// Returns the ranges of adjacent levels that are unlocked and have no corrupt table, from the
/// top.
fn free_spans(shape: &Shape<'_>, range_locks: &RangeLocks) -> Vec<Range<usize>> {
    let mut spans: Vec<Range<usize>> = Vec::new();
    for (level, tables) in shape.iter().enumerate() {
        let has_corrupt = tables.iter().any(|table| range_locks.is_corrupt(table.id));
        if has_corrupt || range_locks.is_locked(number(level)) {
            continue;
        }
        match spans.last_mut() {
            Some(span) if span.end == level => span.end += 1,
            _ => spans.push(level..level + 1),
        }
    }
    spans
}

/// Returns the deepest of `levels` into which those above it should be merged, by rule 2.
///
/// If that rule selects none but there are too many levels, it returns the level that is closest to
/// being due.
fn due_level(shape: &Shape<'_>, levels: Range<usize>, size_ratio: u64) -> Option<usize> {
    // The *fill* of a level is `100 * weight of the levels above it / its own weight`. The first
    // level in use has none.
    let mut above = 0_u128;
    let mut fills = Vec::new();
    for level in levels.filter(|level| !shape[*level].is_empty()) {
        let own = u128::from(weight(&shape[level]).max(1));
        if above > 0 {
            fills.push((level, above * 100 / own));
        }
        above += own;
    }

    // Both factors are in percent, so this means `above / own * size ratio >= 1`.
    let due = fills.iter().rfind(|(_, fill)| fill * u128::from(size_ratio) >= 100 * 100);
    // If level 1 is in use, no empty level is left for the next merge of level 0.
    let is_crowded = fills.len() >= RUNS_MAX || !shape[1].is_empty();
    let fullest = || fills.iter().max_by_key(|(_, fill)| *fill).filter(|_| is_crowded);
    due.or_else(fullest).map(|(level, _)| *level)
}

/// Like [`merge_levels`], but takes only the first two levels in use while disk space is scarce. In
/// each input level, one trimmed table can keep the space of cells that are already merged. The
/// disk reserve has room for only two such tables.
fn merge_within_space(shape: &Shape<'_>, levels: Range<usize>, load: Load) -> Task {
    let second = levels.clone().filter(|level| !shape[*level].is_empty()).nth(1);
    match second {
        Some(second) if load.is_short_of_space => merge_levels(shape, levels.start..second + 1),
        _ => merge_levels(shape, levels),
    }
}

/// Returns the task that merges these levels into the last of them.
fn merge_levels(shape: &Shape<'_>, levels: Range<usize>) -> Task {
    let to = number(levels.end - 1);
    // Level 0 is ordered newest first. If it has too many runs for one merge, the oldest must go,
    // because no level may hold newer data than the levels above it.
    let runs = split_into_runs(&shape[0]);
    let oldest = runs.get(runs.len().saturating_sub(LEVEL_0_RUNS_MAX)).map_or(0, |run| run.start);
    let inputs = |level: usize| ids(level, &shape[level][if level == 0 { oldest } else { 0 }..]);
    let tables = levels.flat_map(inputs).collect();
    Task::Merge(Inputs { tables, to, method: Method::Overlapping })
}

/// Finds the deepest level that has empty levels directly below it, and moves its tables down into
/// the last of those. This frees levels at the top for the merges of level 0.
fn close_gap(shape: &Shape<'_>, range_locks: &RangeLocks) -> Option<Task> {
    let is_locked = |level: usize| range_locks.is_locked(number(level));
    let is_free = |level: &usize| shape[*level].is_empty() && !is_locked(*level);

    (1..LAST).rev().filter(|from| !shape[*from].is_empty() && !is_locked(*from)).find_map(|from| {
        let to = (from + 1..LEVELS).take_while(is_free).last()?;
        Some(Task::Move { tables: ids(from, &shape[from]).collect(), to: number(to) })
    })
}

/// Returns the next task towards merging all levels, if too many cells are obsolete or the store is
/// mostly read.
fn pick_full_merge(
    shape: &Shape<'_>,
    load: Load,
    options: &Options,
    range_locks: &RangeLocks,
) -> Option<Task> {
    let tables = || shape.iter().flatten();
    let cells: u64 = tables().map(|table| table.cells).sum();
    let share = |bytes: u64| {
        let obsolete = u128::from(load.obsolete_cells.min(cells));
        (u128::from(bytes) * obsolete / u128::from(cells.max(1))) as u64
    };

    // `total` includes the large values behind pointers, because the merge frees those too. `files`
    // does not, because the merge rewrites only the tables, and they are its cost.
    let total: u64 = tables().map(|table| table.weight()).sum();
    let files: u64 = tables().map(|table| table.live_size()).sum();
    let freed = share(total);
    let percent = (OBSOLETE_DIVIDEND / load.size_ratio).min(OBSOLETE_PERCENT_MAX);
    let tolerated =
        ((files - share(files)) / 100 * percent).max((total - freed) / OBSOLETE_DIVISOR);
    let is_for_readers = load.is_mostly_read && !load.is_short_of_space;
    if freed <= tolerated.max(OBSOLETE_BYTES_MIN) && !is_for_readers {
        return None;
    }

    let levels = free_spans(shape, range_locks).pop().filter(|levels| levels.end == LEVELS)?;
    let has_level_0 = levels.start == 0 && !shape[0].is_empty();
    if has_level_0 && is_short_merge(shape, LAST, options) && !load.is_short_of_space {
        return Some(merge_levels(shape, levels));
    }

    // The merge must include at least 3/4 of the data above the last level. Otherwise many obsolete
    // cells would remain, and it would soon have to be repeated.
    let sorted = levels.start.max(1)..LEVELS;
    let newer = |levels: Range<usize>| levels.map(|level| weight(&shape[level])).sum::<u64>();
    let included = newer(sorted.start..LAST);
    if included > 0 && included >= newer(0..LAST) / 4 * 3 {
        return Some(merge_within_space(shape, sorted, load));
    }
    has_level_0.then(|| push_level_0(shape, range_locks))
}

/// Returns tasks that push single tables down, where a corrupt table keeps whole levels from being
/// merged.
fn around_corruption(shape: &Shape<'_>, size_ratio: u64, range_locks: &RangeLocks) -> Vec<Task> {
    let is_corrupt = |table: &&TableMeta| range_locks.is_corrupt(table.id);
    let mut tasks = Vec::new();
    for level in 1..LAST {
        let [own, below] = [&shape[level], &shape[level + 1]];
        let is_due = weight(own).saturating_mul(size_ratio) / 100 >= weight(below);
        if !is_due || !own.iter().chain(below).any(is_corrupt) {
            continue;
        }

        let is_clear = |table: &&&TableMeta| {
            !is_corrupt(table)
                && !overlapping(below, &table.smallest, &table.largest).iter().any(is_corrupt)
        };
        let tables = own.iter().filter(is_clear).take(ALTERNATIVES_MAX);
        tasks.extend(tables.map(|table| push_down(shape, level, table, range_locks)));
    }
    tasks
}

/// A request to compact all data that was in a range at one moment. Later writes do not prolong it.
pub(crate) struct ManualCompaction {
    pub range: FullRange,
    /// The flushed index at that moment.
    pub flushed: Index,
    /// Tables from this number on were written after that moment.
    pub first_new_table: TableId,
    /// The percentage of garbage that may stay in value files.
    pub garbage_percent_max: u32,
    /// The value files to rewrite even if they have no garbage.
    pub value_files: BTreeSet<TableId>,
    pub cancel: CancelToken,
}

/// Returns the next task of a manual compaction. It rewrites the range into the last level.
pub(crate) fn pick_manual(
    shape: &Shape<'_>,
    manual: &ManualCompaction,
    options: &Options,
    range_locks: &RangeLocks,
) -> Option<Task> {
    // A table is wanted if it has data of the range from before the request. In the last level it
    // is finished once it has been written after the request, with all earlier range deletions
    // applied.
    let is_wanted = |level: usize, table: &TableMeta| {
        manual.range.overlaps(&table.smallest, &table.largest)
            && table.index_min <= manual.flushed
            && (level < LAST || table.id < manual.first_new_table || table.purged < manual.flushed)
    };
    let (first, _) = find_table(shape, LEVELS, is_wanted)?;
    if first == 0 && !is_short_merge(shape, LAST, options) {
        return Some(push_level_0(shape, range_locks));
    }

    // A table that moves down must be merged with all tables that it overlaps on its way, or it
    // would end up below older versions of its keys. The same holds for those tables, so the key
    // range widens from level to level.
    let mut keys: Option<(&[u8], &[u8])> = None;
    let mut tables = Vec::new();
    for (level, all) in shape.iter().enumerate().skip(first) {
        for table in all.iter().filter(|table| level == 0 || is_wanted(level, table)) {
            keys = Some(widen(keys, table));
        }
        let (smallest, largest) = keys.expect("the first level has a table that is wanted");

        let taken = if level == 0 { all } else { overlapping(all, smallest, largest) };
        for table in taken {
            keys = Some(widen(keys, table));
        }
        tables.extend(ids(level, taken));
    }
    Some(Task::Merge(Inputs { tables, to: number(LAST), method: Method::All }))
}

/// Extends the range from a smallest to a largest key so that it includes `table`.
fn widen<'a>(keys: Option<(&'a [u8], &'a [u8])>, table: &'a TableMeta) -> (&'a [u8], &'a [u8]) {
    let (smallest, largest) = keys.unwrap_or((&table.smallest, &table.largest));
    (smallest.min(&table.smallest), largest.max(&table.largest))
}

/// Returns the task that rewrites a table in its own level.
pub(super) fn rewrite(level: u8, table: &TableMeta) -> Task {
    Task::Merge(Inputs { tables: vec![(level, table.id)], to: level, method: Method::All })
}

/// Returns the task that moves or merges a table into the next level. For a table in level 0, the
/// task merges that level as a whole, because a table must not leave it before the older ones.
fn push_down(shape: &Shape<'_>, level: usize, table: &TableMeta, range_locks: &RangeLocks) -> Task {
    if level == 0 {
        return push_level_0(shape, range_locks);
    }

    let below = overlapping(&shape[level + 1], &table.smallest, &table.largest);
    let tables = ids(level, &[table]).chain(ids(level + 1, below)).collect();
    let to = number(level + 1);
    if below.is_empty() {
        return Task::Move { tables, to };
    }
    Task::Merge(Inputs { tables, to, method: Method::Overlapping })
}

/// Applies rule 4. It picks the uppermost table for which `its tombstones >= live cells in the
/// overlapping tables below / divisor`. Level 0 counts as one table.
pub(crate) fn pick_deletions(
    shape: &Shape<'_>,
    divisor: u64,
    range_locks: &RangeLocks,
) -> Option<Task> {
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
            return Some(push_level_0(shape, range_locks));
        }
    }
    (1..LEVELS - 1).find_map(|level| {
        let deletes = |table: &&&TableMeta| {
            is_worth(table.tombstones, below(level, &table.smallest, &table.largest))
        };
        let table = shape[level].iter().find(deletes)?;
        Some(push_down(shape, level, table, range_locks))
    })
}

/// Picks the uppermost table whose compaction would free enough bytes of large values to justify
/// its reads (see `DEAD_BYTES_DIVISOR`). `dead_bytes` estimates those bytes, given a table's level
/// and number.
pub(crate) fn pick_dead_bytes(
    shape: &Shape<'_>,
    dead_bytes: impl Fn(usize, TableId) -> u64,
    options: &Options,
    range_locks: &RangeLocks,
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
        dead > options.table_size / 8 && dead > cost(level, table) / DEAD_BYTES_DIVISOR
    })
    .map(|(level, table)| push_down(shape, level, table, range_locks))
}

/// Picks a table that is at least a quarter tombstones and overlaps no older table, so that its
/// tombstones delete nothing. Such a table remains when the deleted data is removed in another way.
/// No other rule might ever compact it.
pub(crate) fn pick_needless_tombstones(
    shape: &Shape<'_>,
    range_locks: &RangeLocks,
) -> Option<Task> {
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
    .map(|(level, table)| match number(level) {
        0 => push_level_0(shape, range_locks),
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

fn ids(level: usize, tables: &[&TableMeta]) -> impl Iterator<Item = (u8, TableId)> {
    tables.iter().map(move |table| (number(level), table.id))
}

fn weight(tables: &[&TableMeta]) -> u64 {
    tables.iter().fold(0, |sum, table| table.weight().saturating_add(sum))
}

fn size(tables: &[&TableMeta]) -> u64 {
    tables.iter().fold(0, |sum, table| table.live_size().saturating_add(sum))
}

fn number(level: usize) -> u8 {
    u8::try_from(level).expect("levels are few")
}

#[cfg(test)]
mod tests;
