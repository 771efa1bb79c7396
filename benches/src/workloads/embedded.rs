//! The workloads of `compare engine` for embedded ordered maps. Those in this file use one thread,
//! for loading, and for the access patterns that are known to be hard for log-structured
//! stores.
//!
//! Every workload starts with an empty store and checks the results of its reads. Keys have 24
//! bytes, values have 150 incompressible bytes, and every store gets a 256 MiB cache.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use durability_bench::disk::allocated_bytes;
use durability_bench::measure::{self, Kind, Plan, Run};
pub use durability_bench::workload::Visitor;

use super::writes::{self, Load};
use super::{check, cold_reads, store_dir, sync_file_system, ycsb};
use crate::measure::rounds::{Contestant, Score, Turn};
use crate::measure::tally::{Tally, f64_of};
use crate::random::Random;

/// The size of every store's cache in bytes.
pub const CACHE_SIZE: usize = 256 << 20;
/// The length of a value in bytes.
pub const VALUE_LEN: usize = 150;

pub(crate) const KEY_LEN: usize = 24;
pub(super) const LOAD_BATCH: u64 = 10_000;
const WRITES_AFTER_LOAD: u64 = 1_000;
const HOT_KEYS: u64 = 100;
const OVERWRITES: u64 = 3_000;
const QUEUE_LEN: u64 = 100;
const QUEUE_ROUNDS: u64 = 10_000;
/// The time limit of the queue workload, as a multiple of [`Settings::duration`].
const QUEUE_TIME_FACTOR: u32 = 5;
const LARGE_VALUE_LEN: usize = 512 << 10;
/// The time that a store gets to reclaim space, as a multiple of [`Settings::duration`].
const RECLAIM_WAIT_FACTOR: u32 = 20;
const RECLAIM_WAIT_MAX: Duration = Duration::from_secs(20);

/// A key of the workloads.
pub type Key = [u8; KEY_LEN];
/// A key and its new value, or `None` to delete the key.
pub type Change<'a> = (&'a [u8], Option<&'a [u8]>);

/// The operations that the workloads need from a store. All of them return the store's own errors.
pub trait OrderedMap: Sync {
    /// Applies the changes atomically. If `sync` is set, waits until they are durable.
    fn write(&self, changes: &[Change<'_>], sync: bool) -> Result<()>;

    /// Visits a key and its value, if it exists.
    fn read(&self, key: &[u8], visit: Visitor<'_>) -> Result<()>;

    /// Reads a value and returns its length.
    fn get(&self, key: &[u8]) -> Result<Option<usize>> {
        let mut len = None;
        self.read(key, &mut |_, value| len = Some(value.len()))?;
        Ok(len)
    }

    /// Reads several values and returns how many exist. The default reads one after another.
    fn multi_get(&self, keys: &[Key]) -> Result<usize> {
        keys.iter().map(|key| Ok(usize::from(self.get(key)?.is_some()))).sum()
    }

    /// Visits up to `limit` pairs in key order, starting at `from`.
    fn scan(&self, from: &[u8], limit: usize, visit: Visitor<'_>) -> Result<()>;

    /// Returns the store's own account of its levels and its work, for a person to read.
    fn statistics(&self) -> Result<Option<String>> {
        Ok(None)
    }

    /// Closes the store.
    fn close(self: Box<Self>) -> Result<()> {
        Ok(())
    }
}

/// A named way to open an [`OrderedMap`].
#[derive(Clone, Copy, Debug)]
pub struct MapOpener {
    /// The name in the report.
    pub name: &'static str,
    /// Creates the store in an empty directory, with a cache of this many bytes.
    pub open: Open,
}

/// The function of a [`MapOpener`].
pub type Open = fn(&Path, usize) -> Result<Box<dyn OrderedMap>>;

/// The size of the workloads.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The number of pairs to load.
    pub pairs: u64,
    /// The duration of each read measurement.
    pub duration: Duration,
    /// A scenario may stop after this many of its workloads.
    pub workloads: usize,
}

/// A sequence of operations on a new store that yields one or more rows.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// The names of the rows, in the order in which they are measured.
    pub workloads: &'static [&'static str],
    /// The number of threads.
    pub threads: usize,
    /// The length of a value in bytes.
    pub value_len: usize,
    run: Script,
}

/// Runs a scenario on a store in a directory, and returns one result for each of its workloads.
type Script = fn(MapOpener, &Path, Settings) -> Result<Vec<Turn>>;

impl Scenario {
    const fn new(workloads: &'static [&'static str], run: Script) -> Self {
        Self { workloads, threads: 1, value_len: VALUE_LEN, run }
    }
}

