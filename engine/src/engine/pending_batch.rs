//! Appending a batch in two steps, so that concurrent writers fill the memtable in parallel.
//!
//! `Engine::append_batch` does the serial step: under the WAL's lock, the batch gets its index and
//! a place in the [`super::pipeline`]. In `finish`, the writer then inserts its own rows, which
//! stay invisible. The applier, the thread that applies committed entries in log order, later only
//! has to make them visible. `Engine::append_batches` does the same for several batches at once.
//!
//! A batch at level `Memory` is *early*: it is applied before it is durable. The applier cannot
//! read it from the WAL yet, so the pipeline gets a copy.

use std::borrow::Borrow;
use std::sync::Arc;

use strandline_wal::Lsn;

use super::pipeline::Preparation;
use crate::memtable::Memtable;
use crate::{Batch, Durability, Engine, Index, OpKind, Result};

/// A batch that has its place in the log. [`Engine::append_batch`] returns it. One that
/// [`Engine::append_batches`] returns stands for all those batches.
///
/// No later write becomes visible until this is finished or dropped. Its owner must therefore not
/// write to the store or wait for it in the meantime. If it is dropped, the batch takes effect once
/// it is durable.
#[must_use = "later writes wait until it is finished"]
pub struct PendingBatch<'a, B = Batch> {
    engine: &'a Engine,
    batches: &'a [B],
    durability: Durability,
    was_wal_full: bool,
    may_wait: bool,
    preparation: Preparation<'a, Arc<Memtable>>,
}

impl<'a> PendingBatch<'a> {
    /// Implements [`Engine::try_append_batch`].
    pub(super) fn try_append(
        engine: &'a Engine,
        batch: &'a Batch,
        then: impl FnOnce(Index),
    ) -> Option<Self> {
        let entry = batch.as_entry();
        if !engine.has_space_for(entry.len()) || !engine.admits_at_once() {
            return None;
        }

        let batches = std::slice::from_ref(batch);
        let durability = Durability::Memory;
        let enter = Self::entrance(engine, batches, durability, then);
        let mut preparation = None;
        let accept = |lsn: Lsn| preparation = Some(enter(Index(lsn.0)));
        engine.inner.wal.try_append_each_then(&[entry], accept).ok()?;

        let preparation = preparation?;
        Some(Self {
            engine,
            batches,
            durability,
            was_wal_full: false,
            may_wait: false,
            preparation,
        })
    }
}

impl<'a, B: Borrow<Batch>> PendingBatch<'a, B> {
    /// Admits and appends batches. `entries` has the entry of each.
    pub(super) fn append(
        engine: &'a Engine,
        batches: &'a [B],
        entries: &[&[u8]],
        durability: Durability,
        then: impl FnOnce(Index),
    ) -> Result<Self> {
        engine.check_space(entries)?;
        engine.admit()?;

        let enter = Self::entrance(engine, batches, durability, then);
        let mut preparation = None;
        let (_, was_wal_full) =
            engine.append_to_wal(entries, |last| preparation = Some(enter(last)))?;
        let preparation = preparation.expect("the WAL has accepted the batch");
        Ok(Self { engine, batches, durability, was_wal_full, may_wait: true, preparation })
    }

    /// Does the work that need not hold the WAL's lock, and returns the function that adds the
    /// batches to the pipeline, given their last index.
    ///
    /// That must be called under the WAL's lock. The pipeline then stays in log order, and the
    /// applier cannot reach an entry before its item exists.
    fn entrance(
        engine: &'a Engine,
        batches: &'a [B],
        durability: Durability,
        then: impl FnOnce(Index),
    ) -> impl FnOnce(Index) -> Preparation<'a, Arc<Memtable>> {
        let tree = &engine.inner.tree;
        let pipeline = engine.inner.committer.pipeline();

        // Range deletions are not stored in the memtable but in the tree's `State`, which only the
        // applier may replace. Without a memtable here, the applier inserts all rows.
        let mut ops = batches.iter().flat_map(|batch| batch.borrow().ops());
        let has_range = ops.any(|op| matches!(op.kind, OpKind::DeleteRange { .. }));
        let memtable = if has_range { None } else { tree.memtable_with_room() };

        // A single batch needs no list for its copy.
        let early = if durability == Durability::Memory { batches } else { &[] };
        let mut copies = early.iter().map(|batch| batch.borrow().as_entry().to_vec());
        let early = copies.next().into_iter().chain(copies.collect::<Vec<_>>());

        move |last| {
            let first = Index(last.0 + 1 - batches.len() as u64);
            then(first);
            pipeline.add_batches((first, last), early, memtable, tree.applied())
        }
    }

    /// Returns the index of the batch, or that of the first one.
    pub fn index(&self) -> Index {
        self.preparation.first()
    }

    /// Raises the level of the batch to [`Durability::Disk`].
    pub fn require_disk(&mut self) {
        self.durability = Durability::Disk;
    }

    /// Inserts the rows on this thread, and returns the last index. The rows become visible when
    /// the batch is committed, which at [`Durability::Memory`] is usually before this returns.
    ///
    /// # Errors
    ///
    /// If the store has stopped. The batch is then in the WAL, but could not be applied.
    pub fn finish(self) -> Result<Index> {
        let Self { engine, batches, durability, was_wal_full, may_wait, preparation } = self;
        let first = preparation.first();
        let last = preparation.last();
        let is_early = durability == Durability::Memory;

        preparation.finish(is_early, |memtable| {
            for (index, batch) in (first.0..).map(Index).zip(batches) {
                engine.inner.tree.insert_into(memtable, index, batch.borrow());
            }
        });
        // Making room syncs the WAL, whose hook waits until this entry is prepared. Doing so any
        // earlier would deadlock.
        if was_wal_full {
            engine.make_room_in_wal();
        }
        if is_early && may_wait {
            engine.apply_early(last)?;
        } else if is_early {
            engine.try_apply_early(last)?;
        }
        Ok(last)
    }
}

impl<B: Borrow<Batch>> std::fmt::Debug for PendingBatch<'_, B> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("PendingBatch").field("index", &self.index()).finish_non_exhaustive()
    }
}
