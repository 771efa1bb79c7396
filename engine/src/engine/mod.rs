//! `Engine`: one store, which consists of a WAL and an LSM tree in one directory.
//!
//! A write goes through these steps:
//!
//! 1. It is checked against the free disk space (`space`) and the backlog of background work
//!    (`throttle`).
//! 2. It is appended to the WAL as an *entry*, and gets the next log index.
//! 3. Once the entry is committed, [`commit`] applies it to the tree, which makes it visible.
//! 4. [`background`] later flushes it to a table, and trims the WAL.
//!
//! [`open`] replays the entries that were not flushed, and [`scrub`] verifies the files of the open
//! store.
//!
//! In a *standalone* store, the engine appends entries and decides when they are committed. In a
//! *replica*, Raft does both, through the methods in [`replicated`].

use std::borrow::Borrow;
use std::sync::Arc;

use strandline_disk::{Mount, SyncMethod};
use strandline_wal::{Lsn, Recovery, Wal};

use crate::engine::background::Background;
use crate::engine::commit::Committer;
use crate::tree::lsm::Tree;
use crate::tree::view::View;
use crate::types::keyspace_entry;
use crate::{
    Batch, Entry, Error, GroupId, Index, KeyspaceId, Options, Result, Value, VerifyReport, Worked,
};

mod background;
pub(crate) mod backoff;
pub(crate) mod changes;
mod commit;
pub(crate) mod copy;
pub(crate) mod directory;
mod driver;
pub(crate) mod erasure;
pub(crate) mod ingest;
pub(crate) mod log_hold;
mod maintenance;
mod open;
mod pending_batch;
mod pipeline;
pub(crate) mod positions_file;
mod replicated;
pub(crate) mod resumer;
mod scrub;
pub(crate) mod seen_expired;
pub(crate) mod space;
pub(crate) mod state_machine;
#[cfg(test)]
mod tests;
pub(crate) mod throttle;

pub use self::open::{RESTORING_FILE, group_dir, log_dir, state_dir};
pub use self::pending_batch::PendingBatch;

/// With `shrink_on_close`, closing skips the flush if the WAL holds no more than this many bytes.
/// Replaying them takes less time than the syncs of a flush. A program that opens a store for a
/// single write also does not leave a tiny table each time.
const REPLAYED_LOG_LEN_MAX: u64 = 1 << 20;

/// The point at which a write is acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Durability {
    /// Acknowledge once the write is in memory. A crash of the process or the machine may lose
    /// every write made at this level since the last write at level `Disk` or the last sync.
    /// Writes are applied in log order, so this write still waits for earlier writes at level
    /// `Disk`.
    Memory,
    /// Acknowledge once the write is durable on the local disk, so that it survives a power cut.
    #[default]
    Disk,
}

/// The rule that decides when an entry is committed and may be applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Commit {
    /// An entry is committed when it is durable in the local WAL.
    #[default]
    WhenDurable,
    /// An entry is committed when it is durable and [`Engine::commit`] has been called with its
    /// index. Replicas use this to wait for a quorum. The replica appends to the WAL through
    /// [`Engine::log`] and trims it itself.
    External,
    /// Like [`External`](Commit::External), but the writes of each entry are discarded. A witness
    /// uses this to keep a log and no data. The state machine still sees every entry, and its own
    /// state is saved.
    WithoutState,
}

/// The settings of an [`Engine`].
#[derive(Clone, Debug)]
pub struct EngineOptions {
    /// The group that the store holds, which selects its subdirectory. The default is
    /// [`GroupId::FIRST`].
    pub group: GroupId,
    /// The settings of the WAL.
    pub wal: strandline_wal::Options,
    /// The settings of the LSM tree.
    pub engine: Options,
    /// How the WAL makes writes durable. With `None`, the default, the disk is probed.
    pub sync_method: Option<SyncMethod>,
    /// When entries are committed.
    pub commit: Commit,
    /// Whether to open a corrupt store instead of failing, for a replica that can be repaired from
    /// its peers. This covers the tables and the manifest as well as the WAL. Reads of a corrupt
    /// state fail until a checkpoint replaces it, and a corrupt WAL waits to be
    /// [repaired](strandline_wal::Wal::repair). The default is false.
    pub allow_corrupt_tail: bool,
    /// Whether background work runs on the [pool](strandline_disk::pool) of the process. Otherwise
    /// the caller must call [`Engine::work`] and [`Engine::scrub`] regularly. The default is true.
    pub background: bool,
    /// The rate at which the store's files are [scrubbed](Engine::scrub) in the background. The
    /// stores of a process take turns, so this is also their combined rate. The default is 1 MiB/s,
    /// and 0 turns scrubbing off.
    pub scrub_bytes_per_second: u64,
    /// The number of most recent entries that the WAL keeps even after they are flushed. A replica
    /// keeps them only within its own limit on the log's size. The default is 0.
    pub retained_entries: u64,
    /// Whether closing flushes the memtables, trims the WAL and gives preallocated space back, so
    /// that the directory is small and opens without a replay. The default is false.
    pub shrink_on_close: bool,
}

