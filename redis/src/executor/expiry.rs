//! Active expiry: deletes expired keys and hash fields, the keys of flushed databases and the
//! elements of deleted collections.
//!
//! On the leader, [`ActiveExpiry`] searches for such rows and builds requests. The caller supplies
//! the time and proposes them. Each request deletes one bounded slice, which the executor chooses
//! from its own state and time. A late, repeated or lost proposal is therefore harmless.
//! Keys are found in order of expiry and not by sampling, so none remains for
//! long.
//!
//! Each slice starts where the previous one ended. Starting from the beginning would step over the
//! tombstones of all earlier slices and take quadratic time.

use std::ops::Bound;

use strandline_engine::{Direction, EntryHeader, EntryKind, Range, Read};

use super::machine::Shared;
use crate::encoding::databases::DATABASE_COUNT;
use crate::encoding::head::Head;
use crate::encoding::number::split_ordered;
use crate::encoding::{DATA, ELEMENTS, EXPIRY, key};
use crate::error::{Result, malformed};
use crate::request::{self, Envelope};
use crate::resp::Args;
use crate::slots::{Ownership, Step};
use crate::state::apply::Apply;
use crate::state::budget::{SLICE_KEYS_MAX, Slice};
use crate::types::Hash;

/// The opcode that deletes expired keys. Its argument is the expiry key to start at.
pub const OPCODE_SWEEP: u16 = 1024;
/// The opcode that deletes keys of an abandoned epoch. Its argument is the data key to start at.
pub const OPCODE_RECLAIM_KEYS: u16 = 1025;
/// The opcode that deletes element rows of the collections in the garbage queue.
pub const OPCODE_RECLAIM_ELEMENTS: u16 = 1027;

/// When nothing has expired, the next search starts this far in the past, because a delayed write
/// can create a key that has already expired.
const EXPIRY_SLACK_MS: u64 = 10_000;

/// Remembers where the searches continue, so that they do not rescan tombstones.
#[derive(Debug, Default)]
pub struct ActiveExpiry {
    /// The position in the expiry keyspace.
    expired: Vec<u8>,
    /// The position in the data keyspace, or `None` if no flushed keys are left.
    flushed: Option<Vec<u8>>,
    /// The epoch of each database at the last search for flushed keys.
    epochs: Option<[u32; DATABASE_COUNT]>,
}

impl ActiveExpiry {
    /// Restarts the search for expired keys from the beginning. Call this periodically, because a
    /// clock that was set back can leave keys before the current position.
    pub fn rewind(&mut self) {
        self.expired.clear();
    }

    /// Returns a request that deletes a slice of expired keys, if there are any.
    ///
    /// # Errors
    ///
    /// If the store cannot be read.
    pub fn next_sweep(
        &mut self,
        db: &strandline_engine::Db,
        shared: &Shared,
        now_ms: u64,
    ) -> strandline_engine::Result<Option<Vec<u8>>> {
        let (view, ownership) = (db.view(), shared.slots.ownership());
        let mut rows = view.range(EXPIRY, expired(&self.expired, now_ms));
        let is_open = |key: &[u8]| may_expire(ownership.as_deref(), key);
        let Some(first) = rows.find(|row| row.as_ref().map_or(true, |(key, _)| is_open(key)))
        else {
            self.expired = key::expiry_key(now_ms.saturating_sub(EXPIRY_SLACK_MS), &[]);
            return Ok(None);
        };
        self.expired = first?.0;
        Ok(Some(encode(OPCODE_SWEEP, &[&self.expired], now_ms)))
    }

    /// Returns a request that deletes a slice of flushed keys, of slots that have left, or of the
    /// elements of deleted collections, if there are any.
    ///
    /// # Errors
    ///
    /// If the store cannot be read.
    pub fn next_reclaim(
        &mut self,
        db: &strandline_engine::Db,
        shared: &Shared,
        now_ms: u64,
    ) -> strandline_engine::Result<Option<Vec<u8>>> {
        let epochs = std::array::from_fn(|number| shared.directory.get(number).epoch);
        self.note_flushes(epochs);
        if let Some(from) = &self.flushed {
            self.flushed = first_flushed_key(&db.view(), &epochs, from)?;
        }
        let is_sealed = shared.slots.ownership().is_some_and(|slots| !slots.sealed.is_empty());
        Ok(match &self.flushed {
            Some(from) => Some(encode(OPCODE_RECLAIM_KEYS, &[from], now_ms)),
            None if shared.published.ledger().first_stale().is_some() => {
                Some(Step::Clear.encode(now_ms))
            }
            None if shared.directory.garbage() > 0 && !is_sealed => {
                Some(encode(OPCODE_RECLAIM_ELEMENTS, &[], now_ms))
            }
            None if db.view().range(ELEMENTS, unfinished()).next().transpose()?.is_some() => {
                Some(encode(OPCODE_RECLAIM_ELEMENTS, &[], now_ms))
            }
            None => None,
        })
    }

