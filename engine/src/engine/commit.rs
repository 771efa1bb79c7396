//! Applies committed entries exactly once, in log order.
//!
//! The *applier* is whichever thread holds the lock of this module's state. It decodes each entry,
//! lets the state machine execute it if it is a command, and passes the writes to the tree. An
//! entry is committed in one of three ways:
//!
//! - In a standalone store, an entry is committed when it is durable. The thread that completes a
//!   WAL write calls [`Committer::apply_durable`] through the WAL's durability hook. It reads the
//!   new entries from the WAL's buffers and applies them before the waiting writers are woken. The
//!   same code replays the WAL when the store is opened.
//! - In a replica ([`Commit::External`](crate::Commit)), an entry is committed when a quorum has
//!   it. The replica reports its commit index, which is the *limit* up to which entries are
//!   applied.
//! - An entry written at [`Durability::Memory`](crate::Durability) is committed as soon as all
//!   earlier entries are. It is called *early*, because it is applied before it is durable. A copy
//!   waits in the [pipeline](super::pipeline), and is applied by its writer or by the thread that
//!   applies the entry before it.
//!
//! The writer of a batch has usually inserted its rows into a memtable already, so applying the
//! batch only makes them visible. If that memtable has been sealed in the meantime, the applier
//! inserts them again.
//!
//! When the sealed memtables are far over their limit (an *overrun*), the applier flushes before it
//! continues. Early entries cannot be flushed until the WAL is synced, and the hook cannot sync the
//! WAL that it is called from. During an overrun, the hook therefore holds early entries back and
//! asks a background job for the sync.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use strandline_disk::canary;
use strandline_disk::sync::lock;
use strandline_wal::{Lsn, Reader, Records, Wal};

use crate::engine::changes::{AtApplied, Changes, Deferred};
use crate::engine::pipeline::{Pipeline, QueueItem, SPINS_MAX};
use crate::memtable::Memtable;
use crate::table::ReadMode;
use crate::tree::lsm::Tree;
use crate::types::batch::LARGE_BATCH_LEN;
use crate::types::fragment::{self, Join};
use crate::types::keyspace_entry::{self, Decoded};
use crate::{
    Batch, CheckpointInstall, Entry, EntryKind, Error, Index, IngestSource, Result, StateMachine,
};

/// Within a large group commit, results are published after this many entries. The first writers
/// can then send their next write while the rest of the group is applied.
const PUBLISH_EVERY: u64 = 128;

/// A memtable is sealed, however small it is, when the WAL has grown by this multiple of
/// `memtable_size`. Otherwise entries that write little would keep the WAL from being trimmed.
/// Replicas manage their own log size.
const LOG_PER_MEMTABLE: usize = 16;
/// The maximum padding of one group commit in the WAL, which writes whole blocks.
const GROUP_OVERHEAD: usize = 4 << 10;
/// The buffer of a larger batch is freed, because no memory budget covers it.
const REUSED_BATCH_LEN_MAX: usize = 64 << 10;

/// After an ingestion has found the disk full, the next attempt waits for
/// `1 s + 4 * duration of the failed attempt`. Each attempt may fill the disk for the other stores
/// too, so attempts must take only a small share of the time.
const INGESTION_PAUSE: Duration = Duration::from_secs(1);
const INGESTION_PAUSE_FACTOR: u32 = 4;

/// The limit of a standalone store, in which every durable entry is committed.
pub(super) const NO_LIMIT: Index = Index(u64::MAX);

/// An ingestion that waits for disk space, or for the store to be resumed. The state
/// machine has executed its entry already.
struct Postponed {
    index: Index,
    command: Vec<u8>,
    /// The other writes of the entry.
    writes: Batch,
    /// The time of a replica's next attempt, by the disk's clock.
    due: Duration,
}

/// A `JOIN` entry, and the command that its fragments make up.
type Joined = (Join, Vec<u8>);

/// Applies committed entries to the tree, and owns the state machine.
pub(crate) struct Committer {
    tree: Arc<Tree>,
    applier: Mutex<Applier>,
    /// Shared with the applier.
    pipeline: Arc<Pipeline<Arc<Memtable>>>,
    /// Whether an error has stopped the store. Every write checks this, so it is kept outside the
    /// applier's lock.
    has_failed: AtomicBool,
    /// A copy of that error, because resuming can hold the applier's lock while the disk hangs.
    failure: Mutex<Option<Error>>,
}