impl EngineOptions {
    /// Returns these options for a store that is opened only to be [salvaged](View::salvage). It
    /// opens even if tables are missing. Its disk must keep all changes in memory.
    #[must_use]
    pub fn for_salvage(mut self) -> Self {
        self.background = false;
        self.engine.is_reader = true;
        self.engine.allows_lost_tables = true;
        self
    }
}

impl Default for EngineOptions {
    fn default() -> Self {
        Self {
            group: GroupId::FIRST,
            wal: strandline_wal::Options::default(),
            engine: Options::default(),
            sync_method: None,
            commit: Commit::default(),
            allow_corrupt_tail: false,
            background: true,
            scrub_bytes_per_second: 1 << 20,
            retained_entries: 0,
            shrink_on_close: false,
        }
    }
}

/// An ordered map from keys to values, stored in one directory.
///
/// `Engine` is a handle that is cheap to clone and can be shared between threads. The store closes
/// when the last handle is dropped.
///
/// ```
/// use strandline_engine::{Engine, EngineOptions, Durability, KeyspaceId, Batch};
///
/// let dir = std::env::temp_dir().join(format!("strandline-db-doc-{}", std::process::id()));
/// let engine = Engine::open(&dir, EngineOptions::default())?;
/// engine.put(KeyspaceId::DEFAULT, b"tide", b"high")?; // returns when it is on disk
/// let mut batch = Batch::new();
/// batch.put(KeyspaceId::DEFAULT, b"moon", b"full")?;
/// batch.delete(KeyspaceId::DEFAULT, b"tide")?;
/// engine.write(&batch, Durability::Disk)?;
/// assert!(engine.get(KeyspaceId::DEFAULT, b"tide")?.is_none());
/// engine.close()?;
/// # std::fs::remove_dir_all(&dir)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Engine {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) wal: Wal,
    pub(crate) tree: Arc<Tree>,
    pub(crate) committer: Arc<Committer>,
    pub(crate) background: Arc<Background>,
    throttle: Arc<throttle::Throttle>,
    recovery: Recovery,
    commit: Commit,
    shrink_on_close: bool,
    /// The result of [`StateMachine::has_commands`](crate::StateMachine::has_commands).
    has_commands: bool,
    registration: space::Registration,
    /// The mounts of the WAL and of the tables, which need not be the same.
    mounts: [Option<Mount>; 2],
}

impl Inner {
    /// Implements [`Engine::close`].
    fn close(&self) -> Result<()> {
        // Sync before waiting for the jobs, which may be stuck on a hanging disk. If the sync
        // fails, closing the WAL reports the error.
        let is_synced = self.wal.sync().is_ok();
        let is_first = self.background.begin_close();
        let shrinks = self.shrink_on_close && is_first && is_synced && self.may_shrink();

        let has_replay = self.tree.flushed() < self.tree.applied();
        if shrinks && has_replay && self.wal.stats().live_bytes > REPLAYED_LOG_LEN_MAX {
            // After a failure the entries stay in the WAL.
            let _ = self.flush_applied();
        }
        // All changes to files must end before the WAL releases the directory lock. After that,
        // another process may open the store and reuse the table numbers (invariant E7a).
        self.background.stop();
        self.tree.close();

        let source = self.registration.close();
        // Closing the WAL releases the directory lock.
        let closed = if shrinks {
            if let Some((reserve, source)) = self.tree.reserve().zip(source) {
                reserve.shrink_for_close(source);
            }
            self.wal.shrink_and_close(self.background.unneeded())
        } else {
            self.wal.close()
        };

        match closed {
            // All writes are durable, and a store must be able to stop on a full disk.
            Err(strandline_wal::Error::Full { .. }) => Ok(()),
            closed => Ok(closed?),
        }
    }

