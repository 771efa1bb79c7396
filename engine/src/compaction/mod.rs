//! Flushes and compactions: writing memtables to tables, and merging tables to keep lookups cheap
//! and to reclaim space.
//!
//! This folder has the logic and starts no threads. `tree/work/` runs it. A compaction goes through
//! these stages:
//!
//! 1. The [`scheduler`] chooses a task. It takes turns between tables, which the [`picker`] or
//!    [`purge`] selects, and value files, which [`rewrite`] selects.
//! 2. The task [locks its levels](range_locks) and its key range, so that several compactions can
//!    run at once without interfering.
//! 3. The [planner](plan) divides the task by key range into [`parts`], which run on several
//!    threads.
//! 4. Each part [merges](merge) its range of the inputs, and drops the cells that no reader can see
//!    ([`output`]).
//! 5. Each finished part is *installed*: a manifest edit of its own replaces its inputs with its
//!    output. A compaction of any size therefore needs only the space of a few tables, and may fail
//!    or crash at any point.
//!
//! A [`flush`] locks nothing. It adds newer tables to level 0 that point to no existing value
//! file, so it does not affect a running compaction. [`backpressure`] slows writers down to the
//! [`speed`] of all this work, and [`pacing`] limits the rate of compactions.
//!
//! The folder uses these terms:
//!
//! - A *cell* is one version of one key: a value, a tombstone or a pointer into a value file.
//! - A *run* is a sorted run: a sequence of tables whose key ranges do not overlap.
//! - A *part* is the share of a flush or compaction that one thread works on at a time, like a
//!   subcompaction in RocksDB.
//! - A *slice* is a few milliseconds of work on one part. Afterwards the part is paused, and the
//!   thread is free for other work.
//! - A *worker* is one of the numbered background jobs that run slices. A paused part prefers the
//!   worker that ran it last.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use crate::manifest::VALUES;
use crate::manifest::version::Version;
use crate::table::{Table, TableId};
use crate::{Index, Options, Result};

pub(crate) mod backpressure;
pub(crate) mod dead_bytes;
pub(crate) mod flush;
pub(crate) mod merge;
pub(crate) mod merge_cursor;
pub(crate) mod output;
pub(crate) mod pacing;
pub(crate) mod parts;
pub(crate) mod picker;
pub(crate) mod plan;
pub(crate) mod purge;
pub(crate) mod range_locks;
pub(crate) mod rewrite;
pub(crate) mod scheduler;
pub(crate) mod sorter;
pub(crate) mod speed;

use merge::Merge;
use parts::Parts;
use picker::{Inputs, Method};
use plan::{Plan, Run, Share, Sizes};
use range_locks::RangeLock;

/// A slice ends when it has processed a budget of bytes. Each cell counts as this many bytes in
/// addition to its key and value, which keeps slices short when cells are tiny.
pub(crate) const CELL_COST: usize = 32;

/// A compaction aims at this many parts for each worker, so that few threads are idle at its end:
///
/// ```text
/// part size = input bytes / (4 * workers), limited to table_size / 4 ..= table_size
/// ```
///
/// For example, 256 MiB of inputs on 4 workers are divided into parts of 16 MiB.
const PARTS_PER_WORKER: u64 = 4;

/// The work that one slice of a part has done.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    /// The bytes of the cells that it has read, with [`CELL_COST`] for each.
    pub bytes: usize,
    pub cells: u64,
    /// Whether the part has ended and its output is durable.
    pub is_done: bool,
}

/// A running compaction.
pub(crate) struct Compaction {
    pub range_lock: Arc<RangeLock>,
    /// The output level.
    pub to: u8,
    /// The flushed index when the compaction began. It knows all range tombstones up to that index.
    pub purged: Index,
    /// The size of the inputs, in bytes, in cells and in runs of level 0.
    input_bytes: u64,
    input_cells: u64,
    level_0_runs: u64,
    /// The number of cells that the parts have read.
    read_cells: AtomicU64,
    /// The bytes of replaced files that were still in use when the latest part began.
    pub held_before: AtomicU64,
    queue: Mutex<Queue>,
}

/// The parts that have been started, and the plan for the others.
struct Queue {
    parts: Parts<Merge>,
    plan: Plan,
}

/// A part that a thread has taken, with its number.
pub(crate) enum Taken {
    /// A part that has already run for at least one slice.
    Paused(usize, Box<Merge>),
    /// The inputs of a part that has yet to be created.
    New(usize, Share),
}

