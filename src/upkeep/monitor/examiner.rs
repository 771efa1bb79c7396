//! Finds the problems of a store's disk, files and clock.
//!
//! The thresholds are those of `strandline_engine::monitoring`. An examination reads counters, and
//! asks the system for the free space. It never waits for a read or a write.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use strandline_disk::{Disk, blocking, runtime};
use strandline_engine::monitoring::{Faults, Histogram, is_low, slow_sync_ms};
use strandline_engine::{Engine, GroupId, Index};

use super::TICK;
use crate::writer::Writer;
use crate::{Problem, ProblemKind, Severity};

/// How long the median of one second's syncs counts, if no later one ends. A very slow disk
/// finishes no sync in some seconds.
const MEDIAN_LASTS: Duration = Duration::from_secs(5);
/// A clock is wrong if it is off by this much. A follower learns its group's time late, so a
/// smaller difference means nothing.
const CLOCK_ERROR_MAX_MS: u64 = 1000;
/// How long it is reported that the clock was set back.
const STEP_LASTS: Duration = Duration::from_secs(60);

pub(super) struct Examiner {
    disk: Arc<dyn Disk>,
    /// The directory whose volume the store's reserve measures too.
    dir: PathBuf,
    /// `None` in a read-only store, which no job examines regularly.
    trends: Option<Trends>,
    #[cfg(feature = "replicated")]
    cluster: super::cluster::ClusterExaminer,
}

/// The conditions that show only in a series of examinations.
#[derive(Default)]
struct Trends {
    /// How much longer than by default a write at `Durability::Memory` may wait for its sync.
    extra_sync_delay: Duration,
    /// The histogram of all syncs, and when it was copied.
    syncs: Option<(Histogram, Instant)>,
    /// The median of the latest syncs in microseconds, and when it was found.
    median_us: Option<(u64, Instant)>,
    /// The durable index, and since when the log has had later entries.
    unsynced: Option<(Index, Instant)>,
    /// The last reading of the wall clock, and its time.
    wall_ms: Option<(u64, Instant)>,
    /// The last step back of the wall clock, and when it was found.
    step_ms: Option<(u64, Instant)>,
}

impl Examiner {
    pub(super) fn new(disk: Arc<dyn Disk>, dir: &Path, sync_interval: Option<Duration>) -> Self {
        Self {
            disk,
            dir: GroupId::parent_dir(dir),
            trends: sync_interval.map(Trends::new),
            #[cfg(feature = "replicated")]
            cluster: Default::default(),
        }
    }

    pub(super) fn examine(&mut self, writer: &Writer) -> Vec<Problem> {
        let faults = faults_of(writer);
        let mut problems = Vec::new();
        if let Some(corruption) = &faults.corruption {
            let remedy = if writer.role().is_replicated() {
                "Check the disk. The replica repairs itself if another node has the data."
            } else {
                "Check the disk, and run `store-admin verify`. Restore a backup, or copy the \
                 intact keys into a new store with `salvage`."
            };
            problems.push(Problem::critical(ProblemKind::Corruption, corruption, remedy));
        }

        if writer.role().check_writable().is_ok() {
            problems.extend(of_writes(writer.engine(), &faults));
            problems.extend(self.of_space(&faults));
            problems.extend(self.of_syncs(writer.engine(), &faults));
            problems.extend(of_mount(writer.engine()));
            problems.extend(self.of_clock(writer));
        }
        #[cfg(feature = "replicated")]
        if let Some(replica) = writer.role().replica() {
            problems.extend(self.cluster.examine(replica));
        }
        problems
    }

    fn of_space(&self, faults: &Faults) -> Option<Problem> {
        let remedy = "Delete data or other files, or enlarge the disk. No restart is needed.";
        if faults.is_disk_full {
            let description = "the disk is full, so writes that add data are refused";
            return Some(Problem::critical(ProblemKind::DiskFull, description, remedy));
        }

        // This gets the last measurement, if the file system is slow to give a new one.
        let _keeps_time = blocking::forbid();
        let volume = self.disk.volume(&self.dir)?;
        is_low(volume.available, volume.total, faults.stored_bytes).then(|| {
            let description = format!("the disk has only {} MiB free", volume.available >> 20);
            Problem::warning(ProblemKind::DiskLow, description, remedy)
        })
    }

