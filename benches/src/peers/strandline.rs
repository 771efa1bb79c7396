//! Adapters through which `compare` runs its workloads on Strandline's WAL and embedded store. The
//! settings are the defaults, except where a comment gives a reason.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use ::strandline::{Db, Durability, MemoryBudget};
use anyhow::Result;
use strandline_disk::{Disk, RealDisk, SyncMethod};
use strandline_wal::{Options, Wal};

use crate::workloads::embedded::{Change, Key, MapOpener, OrderedMap, Visitor};
use crate::workloads::writes::{Opener, Store, Writer};

const NAME: &str = "strandline";
/// A build with zstd has its own name, so that the results of both builds can appear side by side.
const MAP_NAME: &str = if cfg!(feature = "zstd") { "strandline-zstd" } else { NAME };
/// The WAL is trimmed after this many bytes, so that its segments are recycled.
const TRIM_EVERY: usize = 16 << 20;
/// The amount written before measuring. It exceeds the WAL's initial segments.
const WARM_UP_LEN: usize = 384 << 20;
const WARM_UP_RECORD_LEN: usize = 1 << 20;
/// The longest wait for preallocation to finish. On a full disk it never does.
const PREALLOCATION_WAIT: Duration = Duration::from_secs(2);

/// The WAL with its automatically chosen sync method.
pub const LOG: Opener = Opener { name: NAME, open: |dir| open_log(dir, None) };

/// The WAL with each fixed sync method.
pub const LOG_BY_SYNC_METHOD: [Opener; 4] = [
    Opener { name: "io_uring", open: |dir| open_log(dir, Some(SyncMethod::IoUring)) },
    Opener { name: "pwritev2", open: |dir| open_log(dir, Some(SyncMethod::Pwritev2)) },
    Opener {
        name: "direct-fdatasync",
        open: |dir| open_log(dir, Some(SyncMethod::DirectFdatasync)),
    },
    Opener {
        name: "buffered-fdatasync",
        open: |dir| open_log(dir, Some(SyncMethod::BufferedFdatasync)),
    },
];

fn open_log(dir: &Path, sync_method: Option<SyncMethod>) -> Result<Box<dyn Store>> {
    let disk = RealDisk::open(dir, sync_method)?;
    let sync_method = disk.profile().sync_method;
    // Keep the segments at the size that a busy WAL reaches. Otherwise they would shrink while the
    // other stores have their turn.
    let options =
        Options { segment_size: 64 << 20, segment_size_min: 64 << 20, ..Options::default() };
    let (wal, _) = Wal::open(Arc::new(disk), dir, options)?;
    let log = Log { wal, sync_method, trimmed: AtomicU64::new(0) };
    // Measure the steady state, in which segments are recycled instead of preallocated.
    let block = vec![1; WARM_UP_RECORD_LEN];
    for _ in 0..WARM_UP_LEN / WARM_UP_RECORD_LEN {
        log.append(&block)?;
    }
    log.await_preallocation();
    Ok(Box::new(log))
}

/// The embedded store, for concurrent durable puts.
pub const ENGINE: Opener = Opener { name: NAME, open: open_engine };

fn open_engine(dir: &Path) -> Result<Box<dyn Store>> {
    let durable_by = durable_by(dir)?;
    let db = Db::open(dir)?;
    Ok(Box::new(Engine { db, durable_by }))
}

/// Returns the system call that a sync method uses.
pub(super) fn system_call(sync_method: SyncMethod) -> &'static str {
    match sync_method {
        SyncMethod::IoUring => "io_uring write(RWF_DSYNC, O_DIRECT)",
        SyncMethod::Pwritev2 => "pwritev2(RWF_DSYNC, O_DIRECT)",
        SyncMethod::DirectFdatasync => "pwrite(O_DIRECT) + fdatasync",
        SyncMethod::BufferedFdatasync => "fdatasync",
        SyncMethod::PortableFsync => "fsync",
        SyncMethod::Simulated => "nothing (simulated)",
    }
}

