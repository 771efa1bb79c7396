//! Background work, in slices: flushing, compacting, removing files.
//!
//! Each call does a bounded piece and returns, so that whoever calls can be a thread of its own, a
//! writer that helps, or a simulator that steps. Two threads may call at the same time: a flush and a
//! compaction then run side by side, and a third thread finds nothing to do. A piece can take long in
//! one way only: the last slice of a table waits for its sync.
//!
//! An install is the same for all: the tables are opened, one edit goes to the manifest, and the
//! state is replaced. Files that the edit makes obsolete are removed when nobody reads them any more.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError, TryLockError};

use crate::compaction::Compaction;
use crate::compaction::flush::Flush;
use crate::compaction::picker::Task;
use crate::compaction::scheduler::Turns;
use crate::manifest::edit::{Edit, Flushed};
use crate::manifest::version::Version;
use crate::stats::Counters;
use crate::table::{Table, TableId, TableMeta};
use crate::tree::engine::{LIST_IS_SOUND, TEXT_IS_SOUND};
use crate::tree::view::State;
use crate::{Engine, Error, Index, Result};

/// What a call of [`Engine::work`] found to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Worked {
    /// Nothing: calling again makes sense only after something was sealed, synced or dropped.
    Idle,
    /// A piece of work; there may be more.
    Done,
}

/// About how many bytes of cells one slice looks at. At 100 MB/s that is some milliseconds.
const SLICE_LEN: usize = 256 << 10;

/// How many files one slice removes at most.
const REMOVALS_PER_SLICE: usize = 8;

/// The state of compaction.
#[derive(Default)]
pub(crate) struct Compacting {
    /// The one under way.
    job: Option<Compaction>,
    /// The version in which nothing was found to do.
    idle_at: Option<u64>,
    turns: Turns,
}

impl Compacting {
    /// Gives up the job under way: what it merges is going.
    pub(crate) fn abandon(&mut self) {
        if let Some(job) = self.job.take() {
            job.abandon();
        }
    }
}

impl Engine {
    /// Does one bounded piece of background work, a flush before a compaction. Only memtables whose
    /// entries are all at or below `synced` are flushed: a table never holds what the log could
    /// still lose.
    ///
    /// # Errors
    ///
    /// What the disk refused, or corruption. After [`is_full`](strandline_wal::Error::is_full) everything
    /// is as it was, and the work may be tried again. Corruption that a compaction meets is returned
    /// once; compaction then rests until the engine is opened again, and reads and flushes go on.
    /// [`Error::ReadOnly`] means that the manifest takes no edits any more.
    pub fn work(&self, synced: Index) -> Result<Worked> {
        if self.flush_work(synced)? == Worked::Done {
            return Ok(Worked::Done);
        }
        self.compact_work()
    }

