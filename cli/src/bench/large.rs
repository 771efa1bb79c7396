//! `strandline bench large`: writes a data set several times larger than the store's memory while
//! compaction runs, reads all of it back, reopens the store and scans it.
//!
//! Memtables get three eighths of the memory, the block cache two and pending log writes one. The
//! rest is left for compaction.
//! Anonymous memory is reported separately, because the kernel can reclaim those pages.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};
use strandline_engine::{Db, DbOptions, KeyspaceId, Options, Range, Read, Stats, Worked};
use strandline_wal::disk::SyncMethod;

use super::data_set::{DataSet, Found};
use super::facts::Facts;
use super::{CommonArgs, THREADS_MAX, VALUE_BYTES_MAX, to_usize};
use crate::error::Result;
use crate::harness::interrupt;
use tempfile::TempDir;

/// One key in this many is written twice.
const REWRITTEN_EVERY: u64 = 4;
/// How often to sample memory use.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Flags of `bench large`.
#[derive(Clone, Debug, Args)]
pub(crate) struct LargeArgs {
    /// The store's memory for memtables, caches and buffers, in MiB.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(4..=1 << 20))]
    pub(crate) memory_mib: u64,
    /// The size of all keys and values in MiB. The default is four times the memory.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=1 << 24))]
    pub(crate) data_mib: Option<u64>,
    /// The size of a value in bytes.
    #[arg(long, default_value_t = 1024,
          value_parser = clap::value_parser!(u64).range(1..=VALUE_BYTES_MAX))]
    pub(crate) value_bytes: u64,
    /// The number of writer and reader threads.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=THREADS_MAX))]
    pub(crate) threads: u64,
    /// The disk and the output.
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

/// Returns options that keep a store within `memory` bytes.
fn options(memory: u64, sync_method: Option<SyncMethod>) -> DbOptions {
    let eighth = to_usize(memory / 8);
    DbOptions {
        wal: strandline_wal::Options {
            // Small segments are recycled sooner, which keeps the log small relative to the data.
            segment_size: (memory / 4).next_multiple_of(4096).clamp(1 << 20, 64 << 20),
            group_size_max: eighth.clamp(4096, 1 << 20),
            pending_size_max: eighth,
            ..strandline_wal::Options::default()
        },
        engine: Options {
            memtable_size: eighth,
            sealed_max: 2,
            block_cache_size: 2 * eighth,
            table_size: memory / 8,
            level_1_size: memory / 2,
            ..Options::default()
        },
        sync_method,
        ..DbOptions::default()
    }
}

/// Runs the benchmark. Fails if the store cannot be opened, written or read.
pub(crate) fn run(args: &LargeArgs) -> Result<Facts> {
    let memory = args.memory_mib << 20;
    let data = args.data_mib.map_or(4 * memory, |mib| mib << 20);
    let temp = args.common.temp_dir(data)?;
    let set = DataSet::of_bytes(data, args.value_bytes);
    let (peak, ended) = (AtomicU64::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| watch(&peak, &ended));
        let outcome = measure(args, &set, &temp, memory);
        ended.store(true, Ordering::Relaxed);
        outcome
    })
    .map(|(mut pairs, good)| {
        pairs.push(("peak_anonymous_bytes", known(peak.into_inner())));
        pairs.push(("peak_resident_bytes", known(status("VmHWM:"))));
        Facts { pairs, good }
    })
}

