//! How throughput grows with threads, and which stage limits it.
//!
//! Each kind of [`Work`] runs with 1, 2, 4, ... threads on one store. Each step of that series
//! records where the time of its threads went and what the whole process used, from which [`limit`]
//! names the bottleneck. Every step of writes starts with an empty store and writes new keys in
//! random order, so a longer step includes more flushes and compactions.

mod limit;

use std::ops::Sub;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strandline::{Db, Durability, Statistics, ThrottleCause};
use strandline_toolkit::error::Result;

use super::data_set::DataSet;
use super::disk::DiskLimit;
use super::measure::{self, Plan, Times};
use super::{CommonArgs, noise};
use limit::{Evidence, Limit, Shares, Waits};

const VALUE_LEN: usize = 256;
/// The size of a row in the WAL, roughly.
const ROW_LEN: u64 = VALUE_LEN as u64 + 32;
const BATCH_KEYS: u64 = 100;
/// Values are slices of a random buffer of this size. It is so large that the values in one block
/// of a table rarely overlap, so they do not compress.
const NOISE_LEN: usize = 4 << 20;
/// The most keys to read from. They fit in the block cache.
const READ_KEYS_MAX: u64 = 200_000;
/// A thread that waits for a sync needs no processor, so synced puts get more threads.
const SYNCED_THREADS_PER_PROCESSOR: usize = 4;
const SYNCED_THREADS_MIN: usize = 64;
/// A step ends early once it has written `free space / FREE_PER_WRITTEN` bytes.
const FREE_PER_WRITTEN: u64 = 4;

/// The operation that each thread repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Work {
    UnsyncedPuts,
    /// Unsynced batches of [`BATCH_KEYS`] keys.
    Batches,
    SyncedPuts,
    /// Reads of random keys from tables that are in the cache.
    Reads,
}

impl Work {
    pub(super) const ALL: [Work; 4] =
        [Work::UnsyncedPuts, Work::Batches, Work::SyncedPuts, Work::Reads];

    pub(super) fn name(self) -> &'static str {
        match self {
            Work::UnsyncedPuts => "unsynced puts",
            Work::Batches => "batches",
            Work::SyncedPuts => "synced puts",
            Work::Reads => "reads",
        }
    }

    /// Returns the powers of two below the highest number of threads, and that number.
    fn thread_counts(self, processors: usize) -> Vec<usize> {
        let highest = match self {
            Work::SyncedPuts => SYNCED_THREADS_MIN.max(SYNCED_THREADS_PER_PROCESSOR * processors),
            _ => processors,
        };
        let powers = (0..).map(|power| 1 << power).take_while(|threads| *threads < highest);
        powers.chain([highest]).collect()
    }

    fn keys_per_call(self) -> u64 {
        if self == Work::Batches { BATCH_KEYS } else { 1 }
    }
}

/// One kind of work with one number of threads. The field names are those of the JSON.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Step {
    pub work: Work,
    pub threads: usize,
    pub seconds: f64,
    pub keys_per_s: f64,
    /// The throughput divided by that of one thread.
    pub speedup: f64,
    /// The slowest put, batch or read.
    pub slowest_us: f64,
    /// The processors that the whole process kept busy, including its background work.
    pub busy_processors: f64,
    /// The processor time of the calling threads alone.
    pub processor_us_per_key: f64,
    /// The result of `DiskLimit::share`. The bytes include those of the WAL, of preallocating its
    /// segments, of flushes and of compactions.
    pub share_of_disk: f64,
    pub time: Shares,
    pub flushes: u64,
    pub compactions: u64,
    /// The reads that did not return the value that was written.
    pub wrong_reads: u64,
    pub limit: Limit,
    /// The throughput divided by that of the same step of the baseline.
    pub ratio_to_baseline: Option<f64>,
}

/// The conditions of all steps.
pub(super) struct Scaling<'a> {
    pub common: &'a CommonArgs,
    pub disk: &'a DiskLimit,
    pub processors: usize,
    pub free_bytes: u64,
    /// The length of one step.
    pub time: Duration,
}

/// The raw measurements of a step.
struct Sample {
    times: Times,
    before: Statistics,
    after: Statistics,
    wrong_reads: u64,
}

