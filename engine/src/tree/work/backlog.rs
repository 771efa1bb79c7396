//! Measures the backlog of background work, and derives from it the rate at which writers may
//! write.
//!
//! This module only collects the figures. The formulas are in `compaction/backpressure.rs` and
//! `compaction/speed.rs`.
//!
//! The throttle asks for `write_limit` before each write, and the choice of compactions depends on
//! `load`. The *pressure* is the backlog as a number from 0 to 1,000, at which writers stop. A
//! *slice* is a few milliseconds of a flush or compaction, and a *run* is a sorted run of tables.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use strandline_disk::canary;

use crate::compaction::backpressure::{self, Backlog};
use crate::compaction::picker::Load;
use crate::compaction::speed::{ReadSurplus, SIZE_RATIO_MIN, Speed};
use crate::compaction::{Compaction, Progress, purge};
use crate::manifest::LEVELS;
use crate::manifest::version::Version;
use crate::stats::ThrottleCause;
use crate::tree::lsm::LIST_LOCK;
use crate::tree::view::State;
use crate::value::garbage::Usage;
use crate::{Result, Tree};

/// The limit on compaction gives way when the files that a part keeps on disk, although others have
/// replaced them, exceed this many times `table_size`.
const PINNED_TABLES_MAX: u64 = 4;

/// The measurements of background work. Every write reads the atomics, which change at most once
/// per slice.
pub(crate) struct Gauges {
    speed: Mutex<Speed>,
    read_surplus: Mutex<ReadSurplus>,
    /// The total size of the memtables that have been flushed.
    flushed_memory: AtomicU64,
    /// The estimated number of cells in tables that newer ones have replaced or deleted.
    obsolete_cells: AtomicU64,
    /// The estimated bytes of large values that are overwritten or deleted, but whose pointers no
    /// merge has dropped yet. It is kept only under a limit on the rate of compaction.
    pub(super) dead_bytes: AtomicU64,
    /// How much of level 0 the running compaction has merged, in thousandths of a run.
    level_0_progress: AtomicU64,
    /// Whether disk space was scarce when a compaction was last picked. Writers read this copy,
    /// because asking the reserve may wait for the disk.
    pub(super) is_short_of_space: AtomicBool,
}

impl Gauges {
    /// Starts measuring a tree that was opened with `version` at the time `now`.
    pub(crate) fn new(version: &Version, now: Duration) -> Gauges {
        Gauges {
            speed: Mutex::new(Speed::new(now)),
            read_surplus: Mutex::default(),
            flushed_memory: AtomicU64::new(0),
            obsolete_cells: AtomicU64::new(guess_obsolete_cells(version)),
            dead_bytes: AtomicU64::new(0),
            level_0_progress: AtomicU64::new(0),
            is_short_of_space: AtomicBool::new(false),
        }
    }