    fn of_syncs(&mut self, engine: &Engine, faults: &Faults) -> Option<Problem> {
        let trends = self.trends.as_mut()?;
        let now = runtime::now();
        let median_us = trends.median_us(&engine.log().stats().sync_micros, now);

        let durable = engine.durable();
        let has_unsynced = engine.log().last().0 > durable.0 && faults.failure.is_none();
        let stalled = trends.stalled(has_unsynced.then_some(durable), now);
        let sync_ms = slow_sync_ms(median_us, stalled.as_millis() as u64)?;

        let description = format!("the disk takes {sync_ms} ms to complete a write");
        let remedy = "Look for other users of the disk, and for its errors in the system's log.";
        Some(Problem::warning(ProblemKind::DiskSlow, description, remedy))
    }

    fn of_clock(&mut self, writer: &Writer) -> Option<Problem> {
        // The store's time is read first, so that a pause in between cannot make it seem ahead.
        let store_ms = writer.now_ms();
        let wall_ms = writer.wall_ms();
        let ahead_ms = store_ms.saturating_sub(wall_ms);
        if ahead_ms >= CLOCK_ERROR_MAX_MS && writer.role().knows_time() {
            let description = format!("the store's time is {ahead_ms} ms ahead of the clock");
            let remedy = "Correct the clock. If it is right now, call `reset_time`.";
            return Some(Problem::warning(ProblemKind::ClockWrong, description, remedy));
        }

        // The nodes of a cluster compare their clocks with each other instead.
        let trends = self.trends.as_mut().filter(|_| writer.role().is_local())?;
        let step_ms = trends.step_back_ms(|| writer.wall_ms(), runtime::now)?;
        let description = format!("the clock was set back by {step_ms} ms");
        let remedy = "Check the clock, because keys expire by it.";
        Some(Problem::warning(ProblemKind::ClockWrong, description, remedy))
    }
}

fn faults_of(writer: &Writer) -> Faults {
    #[cfg(feature = "replicated")]
    if let Some(host) = writer.role().replica().and_then(|replica| replica.host().real()) {
        return host.group().faults();
    }

    let engine = writer.engine();
    let of_log = engine.log().failure().map(|error| error.to_string());
    let stopped = of_log.or_else(|| engine.check_running().err().map(|error| error.to_string()));
    let of_manifest = || engine.has_failed_write().then(|| "its manifest cannot be written".into());
    Faults::of(engine, stopped.or_else(of_manifest))
}

fn of_writes(engine: &Engine, faults: &Faults) -> Option<Problem> {
    if let Some(failure) = &faults.failure {
        let description = format!("the store takes no writes: {failure}");
        let remedy = "Check the disk. If the problem stays once the disk works, reopen the store.";
        return Some(Problem::critical(ProblemKind::StorageFailed, description, remedy));
    }

    engine.stalled().then(|| {
        let description = "writers are stopped until flushes or compactions catch up";
        let remedy = "Write less, or give the store a faster disk, more cores or more memory.";
        Problem::warning(ProblemKind::WritesStalled, description, remedy)
    })
}

fn of_mount(engine: &Engine) -> Option<Problem> {
    let description = engine.durability_warning()?;
    let remedy = "Move the store to a file system that honours syncs, unless its data may be lost.";
    Some(Problem::new(ProblemKind::DiskNotDurable, Severity::Notice, description, remedy))
}

impl Trends {
    fn new(sync_interval: Duration) -> Self {
        let extra_sync_delay = sync_interval.saturating_sub(Duration::from_secs(1));
        Self { extra_sync_delay, ..Self::default() }
    }