/// The state of the apply loop. One thread at a time holds it.
pub(super) struct Applier {
    machine: Box<dyn StateMachine>,
    /// Reads durable entries from the WAL. `None` until replay starts.
    reader: Option<Reader>,
    /// Records that were read from the WAL but not all applied.
    unfinished: Option<Records>,
    /// Entries after this index are not applied, even if they are durable. In a replica it is the
    /// commit index. In a standalone store it is [`NO_LIMIT`].
    limit: Index,
    /// False in a witness, which discards the writes of entries.
    keeps_state: bool,
    /// The buffer for the writes of the current entry.
    batch: Batch,
    pipeline: Arc<Pipeline<Arc<Memtable>>>,
    /// Approximate bytes of WAL written since the last memtable was sealed.
    log_len: usize,
    /// Whether a memtable was sealed since this flag was last cleared.
    sealed: bool,
    /// Whether early entries were held back since this flag was last cleared.
    has_held_back: bool,
    /// Whether the state machine has started an entry that has not taken effect. Its state then
    /// matches no index and must not be saved.
    is_mid_entry: bool,
    /// The last entry that the state machine has observed, and whether its failure has left no
    /// trace, so that it can be applied again.
    observed: Index,
    is_repeatable: bool,
    postponed: Option<Postponed>,
    /// The error that stopped the store.
    failed: Option<Error>,
}

impl Committer {
    /// Restores the state machine to the flushed index. No entry after `limit` is applied until the
    /// limit is raised.
    pub(crate) fn new(
        tree: Arc<Tree>,
        mut machine: Box<dyn StateMachine>,
        limit: Index,
        keeps_state: bool,
    ) -> Result<Self> {
        // A tree that was opened without tables, because it is corrupt, may also have lost the
        // state machine's saved state. There is nothing to restore then.
        if tree.flushed() > Index(0)
            && !(tree.is_without_tables() && tree.machine_state().is_empty())
        {
            machine.restore(&tree.machine_state())?;
        }

        let pipeline = Arc::new(Pipeline::new());
        let applier = Applier {
            machine,
            reader: None,
            unfinished: None,
            limit,
            keeps_state,
            batch: Batch::new(),
            pipeline: Arc::clone(&pipeline),
            log_len: 0,
            sealed: false,
            has_held_back: false,
            is_mid_entry: false,
            observed: Index(0),
            is_repeatable: false,
            postponed: None,
            failed: None,
        };
        Ok(Self {
            tree,
            applier: Mutex::new(applier),
            pipeline,
            has_failed: AtomicBool::new(false),
            failure: Mutex::default(),
        })
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Applier> {
        self.applier.lock().unwrap_or_else(|poisoned| {
            let mut applier = poisoned.into_inner();
            // A thread panicked after reading entries. Continuing would skip them.
            if applier.failed.is_none() {
                self.fail(&mut applier, panicked());
            }
            applier
        })
    }

    /// Applies the entries after the flushed index. Calls `relieve` between groups of entries so
    /// that the caller can flush sealed memtables.
    pub(crate) fn replay(&self, wal: &Wal, relieve: &mut dyn FnMut()) -> Result<()> {
        let flushed = self.tree.flushed();
        let first = wal.first();
        let last = wal.durable();
        // The WAL must continue where the tables end (invariant E6). With a gap, replay would
        // silently lose acknowledged writes. With a shorter WAL, new entries would reuse indexes.
        if last.0 < flushed.0 || first.0 > flushed.0 + 1 {
            let reason = format!(
                "the log holds entries {first} to {last}, but the tables end at {flushed}; log \
                 files are missing or come from a different backup, so restore the whole directory"
            );
            return Err(Error::malformed("log", reason));
        }

        self.lock().reader = Some(wal.reader(Lsn(flushed.0 + 1)));
        loop {
            let mut applier = self.lock();
            let is_done = match applier.apply_some(&self.tree) {
                Ok(has_applied) => !has_applied,
                // The store opens in a stopped state. If opening failed, the data before this entry
                // could not be read, and the program would probably restart and panic in a loop.
                Err(error @ Error::ApplyPanicked { .. }) => {
                    self.fail(&mut applier, error);
                    true
                }
                Err(error) => return Err(error),
            };
            drop(applier);

            if is_done {
                // Replace the reader, which pins the last segment that it read.
                self.restart_reader(wal);
                return Ok(());
            }
            relieve();
        }
    }

    /// Lowers the limit to the applied index, so that no entry is applied until it is raised again.
    pub(crate) fn forget_limit(&self) {
        self.lock().limit = self.tree.applied();
    }

    /// Raises the limit of a replica to `index`, and applies the durable entries up to it. Stops
    /// early if the tree stalls or an ingestion lacks disk space. Returns whether a memtable was
    /// sealed.
    pub(crate) fn apply_until(&self, index: Index) -> Result<bool> {
        let mut applier = self.lock();
        applier.check()?;
        if applier.is_mid_entry
            && let Some(corruption) = self.tree.corruption()
        {
            // An entry failed on corrupt data. Later entries must not be applied before it.
            return Err(corruption.into());
        }
        applier.limit = applier.limit.max(index);
        while applier.may_continue(&self.tree) {
            match applier.apply_some(&self.tree) {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) if error.is_full() && applier.postponed.is_some() => break,
                // The store does not stop: a checkpoint will replace the state, and the entry is
                // either included in it or applied again.
                Err(error) if self.tree.corruption().is_some() => return Err(error),
                Err(error) => {
                    self.fail(&mut applier, error);
                    return Err(applier.check().expect_err("it has just failed"));
                }
            }
        }
        Ok(std::mem::take(&mut applier.sealed))
    }

