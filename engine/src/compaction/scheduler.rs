//! Alternates between compacting tables and rewriting value files.
//!
//! Neither kind of work may wait until the other is idle. Under load there is always a table to
//! merge, so garbage would fill the disk. On a full disk a merge keeps failing, and only a rewrite
//! frees space.
//!
//! `tree/work/compactions.rs` calls `Scheduler::pick` when a thread looks for work. Files without
//! visible data are removed first, because that writes no table. The other candidates come from
//! `picker` (merges of levels), `purge` (tables with keys that range tombstones hide) and `rewrite`
//! (value files with garbage). `RangeLocks` refuses those that overlap a running compaction.

use super::dead_bytes::DeadBytes;
use super::picker::{self, Inputs, Load, ManualCompaction, Method, Task};
use super::range_locks::RangeLocks;
use crate::Options;
use crate::compaction::{purge, rewrite};
use crate::manifest::VALUES;
use crate::manifest::version::Version;
use crate::value::garbage::Usage;

/// While disk space is scarce, garbage is reclaimed as soon as it exceeds this percentage.
const SCARCE_GARBAGE_PERCENT: u32 = 5;

/// An idle store rewrites value files until they have at most this percentage of garbage. They then
/// take `1 / (1 - 0.2) = 1.25` times their live bytes. A lower value would rewrite more than four
/// bytes for each byte that it frees.
pub(crate) const IDLE_GARBAGE_PERCENT: u32 = 20;

/// A rewrite of several value files keeps at most this many bytes. Its inputs take space until it
/// ends, so short rewrites keep the store smaller.
const REWRITE_LEN_MAX: usize = 16 << 20;

/// How many value files one rewrite may take.
#[derive(Clone, Copy)]
enum RewriteSize {
    /// It adds no neighbouring file that has live values, and so needs the least free space.
    Minimal,
    /// It may add neighbouring files, up to `REWRITE_LEN_MAX`.
    Normal,
}

/// Decides which kind of compaction runs next.
#[derive(Default)]
pub(crate) struct Scheduler {
    /// Whether value files go first, because the last merge was one of tables.
    is_values_turn: bool,
    /// Whether a compaction failed on a full disk. The next rewrite then takes a single file.
    pub is_disk_full: bool,
    /// Whether the disk is full or nearly so.
    pub is_short_of_space: bool,
    pub dead_bytes: DeadBytes,
}

impl Scheduler {
    /// Returns the next task for `version` that `range_locks` admit, if there is one.
    pub(crate) fn pick(
        &mut self,
        version: &Version,
        load: Load,
        options: &Options,
        mut range_locks: RangeLocks,
    ) -> Option<Task> {
        let shape = &version.shape();
        let removal = range_locks.admit(shape, purge::remove_hidden(version, &range_locks));
        if let Some(removal) = removal.or_else(|| range_locks.admit(shape, dead_values(version))) {
            return Some(removal);
        }

        // Purging normally comes first, but there may be thousands of tables to purge. If level 0
        // is due, it therefore goes first, because it can stall writers. A full disk is the
        // exception: the merge of level 0 would fail until purging has made room.
        let is_disk_full = self.is_disk_full;
        let purges_first = is_disk_full || version.level_0_runs().len() < options.level_0_trigger;
        let early_purge = |range_locks: &RangeLocks| {
            purge::count_hidden(version, options, range_locks)
                .or_else(|| is_disk_full.then(|| purge::rewrite_partly_hidden(version, options))?)
                .or_else(|| purge::rewrite_for_memory(version, options))
        };
        let dead_bytes = |level, id| self.dead_bytes.get(level, id);
        let optional = |range_locks: &RangeLocks| {
            purge::rewrite_partly_hidden(version, options)
                .or_else(|| picker::pick_dead_bytes(shape, dead_bytes, options, range_locks))
                .or_else(|| picker::pick_needless_tombstones(shape, range_locks))
        };
        let tables = |range_locks: &mut RangeLocks| {
            range_locks
                .admit(shape, purges_first.then(|| early_purge(range_locks)).flatten())
                .or_else(|| picker::pick(shape, load, options, range_locks))
                .or_else(|| range_locks.admit(shape, optional(range_locks)))
        };
        let mut values = |range_locks: &mut RangeLocks| {
            let is_disk_full = std::mem::take(&mut self.is_disk_full);
            let size = if is_disk_full { RewriteSize::Minimal } else { RewriteSize::Normal };
            let garbage_percent_max = tolerated_garbage_percent(load, options);
            let options = Options { garbage_percent_max, ..options.clone() };
            range_locks.admit(shape, rewrite_values(version, &options, size))
        };
        let task = if self.is_values_turn {
            values(&mut range_locks).or_else(|| tables(&mut range_locks))
        } else {
            tables(&mut range_locks).or_else(|| values(&mut range_locks))
        };

        // A task that only edits the manifest does not use up a turn.
        if let Some(Task::Merge(inputs)) = &task {
            self.is_values_turn = inputs.to != VALUES;
        }
        if task.is_some() || !self.is_short_of_space {
            return task;
        }
        range_locks.admit(shape, pick_for_space(version, options, &range_locks))
    }
}

