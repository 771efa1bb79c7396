//! Turns the runs of a load and the counters of its store into one row of results.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use strandline::{Db, Statistics, ThrottleCause};
use strandline_cli_common::error::Result;

use super::Load;
use super::limit::{Evidence, Limit, Shares, Waits};
use super::syncs::{SyncLog, Syncs};
use crate::disk::DiskLimit;
use crate::measure::{Interval, Kind, Run, Speed, ThreadTime};
use crate::workload::{Level, Workload};

/// A load keeps up with its fixed rate if it reaches this share of it.
const REACHED_SHARE: f64 = 0.95;
/// Reads wait for the disk if they fetch this much for each operation: a page for one in a hundred.
const FETCHED_BYTES_MIN: u64 = 40;

/// The results of one workload. The field names are those of the JSON.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Row {
    #[serde(flatten)]
    pub workload: Workload,
    #[serde(flatten)]
    pub speed: Speed,
    /// The two kinds of operations apart, if the workload has both.
    pub reads: Option<Speed>,
    pub writes: Option<Speed>,
    /// A batch counts with all its keys, and a scan as one.
    pub keys_per_s: f64,
    /// At a fixed rate, the operations that were due, but were never started.
    pub skipped: u64,
    /// `None` if no write waits for a sync.
    pub writes_per_sync: Option<f64>,
    /// The result of `DiskLimit::share`, and its part for the bandwidth alone.
    pub share_of_disk: f64,
    pub share_of_bandwidth: f64,
    /// The processors that the whole process kept busy, including its background work.
    pub busy_processors: f64,
    /// The share of the processors that other programs used.
    pub other_share: f64,
    /// The processor time of the calling threads alone.
    pub processor_us_per_key: f64,
    pub time: Shares,
    pub flushes: u64,
    pub compactions: u64,
    /// The syncs of the WAL, if there were any.
    pub syncs: Option<Syncs>,
    pub written: Written,
    /// The bytes of the WAL, flushes and compactions for each byte of data, if any was written.
    pub write_amplification: Option<f64>,
    /// Only for a workload that has a store of its own.
    pub space: Option<Space>,
    pub limit: Limit,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub timeline: Vec<Interval>,
}

/// The bytes that were written during a load, on one replica.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Written {
    /// The keys and values that the load has given to the store.
    pub data_bytes: u64,
    /// It includes the padding of each sync to whole blocks.
    pub wal_bytes: u64,
    pub flush_bytes: u64,
    pub compaction_bytes: u64,
    /// The zeros of new WAL segments, which stop once the WAL can reuse its segments.
    pub preallocated_bytes: u64,
}

/// The size of one replica at the end of a load.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Space {
    /// The disk space of all its files, and the part of it that tables take.
    pub store_bytes: u64,
    pub table_bytes: u64,
    /// The keys and their newest values.
    pub data_bytes: u64,
}

/// By how much the counters of a store have risen during the runs.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    /// The time between the readings. On a busy machine it is much longer than a short round, and
    /// the store's background work continues throughout.
    window: Duration,
    /// These two include all replicas, because they share the disk. The others are the leader's.
    all_syncs: u64,
    all_bytes: u64,
    syncs: u64,
    sync_time: Duration,
    flushes: u64,
    compactions: u64,
    waits: Waits,
    sync_log: SyncLog,
    written: Written,
}

impl Counts {
    /// Adds what the replicas do during `work`. That gets a function which takes a reading of the
    /// syncs, and should call it more often than a freeze lasts.
    pub(crate) fn during<T>(
        &mut self,
        replicas: &[Db],
        work: impl FnOnce(&mut dyn FnMut() -> Result<()>) -> Result<T>,
    ) -> Result<T> {
        let read = || replicas.iter().map(Db::statistics).collect::<strandline::Result<Vec<_>>>();
        let start = Instant::now();
        let before = read()?;

        let mut last = (start, before[0].clone());
        let mut take_reading = || {
            let next = (Instant::now(), replicas[0].statistics()?);
            self.sync_log.add_readings(&last.1, &next.1, next.0 - last.0);
            last = next;
            Ok(())
        };
        let result = work(&mut take_reading)?;
        take_reading()?;
        let after = read()?;
        self.window += start.elapsed();

        for (before, after) in before.iter().zip(&after) {
            self.all_syncs += after.syncs.saturating_sub(before.syncs);
            self.all_bytes += written_bytes(after).saturating_sub(written_bytes(before));
        }
        self.add_leader(&before[0], &after[0]);
        Ok(result)
    }

    pub(crate) fn syncs(&self) -> &SyncLog {
        &self.sync_log
    }

    /// Returns the bytes per second that the replicas have written.
    pub(crate) fn bytes_per_s(&self) -> f64 {
        self.all_bytes as f64 / self.window.as_secs_f64()
    }