    /// Whether closing may give preallocated space back. The store must be healthy, and the disk
    /// must have enough room that the next opening can allocate that space again.
    fn may_shrink(&self) -> bool {
        !std::thread::panicking()
            && !self.tree.has_work_panicked()
            && self.committer.check().is_ok()
            && self.tree.corruption().is_none()
            && !self.tree.is_short_of_space()
    }

    /// Flushes all entries that are applied now. The calling thread takes part in the work.
    fn flush_applied(&self) -> Result<()> {
        let applied = self.tree.applied();
        self.committer.seal()?;
        // The sealed memtable may hold writes at level `Memory`, and only durable entries can be
        // flushed.
        self.wal.sync()?;
        while self.tree.flushed() < applied {
            if self.background.flush()? == Worked::Idle {
                // Other threads are running the remaining parts.
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
        }
        Ok(())
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        // A caller that wants to see errors calls `close` explicitly.
        let _ = self.close();
    }
}

impl Engine {
    /// Returns the report of the WAL recovery that ran when the store was opened.
    pub fn recovery(&self) -> &Recovery {
        &self.inner.recovery
    }

    /// Sets `key` to `value` and waits until the write is durable.
    ///
    /// # Errors
    ///
    /// The same as [`write`](Engine::write).
    pub fn put(&self, keyspace: KeyspaceId, key: &[u8], value: &[u8]) -> Result<Index> {
        let mut batch = Batch::new();
        batch.put(keyspace, key, value)?;
        self.write(&batch, Durability::Disk)
    }

    /// Deletes `key` and waits until the deletion is durable.
    ///
    /// # Errors
    ///
    /// The same as [`write`](Engine::write).
    pub fn delete(&self, keyspace: KeyspaceId, key: &[u8]) -> Result<Index> {
        let mut batch = Batch::new();
        batch.delete(keyspace, key)?;
        self.write(&batch, Durability::Disk)
    }

    /// Applies a batch atomically, waits until it has reached `durability`, and returns its index.
    ///
    /// # Errors
    ///
    /// If the disk is full ([`Error::is_full`]), a write that adds data is rejected and nothing
    /// changes. If an fsync fails and cannot be retried, the outcome of this write is unknown and
    /// all later writes are rejected.
    pub fn write(&self, batch: &Batch, durability: Durability) -> Result<Index> {
        if batch.is_empty() {
            return Ok(self.applied());
        }
        for op in batch.ops() {
            self.check_keyspace(op.keyspace)?;
        }
        self.throttle(batch.as_entry().len());
        let index = self.append_batch(batch, durability, |_| ())?.finish()?;
        // A write at level `Memory` is already applied, unless an earlier write is still waiting
        // for the disk.
        if durability == Durability::Disk || self.applied() < index {
            self.wait(index)?;
        }
        Ok(index)
    }

