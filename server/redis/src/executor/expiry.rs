//! Active expiry: deletes expired keys and hash fields, the keys of flushed databases, the rows of
//! slots that have left, the elements of deleted and trimmed collections, and old receipts.
//!
//! On the leader, [`ActiveExpiry`] searches for such rows and builds one request for each
//! [`Backlog`]. The caller supplies the time and proposes them. Each request deletes some bounded
//! slices, which the executor chooses from its own state and time. A late, repeated or lost
//! proposal is therefore harmless. Keys are found in order of expiry and not by sampling, so none
//! remains for long.
//!
//! A *slice* deletes up to 512 keys. The number of slices in a request grows with the rows that
//! clients have written since the previous search, and with the age of the backlog:
//!
//! ```text
//! slices = 1 + written rows * min(age, 4 s) / 2 s / 512, at most 256
//! ```
//!
//! For example, 5,120 written rows give 11 slices at an age of 2 s, and 21 from 4 s on. In the end,
//! two rows are thus deleted for each one that was written. Writes wait in the executor meanwhile,
//! so no number of writers can outrun deletion. Reads are not delayed.
//!
//! Each slice starts where the previous one ended. Starting from the beginning would step over the
//! tombstones of all earlier slices and take quadratic time.

use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};

use strandline_disk::canary;
use strandline_engine::{Engine, Error, Range, Read};

use super::machine::Shared;
use crate::encoding::databases::DATABASE_COUNT;
use crate::encoding::head::Head;
use crate::encoding::number::split_ordered;
use crate::encoding::{DATA, ELEMENTS, EXPIRY, key};
use crate::error::{Result, malformed};
use crate::request;
use crate::resp::Args;
use crate::slots::{Ownership, SlotChange};
use crate::state::apply::Apply;
use crate::state::budget::{SLICE_BYTES_MAX, SLICE_KEYS_MAX, Slice};
use crate::types::{Hash, delete_rows};

/// The opcode that deletes expired keys. Its first argument is the expiry key to start at.
pub const OPCODE_SWEEP: u16 = 1024;
/// The opcode that deletes keys of an abandoned epoch. Its first argument is the data key to start
/// at.
pub const OPCODE_RECLAIM_KEYS: u16 = 1025;
/// The opcode that deletes element rows of the collections in the garbage queue.
pub const OPCODE_RECLAIM_ELEMENTS: u16 = 1027;
/// The opcode that deletes old receipts. Its first argument is the position in their queue at which
/// the younger ones start.
pub const OPCODE_EXPIRE_RECEIPTS: u16 = 1028;
/// The opcode with which a follower passes its [mark](crate::state::time) to the leader. The mark is
/// its argument.
pub const OPCODE_RAISE_MARK: u16 = 1029;

/// When nothing has expired, the next search starts this far in the past, because a delayed write
/// can create a key that has already expired.
const EXPIRY_SLACK_MS: u64 = 10_000;

/// A backlog of this age is deleted as fast as clients write, and one of twice this age twice as
/// fast, which is the limit. Writers therefore keep at least a third of the executor's rows.
const BALANCED_AGE_MS: u64 = 2_000;
/// The most slices in one request. They take a few hundred milliseconds.
const SLICES_MAX: u16 = 256;
/// A request starts no further slice once it has written this many bytes.
const REQUEST_LEN_MAX: usize = 8 << 20;

/// The ages in the garbage queue are recorded to within this time, and at most this many of them.
const ARRIVAL_STEP_MS: u64 = 100;
const ARRIVALS_MAX: usize = 1024;
/// The ages in the queue of receipts are recorded to within this fraction of their lifetime.
const RECEIPT_STEPS: u64 = 60;
/// The most expired keys that are counted.
const COUNTED_KEYS_MAX: usize = 100_000;

/// A kind of rows that wait for deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backlog {
    /// Expired keys and hash fields.
    Expiry,
    /// The keys of flushed databases.
    Flushes,
    /// The rows of slots that have left the group.
    DepartedSlots,
    /// The elements of deleted and trimmed collections.
    Collections,
    /// The outcomes of requests with receipts, once they are old.
    Receipts,
}

impl Backlog {
    /// All kinds, in the order of their discriminants.
    pub const ALL: [Self; 5] =
        [Self::Expiry, Self::Flushes, Self::DepartedSlots, Self::Collections, Self::Receipts];