impl Compaction {
    /// Prepares to merge `inputs` of `version` on up to `workers` threads, into tables of up to
    /// `keys_max` keys.
    pub(crate) fn new(
        version: &Version,
        inputs: &Inputs,
        range_lock: RangeLock,
        options: &Options,
        workers: usize,
        keys_max: u64,
    ) -> Compaction {
        let runs = input_runs(version, inputs);
        let tables = || runs.iter().flat_map(|run| &run.tables).map(|table| table.meta());
        let input_bytes: u64 = tables().map(|table| table.live_size()).sum();
        assert_eq!(tables().count(), inputs.tables.len(), "the version has every input");

        // Value files and the tables of level 0 are ordered by index, so they are replaced whole.
        let is_divided = inputs.method != Method::Discard && ![0, VALUES].contains(&inputs.to);
        let table_size = options.table_size;
        let part_len = input_bytes / (PARTS_PER_WORKER * workers as u64);
        // A table that overlaps no other input may move down unread if it is large enough. A
        // minimum of `u64::MAX` rules that out.
        let may_skip = is_divided && inputs.method == Method::Overlapping;
        let sizes = Sizes {
            part_len: is_divided.then(|| part_len.clamp(table_size.div_ceil(4), table_size)),
            unread_weight_min: if may_skip { table_size / 8 } else { u64::MAX },
            unread_cells_min: if may_skip { keys_max / 2 } else { u64::MAX },
        };

        Compaction {
            range_lock: Arc::new(range_lock),
            to: inputs.to,
            purged: version.flushed,
            input_bytes,
            input_cells: tables().map(|table| table.cells).sum(),
            level_0_runs: runs.iter().filter(|run| run.level == 0 && inputs.to > 0).count() as u64,
            read_cells: AtomicU64::new(0),
            held_before: AtomicU64::new(u64::MAX),
            queue: Mutex::new(Queue {
                parts: Parts::default(),
                plan: Plan::new(runs, inputs.to, sizes),
            }),
        }
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().expect("no earlier compaction panicked")
    }

    /// Takes a part for one slice, or returns `None` if no part is available. In order of
    /// preference, that is:
    ///
    /// 1. A part that this `worker` has paused.
    /// 2. A new part, if fewer than `open_max` parts are started but not installed. This limit
    ///    bounds the disk space that the output of those parts takes.
    /// 3. A part that another worker has paused.
    ///
    /// # Errors
    ///
    /// If the index of an input is corrupt or cannot be read.
    pub(crate) fn take(&self, worker: usize, open_max: usize) -> Result<Option<Taken>> {
        let Queue { parts, plan } = &mut *self.queue();
        let paused = |(number, part)| Taken::Paused(number, Box::new(part));
        if let Some(own) = parts.resume(Some(worker)) {
            return Ok(Some(paused(own)));
        }

        if parts.len() < open_max && !plan.is_empty() {
            let share = plan.next_share()?;
            return Ok(Some(Taken::New(parts.start(), share)));
        }
        Ok(parts.resume(None).map(paused))
    }

    /// Puts a part back after a slice. Returns false if the compaction was abandoned meanwhile.
    pub(crate) fn put_back(
        &self,
        number: usize,
        part: Merge,
        worker: usize,
        progress: Progress,
    ) -> bool {
        self.read_cells.fetch_add(progress.cells, Ordering::Relaxed);
        let refused = self.queue().parts.put_back(number, part, worker, progress.is_done);
        let Some(part) = refused else { return true };
        part.abandon();
        false
    }

    /// Removes and returns the first part in key order, if it is done and so can be installed.
    pub(crate) fn pop_done(&self) -> Option<Merge> {
        self.queue().parts.pop_done()
    }

    /// Returns whether all parts have been installed.
    pub(crate) fn is_complete(&self) -> bool {
        let queue = self.queue();
        queue.plan.is_empty() && queue.parts.is_empty() && !queue.parts.is_abandoned()
    }

    /// Ends the compaction, and removes the output that is not installed. A part that another
    /// thread is running removes its output when it is put back.
    pub(crate) fn abandon(&self) {
        // The output of a compaction that panicked is removed at the next opening.
        let Ok(mut queue) = self.queue.lock() else { return };
        queue.plan.clear();
        for part in queue.parts.abandon() {
            part.abandon();
        }
    }

    /// Returns `amount * cells read / cells in all inputs`, which is `amount` scaled by the
    /// progress.
    fn done_share(&self, amount: u64) -> u64 {
        let read = self.read_cells.load(Ordering::Relaxed).min(self.input_cells);
        (u128::from(amount) * u128::from(read) / u128::from(self.input_cells.max(1))) as u64
    }

    /// Estimates the bytes of the inputs that remain to be read.
    pub(crate) fn remaining_bytes(&self) -> u64 {
        self.input_bytes - self.done_share(self.input_bytes)
    }

    /// Returns how much of level 0 has been merged, in thousandths of a run.
    pub(crate) fn level_0_progress(&self) -> u64 {
        self.done_share(1000 * self.level_0_runs)
    }
}

/// Returns the `inputs` as sorted runs.
fn input_runs(version: &Version, inputs: &Inputs) -> Vec<Run> {
    let ids: BTreeSet<TableId> = inputs.tables.iter().map(|(_, id)| *id).collect();
    let is_input = |table: &&Arc<Table>| ids.contains(&table.meta().id);

    let level_0 = version.level_0_runs().iter().map(|run| (0, run));
    let sorted = level_0.chain((1..).zip(&version.levels[1..]));
    let sorted = sorted
        .map(|(level, run)| Run { level, tables: run.iter().filter(is_input).cloned().collect() });

    // Value files overlap in their keys, so each is a run of its own.
    let values = version.values.tables().filter(is_input);
    let values = values.map(|file| Run { level: VALUES, tables: [Arc::clone(file)].into() });
    sorted.chain(values).filter(|run| !run.tables.is_empty()).collect()
}
