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

use crate::compaction::backpressure::{self, Backlog, PRESSURE_MAX};
use crate::compaction::picker::Load;
use crate::compaction::speed::{ReadSurplus, SIZE_RATIO_MIN, Speed};
use crate::compaction::{Compaction, Progress, purge};
use crate::manifest::LEVELS;
use crate::manifest::version::Version;
use crate::stats::ThrottleCause;
use crate::tree::lsm::LIST_LOCK;
use crate::value::garbage::Usage;
use crate::{Result, Tree};

/// The measurements of background work. Every write reads the atomics, which change at most once
/// per slice.
pub(crate) struct Gauges {
    speed: Mutex<Speed>,
    read_surplus: Mutex<ReadSurplus>,
    /// The total size of the memtables that have been flushed.
    flushed_memory: AtomicU64,
    /// The estimated number of cells in tables that newer ones have replaced or deleted.
    obsolete_cells: AtomicU64,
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
        let _ = self.obsolete_cells.fetch_update(Ordering::Relaxed, Ordering::Relaxed, lower);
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
    /// Returns the backpressure on writers, from 0 to [`PRESSURE_MAX`], and its main cause.
    pub(crate) fn pressure(&self) -> (u32, ThrottleCause) {
        let state = self.state();
        let version = &state.version;
        let memtable_size = self.memtable_size_in(&state);

        // After the budget has shrunk, the active memtable may be far too large. Only the next
        // write seals it, so it must not stall that write.
        let memtable_bytes = state.active.size().min(memtable_size) + state.sealed_size();
        let mut backlog = Backlog {
            memtable_bytes: memtable_bytes as u64,
            sealed: state.sealed.len(),
            ..Backlog::default()
        };

        // A corrupt table can block a compaction, and writers that waited for it would wait
        // forever.
        if self.is_compaction_corrupt() {
            return backpressure::pressure(&backlog, memtable_size, &self.options);
        }

        self.measure_tables(version, &mut backlog);
        backpressure::pressure(&backlog, memtable_size, &self.options)
    }

    /// Fills in the part of `backlog` that only compaction can reduce.
    fn measure_tables(&self, version: &Version, backlog: &mut Backlog) {
        let merged = self.gauges.level_0_progress.load(Ordering::Relaxed);
        backlog.level_0 = (1000 * version.level_0_runs().len() as u64).saturating_sub(merged);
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
    /// It gives way as soon as the backlog of compaction slows writers down, or disk space is
    /// scarce. The store then works as it would without a limit, and so keeps the same bounds on
    /// stalls and on space (invariant E17). Full memtables do not count, as flushes are not paced.
    pub(super) fn compaction_rate(&self) -> Option<u64> {
        let rate = self.options.compaction_rate?;
        let mut backlog = Backlog::default();
        self.measure_tables(&self.state().version, &mut backlog);

        // An overwritten large value counts as garbage only when a merge has dropped its pointer,
        // and the limit delays that merge. The share of obsolete cells estimates such values.
        let Backlog { tables, values, .. } = &mut backlog;
        let overwritten = u128::from(values.live()) * u128::from(tables.garbage);
        values.garbage += (overwritten / u128::from(tables.bytes.max(1))) as u64;

        let (pressure, _) = backpressure::pressure(&backlog, self.memtable_size(), &self.options);
        let gives_way = pressure > 0 || self.is_short_of_space();
        (!gives_way || canary!("engine/pacing-never-gives-way")).then_some(rate)
    }

    /// Returns whether the backlog is so large that writers must wait.
    pub fn stalled(&self) -> bool {
        self.pressure().0 >= PRESSURE_MAX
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
        let state = self.state();
        let unflushed = (state.active.size() + state.sealed_size()) as u64;
        let written = self.gauges.flushed_memory.load(Ordering::Relaxed) + unflushed;
        let now = self.storage.disk.now();
        let mut speed = self.gauges.speed();
        // A store with a limit on compaction merges as lazily as one on a disk of that speed.
        let capacity = speed.capacity(self.threads);
        let capacity = self.options.compaction_rate.map_or(capacity, |rate| rate.min(capacity));
        let size_ratio = speed.size_ratio(now, written, capacity);
        let is_idle = speed.is_idle();
        drop(speed);

        // While writers are throttled, the measured rate understates their demand, so the store
        // counts as fully loaded.
        let size_ratio = if self.pressure().0 > 0 { SIZE_RATIO_MIN } else { size_ratio };

        let mut surplus = self.gauges.read_surplus.lock().expect(LIST_LOCK);
        let reads = self.cache.reads.sum();
        let visits = reads.filter_rejections + reads.block_cache_hits + reads.block_cache_misses;
        let cells = newer_cells(&state.version).saturating_add(state.version.cells[LEVELS - 1]);
        Load {
            is_mostly_read: surplus.pays_for(cells, visits, written),
            size_ratio,
            is_idle,
            obsolete_cells: self.gauges.obsolete_cells(&state.version),
            is_short_of_space: self.gauges.is_short_of_space.load(Ordering::Relaxed),
        }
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