/// Returns the number of steps on a machine with this many processors.
pub(super) fn step_count(processors: usize) -> usize {
    Work::ALL.iter().map(|work| work.thread_counts(processors).len()).sum()
}

impl Scaling<'_> {
    /// Measures all steps, and calls `announce` before each.
    pub(super) fn measure(&self, announce: impl Fn(Work, usize)) -> Result<Vec<Step>> {
        let values = Values(noise(NOISE_LEN as u64));
        let mut steps = Vec::new();
        for work in Work::ALL {
            let mut series = |sample: &dyn Fn(usize) -> Result<Sample>| -> Result<()> {
                let first = steps.len();
                for threads in work.thread_counts(self.processors) {
                    announce(work, threads);
                    let step = self.conclude(work, threads, &sample(threads)?, steps.get(first));
                    steps.push(step);
                }
                Ok(())
            };

            if work == Work::Reads {
                let temp = self.common.temp_dir(0)?;
                let (db, keys) = self.load_for_reads(temp.path(), &values)?;
                series(&|threads| self.read(&db, keys, threads, &values))?;
                db.close()?;
            } else {
                series(&|threads| self.write(work, threads, &values))?;
            }
        }
        Ok(steps)
    }

    fn write(&self, work: Work, threads: usize, values: &Values) -> Result<Sample> {
        let temp = self.common.temp_dir(0)?;
        let level = if work == Work::SyncedPuts { Durability::Disk } else { Durability::Memory };
        let db = self.common.store_options().durability(level).open(temp.path())?;

        let bytes_per_call = ROW_LEN * work.keys_per_call();
        let writes_max = self.free_bytes / FREE_PER_WRITTEN / (bytes_per_call * threads as u64);
        let plan = Plan { threads, time: self.time, writes_max };
        let sample = Sample::take(&db, &plan, |thread, call| {
            // The threads interleave their numbers, so no key is written twice.
            let number = call * threads as u64 + thread as u64;
            if work == Work::Batches {
                return write_batch(&db, number, values);
            }
            Ok(db.put(DataSet::key(number), values.of(number))?)
        })?;

        db.close()?;
        Ok(sample)
    }

    /// Returns a store whose tables are in its cache, and the number of its keys.
    fn load_for_reads(&self, dir: &Path, values: &Values) -> Result<(Db, u64)> {
        let options = self.common.store_options().durability(Durability::Memory);
        let db = options.open(dir)?;
        let plan = Plan { threads: 1, time: self.time, writes_max: READ_KEYS_MAX / BATCH_KEYS };
        let batches = measure::run(&plan, |_| Ok(|number| write_batch(&db, number, values)))?;
        // Closing writes the memtable to a table.
        db.close()?;

        let db = options.open(dir)?;
        let keys = batches.count() * BATCH_KEYS;
        // Fill the block cache, or the step with one thread would pay for all misses.
        for number in 0..keys {
            db.get(DataSet::key(number))?;
        }
        Ok((db, keys))
    }

    fn read(&self, db: &Db, keys: u64, threads: usize, values: &Values) -> Result<Sample> {
        let wrong_reads = AtomicU64::new(0);
        let plan = Plan { threads, time: self.time, writes_max: u64::MAX };
        let sample = Sample::take(db, &plan, |thread, call| {
            // Consecutive numbers have scattered keys, and the threads start far apart.
            let number = (keys * thread as u64 / threads as u64 + call) % keys;
            if db.get(DataSet::key(number))?.as_deref() != Some(values.of(number)) {
                wrong_reads.fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        })?;
        Ok(Sample { wrong_reads: wrong_reads.into_inner(), ..sample })
    }

    /// Turns a sample into a step. `alone` is the step with one thread, unless this is that step.
    fn conclude(&self, work: Work, threads: usize, sample: &Sample, alone: Option<&Step>) -> Step {
        let seconds = sample.times.took.as_secs_f64();
        let keys = (sample.times.count() * work.keys_per_call()) as f64;
        let keys_per_s = keys / seconds;
        let processor_us_per_key = sample.times.threads.running.as_secs_f64() * 1e6 / keys;
        let busy_processors = sample.times.process_time.as_secs_f64() / seconds;

        let is_synced = work == Work::SyncedPuts;
        let syncs = sample.growth(|now| now.syncs) as f64;
        let bytes = sample.growth(|now| {
            let of_wal = now.wal_written_bytes + now.wal_preallocated_bytes;
            of_wal + now.flush_written_bytes + now.compaction_written_bytes
        });
        let is_serial = is_synced && threads == 1;
        let share_of_disk = self.disk.share(syncs / seconds, bytes as f64 / seconds, is_serial);

        let time = Shares::of(&sample.times.threads, sample.waits(work));
        let limit = Limit::of(&Evidence {
            threads,
            time,
            share_of_disk,
            share_of_processors: busy_processors / self.processors as f64,
            cost_growth: alone.map_or(1.0, |one| processor_us_per_key / one.processor_us_per_key),
        });
        Step {
            work,
            threads,
            seconds,
            keys_per_s,
            speedup: alone.map_or(1.0, |one| keys_per_s / one.keys_per_s),
            slowest_us: sample.times.micros_at(1.0),
            busy_processors,
            processor_us_per_key,
            share_of_disk,
            time,
            flushes: sample.growth(|now| now.flushes),
            compactions: sample.growth(|now| now.compactions),
            wrong_reads: sample.wrong_reads,
            limit,
            ratio_to_baseline: None,
        }
    }
}

