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
    preparation: Preparation<'a, Arc<Memtable>>,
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

        let tree = &engine.inner.tree;
        let pipeline = engine.inner.committer.pipeline();

        // Range deletions are not stored in the memtable but in the tree's `State`, which only the
        // applier may replace. Without a memtable here, the applier inserts all rows.
        let mut ops = batches.iter().flat_map(|batch| batch.borrow().ops());
        let has_range = ops.any(|op| matches!(op.kind, OpKind::DeleteRange { .. }));
        let memtable = if has_range { None } else { tree.memtable_with_room() };

        // The copies are made before the WAL is locked. A single batch needs no list for them.
        let early = if durability == Durability::Memory { entries } else { &[] };
        let mut copies = early.iter().map(|entry| entry.to_vec());
        let early = copies.next().into_iter().chain(copies.collect::<Vec<_>>());

        // The batch enters the pipeline under the WAL's lock. That keeps the pipeline in log order,
        // and the applier cannot reach the entry before its item exists.
        let mut preparation = None;
        let (_, was_wal_full) = engine.append_to_wal(entries, |last| {
            let first = Index(last.0 + 1 - entries.len() as u64);
            then(first);
            preparation =
                Some(pipeline.add_batches((first, last), early, memtable, tree.applied()));
        })?;
        let preparation = preparation.expect("the WAL has accepted the batch");
        Ok(Self { engine, batches, durability, was_wal_full, preparation })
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
        let Self { engine, batches, durability, was_wal_full, preparation } = self;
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
        if is_early {
            engine.apply_early(last)?;
        }
        Ok(last)
    }
}

impl<B: Borrow<Batch>> std::fmt::Debug for PendingBatch<'_, B> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("PendingBatch").field("index", &self.index()).finish_non_exhaustive()
    }
}
