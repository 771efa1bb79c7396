//! Writing. Every write goes through the [`writer`], which validates transactions against the
//! [`history`] of recent writes and appends to the WAL. The [`threads`] serve async writes and the
//! periodic sync.

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use strandline_engine as engine;
use strandline_wal::disk::Disk;

use crate::{Durability, Options, Position, Result};
use threads::{AsyncQueue, PeriodicSync};
use writer::{Write, Writer};

pub(crate) mod batch;
mod history;
mod threads;
pub(crate) mod transaction;
mod writer;

/// The state that all handles of a store share. Dropping it stops the threads and closes the store.
pub(crate) struct Store {
    /// Started by the first async write.
    async_queue: OnceLock<AsyncQueue>,
    /// Started by the first write at level `Memory`.
    periodic_sync: OnceLock<PeriodicSync>,
    writer: Arc<Writer>,
    durability: Durability,
    sync_interval: Duration,
    disk: Arc<dyn Disk>,
    #[cfg(feature = "backup")]
    dir: std::path::PathBuf,
    /// A store under a crash test starts no threads, so that its I/O happens in the same order in
    /// every run.
    has_threads: bool,
}

impl Store {
    pub(crate) fn open(disk: Arc<dyn Disk>, path: &Path, options: &Options) -> Result<Self> {
        let has_threads = options.engine.background;
        engine::Db::refuse_incomplete_restore(&*disk, path)?;
        let engine = engine::Db::open_on_disk(Arc::clone(&disk), path, options.engine.clone())?;
        if !engine.machine_state().is_empty() {
            // The next flush would discard that state, and the keys have the server's encoding.
            let expected = "an embedded store".into();
            let found = "the directory of a server or a replicated store".into();
            return Err(
                strandline_wal::Error::Foreign { path: path.into(), expected, found }.into()
            );
        }
        Ok(Self {
            async_queue: OnceLock::new(),
            periodic_sync: OnceLock::new(),
            writer: Arc::new(Writer::new(engine, has_threads)),
            durability: options.durability,
            sync_interval: options.sync_interval,
            disk,
            #[cfg(feature = "backup")]
            dir: path.into(),
            has_threads,
        })
    }

    pub(crate) fn engine(&self) -> &engine::Db {
        self.writer.engine()
    }

    pub(crate) fn writer(&self) -> &Writer {
        &self.writer
    }

    pub(crate) fn durability(&self) -> Durability {
        self.durability
    }

    pub(crate) fn simulated_disk(&self) -> Option<&Arc<dyn Disk>> {
        (!self.has_threads).then_some(&self.disk)
    }

    #[cfg(feature = "backup")]
    pub(crate) fn location(&self) -> (&dyn Disk, &Path) {
        (&*self.disk, &self.dir)
    }

    /// Returns the writer, after starting the periodic sync if a write at `durability` needs it.
    pub(crate) fn prepare(&self, durability: Durability) -> Result<&Writer> {
        if durability == Durability::Memory && self.has_threads {
            get_or_start(&self.periodic_sync, || {
                PeriodicSync::start(self.engine().clone(), self.sync_interval)
            })?;
        }
        Ok(&self.writer)
    }

    fn commit(&self, write: &Write) -> Result<Position> {
        let writer = self.prepare(write.durability)?;
        writer.finish(writer.append(write)?)
    }

    async fn commit_async(&self, write: Write) -> Result<Position> {
        if !self.has_threads {
            return self.commit(&write);
        }
        self.prepare(write.durability)?;
        let start = || AsyncQueue::start(Arc::clone(&self.writer));
        get_or_start(&self.async_queue, start)?.commit(write).await
    }
}

/// Returns the thread in `slot`, starting it if necessary. The loser of a race stops its own.
fn get_or_start<T>(slot: &OnceLock<T>, start: impl FnOnce() -> Result<T>) -> Result<&T> {
    match slot.get() {
        Some(running) => Ok(running),
        None => start().map(|started| slot.get_or_init(|| started)),
    }
}