    /// Moves the search back to the lowest epoch that may have been abandoned since the last call.
    fn note_flushes(&mut self, epochs: [u32; DATABASE_COUNT]) {
        let begin = match self.epochs.replace(epochs) {
            None => Some(Vec::new()),
            Some(before) => {
                let abandoned = before.into_iter().filter(|epoch| !epochs.contains(epoch));
                abandoned.min().map(key::epoch_prefix)
            }
        };
        self.flushed = self.flushed.take().into_iter().chain(begin).min();
    }
}

fn encode(opcode: u16, arguments: &[&[u8]], time_ms: u64) -> Vec<u8> {
    let header = EntryHeader { time_ms, ..EntryHeader::of_kind(EntryKind::COMMAND) };
    let mut payload = Vec::new();
    request::encode(&mut payload, &header, Envelope::internal(opcode), arguments.iter().copied());
    payload
}

/// Whether active expiry may delete the key of an expiry row. In a slot that is not open, another
/// group may be extending the key's life.
fn may_expire(ownership: Option<&Ownership>, expiry_key: &[u8]) -> bool {
    let slot = || key::slot_in(key::split_expiry_key(expiry_key).1);
    ownership.is_none_or(|ownership| ownership.open.contains(slot()))
}

/// Returns the range of expiry keys, starting at `from`, whose time has passed at `now_ms`.
fn expired(from: &[u8], now_ms: u64) -> Range {
    Range {
        start: Bound::Included(from.to_vec()),
        end: Bound::Excluded(key::expiry_key(now_ms.saturating_add(1), &[])),
        direction: Direction::Forward,
    }
}

/// Returns the first data key at or after `from` whose epoch is not one of the `current` ones.
pub(crate) fn first_flushed_key(
    view: &dyn Read,
    current: &[u32],
    from: &[u8],
) -> strandline_engine::Result<Option<Vec<u8>>> {
    let mut start = from.to_vec();
    loop {
        let range = Range { start: Bound::Included(start), ..Range::all() };
        let Some(row) = view.range(DATA, range).next() else { return Ok(None) };
        let (data_key, _) = row?;
        let epoch = key::epoch_of(&data_key);
        if !current.contains(&epoch) {
            return Ok(Some(data_key));
        }
        let Some(next) = epoch.checked_add(1) else { return Ok(None) };
        start = key::epoch_prefix(next);
    }
}

/// Returns the key at which a slice starts, which must have at least `len_min` bytes.
fn start_key<'a>(args: Args<'a>, len_min: usize) -> Result<&'a [u8]> {
    let key = args.get(1).filter(|key| key.len() >= len_min);
    Ok(key.ok_or_else(|| malformed("active expiry command", "the start key is missing"))?)
}

fn unfinished() -> Range {
    Range::prefix(key::UNFINISHED_PREFIX)
}

/// Moves the large results whose last entry was never logged to the garbage queue.
pub(crate) fn discard_unfinished(apply: &mut Apply<'_, '_>) -> Result {
    let lists = apply.changes.range(ELEMENTS, unfinished());
    for (key, ids) in lists.collect::<strandline_engine::Result<Vec<_>>>()? {
        for id in ids.as_chunks().0 {
            apply.discard_elements(Some(u64::from_le_bytes(*id)))?;
        }
        apply.delete_row(ELEMENTS, &key)?;
    }
    Ok(())
}

/// Deletes a slice of expired keys and hash fields, and returns the number of those keys.
pub(crate) fn sweep(apply: &mut Apply<'_, '_>, args: Args<'_>) -> Result<u64> {
    let range = expired(start_key(args, 0)?, apply.time_ms);
    let rows = apply.changes.range(EXPIRY, range).take(SLICE_KEYS_MAX);
    let rows = rows.collect::<strandline_engine::Result<Vec<_>>>()?;
    let (mut slice, mut previous_len, mut count) = (Slice::default(), 0, 0);
    for (expiry_key, _) in rows {
        if !slice.takes(expiry_key.len() + previous_len) {
            break;
        }
        if !may_expire(apply.ownership(), &expiry_key) {
            continue;
        }
        apply.start_request();
        let (expire_ms, data_key) = key::split_expiry_key(&expiry_key);
        let head = match apply.state.databases.with_epoch(key::epoch_of(data_key)) {
            Some(database) => {
                let key = apply.find_in(database, key::user_key(data_key))?;
                if key.live().is_some_and(|head| head.has_expired_fields(apply.time_ms)) {
                    Hash::delete_expired(apply, &key, &mut slice)?;
                } else if key.live().is_none() {
                    apply.delete(&key)?;
                }
                key.stored().cloned()
            }
            None => {
                let head = apply.changes.get(DATA, data_key)?.map(Head::decode).transpose()?;
                head.iter().try_for_each(|head| apply.delete_flushed(data_key, head))?;
                head
            }
        };
        let Some(head) = head.filter(|head| head.sweep_ms() == Some(expire_ms)) else {
            return Err(malformed("expiry row", "its key does not expire at that time").into());
        };
        previous_len = head.payload().len();
        count += u64::from(head.is_expired(apply.time_ms));
    }
    Ok(count)
}

