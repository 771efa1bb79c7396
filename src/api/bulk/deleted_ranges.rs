//! Keeps an ingestion from deleting what others write while it is being filled.
//!
//! The ranges that it deletes count as the reads of a transaction, which begins with its first range
//! deletion. Its commit is validated like that of any transaction, so a later write to those ranges
//! is a conflict.
//!
//! That validation may compare values, and so overlook a put of the value that a key already had.
//! Such a put is harmless to a read, but a deletion would undo it. The reads of an ingestion
//! therefore *forbid puts*: wherever values are compared, their log indexes are checked too.
//!
//! The background purge writes there too, when it deletes expired keys. That must not fail the
//! ingestion, or one that replaces a cache would never succeed. After a conflict in an expiring
//! keyspace, the ingestion therefore holds the writers of its ranges back, and compares the live
//! keys with those of its snapshot. If they are equal, it tries again from the new snapshot.

use std::sync::Arc;

use strandline_engine::KeyspaceId;

use crate::api::handles::transaction::OpenSnapshot;
use crate::commit::history::ReadSet;
use crate::commit::key_locks::{Claim, TIME_LIMIT_MIN};
use crate::commit::{OnConflict, Reads};
use crate::keys::layout::{Deadline, Layout};
use crate::keys::overlay::Layered;
use crate::keys::range::Bounds;
use crate::store::Store;
use crate::{Error, Position, Result};

/// The most attempts after the first. Each holds its key lock for twice as long as the one before
/// has taken, so the second normally succeeds.
const RETRIES_MAX: usize = 8;

/// The ranges that an ingestion deletes, and the state in which it began to do so.
pub(super) struct DeletedRanges {
    snapshot: OpenSnapshot,
    ranges: Vec<DeletedRange>,
}

struct DeletedRange {
    keyspace: KeyspaceId,
    layout: Arc<Layout>,
    /// The rows of the keys, without the index of deadlines.
    rows: Bounds,
}

impl DeletedRanges {
    pub(super) fn begin(store: &Arc<Store>) -> Result<Self> {
        Ok(Self { snapshot: OpenSnapshot::begin(store)?, ranges: Vec::new() })
    }

    pub(super) fn add(&mut self, keyspace: KeyspaceId, layout: &Arc<Layout>, keys: Bounds) {
        let rows = layout.row_bounds(keys);
        self.ranges.push(DeletedRange { keyspace, layout: Arc::clone(layout), rows });
    }

    /// Calls `commit` with the reads that its write must have, until it has no needless conflict.
    pub(super) fn commit(
        mut self,
        store: &Arc<Store>,
        mut commit: impl FnMut(Option<Box<Reads>>) -> Result<Position>,
    ) -> Result<Position> {
        let set =
            ReadSet::new(self.ranges.iter().map(|range| (range.keyspace, range.rows.clone())));

        // Returns `None` after a conflict that the purge may have caused.
        let expires = self.ranges.iter().any(|range| range.layout.expires());
        let mut attempt = |snapshot: &OpenSnapshot| {
            let reads = snapshot.reads(set.clone(), Deadline::NEVER, OnConflict::Wait)?;
            match commit(reads.map(forbidding_puts).map(Box::new)) {
                Err(Error::Conflict) if expires => Ok(None),
                outcome => outcome.map(Some),
            }
        };
        if let Some(position) = attempt(&self.snapshot)? {
            return Ok(position);
        }

        let writer = store.writer()?;
        let reach = writer.role().full_reach();
        let mut claim = Claim::default();
        claim.extend(&set, &ReadSet::default());

        let mut time_limit = TIME_LIMIT_MIN;
        for _ in 0..RETRIES_MAX {
            let key_lock = writer.key_lock(reach);
            key_lock.acquire(&claim, time_limit)?;
            let began = store.runtime().now();

            let later = OpenSnapshot::begin(store)?;
            if set.has_put_since(self.snapshot.state().view.index(), &later.state().view)? {
                return Err(Error::Conflict);
            }
            let now_ms = store.now_ms();
            for range in &self.ranges {
                if !range.has_same_keys(self.snapshot.state(), later.state(), now_ms)? {
                    return Err(Error::Conflict);
                }
            }

            self.snapshot = later;
            if let Some(position) = attempt(&self.snapshot)? {
                return Ok(position);
            }
            time_limit = time_limit.max(2 * store.runtime().since(began));
        }
        Err(Error::Conflict)
    }
}

fn forbidding_puts(reads: Reads) -> Reads {
    Reads {
        forbids_puts: true,
        #[cfg(feature = "replicated")]
        proof: crate::roles::replica::proof::forbid_puts(reads.proof),
        ..reads
    }
}

impl DeletedRange {
    /// Returns whether two states have the same pairs here, apart from those that have expired.
    fn has_same_keys(&self, old: &Layered, new: &Layered, now_ms: u64) -> Result<bool> {
        let live_pairs = |state| {
            self.rows.pairs(state, self.keyspace).filter_map(|pair| {
                let live = pair.map_err(Error::from).and_then(|(key, row)| {
                    Ok(self.layout.live(row, now_ms)?.map(|entry| (key, entry)))
                });
                live.transpose()
            })
        };

        let mut found = live_pairs(new);
        for pair in live_pairs(old) {
            if found.next().transpose()? != Some(pair?) {
                return Ok(false);
            }
        }
        Ok(found.next().transpose()?.is_none())
    }
}

#[cfg(test)]
mod tests {
    use strandline_engine as engine;

    use super::*;
    use crate::Db;
    use crate::commit::{Action, Write};
    use crate::fixture::open_replicated;

    /// Regression: the ingestion looked for such puts only before it began to commit.
    #[test]
    fn a_put_of_an_equal_value_that_races_with_the_commit_is_a_conflict() {
        let dir = tempfile::tempdir().unwrap();
        for db in [Db::temporary().unwrap(), open_replicated(dir.path())] {
            let other = db.keyspace("other").unwrap();
            db.put("key", "same").unwrap();
            let mut deleted = DeletedRanges::begin(db.store()).unwrap();
            deleted.add(KeyspaceId::DEFAULT, crate::Keyspace::layout(&db), Bounds::default());

            let outcome = deleted.commit(db.store(), |reads| {
                // With so many keys, neither the writer nor the replica remembers the put. The
                // writer never knows of one from another node.
                let mut racing = db.batch();
                racing.put(&db, "key", "same")?;
                for _ in 0..=256 {
                    racing.delete(&other, vec![0; crate::KEY_LEN_MAX])?;
                }
                racing.commit().and_then(|_| other.put("later", ""))?;

                let mut batch = engine::Batch::new();
                batch.delete_range(KeyspaceId::DEFAULT, &engine::Range::all())?;
                db.store().commit(Write { reads, ..Write::durable(Action::Batch(batch)) })
            });
            assert!(matches!(outcome, Err(Error::Conflict)), "{outcome:?}");
            assert!(db.contains_key("key").unwrap());
        }
    }
}
