//! Reserves the disk space for the tables of a staged ingestion.
//!
//! A *staged* ingestion first writes its batches through the log into a temporary keyspace, and
//! each replica later turns them into tables. A committed entry cannot be refused, so a store
//! without space for those tables would have to stop. The ingestion therefore proceeds in this
//! order:
//!
//! 1. It reserves the space, which keeps other ingestions from counting on the same bytes.
//! 2. It writes the tables.
//! 3. It proposes the entry that adds them to the store.
//!
//! A reservation ends when its staging keyspace has been ingested or dropped.
//!
//! `api::bulk::ingest` takes these steps at its commit. It reaches the other replicas through
//! `roles::replica::preparation`.

use std::collections::BTreeMap;
use std::sync::Mutex;

use strandline_engine as engine;
use strandline_engine::{Index, IngestionSize, KeyspaceId};

use super::lock;
use crate::Result;

/// The batches that an ingestion has staged.
#[derive(Default)]
pub(crate) struct Staged {
    size: IngestionSize,
    count: u64,
    batch_len_max: u64,
    last: Index,
}

impl Staged {
    /// Counts a batch that the entry at `index` has staged.
    pub(crate) fn add(&mut self, batch: &engine::Batch, index: Index) {
        self.size.add(batch);
        self.count += 1;
        self.batch_len_max = self.batch_len_max.max(batch.encoded().len() as u64);
        self.last = index;
    }

    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// Returns the index of the entry that has staged the last batch.
    pub(crate) fn last(&self) -> Index {
        self.last
    }

    /// Returns the most bytes that the tables take.
    pub(crate) fn tables_len(&self) -> u64 {
        self.size.peak()
    }

    /// Returns the bytes that a replica lacks for this ingestion. A replica that lags also needs
    /// space for the staged batches that it has not applied yet:
    ///
    /// ```text
    /// missing  = min(size of all batches, entries of lag * size of the largest batch)
    /// shortage = max(0, size of the tables + missing - available)
    /// ```
    ///
    /// For example, with 100 MiB of tables, a lag of 5 entries, batches of 1 MiB and 90 MiB
    /// available, it lacks 15 MiB.
    pub(crate) fn shortage(&self, offer: Offer) -> u64 {
        let lag = self.last.0.saturating_sub(offer.applied.0);
        let missing = self.size.total().min(lag.saturating_mul(self.batch_len_max));
        (self.tables_len() + missing).saturating_sub(offer.available)
    }
}

/// A replica's answer to a request for space: the bytes that are available for the ingestion, and
/// the index that the replica had applied when it measured them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Offer {
    pub available: u64,
    pub applied: Index,
}

/// The disk space that one store has promised to unfinished ingestions.
pub(crate) struct IngestionSpace {
    engine: engine::Engine,
    /// The reserved bytes, by staging keyspace.
    reservations: Mutex<BTreeMap<KeyspaceId, u64>>,
}

impl IngestionSpace {
    pub(crate) fn new(engine: engine::Engine) -> Self {
        Self { engine, reservations: Mutex::default() }
    }

    /// Reserves `len` bytes if they are available, and returns how many were.
    pub(crate) fn reserve(&self, staging: KeyspaceId, len: u64) -> Offer {
        let engine = &self.engine;
        let mut reservations = lock(&self.reservations);

        // Forget the reservations of keyspaces that were dropped. A keyspace without a name has not
        // been created yet, because this replica lags, so its reservation stays.
        reservations
            .retain(|id, _| engine.keyspace_name(*id).is_none() || engine.has_keyspace(*id));

        // The index is read before the space is measured. A batch that is applied in between is
        // then counted twice by `Staged::shortage`, instead of not at all.
        let applied = engine.applied();
        let surplus = engine.reserve().map_or(u64::MAX, |reserve| {
            reserve.measure();
            if reserve.is_full() { 0 } else { reserve.surplus() }
        });

        let available = reservations.values().copied().fold(surplus, u64::saturating_sub);
        if len <= available {
            reservations.insert(staging, len);
        }
        Offer { available, applied }
    }

    /// Whether the store has applied the entries up to `last`.
    pub(crate) fn has_applied(&self, last: Index) -> bool {
        self.engine.applied() >= last
    }

    /// Writes the tables of an ingestion whose last batch was staged at `last`, if that is applied.
    pub(crate) fn prepare(&self, staging: KeyspaceId, last: Index) -> Result<()> {
        if self.has_applied(last) {
            self.engine.prepare_ingestion(staging)?;
        }
        Ok(())
    }

    /// Reserves the space for an ingestion of this process, or fails.
    pub(crate) fn require(&self, staging: KeyspaceId, staged: &Staged) -> Result<()> {
        let offer = self.reserve(staging, staged.tables_len());
        match self.engine.reserve().filter(|_| staged.shortage(offer) > 0) {
            Some(reserve) => Err(engine::Error::DiskFull { dir: reserve.dir().into() }.into()),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;

    use super::*;

    #[test]
    fn two_ingestions_cannot_count_on_the_same_space() {
        const LEN: u64 = 40 << 20;
        let disk = SimulatedDisk::new(1);
        disk.set_capacity(Some(64 << 20));
        let options = engine::EngineOptions { background: false, ..Default::default() };
        let disk = engine::with_reserve(disk, "/db".as_ref());
        let db = engine::Engine::open_on_disk(disk, "/db".as_ref(), options).unwrap();
        let [first, second] = ["first", "second"].map(|name| db.create_keyspace(name).unwrap());

        let space = IngestionSpace::new(db.clone());
        let fits = |staging| space.reserve(staging, LEN).available >= LEN;
        assert!(fits(first) && !fits(second));
        db.drop_keyspace(first).unwrap();
        assert!(fits(second));
    }

    #[test]
    fn a_replica_that_lags_also_needs_room_for_the_batches_that_it_lacks() {
        let mut staged = Staged::default();
        for index in [11, 12] {
            let mut batch = engine::Batch::new();
            batch.put(KeyspaceId::DEFAULT, &[index], b"").unwrap();
            staged.add(&batch, Index(index.into()));
        }

        let available = staged.tables_len();
        let shortage = |applied| staged.shortage(Offer { available, applied: Index(applied) });
        assert_eq!([0, 11, 12].map(shortage), [available, available / 2, 0]);
    }
}
