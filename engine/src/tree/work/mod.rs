//! Background work in bounded slices: flushes, compactions and file removal.
//!
//! A *slice* is the small amount of work that one call does before it returns. The caller can
//! therefore be a background thread, a writer or a simulator. A slice takes long only when it waits
//! for an fsync.
//!
//! One [flush](flushes) and several [compactions] can be in progress at once. Each is divided into
//! *parts* that different threads can run. A thread passes its *worker* number, whose only
//! purpose is to keep a part on the same thread where possible. A caller without a number of its
//! own uses the numbers in turn, so that a single-threaded simulation has several parts in progress
//! too.
//!
//! Every result is *installed* the same way: its tables are opened, one edit is appended to the
//! manifest, and the state that readers see is replaced. Obsolete files are removed once no reader
//! uses them.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError};

use crate::manifest::edit::Edit;
use crate::table::{Table, TableId, TableMeta};
use crate::tree::lsm::LIST_LOCK;
use crate::tree::view::State;
use crate::{Index, Result, Tree};

pub(crate) mod backlog;
pub(crate) mod compactions;
pub(crate) mod flushes;

/// The outcome of a call of [`Tree::work`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Worked {
    /// There was nothing to do. That changes only when a memtable is sealed, the log is synced, a
    /// view is dropped, or time passes on the disk's clock.
    Idle,
    /// A slice of work was done, and there may be more.
    Done,
}

/// The approximate bytes of cells that one slice processes: a few milliseconds at 100 MB/s.
pub(crate) const SLICE_LEN: usize = 256 << 10;

/// The maximum number of files that one slice removes.
const REMOVALS_PER_SLICE: usize = 8;

/// The number of workers of a tree whose owner drives it. It does not depend on the machine, so
/// that a simulation runs the same everywhere.
pub(crate) const WORKERS_DEFAULT: usize = 3;

/// A guard that records a panic during a slice. The slice's part is then lost, and other threads
/// must not wait for it.
struct Slice<'a>(&'a AtomicBool);

impl Drop for Slice<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.store(true, Ordering::Relaxed);
        }
    }
}

impl Tree {
    /// Runs one slice of background work, preferring flushes to compactions. A memtable is flushed
    /// only if all its entries are at or below `synced`, so a table never holds an entry that the
    /// log could still lose.
    ///
    /// # Errors
    ///
    /// If the disk fails or a table is corrupt. After [`is_full`](strandline_wal::Error::is_full)
    /// nothing has changed and the call can be retried. Corruption found by a compaction is
    /// returned once for each table. Compaction then avoids that table until some of its keys are
    /// deleted as a range. [`Error::ReadOnly`](crate::Error::ReadOnly) means that the manifest can
    /// no longer be written.
    pub fn work(&self, synced: Index) -> Result<Worked> {
        if self.flush_work(synced)? == Worked::Done {
            return Ok(Worked::Done);
        }
        self.compact_work()
    }

    /// Returns the worker number for a caller that has none of its own.
    pub(crate) fn next_worker(&self) -> usize {
        self.next_worker.fetch_add(1, Ordering::Relaxed) % self.workers
    }

