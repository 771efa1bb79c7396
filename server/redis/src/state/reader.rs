//! The interface of read commands: one database at one point in time.
//!
//! A key that has expired is hidden, even if its deletion has not been logged yet. The reader notes
//! such keys, so that the caller can have them deleted before it replies, or else raise the
//! store's [mark](super::time).

use std::cell::{Cell, OnceCell, RefCell};
use std::sync::Arc;

use strandline_disk::random::Random;
use strandline_engine::{Engine, Range, Read, View};

use super::budget::{Budget, ELEMENT_OVERHEAD, READ_REPLY_LEN_MAX, Store};
use super::cache::{Cache, Found};
use super::collection::Collection;
use super::overlay::key_of;
use super::time::ExpiryTime;
use crate::encoding::databases::Database;
use crate::encoding::head::{Head, Kind};
use crate::encoding::{DATA, key};
use crate::error::{CommandError, Result};
use crate::resp::{Args, Reply};
use crate::slots::{Extent, Footprint, Location, Ownership};
use crate::state::seen_keys::SeenKeys;

/// A read that finds more expired keys than this leaves them to active expiry. Repeating it in the
/// executor would hold up all writers while it steps over them again.
pub(crate) const EXPIRED_KEYS_MAX: usize = 10_000;

/// Executes a read command.
pub type ReadHandler = fn(&mut Reader<'_>, Args<'_>, &mut Reply<'_>) -> Result;

/// The state that a command reads.
#[derive(Clone, Copy)]
pub enum Source<'a> {
    /// A consistent view, for commands that read several keys.
    View(&'a dyn Read),
    /// The newest head of a key, for commands that read one key. The reader takes a view only if it
    /// needs more than one row.
    Newest {
        /// Consulted first, and filled on a miss.
        cache: &'a Cache,
        /// The store.
        db: &'a Engine,
    },
}

/// The numbers of key lookups that did and did not find a key.
#[derive(Clone, Copy, Debug, Default)]
pub struct Lookups {
    /// The key existed.
    pub hits: u64,
    /// The key did not exist.
    pub misses: u64,
}

/// The context of one read command.
pub struct Reader<'a> {
    /// The selected database, as it was when the source was taken.
    pub database: Database,
    /// The current time in Unix milliseconds.
    pub now_ms: u64,
    /// Randomness for commands that sample.
    pub random: Random,
    /// The lookups so far, for statistics.
    pub lookups: Lookups,
    /// The keys that were found to have expired, or to have expired fields.
    pub(super) expired: RefCell<Vec<Vec<u8>>>,
    /// The time by which they had all expired, including those that are too many to list, or 0.
    expired_ms: Cell<u64>,
    /// The reading from which `now_ms` is.
    time: ExpiryTime,
    seen_keys: Option<&'a SeenKeys>,
    /// The key of a long string that is stored whole and was read in part.
    pub(crate) long_string: Option<Vec<u8>>,
    /// The number of keys in the blocks of rules, by which `RANDOMKEY` weighs them.
    pub block_keys: u64,
    source: Source<'a>,
    /// The slots of the group, unless it has every key in slot 0.
    ownership: Option<Arc<Ownership>>,
    footprint: Footprint,
    /// Whether a [`Source::Newest`] may wait for the disk.
    may_wait: bool,
    /// The view that a [`Source::Newest`] has taken.
    view: OnceCell<View>,
    /// The budget of the enclosing request, if there is one.
    entry_budget: Option<&'a Budget>,
    own_budget: Budget,
    /// A reusable buffer for data keys.
    scratch: &'a mut Vec<u8>,
}

