//! The load of `compare sustained` on one embedded store. `child` runs it in a process of its own,
//! so the process's counters describe this store alone.
//!
//! One thread loads random keys in batches, and then overwrites some of them. Half of each value is
//! repeated words. The store is then closed, reopened and left alone until its compactions have
//! ended. At last, random keys are read with an empty page cache.

use std::fmt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use durability_bench::disk::allocated_bytes;
use durability_bench::measure::Kind;
use serde::{Deserialize, Serialize};

use super::mib;
use super::pairs::{Pairs, key};
use super::timeline::{Latencies, Timeline};
use crate::measure::rounds::P50;
use crate::measure::tally::f64_of;
use crate::measure::usage::{self, Usage};
use crate::random::Random;
use crate::report::Entry;
use crate::workloads::check;
use crate::workloads::cold_reads::evict;
use crate::workloads::embedded::{self, CACHE_SIZE, Change, KEY_LEN, MapOpener, OrderedMap};

const BATCH_PAIRS: u64 = 1000;
/// One in this many batches is synced. The disk space is sampled after it.
const BATCHES_PER_SYNC: u64 = 100;
/// Compaction is idle after a pause of this length, which exceeds the stores' polling intervals.
const QUIET: Duration = Duration::from_secs(5);
/// The cold reads take one in this many keys, so that few of them find their block in memory.
const COLD_KEYS_DIVISOR: u64 = 1000;
const COLD_READS_TIME_MAX: Duration = Duration::from_secs(10);

/// The size of a run.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Settings {
    pub(crate) pairs: u64,
    pub(crate) value_bytes: usize,
    /// The number of overwrites, as a percentage of the loaded pairs.
    pub(crate) overwrite_percent: u64,
    /// The time after which the load, the overwrites and the wait for compaction are each ended.
    pub(crate) step_seconds_max: f64,
    pub(crate) memory_limit_bytes: Option<u64>,
}

/// The results of one store. A step that it did not reach is `None`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StoreRun {
    store: String,
    settings: Settings,
    load: Option<Phase>,
    overwrite: Option<Phase>,
    /// The disk space of the store when it was closed after the last write.
    closed_bytes: Option<u64>,
    idle: Option<Idle>,
    cold_reads: Option<ColdReads>,
    /// The most resident memory, which does not include the page cache.
    peak_memory_bytes: Option<u64>,
    error: Option<String>,
}

/// The load or the overwrites.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Phase {
    pairs: u64,
    /// The size of the keys and values.
    data_bytes: u64,
    /// False if the time ran out before all pairs were written.
    is_complete: bool,
    seconds: f64,
    processor_seconds: f64,
    /// The bytes written to the log and the tables.
    written_bytes: u64,
    peak_space_bytes: u64,
    batches: Latencies,
}

/// The work that was left after the last write.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Idle {
    /// How long the reopened store compacted. `None` if it was still busy when the time ran out.
    after_seconds: Option<f64>,
    written_bytes: u64,
    /// The disk space of the open store, and after it was closed again.
    open_bytes: u64,
    closed_bytes: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct ColdReads {
    reads_per_s: f64,
    p50_us: f64,
    p99_us: f64,
    /// The bytes that the disk has read for each key.
    bytes_per_read: u64,
}

/// Runs all steps in the empty directory `dir`, and adds their results to `run`. Calls `save`
/// between the steps, and reports the progress on standard error.
pub(super) fn measure(
    opener: MapOpener,
    dir: &Path,
    run: &mut StoreRun,
    save: &dyn Fn(&StoreRun),
) -> Result<()> {
    let settings = run.settings;
    let announce = |step: &str, result: &dyn fmt::Display, map: &dyn OrderedMap| -> Result<()> {
        eprintln!("{} {step}: {result}", opener.name);
        if let Some(statistics) = map.statistics()? {
            eprintln!("{statistics}");
        }
        Ok(())
    };

    let map = (opener.open)(dir, CACHE_SIZE)?;
    let mut writer = Writer::new(&*map, dir, settings);
    let load = run.load.insert(writer.write(settings.pairs, |position| position)?);
    let loaded = load.pairs;
    announce("load", load, &*map)?;
    save(run);

    let overwrites = loaded * settings.overwrite_percent / 100;
    if overwrites > 0 {
        let mut random = Random::new(2);
        let phase = run.overwrite.insert(writer.write(overwrites, |_| random.below(loaded))?);
        announce("overwrite", phase, &*map)?;
        save(run);
    }

    let before = Usage::now()?;
    map.close()?;
    run.closed_bytes = Some(allocated_bytes(dir)?);
    save(run);

    let map = (opener.open)(dir, CACHE_SIZE)?;
    let busy = usage::await_idle(QUIET, Duration::from_secs_f64(settings.step_seconds_max))?;
    let written_bytes = before.elapsed()?.written_bytes;
    let open_bytes = allocated_bytes(dir)?;
    announce("after compaction", &format_args!("{:.0} MiB", mib(open_bytes)), &*map)?;

    run.cold_reads = Some(read_cold(&*map, dir, loaded, settings.value_bytes)?);
    map.close()?;
    let after_seconds = busy.map(|busy| busy.as_secs_f64());
    let closed_bytes = allocated_bytes(dir)?;
    run.idle = Some(Idle { after_seconds, written_bytes, open_bytes, closed_bytes });
    run.peak_memory_bytes = Some(usage::peak_memory()?);
    Ok(())
}

