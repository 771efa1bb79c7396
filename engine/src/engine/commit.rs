//! Applies committed entries exactly once, in log order.
//!
//! In a standalone store an entry is committed when it is durable. The thread that completes a WAL
//! write calls [`Committer::apply_durable`] through the WAL's hook. It reads the new entries from
//! the WAL's buffers and applies them before the waiting writers are woken. The same code replays
//! the WAL when the store is opened.
//!
//! In a replica ([`Commit::External`](crate::Commit)) an entry is committed when a quorum has it.
//! Entries are then applied only up to a limit that the replica raises.
//!
//! An entry written at [`Durability::Memory`](crate::Durability) is committed as soon as all
//! earlier entries are. Such an *early* entry waits in the [pipeline](super::pipeline), and is
//! applied by its writer or by whichever thread applies the entry before it.
//!
//! The writer of a batch has usually inserted its rows already, so applying it only makes them
//! visible. If their memtable has been sealed in the meantime, they are inserted again.
//!
//! The hook cannot sync the WAL, so it cannot flush early entries. While the memtables are far over
//! their limit, it therefore holds them back until they are durable.

use std::cell::OnceCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use strandline_disk::canary;
use strandline_wal::{Lsn, Reader, Records, Wal};

use crate::engine::changes::{Changes, Deferred};
use crate::engine::pipeline::{Pipeline, Slot};
use crate::memtable::Memtable;
use crate::table::ReadMode;
use crate::tree::lsm::Tree;
use crate::tree::view::View;
use crate::types::batch::LARGE_BATCH_LEN;
use crate::types::fragment::{self, Join};
use crate::types::keyspace_entry::{self, Decoded};
use crate::types::read::{Pair, Range, Read};
use crate::{
    Batch, CheckpointInstall, Entry, EntryKind, Error, Index, IngestSource, KeyspaceId, Result,
    StateMachine, Value,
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

/// An ingestion that has found the disk full pauses for this time, plus a multiple of the time that
/// its attempt took. Each attempt may fill the disk for the other stores too.
const INGESTION_PAUSE: Duration = Duration::from_secs(1);
const INGESTION_PAUSE_FACTOR: u32 = 4;

/// An ingestion that waits for disk space. The state machine has executed its entry already.
struct Postponed {
    index: Index,
    command: Vec<u8>,
    /// The other writes of the entry.
    writes: Batch,
    /// The time of the next attempt, by the disk's clock.
    due: Duration,
}

/// A `JOIN` entry, and the command that its fragments make up.
type Joined = (Join, Vec<u8>);

/// Applies committed entries to the engine and owns the state machine.
pub(crate) struct Committer {
    tree: Arc<Tree>,
    applier: Mutex<Applier>,
    /// Shared with the applier.
    pipeline: Arc<Pipeline<Arc<Memtable>>>,
    /// Whether an error has stopped the store. Every write checks this, so it is kept outside the
    /// applier's lock.
    has_failed: AtomicBool,
}

/// The state of the apply loop. One thread at a time holds it.
pub(super) struct Applier {
    machine: Box<dyn StateMachine>,
    /// Reads durable entries from the WAL. `None` until replay starts.
    reader: Option<Reader>,
    /// Records that were read from the WAL but not all applied.
    unfinished: Option<Records>,
    /// Entries after this index are not applied, even if they are durable.
    limit: Index,
    /// False if the writes of entries are discarded.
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
        // An engine that was opened without tables may have lost the state machine's state.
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
            postponed: None,
            failed: None,
        };
        Ok(Self {
            tree,
            applier: Mutex::new(applier),
            pipeline,
            has_failed: AtomicBool::new(false),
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
                // Failing to open would make the earlier state unreachable, and invite a restart
                // loop.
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

    /// Lowers the limit to the applied index.
    pub(crate) fn forget_limit(&self) {
        self.lock().limit = self.tree.applied();
    }

    /// Applies durable entries up to `index`, stopping early if the engine stalls. Returns whether
    /// a memtable was sealed.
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
        self.has_failed.store(true, Ordering::Release);
        let error = applier.failed.insert(error);
        notify_failure(&mut *applier.machine, error);
    }

    /// Replaces the engine's state and the state machine's state with a checkpoint.
    pub(crate) fn install(&self, install: &CheckpointInstall) -> Result<()> {
        let mut applier = self.lock();
        // A checkpoint from a replica that did apply the entry recovers from a panic.
        if !matches!(applier.failed, Some(Error::ApplyPanicked { index, .. }) if index <= install.index())
        {
            applier.check()?;
        }
        // If this fails, the old state remains in use.
        self.tree.finish_install(install)?;
        applier.unfinished = None;
        applier.reader = None;
        applier.postponed = None;
        if applier.limit != Index(u64::MAX) {
            // The replica reports its commit index again, which may at first be lower.
            applier.limit = install.index();
        }
        let restored = applier.machine.restore(install.machine_state());
        self.tree.is_restoring.store(false, Ordering::Release);
        self.tree.discard_preparations();
        restored?;
        applier.is_mid_entry = false;
        applier.failed = None;
        self.has_failed.store(false, Ordering::Release);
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

    /// Applies every durable entry. Returns whether a memtable was sealed.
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
            applier.check_appended()?;
            let is_overrun = match applier.apply_early(&self.tree) {
                Ok(is_overrun) => is_overrun,
                Err(error) => {
                    self.fail(&mut applier, error);
                    applier.check()?;
                    false
                }
            };
            applier.machine.published(self.tree.applied());
            if !is_overrun {
                return Ok(std::mem::take(&mut applier.sealed));
            }
            drop(applier);
            relieve();
        }
    }

    /// Returns the error that stopped the store, if any.
    pub(crate) fn check(&self) -> Result<()> {
        if self.has_failed.load(Ordering::Acquire) || self.applier.is_poisoned() {
            self.lock().check()
        } else {
            Ok(())
        }
    }

    /// Notifies the state machine that the WAL has failed and pending entries will not be applied.
    pub(crate) fn log_failed(&self, error: &Error) {
        notify_failure(&mut *self.lock().machine, error);
    }

    /// Returns whether the oldest sealed memtable can be flushed once `durable` is durable.
    pub(crate) fn awaits_flush(&self, durable: Index) -> bool {
        self.tree.state().sealed.last().is_some_and(|sealed| sealed.last <= durable)
    }

    /// Seals the active memtable regardless of its size.
    pub(crate) fn seal(&self) -> Result<()> {
        let mut applier = self.lock();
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
    /// Whether a replica may apply its next entry now.
    fn may_continue(&self, tree: &Tree) -> bool {
        match &self.postponed {
            // A stall may be due to the memtable that only the next attempt flushes.
            Some(postponed) => tree.storage.disk.now() >= postponed.due,
            None => !tree.stalled(),
        }
    }

    /// Applies the next run of records from the WAL. Returns false if there were none.
    fn apply_some(&mut self, tree: &Tree) -> Result<bool> {
        if self.limit <= tree.applied() {
            return Ok(false);
        }

        let records = match (self.unfinished.take(), &mut self.reader) {
            (Some(records), _) => Some(records),
            (None, Some(reader)) => {
                // Early entries may already be flushed and trimmed from the WAL.
                reader.skip_to(Lsn(tree.applied().0 + 1));
                reader.next_records()?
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

            let slot = self.pipeline.take_durable(Index(lsn.0));
            let applied = self.apply(tree, Index(lsn.0), record.payload, slot.as_ref());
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

        if is_overrun || records.end().0 > self.limit.0.saturating_add(1) {
            self.unfinished = Some(records);
        }
        // If these must wait for room, the next call finds that out.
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
        while let Some(slot) = self.pipeline.take_early(tree.applied()) {
            let payload = slot.early.as_ref().expect("an early entry has a copy");
            if self.apply(tree, slot.index, payload, Some(&slot))? && tree.is_overrun() {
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
        slot: Option<&Slot<Arc<Memtable>>>,
    ) -> Result<bool> {
        if index <= tree.applied() {
            return Ok(false);
        }
        if let Some(postponed) = self.postponed.take() {
            assert_eq!(postponed.index, index, "no entry passes a postponed one");
            self.batch = postponed.writes;
            self.change_keyspaces(tree, index, &postponed.command, None)?;
            self.is_mid_entry = false;
            return Ok(true);
        }
        let entry = Entry::decode(index, payload)?;

        // If the next memtable had rows of an entry that was applied to this one, they would hide
        // the later writes in this one.
        let memtable = slot.and_then(|slot| slot.memtable.as_ref());
        let mut is_active = memtable.is_some_and(|memtable| tree.is_active(memtable));
        let starts_next = !is_active
            && memtable.is_some_and(|memtable| tree.is_next(memtable))
            && !canary!("engine/next-memtable-not-started");
        if starts_next {
            self.seal(tree);
            is_active = true;
        }

        self.is_mid_entry = true;
        let (joined, deletions) = self.join_fragments(tree, &entry)?.unzip();
        let entry = joined.as_ref().map_or(entry, |(join, command)| join.entry(&entry, command));
        catch_panic(index, || self.machine.observe(&entry))?;
        let has_rows = is_active || canary!("engine/inserted-in-sealed-memtable");
        if has_rows && slot.is_some_and(|slot| slot.is_inserted) {
            tree.publish(index, entry.command);
        } else {
            let end_len = self.execute(tree, &entry, deletions)?;

            // A joined command becomes the batch, or else is freed before the memtable grows.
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
        self.log_len += payload.len();

        let seals = tree.wants_seal() && !self.defers_seal(tree, index);
        if seals {
            self.seal(tree);
        }
        Ok(starts_next || seals)
    }

    /// Returns the whole command if `entry` is a `JOIN`, and the deletions of its fragments.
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

    /// Collects the writes of an entry in `batch`, and stages the `deletions` of its fragments. If
    /// the end of its command has further writes, returns their length.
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
            // Without a term, it is not the first entry of a leader.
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
                let mut changes = Changes::new(&base, &mut self.batch);
                catch_panic(index, || self.machine.apply(entry, &mut changes))??;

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
        let mut writes = std::mem::take(&mut self.batch);
        for op in deletions.iter().flat_map(Batch::ops) {
            writes.push(op)?;
        }

        let decoded = keyspace_entry::decode(command)?;
        if !matches!(decoded, Decoded::Ingest(_)) {
            // The change of the catalogue makes the index visible, so the writes go first.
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

    /// Makes one attempt at an ingestion. If it fails for lack of space, a replica postpones it.
    fn ingest(
        &mut self,
        tree: &Tree,
        index: Index,
        (command, source): (&[u8], IngestSource<'_>),
        writes: Batch,
    ) -> Result<()> {
        self.sealed = true;
        self.log_len = 0;
        let is_replica = self.limit != Index(u64::MAX);
        let began = tree.storage.disk.now();

        match tree.ingest(index, source, &writes, self.machine.state()) {
            Ok(()) => tree.is_ingestion_postponed.store(false, Ordering::Relaxed),
            Err(error) if !is_replica || !error.is_full() => return Err(error),
            Err(error) => {
                if tree.postpone_ingestion(index)? {
                    let now = tree.storage.disk.now();
                    let took = now.saturating_sub(began);
                    let due = now + INGESTION_PAUSE + took * INGESTION_PAUSE_FACTOR;
                    self.postponed =
                        Some(Postponed { index, command: command.into(), writes, due });
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    /// Returns whether the full memtable stays active for the rows of entries after `applied`. They
    /// count towards its size, and would have to be inserted again.
    fn defers_seal(&self, tree: &Tree, applied: Index) -> bool {
        let state = tree.state();
        let first = self.pipeline.first_with_rows(|memtable| Arc::ptr_eq(memtable, &state.active));

        // Writers stop choosing a full memtable, but the entries between theirs still add to it.
        first.is_some_and(|first| first.0 == applied.0 + 1 || !tree.is_seal_overdue())
    }

    fn seal(&mut self, tree: &Tree) {
        tree.seal(self.machine.state());
        self.sealed = true;
        self.log_len = 0;
    }

    fn check(&self) -> Result<()> {
        match &self.failed {
            Some(Error::Stopped { reason }) => Err(Error::Stopped { reason: reason.clone() }),
            Some(Error::ApplyPanicked { index, message }) => {
                Err(Error::ApplyPanicked { index: *index, message: message.clone() })
            }
            Some(error) => Err(Error::Stopped { reason: error.to_string() }),
            None => Ok(()),
        }
    }

    /// Like [`check`](Applier::check), but also notifies the state machine again, because entries
    /// may have been appended since it was first notified.
    fn check_appended(&mut self) -> Result<()> {
        self.check().inspect_err(|error| notify_failure(&mut *self.machine, error))
    }
}

/// Runs a call into the state machine for the entry at `index`, and turns a panic into an error.
///
/// The entry's writes are still only in the applier's batch, so the engine is unchanged. The state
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

/// Reads the engine's state as of the last applied entry.
struct AtApplied<'a> {
    tree: &'a Tree,
    /// Created by the first range read.
    view: OnceCell<View>,
}

impl<'a> AtApplied<'a> {
    fn new(tree: &'a Tree) -> Self {
        Self { tree, view: OnceCell::new() }
    }
}

impl Read for AtApplied<'_> {
    fn find_keyspace(&self, name: &str) -> Option<KeyspaceId> {
        self.tree.keyspace(name)
    }

    fn has_keyspace(&self, keyspace: KeyspaceId) -> bool {
        self.tree.has_keyspace(keyspace)
    }

    fn get(&self, keyspace: KeyspaceId, key: &[u8]) -> Result<Option<Value>> {
        self.tree.get(keyspace, key)
    }

    fn range<'a>(
        &'a self,
        keyspace: KeyspaceId,
        range: Range,
    ) -> Box<dyn Iterator<Item = Result<Pair>> + 'a> {
        self.view.get_or_init(|| self.tree.view()).range(keyspace, range)
    }
}
