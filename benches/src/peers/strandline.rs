//! Ourselves: the log alone, and the store over it. Default settings, the sync method that the probe chooses.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use strandline_engine::{Db, DbOptions, KeyspaceId};
use strandline_wal::disk::{Disk, RealDisk, SyncMethod};
use strandline_wal::{Lsn, Options, Wal};

use crate::workload::{KEY_LEN, Opener, Store, Writer};
use crate::{Error, Result};

const NAME: &str = "strandline";
/// The log is trimmed each time it has grown by so many bytes, so that its segments are used again.
const TRIM_EVERY: usize = 16 << 20;
/// What is written before a log is compared: more than it has segments at first, in appends of this length.
const LAP_LEN: usize = 384 << 20;
const LAP_BLOCK_LEN: usize = 1 << 20;
/// How long its first spare segments are waited for; on a full disk they do not come.
const SPARES_WAIT: Duration = Duration::from_secs(30);

/// The log, on the sync method that the probe chooses.
pub const LOG: Opener = Opener { name: NAME, open: |dir| open_log(dir, None) };

/// The log, on each sync method that can be forced.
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
    let disk = RealDisk::open(dir, sync_method).map_err(Error::store(NAME, "open the disk"))?;
    let sync_method = disk.profile().sync_method;
    let (wal, _) = Wal::open(Arc::new(disk), dir, Options::default())
        .map_err(Error::store(NAME, "open the log"))?;
    let log = Log { wal, sync_method, trimmed: AtomicU64::new(0) };
    // What is compared is a log that runs, not one that begins: its segments have gone round, and it fills no more of them.
    log.await_spares();
    let block = vec![1; LAP_BLOCK_LEN];
    for _ in 0..LAP_LEN / LAP_BLOCK_LEN {
        (&log).write(&[0; KEY_LEN], &block)?;
    }
    log.await_spares();
    Ok(Box::new(log))
}

/// The store.
pub const ENGINE: Opener = Opener { name: NAME, open: open_engine };

fn open_engine(dir: &Path) -> Result<Box<dyn Store>> {
    // The store would probe for itself and not tell; so it is told what a probe has just chosen.
    let disk = RealDisk::open(dir, None).map_err(Error::store(NAME, "open the disk"))?;
    let sync_method = disk.profile().sync_method;
    drop(disk);
    let options = DbOptions { sync_method: Some(sync_method), ..DbOptions::default() };
    let db = Db::open(dir, options).map_err(Error::store(NAME, "open"))?;
    Ok(Box::new(Engine { db, sync_method }))
}

/// The system call behind a sync method.
fn system_call(sync_method: SyncMethod) -> &'static str {
    match sync_method {
        SyncMethod::IoUring => "io_uring write(RWF_DSYNC, O_DIRECT)",
        SyncMethod::Pwritev2 => "pwritev2(RWF_DSYNC, O_DIRECT)",
        SyncMethod::DirectFdatasync => "pwrite(O_DIRECT) + fdatasync",
        SyncMethod::BufferedFdatasync => "fdatasync",
        SyncMethod::PortableFsync => "fsync",
        SyncMethod::Simulated => "nothing (simulated)",
    }
}

/// The system call that makes a server's writes below `dir` durable, by a probe of our own: on a
/// disk where two sync methods are close, the server's own probe may have chosen the other.
///
/// # Errors
///
/// If the disk cannot be probed.
pub fn durable_by(dir: &Path) -> Result<String> {
    let disk = RealDisk::open(dir, None).map_err(Error::store(NAME, "open the disk"))?;
    Ok(system_call(disk.profile().sync_method).into())
}

struct Log {
    wal: Wal,
    sync_method: SyncMethod,
    /// Everything up to here has been trimmed.
    trimmed: AtomicU64,
}

impl Log {
    fn await_spares(&self) {
        let started = Instant::now();
        while self.wal.stats().preallocated_segments < Options::default().preallocated_segments
            && started.elapsed() < SPARES_WAIT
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

    fn writer(&self, _: usize) -> Result<Box<dyn Writer + '_>> {
        Ok(Box::new(self))
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        // An error would have shown in the writes.
        let _ = self.wal.close();
    }
}

impl Writer for &Log {
    fn write(&mut self, _: &[u8; KEY_LEN], value: &[u8]) -> Result<()> {
        let lsn = self.wal.append(value).map_err(Error::store(NAME, "append"))?;
        self.wal.wait(lsn).map_err(Error::store(NAME, "sync"))?;
        let records = u64::try_from(TRIM_EVERY / value.len().max(1)).unwrap_or(u64::MAX);
        if lsn.0.is_multiple_of(records.max(1))
            && self.trimmed.fetch_max(lsn.0, Ordering::Relaxed) < lsn.0
        {
            self.wal.trim(Lsn(lsn.0));
        }
        Ok(())
    }
}

struct Engine {
    db: Db,
    sync_method: SyncMethod,
}

impl Store for Engine {
    fn durable_by(&self) -> String {
        system_call(self.sync_method).into()
    }

    fn writer(&self, _: usize) -> Result<Box<dyn Writer + '_>> {
        Ok(Box::new(&self.db))
    }
}

impl Writer for &Db {
    fn write(&mut self, key: &[u8; KEY_LEN], value: &[u8]) -> Result<()> {
        self.put(KeyspaceId::DEFAULT, key, value).map_err(Error::store(NAME, "put"))?;
        Ok(())
    }
}
