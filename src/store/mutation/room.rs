//! The disk space that a store has for the tables of staged ingestions.
//!
//! A committed entry cannot be refused, so a store without room for its tables would stop. An
//! ingestion therefore claims that room first. The claim keeps other ingestions from counting on the
//! same space, and ends when its staging keyspace is ingested or dropped. The tables are then written
//! into that room before the entry is proposed.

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

    /// Returns the bytes that a store lacks. If it lags, it has yet to store some batches too.
    pub(crate) fn shortage(&self, offer: Offer) -> u64 {
        let lag = self.last.0.saturating_sub(offer.applied.0);
        let missing = self.size.total().min(lag.saturating_mul(self.batch_len_max));
        (self.tables_len() + missing).saturating_sub(offer.available)
    }
}

/// The bytes that a store has for one ingestion, after it has applied the log up to an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Offer {
    pub available: u64,
    pub applied: Index,
}

pub(crate) struct Room {
    engine: engine::Engine,
    /// The claimed bytes, by staging keyspace.
    claims: Mutex<BTreeMap<KeyspaceId, u64>>,
}

impl Room {
    pub(crate) fn new(engine: engine::Engine) -> Self {
        Self { engine, claims: Mutex::default() }
    }

    /// Claims `len` bytes if they are available, and returns how many were.
    pub(crate) fn claim(&self, staging: KeyspaceId, len: u64) -> Offer {
        let engine = &self.engine;
        let mut claims = lock(&self.claims);

        // A replica that lags may not have created the keyspace yet.
        claims.retain(|id, _| engine.keyspace_name(*id).is_none() || engine.has_keyspace(*id));
        let applied = engine.applied();
        let surplus = engine.reserve().map_or(u64::MAX, |reserve| {
            reserve.measure();
            if reserve.is_full() { 0 } else { reserve.surplus() }
        });

        let available = claims.values().copied().fold(surplus, u64::saturating_sub);
        if len <= available {
            claims.insert(staging, len);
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

    /// Claims the room for an ingestion of this process, or fails.
    pub(crate) fn require(&self, staging: KeyspaceId, staged: &Staged) -> Result<()> {
        let offer = self.claim(staging, staged.tables_len());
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

        let room = Room::new(db.clone());
        let fits = |staging| room.claim(staging, LEN).available >= LEN;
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