/// Probes `dir` and returns the system call that a store is likely to use there. If two sync
/// methods are about equally fast, the store may choose the other one.
///
/// # Errors
///
/// Fails if the disk cannot be probed.
pub fn durable_by(dir: &Path) -> Result<String> {
    let disk = RealDisk::open(dir, None)?;
    Ok(system_call(disk.profile().sync_method).into())
}

struct Log {
    wal: Wal,
    sync_method: SyncMethod,
    /// The highest LSN trimmed.
    trimmed: AtomicU64,
}

impl Log {
    fn append(&self, value: &[u8]) -> Result<()> {
        let lsn = self.wal.append(value)?;
        self.wal.wait(lsn)?;

        // Trim once per `TRIM_EVERY` bytes, unless another thread has already trimmed further.
        let records = (TRIM_EVERY / value.len().max(1)).max(1) as u64;
        if lsn.0.is_multiple_of(records) && self.trimmed.fetch_max(lsn.0, Ordering::Relaxed) < lsn.0
        {
            self.wal.trim(lsn);
        }
        Ok(())
    }

    fn await_preallocation(&self) {
        let started = Instant::now();
        while self.wal.stats().preallocated_segments < Options::default().preallocated_segments
            && started.elapsed() < PREALLOCATION_WAIT
        {
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

impl Store for Log {
    fn durable_by(&self) -> String {
        system_call(self.sync_method).into()
    }

    fn syncs(&self) -> Option<u64> {
        Some(self.wal.stats().syncs)
    }

    fn writer(&self, _: usize) -> Result<Writer<'_>> {
        Ok(Box::new(|_, value| self.append(value)))
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        // A failing disk has already been reported by the writes.
        let _ = self.wal.close();
    }
}

struct Engine {
    db: Db,
    durable_by: String,
}

impl Store for Engine {
    fn durable_by(&self) -> String {
        self.durable_by.clone()
    }

    fn writer(&self, _: usize) -> Result<Writer<'_>> {
        Ok(Box::new(|key, value| Ok(self.db.put(key, value)?)))
    }
}

/// The embedded store as an ordered map.
pub const MAP: MapOpener = MapOpener { name: MAP_NAME, open: open_map };

struct Map(Db);

fn open_map(dir: &Path, cache_size: usize) -> Result<Box<dyn OrderedMap>> {
    // Half of the budget is for memtables, which the other stores do not count as cache either.
    let options = Db::options().memory_budget(MemoryBudget::new(2 * cache_size));
    Ok(Box::new(Map(options.open(dir)?)))
}

impl OrderedMap for Map {
    fn write(&self, changes: &[Change<'_>], sync: bool) -> Result<()> {
        let mut batch = self.0.batch();
        for &(key, value) in changes {
            match value {
                Some(value) => batch.put(&self.0, key, value)?,
                None => batch.delete(&self.0, key)?,
            }
        }
        batch.set_durability(if sync { Durability::Disk } else { Durability::Memory });
        batch.commit()?;
        Ok(())
    }

    fn read(&self, key: &[u8], visit: Visitor<'_>) -> Result<()> {
        if let Some(value) = self.0.get(key)? {
            visit(key, &value);
        }
        Ok(())
    }

    fn multi_get(&self, keys: &[Key]) -> Result<usize> {
        Ok(self.0.multi_get(keys)?.iter().flatten().count())
    }

    fn scan(&self, from: &[u8], limit: usize, visit: Visitor<'_>) -> Result<()> {
        for pair in self.0.range(from..).take(limit) {
            let (key, value) = pair?;
            visit(&key, &value);
        }
        Ok(())
    }

    fn statistics(&self) -> Result<Option<String>> {
        Ok(Some(format!("{:?}", self.0.statistics()?)))
    }

    fn close(self: Box<Self>) -> Result<()> {
        Ok(self.0.close()?)
    }
}