/// Writes batches to an open store.
struct Writer<'a> {
    map: &'a dyn OrderedMap,
    dir: &'a Path,
    settings: Settings,
    batch: Pairs,
}

impl<'a> Writer<'a> {
    fn new(map: &'a dyn OrderedMap, dir: &'a Path, settings: Settings) -> Self {
        // A key is generated with its number as the seed. The values need another seed, or they
        // would repeat the bytes of that key.
        let batch = Pairs::new(u64::MAX, settings.value_bytes, settings.value_bytes / 2);
        Writer { map, dir, settings, batch }
    }

    /// Writes `count` pairs, or fewer if the time runs out. `number_at` chooses their keys.
    fn write(&mut self, count: u64, mut number_at: impl FnMut(u64) -> u64) -> Result<Phase> {
        let before = Usage::now()?;
        let start = Instant::now();
        let mut timeline = Timeline::new(start);
        let mut peak_space_bytes = 0;
        let mut pairs = 0;

        loop {
            let positions = pairs..count.min(pairs + BATCH_PAIRS);
            pairs = positions.end;
            self.batch.refill(positions.map(&mut number_at));
            let changes: Vec<Change<'_>> =
                self.batch.iter().map(|(key, value)| (key, Some(value))).collect();

            let is_late = start.elapsed().as_secs_f64() >= self.settings.step_seconds_max;
            let is_last = pairs == count || is_late;
            let is_synced = is_last || pairs.is_multiple_of(BATCH_PAIRS * BATCHES_PER_SYNC);
            let began = Instant::now();
            self.map.write(&changes, is_synced)?;
            timeline.add(began, Instant::now());

            if is_synced {
                peak_space_bytes = peak_space_bytes.max(allocated_bytes(self.dir)?);
            }
            if is_last {
                break;
            }
        }

        let used = before.elapsed()?;
        Ok(Phase {
            pairs,
            data_bytes: pairs * (KEY_LEN + self.settings.value_bytes) as u64,
            is_complete: pairs == count,
            seconds: start.elapsed().as_secs_f64(),
            processor_seconds: used.processor_time.as_secs_f64(),
            written_bytes: used.written_bytes,
            peak_space_bytes,
            batches: timeline.finish(),
        })
    }
}

fn read_cold(map: &dyn OrderedMap, dir: &Path, pairs: u64, value_len: usize) -> Result<ColdReads> {
    evict(dir)?;
    let mut random = Random::new(3);
    let run = embedded::repeat(pairs.div_ceil(COLD_KEYS_DIVISOR), COLD_READS_TIME_MAX, |_| {
        check(map.get(&key(random.below(pairs)))? == Some(value_len), "a loaded key is missing")
    })?;

    let turn = embedded::turn_of(&run);
    Ok(ColdReads {
        reads_per_s: turn.ops_per_s,
        p50_us: turn.latency_us[P50],
        p99_us: turn.p99_us,
        bytes_per_read: run.fetched_bytes() / run.count(Kind::Read),
    })
}

impl StoreRun {
    pub(super) fn new(store: &str, settings: Settings) -> StoreRun {
        StoreRun {
            store: store.into(),
            settings,
            load: None,
            overwrite: None,
            closed_bytes: None,
            idle: None,
            cold_reads: None,
            peak_memory_bytes: None,
            error: None,
        }
    }

    /// Records why the remaining steps are missing.
    pub(super) fn fail(&mut self, reason: String) {
        self.error.get_or_insert(reason);
    }
}

