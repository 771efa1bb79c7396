//! Runs the flush of the oldest sealed memtable, one slice of one part at a time.
//!
//! A *part* writes one file of the flush (see `compaction/flush.rs`), and a *slice* is a few
//! milliseconds of work on it. Background jobs call `flush_in` repeatedly, as do threads that wait
//! for a flush. Each call takes a part, works on it without the flush's lock, and puts it back.
//!
//! Only one flush runs at a time, so that the flushed index advances in log order. The thread that
//! finishes the last part installs the result.

use std::sync::{Arc, Mutex, MutexGuard, RwLock, RwLockWriteGuard};

use strandline_disk::canary;

use super::{SLICE_LEN, Worked};
use crate::compaction::flush::Flush;
use crate::manifest::edit::{Edit, Flushed};
use crate::{Index, Result, Tree};

/// The `expect` message for the locks of flushes.
const FLUSH_LOCK: &str = "no earlier flush panicked";

/// The flushes of a tree.
#[derive(Default)]
pub(crate) struct Flushes {
    /// Shared by the slices that are running, and taken exclusively to suspend them.
    gate: RwLock<()>,
    /// The running flush. It is locked to take a part, to put it back, and to install the result.
    job: Mutex<Option<Flush>>,
}

impl Flushes {
    pub(in crate::tree) fn job(&self) -> MutexGuard<'_, Option<Flush>> {
        self.job.lock().expect(FLUSH_LOCK)
    }

    /// Returns whether a flush has begun and not ended.
    pub(crate) fn is_running(&self) -> bool {
        self.job().is_some()
    }

    /// Abandons the running flush. None starts until the result is dropped.
    pub(crate) fn suspend(&self) -> RwLockWriteGuard<'_, ()> {
        let gate = self.gate.write().expect(FLUSH_LOCK);
        self.abandon();
        gate
    }

    /// Removes the output of the running flush. After a panic, the next opening does that.
    pub(super) fn abandon(&self) {
        if let Some(flush) = self.job.lock().ok().and_then(|mut job| job.take()) {
            flush.abandon();
        }
    }
}

impl Tree {
    /// Like [`work`](Tree::work), but runs only flushes.
    ///
    /// # Errors
    ///
    /// The same as [`work`](Tree::work).
    pub fn flush_work(&self, synced: Index) -> Result<Worked> {
        self.flush_in(self.next_worker(), synced, SLICE_LEN)
    }

    /// Runs a slice of about `budget` bytes as `worker`. It is idle if other threads have all
    /// parts.
    ///
    /// `synced` is the last index that is durable in the WAL.
    pub(crate) fn flush_in(&self, worker: usize, synced: Index, budget: usize) -> Result<Worked> {
        let _guard = self.storage.lock_for_changes()?;
        let Ok(_gate) = self.flushes.gate.try_read() else { return Ok(Worked::Idle) };
        let _slice = self.begin_slice();

        let mut job = self.flushes.job();
        if job.is_none() {
            *job = self.next_flush(synced)?;
        }
        let Some(flush) = job.as_mut() else { return Ok(Worked::Idle) };
        let Some((number, mut part)) = flush.take(worker) else { return Ok(Worked::Idle) };
        let id = flush.id();
        drop(job);

        let stepped = self.timed(|| part.step(budget));

        // Another part may have failed meanwhile and ended the flush. A new attempt may even have
        // begun, which must not receive this part.
        let mut job = self.flushes.job();
        let Some(flush) = job.as_mut().filter(|flush| flush.id() == id) else {
            part.abandon();
            return stepped.map(|_| Worked::Idle);
        };
        let progress = match stepped {
            Ok(progress) => progress,
            Err(error) => {
                part.abandon();
                job.take().expect("a flush is running").abandon();
                return Err(error);
            }
        };

        if flush.put_back(number, part, worker, progress.is_done) {
            self.offer_work();
        }
        // `job` stays locked until the memtable has left the state. Otherwise another thread would
        // start to flush it a second time.
        if let Some(edit) = flush.take_edit() {
            self.install_flush(&job.take().expect("a flush is running"), edit)?;
        }
        Ok(Worked::Done)
    }