impl<'a> Reader<'a> {
    /// Creates a reader for one command. `scratch` is a buffer that the caller reuses.
    pub fn new(
        source: Source<'a>,
        database: Database,
        now_ms: u64,
        seed: u64,
        scratch: &'a mut Vec<u8>,
    ) -> Self {
        Self {
            database,
            now_ms,
            random: Random::new(seed),
            lookups: Lookups::default(),
            expired: RefCell::default(),
            expired_ms: Cell::new(0),
            time: ExpiryTime::exact(now_ms),
            seen_keys: None,
            long_string: None,
            block_keys: 0,
            source,
            ownership: None,
            footprint: Footprint::of_read(),
            may_wait: true,
            view: OnceCell::new(),
            entry_budget: None,
            own_budget: Budget::brief(),
            scratch,
        }
    }

    /// Replaces the time with one that may be uncertain.
    #[must_use]
    pub fn at(mut self, time: ExpiryTime) -> Self {
        self.now_ms = time.now_ms();
        self.time = time;
        self
    }

    /// Adds the keys that are found expired to `seen_keys`, and hides those that it has.
    #[must_use]
    pub fn remembering(mut self, seen_keys: Option<&'a SeenKeys>) -> Self {
        self.seen_keys = seen_keys;
        self
    }

    /// Restricts the reader to the slots of its group. `ownership` must be as old as the source;
    /// see [`SharedSlots::ownership`](crate::slots::SharedSlots::ownership).
    #[must_use]
    pub fn owning(mut self, ownership: Option<Arc<Ownership>>) -> Self {
        self.ownership = ownership;
        self
    }

    /// Makes a [`Source::Newest`] fail with [`NotInMemory`](strandline_engine::Error::NotInMemory)
    /// instead of waiting for the disk. A view has its own mode.
    #[must_use]
    pub fn without_waiting(self) -> Self {
        Self { may_wait: false, ..self }
    }

    /// Counts all reads against `budget`. Without this, a reader has a [brief](Budget::brief) one.
    #[must_use]
    pub fn within(self, budget: &'a Budget) -> Self {
        Self { entry_budget: Some(budget), ..self }
    }

    /// Says in which context a command over all keys runs. Without this, it runs alone.
    #[must_use]
    pub fn covering(mut self, extent: Extent) -> Self {
        self.footprint.extent = extent;
        self
    }

    /// Makes the reads a part of the request that has this budget and footprint.
    pub(crate) fn in_entry(self, budget: &'a Budget, footprint: Footprint) -> Self {
        Self { entry_budget: Some(budget), footprint, ..self }
    }

    pub(super) fn footprint(&self) -> Footprint {
        self.footprint
    }

    /// Returns the block of a rule on trial under which the command would have failed.
    pub fn conflict(&self) -> Option<u16> {
        self.footprint.conflict
    }

    /// Says that the keys from now on are not declared, so that no connection has checked them.
    pub(crate) fn expect_undeclared(&mut self) {
        self.footprint.is_lenient = false;
    }

    /// Returns the share of the database's keys that are in slot 0 of a home, unless all are.
    pub(crate) fn home_share(&self) -> Option<(u64, u64)> {
        let is_mixed = self.database.is_ruled && self.block_keys > 0;
        is_mixed.then(|| (self.database.keys.saturating_sub(self.block_keys), self.database.keys))
    }

    /// Returns a random slot that is open and belongs to the block of a rule.
    pub(crate) fn random_block_slot(&mut self) -> u16 {
        let slots = self.ownership.as_ref().map(|ownership| ownership.open_in_blocks());
        let slots = slots.unwrap_or_default();
        let at = self.random.below(slots.len().max(1) as u64);
        slots.iter().nth(at as usize).unwrap_or(1)
    }

    /// Checks that the group has all keys of the database that match `pattern`.
    pub(crate) fn admit_all(&mut self, pattern: Option<&[u8]>) -> Result<(), CommandError> {
        match &self.ownership {
            Some(slots) if self.database.is_ruled => slots.admit_all(pattern, &mut self.footprint),
            Some(slots) => {
                slots.admit_home(&mut self.footprint)?;
                Ok(slots.check(0)?)
            }
            None => Ok(()),
        }
    }

