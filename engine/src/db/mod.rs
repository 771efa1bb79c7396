//! The embedded face: a store in a directory.

use std::sync::{Arc, Mutex, PoisonError};

use strandline_wal::disk::SyncMethod;
use strandline_wal::{Lsn, Recovery, Wal};

use crate::db::background::{Background, Threads};
use crate::db::commit::Committer;
use crate::tree::engine::Engine;
use crate::tree::view::View;
use crate::types::keyspace_entry;
use crate::{Batch, Entry, Error, Index, KeyspaceId, Options, Result, Value, VerifyReport, Worked};

mod background;
pub(crate) mod changes;
mod commit;
mod driver;
mod open;
mod replicated;

pub use self::open::{group_dir, log_dir, state_dir};

/// When a write is acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Durability {
    /// When it is in memory: a crash of the process or the machine may lose it, and all that was written at this level since
    /// something was last written at level `Disk`: no clock has it written. Asked for by name. It is applied in the order of the
    /// log, so what is before it at level `Disk` is waited for.
    Memory,
    /// When it is on this machine's disk: it survives a power cut.
    #[default]
    Disk,
}

/// When an entry is committed, so that it is applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Commit {
    /// When it is durable in this store's log.
    #[default]
    WhenDurable,
    /// When it is durable and [`Db::commit`] says so: for a replica, which waits for a quorum. The
    /// replica alone appends to the log, through [`Db::log`], and trims it.
    External,
    /// As [`External`](Commit::External), and what entries write is dropped: for a replica that keeps a
    /// log and no state. The machine sees every entry, and its own state is kept.
    WithoutState,
}

/// Settings of a store.
#[derive(Clone, Debug)]
pub struct DbOptions {
    /// Settings of the log.
    pub wal: strandline_wal::Options,
    /// Settings of the tables.
    pub engine: Options,
    /// How durable writes are made; probed by default.
    pub sync_method: Option<SyncMethod>,
    /// When entries are committed.
    pub commit: Commit,
    /// Whether a store that is corrupt is opened all the same: nothing of a corrupt state is read, and it waits to be
    /// replaced by a checkpoint; the log waits to be [repaired](strandline_wal::Wal::repair). For a replica that has
    /// peers. Default false.
    pub allow_corrupt_tail: bool,
    /// Whether the store runs threads of its own. Without them the caller steps it with
    /// [`Db::work`]. Default true.
    pub background: bool,
}

impl Default for DbOptions {
    fn default() -> Self {
        Self {
            wal: strandline_wal::Options::default(),
            engine: Options::default(),
            sync_method: None,
            commit: Commit::default(),
            allow_corrupt_tail: false,
            background: true,
        }
    }
}

/// A store: an ordered map from keys to values, in one directory. A cheap handle that can be cloned
/// and sent; the store closes when the last one is dropped.
///
/// ```
/// use strandline_engine::{Db, DbOptions, Durability, KeyspaceId, Batch};
///
/// let dir = std::env::temp_dir().join(format!("strandline-db-doc-{}", std::process::id()));
/// let db = Db::open(&dir, DbOptions::default())?;
/// db.put(KeyspaceId::DEFAULT, b"tide", b"high")?; // returns when it is on disk
/// let mut batch = Batch::new();
/// batch.put(KeyspaceId::DEFAULT, b"moon", b"full")?;
/// batch.delete(KeyspaceId::DEFAULT, b"tide")?;
/// db.write(&batch, Durability::Disk)?;
/// assert!(db.get(KeyspaceId::DEFAULT, b"tide")?.is_none());
/// db.close()?;
/// # std::fs::remove_dir_all(&dir)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Db {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) wal: Wal,
    pub(crate) engine: Arc<Engine>,
    pub(crate) committer: Arc<Committer>,
    pub(crate) background: Arc<Background>,
    /// Joined when the store is dropped or closed, before the directory is free.
    threads: Mutex<Option<Threads>>,
    recovery: Recovery,
    commit: Commit,
    /// Whether the machine executes any; see [`StateMachine::has_commands`](crate::StateMachine::has_commands).
    has_commands: bool,
}

