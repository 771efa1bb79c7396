//! Lists the backlogs of a node, and notices those that make no progress.
//!
//! Each [`Reading`] has a number that changes whenever work is done. Only that number decides about
//! an alert, so work that hangs without an error is noticed too. The readings wait for no disk and
//! for no thread that does the work. `docs/internals/architecture.md` describes each backlog.

use std::collections::BTreeMap;
use std::time::Duration;

use strandline_node::platform::clock;
use strandline_redis::executor::expiry;

use super::TICK;
use crate::core::Store;
use crate::monitor::state::{Backlog, Monitor};

/// The backlogs are read once in this many ticks of the monitor.
pub(super) const TICKS: u32 = 4;
/// A backlog is stalled after this long without progress. It is longer than a restarted primary
/// waits for its replicas.
const STALLED_AFTER: Duration = Duration::from_secs(40);

/// Housekeeping is overdue if it has not measured its backlogs for this long.
const MEASURED_WITHIN: Duration = Duration::from_secs(5);
/// The engine compacts level 0 long before it has this many sorted runs.
const LEVEL_0_RUNS_MAX: usize = 12;
/// Less garbage in value files needs no attention, whatever its share is.
const GARBAGE_BYTES_MIN: u64 = 256 << 20;
/// The log may exceed what is retained for replicas by this much. It covers the entries that are
/// not flushed yet.
const LOG_SLACK_BYTES: u64 = 4 << 30;
/// A snapshot or a full sync may retain this many times `retention-bytes-max`, plus twice the data.
const RETENTION_FACTOR_MAX: u64 = 4;

/// The state of one backlog at one moment.
#[derive(Clone, Debug)]
struct Reading {
    name: &'static str,
    size: u64,
    unit: &'static str,
    /// Whether work should be going on.
    is_due: bool,
    /// The age of the oldest work. Without it, the age is the time for which work has been due.
    age: Option<Duration>,
    /// A number that changes with any progress. `None` if a stall is reported in another way.
    progress: Option<u64>,
}

impl Reading {
    fn of_bytes(name: &'static str, size: u64, is_due: bool, progress: Option<u64>) -> Self {
        Self { name, size, unit: "bytes", is_due, age: None, progress }
    }
}

/// The history of a backlog since work on it became due.
#[derive(Clone, Copy, Debug, Default)]
struct Track {
    due_for: Duration,
    progress: Option<u64>,
    unchanged_for: Duration,
}

/// Follows the backlogs from one reading to the next. It counts readings instead of time, so a
/// process that was suspended reports no stall.
#[derive(Debug, Default)]
pub(super) struct Backlogs {
    tracks: BTreeMap<(u64, &'static str), Track>,
}

impl Backlogs {
    /// Returns all backlogs of the node. Call it once in [`TICKS`] ticks.
    pub(super) fn read(&mut self, monitor: &Monitor) -> Vec<Backlog> {
        let mut readings = Vec::new();
        for store in monitor.core.stores() {
            let own = deletions(&store).into_iter().chain(storage(monitor, &store));
            let own = own.chain([snapshots(monitor, &store), exports(&store)]);
            readings.extend(own.map(|reading| (store.id().0, reading)));
        }
        readings.extend(archive(monitor).map(|reading| (0, reading)));
        self.follow(readings)
    }