    /// Stops the store with `error`.
    pub(crate) fn stop(&self, error: Error) {
        self.fail(&mut self.lock(), error);
    }

    fn fail(&self, applier: &mut Applier, error: Error) {
        *lock(&self.failure) = Some(stopped_by(&error));
        self.has_failed.store(true, Ordering::Release);
        let error = applier.failed.insert(error);
        notify_failure(&mut *applier.machine, error);
    }

    fn clear_failure(&self, applier: &mut Applier) {
        applier.failed = None;
        self.has_failed.store(false, Ordering::Release);
        *lock(&self.failure) = None;
    }

    /// Returns whether the store is running, or has stopped in a way that
    /// [`resume`](Self::resume) can end.
    pub(crate) fn can_resume(&self) -> bool {
        if self.check().is_ok() {
            return true;
        }
        let applier = self.lock();
        applier.failed.is_none() || applier.is_resumable()
    }

    /// Continues after an error of the disk in reading the WAL or in an ingestion, and applies the
    /// durable entries. `relieve` is used as in [`apply_durable`](Committer::apply_durable).
    ///
    /// The store stays stopped until all of them are applied. Otherwise a writer whose entry is
    /// durable could take it for applied.
    pub(crate) fn resume(&self, wal: &Wal, relieve: &mut dyn FnMut()) -> Result<()> {
        let mut applier = self.lock();
        // An installation that has failed midway leaves no reader.
        applier.reader.get_or_insert_with(|| wal.reader(Lsn(self.tree.applied().0 + 1)));
        if !applier.is_resumable() {
            return applier.check();
        }
        // The reader would skip this entry if a background job has completed its flush meanwhile.
        if let Err(error) = applier.repeat_postponed(&self.tree) {
            self.fail(&mut applier, error);
            return applier.check();
        }
        drop(applier);

        // Other threads need the applier's lock too, and a failing disk can be very slow. So the
        // entries are read without that lock.
        self.restart_reader(wal);
        let mut reader = wal.reader(Lsn(self.tree.applied().0 + 1));
        let mut unfinished = None;
        loop {
            reader.skip_to(Lsn(self.tree.applied().0 + 1));
            let records = unfinished.map_or_else(|| reader.next_records(), |rest| Ok(Some(rest)));

            let mut applier = self.lock();
            if !applier.is_resumable() {
                return applier.check();
            }
            let applied = records.map_err(Error::from).and_then(|records| {
                applier.unfinished = records;
                applier.apply_some(&self.tree)
            });
            match applied {
                Ok(true) => unfinished = applier.unfinished.take(),
                Ok(false) => {
                    self.clear_failure(&mut applier);
                    // No later entry may have followed the repeated one.
                    applier.machine.published(self.tree.applied());
                    return Ok(());
                }
                Err(error) => {
                    self.fail(&mut applier, error);
                    return applier.check();
                }
            }
            drop(applier);
            relieve();
        }
    }

    /// Replaces the tree's state and the state machine's state with a checkpoint.
    pub(crate) fn install(&self, install: &CheckpointInstall) -> Result<()> {
        let mut applier = self.lock();

        // A stopped store stays stopped, with one exception. If the state machine has panicked on
        // an entry that the checkpoint includes, that entry need not be applied here any more.
        if !matches!(applier.failed, Some(Error::ApplyPanicked { index, .. }) if index <= install.index())
        {
            applier.check()?;
        }

        // If this fails, the old state remains in use.
        self.tree.finish_install(install)?;

        // The records that were read ahead belong to the old state. The caller restarts the reader.
        applier.unfinished = None;
        applier.reader = None;
        applier.postponed = None;
        applier.observed = Index(0);
        if applier.limit != NO_LIMIT {
            // The replica reports its commit index again, which may at first be lower.
            applier.limit = install.index();
        }
        let restored = applier.machine.restore(install.machine_state());

        // Readers have seen the new rows since `finish_install`. Only now does the state machine
        // match them.
        self.tree.is_restoring.store(false, Ordering::Release);
        self.tree.discard_preparations();
        restored?;
        applier.is_mid_entry = false;
        self.clear_failure(&mut applier);
        applier.machine.published(install.index());
        Ok(())
    }