impl Inner {
    /// See [`Db::close`].
    fn close(&self) -> Result<()> {
        // First of all: a disk that hangs under the tables would be waited for. Closing says what fails.
        let _ = self.wal.sync();
        self.threads.lock().unwrap_or_else(PoisonError::into_inner).take();
        self.engine.close();
        // The lock of the directory goes with the log.
        Ok(self.wal.close()?)
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        // Whoever wanted to know of errors called `close`.
        let _ = self.close();
    }
}

impl Db {
    /// What opening the log found.
    pub fn recovery(&self) -> &Recovery {
        &self.inner.recovery
    }

    /// Sets `key` to `value`, durably.
    ///
    /// # Errors
    ///
    /// As for [`write`](Db::write).
    pub fn put(&self, keyspace: KeyspaceId, key: &[u8], value: &[u8]) -> Result<Index> {
        let mut batch = Batch::new();
        batch.put(keyspace, key, value)?;
        self.write(&batch, Durability::Disk)
    }

    /// Deletes `key`, durably.
    ///
    /// # Errors
    ///
    /// As for [`write`](Db::write).
    pub fn delete(&self, keyspace: KeyspaceId, key: &[u8]) -> Result<Index> {
        let mut batch = Batch::new();
        batch.delete(keyspace, key)?;
        self.write(&batch, Durability::Disk)
    }

    /// Applies a batch atomically and returns its index, acknowledged at `durability`.
    ///
    /// # Errors
    ///
    /// A full disk refuses before anything has changed ([`Error::is_full`]). After a failed sync that
    /// could not be repaired the outcome of this write is unknown and every later one is refused.
    pub fn write(&self, batch: &Batch, durability: Durability) -> Result<Index> {
        if batch.is_empty() {
            return Ok(self.applied());
        }
        for op in batch.ops() {
            self.check_keyspace(op.keyspace)?;
        }
        let index = self.append_sound(&[batch.as_entry()], durability, |_| ())?;
        // At level memory it is applied already, unless something before it waits for the disk.
        if durability == Durability::Disk || self.applied() < index {
            self.wait(index)?;
        }
        Ok(index)
    }

    /// Takes entries (an encoded [`EntryHeader`](crate::EntryHeader) and a command each), all or none,
    /// and returns the last one's index. It does not wait for the disk: at [`Durability::Memory`] they have
    /// been applied if everything before them has, else they will be right after that.
    ///
    /// # Errors
    ///
    /// As for [`write`](Db::write), and [`Error::Malformed`] if one of them could not be applied.
    pub fn append(&self, payloads: &[&[u8]], durability: Durability) -> Result<Index> {
        self.append_then(payloads, durability, |_| ())
    }

    /// As [`append`](Db::append), and calls `then` with the last index before any of the entries can
    /// be applied. It must not call the store, whose log is locked meanwhile.
    ///
    /// # Errors
    ///
    /// As for [`append`](Db::append). If `then` was called all the same, at level memory, the entries are in the log and could
    /// not be applied.
    ///
    /// # Panics
    ///
    /// If there is no payload.
    pub fn append_then(
        &self,
        payloads: &[&[u8]],
        durability: Durability,
        then: impl FnOnce(Index),
    ) -> Result<Index> {
        Entry::check_appended(payloads, self.inner.has_commands)?;
        self.append_sound(payloads, durability, then)
    }

    /// As [`append_then`](Db::append_then), of entries that need no check.
    fn append_sound(
        &self,
        payloads: &[&[u8]],
        durability: Durability,
        then: impl FnOnce(Index),
    ) -> Result<Index> {
        let inner = &*self.inner;
        if inner.commit != Commit::WhenDurable {
            return Err(Error::Replicated);
        }
        inner.background.admit()?;
        inner.committer.check()?;
        if durability == Durability::Disk {
            let appended = inner.wal.append_then(payloads, |lsn| then(Index(lsn.0)));
            return Ok(Index(self.or_make_room(appended)?.0));
        }
        let early = payloads.iter().map(|payload| payload.to_vec()).collect();
        let appended = inner.wal.append_then(payloads, |lsn| {
            then(Index(lsn.0));
            inner.committer.take_early(early, Index(lsn.0));
        });
        let lsn = self.or_make_room(appended)?;
        if inner.committer.apply_early(&mut || inner.background.relieve_early())? {
            inner.background.poke();
        }
        Ok(Index(lsn.0))
    }