    fn follow(&mut self, readings: Vec<(u64, Reading)>) -> Vec<Backlog> {
        let before = std::mem::take(&mut self.tracks);
        let backlogs = readings.into_iter().map(|(group, reading)| {
            let Reading { name, size, unit, is_due, age, progress } = reading;
            let mut track = Track { progress, ..Track::default() };
            if is_due {
                if let Some(last) = before.get(&(group, name)) {
                    track.due_for = last.due_for + TICKS * TICK;
                    if progress.is_some() && progress == last.progress {
                        track.unchanged_for = last.unchanged_for + TICKS * TICK;
                    }
                }
                self.tracks.insert((group, name), track);
            }

            let age_ms =
                u64::try_from(age.unwrap_or(track.due_for).as_millis()).unwrap_or(u64::MAX);
            let is_stalled = track.unchanged_for >= STALLED_AFTER;
            Backlog { name: name.into(), group, size, unit: unit.into(), age_ms, is_stalled }
        });
        backlogs.collect()
    }
}

/// Reads the rows that wait for deletion. Only a group's leader has any.
fn deletions(store: &Store) -> [Reading; expiry::Backlog::ALL.len()] {
    let (deletions, measured) = store.deletions();
    let is_overdue = measured.elapsed() > MEASURED_WITHIN && store.is_primary();

    expiry::Backlog::ALL.map(|backlog| {
        let (name, unit) = match backlog {
            expiry::Backlog::Expiry => ("expiry", "keys"),
            expiry::Backlog::Flushes => ("flushes", "bytes"),
            expiry::Backlog::DepartedSlots => ("departed-slots", "slots"),
            expiry::Backlog::Collections => ("collections", "collections"),
            expiry::Backlog::Receipts => ("receipts", "receipts"),
        };
        let found = deletions.iter().find(|deletion| deletion.backlog == backlog);
        Reading {
            name,
            size: found.map_or(0, |deletion| deletion.size),
            unit,
            // While housekeeping hangs or fails, keys expire without being counted.
            is_due: found.is_some() || is_overdue && backlog == expiry::Backlog::Expiry,
            age: found.map(|deletion| deletion.age + measured.elapsed()),
            progress: Some(store.redis().tally.progress(backlog)),
        }
    })
}

/// Reads the backlogs of the engine and of the log.
fn storage(monitor: &Monitor, store: &Store) -> [Reading; 3] {
    let (engine, log) = store.engine().stats();
    let worked = engine.slices + engine.flushes + engine.compactions + engine.rewrites;
    let worked = Some(worked + engine.moves + engine.tables_removed);

    let level_0 = engine.levels.first().copied().unwrap_or_default();
    let must_compact = engine.sealed > 0 || engine.level_0_runs >= LEVEL_0_RUNS_MAX;
    let garbage = engine.values.garbage_bytes;
    let must_collect = garbage > GARBAGE_BYTES_MIN.max(2 * engine.values.live_bytes);

    let retained_max =
        monitor.core.config().retention_bytes_max.saturating_mul(RETENTION_FACTOR_MAX);
    let data = engine.levels.iter().map(|level| level.bytes).sum::<u64>() + engine.values.bytes;
    let must_trim = log.live_bytes > retained_max.saturating_add(2 * data + LOG_SLACK_BYTES);
    [
        Reading::of_bytes("compaction", engine.sealed_bytes + level_0.bytes, must_compact, worked),
        Reading::of_bytes("value-garbage", garbage, must_collect, worked),
        Reading::of_bytes("log", log.live_bytes, must_trim, Some(log.first.0)),
    ]
}

/// Reads the snapshots that a leader is sending, or the full sync that a `REPLICAOF` replica is
/// receiving.
fn snapshots(monitor: &Monitor, store: &Store) -> Reading {
    let mut transfers = Vec::new();
    if let Some(cluster) = store.group().status().cluster {
        let peers = cluster.replica.peers.iter().filter(|peer| peer.is_active);
        let sending = peers.filter_map(|peer| peer.sending);
        transfers.extend(sending.map(|transfer| (transfer.bytes, transfer.bytes_total)));
    }
    transfers.extend(monitor.replicaof.full_sync());

    // A transfer may wait for its turn, and its receiver may take long to verify it.
    let is_running = transfers.iter().any(|(done, total)| (1..*total).contains(done));
    let left = transfers.iter().map(|(done, total)| total.saturating_sub(*done)).sum();
    Reading::of_bytes("snapshots", left, is_running, Some(left))
}

/// Reads the changes that exports have yet to send. The slowest export decides about the progress.
fn exports(store: &Store) -> Reading {
    let len = store.redis().unexported_len() as u64;
    let progressed_us = store.exports_progressed_us();
    let age = progressed_us.map(|us| Duration::from_micros(clock::steady_us().saturating_sub(us)));
    Reading { age, ..Reading::of_bytes("exports", len, age.is_some(), progressed_us) }
}

/// Reads the time for which writes have not been archived. The backups raise their own alerts.
fn archive(monitor: &Monitor) -> Option<Reading> {
    let archived_ms = crate::backup::status(&monitor.backups)?.last_archive_ms;
    let age = (archived_ms > 0)
        .then(|| Duration::from_millis(monitor.core.now_ms().saturating_sub(archived_ms)));
    let size = age.unwrap_or_default().as_secs();
    Some(Reading { name: "archive", size, unit: "seconds", is_due: true, age, progress: None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_due_work_without_progress_is_stalled() {
        let mut backlogs = Backlogs::default();

        // The columns are the seconds, whether work is due, its progress, and the last result.
        for (seconds, is_due, progress, expected) in [
            (99, false, Some(1), (0, false)),
            (40, true, Some(1), (39, false)),
            (1, true, Some(1), (40, true)),
            (30, true, Some(2), (70, false)),
            (30, true, Some(3), (100, false)),
            (20, true, Some(3), (120, true)),
            (1, false, Some(3), (0, false)),
            (99, true, None, (98, false)),
        ] {
            let reading = Reading::of_bytes("log", 7, is_due, progress);
            let results = (0..seconds).flat_map(|_| backlogs.follow(vec![(1, reading.clone())]));
            let last = results.collect::<Vec<_>>().pop().unwrap();
            assert_eq!((last.age_ms / 1000, last.is_stalled), expected);
        }
    }
}