    /// Restarts reading the WAL after the applied index. This discards records that a truncation
    /// has invalidated and unpins the reader's segment.
    pub(crate) fn restart_reader(&self, wal: &Wal) {
        let mut applier = self.lock();
        applier.unfinished = None;
        applier.reader = Some(wal.reader(Lsn(self.tree.applied().0 + 1)));
    }

    /// Unpins the segment of a reader that is between two reads, from any thread.
    pub(crate) fn unpin_reader(&self, wal: &Wal) {
        let mut applier = self.lock();
        if applier.reader.is_some() && applier.unfinished.is_none() {
            applier.reader = Some(wal.reader(Lsn(self.tree.applied().0 + 1)));
        }
    }

    /// Applies every durable entry, for the WAL's durability hook. Returns whether a memtable was
    /// sealed.
    ///
    /// A short entry can write a lot of data, so `relieve` is called whenever the memtables are far
    /// over their limit. `request_sync` is called if early entries have been held back.
    pub(crate) fn apply_durable(&self, relieve: &mut dyn FnMut(), request_sync: &dyn Fn()) -> bool {
        loop {
            let mut applier = self.lock();
            if applier.check_appended().is_err() {
                return false;
            }
            match applier.apply_some(&self.tree) {
                Ok(true) if self.tree.is_overrun() => {
                    drop(applier);
                    relieve();
                }
                Ok(true) => {}
                Ok(false) => {
                    let memtable_size = self.tree.options.memtable_size;
                    if applier.log_len / LOG_PER_MEMTABLE >= memtable_size {
                        applier.seal(&self.tree);
                    }
                    if std::mem::take(&mut applier.has_held_back) {
                        request_sync();
                    }
                    return std::mem::take(&mut applier.sealed);
                }
                Err(error) => {
                    self.fail(&mut applier, error);
                    return std::mem::take(&mut applier.sealed);
                }
            }
        }
    }

    pub(super) fn pipeline(&self) -> &Pipeline<Arc<Memtable>> {
        &self.pipeline
    }

    /// Applies the early entries whose predecessors are applied. Returns whether a memtable was
    /// sealed. `relieve` is used as in [`apply_durable`](Committer::apply_durable).
    pub(crate) fn apply_early(&self, relieve: &mut dyn FnMut()) -> Result<bool> {
        loop {
            let mut applier = self.lock();
            if !self.apply_early_with(&mut applier)? {
                return Ok(std::mem::take(&mut applier.sealed));
            }
            drop(applier);
            relieve();
        }
    }

    /// Like [`apply_early`](Committer::apply_early), but gives up if another thread holds the
    /// applier for long, or if the memtables need a flush.
    pub(crate) fn try_apply_early(&self) -> Result<bool> {
        for _ in 0..SPINS_MAX {
            if let Ok(mut applier) = self.applier.try_lock() {
                self.apply_early_with(&mut applier)?;
                return Ok(std::mem::take(&mut applier.sealed));
            }
            std::hint::spin_loop();
        }
        Ok(false)
    }

    /// Applies early entries, and returns true if it stopped because of an overrun.
    fn apply_early_with(&self, applier: &mut Applier) -> Result<bool> {
        applier.check_appended()?;
        let is_overrun = match applier.apply_early(&self.tree) {
            Ok(is_overrun) => is_overrun,
            Err(error) => {
                self.fail(applier, error);
                applier.check()?;
                false
            }
        };
        applier.machine.published(self.tree.applied());
        Ok(is_overrun)
    }

    /// Returns the error that stopped the store, if any.
    pub(crate) fn check(&self) -> Result<()> {
        if self.has_failed.load(Ordering::Acquire) {
            lock(&self.failure).as_ref().map_or(Ok(()), |error| Err(stopped_by(error)))
        } else if self.applier.is_poisoned() {
            self.lock().check()
        } else {
            Ok(())
        }
    }

    /// Notifies the state machine that the WAL has failed and pending entries will not be applied.
    pub(crate) fn log_failed(&self, error: &Error) {
        notify_failure(&mut *self.lock().machine, error);
    }