    fn opcode(self) -> u16 {
        match self {
            Self::Expiry => OPCODE_SWEEP,
            Self::Flushes => OPCODE_RECLAIM_KEYS,
            Self::DepartedSlots => crate::slots::change::OPCODE,
            Self::Collections => OPCODE_RECLAIM_ELEMENTS,
            Self::Receipts => OPCODE_EXPIRE_RECEIPTS,
        }
    }
}

/// Counts the writes that deletion must keep up with, and its progress.
#[derive(Debug, Default)]
pub struct Tally {
    /// In rows. Many bytes count as the rows that fill a slice equally.
    written: AtomicU64,
    progress: [AtomicU64; Backlog::ALL.len()],
}

impl Tally {
    /// Returns the number of requests with which this node's executor has reduced a backlog.
    pub fn progress(&self, backlog: Backlog) -> u64 {
        self.progress[backlog as usize].load(Ordering::Relaxed)
    }

    /// Counts a round of `len` bytes that has put `rows` rows.
    pub(super) fn count_writes(&self, rows: u64, len: usize) {
        let for_len = len / (SLICE_BYTES_MAX / SLICE_KEYS_MAX);
        self.written.fetch_add(rows + for_len as u64, Ordering::Relaxed);
    }

    /// Counts a request that has changed something.
    pub(super) fn count_progress(&self, opcode: u16) {
        if let Some(backlog) = Backlog::ALL.into_iter().find(|kind| kind.opcode() == opcode) {
            self.progress[backlog as usize].fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// A backlog that is not empty, and the next work on it.
#[derive(Debug)]
pub struct Due {
    /// Its kind.
    pub backlog: Backlog,
    /// How long its oldest part has waited, in milliseconds.
    pub age_ms: u64,
    /// The number of slices that it is entitled to.
    pub slices: u16,
    /// The request that deletes them, or `None` if they must wait for a slot move.
    pub request: Option<Vec<u8>>,
}

/// Remembers where the searches continue, so that they do not rescan tombstones, and since when
/// each backlog has waited.
#[derive(Debug, Default)]
pub struct ActiveExpiry {
    /// The position in the expiry keyspace.
    expired: Vec<u8>,
    /// The position in the data keyspace, or `None` if no flushed keys are left.
    flushed: Option<Vec<u8>>,
    /// The epoch of each database at the last search for flushed keys.
    epochs: Option<[u32; DATABASE_COUNT]>,
    /// When flushed keys and departed slots were first seen, while there are any.
    flushed_since_ms: Option<u64>,
    departed_since_ms: Option<u64>,
    /// Ends that the garbage queue has had, oldest first, each with the time when it was seen.
    arrivals: VecDeque<(u64, u64)>,
    /// The same for the queue of receipts. A node judges their age only by its own clock.
    receipt_arrivals: VecDeque<(u64, u64)>,
    /// The positions of the receipts that were old at the last search.
    old_receipts: std::ops::Range<u64>,
    /// The count of written rows at the last search.
    written: Option<u64>,
    /// See [`set_slices_min`](Self::set_slices_min).
    slices_min: u16,
}

impl ActiveExpiry {
    /// Restarts the search for expired keys from the beginning. Call this periodically, because a
    /// clock that was set back can leave keys before the current position.
    pub fn rewind(&mut self) {
        self.expired.clear();
    }

    /// Gives each request at least this many slices, whatever its backlog is entitled to. Between
    /// distant replicas, a commit takes much longer than a slice.
    pub fn set_slices_min(&mut self, slices: u16) {
        self.slices_min = slices;
    }

    /// Returns the backlogs that are not empty. Expired keys count only if `expires`.
    ///
    /// # Errors
    ///
    /// If the store cannot be read.
    pub fn search(
        &mut self,
        db: &Engine,
        shared: &Shared,
        now_ms: u64,
        expires: bool,
    ) -> Result<Vec<Due>, Error> {
        let total = shared.tally.written.load(Ordering::Relaxed);
        let written = total - self.written.replace(total).unwrap_or(total);
        let is_sealed = shared.slots.ownership().is_some_and(|slots| !slots.sealed.is_empty());

        let mut due = Vec::new();
        for backlog in Backlog::ALL {
            let since_ms = match backlog {
                Backlog::Expiry if !expires => None,
                Backlog::Expiry => self.first_expired_ms(db, shared, now_ms)?,
                Backlog::Flushes => self.first_flush_ms(db, shared, now_ms)?,
                Backlog::DepartedSlots => {
                    let exists = shared.published.ledger().first_stale().is_some();
                    note_since(&mut self.departed_since_ms, exists, now_ms)
                }
                Backlog::Collections => self.first_garbage_ms(db, shared, now_ms)?,
                Backlog::Receipts => self.first_old_receipt_ms(shared, now_ms),
            };
            let Some(since_ms) = since_ms else { continue };

            let age_ms = now_ms.saturating_sub(since_ms);
            let slices = slices_for(written, age_ms);
            let must_wait = is_sealed && backlog == Backlog::Collections;
            let request = (!must_wait).then(|| self.request(backlog, slices, now_ms));
            due.push(Due { backlog, age_ms, slices, request });
        }
        Ok(due)
    }

    /// Returns the size of a backlog that the last search has found: expired keys up to 100,000,
    /// estimated bytes of flushed keys, slots, collections or receipts.
    ///
    /// # Errors
    ///
    /// If the store cannot be read.
    pub fn size(
        &self,
        backlog: Backlog,
        db: &Engine,
        shared: &Shared,
        now_ms: u64,
    ) -> Result<u64, Error> {
        match backlog {
            Backlog::Expiry => {
                let view = db.view();
                let rows = view.range(EXPIRY, expired(&self.expired, now_ms));
                rows.take(COUNTED_KEYS_MAX).map(|row| row.map(|_| 1_u64)).sum()
            }
            Backlog::Flushes => {
                let rest = Range::half_open(self.flushed.as_deref().unwrap_or_default(), None);
                let mut bytes = db.estimate_size(DATA, &rest)?;
                for epoch in self.epochs.into_iter().flatten() {
                    let prefix = key::epoch_prefix(epoch);
                    if rest.contains(&prefix) {
                        bytes =
                            bytes.saturating_sub(db.estimate_size(DATA, &Range::prefix(&prefix))?);
                    }
                }
                Ok(bytes)
            }
            Backlog::DepartedSlots => Ok(shared.published.ledger().stale_count()),
            Backlog::Collections => Ok(shared.directory.garbage()),
            Backlog::Receipts => Ok(self.old_receipts.end - self.old_receipts.start),
        }
    }

    /// Returns the earliest time at which a key or field has expired that is still stored.
    ///
    /// # Errors
    ///
    /// If the store cannot be read.
    pub fn first_expired_ms(
        &mut self,
        db: &Engine,
        shared: &Shared,
        now_ms: u64,
    ) -> Result<Option<u64>, Error> {
        let view = db.view();
        let ownership = shared.slots.ownership();
        let mut rows = view.range(EXPIRY, expired(&self.expired, now_ms));
        let is_open = |key: &[u8]| may_expire(ownership.as_deref(), key);
        let Some(first) = rows.find(|row| row.as_ref().map_or(true, |(key, _)| is_open(key)))
        else {
            self.expired = key::expiry_key(now_ms.saturating_sub(EXPIRY_SLACK_MS), &[]);
            return Ok(None);
        };
        self.expired = first?.0;
        Ok(Some(key::split_expiry_key(&self.expired).0))
    }

    /// Returns the time since which there have been flushed keys.
    fn first_flush_ms(
        &mut self,
        db: &Engine,
        shared: &Shared,
        now_ms: u64,
    ) -> Result<Option<u64>, Error> {
        let epochs = std::array::from_fn(|number| shared.directory.get(number).epoch);
        self.note_flushes(epochs);
        if let Some(from) = &self.flushed {
            self.flushed = first_flushed_key(&db.view(), &epochs, from)?;
        }
        Ok(note_since(&mut self.flushed_since_ms, self.flushed.is_some(), now_ms))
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

    /// Returns the time since which the first collection has been in the garbage queue.
    fn first_garbage_ms(
        &mut self,
        db: &Engine,
        shared: &Shared,
        now_ms: u64,
    ) -> Result<Option<u64>, Error> {
        let queue = shared.published.counters().databases.garbage;
        self.arrivals.retain(|(end, _)| queue.start < *end && *end <= queue.end);
        if queue.is_empty() {
            let first = db.view().range(ELEMENTS, unfinished()).next().transpose()?;
            return Ok(first.map(|_| now_ms));
        }

        let is_news = self.arrivals.back().is_none_or(|(end, seen_ms)| {
            *end < queue.end && now_ms.abs_diff(*seen_ms) >= ARRIVAL_STEP_MS
        });
        if is_news && self.arrivals.len() < ARRIVALS_MAX {
            self.arrivals.push_back((queue.end, now_ms));
        }

        // The clock may have been set back.
        let (_, seen_ms) = self.arrivals.front_mut().expect("the queue is not empty");
        *seen_ms = now_ms.min(*seen_ms);
        Ok(Some(*seen_ms))
    }

    /// Returns the time since which the first receipt in the queue has been old.
    pub(super) fn first_old_receipt_ms(&mut self, shared: &Shared, now_ms: u64) -> Option<u64> {
        let counters = shared.published.counters().databases.receipts;
        let queue = counters.queue.start..counters.due_end;
        let lifetime_ms = shared.limits.receipt_lifetime_ms;
        let arrivals = &mut self.receipt_arrivals;
        arrivals.retain(|(end, _)| queue.start < *end && *end <= queue.end);

        // The clock may have been set back.
        for (_, seen_ms) in arrivals.iter_mut() {
            *seen_ms = now_ms.min(*seen_ms);
        }
        let is_news = arrivals.back().map_or(!queue.is_empty(), |(end, seen_ms)| {
            *end < queue.end && now_ms - seen_ms >= lifetime_ms / RECEIPT_STEPS
        });
        if is_news && arrivals.len() < ARRIVALS_MAX {
            arrivals.push_back((queue.end, now_ms));
        }

        let (end, _) = arrivals.iter().rfind(|(_, seen_ms)| now_ms - seen_ms >= lifetime_ms)?;
        self.old_receipts = queue.start..*end;
        Some(arrivals[0].1 + lifetime_ms)
    }

    pub(super) fn request(&self, backlog: Backlog, slices: u16, now_ms: u64) -> Vec<u8> {
        let slices = slices.max(self.slices_min).to_le_bytes();
        let receipts_end = self.old_receipts.end.to_le_bytes();
        let start = match backlog {
            Backlog::Expiry => &self.expired[..],
            Backlog::Flushes => self.flushed.as_deref().expect("there are flushed keys"),
            Backlog::DepartedSlots => return SlotChange::Clear.encode_with(&slices, now_ms),
            Backlog::Collections => &[],
            Backlog::Receipts => &receipts_end,
        };
        request::internal(backlog.opcode(), &[start, &slices], now_ms)
    }
}

/// Returns the request that raises the leader's mark to `mark_ms`.
pub fn raise_mark_request(mark_ms: u64) -> Vec<u8> {
    request::internal(OPCODE_RAISE_MARK, &[&mark_ms.to_le_bytes()], 0)
}

/// Updates and returns the time since which a backlog has existed. The clock may have been set
/// back.
fn note_since(since_ms: &mut Option<u64>, exists: bool, now_ms: u64) -> Option<u64> {
    *since_ms = exists.then(|| since_ms.map_or(now_ms, |since_ms| since_ms.min(now_ms)));
    *since_ms
}

/// Returns the slices for a backlog of this age, after clients have written this many rows.
fn slices_for(written: u64, age_ms: u64) -> u16 {
    if canary!("redis/deletion-slowed") {
        return 1;
    }
    let rows = written.saturating_mul(age_ms.min(2 * BALANCED_AGE_MS)) / BALANCED_AGE_MS;
    u16::try_from(1 + rows / SLICE_KEYS_MAX as u64).unwrap_or(u16::MAX).min(SLICES_MAX)
}

/// Returns the number of slices of a request. It is the second argument, and 1 without it.
fn slice_count(args: Args<'_>) -> u16 {
    let count = args.get(2).and_then(|count| count.try_into().ok()).map_or(1, u16::from_le_bytes);
    count.min(SLICES_MAX)
}

/// Returns the first argument of a request as a number.
pub(super) fn first_number(args: Args<'_>) -> Option<u64> {
    Some(u64::from_le_bytes(args.get(1)?.try_into().ok()?))
}

/// Returns the position at which a request to delete receipts ends, and the most that it deletes.
pub(super) fn receipts_extent(args: Args<'_>) -> Option<(u64, u64)> {
    let end = first_number(args)?;
    // A receipt has two rows.
    Some((end, u64::from(slice_count(args)) * SLICE_KEYS_MAX as u64 / 2))
}

/// Calls `delete` for each slice of a request, for as long as it returns that rows are left.
pub(super) fn in_slices(
    apply: &mut Apply<'_>,
    args: Args<'_>,
    mut delete: impl FnMut(&mut Apply<'_>, &mut Slice) -> Result<bool>,
) -> Result {
    let round_len_max = apply.changes.overlay.round_len() + REQUEST_LEN_MAX;

    for _ in 0..slice_count(args) {
        let mut slice = apply.start_slice();
        if !delete(apply, &mut slice)? || apply.changes.overlay.round_len() >= round_len_max {
            break;
        }
    }
    Ok(())
}

/// Whether active expiry may delete the key of an expiry row. In a slot that is not open, another
/// group may be extending the key's life.
pub(super) fn may_expire(ownership: Option<&Ownership>, expiry_key: &[u8]) -> bool {
    let slot = || key::slot_in(key::split_expiry_key(expiry_key).1);
    ownership.is_none_or(|ownership| ownership.open.contains(slot()))
}

/// Returns the range of expiry keys, starting at `from`, whose time has passed at `now_ms`.
fn expired(from: &[u8], now_ms: u64) -> Range {
    Range::half_open(from, Some(&key::expiry_key(now_ms.saturating_add(1), &[])))
}

/// Returns the first data key at or after `from` whose epoch is not one of the `current` ones.
pub(crate) fn first_flushed_key(
    view: &dyn Read,
    current: &[u32],
    from: &[u8],
) -> Result<Option<Vec<u8>>, Error> {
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
fn start_key(args: Args<'_>, len_min: usize) -> Result<Vec<u8>> {
    let key = args.get(1).filter(|key| key.len() >= len_min).map(<[u8]>::to_vec);
    Ok(key.ok_or_else(|| malformed("active expiry command", "the start key is missing"))?)
}

fn unfinished() -> Range {
    Range::prefix(key::UNFINISHED_PREFIX)
}

/// Moves the large results whose last entry was never logged to the garbage queue.
pub(crate) fn discard_unfinished(apply: &mut Apply<'_>) -> Result {
    let lists = apply.changes.range(ELEMENTS, unfinished());
    for (key, ids) in lists.collect::<Result<Vec<_>, Error>>()? {
        for id in ids.as_chunks().0 {
            apply.discard_elements(Some(u64::from_le_bytes(*id)))?;
        }
        apply.delete_row(ELEMENTS, &key)?;
    }
    Ok(())
}

/// Deletes expired keys and hash fields, and returns the number of those keys.
pub(crate) fn sweep(apply: &mut Apply<'_>, args: Args<'_>) -> Result<u64> {
    let mut from = start_key(args, 0)?;
    let mut count = 0;
    in_slices(apply, args, |apply, slice| sweep_slice(apply, &mut from, &mut count, slice))?;
    Ok(count)
}

/// Deletes a slice, starting at the expiry key `from`, which it advances. Adds the expired keys to
/// `count`, and returns whether it has found anything.
fn sweep_slice(
    apply: &mut Apply<'_>,
    from: &mut Vec<u8>,
    count: &mut u64,
    slice: &mut Slice,
) -> Result<bool> {
    let rows = apply.changes.range(EXPIRY, expired(from, apply.time_ms)).take(SLICE_KEYS_MAX);
    let rows = rows.collect::<Result<Vec<_>, Error>>()?;

    let mut previous_len = 0;
    for (expiry_key, _) in &rows {
        // A key is logged in two rows and an event.
        if !slice.takes(3 * expiry_key.len() + previous_len) {
            break;
        }
        from.clone_from(expiry_key);
        if !may_expire(apply.ownership(), expiry_key) {
            continue;
        }

        apply.start_request();
        let (expire_ms, data_key) = key::split_expiry_key(expiry_key);
        let head = match apply.state.databases.with_epoch(key::epoch_of(data_key)) {
            Some(database) => {
                let key = apply.find_in(database, key::user_key(data_key))?;
                if key.live().is_some_and(|head| head.has_expired_fields(apply.time_ms)) {
                    Hash::delete_expired(apply, &key, slice)?;
                } else if key.live().is_none() {
                    apply.delete(&key)?;
                }
                key.stored().cloned()
            }
            None => {
                let head = apply.changes.get(DATA, data_key)?.map(Head::decode).transpose()?;
                if let Some(head) = &head {
                    apply.delete_flushed(data_key, head)?;
                }
                head
            }
        };

        let Some(head) = head.filter(|head| head.sweep_ms() == Some(expire_ms)) else {
            return Err(malformed("expiry row", "its key does not expire at that time").into());
        };
        previous_len = head.payload().len();
        *count += u64::from(head.is_expired(apply.time_ms));
    }
    Ok(!rows.is_empty())
}

/// Deletes keys of abandoned epochs.
pub(crate) fn reclaim_keys(apply: &mut Apply<'_>, args: Args<'_>) -> Result {
    let mut from = start_key(args, key::EPOCH_LEN)?;
    in_slices(apply, args, |apply, slice| {
        let epochs = apply.state.databases.epochs();
        let Some(first) = first_flushed_key(&apply.changes, &epochs, &from)? else {
            return Ok(false);
        };
        let epoch = Range::prefix(&first[..key::EPOCH_LEN]);
        let range = Range { start: Bound::Included(first), ..epoch };

        delete_heads(apply, range, slice, |apply, data_key, head| {
            data_key.clone_into(&mut from);
            apply.delete_flushed(data_key, head)
        })?;
        Ok(true)
    })
}

/// Calls `delete` for the heads in a range that fit into the slice. Returns the key at which the
/// next slice must continue.
pub(super) fn delete_heads(
    apply: &mut Apply<'_>,
    range: Range,
    slice: &mut Slice,
    mut delete: impl FnMut(&mut Apply<'_>, &[u8], &Head) -> Result,
) -> Result<Option<Vec<u8>>> {
    let mut heads = Vec::new();
    let mut next = None;
    for row in apply.changes.range(DATA, range) {
        let (data_key, value) = row?;
        if !slice.takes(2 * data_key.len() + value.len()) {
            next = Some(data_key);
            break;
        }
        heads.push((data_key, Head::decode(value)?));
    }

    for (data_key, head) in &heads {
        delete(apply, data_key, head)?;
    }
    Ok(next)
}

/// Deletes element rows of the collections at the front of the garbage queue.
pub(crate) fn reclaim_elements(apply: &mut Apply<'_>, args: Args<'_>) -> Result {
    discard_unfinished(apply)?;
    in_slices(apply, args, |apply, slice| {
        reclaim_slice(apply, slice)?;
        Ok(!slice.has_room())
    })
}

/// Works on the garbage queue until the slice is full.
///
/// The value of a queue row is the element key at which deletion continues. It starts as the bare
/// id. If that has the bit [`key::PARTIAL_GARBAGE`], the collection itself says which rows to
/// delete.
fn reclaim_slice(apply: &mut Apply<'_>, slice: &mut Slice) -> Result {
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
            if !reclaim_part(apply, id & !key::PARTIAL_GARBAGE, slice)? {
                break;
            }
        } else if let Some(next) = delete_rows(apply, &from, None, slice)? {
            return apply.put_row(ELEMENTS, &queue_key, [&next, &[]]);
        }
        apply.delete_row(ELEMENTS, &queue_key)?;
        apply.state.databases.garbage.start += 1;
    }
    Ok(())
}

/// Deletes rows that a live collection no longer uses. Returns whether it can leave the queue.
fn reclaim_part(apply: &mut Apply<'_>, id: u64, slice: &mut Slice) -> Result<bool> {
    // This follows references between rows, so it needs all of them. It waits for a slot that is
    // arriving, and leaves a slot that has gone to its new owner.
    let slot = key::slot_of_id(id);
    let shard = &apply.state.shard;
    if !shard.ownership.open.contains(slot) {
        return Ok(!shard.ledger.incoming().values().any(|incoming| incoming.slots.contains(slot)));
    }
    crate::types::reclaim(apply, id, slice)
}