    fn add_leader(&mut self, before: &Statistics, after: &Statistics) {
        let count =
            |counter: fn(&Statistics) -> u64| counter(after).saturating_sub(counter(before));
        self.syncs += count(|now| now.syncs);
        self.flushes += count(|now| now.flushes);
        self.compactions += count(|now| now.compactions);
        self.written.wal_bytes += count(|now| now.wal_written_bytes);
        self.written.preallocated_bytes += count(|now| now.wal_preallocated_bytes);
        self.written.flush_bytes += count(|now| now.flush_written_bytes);
        self.written.compaction_bytes += count(|now| now.compaction_written_bytes);

        let time = |clock: fn(&Statistics) -> Duration| clock(after).saturating_sub(clock(before));
        let for_flushes = time(throttled_by_flushes);
        self.sync_time += time(|now| now.sync_time);
        self.waits.flushes += for_flushes;
        self.waits.compaction +=
            time(|now| now.throttled + now.stalled).saturating_sub(for_flushes);
        self.waits.wal += time(|now| now.wal_wait);
    }

    /// Returns an upper bound on the time for which the threads have waited for syncs:
    /// `2 * writes * mean duration of a sync`. The factor is 2 because a write may have to wait for
    /// the end of one sync before its own begins.
    fn sync_wait(&self, level: Level, writes: u64) -> Duration {
        match level {
            _ if self.syncs == 0 || writes == 0 => Duration::ZERO,
            Level::Memory => Duration::ZERO,
            Level::Disk => self.sync_time.mul_f64(2.0 * writes as f64 / self.syncs as f64),
            // The leader does not count how long a write waits for the syncs of other replicas.
            Level::Replicated => Duration::MAX,
        }
    }
}

fn written_bytes(now: &Statistics) -> u64 {
    let of_wal = now.wal_written_bytes + now.wal_preallocated_bytes;
    of_wal + now.flush_written_bytes + now.compaction_written_bytes
}

fn throttled_by_flushes(now: &Statistics) -> Duration {
    let causes = now.throttled_by_cause.iter();
    causes.filter(|(cause, _)| *cause == ThrottleCause::Memtables).map(|(_, time)| *time).sum()
}

impl Row {
    /// Sums up a load that has run. `alone` is the same load with one thread, if that is known.
    pub(crate) fn of(load: &Load, disk: &DiskLimit, processors: usize, alone: Option<&Row>) -> Row {
        let Load { workload, runs, counts, .. } = load;
        let count = |kind| runs.iter().map(|run| run.count(kind)).sum::<u64>();
        let [reads, writes] = [Kind::Read, Kind::Write].map(count);
        let keys = (reads + writes * workload.batch as u64) as f64;
        let speed = Speed::of(runs, None);
        let part = |kind| (reads > 0 && writes > 0).then(|| Speed::of(runs, Some(kind)));

        let mut threads = ThreadTime::default();
        for run in runs {
            threads.add(run.threads);
        }
        let processor_us_per_key = threads.running.as_secs_f64() * 1e6 / keys;
        let took: Duration = runs.iter().map(|run| run.took).sum();
        let process_time: Duration = runs.iter().map(|run| run.process_time).sum();
        let busy_processors = process_time.div_duration_f64(took).min(processors as f64);

        let syncs_per_s = counts.all_syncs as f64 / counts.window.as_secs_f64();
        let bytes_per_s = counts.bytes_per_s();
        let is_serial = workload.concurrency() == 1 && workload.level == Level::Disk;
        let waits_for_syncs = workload.level != Level::Memory && writes > 0 && counts.syncs > 0;

        let fetches = reads > 0 && threads.fetched_bytes >= FETCHED_BYTES_MIN * (reads + writes);
        let waits = Waits {
            syncs: counts.sync_wait(workload.level, writes),
            reads: if fetches { Duration::MAX } else { Duration::ZERO },
            ..counts.waits
        };
        let evidence = Evidence {
            threads: workload.threads,
            keeps_rate: workload
                .rate
                .is_some_and(|rate| speed.ops_per_s >= REACHED_SHARE * rate as f64),
            time: Shares::of(&threads, waits),
            share_of_bandwidth: disk.share(0.0, bytes_per_s, is_serial),
            share_of_processors: busy_processors / processors as f64,
            other_share: Run::mean_other_share(runs),
            cost_growth: alone.map_or(1.0, |one| processor_us_per_key / one.processor_us_per_key),
        };

        let data_bytes = writes * workload.batch as u64 * workload.pair_bytes();
        let written = Written { data_bytes, ..counts.written };
        let stored = written.wal_bytes + written.flush_bytes + written.compaction_bytes;
        Row {
            workload: *workload,
            reads: part(Kind::Read),
            writes: part(Kind::Write),
            keys_per_s: speed.ops_per_s * keys / (reads + writes) as f64,
            speed,
            skipped: runs.iter().map(|run| run.skipped).sum(),
            writes_per_sync: waits_for_syncs.then(|| writes as f64 / counts.syncs as f64),
            share_of_disk: disk.share(syncs_per_s, bytes_per_s, is_serial),
            share_of_bandwidth: evidence.share_of_bandwidth,
            busy_processors,
            other_share: evidence.other_share,
            processor_us_per_key,
            time: evidence.time,
            flushes: counts.flushes,
            compactions: counts.compactions,
            syncs: counts.sync_log.summary(),
            written,
            write_amplification: (data_bytes > 0).then(|| stored as f64 / data_bytes as f64),
            space: None,
            limit: Limit::of(&evidence),
            timeline: Run::timeline(runs),
        }
    }
}