    /// Returns whether the oldest sealed memtable can be flushed, given that the WAL is durable up
    /// to `durable`.
    pub(crate) fn awaits_flush(&self, durable: Index) -> bool {
        self.tree.state().sealed.last().is_some_and(|sealed| sealed.last <= durable)
    }

    /// Seals the active memtable regardless of its size.
    pub(crate) fn seal(&self) -> Result<()> {
        let mut applier = self.lock();
        // Sealing saves the state machine's state with the applied index. That state already has
        // effects of the unfinished entry, so a restart would execute the entry a second time on
        // top of them.
        if applier.is_mid_entry {
            applier.check()?;
            if applier.postponed.is_some() {
                return Err(Error::DiskFull { dir: self.tree.storage.dir.clone() });
            }
            let reason = "the state machine is in the middle of a failed entry and cannot be saved";
            return Err(Error::Stopped { reason: reason.into() });
        }
        applier.seal(&self.tree);
        Ok(())
    }

    /// Like [`seal`](Self::seal), but does nothing if that would wait for an entry or fail.
    pub(crate) fn seal_if_idle(&self) {
        if let Ok(mut applier) = self.applier.try_lock()
            && !applier.is_mid_entry
        {
            applier.seal(&self.tree);
        }
    }
}

impl Applier {
    /// Whether an error of the disk has stopped the store between two entries, in a postponed
    /// ingestion, or in an entry that can be repeated.
    fn is_resumable(&self) -> bool {
        (!self.is_mid_entry || self.postponed.is_some() || self.is_repeatable)
            && self.failed.as_ref().is_some_and(may_pass)
    }

    /// Makes another attempt at the postponed ingestion, if there is one. The state machine has
    /// executed its entry already, so only the ingestion is repeated.
    fn repeat_postponed(&mut self, tree: &Tree) -> Result<()> {
        let Some(Postponed { index, command, writes, .. }) = self.postponed.take() else {
            return Ok(());
        };
        self.batch = writes;
        self.change_keyspaces(tree, index, &command, None)?;
        self.is_mid_entry = false;
        Ok(())
    }

    /// Whether a replica may apply its next entry now.
    fn may_continue(&self, tree: &Tree) -> bool {
        match &self.postponed {
            // A stall must not prevent the next attempt. It may be caused by the memtable that was
            // sealed for the ingestion, which only that attempt flushes.
            Some(postponed) => tree.storage.disk.now() >= postponed.due,
            None => !tree.stalled(),
        }
    }

    /// Applies the next records that the WAL's reader returns, and the early entries that follow
    /// them. Returns whether the caller should call again, because more may be ready.
    fn apply_some(&mut self, tree: &Tree) -> Result<bool> {
        if self.limit <= tree.applied() {
            return Ok(false);
        }

        let records = match (self.unfinished.take(), &mut self.reader) {
            (Some(records), _) => Some(records),
            (None, Some(reader)) => {
                // Early entries may already be flushed and trimmed from the WAL.
                reader.skip_to(Lsn(tree.applied().0 + 1));
                // A replica applies a few entries on a thread that keeps time. If they have just
                // left the WAL's memory, its next task applies them on another thread.
                if strandline_disk::blocking::is_allowed() {
                    reader.next_records()?
                } else {
                    reader.next_records_in_memory()?
                }
            }
            (None, None) => None,
        };
        let Some(records) = records else {
            let before = tree.applied();
            let is_overrun = self.apply_early_if_room(tree)?;
            if tree.applied() > before {
                self.machine.published(tree.applied());
            }
            return Ok(is_overrun);
        };

        self.log_len += GROUP_OVERHEAD;
        let mut is_overrun = false;
        for record in records.iter() {
            let (lsn, record) =
                record.map_err(|refusal| Error::malformed("log record", refusal.to_string()))?;
            if lsn.0 > self.limit.0 {
                break;
            }

            // This waits for a writer that is still inserting the entry's rows. Otherwise readers
            // could see half of its batch (invariant E2a).
            let item = self.pipeline.take_durable(Index(lsn.0));
            let applied = self.apply(tree, Index(lsn.0), record.payload, item.as_ref());
            // The reader has moved past these records, and the next attempt needs them again.
            if applied.is_err() && self.postponed.is_some() {
                self.unfinished = Some(records.clone());
            }
            let has_sealed = applied?;
            if has_sealed && tree.is_overrun() {
                // Apply the rest after a flush has freed memory.
                is_overrun = true;
                break;
            }
            if lsn.0.is_multiple_of(PUBLISH_EVERY) {
                self.machine.published(tree.applied());
            }
        }

        // Keep the records if the loop has stopped before their end. The next call skips those that
        // are applied.
        if is_overrun || records.end().0 > self.limit.0.saturating_add(1) {
            self.unfinished = Some(records);
        }
        // During an overrun, early entries are left alone. The next call records that they are held
        // back.
        if !self.awaits_room(tree) {
            self.apply_early(tree)?;
        }
        self.machine.published(tree.applied());
        Ok(true)
    }

