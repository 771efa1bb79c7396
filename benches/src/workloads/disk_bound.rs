//! Workloads in which the disk matters more than the processor: reads of data that is not in
//! memory, and overwrites that last long enough for compaction to reach its steady state.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::check;
use super::embedded::{
    CACHE_SIZE, Change, KEY_LEN, MapOpener, Settings, VALUE_LEN, allocated_bytes, counted,
    load_pairs, measure, random_key,
};
use super::writes::record;
use crate::measure::rounds::Turn;
use crate::measure::tally::{Tally, f64_of};
use crate::random::Random;

pub(super) const COLD_WORKLOADS: &[&str] = &["cold-read", "cold-read-bytes", "cold-multi-get"];
pub(super) const COLD_VALUE_LEN: usize = 800;

pub(super) const OVERWRITE_WORKLOADS: &[&str] = &[
    "overwrite",
    "overwrite-p999",
    "overwrite-write-amplification",
    "overwrite-space-amplification",
];

/// The data of the cold reads is this many times as large as the cache.
const DATA_PER_CACHE: u64 = 10;
/// At most one in this many keys is read, so that hardly any read finds its block in memory.
const COLD_KEYS_DIVISOR: u64 = 100;
const MULTI_GET_KEYS: u64 = 32;

/// A store has finished compacting when it has written nothing for the duration of a turn. It gets
/// this many chances.
const SETTLE_CHECKS_MAX: u32 = 120;

/// The length of the overwrites, as a multiple of [`Settings::duration`].
const OVERWRITE_TIME_FACTOR: u32 = 600;
const OVERWRITE_TIME_MAX: Duration = Duration::from_secs(600);
/// All stores get the same rate, 50,000 pairs per second, because space and latency depend on it.
const OVERWRITE_INTERVAL: Duration = Duration::from_millis(2);
const OVERWRITE_BATCH: usize = 100;
/// The disk space is sampled after this many batches.
const SPACE_SAMPLE_EVERY: u32 = 250;

/// Loads ten times as much as fits in the cache, and reads random keys with an empty page cache.
pub(super) fn cold_reads(opener: MapOpener, dir: &Path, settings: Settings) -> Result<Vec<Turn>> {
    let Settings { pairs, duration } = settings;
    let cache_size = usize::try_from(pairs / DATA_PER_CACHE)? * (KEY_LEN + COLD_VALUE_LEN);
    let map = (opener.open)(dir, cache_size)?;
    load_pairs(&*map, pairs, COLD_VALUE_LEN)?;

    // Reopening makes RocksDB write its large memtable to a table.
    map.close()?;
    let map = (opener.open)(dir, cache_size)?;
    settle(duration)?;

    let mut random = Random::new(4);
    let reads = pairs / COLD_KEYS_DIVISOR;
    evict(dir)?;
    let before = io_counter("thread-self", "read_bytes")?;
    let mut count = 0;
    let single = measure(reads, duration, |_| {
        count += 1;
        let found = map.get(&random_key(random.below(pairs)))?;
        check(found == Some(COLD_VALUE_LEN), "a loaded key is missing")
    })?;
    let fetched = io_counter("thread-self", "read_bytes")? - before;

    evict(dir)?;
    let mut together = measure(reads.div_ceil(MULTI_GET_KEYS), duration, |_| {
        let keys: Vec<_> = (0..MULTI_GET_KEYS).map(|_| random_key(random.below(pairs))).collect();
        check(map.multi_get(&keys)? == keys.len(), "a loaded key is missing")
    })?;
    together.ops_per_s *= f64_of(MULTI_GET_KEYS);

    map.close()?;
    Ok(vec![single, counted(f64_of(fetched) / f64_of(count) / 1024.0), together])
}

/// Overwrites random keys in synced batches at a fixed rate, for ten minutes by default.
pub(super) fn overwrites(opener: MapOpener, dir: &Path, settings: Settings) -> Result<Vec<Turn>> {
    let map = (opener.open)(dir, CACHE_SIZE)?;
    load_pairs(&*map, settings.pairs, VALUE_LEN)?;
    settle(settings.duration)?;

    let duration = OVERWRITE_TIME_MAX.min(settings.duration * OVERWRITE_TIME_FACTOR);
    let mut random = Random::new(5);
    let mut tally = Tally { device: None, syncs: None, ..Tally::default() };
    let mut space_max = 0;
    let written_before = io_counter("self", "write_bytes")?;
    let start = Instant::now();
    for batch in (0..).take_while(|_| start.elapsed() < duration) {
        let keys: Vec<_> =
            (0..OVERWRITE_BATCH).map(|_| random_key(random.below(settings.pairs))).collect();
        let values = random.bytes(OVERWRITE_BATCH * VALUE_LEN);
        let pairs = keys.iter().zip(values.chunks(VALUE_LEN));
        let changes: Vec<Change<'_>> = pairs.map(|(key, value)| (&key[..], Some(value))).collect();

        // Latency counts from the intended start, so that a stall is charged to every batch that
        // it delays.
        let due = start + OVERWRITE_INTERVAL * batch;
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        map.write(&changes, true)?;
        record(&mut tally.latencies, due.elapsed());

        if batch % SPACE_SAMPLE_EVERY == 0 {
            space_max = space_max.max(allocated_bytes(dir)?);
        }
    }
    tally.elapsed = start.elapsed();
    let written = io_counter("self", "write_bytes")? - written_before;
    map.close()?;

    let pair_len = f64_of(u64::try_from(KEY_LEN + VALUE_LEN)?);
    let batch_len = f64_of(u64::try_from(OVERWRITE_BATCH)?);
    let mut rate = tally.turn(VALUE_LEN, String::new());
    rate.ops_per_s *= batch_len;
    Ok(vec![
        rate,
        counted(f64_of(tally.latencies.value_at_quantile(0.999)) / 1e6),
        counted(f64_of(written) / (f64_of(tally.latencies.len()) * batch_len * pair_len)),
        counted(f64_of(space_max) / (f64_of(settings.pairs) * pair_len)),
    ])
}

/// Waits until the process has written nothing for `quiet`.
fn settle(quiet: Duration) -> Result<()> {
    for _ in 0..SETTLE_CHECKS_MAX {
        let before = io_counter("self", "write_bytes")?;
        std::thread::sleep(quiet);
        if io_counter("self", "write_bytes")? == before {
            break;
        }
    }
    Ok(())
}

/// Removes the files under `dir` from the page cache.
fn evict(dir: &Path) -> Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            evict(&path)?;
        } else if let Ok(file) = std::fs::File::open(&path) {
            // Only clean pages can be dropped.
            file.sync_all()?;
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
        }
    }
    Ok(())
}

/// Reads a counter of the bytes that the process (`self`) or the thread (`thread-self`) has caused
/// the disk to transfer.
fn io_counter(of: &str, name: &str) -> Result<u64> {
    let counters = std::fs::read_to_string(format!("/proc/{of}/io"))?;
    let value = counters.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    Ok(value.context("the kernel does not count I/O")?.parse()?)
}