impl Entry for StoreRun {
    fn is_skipped(&self) -> bool {
        self.load.is_none()
    }

    fn json(&self) -> String {
        serde_json::to_string(self).expect("a result has only string keys")
    }

    fn text(&self) -> String {
        let in_mib = |bytes| format!("{:.0} MiB", mib(bytes));
        let steps = [
            ("load", self.load.as_ref().map(Phase::to_string)),
            ("overwrite", self.overwrite.as_ref().map(Phase::to_string)),
            ("closed", self.closed_bytes.map(in_mib)),
            ("compaction", self.idle.as_ref().map(Idle::to_string)),
            ("cold reads", self.cold_reads.as_ref().map(ColdReads::to_string)),
            ("peak memory", self.peak_memory_bytes.map(in_mib)),
            ("error", self.error.clone()),
        ];
        super::paragraph(&self.store, steps)
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "{:.0} MiB in {:.1} s{}, {:.0} pairs/s on {:.1} cores; batches: {}; {:.2} bytes \
             written for each byte; at most {:.0} MiB on disk",
            mib(self.data_bytes),
            self.seconds,
            if self.is_complete { "" } else { " (the time ran out)" },
            f64_of(self.pairs) / self.seconds,
            self.processor_seconds / self.seconds,
            self.batches,
            f64_of(self.written_bytes) / f64_of(self.data_bytes),
            mib(self.peak_space_bytes),
        )
    }
}

impl fmt::Display for Idle {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.after_seconds {
            Some(seconds) => write!(out, "idle after {seconds:.0} s")?,
            None => write!(out, "still busy when the time ran out")?,
        }
        let [written, open, closed] =
            [self.written_bytes, self.open_bytes, self.closed_bytes].map(mib);
        write!(out, "; wrote {written:.0} MiB; {open:.0} MiB on disk, {closed:.0} MiB when closed")
    }
}

impl fmt::Display for ColdReads {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ColdReads { reads_per_s, p50_us, p99_us, bytes_per_read } = self;
        write!(out, "{reads_per_s:.0}/s; p50 {p50_us:.0} us, p99 {p99_us:.0} us; ")?;
        write!(out, "{bytes_per_read} bytes fetched for each")
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    const SETTINGS: Settings = Settings {
        pairs: 0,
        value_bytes: 8,
        overwrite_percent: 0,
        step_seconds_max: f64::INFINITY,
        memory_limit_bytes: None,
    };

    /// Records the length of each batch, and whether it was synced.
    #[derive(Default)]
    struct Recorder(Mutex<Vec<(usize, bool)>>);

    impl OrderedMap for Recorder {
        fn write(&self, changes: &[Change<'_>], sync: bool) -> Result<()> {
            self.0.lock().unwrap().push((changes.len(), sync));
            Ok(())
        }

        fn read(&self, _: &[u8], _: embedded::Visitor<'_>) -> Result<()> {
            Ok(())
        }

        fn scan(&self, _: &[u8], _: usize, _: embedded::Visitor<'_>) -> Result<()> {
            Ok(())
        }
    }

    fn write(count: u64, settings: Settings) -> (Phase, Vec<(usize, bool)>) {
        let dir = tempfile::tempdir().unwrap();
        let map = Recorder::default();
        let phase = Writer::new(&map, dir.path(), settings).write(count, |at| at).unwrap();
        (phase, map.0.into_inner().unwrap())
    }

    #[test]
    fn every_hundredth_batch_and_the_last_are_synced() {
        let (phase, batches) = write(101_500, SETTINGS);
        assert_eq!(batches[..99], [(1000, false); 99]);
        assert_eq!(batches[99..], [(1000, true), (1000, false), (500, true)]);
        assert_eq!((phase.data_bytes, phase.is_complete), (101_500 * 32, true));
    }

    #[test]
    fn a_phase_that_runs_out_of_time_reports_what_it_wrote() {
        let (phase, batches) = write(5000, Settings { step_seconds_max: 0.0, ..SETTINGS });
        assert_eq!(batches, [(1000, true)]);
        assert_eq!((phase.pairs, phase.is_complete), (1000, false));
    }

    #[test]
    fn a_lost_key_fails_the_cold_reads() {
        let dir = tempfile::tempdir().unwrap();
        let error = read_cold(&Recorder::default(), dir.path(), 1000, 8).unwrap_err();
        assert!(error.to_string().contains("missing"), "{error}");
    }
}