    /// Takes the durations of all syncs so far, and returns the median of the latest ones.
    fn median_us(&mut self, sync_micros: &strandline_wal::Histogram, now: Instant) -> Option<u64> {
        if self.syncs.is_none_or(|(_, copied)| now - copied >= TICK) {
            let mut all = Histogram::default();
            all.add(sync_micros);
            let earlier = self.syncs.replace((all, now)).map(|(earlier, _)| earlier);
            let median_us = earlier.and_then(|earlier| all.since(&earlier).percentile_us(50));
            self.median_us = median_us.map(|us| (us, now)).or(self.median_us);
        }
        self.median_us.filter(|(_, found)| now - *found < MEDIAN_LASTS).map(|(us, _)| us)
    }

    /// Takes the durable index if the log has later entries. Returns how long it has not moved.
    fn stalled(&mut self, durable: Option<Index>, now: Instant) -> Duration {
        if self.unsynced.map(|(index, _)| index) != durable {
            self.unsynced = durable.map(|index| (index, now));
        }
        let waited = self.unsynced.map(|(_, since)| now - since);
        waited.unwrap_or_default().saturating_sub(self.extra_sync_delay)
    }

    /// Returns the step by which the wall clock has lately gone back. A step forward looks the same
    /// as a suspended machine, so it is not reported.
    fn step_back_ms(
        &mut self,
        read_wall_ms: impl FnOnce() -> u64,
        now: impl Fn() -> Instant,
    ) -> Option<u64> {
        // The interval that is compared lies between the two readings of the wall clock, so that a
        // pause of this thread cannot look like a step.
        let before = now();
        let wall_ms = read_wall_ms();
        if let Some((earlier_ms, read)) = self.wall_ms.replace((wall_ms, now())) {
            let expected_ms = earlier_ms + (before - read).as_millis() as u64;
            let step_ms = expected_ms.saturating_sub(wall_ms);
            if step_ms >= CLOCK_ERROR_MAX_MS {
                self.step_ms = Some((step_ms, before));
            }
        }
        self.step_ms.filter(|(_, found)| before - *found < STEP_LASTS).map(|(ms, _)| ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_log_is_stalled_once_its_sync_is_later_than_the_interval_allows() {
        let start = Instant::now();
        for (interval_s, expected) in [(1, [0, 4, 20, 0, 0]), (11, [0, 0, 10, 0, 0])] {
            let mut trends = Trends::new(interval_s * SECOND);
            let steps = [(0, Some(7)), (4, Some(7)), (20, Some(7)), (21, Some(8)), (60, None)];
            let stalled = steps.map(|(second, durable)| {
                trends.stalled(durable.map(Index), start + second * SECOND).as_secs()
            });
            assert_eq!(stalled, expected);
        }
    }

    #[test]
    fn slow_syncs_count_until_they_are_old_or_faster_ones_follow() {
        let start = Instant::now();
        let mut trends = Trends::new(SECOND);
        let mut syncs = strandline_wal::Histogram::default();

        let steps = [(0, 0), (1, 900_000), (3, 0), (7, 0), (8, 900_000), (9, 100)];
        let are_slow = steps.map(|(second, sync_us)| {
            syncs.record_many(sync_us, u64::from(sync_us > 0));
            slow_sync_ms(trends.median_us(&syncs, start + second * SECOND), 0).is_some()
        });
        assert_eq!(are_slow, [false, true, true, false, true, false]);
    }

    #[test]
    fn a_clock_that_is_set_back_is_reported_for_a_while() {
        let start = Instant::now();
        let mut trends = Trends::new(SECOND);
        let steps = [(0, 100), (1, 101), (2, 500), (3, 200), (30, 227), (70, 267)];
        let found = steps.map(|(second, wall_s): (u32, u64)| {
            trends.step_back_ms(|| wall_s * 1000, || start + second * SECOND)
        });
        assert_eq!(found, [None, None, None, Some(301_000), Some(301_000), None]);
    }
}