    /// Like [`apply_early`](Applier::apply_early), but applies nothing and returns false if the
    /// memtables are already over their limit.
    fn apply_early_if_room(&mut self, tree: &Tree) -> Result<bool> {
        self.has_held_back = self.awaits_room(tree);
        if self.has_held_back { Ok(false) } else { self.apply_early(tree) }
    }

    /// Whether there are early entries while the memtables are over their limit.
    fn awaits_room(&self, tree: &Tree) -> bool {
        tree.is_overrun() && self.pipeline.has_early()
    }

    /// Applies the early entries that are next in log order. Returns true if it stopped because the
    /// memtables are over their limit.
    fn apply_early(&mut self, tree: &Tree) -> Result<bool> {
        while let Some(item) = self.pipeline.take_early(tree.applied()) {
            let payload = item.early.as_ref().expect("an early entry has a copy");
            if self.apply(tree, item.index, payload, Some(&item))? && tree.is_overrun() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Applies one entry unless it is already applied. Returns whether a memtable was sealed.
    fn apply(
        &mut self,
        tree: &Tree,
        index: Index,
        payload: &[u8],
        item: Option<&QueueItem<Arc<Memtable>>>,
    ) -> Result<bool> {
        // An early entry arrives a second time from the WAL, once it is durable.
        let applied = tree.applied();
        if index <= applied {
            return Ok(false);
        }
        // An entry that fails on a corrupt table does not stop a replica, but the reader has passed
        // it. If compaction then removes that table before a checkpoint arrives, the next entry
        // gets here. Applying it would make this replica differ from the others.
        if index.0 != applied.0 + 1 {
            let reason =
                format!("entry {} has failed; reopen the store to retry it", applied.0 + 1);
            return Err(Error::Stopped { reason });
        }

        if let Some(postponed) = &self.postponed {
            assert_eq!(postponed.index, index, "no entry passes a postponed one");
            return self.repeat_postponed(tree).map(|()| true);
        }
        let entry = Entry::decode(index, payload)?;

        // If the writer has put its rows into the next memtable, the active one must be sealed
        // first, so that the entry is applied to the memtable that has its rows. Otherwise later
        // writes could go to the older memtable, and these rows would hide them, because a lookup
        // stops at the newest memtable that has the key (invariant E2b).
        let memtable = item.and_then(|item| item.memtable.as_ref());
        let mut is_active = memtable.is_some_and(|memtable| tree.is_active(memtable));
        let starts_next = !is_active
            && memtable.is_some_and(|memtable| tree.is_next(memtable))
            && !canary!("engine/next-memtable-not-started");
        if starts_next {
            self.seal(tree);
            is_active = true;
        }

        // Any error from here on leaves the flag set, which keeps the state machine's state from
        // being saved.
        self.is_mid_entry = true;
        self.is_repeatable = self.machine.can_repeat();
        let (joined, deletions) = self.join_fragments(tree, &entry)?.unzip();
        let entry = joined.as_ref().map_or(entry, |(join, command)| join.entry(&entry, command));
        if std::mem::replace(&mut self.observed, index) != index {
            catch_panic(index, || self.machine.observe(&entry))?;
        }
        let has_rows = is_active || canary!("engine/inserted-in-sealed-memtable");
        if has_rows && item.is_some_and(|item| item.is_inserted) {
            tree.publish(index, entry.command);
        } else {
            let end_len = self.execute(tree, &entry, deletions)?;

            // If the command ends with a large batch, its buffer becomes that batch, to avoid a
            // copy. Otherwise a joined command is freed now, before the memtable grows.
            if let Some(len) = end_len {
                tree.stage(index, &self.batch);
                let bytes = joined.map_or_else(|| payload.to_vec(), |(_, command)| command);
                self.batch = Batch::from_end(bytes, len)?;
            } else {
                drop(joined);
            }
            self.apply_batch(tree, index);
        }
        self.is_mid_entry = false;
        debug_assert_eq!(tree.applied(), index, "the entry has taken effect");
        self.log_len += payload.len();

        let seals = tree.wants_seal() && !self.defers_seal(tree, index);
        if seals {
            self.seal(tree);
        }
        Ok(starts_next || seals)
    }

    /// If `entry` is a `JOIN`, reassembles the large command from the fragments that earlier
    /// entries have stored. Also returns the deletions that remove those fragments.
    fn join_fragments(&self, tree: &Tree, entry: &Entry<'_>) -> Result<Option<(Joined, Batch)>> {
        if entry.header.kind != EntryKind::JOIN || !self.keeps_state {
            return Ok(None);
        }

        let join = Join::decode(entry.command)?;
        let mut deletions = Batch::new();
        let mut view = tree.view();
        if join.len as usize >= LARGE_BATCH_LEN {
            // The fragments are never read again, and would displace much of the block cache.
            view = view.with_mode(ReadMode::Uncached);
        }
        let command = join.take_stored(&view, &mut deletions)?;
        Ok(Some(((join, command), deletions)))
    }

    /// Executes an entry, and collects its writes in `self.batch`. The `deletions` of its fragments
    /// are inserted into the memtable, where they stay invisible until the entry is applied.
    ///
    /// Returns a length if the last bytes of the command are a further batch of writes (see
    /// `Changes::put_command_end`).
    fn execute(
        &mut self,
        tree: &Tree,
        entry: &Entry<'_>,
        mut deletions: Option<Batch>,
    ) -> Result<Option<usize>> {
        let index = entry.index;
        let mut end_len = None;
        self.batch.clear();
        match entry.header.kind {
            // A `NOOP` with a term is the first entry of a new leader. Fragments of earlier terms
            // can then never be joined, so they are deleted. Term 0 marks any other `NOOP`.
            EntryKind::NOOP if entry.header.term == 0 || !self.keeps_state => {}
            EntryKind::NOOP => {
                let state = AtApplied::new(tree);
                fragment::discard_abandoned(&state, entry.header.term, &mut self.batch)?;
            }
            kind if kind.is_fragmenting() && !self.keeps_state => {}
            EntryKind::FRAGMENT => fragment::store(entry, &mut self.batch)?,
            EntryKind::DISCARD => fragment::discard(&mut self.batch)?,
            EntryKind::BATCH | EntryKind::KEYSPACE if !self.keeps_state => {}
            EntryKind::BATCH => self.batch.load(entry.command)?,
            EntryKind::KEYSPACE => {
                self.change_keyspaces(tree, index, entry.command, deletions.take())?
            }
            _ => {
                let base = AtApplied::new(tree);
                let mut changes = Changes::of_entry(&base, &mut self.batch);
                catch_panic(index, || self.machine.apply(entry, &mut changes))??;
                self.is_repeatable = false;

                match changes.into_deferred().filter(|_| self.keeps_state) {
                    Some(Deferred::KeyspaceCommand(command)) => {
                        self.change_keyspaces(tree, index, &command, deletions.take())?;
                    }
                    Some(Deferred::CommandEnd(len)) => end_len = Some(len),
                    None => {}
                }
            }
        }

        if !self.keeps_state {
            self.batch.clear();
        }
        if let Some(deletions) = &deletions {
            tree.stage(index, deletions);
        }
        Ok(end_len)
    }

    fn apply_batch(&mut self, tree: &Tree, index: Index) {
        if self.batch.encoded().len() > REUSED_BATCH_LEN_MAX {
            tree.apply_owned(index, std::mem::take(&mut self.batch));
        } else {
            tree.apply(index, &self.batch);
        }
    }

    /// Executes a keyspace command, together with the writes that its entry has made.
    fn change_keyspaces(
        &mut self,
        tree: &Tree,
        index: Index,
        command: &[u8],
        deletions: Option<Batch>,
    ) -> Result<()> {
        self.is_repeatable = false;
        let mut writes = std::mem::take(&mut self.batch);
        for op in deletions.iter().flat_map(Batch::ops) {
            writes.push(op)?;
        }

        let decoded = keyspace_entry::decode(command)?;
        if !matches!(decoded, Decoded::Ingest(_)) {
            // Changing the catalogue of keyspaces makes this index visible to readers. The writes
            // must be in the memtable by then, or a reader could see half of the entry.
            tree.stage(index, &writes);
        }

        match decoded {
            Decoded::Create(name) => tree.create_keyspace(index, name).map(drop),
            // Dropping a keyspace that does not exist has no effect, on every replica.
            Decoded::Drop(keyspace) => match tree.drop_keyspace(index, keyspace) {
                Err(Error::UnknownKeyspace { .. }) => Ok(()),
                dropped => dropped,
            },
            Decoded::Rename(renaming) => tree.rename_keyspaces(index, &renaming),
            Decoded::Ingest(ingest) => self.ingest(tree, index, (command, ingest.source), writes),
        }
    }

    /// Makes one attempt at an ingestion, and postpones it after any error that may pass. A replica
    /// that lacks space tries again by itself. Otherwise the store stops until it is resumed.
    fn ingest(
        &mut self,
        tree: &Tree,
        index: Index,
        (command, source): (&[u8], IngestSource<'_>),
        writes: Batch,
    ) -> Result<()> {
        // An ingestion seals the active memtable (see `tree/ingest.rs`).
        self.sealed = true;
        self.log_len = 0;
        let is_replica = self.limit != NO_LIMIT;
        let began = tree.storage.disk.now();

        let Err(error) = tree.ingest(index, source, &writes, self.machine.state()) else {
            tree.is_ingestion_postponed.store(false, Ordering::Relaxed);
            return Ok(());
        };
        if !may_pass(&error) {
            return Err(error);
        }
        // If another thread has completed the ingestion's flush meanwhile, nothing is postponed,
        // and the entry has succeeded.
        if is_replica && error.is_full() && !tree.postpone_ingestion(index)? {
            return Ok(());
        }

        let now = tree.storage.disk.now();
        let due = now + INGESTION_PAUSE + now.saturating_sub(began) * INGESTION_PAUSE_FACTOR;
        self.postponed = Some(Postponed { index, command: command.into(), writes, due });
        Err(error)
    }

    /// Returns whether a full memtable should stay active, because writers have already inserted
    /// the rows of entries after `applied` into it. Sealing it now would waste the memory of those
    /// rows, and the applier would have to insert them again.
    fn defers_seal(&self, tree: &Tree, applied: Index) -> bool {
        let state = tree.state();
        let first = self.pipeline.first_with_rows(|memtable| Arc::ptr_eq(memtable, &state.active));

        // The delay is bounded. Writers no longer choose a full memtable, but the applier adds the
        // other entries between theirs to it. Once it is overdue, it waits only for the very next
        // entry.
        first.is_some_and(|first| first.0 == applied.0 + 1 || !tree.is_seal_overdue())
    }

    fn seal(&mut self, tree: &Tree) {
        debug_assert!(!self.is_mid_entry, "the saved state is that of the applied index");
        tree.seal(self.machine.state());
        self.sealed = true;
        self.log_len = 0;
    }

    fn check(&self) -> Result<()> {
        self.failed.as_ref().map_or(Ok(()), |error| Err(stopped_by(error)))
    }

    /// Like [`check`](Applier::check), but also notifies the state machine again, because entries
    /// may have been appended since it was first notified.
    fn check_appended(&mut self) -> Result<()> {
        self.check().inspect_err(|error| notify_failure(&mut *self.machine, error))
    }
}

/// Returns the error that the callers of a store get once `cause` has stopped it.
fn stopped_by(cause: &Error) -> Error {
    match cause {
        Error::Stopped { reason } => Error::Stopped { reason: reason.clone() },
        Error::ApplyPanicked { index, message } => {
            Error::ApplyPanicked { index: *index, message: message.clone() }
        }
        error => Error::Stopped { reason: error.to_string() },
    }
}

/// Returns whether `error` ends once the disk works and has room.
fn may_pass(error: &Error) -> bool {
    error.is_full()
        || matches!(error, Error::ReadOnly { .. } | Error::Wal(strandline_wal::Error::Io { .. }))
}

/// Runs a call into the state machine for the entry at `index`, and turns a panic into an error.
///
/// The entry's writes are still only in the applier's batch, so the tree is unchanged. The state
/// machine may be inconsistent, but `is_mid_entry` keeps its state from being saved.
fn catch_panic<T>(index: Index, call: impl FnOnce() -> T) -> Result<T> {
    catch_unwind(AssertUnwindSafe(call)).map_err(|payload| {
        let message = payload.downcast_ref::<String>().map(String::as_str);
        let message = message.or_else(|| payload.downcast_ref::<&str>().copied());
        Error::ApplyPanicked { index, message: message.unwrap_or("no message").to_owned() }
    })
}

/// Calls [`StateMachine::failed`]. A state machine that has panicked once may panic again, and the
/// store has stopped either way.
fn notify_failure(machine: &mut dyn StateMachine, error: &Error) {
    let _ = catch_unwind(AssertUnwindSafe(|| machine.failed(error)));
}

/// Returns the error for a store that stopped because a thread panicked while applying entries.
pub(crate) fn panicked() -> Error {
    let reason = "a thread panicked; reopen the store";
    Error::Stopped { reason: reason.into() }
}
