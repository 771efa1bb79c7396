//! Background work in bounded slices: flushes, compactions and file removal.
//!
//! Each call does a small amount of work and returns, so the caller can be a background thread, a
//! writer that helps, or a simulator. A slice takes long only when it waits for an fsync.
//!
//! One flush and several compactions can be in progress at once. Each compaction occupies a *slot*.
//! Several threads can work on different slots in parallel, and a single thread takes them in turn.
//!
//! Every job ends the same way: its tables are opened, one edit is appended to the manifest, and
//! the state is replaced. Obsolete files are removed once no reader uses them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::Duration;

use crate::compaction::Compaction;
use crate::compaction::claims::{Claim, Claims};
use crate::compaction::flush::Flush;
use crate::compaction::picker::{ManualCompaction, Task};
use crate::compaction::scheduler::{Scheduler, pick_manual};
use crate::manifest::edit::{Edit, Flushed};
use crate::manifest::version::Version;
use crate::table::{Table, TableId, TableMeta};
use crate::tree::engine::{ERROR_LOCK, LIST_LOCK};
use crate::tree::view::State;
use crate::{Engine, Error, Index, Result};

/// The outcome of a call of [`Engine::work`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Worked {
    /// There was nothing to do. That changes only when a memtable is sealed, the log is synced, or
    /// a view is dropped.
    Idle,
    /// A slice of work was done, and there may be more.
    Done,
}

/// The approximate bytes of cells that one slice processes: a few milliseconds at 100 MB/s.
pub(crate) const SLICE_LEN: usize = 256 << 10;

/// The maximum number of files that one slice removes.
const REMOVALS_PER_SLICE: usize = 8;

/// The number of slots of an engine whose owner drives it. It does not depend on the machine, so
/// that a simulation runs the same everywhere.
pub(crate) const SLOTS_DEFAULT: usize = 3;

/// How long a manual compaction sleeps while other threads run the jobs that it waits for.
const MANUAL_PAUSE: Duration = Duration::from_millis(1);

/// The `expect` message for the locks of compaction.
const COMPACTION_LOCK: &str = "no earlier compaction panicked";

/// Holds a running compaction. It is locked during each slice.
pub(crate) type Slot = Mutex<Option<Compaction>>;

/// The state that all slots share. It is locked to start a compaction and to install one, so the
/// claims always match the current version.
#[derive(Default)]
pub(crate) struct Compacting {
    /// The claim of each running compaction, by slot.
    claims: BTreeMap<usize, Claim>,
    /// The number of the last version that had nothing to start.
    idle_at: Option<u64>,
    /// The number of manual compactions in progress.
    manual: usize,
    /// The tables on which a compaction has failed, each with the index up to which that compaction
    /// knew the range deletions. Compaction works around them.
    corrupt: BTreeMap<TableId, Index>,
    scheduler: Scheduler,
}

impl Compacting {
    fn claims(&self) -> Claims {
        Claims::new(self.claims.values().cloned().collect())
    }

    /// Forgets the corrupt tables that are gone. It also gives another chance to those in which
    /// a range has been deleted since, because compaction does not read blocks that are hidden.
    fn review_corrupt(&mut self, version: &Version) {
        self.corrupt.retain(|id, failed_at| {
            version.tables().map(|table| table.meta()).any(|table| {
                let mut tombstones =
                    version.range_tombstones.overlapping(&table.smallest, &table.largest);
                table.id == *id && tombstones.all(|tombstone| tombstone.index <= *failed_at)
            })
        });
    }

    /// Ends the claim of a slot, which may let another task start.
    fn release(&mut self, slot: usize) {
        self.claims.remove(&slot);
        self.idle_at = None;
    }
}

impl Engine {
    /// Runs one slice of background work, preferring flushes to compactions. A memtable is flushed
    /// only if all its entries are at or below `synced`, so a table never holds an entry that the
    /// log could still lose.
    ///
    /// # Errors
    ///
    /// If the disk fails or a table is corrupt. After [`is_full`](strandline_wal::Error::is_full)
    /// nothing has changed and the call can be retried. Corruption found by a compaction is
    /// returned once for each table. Compaction then avoids that table until some of its keys are
    /// deleted as a range. [`Error::ReadOnly`] means that the manifest can no longer be written.
    pub fn work(&self, synced: Index) -> Result<Worked> {
        if self.flush_work(synced)? == Worked::Done {
            return Ok(Worked::Done);
        }
        self.compact_work()
    }