    /// Appends a batch to the WAL, which gives it its index, and calls `then` as
    /// [`append_then`](Engine::append_then) does.
    ///
    /// The caller must then [finish](PendingBatch::finish) the batch, which inserts its rows. Any
    /// number of threads can finish their batches at once. Writes to a keyspace that does not exist
    /// are ignored.
    ///
    /// # Errors
    ///
    /// The same as [`write`](Engine::write).
    ///
    /// # Panics
    ///
    /// If the batch is empty.
    pub fn append_batch<'a>(
        &'a self,
        batch: &'a Batch,
        durability: Durability,
        then: impl FnOnce(Index),
    ) -> Result<PendingBatch<'a>> {
        assert!(!batch.is_empty(), "an empty batch has no entry");
        PendingBatch::append(
            self,
            std::slice::from_ref(batch),
            &[batch.as_entry()],
            durability,
            then,
        )
    }

    /// Like [`append_batch`](Engine::append_batch) at [`Durability::Memory`], for a thread that
    /// must not wait for the disk or for background work. Returns `None`, and has changed nothing,
    /// if that call would wait or fail.
    ///
    /// Finishing the batch does not wait either, and may leave it unapplied. Another thread must
    /// then [wait for it](Engine::wait_until_applied).
    ///
    /// # Panics
    ///
    /// If the batch is empty.
    pub fn try_append_batch<'a>(
        &'a self,
        batch: &'a Batch,
        then: impl FnOnce(Index),
    ) -> Option<PendingBatch<'a>> {
        assert!(!batch.is_empty(), "an empty batch has no entry");
        PendingBatch::try_append(self, batch, then)
    }

    /// Like [`append_batch`](Engine::append_batch) for each of `batches`, but takes each lock once.
    /// They get consecutive indexes, and `then` is called with the first. Each is an entry of its
    /// own, so a crash may leave only the first few.
    ///
    /// # Errors
    ///
    /// The same as [`write`](Engine::write). None of the batches has then been appended.
    ///
    /// # Panics
    ///
    /// If there is no batch, or one is empty.
    pub fn append_batches<'a, B: Borrow<Batch>>(
        &'a self,
        batches: &'a [B],
        durability: Durability,
        then: impl FnOnce(Index),
    ) -> Result<PendingBatch<'a, B>> {
        assert!(!batches.is_empty(), "there is a first index");
        assert!(batches.iter().all(|batch| !batch.borrow().is_empty()), "a batch has an entry");
        let entries: Vec<_> = batches.iter().map(|batch| batch.borrow().as_entry()).collect();
        PendingBatch::append(self, batches, &entries, durability, then)
    }

    /// Appends entries atomically and returns the index of the last one. Each payload is an encoded
    /// [`EntryHeader`](crate::EntryHeader) followed by a command.
    ///
    /// This method does not wait for the disk. At [`Durability::Memory`] the entries are applied as
    /// soon as all earlier entries are and the memtables have room, which may be before it returns.
    ///
    /// It blocks while the store is [stalled](Engine::stalled). The caller avoids that by
    /// [pausing](Engine::pause_for).
    ///
    /// # Errors
    ///
    /// The same as [`write`](Engine::write), and [`Error::Malformed`] if an entry could never be
    /// applied.
    pub fn append(&self, payloads: &[&[u8]], durability: Durability) -> Result<Index> {
        self.append_then(payloads, durability, |_| ())
    }

    /// Like [`append`](Engine::append), but calls `then` with the last index before any of the
    /// entries can be applied. `then` runs under the WAL's lock, so it must not call the store.
    ///
    /// # Errors
    ///
    /// The same as [`append`](Engine::append). At level `Memory` an error can also follow the call
    /// of `then`: the entries are then in the WAL but could not be applied.
    ///
    /// # Panics
    ///
    /// If `payloads` is empty.
    pub fn append_then(
        &self,
        payloads: &[&[u8]],
        durability: Durability,
        then: impl FnOnce(Index),
    ) -> Result<Index> {
        Entry::check_appended(payloads, self.inner.has_commands)?;
        self.check_space(payloads)?;
        self.append_unchecked(payloads, durability, then)
    }

    /// Like [`append`](Engine::append), for entries that another store has accepted. They may use
    /// the [reserve](Engine::reserve), because the deletions that free space come after them in the
    /// log.
    ///
    /// # Errors
    ///
    /// The same as [`append`](Engine::append).
    pub fn append_from_primary(&self, payloads: &[&[u8]], durability: Durability) -> Result<Index> {
        Entry::check_appended(payloads, self.inner.has_commands)?;
        self.append_unchecked(payloads, durability, |_| ())
    }

    /// Like [`append_then`](Engine::append_then), for entries that are known to be valid.
    fn append_unchecked(
        &self,
        payloads: &[&[u8]],
        durability: Durability,
        then: impl FnOnce(Index),
    ) -> Result<Index> {
        self.admit()?;
        // The applier can read only durable entries from the WAL, so it needs a copy of those that
        // it applies earlier. The copies are queued under the WAL's lock, to keep them in log
        // order.
        let is_early = durability == Durability::Memory;
        let early = is_early.then(|| payloads.iter().map(|payload| payload.to_vec()).collect());

        let (index, was_full) = self.append_to_wal(payloads, |index| {
            then(index);
            if let Some(early) = early {
                self.inner.committer.pipeline().add_early(early, index);
            }
        })?;
        if was_full {
            self.make_room_in_wal();
        }
        if is_early {
            self.apply_early(index)?;
        }
        Ok(index)
    }

    /// Checks that the store takes writes, and applies backpressure.
    fn admit(&self) -> Result<()> {
        let inner = &*self.inner;
        if inner.commit != Commit::WhenDurable {
            return Err(Error::Replicated);
        }
        inner.background.admit(&inner.throttle)?;
        inner.committer.check()
    }

    /// Returns whether [`admit`](Engine::admit) would succeed without any wait or work.
    fn admits_at_once(&self) -> bool {
        let Inner { commit, background, tree, committer, .. } = &*self.inner;
        background.end_rest();
        *commit == Commit::WhenDurable
            && background.has_jobs()
            && !tree.stalled()
            && committer.check().is_ok()
    }

    /// Applies the entries up to `index` without waiting for them to be durable. It stops at the
    /// first entry that is at level `Disk` and not durable yet.
    fn apply_early(&self, index: Index) -> Result<()> {
        let Inner { committer, background, .. } = &*self.inner;
        committer.pipeline().wait_until_prepared(index);

        // The first thread to get here applies all entries that are ready, so the others often find
        // theirs applied.
        if self.applied() < index && committer.apply_early(&mut || background.relieve_early())? {
            background.wake();
        }
        Ok(())
    }

    /// Like [`apply_early`](Engine::apply_early), but also stops where that would wait.
    fn try_apply_early(&self, index: Index) -> Result<()> {
        let Inner { committer, background, .. } = &*self.inner;
        if committer.pipeline().is_soon_prepared(index)
            && self.applied() < index
            && committer.try_apply_early()?
        {
            background.wake();
        }
        Ok(())
    }

    /// Appends entries to the WAL. Returns the last index, and whether the first attempt found the
    /// disk full. In that case the caller must [make room](Engine::make_room_in_wal). This function
    /// cannot do so after a successful append, because the caller must first finish a pending
    /// batch.
    fn append_to_wal(&self, payloads: &[&[u8]], then: impl FnOnce(Index)) -> Result<(Index, bool)> {
        let Inner { wal, tree, .. } = &*self.inner;
        let mut then = Some(then);
        let mut append = || {
            wal.append_each(payloads, |lsn| then.take().expect("it is accepted once")(Index(lsn.0)))
        };

        let mut appended = append();
        let was_full = appended.as_ref().is_err_and(strandline_wal::Error::is_full);
        // A compaction can use up the whole disk reserve before it finds that its output does not
        // fit. Entries that add no data take that space back, by abandoning the compactions. A
        // compaction can be repeated later, while only deletions get the store out of a full disk.
        if was_full && !payloads.iter().any(|payload| self.may_grow(payload)) {
            appended = tree.with_space_of_compactions(append)?;
        }
        if was_full && appended.is_err() {
            self.make_room_in_wal();
        }
        Ok((Index(appended?.0), was_full))
    }

    /// Starts a flush, after which the WAL can be trimmed.
    fn make_room_in_wal(&self) {
        // Only durable entries can be flushed, and writers at level `Memory` never sync.
        let _ = self.inner.wal.sync();
        self.request_room();
    }

    /// Asks a thread that is running [`lead`](Engine::lead) to make all entries up to `index`
    /// durable.
    pub fn request(&self, index: Index) {
        self.inner.wal.request(Lsn(index.0));
    }

    /// Waits until all entries up to `index` are durable and applied. With [`Commit::External`] it
    /// only waits until they are durable.
    ///
    /// # Errors
    ///
    /// If the WAL has failed or the store has stopped applying entries.
    pub fn wait(&self, index: Index) -> Result<()> {
        self.stepped(self.inner.wal.wait(Lsn(index.0)))?;
        if self.applied() < index {
            self.inner.committer.check()?;
        }
        Ok(())
    }

    /// Waits until all entries up to `index` are applied. Unlike [`wait`](Engine::wait), this does
    /// not sync the WAL for entries at [`Durability::Memory`].
    ///
    /// # Errors
    ///
    /// The same as [`wait`](Engine::wait).
    pub fn wait_until_applied(&self, index: Index) -> Result<()> {
        if self.applied() >= index {
            return Ok(());
        }

        // The caller may have learned the index in a `then` callback, before the entry was queued
        // in the pipeline. `last` takes the WAL's lock, and so waits until that append has ended.
        let appended = Index(self.inner.wal.last().0);
        self.apply_early(index.min(appended))?;
        if self.applied() < index { self.wait(index) } else { Ok(()) }
    }

    /// Returns the value of `key`, or `None` if the key does not exist.
    ///
    /// # Errors
    ///
    /// If a table is corrupt or cannot be read.
    pub fn get(&self, keyspace: KeyspaceId, key: &[u8]) -> Result<Option<Value>> {
        self.inner.tree.get(keyspace, key)
    }

    /// Returns a consistent snapshot of everything applied so far.
    pub fn view(&self) -> View {
        self.inner.tree.view()
    }

    /// Returns the keyspace with this name, creating it if it does not exist.
    ///
    /// # Errors
    ///
    /// The same as [`write`](Engine::write).
    pub fn create_keyspace(&self, name: &str) -> Result<KeyspaceId> {
        if let Some(keyspace) = self.keyspace(name) {
            return Ok(keyspace);
        }
        let entry = keyspace_entry::create(name)?;
        let index = self.append(&[&entry], Durability::Disk)?;
        self.wait(index)?;
        self.keyspace(name).ok_or_else(|| Error::UnknownKeyspace { keyspace: name.into() })
    }

    /// Drops a keyspace and all its keys. Its number is never reused. The default keyspace cannot
    /// be dropped.
    ///
    /// # Errors
    ///
    /// The same as [`write`](Engine::write), and [`Error::UnknownKeyspace`].
    pub fn drop_keyspace(&self, keyspace: KeyspaceId) -> Result<()> {
        self.check_keyspace(keyspace)?;
        if keyspace == KeyspaceId::DEFAULT {
            return Err(Error::UnknownKeyspace {
                keyspace: "0 (the default keyspace cannot be dropped)".into(),
            });
        }
        let index = self.append(&[&keyspace_entry::drop(keyspace)], Durability::Disk)?;
        self.wait(index)
    }

    /// Looks up a keyspace by name.
    pub fn keyspace(&self, name: &str) -> Option<KeyspaceId> {
        self.inner.tree.keyspace(name)
    }

    /// Returns the name of a keyspace that exists or was dropped.
    pub fn keyspace_name(&self, keyspace: KeyspaceId) -> Option<String> {
        self.inner.tree.state().keyspaces.get(keyspace).map(|keyspace| keyspace.name.clone())
    }

    /// Returns the name that a keyspace had after the applied entry at `index`. It is `None` if the
    /// keyspace was never created, or has been renamed 1,024 times since.
    pub fn keyspace_name_at(&self, keyspace: KeyspaceId, index: Index) -> Option<String> {
        self.inner.tree.state().keyspaces.get(keyspace)?.name_at(index).map(str::to_owned)
    }

    /// Returns the index of the entry that has dropped a keyspace, if one has.
    pub fn keyspace_dropped_at(&self, keyspace: KeyspaceId) -> Option<Index> {
        self.inner.tree.state().keyspaces.get(keyspace)?.dropped
    }

    /// Returns the keyspace that an applied `KEYSPACE` entry has created or dropped, if any.
    ///
    /// # Errors
    ///
    /// [`Error::Malformed`] if the entry is invalid.
    pub fn keyspace_changed_by(&self, entry: &Entry<'_>) -> Result<Option<KeyspaceId>> {
        let keyspaces = &self.inner.tree.state().keyspaces;
        let changed = match keyspace_entry::decode(entry.command)? {
            keyspace_entry::Decoded::Create(_) => keyspaces.created_at(entry.index),
            keyspace_entry::Decoded::Drop(id) => {
                keyspaces.get(id).filter(|keyspace| keyspace.dropped == Some(entry.index))
            }
            _ => None,
        };
        Ok(changed.map(|keyspace| keyspace.id))
    }

    /// Returns whether the keyspace exists.
    pub fn has_keyspace(&self, keyspace: KeyspaceId) -> bool {
        self.inner.tree.has_keyspace(keyspace)
    }

    fn check_keyspace(&self, keyspace: KeyspaceId) -> Result<()> {
        if self.inner.tree.has_keyspace(keyspace) {
            Ok(())
        } else {
            Err(Error::UnknownKeyspace { keyspace: keyspace.0.to_string() })
        }
    }

    /// Checks that the store still applies entries.
    ///
    /// If the state machine panics during replay, opening succeeds so that the earlier state can be
    /// exported. That state may lack acknowledged writes, so a program with a state machine should
    /// call this after opening and before it serves reads.
    ///
    /// # Errors
    ///
    /// [`Error::ApplyPanicked`] or [`Error::Stopped`] if the store has stopped.
    pub fn check_running(&self) -> Result<()> {
        self.inner.committer.check()
    }

    /// Returns the index of the last applied entry.
    pub fn applied(&self) -> Index {
        self.inner.tree.applied()
    }

    /// Returns the index of the last durable entry.
    pub fn durable(&self) -> Index {
        Index(self.inner.wal.durable().0)
    }

    /// Retains the WAL from `index` on, even after those entries are flushed, so that it can still
    /// be read. `None` removes the restriction.
    pub fn keep_from(&self, index: Option<Index>) {
        self.inner.background.keep_from(index);
    }

    /// Returns the statistics of the LSM tree and of the WAL.
    pub fn stats(&self) -> (crate::Stats, strandline_wal::Stats) {
        let throttle = self.inner.throttle.stats();
        (crate::Stats { throttle, ..self.inner.tree.stats() }, self.inner.wal.stats())
    }

    /// Returns a warning if the WAL or the tables are on a mount that is known to drop syncs. See
    /// [`Mount::durability_warning`].
    pub fn durability_warning(&self) -> Option<String> {
        self.inner.mounts.iter().flatten().find_map(Mount::durability_warning)
    }

    /// Returns the memory budget that the store was opened with, if any.
    pub fn memory_budget(&self) -> Option<&crate::MemoryBudget> {
        self.inner.tree.options.memory_budget.as_ref()
    }

    /// Hashes all visible data. Stores with equal contents have equal digests.
    ///
    /// # Errors
    ///
    /// If a table is corrupt or cannot be read.
    pub fn digest(&self) -> Result<u64> {
        self.view().digest()
    }

    /// Reads every table and every WAL record and verifies their checksums.
    ///
    /// # Errors
    ///
    /// If the WAL is corrupt. Corrupt tables are listed in the report.
    pub fn verify(&self) -> Result<VerifyReport> {
        let report = self.inner.tree.verify();
        let mut reader = self.inner.wal.reader(self.inner.wal.first());
        loop {
            match reader.next_records() {
                Ok(Some(_)) => {}
                Ok(None) => return Ok(report),
                // The WAL was trimmed while it was being read.
                Err(strandline_wal::Error::OutOfRange { first, .. }) => {
                    reader = self.inner.wal.reader(Lsn(first));
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Flushes all memtables to tables and waits until that is done.
    ///
    /// # Errors
    ///
    /// If the disk is full or fails, or if an entry could not be applied.
    pub fn flush(&self) -> Result<()> {
        self.inner.wal.sync()?;
        self.inner.flush_applied()
    }

    /// Starts a flush if recent writes have deleted enough keys or bytes to make compacting them
    /// worthwhile, and returns whether a flush is pending.
    ///
    /// The background work does this every few seconds. A store without it should call this at a
    /// similar rate, because deletions alone may never fill a memtable.
    ///
    /// # Errors
    ///
    /// If the WAL has failed or the store has stopped.
    pub fn reclaim_space(&self) -> Result<bool> {
        self.inner.background.reclaim_space()
    }

    /// Runs one slice of background work, or two under load, for stores opened without
    /// [`EngineOptions::background`].
    ///
    /// # Errors
    ///
    /// If the disk is full or fails, or if a table is corrupt.
    pub fn work(&self) -> Result<Worked> {
        // As with background jobs, a failed manifest stops the store until it is resumed.
        self.work_once().inspect_err(|error| {
            if let Error::ReadOnly { reason } = error {
                self.inner.background.note_failure(Error::ReadOnly { reason: reason.clone() });
                self.inner.background.report_failure();
            }
        })
    }

    fn work_once(&self) -> Result<Worked> {
        // The WAL has no background job either. `true` includes the work that an idle WAL does.
        let wal = self.inner.wal.prepare(true);
        if self.inner.background.flush()? == Worked::Done {
            // Under load there is always a flush to run. Without this second slice, compaction
            // would never get a turn, and level 0 would fill up.
            if self.inner.tree.pressure().0 > 0 {
                self.inner.background.compact()?;
            }
            return Ok(Worked::Done);
        }

        let worked = self.inner.background.compact()?;
        match wal {
            Err(error) if !error.is_full() => Err(error.into()),
            _ => Ok(worked),
        }
    }

    /// Makes all writes durable and unlocks the directory. Writes through other handles fail from
    /// then on.
    ///
    /// # Errors
    ///
    /// If some writes could not be made durable, or the disk failed while the WAL was being marked
    /// as closed. If it only lacks the room for that, the next recovery reports an unclean
    /// shutdown.
    pub fn close(&self) -> Result<()> {
        self.inner.close()
    }
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Engine").field("applied", &self.applied()).finish_non_exhaustive()
    }
}
