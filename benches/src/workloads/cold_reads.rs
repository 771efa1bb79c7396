//! Reads of data that is neither in the store's cache nor in the page cache.
//!
//! `compare engine` runs this scenario on each store. Its three results, in the order of
//! `WORKLOADS`, are the rate of single reads, the KiB that the disk fetches for each, and the rate
//! of keys in multi-gets.

use std::path::Path;

use anyhow::Result;
use durability_bench::measure::Kind;

use super::check;
use super::embedded::{
    KEY_LEN, MapOpener, Settings, counted, load_pairs, measure, random_key, repeat, turn_of,
};
use crate::measure::rounds::Turn;
use crate::measure::tally::f64_of;
use crate::measure::usage::await_idle;
use crate::random::Random;

pub(crate) const WORKLOADS: &[&str] = &["cold-read", "cold-read-bytes", "cold-multi-get"];
pub(crate) const COLD_VALUE_LEN: usize = 800;

/// The data of the cold reads is this many times as large as the cache.
const DATA_PER_CACHE: u64 = 10;
/// At most one in this many keys is read, so that hardly any read finds its block in memory.
const COLD_KEYS_DIVISOR: u64 = 100;
const MULTI_GET_KEYS: u64 = 32;

/// The longest wait for the compactions after the load, as a multiple of [`Settings::duration`].
const COMPACTION_TIME_FACTOR: u32 = 120;

/// Loads ten times as much as fits in the cache, and reads random keys with an empty page cache.
pub(crate) fn run(opener: MapOpener, dir: &Path, settings: Settings) -> Result<Vec<Turn>> {
    let Settings { pairs, duration, .. } = settings;
    let cache_size = usize::try_from(pairs / DATA_PER_CACHE)? * (KEY_LEN + COLD_VALUE_LEN);
    let map = (opener.open)(dir, cache_size)?;
    load_pairs(&*map, pairs, COLD_VALUE_LEN)?;

    // Reopening makes RocksDB write its large memtable to a table.
    map.close()?;
    let map = (opener.open)(dir, cache_size)?;
    await_idle(duration, duration * COMPACTION_TIME_FACTOR)?;

    let mut random = Random::new(4);
    let reads = pairs / COLD_KEYS_DIVISOR;
    evict(dir)?;
    let single = repeat(reads, duration, |_| {
        let found = map.get(&random_key(random.below(pairs)))?;
        check(found == Some(COLD_VALUE_LEN), "a loaded key is missing")
    })?;
    let fetched = f64_of(single.fetched_bytes()) / f64_of(single.count(Kind::Read));

    evict(dir)?;
    let mut together = measure(reads.div_ceil(MULTI_GET_KEYS), duration, |_| {
        let keys: Vec<_> = (0..MULTI_GET_KEYS).map(|_| random_key(random.below(pairs))).collect();
        check(map.multi_get(&keys)? == keys.len(), "a loaded key is missing")
    })?;
    together.ops_per_s *= f64_of(MULTI_GET_KEYS);

    map.close()?;
    Ok(vec![turn_of(&single), counted(fetched / 1024.0), together])
}

/// Removes the files under `dir` from the page cache.
pub(crate) fn evict(dir: &Path) -> Result<()> {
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