    /// Like [`work`](Engine::work), but runs only flushes.
    ///
    /// # Errors
    ///
    /// The same as [`work`](Engine::work).
    pub fn flush_work(&self, synced: Index) -> Result<Worked> {
        let _guard = self.storage.lock_for_changes()?;
        let mut flushing = match self.flushing.try_lock() {
            Ok(flushing) => flushing,
            Err(TryLockError::WouldBlock) => return Ok(Worked::Idle),
            Err(TryLockError::Poisoned(_)) => panic!("an earlier flush panicked"),
        };

        if flushing.is_none() {
            *flushing = self.next_flush(synced)?;
        }
        let Some(flush) = flushing.as_mut() else { return Ok(Worked::Idle) };

        let stepped = flush.step(SLICE_LEN);
        match stepped.and_then(|is_done| is_done.then(|| flush.finish()).transpose()) {
            Ok(None) => self.counters().slices += 1,
            Ok(Some(edit)) => {
                self.install_flush(&flushing.take().expect("a job is running"), edit)?
            }
            Err(error) => {
                flushing.take().expect("a job is running").abandon();
                return Err(error);
            }
        }
        Ok(Worked::Done)
    }

    /// Returns whether the sealed memtables hold more than twice the amount at which writes stall.
    /// This happens when entries write much more than their own size.
    pub(crate) fn is_overrun(&self) -> bool {
        let sealed = self.state().sealed_size();
        sealed > 2 * self.memtable_size().saturating_mul(self.options.sealed_max + 1)
    }

    /// Returns whether a thread is running a slice of a flush.
    pub(crate) fn is_flushing(&self) -> bool {
        matches!(self.flushing.try_lock(), Err(TryLockError::WouldBlock))
    }

    fn next_flush(&self, synced: Index) -> Result<Option<Flush>> {
        let state = self.state();
        let Some(oldest) = state.sealed.last().filter(|oldest| oldest.last <= synced) else {
            return Ok(None);
        };
        self.manifest().check()?;
        let storage = self.storage.clone();
        Flush::new(Arc::clone(oldest), &state.version, storage, &self.options).map(Some)
    }

    fn install_flush(&self, flush: &Flush, added: Edit) -> Result<()> {
        let sealed = &flush.sealed;
        let tables = &added.tables();
        let machine_state = sealed.machine_state.clone();
        let edit = Edit {
            flushed: Some(Flushed { index: sealed.last, machine_state }),
            keyspaces: sealed.keyspaces.changed_since(&self.manifest().contents().keyspaces),
            ..added
        };
        self.install(edit, tables, |state| {
            let flushed = state.sealed.pop().expect("the flushed memtable is sealed");
            assert!(Arc::ptr_eq(&flushed, sealed), "memtables are flushed oldest first");
        })?;

        let mut counters = self.counters();
        counters.flushes += 1;
        counters.flushed_bytes += tables.iter().map(|table| table.size).sum::<u64>();
        Ok(())
    }

    /// Like [`work`](Engine::work), but runs no flushes.
    ///
    /// # Errors
    ///
    /// The same as [`work`](Engine::work).
    pub fn compact_work(&self) -> Result<Worked> {
        self.compact_any(None)
    }

    /// Runs a manual compaction to its end. Other threads may help with its jobs.
    pub(crate) fn compact_manually(&self, manual: &ManualCompaction) -> Result<()> {
        let run = || loop {
            if self.compact_any(Some(manual))? == Worked::Done {
                continue;
            }
            let compacting = self.compacting();
            let is_done = compacting.claims.is_empty()
                && pick_manual(&self.state().version, manual, &self.options).is_none();
            if is_done {
                return Ok(());
            }
            drop(compacting);
            std::thread::sleep(MANUAL_PAUSE);
        };

        self.compacting().manual += 1;
        let result = run();
        self.compacting().manual -= 1;
        result
    }