type Pairs = Vec<(&'static str, Value)>;

fn measure(args: &LargeArgs, set: &DataSet, temp: &TempDir, memory: u64) -> Result<(Pairs, bool)> {
    let threads = to_usize(args.threads);
    let options = options(memory, args.common.sync_method);
    let db = Db::open(temp.path(), options.clone())?;
    let started = Instant::now();
    set.write(&db, 0..set.count, 1, threads)?;
    set.write(&db, (0..set.count).step_by(to_usize(REWRITTEN_EVERY)), 2, threads)?;
    db.flush()?;
    let written = started.elapsed();
    let (before, log) = db.stats();
    db.close()?;
    drop(db);
    let started = Instant::now();
    let db = settled(temp.path(), &options)?;
    let settled = started.elapsed();
    let mut stats = db.stats().0;
    stats.flushes += before.flushes;
    stats.flushed_bytes += before.flushed_bytes;
    stats.compactions += before.compactions;
    stats.compaction_written_bytes += before.compaction_written_bytes;
    stats.moves += before.moves;
    let payload = set.bytes() + set.count.div_ceil(REWRITTEN_EVERY) * set.bytes() / set.count;
    let to_device = log.device_bytes + stats.flushed_bytes + stats.compaction_written_bytes;

    let started = Instant::now();
    let got = set.read(&db, threads, &version_of)?;
    let read = started.elapsed();
    db.close()?;
    drop(db);
    let started = Instant::now();
    let db = Db::open(temp.path(), options)?;
    let opened = started.elapsed();
    let scanned = scan(&db, set)?;
    db.close()?;

    let all_right = Found { right: set.count, ..Found::default() };
    let stored = stats.stored_bytes();
    let pairs = vec![
        ("bench", "large".into()),
        ("memory_bytes", memory.into()),
        ("data_bytes", set.bytes().into()),
        ("keys", set.count.into()),
        ("value_bytes", set.value_len.into()),
        ("payload_bytes", payload.into()),
        ("log_bytes", log.device_bytes.into()),
        ("flushed_bytes", stats.flushed_bytes.into()),
        ("compacted_bytes", stats.compaction_written_bytes.into()),
        ("write_amplification", ratio(to_device, payload)),
        ("stored_bytes", stored.into()),
        ("space_amplification", ratio(stored, set.bytes())),
        ("flushes", stats.flushes.into()),
        ("compactions", stats.compactions.into()),
        ("moves", stats.moves.into()),
        ("levels", levels(&stats)),
        ("value_file_bytes", stats.values.bytes.into()),
        ("write_ms", millis(written)),
        ("settle_ms", millis(settled)),
        ("read_ms", millis(read)),
        ("open_ms", millis(opened)),
        ("read_right", got.right.into()),
        ("read_missing", got.missing.into()),
        ("read_wrong", got.wrong.into()),
        ("scanned_right", scanned.right.into()),
        ("scanned_missing", scanned.missing.into()),
        ("scanned_wrong", scanned.wrong.into()),
    ];
    Ok((pairs, got == all_right && scanned == all_right))
}

/// Returns the final version of a key.
fn version_of(number: u64) -> u64 {
    if number.is_multiple_of(REWRITTEN_EVERY) { 2 } else { 1 }
}

/// Opens the store without background threads and compacts until no work is left, so that the full
/// cost of compaction is counted.
pub(super) fn settled(dir: &Path, options: &DbOptions) -> Result<Db> {
    let db = Db::open(dir, DbOptions { background: false, ..options.clone() })?;
    while db.work()? == Worked::Done {
        interrupt::check()?;
    }
    Ok(db)
}

/// Scans all pairs in order. An unexpected key counts as wrong.
fn scan(db: &Db, set: &DataSet) -> Result<Found> {
    let mut found = Found::default();
    let view = db.view();
    for pair in view.range(KeyspaceId::DEFAULT, Range::all()) {
        interrupt::check()?;
        let (key, value) = pair?;
        match set.number(&key) {
            Some(number) => {
                found.take(Some(&value), &set.value(number, version_of(number)));
            }
            None => found.wrong += 1,
        }
    }
    found.missing = set.count.saturating_sub(found.right + found.wrong);
    Ok(found)
}

fn levels(stats: &Stats) -> Value {
    let rows = stats.levels.iter().enumerate().filter(|(_, level)| level.tables > 0);
    rows.map(|(at, level)| json!({ "level": at, "tables": level.tables, "bytes": level.bytes }))
        .collect()
}

/// Records the peak of anonymous memory until `ended` is set.
fn watch(peak: &AtomicU64, ended: &AtomicBool) {
    while !ended.load(Ordering::Relaxed) {
        peak.fetch_max(status("RssAnon:"), Ordering::Relaxed);
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns a field of `/proc/self/status` in bytes, or 0 if it is unavailable.
fn status(name: &str) -> u64 {
    let text = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    let kib = line.and_then(|rest| rest.trim().trim_end_matches("kB").trim().parse::<u64>().ok());
    kib.unwrap_or(0) * 1024
}

fn known(bytes: u64) -> Value {
    if bytes == 0 { Value::Null } else { bytes.into() }
}

pub(super) fn millis(time: Duration) -> Value {
    let micros = u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
    (f64::from(micros) / 1000.0).into()
}

/// Returns a ratio with two decimals.
fn ratio(numerator: u64, denominator: u64) -> Value {
    let hundredths = numerator.saturating_mul(100) / denominator.max(1);
    (f64::from(u32::try_from(hundredths).unwrap_or(u32::MAX)) / 100.0).into()
}
