//! Background work in bounded slices: flushes, compactions and file removal.
//!
//! Each call does a small amount of work and returns, so the caller can be a background thread, a
//! writer that helps, or a simulator. One flush and one compaction can run at the same time on two
//! threads; a third thread finds nothing to do. A slice takes long only when it waits for an fsync.
//!
//! Every job ends the same way: its tables are opened, one edit is appended to the manifest, and
//! the state is replaced. Obsolete files are removed once no reader uses them.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError, TryLockError};

use crate::compaction::Compaction;
use crate::compaction::flush::Flush;
use crate::compaction::picker::{ManualCompaction, Task};
use crate::compaction::scheduler::{Scheduler, pick_manual};
use crate::manifest::edit::{Edit, Flushed};
use crate::manifest::version::Version;
use crate::stats::Counters;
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
const SLICE_LEN: usize = 256 << 10;

/// The maximum number of files that one slice removes.
const REMOVALS_PER_SLICE: usize = 8;

/// The state of compaction.
#[derive(Default)]
pub(crate) struct Compacting {
    /// The running compaction.
    job: Option<Compaction>,
    /// The number of the last version that had nothing to compact.
    idle_at: Option<u64>,
    scheduler: Scheduler,
}

impl Compacting {
    /// Abandons the running compaction and removes its output.
    pub(crate) fn abandon(&mut self) {
        if let Some(job) = self.job.take() {
            job.abandon();
        }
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
    /// returned once; compaction then stops until the engine is reopened, while reads and flushes
    /// continue. [`Error::ReadOnly`] means that the manifest can no longer be written.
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
        match flush.step(SLICE_LEN) {
            Ok(false) => return Ok(Worked::Done),
            Ok(true) => {}
            Err(error) => {
                flushing.take().expect("a job is running").abandon();
                return Err(error);
            }
        }
        let mut flush = flushing.take().expect("a job is running");
        match flush.finish() {
            Ok(edit) => {
                self.install_flush(&flush, edit)?;
                Ok(Worked::Done)
            }
            Err(error) => {
                flush.abandon();
                Err(error)
            }
        }
    }

    /// Returns whether the sealed memtables hold more than twice the amount at which writes stall.
    /// This happens when entries write much more than their own size.
    pub(crate) fn is_overrun(&self) -> bool {
        let state = self.state();
        let sealed = state.sealed.iter().map(|sealed| sealed.memtable.size()).sum::<usize>();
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
        Ok(Some(Flush::new(Arc::clone(oldest), &state.version, storage, &self.options)))
    }

    fn install_flush(&self, flush: &Flush, added: Edit) -> Result<()> {
        let sealed = flush.sealed();
        let tables = &added.tables();
        let edit = Edit {
            flushed: Some(Flushed {
                index: sealed.last,
                machine_state: sealed.machine_state.clone(),
            }),
            keyspaces: sealed.keyspaces.changed_since(&self.manifest().contents().keyspaces),
            ..added
        };
        self.install(edit, tables, |state| {
            let flushed = state.sealed.pop().expect("the flushed memtable is sealed");
            assert!(Arc::ptr_eq(&flushed, sealed), "memtables are flushed oldest first");
        })?;
        Counters::add(&self.counters.flushes, 1);
        Counters::add(&self.counters.flushed_bytes, tables.iter().map(|table| table.size).sum());
        Ok(())
    }

    /// Like [`work`](Engine::work), but runs no flushes.
    ///
    /// # Errors
    ///
    /// The same as [`work`](Engine::work).
    pub fn compact_work(&self) -> Result<Worked> {
        self.compact_step(None)
    }

    /// Runs one slice of compaction. With `manual`, it waits for other threads' slices and is idle
    /// only when that compaction is complete.
    pub(crate) fn compact_step(&self, manual: Option<&ManualCompaction>) -> Result<Worked> {
        let _guard = self.storage.lock_for_changes()?;
        // Remove files first. Under load there is always something to compact, and on a full disk
        // only removal frees space.
        if self.remove_obsolete() == Worked::Done {
            return Ok(Worked::Done);
        }
        let mut compacting = match self.compacting.try_lock() {
            Ok(compacting) => compacting,
            Err(TryLockError::WouldBlock) if manual.is_some() => {
                self.compacting.lock().expect("an earlier compaction panicked")
            }
            Err(TryLockError::WouldBlock) => return Ok(Worked::Idle),
            Err(TryLockError::Poisoned(_)) => panic!("an earlier compaction panicked"),
        };
        let worked = self.compact_slice(&mut compacting, manual);
        if let Err(error) = &worked {
            compacting.scheduler.is_disk_full |= error.is_full();
            // If the job is already gone, the error came from installing its output, not from its
            // inputs.
            let was_reading = compacting.job.take().map(Compaction::abandon).is_some();
            let is_input_corrupt = match error {
                Error::Wal(strandline_wal::Error::Corruption { .. }) => was_reading,
                // Only an unreadable input counts. An unreadable output is simply written again.
                Error::Wal(error) => error.is_unreadable() && self.corruption().is_some(),
                _ => false,
            };
            if is_input_corrupt {
                // Report the corruption once and stop compacting.
                *self.compaction_corruption.write().expect(ERROR_LOCK) = Some(error.to_string());
            }
        }
        worked
    }