    /// Returns whether the sealed memtables are far over their limit, which is called an *overrun*:
    ///
    /// ```text
    /// sealed bytes > 2 * memtable size * (sealed_max + 1)
    /// ```
    ///
    /// That is twice the amount at which writes stall, or 640 MiB by default. It happens when
    /// entries write much more than their own size, because writers are admitted before their
    /// entries run.
    pub(crate) fn is_overrun(&self) -> bool {
        let sealed = self.state().sealed_size();
        sealed > 2 * self.memtable_size().saturating_mul(self.options.sealed_max + 1)
    }

    fn next_flush(&self, synced: Index) -> Result<Option<Flush>> {
        let state = self.state();
        // Tables may hold only entries that are durable in the WAL (invariant E4). Otherwise a
        // power cut could leave the tables ahead of the log.
        let Some(oldest) = state.sealed.last().filter(|oldest| oldest.last <= synced) else {
            return Ok(None);
        };
        // This flush would apply a bulk load that has found the disk full. That may happen only
        // while the replica retries the entry (see `tree/ingest.rs`).
        if oldest.ingested.is_some() && self.is_ingestion_paused() {
            return Ok(None);
        }
        self.manifest().check()?;

        let id = self.offer_work();
        let version = Arc::clone(&state.version);
        let storage = self.storage.clone();
        Ok(Some(Flush::new(id, Arc::clone(oldest), version, storage, &self.options, self.workers)))
    }

    /// Adds the output of a finished flush to the manifest, advances the flushed index, and removes
    /// the memtable from the state.
    fn install_flush(&self, flush: &Flush, added: Edit) -> Result<()> {
        let sealed = &flush.sealed;
        let tables = &added.tables();
        let machine_state = sealed.machine_state.clone();
        let index = sealed.ingested.as_ref().map_or(sealed.last, |ingested| ingested.index);
        let mut edit = Edit {
            flushed: Some(Flushed { index, machine_state }),
            keyspaces: sealed.keyspaces.changed_since(&self.manifest().contents().keyspaces),
            ..added
        };

        // The edit lets the WAL be trimmed up to `index`, which would lose the entries of any older
        // memtable that is still unflushed.
        let is_oldest = self.state().sealed.last().is_some_and(|last| Arc::ptr_eq(last, sealed));
        assert!(is_oldest, "no older memtable waits for its flush");
        assert!(sealed.last <= self.applied(), "only applied entries are flushed");

        let mut ingested_tables = &[][..];
        if let Some(ingested) = &sealed.ingested {
            ingested_tables = &ingested.tables;
            edit.added.extend(ingested.tables.iter().map(|table| (0, table.meta().clone())));
            edit.range_tombstones.extend_from_slice(&ingested.range_tombstones);
        }

        self.install_with(edit, tables, ingested_tables, |state| {
            let flushed = state.sealed.pop().expect("the flushed memtable is sealed");
            assert!(Arc::ptr_eq(&flushed, sealed), "memtables are flushed oldest first");

            if sealed.ingested.is_some() {
                state.keyspaces = Arc::clone(&sealed.keyspaces);
                state.applied_min = index;
                // Ingested keys do not pass through `DeadRanges::invalidate`, so a range that was
                // known to be empty may no longer be.
                if !canary!("engine/dead-ranges-outlive-ingestion") {
                    state.dead_ranges = Arc::default();
                }
            }

            // This is recorded before the new version is published. Otherwise the picker could see
            // the version without its obsolete cells, find nothing to do, and not look again.
            self.gauges.note_flush(sealed.memtable.size(), flush.totals.obsolete_cells);
        })?;
        self.offer_work();

        let mut counters = self.counters();
        counters.flushes += 1;
        counters.written_bytes += flush.totals.bytes;
        counters.flushed_bytes += tables.iter().map(|table| table.size).sum::<u64>();
        Ok(())
    }
}