impl Sample {
    /// Runs the plan. `call` gets the number of the thread and of its call.
    fn take(
        db: &Db,
        plan: &Plan,
        call: impl Fn(usize, u64) -> Result<()> + Sync,
    ) -> Result<Sample> {
        let call = &call;
        let before = db.statistics()?;
        let times = measure::run(plan, |thread| Ok(move |number| call(thread, number)))?;
        Ok(Sample { times, before, after: db.statistics()?, wrong_reads: 0 })
    }

    /// Returns by how much a counter of the store has risen during the step.
    fn growth<T: Sub<Output = T>>(&self, counter: impl Fn(&Statistics) -> T) -> T {
        counter(&self.after) - counter(&self.before)
    }

    /// Returns how long the store has held the threads back.
    fn waits(&self, work: Work) -> Waits {
        let for_flushes = self.growth(|now| {
            let causes = now.throttled_by_cause.iter();
            causes
                .filter(|(cause, _)| *cause == ThrottleCause::Memtables)
                .map(|(_, time)| time)
                .sum::<Duration>()
        });
        let all = self.growth(|now| now.throttled + now.stalled);

        Waits {
            flushes: for_flushes,
            compaction: all - for_flushes,
            wal: self.growth(|now| now.wal_wait),
            syncs: self.sync_wait(work),
        }
    }

    /// Returns an upper bound on the time for which the threads have waited for syncs:
    /// `2 * writes * mean duration of a sync`. The factor is 2 because a write may have to wait for
    /// the end of one sync before its own begins.
    fn sync_wait(&self, work: Work) -> Duration {
        let syncs = self.growth(|now| now.syncs);
        if work != Work::SyncedPuts || syncs == 0 {
            return Duration::ZERO;
        }
        self.growth(|now| now.sync_time).mul_f64(2.0 * self.times.count() as f64 / syncs as f64)
    }
}

/// Random data from which the values are taken.
struct Values(Vec<u8>);

impl Values {
    fn of(&self, number: u64) -> &[u8] {
        // Choose the slice by the last bytes of the key. Neighbours in a table share their first
        // bytes, and would otherwise get equal values, which compress.
        let [.., low, high] = DataSet::key(number);
        let start = usize::from(u16::from_le_bytes([low, high])) * VALUE_LEN % NOISE_LEN;
        &self.0[start..start + VALUE_LEN]
    }
}

/// Writes the keys of the batch with this number.
fn write_batch(db: &Db, batch_number: u64, values: &Values) -> Result<()> {
    let mut batch = db.batch();
    for number in batch_number * BATCH_KEYS..(batch_number + 1) * BATCH_KEYS {
        batch.put(db, DataSet::key(number), values.of(number))?;
    }
    batch.commit()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_double_up_to_the_processors_and_beyond_for_synced_puts() {
        assert_eq!(Work::Reads.thread_counts(1), [1]);
        assert_eq!(Work::Batches.thread_counts(12), [1, 2, 4, 8, 12]);
        assert_eq!(Work::SyncedPuts.thread_counts(2), [1, 2, 4, 8, 16, 32, 64]);
        assert_eq!(Work::SyncedPuts.thread_counts(32).last(), Some(&128));
    }
}