    fn or_make_room(&self, appended: strandline_wal::Result<Lsn>) -> Result<Lsn> {
        if appended.as_ref().is_err_and(strandline_wal::Error::is_full) {
            // At level memory nobody may have waited for it, and only what is durable is flushed.
            let _ = self.inner.wal.sync();
            self.request_room();
        }
        Ok(appended?)
    }

    /// Has a thread that is in [`lead`](Db::lead) make everything up to `index` durable.
    pub fn request(&self, index: Index) {
        self.inner.wal.request(Lsn(index.0));
    }

    /// Waits until everything up to `index` is durable and applied. On a replica, which is told what is committed, until it is
    /// durable.
    ///
    /// # Errors
    ///
    /// If it cannot be made durable or applied any more.
    pub fn wait(&self, index: Index) -> Result<()> {
        if let Err(error) = self.inner.wal.wait(Lsn(index.0)) {
            let error = Error::from(error);
            self.inner.committer.log_failed(&error);
            return Err(error);
        }
        if self.applied() < index {
            self.inner.committer.check()?;
        }
        Ok(())
    }

    /// The value of `key`, or none.
    ///
    /// # Errors
    ///
    /// If a table is corrupt or cannot be read.
    pub fn get(&self, keyspace: KeyspaceId, key: &[u8]) -> Result<Option<Value>> {
        self.inner.engine.get(keyspace, key)
    }

    /// A consistent view of everything applied so far.
    pub fn view(&self) -> View {
        self.inner.engine.view()
    }

    /// The keyspace of this name, created if it is missing.
    ///
    /// # Errors
    ///
    /// As for [`write`](Db::write).
    pub fn create_keyspace(&self, name: &str) -> Result<KeyspaceId> {
        if let Some(keyspace) = self.keyspace(name) {
            return Ok(keyspace);
        }
        let entry = keyspace_entry::create(name)?;
        let index = self.append(&[&entry], Durability::Disk)?;
        self.wait(index)?;
        self.keyspace(name).ok_or_else(|| Error::UnknownKeyspace { keyspace: name.into() })
    }

    /// Drops a keyspace with all its keys. Its number is not given again. The default one is always there.
    ///
    /// # Errors
    ///
    /// As for [`write`](Db::write), or [`Error::UnknownKeyspace`].
    pub fn drop_keyspace(&self, keyspace: KeyspaceId) -> Result<()> {
        self.check_keyspace(keyspace)?;
        if keyspace == KeyspaceId::DEFAULT {
            return Err(Error::UnknownKeyspace { keyspace: "0 that can be dropped".into() });
        }
        let index = self.append(&[&keyspace_entry::drop(keyspace)], Durability::Disk)?;
        self.wait(index)
    }

    /// The keyspace of this name.
    pub fn keyspace(&self, name: &str) -> Option<KeyspaceId> {
        self.inner.engine.keyspace(name)
    }

    fn check_keyspace(&self, keyspace: KeyspaceId) -> Result<()> {
        match self.inner.engine.has_keyspace(keyspace) {
            true => Ok(()),
            false => Err(Error::UnknownKeyspace { keyspace: keyspace.0.to_string() }),
        }
    }

    /// The last index that has been applied.
    pub fn applied(&self) -> Index {
        self.inner.engine.applied()
    }

    /// The last index that is on disk.
    pub fn durable(&self) -> Index {
        Index(self.inner.wal.durable().0)
    }

    /// Keeps the log from `index` on, though it is in tables: somebody reads it. None: nobody does.
    pub fn keep_from(&self, index: Option<Index>) {
        self.inner.background.keep_from(index);
    }

    /// Counters of the engine and of the log.
    pub fn stats(&self) -> (crate::Stats, strandline_wal::Stats) {
        (self.inner.engine.stats(), self.inner.wal.stats())
    }

    /// A digest of everything visible: equal state at an equal index, equal digest.
    ///
    /// # Errors
    ///
    /// If a table is corrupt or cannot be read.
    pub fn digest(&self) -> Result<u64> {
        self.inner.engine.digest()
    }