    /// Runs one slice in the next slot that has work.
    fn compact_any(&self, manual: Option<&ManualCompaction>) -> Result<Worked> {
        let first = self.next_slot.fetch_add(1, Ordering::Relaxed) % self.slots.len();
        for slot in (first..self.slots.len()).chain(0..first) {
            if self.compact_in(slot, manual)? == Worked::Done {
                return Ok(Worked::Done);
            }
        }
        Ok(Worked::Idle)
    }

    /// Runs one slice of the compaction in `slot`, or starts one there. It is idle if another
    /// thread is working on that slot.
    pub(crate) fn compact_in(
        &self,
        slot: usize,
        manual: Option<&ManualCompaction>,
    ) -> Result<Worked> {
        let _guard = self.storage.lock_for_changes()?;
        // Remove files first. Under load there is always something to compact, and on a full disk
        // only removal frees space.
        if self.remove_obsolete() == Worked::Done {
            return Ok(Worked::Done);
        }

        let mut job = match self.slots[slot].try_lock() {
            Ok(job) => job,
            Err(TryLockError::WouldBlock) => return Ok(Worked::Idle),
            Err(TryLockError::Poisoned(_)) => panic!("an earlier compaction panicked"),
        };
        let worked = match &*job {
            Some(_) => self.continue_compaction(slot, &mut job),
            None => self.start_next(slot, &mut job, manual),
        };

        if let Err(error) = &worked {
            self.compacting().scheduler.is_disk_full |= error.is_full();
            // If the job is already gone, the error came from installing its output, not from its
            // inputs.
            if let Some(job) = &*job {
                self.note_corrupt_input(job, error);
            }
            self.abandon(slot, &mut job);
        }
        worked
    }

    /// If `job` has failed on a corrupt input, reports that and keeps later jobs away from it.
    fn note_corrupt_input(&self, job: &Compaction, error: &Error) {
        let is_input_corrupt = match error {
            Error::Wal(strandline_wal::Error::Corruption { .. }) => true,
            // Only an unreadable input counts. An unreadable output is simply written again.
            Error::Wal(error) => error.is_unreadable() && self.corruption().is_some(),
            _ => false,
        };
        if !is_input_corrupt {
            return;
        }

        // A rewrite of value files also reads the tables that point to them. If one of those is
        // corrupt, avoiding the inputs still keeps the job from being repeated.
        let is_known =
            |id: &TableId| self.cache.corruption_log.find(|known| known == *id).is_some();
        let mut corrupt: Vec<_> = job.inputs().filter(is_known).collect();
        if corrupt.is_empty() {
            corrupt.extend(job.inputs());
        }

        let mut compacting = self.compacting();
        compacting.corrupt.extend(corrupt.into_iter().map(|id| (id, job.purged)));
        *self.compaction_corruption.write().expect(ERROR_LOCK) = Some(error.to_string());
    }

    /// Lets compaction read every table again, after the state has been replaced.
    pub(crate) fn forget_corrupt_inputs(&self) {
        self.compacting().corrupt.clear();
        *self.compaction_corruption.write().expect(ERROR_LOCK) = None;
    }