    fn begin_slice(&self) -> Option<Slice<'_>> {
        assert!(!self.has_work_panicked(), "an earlier flush or compaction panicked");
        // A store may be flushed while its thread unwinds for another reason.
        (!std::thread::panicking()).then(|| Slice(&self.has_work_panicked))
    }

    pub(crate) fn has_work_panicked(&self) -> bool {
        self.has_work_panicked.load(Ordering::Relaxed)
    }

    /// Records that there may be new parts for idle threads. Returns a number that is never reused,
    /// which a flush takes as its ID.
    fn offer_work(&self) -> u64 {
        self.work_offers.fetch_add(1, Ordering::AcqRel)
    }

    /// Returns a number that changes whenever there may be new parts for idle threads.
    pub(crate) fn work_offers(&self) -> u64 {
        self.work_offers.load(Ordering::Acquire)
    }

    /// Waits for running slices and stops all changes to files, because another tree may own the
    /// directory afterwards. Reads keep working.
    pub(crate) fn close(&self) {
        let mut is_closed = self.storage.is_closed.write().unwrap_or_else(PoisonError::into_inner);
        *is_closed = true;
        // Remove the output of unfinished jobs now, before another tree can reuse the file names.
        self.flushes.abandon();
        self.compactions.abandon();
    }

    /// Makes an edit durable and then visible. `tables` are the new files that it adds. If the
    /// append fails, they must not be removed yet; see [`crate::manifest`].
    ///
    /// `change` modifies the new state, so that readers see its changes together with the edit.
    pub(crate) fn install<T>(
        &self,
        edit: Edit,
        tables: &[TableMeta],
        change: impl FnOnce(&mut State) -> T,
    ) -> Result<T> {
        self.install_with(edit, tables, &[], change)
    }

    /// Like [`install`](Tree::install), for an edit that also adds the `ingested` tables. They
    /// may be the only copy of a committed entry's data, so no failure removes them.
    fn install_with<T>(
        &self,
        mut edit: Edit,
        tables: &[TableMeta],
        ingested: &[Arc<Table>],
        change: impl FnOnce(&mut State) -> T,
    ) -> Result<T> {
        let mut manifest = self.manifest();
        edit.next_table = self.storage.next_table.load(Ordering::Relaxed);

        // The tables are opened before the edit is written. Once it is durable, publishing it to
        // readers must not fail.
        let opened: Result<Vec<Arc<Table>>> =
            tables.iter().map(|table| self.open_table(table)).collect();
        let mut opened = opened.inspect_err(|_| {
            // No manifest names these tables yet.
            for table in tables {
                let _ = self.storage.remove(table.id);
            }
        })?;
        opened.extend_from_slice(ingested);

        // Versions change only under the manifest's lock, so this one stays current.
        let old = Arc::clone(&self.state().version);
        old.forget_range_tombstones(&mut edit);
        assert_eq!(old.flushed, manifest.contents().flushed, "the version matches the manifest");
        // Opening refuses overlapping tables, so such an edit must never reach the disk.
        assert_eq!(manifest.contents().check_levels_after(&edit), Ok(()), "levels stay sorted");

        let appended = manifest.append(&edit);
        self.counters().manifest = manifest.number();
        if let Err(error) = appended {
            // The edit may have reached the disk although the append failed. The next opening would
            // then need its tables, so they stay until a later edit has succeeded.
            let mut uncertain = self.uncertain.lock().expect(LIST_LOCK);
            uncertain.extend(tables.iter().map(|table| table.id));
            return Err(error);
        }

        let version = Arc::new(old.after(&opened, manifest.contents()));
        // A table that is moved or trimmed is both removed and added, and keeps its file.
        let kept: BTreeSet<TableId> = edit.added.iter().map(|(_, table)| table.id).collect();
        let gone: BTreeSet<TableId> = edit.removed.iter().map(|(_, id)| *id).collect();
        let is_gone = |table: &&Arc<Table>| {
            gone.contains(&table.meta().id) && !kept.contains(&table.meta().id)
        };
        let obsolete: Vec<_> =
            old.tables().filter(is_gone).map(|table| Arc::clone(table.origin())).collect();

        let flushed = version.flushed;
        let answer = self.replace_state(|state| {
            state.version = version;
            change(state)
        });
        // The WAL may now be trimmed up to this index, because the manifest that records it is
        // durable (invariant E5).
        assert!(self.trimmable() <= flushed, "the tables hold all that the WAL may have trimmed");
        self.confirmed.store(flushed.0, Ordering::Release);
        self.obsolete.lock().expect(LIST_LOCK).extend(obsolete);

        // After a failed edit, the next one goes to a new manifest file. That file is now current
        // and durable, so no manifest that names the tables of the failed edits can come back.
        let uncertain = std::mem::take(&mut *self.uncertain.lock().expect(LIST_LOCK));
        for id in uncertain {
            // A retried checkpoint installation adds the same tables again.
            if !manifest.contents().has_table(id) {
                let _ = self.storage.remove(id);
            }
        }
        Ok(answer)
    }

    /// Removes obsolete tables that no reader uses. A file that cannot be removed is left for the
    /// next opening.
    pub(crate) fn remove_obsolete(&self) -> Worked {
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
            let is_live = self.state().version.tables().any(|live| live.meta().id == id);
            assert!(!is_live, "table {id} is removed while the current version has it");

            // The file is closed first, because the system frees no space while it is open.
            drop(table);
            if self.storage.remove(id).is_ok() {
                self.counters().tables_removed += 1;
            }
        }
        Worked::Done
    }
}
