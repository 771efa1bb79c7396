//! Active expiry: finds expired keys and the keys of flushed databases, and builds the entries that
//! delete them.
//!
//! The caller supplies the time and proposes the entries. Each entry deletes one bounded slice, and
//! the state machine decides what that is, so a late, repeated or lost proposal does no harm. Keys
//! are found in order of expiry and not by sampling, so no expired key remains for long.

use std::ops::Bound;

use strandline_engine::{Db, Direction, EntryHeader, EntryKind, Range, Read, Result};

use super::apply::EXPIRY;
use super::entry;
use super::machine::{OPCODE_RECLAIM, OPCODE_SWEEP, Shared, dead_key};
use crate::encoding::databases::{DATABASE_COUNT, Databases};
use crate::encoding::key;

/// When nothing has expired, the next search starts this far in the past, because a delayed write
/// can create a key that has already expired.
const EXPIRY_SLACK_MS: u64 = 10_000;

/// Remembers where the searches continue, so that they do not rescan tombstones.
#[derive(Debug, Default)]
pub struct ActiveExpiry {
    /// The position in the expiry keyspace.
    expired: Vec<u8>,
    /// The position in the data keyspace, or `None` if no flushed keys are left.
    dead: Option<Vec<u8>>,
    /// The space of each database at the last search for flushed keys.
    spaces: Option<[u32; DATABASE_COUNT]>,
}

impl ActiveExpiry {
    /// Restarts the search for expired keys from the beginning. Call this now and then, because a
    /// clock that was set back can leave keys before the current position.
    pub fn rewind(&mut self) {
        self.expired.clear();
    }

    /// Returns an entry that deletes a slice of expired keys, if there are any.
    ///
    /// # Errors
    ///
    /// If the store cannot be read.
    pub fn next_sweep(&mut self, db: &Db, shared: &Shared, now_ms: u64) -> Result<Option<Vec<u8>>> {
        if (0..DATABASE_COUNT).all(|number| shared.directory.get(number).expires == 0) {
            return Ok(None);
        }
        let range = Range {
            start: Bound::Included(self.expired.clone()),
            end: Bound::Excluded(key::expiry_key(now_ms.saturating_add(1), &[])),
            direction: Direction::Forward,
        };
        let Some(first) = db.view().range(EXPIRY, range).next() else {
            self.expired = key::expiry_key(now_ms.saturating_sub(EXPIRY_SLACK_MS), &[]);
            return Ok(None);
        };
        self.expired = first?.0;
        Ok(Some(encode(OPCODE_SWEEP, &self.expired, now_ms)))
    }

    /// Returns an entry that deletes a slice of the keys of flushed databases, if there are any.
    ///
    /// # Errors
    ///
    /// If the store cannot be read.
    pub fn next_reclaim(
        &mut self,
        db: &Db,
        shared: &Shared,
        now_ms: u64,
    ) -> Result<Option<Vec<u8>>> {
        let spaces = std::array::from_fn(|number| shared.directory.get(number).space);
        self.note_flushes(spaces);
        let Some(from) = &self.dead else { return Ok(None) };
        let mut databases = Databases::default();
        for (number, space) in spaces.into_iter().enumerate() {
            databases.get_mut(number).space = space;
        }
        self.dead = dead_key(&db.view(), &databases, from)?;
        Ok(self.dead.as_ref().map(|dead| encode(OPCODE_RECLAIM, dead, now_ms)))
    }

    /// Moves the search back to the lowest space that was abandoned since the last call.
    fn note_flushes(&mut self, spaces: [u32; DATABASE_COUNT]) {
        let begin = match self.spaces.replace(spaces) {
            None => Some(Vec::new()),
            Some(before) => {
                let abandoned = before.into_iter().filter(|space| !spaces.contains(space));
                abandoned.min().map(key::space_prefix)
            }
        };
        if let Some(begin) = begin {
            let dead = self.dead.take();
            self.dead = Some(dead.map_or(begin.clone(), |dead| dead.min(begin)));
        }
    }
}

fn encode(opcode: u16, from: &[u8], time_ms: u64) -> Vec<u8> {
    let header = EntryHeader { time_ms, ..EntryHeader::of_kind(EntryKind::COMMAND) };
    let mut payload = Vec::new();
    entry::encode(&mut payload, &header, opcode, [from].into_iter());
    payload
}