    fn speed(&self) -> MutexGuard<'_, Speed> {
        self.speed.lock().expect(LIST_LOCK)
    }

    /// Records that a checkpoint has replaced all tables with those of `version`.
    pub(crate) fn note_checkpoint(&self, version: &Version) {
        self.obsolete_cells.store(guess_obsolete_cells(version), Ordering::Relaxed);
    }

    pub(super) fn note_flush(&self, memtable_size: usize, obsolete_cells: u64) {
        self.read_surplus.lock().expect(LIST_LOCK).note_flush();
        self.flushed_memory.fetch_add(memtable_size as u64, Ordering::Relaxed);
        self.obsolete_cells.fetch_add(obsolete_cells, Ordering::Relaxed);
    }

    /// Records that a compaction has dropped `cells` obsolete cells. `version` is the result.
    pub(super) fn note_dropped(&self, cells: u64, version: &Version) {
        // Each obsolete cell has a newer one above the last level, so there cannot be more of them
        // than cells in those levels. This cap keeps errors of the estimate from accumulating.
        let lower = |obsolete: u64| Some(obsolete.saturating_sub(cells).min(newer_cells(version)));
        let _ = self.obsolete_cells.try_update(Ordering::Relaxed, Ordering::Relaxed, lower);
    }

    pub(super) fn note_progress(&self, running: &[Arc<Compaction>]) {
        let progress = running.iter().map(|job| job.level_0_progress()).sum();
        self.level_0_progress.store(progress, Ordering::Relaxed);
    }

    /// Estimates the size of the tables of `version`, and the part that is obsolete.
    pub(crate) fn table_usage(&self, version: &Version) -> Usage {
        let bytes: u64 = version.bytes.iter().sum();
        let obsolete = self.obsolete_cells(version);
        if obsolete == 0 {
            return Usage { bytes, garbage: 0 };
        }

        let cells = newer_cells(version).saturating_add(version.cells[LEVELS - 1]);
        let garbage = u128::from(bytes) * u128::from(obsolete) / u128::from(cells);
        Usage { bytes, garbage: garbage as u64 }
    }

    fn obsolete_cells(&self, version: &Version) -> u64 {
        self.obsolete_cells.load(Ordering::Relaxed).min(newer_cells(version))
    }
}

/// Guesses the number of obsolete cells after opening, because the estimate is not stored.
///
/// The guess is `min(cells above the last level, cells in the last level / 4)`. That can be enough
/// for an idle store to merge its levels, but stays below the threshold of a busy one.
fn guess_obsolete_cells(version: &Version) -> u64 {
    newer_cells(version).min(version.cells[LEVELS - 1] / 4)
}

/// Returns the number of cells above the last level.
fn newer_cells(version: &Version) -> u64 {
    version.cells[..LEVELS - 1].iter().fold(0, |sum, cells| cells.saturating_add(sum))
}

impl Tree {
    /// Returns the backpressure on writers, from 0 to 1,000, and its main cause.
    pub(crate) fn pressure(&self) -> (u32, ThrottleCause) {
        let state = self.state();
        let (mut backlog, memtable_size) = self.measure_stalling(&state);
        if !self.is_compaction_corrupt() {
            self.measure_tables(&state.version, &mut backlog);
        }
        backpressure::pressure(&backlog, memtable_size, &self.options)
    }

    /// Returns the part of the backlog that can stop writers, and the size of a full memtable.
    fn measure_stalling(&self, state: &State) -> (Backlog, usize) {
        // After the budget has shrunk, the active memtable may be far too large. Only the next
        // write seals it, so it must not stall that write.
        let memtable_size = self.memtable_size_in(state);
        let memtable_bytes = state.active.size().min(memtable_size) + state.sealed_size();

        // A corrupt table can block a compaction, and writers that waited for it would wait
        // forever.
        let level_0 = if self.is_compaction_corrupt() { 0 } else { self.level_0(&state.version) };
        let backlog = Backlog {
            memtable_bytes: memtable_bytes as u64,
            sealed: state.sealed.len(),
            level_0,
            ..Backlog::default()
        };
        (backlog, memtable_size)
    }

    /// Returns the [backlog of level 0](Backlog::level_0).
    fn level_0(&self, version: &Version) -> u64 {
        let merged = self.gauges.level_0_progress.load(Ordering::Relaxed);
        (1000 * version.level_0_runs().len() as u64).saturating_sub(merged)
    }

    /// Fills in the part of `backlog` that only compaction can reduce.
    fn measure_tables(&self, version: &Version, backlog: &mut Backlog) {
        backlog.level_0 = self.level_0(version);
        backlog.levels = version.levels_in_use();
        backlog.range_tombstones_percent = purge::memory_percent(version, &self.options);

        // Without space, garbage may be impossible to collect until more has been deleted.
        if !self.gauges.is_short_of_space.load(Ordering::Relaxed) {
            backlog.tables = self.gauges.table_usage(version);
            backlog.values = version.values.usage();
        }
    }

