//! Detects whether a key has changed since a client read it.
//!
//! A stored key has the index of its last write in its head. An absent key has no row, and the index
//! of its tombstone cannot be used because replicas compact tombstones at different times. Deletions
//! are therefore recorded in a fixed number of hash buckets. A guard on an absent key can thus fail
//! because of another key, but it never misses a change.

use strandline_engine::Index;
use strandline_wal::canary;

use crate::encoding::databases::{DATABASE_COUNT, Databases};
use crate::encoding::number::{push_varint, take_varint};
use crate::error::{Result, malformed};
use crate::state::apply::Apply;

/// The number of buckets for deletions. It is part of the log format.
const BUCKETS: usize = 4096;

/// The condition that a key or a whole database has not changed since it was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Guard<'a> {
    /// The last entry that was applied before the read.
    pub index: Index,
    /// The time of the read in Unix milliseconds. A key that expires later has changed.
    pub time_ms: u64,
    /// The number of the database.
    pub database: usize,
    /// The key, or `None` for all keys. A guard on all keys notices an expiry only once the key has
    /// been deleted.
    pub key: Option<&'a [u8]>,
}

impl Guard<'_> {
    /// Returns whether the condition holds at the entry that is being applied.
    pub(super) fn holds(&self, apply: &Apply<'_, '_>) -> Result<bool> {
        let (history, since) = (&apply.state.history, self.index.0);
        if history.replaced[self.database] > since {
            return Ok(false);
        }
        let Some(key) = self.key else { return Ok(history.written[self.database] <= since) };
        // A key whose slot is not open may have been changed by another group.
        apply.start_request();
        if apply.check_database(self.database).and_then(|()| apply.admit(key)).is_err() {
            return Ok(false);
        }
        Ok(match apply.find_in(self.database, key)?.stored() {
            Some(_) if canary::is_on(canary::GUARD_MISSES_WRITE) => true,
            None if canary::is_on(canary::GUARD_MISSES_DELETION) => true,
            Some(head) => {
                let has_expired = head.is_expired(apply.time_ms) && !head.is_expired(self.time_ms);
                head.written() <= self.index && !has_expired
            }
            None => history.deleted[bucket(self.database, key)] <= since,
        })
    }
}

/// The indexes of the last changes that leave no head behind. This is part of the machine state.
///
/// A rollback does not restore it. That can only make a guard fail, and does so on every replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeHistory {
    /// For each database, the last flush or swap.
    replaced: [u64; DATABASE_COUNT],
    /// For each database, the last write or deletion of any key.
    written: [u64; DATABASE_COUNT],
    /// For each bucket, the last deletion of a key.
    deleted: Vec<u64>,
}

impl Default for ChangeHistory {
    fn default() -> Self {
        let zeros = [0; DATABASE_COUNT];
        Self { replaced: zeros, written: zeros, deleted: vec![0; BUCKETS] }
    }
}

impl ChangeHistory {
    pub(crate) fn record_write(&mut self, database: usize, index: Index) {
        self.written[database] = index.0;
    }

    pub(crate) fn record_deletion(&mut self, database: usize, key: &[u8], index: Index) {
        self.written[database] = index.0;
        self.deleted[bucket(database, key)] = index.0;
    }

    /// Makes every guard fail that was taken before `index`.
    pub(crate) fn invalidate_guards(&mut self, index: Index) {
        self.replaced.fill(index.0);
    }

    pub(crate) fn record_deletion_of_any_key(&mut self, database: usize, index: Index) {
        self.written[database] = index.0;
        self.deleted.fill(index.0);
    }

    /// Records the databases that a command has flushed or swapped.
    pub(crate) fn record_moves(&mut self, before: &Databases, after: &Databases, index: Index) {
        for (number, replaced) in self.replaced.iter_mut().enumerate() {
            if before.get(number).epoch != after.get(number).epoch {
                *replaced = index.0;
            }
        }
    }

    /// Appends all indexes in LEB128.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        for index in self.replaced.iter().chain(&self.written).chain(&self.deleted) {
            push_varint(out, *index);
        }
    }

    /// Decodes the start of `bytes` and returns the remaining bytes too.
    pub(crate) fn decode(mut bytes: &[u8]) -> strandline_engine::Result<(Self, &[u8])> {
        let mut history = Self::default();
        let Self { replaced, written, deleted } = &mut history;
        for index in replaced.iter_mut().chain(written).chain(deleted) {
            *index = take_varint(&mut bytes)
                .ok_or_else(|| malformed("machine state", "the change history is truncated"))?;
        }
        Ok((history, bytes))
    }
}

fn bucket(database: usize, key: &[u8]) -> usize {
    (crc32fast::hash(key) as usize ^ database) % BUCKETS
}