    /// Admits a call of `SCAN` that continues in `slot`. Returns the slot at which it must end.
    pub(crate) fn admit_scan(
        &mut self,
        slot: u16,
        pattern: Option<&[u8]>,
    ) -> Result<Option<u16>, CommandError> {
        match self.ownership.as_ref().filter(|_| self.database.is_ruled) {
            Some(slots) => slots.admit_scan(slot, pattern, &mut self.footprint),
            None => self.admit_all(pattern).map(|()| None),
        }
    }

    /// Splits a half-open range of heads into the parts whose slots the group holds. The other
    /// slots can have rows that are being imported or deleted.
    pub(crate) fn held_ranges(&self, range: Range) -> Vec<Range> {
        let Some(ownership) = &self.ownership else { return vec![range] };
        let intersect = |part: Range| {
            let start = key_of(&part.start).max(key_of(&range.start))?;
            let end = key_of(&part.end).into_iter().chain(key_of(&range.end)).min()?;
            (start < end).then(|| Range::half_open(start, Some(end)))
        };
        let parts = |slots| key::head_range(self.database.epoch, slots);
        ownership.held().ranges().map(parts).filter_map(intersect).collect()
    }

    /// Executes a read command outside the executor.
    ///
    /// # Errors
    ///
    /// The error of the command. Any partial reply has then been removed.
    pub fn execute(
        &mut self,
        handler: ReadHandler,
        args: Args<'_>,
        reply: &mut Reply<'_>,
    ) -> Result {
        let mark = reply.mark();
        reply.lower_limit(READ_REPLY_LEN_MAX);
        // This also limits a transaction of commands that read nothing.
        let result = self.budget().count_row(0).map_err(Into::into);
        let result = result.and_then(|()| handler(self, args, reply));
        let result = result.and_then(|()| Ok(reply.check_limit()?));
        if result.is_err() {
            reply.rewind(mark);
        }
        result
    }

    /// Returns the head of a key, unless it is absent or expired.
    ///
    /// A command that reads keys which it does not declare must call [`Store::view`] first, so that
    /// all lookups see the same state.
    pub fn find(&mut self, user_key: &[u8]) -> Result<Option<Head>> {
        let Location { slot, may_be_home } = match &self.ownership {
            Some(slots) => slots.admit(self.database.is_ruled, user_key, &mut self.footprint)?,
            None => Location::default(),
        };
        key::write_data_key(self.scratch, self.database.epoch, slot, user_key);
        let mut head = match self.source {
            Source::Newest { cache, db } if self.view.get().is_none() => {
                match self.newest(cache, db)? {
                    // The head and the element rows must come from the same view.
                    Some(head) if head.elements_id().is_some() => self.find_in_view()?,
                    head => head,
                }
            }
            _ => self.find_in_view()?,
        };

        // The key may be relocated at any moment, so one view must show both of its places.
        if may_be_home {
            for slot in [0, slot] {
                if head.is_none() {
                    key::set_slot(self.scratch, slot);
                    head = self.find_in_view()?;
                }
            }
        }
        self.budget()
            .count_row(user_key.len() + head.as_ref().map_or(0, |head| head.encoded().len()))?;

        if let Some(stored) = &head
            && !self.is_live(user_key, stored)?
        {
            head = None;
        }
        match head {
            Some(_) => self.lookups.hits += 1,
            None => self.lookups.misses += 1,
        }
        Ok(head)
    }

    /// Returns whether a stored key has expired, and fails if the clocks differ on that.
    #[inline]
    pub(crate) fn has_expired(&self, user_key: &[u8], head: &Head) -> Result<bool, CommandError> {
        self.time.check_head(head)?;
        let is_expired = head.is_expired(self.now_ms);
        let Some(seen_keys) = self.seen_keys else { return Ok(is_expired) };
        if is_expired {
            seen_keys.add(user_key, head);
        }
        Ok(is_expired || seen_keys.contains(user_key, head, self.now_ms))
    }