    /// Returns the limit on compaction in bytes per second, unless there is none or it gives way.
    ///
    /// It gives way as soon as the backlog of compaction is large enough to slow writers down, a
    /// paused part keeps too many replaced files, or disk space is scarce. The store then works as
    /// it would without a limit, and so keeps about the same bounds on stalls and on space
    /// (invariant E17). Full memtables do not count, as flushes are not paced. Unlike in
    /// [`pressure`](Self::pressure), the backlog also counts while a table is corrupt.
    pub(super) fn compaction_rate(&self) -> Option<u64> {
        let rate = self.options.compaction_rate?;
        let memtable_size = self.memtable_size();
        let mut backlog = Backlog::default();
        self.measure_tables(&self.state().version, &mut backlog);

        // An overwritten large value counts as garbage only when a merge has dropped its pointer,
        // and the limit delays that merge. One flush adds up to a memtable's worth at any rate.
        let dead = self.gauges.dead_bytes.load(Ordering::Relaxed);
        let delayed = dead.saturating_sub(memtable_size as u64);
        backlog.values.garbage += delayed.min(backlog.values.live());

        let (pressure, _) = backpressure::pressure(&backlog, memtable_size, &self.options);
        let gives_way = pressure > 0 || self.is_short_of_space() || self.has_pinning_part();
        (!gives_way || canary!("engine/pacing-never-gives-way")).then_some(rate)
    }

    /// Returns whether too many replaced files have piled up since a compaction began its latest
    /// part. A part reads one version, and keeps files of that version on disk until it ends.
    fn has_pinning_part(&self) -> bool {
        let held = self.held_bytes();
        self.compactions.running().iter().any(|job| {
            let before = job.held_before.fetch_min(held, Ordering::Relaxed);
            held.saturating_sub(before) > self.options.table_size.saturating_mul(PINNED_TABLES_MAX)
        })
    }

    /// Returns the bytes of the replaced files that readers, backups or compactions still use.
    pub(super) fn held_bytes(&self) -> u64 {
        let obsolete = self.obsolete.lock().expect(LIST_LOCK);
        let held = obsolete.iter().filter(|table| Arc::strong_count(table) > 1);
        held.map(|table| table.meta().size).sum()
    }

    /// Returns whether the backlog is so large that writers must wait.
    pub fn stalled(&self) -> bool {
        let (backlog, memtable_size) = self.measure_stalling(&self.state());
        backpressure::stalls(&backlog, memtable_size, &self.options)
    }

    /// Returns the bytes per second that the backlog allows writers, and why, if it limits them.
    pub(crate) fn write_limit(&self) -> Option<(u64, ThrottleCause)> {
        let (pressure, cause) = self.pressure();
        if pressure == 0 {
            return None;
        }
        Some((backpressure::rate(pressure, self.gauges.speed().capacity(self.threads)), cause))
    }

    /// Returns how busy the store is, for the choice of compactions.
    pub(crate) fn load(&self) -> Load {
        // A rewrite takes more space instead of less while a reader keeps its inputs on disk.
        let has_held_files = self.held_bytes() > 0;
        let state = self.state();
        let unflushed = (state.active.size() + state.sealed_size()) as u64;
        let written = self.gauges.flushed_memory.load(Ordering::Relaxed) + unflushed;
        let now = self.storage.disk.now();
        let mut speed = self.gauges.speed();
        // A store with a limit on compaction merges as lazily as one on a disk of that speed.
        let capacity = speed.capacity(self.threads);
        let capacity = self.options.compaction_rate.map_or(capacity, |rate| rate.min(capacity));
        let size_ratio = speed.size_ratio(now, written, capacity);
        let is_idle = speed.is_idle() && !has_held_files;
        drop(speed);

        // While writers are throttled, the measured rate understates their demand, so the store
        // counts as fully loaded.
        let size_ratio = if self.pressure().0 > 0 { SIZE_RATIO_MIN } else { size_ratio };

        let mut surplus = self.gauges.read_surplus.lock().expect(LIST_LOCK);
        let cells = newer_cells(&state.version).saturating_add(state.version.cells[LEVELS - 1]);
        Load {
            is_mostly_read: surplus.pays_for(cells, self.visits(), written),
            size_ratio,
            is_idle,
            obsolete_cells: self.gauges.obsolete_cells(&state.version),
            is_short_of_space: self.gauges.is_short_of_space.load(Ordering::Relaxed),
        }
    }