    /// Reads all tables and all records of the log, and checks every checksum.
    ///
    /// # Errors
    ///
    /// The first corruption found.
    pub fn verify(&self) -> Result<VerifyReport> {
        let report = self.inner.engine.verify()?;
        let mut reader = self.inner.wal.reader(self.inner.wal.first());
        loop {
            match reader.next_records() {
                Ok(Some(_)) => {}
                Ok(None) => return Ok(report),
                // Trimmed while it was being read.
                Err(strandline_wal::Error::OutOfRange { first, .. }) => {
                    reader = self.inner.wal.reader(Lsn(first));
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Writes everything that is in memory to tables, and waits for that.
    ///
    /// # Errors
    ///
    /// If the disk is full or fails; if an entry could not be applied.
    pub fn flush(&self) -> Result<()> {
        self.inner.wal.sync()?;
        self.flush_applied()
    }

    fn flush_applied(&self) -> Result<()> {
        let applied = self.applied();
        self.inner.committer.seal()?;
        // Writes at level memory may have been sealed with the rest, and only what is durable is flushed.
        self.inner.wal.sync()?;
        while self.inner.engine.flushed() < applied {
            if self.inner.background.flush()? == Worked::Idle {
                // Another thread is at it.
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
        }
        Ok(())
    }

    /// Does one slice of background work: for stores opened without threads of their own.
    ///
    /// # Errors
    ///
    /// If the disk is full or fails, or a table is corrupt.
    pub fn work(&self) -> Result<Worked> {
        let wal = self.inner.wal.prepare(true);
        if self.inner.background.flush()? == Worked::Done {
            return Ok(Worked::Done);
        }
        let worked = self.inner.background.compact()?;
        match wal {
            Err(error) if !error.is_full() => Err(error.into()),
            _ => Ok(worked),
        }
    }

    /// Makes everything durable and gives the directory free. Other handles get errors from then on.
    ///
    /// # Errors
    ///
    /// If not everything could be made durable.
    pub fn close(&self) -> Result<()> {
        self.inner.close()
    }
}

impl std::fmt::Debug for Db {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Db").field("applied", &self.applied()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use strandline_wal::disk::SimulatedDisk;

    use super::*;
    use crate::tree::tests::{BatchesOnly, returns};

    fn open(disk: &Arc<SimulatedDisk>) -> Db {
        let options = DbOptions { background: false, ..DbOptions::default() };
        Db::open_with(disk.clone(), Path::new("/store"), options, Box::new(BatchesOnly)).unwrap()
    }

    /// A handle that went on working removed tables that the next one to open the store had in its manifest.
    #[test]
    fn a_closed_store_leaves_the_directory_alone() {
        let disk = SimulatedDisk::new(1);
        let db = open(&disk);
        for number in 0..6 {
            db.put(KeyspaceId::DEFAULT, b"key", &[number]).unwrap();
            db.flush().unwrap();
        }
        db.close().unwrap();
        let next = open(&disk);
        for _ in 0..30 {
            assert!(matches!(db.work(), Err(Error::Closed)));
        }
        drop(next);
        let value = open(&disk).get(KeyspaceId::DEFAULT, b"key").unwrap();
        assert_eq!(value.unwrap()[..], [5]);
    }

    #[test]
    fn the_default_keyspace_is_not_dropped() {
        let db = open(&SimulatedDisk::new(3));
        db.drop_keyspace(KeyspaceId::DEFAULT).unwrap_err();
        assert_eq!(db.applied(), Index(0));
    }

    /// It was not durable, so nothing of its memtable could be flushed.
    #[test]
    fn a_flush_ends_though_others_write_at_level_memory() {
        let db = open(&SimulatedDisk::new(2));
        let mut batch = Batch::new();
        batch.put(KeyspaceId::DEFAULT, b"key", b"value").unwrap();
        let index = db.write(&batch, Durability::Memory).unwrap();
        let flushing = db.clone();
        returns(move || flushing.flush_applied()).unwrap();
        assert_eq!(db.flushed(), index);
    }
}
