//! Finds the problems of a store's requests, disk, files and clock.
//!
//! A store whose requests wait or fail always has a problem. The others name the part at fault.
//!
//! The thresholds are those of `strandline_engine::monitoring`. An examination reads counters, and
//! asks the system for the free space. It never waits for a read or a write.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use strandline_disk::{Disk, blocking, runtime};
use strandline_engine::monitoring::stage::{HUNG_AFTER_US, Position, Stage};
use strandline_engine::monitoring::{
    Faults, Histogram, Requests, WriteWaits, WriteWatch, is_low, slow_sync_ms,
};
use strandline_engine::{Engine, GroupId};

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
/// Requests that have waited for this long are as bad as ones that fail.
const WAIT_US_MAX: u64 = 60_000_000;
/// Writers are too slow if 1 MiB takes this long, as for the handover of a leader.
const THROTTLE_US_MAX: u64 = 1_000_000;

pub(super) const DISK_REMEDY: &str =
    "Look for other users of the disk, and for its errors in the system's log.";

pub(super) struct Examiner {
    disk: Arc<dyn Disk>,
    /// The directory whose volume the store's reserve measures too.
    dir: PathBuf,
    /// `None` in a read-only store, which no job examines regularly.
    trends: Option<Trends>,
    /// The time of the first examination, from which the waits count.
    origin: Option<Instant>,
    writes: WriteWatch,
    is_watching: bool,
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
    log: Stage,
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
            origin: None,
            writes: WriteWatch::default(),
            is_watching: false,
            #[cfg(feature = "replicated")]
            cluster: Default::default(),
        }
    }

    /// Returns whether the last examination has found something that only a later one can judge.
    pub(super) fn is_watching(&self) -> bool {
        self.is_watching
    }

    pub(super) fn examine(&mut self, writer: &Writer, commits: &Requests) -> Vec<Problem> {
        let now = runtime::now();
        let now_us = (now - *self.origin.get_or_insert(now)).as_micros() as u64;
        let engine = writer.engine();
        let faults = writer.role().faults().unwrap_or_else(|| faults_of(engine));
        let mut problems = Vec::new();
        if let Some(corruption) = &faults.corruption {
            let remedy = "Check the disk. A replica repairs itself if another node has the data. \
                          Otherwise run `store-admin verify`, and restore a backup, or copy the \
                          intact keys into a new store with `salvage`.";
            problems.push(Problem::critical(ProblemKind::Corruption, corruption, remedy));
        }

        let read_us = engine.disk_reads().waited_us(now_us);
        problems.extend(of_hung_disk("a read", read_us.unwrap_or(0)));
        if writer.role().check_writable().is_ok() {
            let throttle = engine.stats().0.throttle;
            let waits = self.writes.observe(engine, throttle.rate, now_us);
            problems.extend(of_writes(engine, &faults, waits, throttle.rate));
            problems.extend(of_hung_disk("the creation of a file", waits.segment_us));
            problems.extend(self.of_space(&faults));
            problems.extend(self.of_syncs(engine, &faults, (now, now_us)));
            problems.extend(of_mount(engine));
            problems.extend(self.of_clock(writer));
        }
        problems.extend(writer.machine().requests().failure(now_us).map(|reason| {
            let description = format!("the store cannot run commands: {reason}");
            Problem::warning(ProblemKind::NodeImpaired, description, "Register a current machine.")
        }));

        let mut requests = vec![commits, engine.disk_reads()];
        requests.extend(writer.role().catch_ups());
        let waits = [commits, writer.machine().requests()].map(|all| all.waited_us(now_us));
        let waited_us = waits[0].max(waits[1]).max(read_us).max(writer.role().waited_us(now_us));
        #[cfg(feature = "replicated")]
        if let Some(replica) = writer.role().replica() {
            let is_held_up = of_requests(&requests, waited_us, now_us).is_some();
            problems.extend(self.cluster.examine(replica, is_held_up));
        }

        // The failures that a cause explains must end with it, or the node would stay out of service.
        if problems.iter().any(|problem| problem.severity == Severity::Critical) {
            for all in &requests {
                all.clear_failure();
            }
        } else {
            problems.extend(of_requests(&requests, waited_us, now_us));
        }

        let is_limited = engine.write_rate().is_some() || engine.awaited_tables().is_some();
        let is_unwell = problems.iter().any(|problem| problem.severity > Severity::Notice);
        self.is_watching = waited_us.is_some() || is_limited || is_unwell;
        most_severe_of_each(problems)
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

    fn of_syncs(
        &mut self,
        engine: &Engine,
        faults: &Faults,
        (now, now_us): (Instant, u64),
    ) -> Option<Problem> {
        let trends = self.trends.as_mut()?;
        let median_us = trends.median_us(&engine.log().stats().sync_micros, now);

        // A log that has failed or is full stands still too, but its disk is not slow.
        let is_running = faults.failure.is_none() && !engine.log().stats().is_full;
        let position = if is_running { engine.sync_position() } else { Position::default() };
        let wait = trends.log.observe(position, now_us);
        let late_us = |us: u64| us.saturating_sub(trends.extra_sync_delay.as_micros() as u64);

        of_hung_disk("a write", late_us(wait.silent_us)).or_else(|| {
            let sync_ms = slow_sync_ms(median_us, late_us(wait.waited_us) / 1000)?;
            let description = format!("the disk takes {sync_ms} ms to complete a write");
            Some(Problem::warning(ProblemKind::DiskSlow, description, DISK_REMEDY))
        })
    }

    fn of_clock(&mut self, writer: &Writer) -> Option<Problem> {
        // The store's time is read first, so that a pause in between cannot make it seem ahead.
        let store_ms = writer.clock().now_ms();
        let wall_ms = writer.clock().wall_ms();
        let ahead_ms = store_ms.saturating_sub(wall_ms);
        if ahead_ms >= CLOCK_ERROR_MAX_MS && writer.role().knows_time() {
            let description = format!("the store's time is {ahead_ms} ms ahead of the clock");
            let remedy = "Correct the clock. If it is right now, call `reset_time`.";
            return Some(Problem::warning(ProblemKind::ClockWrong, description, remedy));
        }

        // The nodes of a cluster compare their clocks with each other instead.
        let trends = self.trends.as_mut().filter(|_| writer.role().is_local())?;
        let step_ms = trends.step_back_ms(|| writer.clock().wall_ms(), runtime::now)?;
        let description = format!("the clock was set back by {step_ms} ms");
        let remedy = "Check the clock, because keys expire by it.";
        Some(Problem::warning(ProblemKind::ClockWrong, description, remedy))
    }
}