    /// Returns whether a stored key has not expired, and notes it otherwise.
    pub(crate) fn is_live(&self, user_key: &[u8], head: &Head) -> Result<bool, CommandError> {
        let is_expired = self.has_expired(user_key, head)?;
        if is_expired {
            self.note_expired(user_key, self.expired_by_ms(head));
        }
        Ok(!is_expired)
    }

    /// Returns the time by which a key, or those of its fields that have expired, had done so.
    pub(crate) fn expired_by_ms(&self, head: &Head) -> u64 {
        head.expired_by_ms(self.time.certain_ms())
    }

    /// Returns the time by which all keys and fields that were found to have expired had done so, or
    /// 0 if there are none.
    pub fn expired_ms(&self) -> u64 {
        self.expired_ms.get()
    }

    /// Notes a key that has expired or has expired fields, so that the executor deletes them.
    pub(crate) fn note_expired(&self, user_key: &[u8], expired_ms: u64) {
        self.expired_ms.update(|latest_ms| latest_ms.max(expired_ms));
        let mut expired = self.expired.borrow_mut();
        if expired.len() <= EXPIRED_KEYS_MAX && expired.last().is_none_or(|last| last != user_key) {
            expired.push(user_key.to_vec());
        }
    }

    /// Returns whether the command should run in the executor, which then deletes the expired keys
    /// that it has come across, or divides a long string into chunks.
    pub fn needs_upkeep(&self) -> bool {
        (1..=EXPIRED_KEYS_MAX).contains(&self.expired.borrow().len()) || self.long_string.is_some()
    }

    /// Returns the newest head of the key in `scratch`, from the cache if possible.
    fn newest(&self, cache: &Cache, db: &Engine) -> Result<Option<Head>> {
        let ticket = match cache.find(self.scratch) {
            Found::Hit(head) => return Ok(head),
            Found::Miss(ticket) => ticket,
        };
        let head = self.take_view(db).get(DATA, self.scratch)?.map(Head::decode).transpose()?;
        cache.fill(self.scratch, ticket, head.as_ref());
        Ok(head)
    }

    fn take_view(&self, db: &Engine) -> View {
        if self.may_wait { db.view() } else { db.view().without_waiting() }
    }

    fn find_in_view(&self) -> Result<Option<Head>> {
        Ok(self.view().get(DATA, self.scratch)?.map(Head::decode).transpose()?)
    }

    /// Returns the collection under a key, or `WRONGTYPE` if the key holds another type. An absent
    /// key yields an empty collection.
    pub fn collection(&mut self, user_key: &[u8], kind: Kind) -> Result<Collection> {
        Collection::open(self.find(user_key)?.as_ref(), kind)
    }
}

impl Store for Reader<'_> {
    fn view(&self) -> &dyn Read {
        match self.source {
            Source::View(view) => view,
            Source::Newest { db, .. } => self.view.get_or_init(|| self.take_view(db)),
        }
    }

    fn budget(&self) -> &Budget {
        self.entry_budget.unwrap_or(&self.own_budget)
    }
}

/// Returns up to `count` keys of a slot, as for `CLUSTER GETKEYSINSLOT`. A slot that the group does
/// not hold has none.
///
/// # Errors
///
/// If the store cannot be read, or the keys exceed the budget of a read.
pub fn keys_in_slot(reader: &Reader<'_>, slot: u16, count: usize) -> Result<Vec<Vec<u8>>> {
    let mut keys = Vec::new();
    for range in reader.held_ranges(key::head_range(reader.database.epoch, slot..=slot)) {
        for row in reader.budget().rows(reader.view(), DATA, range) {
            if keys.len() == count {
                break;
            }
            let (data_key, value) = row?;
            reader.budget().count_bytes(data_key.len() + ELEMENT_OVERHEAD)?;
            if !Head::decode(value)?.is_expired(reader.time.certain_ms()) {
                keys.push(key::user_key(&data_key).to_vec());
            }
        }
    }
    Ok(keys)
}