/// Returns the percentage of garbage above which value files are rewritten.
fn tolerated_garbage_percent(load: Load, options: &Options) -> u32 {
    let percent = options.garbage_percent_max;
    if load.is_short_of_space {
        // `pick_for_space` goes further, with rewrites that need less room.
        percent
    } else if load.is_idle {
        percent.min(IDLE_GARBAGE_PERCENT)
    } else if options.compaction_rate.is_some() {
        // The limit on the rate gives way at `percent`. A rewrite that started only there would
        // never be paced. The margin also covers the values whose pointers wait for a merge.
        percent - percent / 4
    } else {
        percent
    }
}

/// Returns a task that frees only a little space for the bytes that it writes. Such tasks run only
/// while disk space is scarce.
fn pick_for_space(version: &Version, options: &Options, range_locks: &RangeLocks) -> Option<Task> {
    let eager = Options { garbage_percent_max: SCARCE_GARBAGE_PERCENT, ..options.clone() };
    let divisor = u64::from(100 / SCARCE_GARBAGE_PERCENT);
    rewrite_values(version, &eager, RewriteSize::Minimal)
        .or_else(|| purge::rewrite_if_hidden(version, divisor, options))
        .or_else(|| picker::pick_deletions(&version.shape(), divisor, range_locks))
}

/// Returns the next task of a manual compaction, which ends by collecting garbage in value files.
pub(crate) fn pick_manual(
    version: &Version,
    manual: &ManualCompaction,
    options: &Options,
    range_locks: &RangeLocks,
) -> Option<Task> {
    let wanted = Options { garbage_percent_max: manual.garbage_percent_max, ..options.clone() };
    purge::remove_hidden(version, range_locks)
        .or_else(|| picker::pick_manual(&version.shape(), manual, options, range_locks))
        .or_else(|| dead_values(version))
        .or_else(|| {
            // Garbage in newer files does not count, or steady overwrites would never let this end.
            let usage = version.values.all().iter().map(|file| {
                let is_new = file.table.meta().id >= manual.first_new_table;
                if is_new { Usage { bytes: file.usage.live(), garbage: 0 } } else { file.usage }
            });
            rewrite_by_usage(version, &usage.collect::<Vec<_>>(), &wanted, RewriteSize::Normal)
        })
        .or_else(|| {
            let mut files = version.values.tables().map(|file| file.meta());
            Some(picker::rewrite(VALUES, files.find(|file| manual.value_files.contains(&file.id))?))
        })
}

/// Removes value files that hold only garbage without reading them, which works on a full disk.
///
/// A wrong garbage total would lose data, so a second source must agree (invariant E15): the bytes
/// that all tables point to must equal the live bytes of all value files.
fn dead_values(version: &Version) -> Option<Task> {
    let dead = version.values.all().iter().filter(|file| file.usage.live() == 0);
    let dead: Vec<_> = dead.map(|file| (VALUES, file.table.meta().id)).collect();
    let tables = version.levels.iter().flat_map(|level| level.iter());
    let pointed = || tables.fold(0, |sum, table| table.meta().pointed.saturating_add(sum));
    (!dead.is_empty() && pointed() == version.values.usage().live()).then_some(Task::Remove(dead))
}

fn rewrite_values(version: &Version, options: &Options, size: RewriteSize) -> Option<Task> {
    let usage: Vec<_> = version.values.all().iter().map(|file| file.usage).collect();
    rewrite_by_usage(version, &usage, options, size)
}

/// Picks value files as if each had the corresponding item of `usage`.
fn rewrite_by_usage(
    version: &Version,
    usage: &[Usage],
    options: &Options,
    size: RewriteSize,
) -> Option<Task> {
    let files = version.values.all();
    // Keep the output no larger than that of a flush.
    let len_max = options.memtable_size.min(REWRITE_LEN_MAX);
    let live_max = match size {
        RewriteSize::Minimal => 0,
        RewriteSize::Normal => u64::try_from(len_max).ok()?,
    };
    let run = &files[rewrite::pick(usage, options.garbage_percent_max, live_max)?];
    let tables = run.iter().map(|file| (VALUES, file.table.meta().id)).collect();
    Some(Task::Merge(Inputs { tables, to: VALUES, method: Method::All }))
}