fn faults_of(engine: &Engine) -> Faults {
    let of_log = engine.log().failure().map(|error| error.to_string());
    let stopped = of_log.or_else(|| engine.check_running().err().map(|error| error.to_string()));
    let of_manifest = || engine.has_failed_write().then(|| "its manifest cannot be written".into());
    Faults::of(engine, stopped.or_else(of_manifest))
}

/// `waited_us` is the wait of the oldest request.
fn of_requests(all: &[&Requests], waited_us: Option<u64>, now_us: u64) -> Option<Problem> {
    let kind = ProblemKind::RequestsFailing;
    let remedy = "Remove the cause that the other problems name, on this node or on the leader. \
                  No restart is needed.";
    if let Some(error) = all.iter().filter_map(|requests| requests.failure(now_us)).min() {
        return Some(Problem::critical(kind, format!("requests fail: {error}"), remedy));
    }

    let waited_us = waited_us.filter(|us| *us >= HUNG_AFTER_US)?;
    let severity = if waited_us < WAIT_US_MAX { Severity::Warning } else { Severity::Critical };
    let description = format!("a request has waited for {} s", waited_us / 1_000_000);
    Some(Problem::new(kind, severity, description, remedy))
}

/// `silent_us` is the time for which `operation` has made no progress.
fn of_hung_disk(operation: &str, silent_us: u64) -> Option<Problem> {
    (silent_us >= HUNG_AFTER_US).then(|| {
        let seconds = silent_us / 1_000_000;
        let description =
            format!("the disk hangs, and has not completed {operation} in {seconds} s");
        Problem::critical(ProblemKind::DiskSlow, description, DISK_REMEDY)
    })
}

/// `rate` is the bytes per second to which writers are limited.
fn of_writes(
    engine: &Engine,
    faults: &Faults,
    waits: WriteWaits,
    rate: Option<u64>,
) -> Option<Problem> {
    if let Some(failure) = &faults.failure {
        let description = format!("the store takes no writes: {failure}");
        let remedy = "Remove the cause of the error, and the store resumes within a minute. If it \
                      does not, reopen it.";
        return Some(Problem::critical(ProblemKind::StorageFailed, description, remedy));
    }

    let kind = ProblemKind::WritesStalled;
    if waits.tables_us >= HUNG_AFTER_US {
        let severity = if engine.stalled() { Severity::Critical } else { Severity::Warning };
        let seconds = waits.tables_us / 1_000_000;
        let description = format!(
            "writers wait for flushes, of which the disk has completed none in {seconds} s"
        );
        return Some(Problem::new(kind, severity, description, DISK_REMEDY));
    }

    let limit = if engine.stalled() {
        "stopped".into()
    } else {
        format!("limited to {} KiB/s", rate.filter(|_| waits.throttle_us >= THROTTLE_US_MAX)? >> 10)
    };
    let description = format!("writers are {limit} until flushes or compactions catch up");
    let remedy = "Write less, or give the store a faster disk, more cores or more memory.";
    Some(Problem::warning(kind, description, remedy))
}

/// The engine and the replica can both find that a disk is slow or full.
fn most_severe_of_each(mut problems: Vec<Problem>) -> Vec<Problem> {
    problems.sort_by_key(|problem| std::cmp::Reverse(problem.severity));
    let mut seen = std::collections::HashSet::new();
    problems.retain(|problem| seen.insert((problem.kind, problem.node)));
    problems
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