/// Returns the unit of a workload that counts something, or `None` if it measures a rate.
pub fn unit(workload: &str) -> Option<&'static str> {
    match workload.rsplit('-').next()? {
        "space" => Some("MiB"),
        "bytes" => Some("KiB per read"),
        _ => None,
    }
}

/// The scenarios that run in interleaved rounds. [`reclaim_space`] runs separately.
pub const SCENARIOS: [Scenario; 6] = [
    Scenario::new(&["load", "put-after-load", "load-space"], load),
    Scenario::new(&["create-space"], create),
    Scenario::new(&["overwrite-scan"], overwrite_and_scan),
    Scenario::new(&["queue"], queue),
    Scenario {
        threads: ycsb::THREADS,
        value_len: ycsb::RECORD_LEN,
        ..Scenario::new(ycsb::WORKLOADS, ycsb::run)
    },
    Scenario {
        value_len: cold_reads::COLD_VALUE_LEN,
        ..Scenario::new(cold_reads::WORKLOADS, cold_reads::run)
    },
];

/// One store's part in a scenario. Each turn uses a new directory.
#[derive(Debug)]
pub struct ScenarioRun<'a> {
    /// The scenario to run.
    pub scenario: Scenario,
    /// The store to run it on.
    pub opener: MapOpener,
    /// The size of the workloads.
    pub settings: Settings,
    /// The directory in which stores are created.
    pub parent: &'a Path,
}

impl Contestant<Vec<Turn>> for ScenarioRun<'_> {
    fn name(&self) -> &'static str {
        self.opener.name
    }

    fn turn(&mut self) -> Result<Vec<Turn>> {
        let dir = store_dir(self.opener.name, self.parent)?;
        sync_file_system(self.parent)?;
        (self.scenario.run)(self.opener, dir.path(), self.settings)
    }
}

/// Loads the store, then measures synced writes and disk usage.
fn load(opener: MapOpener, dir: &Path, settings: Settings) -> Result<Vec<Turn>> {
    let pairs = settings.pairs;
    let map = (opener.open)(dir, CACHE_SIZE)?;
    let load = load_pairs(&*map, pairs, VALUE_LEN)?;
    let mut values = Load::new(2, VALUE_LEN);
    let put = measure(WRITES_AFTER_LOAD, Duration::MAX, |number| {
        map.write(&[(&random_key(pairs + number), Some(values.next_pair().1))], true)
    })?;
    let space = disk_usage(dir)?;
    map.close()?;
    Ok(vec![load, put, space])
}

/// Measures the disk usage of a closed store with one key.
fn create(opener: MapOpener, dir: &Path, _: Settings) -> Result<Vec<Turn>> {
    let map = (opener.open)(dir, CACHE_SIZE)?;
    map.write(&[(&random_key(0), Some(&[1; VALUE_LEN]))], true)?;
    map.close()?;
    Ok(vec![disk_usage(dir)?])
}

/// Overwrites a few keys many times, then measures scans over all of them.
fn overwrite_and_scan(opener: MapOpener, dir: &Path, settings: Settings) -> Result<Vec<Turn>> {
    let map = (opener.open)(dir, CACHE_SIZE)?;
    let keys: Vec<_> = (0..HOT_KEYS).map(ordered_key).collect();
    let mut values = Load::new(1, VALUE_LEN);
    for round in 1..=OVERWRITES {
        let value = values.next_pair().1;
        let changes: Vec<Change<'_>> = keys.iter().map(|key| (&key[..], Some(value))).collect();
        map.write(&changes, round == OVERWRITES)?;
    }
    let scan = measure(u64::MAX, settings.duration, |_| {
        check(count_pairs(&*map, &keys[0], usize::MAX)? == keys.len(), "a scan missed keys")
    })?;
    map.close()?;
    Ok(vec![scan])
}