/// Deletes a slice of the keys of one abandoned epoch.
pub(crate) fn reclaim_keys(apply: &mut Apply<'_, '_>, args: Args<'_>) -> Result {
    let from = start_key(args, key::EPOCH_LEN)?;
    let epoch = key::epoch_of(from);
    if apply.state.databases.with_epoch(epoch).is_some() {
        return Ok(());
    }
    let mut range = Range::prefix(&key::epoch_prefix(epoch));
    range.start = Bound::Included(from.to_vec());
    let (mut slice, mut flushed) = (Slice::default(), Vec::new());
    for row in apply.changes.range(DATA, range) {
        let (data_key, value) = row?;
        if !slice.takes(data_key.len() + value.len()) {
            break;
        }
        flushed.push((data_key, Head::decode(value)?));
    }
    flushed.iter().try_for_each(|(data_key, head)| apply.delete_flushed(data_key, head))
}

/// Deletes a slice of the element rows of the collections at the front of the garbage queue.
///
/// The value of a queue row is the element key at which deletion continues. It starts as the bare
/// id. If that has the bit [`key::PARTIAL_GARBAGE`], the collection itself says which rows to
/// delete.
pub(crate) fn reclaim_elements(apply: &mut Apply<'_, '_>) -> Result {
    let mut slice = Slice::default();
    while !apply.state.databases.garbage.is_empty() && slice.takes(0) {
        let queue_key = key::garbage_key(apply.state.databases.garbage.start);
        let from = apply.changes.get(ELEMENTS, &queue_key)?;
        let Some(from) = from.filter(|from| from.len() >= key::ID_LEN) else {
            return Err(malformed("garbage queue", "a row is missing or truncated").into());
        };
        // The mover passes the garbage of sealed slots to the target, so it must stay as it is.
        let slot = key::slot_of_row(ELEMENTS, &from);
        if apply.ownership().zip(slot).is_some_and(|(slots, slot)| slots.sealed.contains(slot)) {
            break;
        }

        let (id, _) = split_ordered(&from).expect("the length was checked");
        if id & key::PARTIAL_GARBAGE != 0 {
            if !reclaim_part(apply, id & !key::PARTIAL_GARBAGE, &mut slice)? {
                break;
            }
        } else if let Some(next) = reclaim_whole(apply, &from, &mut slice)? {
            return apply.put_row(ELEMENTS, &queue_key, [&next, &[]]);
        }
        apply.delete_row(ELEMENTS, &queue_key)?;
        apply.state.databases.garbage.start += 1;
    }
    Ok(())
}

/// Deletes the rows of a deleted collection, starting at the element key `from`. Returns the key at
/// which the next slice must continue.
fn reclaim_whole(
    apply: &mut Apply<'_, '_>,
    from: &[u8],
    slice: &mut Slice,
) -> Result<Option<Vec<u8>>> {
    let mut range = Range::prefix(&from[..key::ID_LEN]);
    range.start = Bound::Included(from.to_vec());
    let (mut keys, mut next) = (Vec::new(), None);
    for row in apply.changes.range(ELEMENTS, range) {
        let (element_key, value) = row?;
        if !slice.takes(element_key.len() + value.len()) {
            next = Some(element_key);
            break;
        }
        keys.push(element_key);
    }
    keys.iter().try_for_each(|element_key| apply.delete_row(ELEMENTS, element_key))?;
    Ok(next)
}

/// Deletes rows that a live collection no longer uses. Returns whether it can leave the queue.
fn reclaim_part(apply: &mut Apply<'_, '_>, id: u64, slice: &mut Slice) -> Result<bool> {
    // This follows references between rows, so it needs all of them. It waits for a slot that is
    // arriving, and leaves a slot that has gone to its new owner.
    let slot = key::slot_of_id(id);
    match &apply.state.shard {
        Some(shard) if !shard.ownership.open.contains(slot) => {
            Ok(!shard.ledger.incoming().values().any(|incoming| incoming.slots.contains(slot)))
        }
        _ => crate::types::reclaim(apply, id, slice),
    }
}