    /// Returns how often readers have used a Bloom filter or a block.
    pub(crate) fn visits(&self) -> u64 {
        let reads = self.cache.reads.sum();
        reads.filter_rejections + reads.block_cache_hits + reads.block_cache_misses
    }

    /// Runs one slice of a part, and records its speed.
    pub(super) fn timed(&self, slice: impl FnOnce() -> Result<Progress>) -> Result<Progress> {
        let began = self.storage.disk.now();
        let progress = slice()?;
        let took = self.storage.disk.now().saturating_sub(began);

        self.gauges.speed().record_slice(progress.bytes, took);
        self.counters().slices += 1;
        Ok(progress)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use strandline_disk::simulated::{Random, SimulatedDisk};

    use super::*;
    use crate::testing::{KEYSPACE, key};
    use crate::{Batch, Index, Options, Worked};

    fn open(disk: &Arc<SimulatedDisk>, rate: u64) -> Tree {
        let options = Options {
            memtable_size: 64 << 10,
            table_size: 64 << 10,
            compaction_rate: Some(rate),
            ..Options::default()
        };
        Tree::open(disk.clone(), Path::new("/db"), options).unwrap()
    }

    /// Seals a memtable with random values of `len` bytes.
    fn write(tree: &Tree, keys: impl IntoIterator<Item = u64>, len: usize) {
        let index = Index(tree.applied().0 + 1);
        let mut random = Random::new(index.0);
        let mut value = vec![0; len];
        let mut batch = Batch::new();
        for number in keys {
            random.fill(&mut value);
            batch.put(KEYSPACE, &key(number), &value).unwrap();
        }
        tree.apply(index, &batch);
        tree.seal(Vec::new());
    }

    /// Works until a pause. Returns whether the limit was in force all the time.
    fn work(tree: &Tree) -> bool {
        let mut is_kept = true;
        while tree.work(tree.applied()).unwrap() == Worked::Done {
            is_kept &= tree.compaction_rate().is_some();
        }
        is_kept
    }

    /// Regression: the limit gave way most of the time, although no writer was slowed down.
    #[test]
    fn a_sufficient_rate_is_kept_beside_large_values() {
        for overwrites_large_values in [true, false] {
            let disk = SimulatedDisk::new(1);
            let tree = open(&disk, 1 << 20);
            let mut random = Random::new(1);
            for round in 0..120 {
                if round < 40 {
                    write(&tree, 12 * round..12 * (round + 1), 4000);
                } else if overwrites_large_values {
                    write(&tree, (0..12).map(|_| random.below(480)), 4000);
                } else {
                    write(&tree, 1000..1300, 8);
                }

                for _ in 0..10 {
                    assert!(work(&tree), "{round}: {:?}", tree.stats());
                    disk.advance_clock(Duration::from_millis(100));
                }
            }
        }
    }

    #[test]
    fn the_limit_gives_way_when_replaced_files_pile_up_during_a_part() {
        let tree = open(&SimulatedDisk::new(1), 1 << 10);
        write(&tree, 1000..1100, 4000);
        for _ in 0..3 {
            write(&tree, 0..100, 100);
        }
        write(&tree, 0..1, 100);
        work(&tree);
        assert!(tree.compaction_pause().is_some());

        // Pretend that a rewrite has replaced the value file, which the paused merge holds.
        let files: Vec<_> = tree.state().version.values.tables().cloned().collect();
        tree.obsolete.lock().unwrap().extend(files);
        assert_eq!(tree.compaction_rate(), None);
    }
}