    /// Like [`work`](Engine::work), for flushes only.
    ///
    /// # Errors
    ///
    /// As for [`work`](Engine::work).
    pub fn flush_work(&self, synced: Index) -> Result<Worked> {
        let _changing = self.place.changing()?;
        let mut flushing = match self.flushing.try_lock() {
            Ok(flushing) => flushing,
            Err(TryLockError::WouldBlock) => return Ok(Worked::Idle),
            Err(TryLockError::Poisoned(_)) => panic!("a flush that panicked is not followed"),
        };
        if flushing.is_none() {
            *flushing = self.next_flush(synced)?;
        }
        let Some(flush) = flushing.as_mut() else { return Ok(Worked::Idle) };
        match flush.step(SLICE_LEN) {
            Ok(false) => return Ok(Worked::Done),
            Ok(true) => {}
            Err(error) => {
                flushing.take().expect("under way").abandon();
                return Err(error);
            }
        }
        let mut flush = flushing.take().expect("under way");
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

    /// Whether memtables hold more than twice what writers are admitted for: entries write more than their own size.
    pub(crate) fn is_overrun(&self) -> bool {
        let state = self.state();
        let sealed = state.sealed.iter().map(|sealed| sealed.memtable.size()).sum::<usize>();
        sealed > 2 * self.options.memtable_size.saturating_mul(self.options.sealed_max + 1)
    }

    /// Whether somebody writes a memtable to a table.
    pub(crate) fn is_flushing(&self) -> bool {
        matches!(self.flushing.try_lock(), Err(TryLockError::WouldBlock))
    }

    fn next_flush(&self, synced: Index) -> Result<Option<Flush>> {
        let state = self.state();
        let Some(oldest) = state.sealed.last().filter(|oldest| oldest.last <= synced) else {
            return Ok(None);
        };
        self.manifest().check()?;
        let floor = self.pins.floor(|| self.applied());
        let keyspaces = Arc::new(state.keyspaces.as_of(oldest.last));
        let place = self.place.clone();
        Ok(Some(Flush::new(
            Arc::clone(oldest),
            &state.version,
            floor,
            keyspaces,
            place,
            &self.options,
        )))
    }

    fn install_flush(&self, flush: &Flush, added: Edit) -> Result<()> {
        let sealed = flush.sealed();
        let tables = &added.tables();
        let keyspaces = self.state().keyspaces.as_of(sealed.last);
        let edit = Edit {
            flushed: Some(Flushed {
                index: sealed.last,
                machine_state: sealed.machine_state.clone(),
            }),
            keyspaces: keyspaces.changed_since(&self.manifest().contents().keyspaces),
            ..added
        };
        self.install(edit, tables, |state| {
            let flushed = state.sealed.pop().expect("what is being flushed is sealed");
            assert!(Arc::ptr_eq(&flushed, sealed), "memtables are flushed oldest first");
        })?;
        Counters::add(&self.counters.flushes, 1);
        Counters::add(&self.counters.flushed_bytes, tables.iter().map(|table| table.size).sum());
        Ok(())
    }

    /// Like [`work`](Engine::work), without flushes.
    ///
    /// # Errors
    ///
    /// As for [`work`](Engine::work).
    pub fn compact_work(&self) -> Result<Worked> {
        let _changing = self.place.changing()?;
        // First of all: there may always be something to merge, and on a full disk nothing else makes room for it.
        if self.remove_obsolete() == Worked::Done {
            return Ok(Worked::Done);
        }
        let mut compacting = match self.compacting.try_lock() {
            Ok(compacting) => compacting,
            Err(TryLockError::WouldBlock) => return Ok(Worked::Idle),
            Err(TryLockError::Poisoned(_)) => panic!("a compaction that panicked is not followed"),
        };
        let worked = self.compact_slice(&mut compacting);
        if let Err(error) = &worked {
            compacting.turns.is_cramped |= error.is_full();
            // One that has read everything is under way no more.
            let reads = compacting.job.take().map(Compaction::abandon).is_some();
            let ends = match error {
                Error::Wal(strandline_wal::Error::Corruption { .. }) => reads,
                // Of an input; one of the tables that it wrote is only written again.
                Error::Wal(error) => error.is_unreadable() && self.corruption().is_some(),
                _ => false,
            };
            if ends {
                // It is met once: compaction rests from here on.
                *self.compaction_corruption.write().expect(TEXT_IS_SOUND) = Some(error.to_string());
            }
        }
        worked
    }

    fn compact_slice(&self, compacting: &mut Compacting) -> Result<Worked> {
        if let Some(job) = compacting.job.as_mut() {
            if job.step(SLICE_LEN)? {
                let edit = job.finish()?;
                let job = compacting.job.take().expect("under way");
                self.install_compaction(&job, edit)?;
            }
            return Ok(Worked::Done);
        }
        let state = self.state();
        let version = &state.version;
        if self.is_compaction_corrupt() || compacting.idle_at == Some(version.number) {
            return Ok(Worked::Idle);
        }
        let Some(task) = compacting.turns.pick(version, &self.options) else {
            compacting.idle_at = Some(version.number);
            return Ok(Worked::Idle);
        };
        self.manifest().check()?;
        match task {
            Task::Remove(removed) => {
                self.install(Edit { removed, ..Edit::default() }, &[], |_| ())?;
            }
            Task::Move { from, table } => self.move_down(version, from, table)?,
            Task::Merge(inputs) => {
                let floor = self.pins.floor(|| self.applied());
                let (place, table_size) = (self.place.clone(), self.options.table_size);
                compacting.job = Some(Compaction::new(version, inputs, floor, place, table_size));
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

    /// Waits for the slices under way and ends all work on files: the directory may be another's after this.
    /// Reads go on.
    pub(crate) fn close(&self) {
        let mut is_closed = self.place.is_closed.write().unwrap_or_else(PoisonError::into_inner);
        *is_closed = true;
        // What unfinished jobs have written goes now: later the names may be another's. One that panicked is
        // left to the next opening.
        if let Ok(mut flushing) = self.flushing.lock()
            && let Some(flush) = flushing.take()
        {
            flush.abandon();
        }
        if let Ok(mut compacting) = self.compacting.lock() {
            compacting.abandon();
        }
    }

    /// Makes an edit durable and then visible. `tables` are the new files among those it adds; if
    /// this fails they must not be removed at once, see [`crate::manifest`].
    pub(crate) fn install(
        &self,
        mut edit: Edit,
        tables: &[TableMeta],
        change: impl FnOnce(&mut State),
    ) -> Result<()> {
        let mut manifest = self.manifest();
        edit.next_table = self.place.next_table.load(Ordering::Relaxed);
        let opened: Result<Vec<Arc<Table>>> =
            tables.iter().map(|table| self.open_table(table)).collect();
        let opened = opened.inspect_err(|_| {
            // No manifest names them.
            for table in tables {
                let _ = self.place.disk.remove(&self.table_path(table.id));
            }
        })?;
        let appended = manifest.append(&edit);
        self.manifest_number.store(manifest.number(), Ordering::Relaxed);
        if let Err(error) = appended {
            let mut uncertain = self.uncertain.lock().expect(LIST_IS_SOUND);
            uncertain.extend(tables.iter().map(|table| table.id));
            return Err(error);
        }
        // Versions change under the lock of the manifest only, so this one can be made from the
        // current one before readers are kept waiting.
        let old = Arc::clone(&self.state().version);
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
        self.obsolete.lock().expect(LIST_IS_SOUND).extend(obsolete);
        // The edit is in a manifest that does not hold the failed ones, and no other can come back.
        let uncertain = std::mem::take(&mut *self.uncertain.lock().expect(LIST_IS_SOUND));
        for id in uncertain {
            // A checkpoint that is installed once more has the same tables.
            if !kept.contains(&id) {
                let _ = self.place.disk.remove(&self.table_path(id));
            }
        }
        Ok(())
    }

    /// Removes files of tables that nobody reads any more. What cannot be removed is left to the
    /// next opening.
    fn remove_obsolete(&self) -> Worked {
        let mut removed = Vec::new();
        {
            let mut obsolete = self.obsolete.lock().expect(LIST_IS_SOUND);
            // Nobody can begin to read a table of this list: no state has it any more, and whoever
            // has an older state has a share of the table.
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
            if self.place.disk.remove(&path).is_ok() {
                Counters::add(&self.counters.tables_removed, 1);
            }
        }
        Worked::Done
    }
}