/// Uses the store as a queue: appends an entry, reads the first one and deletes it, without syncs.
///
/// A store that scans its tombstones slows down with every repetition, so their number is fixed
/// (`QUEUE_ROUNDS`). A time limit stops the slowest stores early, which overstates their rate.
fn queue(opener: MapOpener, dir: &Path, settings: Settings) -> Result<Vec<Turn>> {
    let map = (opener.open)(dir, CACHE_SIZE)?;
    let mut values = Load::new(1, VALUE_LEN);
    let mut append =
        |number| map.write(&[(&ordered_key(number), Some(values.next_pair().1))], false);
    for number in 0..QUEUE_LEN {
        append(number)?;
    }
    let rounds = measure(QUEUE_ROUNDS, settings.duration * QUEUE_TIME_FACTOR, |number| {
        append(QUEUE_LEN + number)?;
        let head = ordered_key(number);
        let mut is_head = false;
        map.scan(&ordered_key(0), 1, &mut |key, _| is_head = key == head)?;
        check(is_head, "the first key is not the head of the queue")?;
        map.write(&[(&head, None)], false)
    })?;
    map.close()?;
    Ok(vec![rounds])
}

/// Writes small and large values to each store, deletes the large ones, waits, and measures the
/// disk usage. With two million `pairs` it writes 500,000 small and 2,000 large values.
///
/// All stores share one wait. The first, which is Strandline, is filled last, so it gets the least
/// time to reclaim space.
pub fn reclaim_space(openers: &[MapOpener], parent: &Path, settings: Settings) -> Vec<Score> {
    let fill = |opener: &MapOpener| -> Result<_> {
        let dir = store_dir(opener.name, parent)?;
        let map = (opener.open)(dir.path(), CACHE_SIZE)?;
        load_pairs(&*map, settings.pairs / 4, VALUE_LEN)?;
        let keys: Vec<_> = (0..settings.pairs / 1000).map(|n| random_key(u64::MAX - n)).collect();
        let mut values = Load::new(2, LARGE_VALUE_LEN);
        for key in &keys {
            map.write(&[(key, Some(values.next_pair().1))], true)?;
        }
        for key in &keys {
            map.write(&[(key, None)], true)?;
        }
        Ok((map, dir))
    };
    let filled: Vec<_> = openers.iter().rev().map(fill).collect();
    std::thread::sleep(RECLAIM_WAIT_MAX.min(settings.duration * RECLAIM_WAIT_FACTOR));
    let scores = openers.iter().zip(filled.into_iter().rev()).map(|(opener, filled)| {
        let turns = filled.and_then(|(map, dir)| {
            let space = disk_usage(dir.path())?;
            map.close()?;
            Ok(vec![space])
        });
        Score {
            name: opener.name,
            turns: turns.map_err(|error| format!("{}: {error:#}", opener.name)),
        }
    });
    scores.collect()
}

/// Writes pairs in random key order, in synced batches. The rate counts pairs, and the latency is
/// that of a batch.
pub(crate) fn load_pairs(map: &dyn OrderedMap, pairs: u64, value_len: usize) -> Result<Turn> {
    let batches = pairs.div_ceil(LOAD_BATCH).max(1);
    let mut random = Random::new(1);
    let mut turn = measure(batches, Duration::MAX, |batch| {
        let numbers = batch * LOAD_BATCH..pairs.min((batch + 1) * LOAD_BATCH);
        let keys: Vec<_> = numbers.map(random_key).collect();
        let bytes = random.bytes(keys.len() * value_len);
        let pairs = keys.iter().zip(bytes.chunks(value_len));
        let changes: Vec<Change<'_>> = pairs.map(|(key, value)| (&key[..], Some(value))).collect();
        map.write(&changes, true)
    })?;
    turn.ops_per_s *= f64_of(pairs) / f64_of(batches);
    Ok(turn)
}

/// Calls `operation` with 0, 1, 2, ... until it has run `count` times or `duration` has passed.
/// It runs at least once.
pub(crate) fn repeat(
    count: u64,
    duration: Duration,
    mut operation: impl FnMut(u64) -> Result<()> + Send,
) -> Result<Run> {
    let mut number = 0;
    let worker = || {
        number += 1;
        operation(number - 1).map(|()| Kind::Read)
    };
    measure::run(
        &Plan { operations_max: count, ..Plan::lasting(duration) },
        vec![worker],
        || Ok(()),
    )
}

/// Like [`repeat`], and returns the rate and the latencies.
pub(crate) fn measure(
    count: u64,
    duration: Duration,
    operation: impl FnMut(u64) -> Result<()> + Send,
) -> Result<Turn> {
    Ok(turn_of(&repeat(count, duration, operation)?))
}