    fn compacting(&self) -> MutexGuard<'_, Compacting> {
        self.compacting.lock().expect(COMPACTION_LOCK)
    }

    /// Abandons the compaction in a slot, if there is one, and removes its output.
    fn abandon(&self, slot: usize, job: &mut Option<Compaction>) {
        if let Some(job) = job.take() {
            job.abandon();
            self.compacting().release(slot);
        }
    }

    /// Runs `write` with the disk space that compactions were holding: their unfinished output, and
    /// the inputs that they have replaced.
    pub(crate) fn with_space_of_compactions<T>(&self, write: impl FnOnce() -> T) -> Result<T> {
        let guard = self.storage.lock_for_changes()?;
        let _slots = self.suspend_compactions();
        while self.remove_obsolete() == Worked::Done {}

        // The write may flush, which takes this lock too.
        drop(guard);
        Ok(write())
    }

    /// Abandons all compactions. None starts until the result is dropped.
    pub(crate) fn suspend_compactions(&self) -> Vec<MutexGuard<'_, Option<Compaction>>> {
        let mut jobs: Vec<_> =
            self.slots.iter().map(|slot| slot.lock().expect(COMPACTION_LOCK)).collect();
        for (slot, job) in jobs.iter_mut().enumerate() {
            self.abandon(slot, job);
        }
        jobs
    }

    /// Runs one slice of the compaction in `job`, and installs it if that was the last.
    fn continue_compaction(&self, slot: usize, job: &mut Option<Compaction>) -> Result<Worked> {
        let running = job.as_mut().expect("a job is running");
        if !running.step(SLICE_LEN)? {
            self.counters().slices += 1;
            return Ok(Worked::Done);
        }
        let mut edit = running.finish()?;
        let finished = job.take().expect("a job is running");

        // Only compactions change the garbage totals, so they stay as they are under this lock.
        let mut compacting = self.compacting();
        compacting.release(slot);
        finished.record_garbage(&mut edit, &self.state().version.values);
        self.install_compaction(&finished, edit)?;
        Ok(Worked::Done)
    }

    /// Starts the most urgent task that does not overlap a running one, in an empty slot. A task
    /// that only edits the manifest is completed at once.
    fn start_next(
        &self,
        slot: usize,
        job: &mut Option<Compaction>,
        manual: Option<&ManualCompaction>,
    ) -> Result<Worked> {
        let mut compacting = self.compacting();
        let version = &Arc::clone(&self.state().version);

        let is_short = self.is_short_of_space();
        if std::mem::replace(&mut compacting.scheduler.is_short_of_space, is_short) != is_short {
            compacting.idle_at = None;
        }
        // The reserve of disk space has room for the output of only one compaction.
        let has_room = !is_short || compacting.claims.is_empty();

        if self.is_compaction_corrupt() && compacting.idle_at != Some(version.number) {
            compacting.review_corrupt(version);
            if compacting.corrupt.is_empty() && self.corruption().is_none() {
                *self.compaction_corruption.write().expect(ERROR_LOCK) = None;
            }
        }

        // Regular compactions could keep a manual one waiting for ever. They go first only if
        // stalled writers are waiting for them.
        let is_regular_turn = compacting.manual == 0 || self.stalled();
        let mut task = None;
        if is_regular_turn && has_room && compacting.idle_at != Some(version.number) {
            let claims = compacting.claims().avoiding(compacting.corrupt.keys().copied().collect());
            task = compacting.scheduler.pick(version, &self.options, claims);
            if task.is_none() {
                // A rewrite takes long, and the garbage that arrives meanwhile must not stay hidden.
                let are_tables_idle = compacting.claims.values().all(Claim::is_of_values);
                if are_tables_idle && compacting.scheduler.dead_bytes.estimate_next(version) {
                    return Ok(Worked::Done);
                }
                compacting.idle_at = Some(version.number);
            }
        }
        if let (None, Some(manual)) = (&task, manual) {
            let next = pick_manual(version, manual, &self.options);
            task = compacting.claims().admit(&version.shape(), next);
        }
        let Some(task) = task else { return Ok(Worked::Idle) };

        self.manifest().check()?;
        let claim = Claim::of(&task, &version.shape());
        match task {
            Task::Remove(removed) => {
                self.install(Edit { removed, ..Edit::default() }, &[], |_| ())?
            }
            Task::Move { from, table } => self.move_down(version, from, table)?,
            Task::Merge(inputs) => {
                let storage = self.storage.clone();
                *job = Some(Compaction::new(version, inputs, storage, self.options.table_size));
                let earlier = compacting.claims.insert(slot, claim);
                assert!(earlier.is_none(), "an empty slot has no claim");
            }
        }
        Ok(Worked::Done)
    }

    fn move_down(&self, version: &Version, from: u8, id: TableId) -> Result<()> {
        let level = &version.levels[usize::from(from)];
        let table = level.iter().find(|table| table.meta().id == id);
        let meta = table.expect("the picker knows the version's tables").meta().clone();
        let edit =
            Edit { removed: vec![(from, id)], added: vec![(from + 1, meta)], ..Edit::default() };
        self.install(edit, &[], |_| ())?;
        self.counters().moves += 1;
        Ok(())
    }

    fn install_compaction(&self, job: &Compaction, edit: Edit) -> Result<()> {
        let tables = edit.tables();
        self.install(edit, &tables, |_| ())?;

        let mut counters = self.counters();
        if job.is_rewrite() {
            counters.rewrites += 1;
        } else {
            counters.compactions += 1;
        }
        counters.compaction_read_bytes += job.input_bytes;
        counters.compaction_written_bytes += tables.iter().map(|table| table.size).sum::<u64>();
        Ok(())
    }

    /// Waits for running slices and stops all changes to files, because another engine may own the
    /// directory afterwards. Reads keep working.
    pub(crate) fn close(&self) {
        let mut is_closed = self.storage.is_closed.write().unwrap_or_else(PoisonError::into_inner);
        *is_closed = true;
        // Remove the output of unfinished jobs now, before another engine can reuse the file names.
        // The output of a job that panicked is removed at the next opening.
        if let Ok(mut flushing) = self.flushing.lock()
            && let Some(flush) = flushing.take()
        {
            flush.abandon();
        }
        for job in self.slots.iter().filter_map(|slot| slot.lock().ok()?.take()) {
            job.abandon();
        }
    }

    /// Makes an edit durable and then visible. `tables` are the new files that it adds. If the
    /// append fails, they must not be removed yet; see [`crate::manifest`].
    pub(crate) fn install(
        &self,
        mut edit: Edit,
        tables: &[TableMeta],
        change: impl FnOnce(&mut State),
    ) -> Result<()> {
        let mut manifest = self.manifest();
        edit.next_table = self.storage.next_table.load(Ordering::Relaxed);

        let opened: Result<Vec<Arc<Table>>> =
            tables.iter().map(|table| self.open_table(table)).collect();
        let opened = opened.inspect_err(|_| {
            // No manifest names these tables yet.
            tables.iter().for_each(|table| _ = self.storage.remove(table.id));
        })?;

        // Versions change only under the manifest's lock, so this one stays current.
        let old = Arc::clone(&self.state().version);
        old.forget_range_tombstones(&mut edit);
        let appended = manifest.append(&edit);
        self.counters().manifest = manifest.number();
        if let Err(error) = appended {
            let mut uncertain = self.uncertain.lock().expect(LIST_LOCK);
            uncertain.extend(tables.iter().map(|table| table.id));
            return Err(error);
        }

        let version = Arc::new(old.after(&opened, manifest.contents()));
        let kept: BTreeSet<TableId> = edit.added.iter().map(|(_, table)| table.id).collect();
        let gone: BTreeSet<TableId> = edit.removed.iter().map(|(_, id)| *id).collect();
        let is_gone = |table: &&Arc<Table>| {
            gone.contains(&table.meta().id) && !kept.contains(&table.meta().id)
        };
        let obsolete: Vec<_> = old.tables().filter(is_gone).cloned().collect();

        let flushed = version.flushed;
        self.replace_state(|state| {
            state.version = version;
            change(state);
        });
        self.confirmed.store(flushed.0, Ordering::Release);
        self.obsolete.lock().expect(LIST_LOCK).extend(obsolete);

        // This edit went to a manifest without the failed edits, and no older manifest can come
        // back.
        let uncertain = std::mem::take(&mut *self.uncertain.lock().expect(LIST_LOCK));
        for id in uncertain {
            // A retried checkpoint installation adds the same tables again.
            if !kept.contains(&id) {
                let _ = self.storage.remove(id);
            }
        }
        Ok(())
    }

    /// Removes obsolete tables that no reader uses. A file that cannot be removed is left for the
    /// next opening.
    fn remove_obsolete(&self) -> Worked {
        let mut obsolete = self.obsolete.lock().expect(LIST_LOCK);
        let mut removed = Vec::new();
        // No new reader can reach these tables: the current state does not have them, and every
        // older state holds a reference.
        while removed.len() < REMOVALS_PER_SLICE
            && let Some(unread) = obsolete.iter().position(|table| Arc::strong_count(table) == 1)
        {
            removed.push(obsolete.swap_remove(unread));
        }
        drop(obsolete);

        if removed.is_empty() {
            return Worked::Idle;
        }
        for table in removed {
            let id = table.meta().id;
            drop(table);
            if self.storage.remove(id).is_ok() {
                self.counters().tables_removed += 1;
            }
        }
        Worked::Done
    }
}