    fn compact_slice(
        &self,
        compacting: &mut Compacting,
        manual: Option<&ManualCompaction>,
    ) -> Result<Worked> {
        if let Some(job) = compacting.job.as_mut() {
            if job.step(SLICE_LEN)? {
                let edit = job.finish()?;
                let job = compacting.job.take().expect("a job is running");
                self.install_compaction(&job, edit)?;
            }
            return Ok(Worked::Done);
        }
        let state = self.state();
        let version = &state.version;
        if let Some(manual) = manual {
            // Stalled writers are waiting for regular compactions, so those go first.
            let urgent = self.stalled().then(|| compacting.scheduler.pick(version, &self.options));
            return match urgent.flatten().or_else(|| pick_manual(version, manual, &self.options)) {
                Some(task) => self.start(task, compacting, version),
                None => Ok(Worked::Idle),
            };
        }
        if self.is_compaction_corrupt() || compacting.idle_at == Some(version.number) {
            return Ok(Worked::Idle);
        }
        let Some(task) = compacting.scheduler.pick(version, &self.options) else {
            if compacting.scheduler.dead_bytes.estimate_next(version) {
                return Ok(Worked::Done);
            }
            compacting.idle_at = Some(version.number);
            return Ok(Worked::Idle);
        };
        self.start(task, compacting, version)
    }

    /// Starts a merge, or completes a task that only edits the manifest.
    fn start(
        &self,
        task: Task,
        compacting: &mut Compacting,
        version: &Arc<Version>,
    ) -> Result<Worked> {
        self.manifest().check()?;
        match task {
            Task::Remove(removed) => {
                self.install(Edit { removed, ..Edit::default() }, &[], |_| ())?;
            }
            Task::Move { from, table } => self.move_down(version, from, table)?,
            Task::Merge(inputs) => {
                let (storage, table_size) = (self.storage.clone(), self.options.table_size);
                compacting.job = Some(Compaction::new(version, inputs, storage, table_size));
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
        Counters::add(&self.counters.moves, 1);
        Ok(())
    }

    fn install_compaction(&self, job: &Compaction, edit: Edit) -> Result<()> {
        let tables = edit.tables();
        self.install(edit, &tables, |_| ())?;
        let counters = &self.counters;
        let count = if job.is_rewrite() { &counters.rewrites } else { &counters.compactions };
        Counters::add(count, 1);
        Counters::add(&counters.compaction_read_bytes, job.input_bytes());
        Counters::add(&counters.compaction_written_bytes, tables.iter().map(|it| it.size).sum());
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
        if let Ok(mut compacting) = self.compacting.lock() {
            compacting.abandon();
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
            for table in tables {
                let _ = self.storage.disk.remove(&self.table_path(table.id));
            }
        })?;
        // Versions change only under the manifest's lock, so this one stays current.
        let old = Arc::clone(&self.state().version);
        old.forget_range_tombstones(&mut edit);
        let appended = manifest.append(&edit);
        self.manifest_number.store(manifest.number(), Ordering::Relaxed);
        if let Err(error) = appended {
            let mut uncertain = self.uncertain.lock().expect(LIST_LOCK);
            uncertain.extend(tables.iter().map(|table| table.id));
            return Err(error);
        }
        let version = Arc::new(old.after(&edit, &opened, manifest.contents()));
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
                let _ = self.storage.disk.remove(&self.table_path(id));
            }
        }
        Ok(())
    }

    /// Removes obsolete tables that no reader uses. A file that cannot be removed is left for the
    /// next opening.
    fn remove_obsolete(&self) -> Worked {
        let mut removed = Vec::new();
        {
            let mut obsolete = self.obsolete.lock().expect(LIST_LOCK);
            // No new reader can reach these tables: the current state does not have them, and every
            // older state holds a reference.
            while removed.len() < REMOVALS_PER_SLICE
                && let Some(unread) =
                    obsolete.iter().position(|table| Arc::strong_count(table) == 1)
            {
                removed.push(obsolete.swap_remove(unread));
            }
        }
        if removed.is_empty() {
            return Worked::Idle;
        }
        for table in removed {
            let path = self.table_path(table.meta().id);
            drop(table);
            if self.storage.disk.remove(&path).is_ok() {
                Counters::add(&self.counters.tables_removed, 1);
            }
        }
        Worked::Done
    }
}