/// Returns the rate and the latencies of a run.
pub(crate) fn turn_of(run: &Run) -> Turn {
    Tally::of(run, None).turn(VALUE_LEN, String::new())
}

fn count_pairs(map: &dyn OrderedMap, from: &[u8], limit: usize) -> Result<usize> {
    let mut count = 0;
    map.scan(from, limit, &mut |_, value| count += usize::from(value.len() == VALUE_LEN))?;
    Ok(count)
}

/// Returns a key whose position in the key order is unrelated to `number`.
pub(crate) fn random_key(number: u64) -> Key {
    let mut key = [0; KEY_LEN];
    key[..writes::KEY_LEN].copy_from_slice(&writes::key(number));
    key
}

/// Returns a key that sorts by `number`.
#[allow(clippy::big_endian_bytes, reason = "big-endian integers sort numerically")]
fn ordered_key(number: u64) -> Key {
    let mut key = [0; KEY_LEN];
    key[KEY_LEN - 8..].copy_from_slice(&number.to_be_bytes());
    key
}

/// Measures the space allocated to the files under `dir`, in MiB.
fn disk_usage(dir: &Path) -> Result<Turn> {
    Ok(counted(f64_of(allocated_bytes(dir)?) / f64::from(1 << 20)))
}

/// Returns the result of a workload that has a [`unit()`].
pub(crate) fn counted(amount: f64) -> Turn {
    Turn { counted: Some(amount), ..Turn::default() }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::path::PathBuf;
    use std::sync::{Arc, Mutex};

    use super::*;

    /// An in-memory map that can be made to ignore deletions.
    #[derive(Clone, Default)]
    struct Memory {
        pairs: Arc<Mutex<BTreeMap<Vec<u8>, Vec<u8>>>>,
        ignores_deletes: bool,
    }

    /// The map of each directory, because some scenarios reopen their store.
    static MAPS: Mutex<BTreeMap<PathBuf, Memory>> = Mutex::new(BTreeMap::new());

    impl OrderedMap for Memory {
        fn write(&self, changes: &[Change<'_>], _: bool) -> Result<()> {
            let mut pairs = self.pairs.lock().unwrap();
            for (key, value) in changes {
                match value {
                    Some(value) => pairs.insert(key.to_vec(), value.to_vec()),
                    None if self.ignores_deletes => None,
                    None => pairs.remove(*key),
                };
            }
            Ok(())
        }

        fn read(&self, key: &[u8], visit: Visitor<'_>) -> Result<()> {
            if let Some(value) = self.pairs.lock().unwrap().get(key) {
                visit(key, value);
            }
            Ok(())
        }

        fn scan(&self, from: &[u8], limit: usize, visit: Visitor<'_>) -> Result<()> {
            let pairs = self.pairs.lock().unwrap();
            for (key, value) in pairs.range(from.to_vec()..).take(limit) {
                visit(key, value);
            }
            Ok(())
        }
    }

    const SETTINGS: Settings =
        Settings { pairs: 10_001, duration: Duration::from_millis(1), workloads: usize::MAX };

    #[test]
    fn each_scenario_returns_one_result_per_workload() {
        let opener = MapOpener {
            name: "memory",
            open: |dir, _| {
                Ok(Box::new(MAPS.lock().unwrap().entry(dir.into()).or_default().clone()))
            },
        };

        for scenario in SCENARIOS {
            let dir = tempfile::tempdir().unwrap();
            let turns = (scenario.run)(opener, dir.path(), SETTINGS).unwrap();
            assert_eq!(turns.len(), scenario.workloads.len());
            for (turn, workload) in turns.iter().zip(scenario.workloads) {
                assert_eq!(turn.counted.is_some(), unit(workload).is_some(), "{workload}");
            }
        }
    }

    #[test]
    fn a_wrong_answer_fails_the_workload() {
        let opener = MapOpener {
            name: "broken",
            open: |_, _| Ok(Box::new(Memory { ignores_deletes: true, ..Memory::default() })),
        };
        let settings = Settings { duration: Duration::from_secs(60), ..SETTINGS };
        let error = queue(opener, Path::new("."), settings).unwrap_err();
        assert!(error.to_string().contains("head of the queue"), "{error}");
    }
}
