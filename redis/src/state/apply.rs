//! The interface of write commands: the state that a log entry reads and changes.
//!
//! The time and the random seed come from the entry, so every replica computes the same result. A
//! key that has expired at the entry's time counts as absent, and a write to it removes the old
//! value.
//!
//! [`Apply::execute`] runs a command under a savepoint. A handler may therefore fail at any point,
//! even after it has written rows or part of its reply.

use std::cell::Cell;

use strandline_engine::{
    Changes, Db, EntryHeader, Error, Index, KeyspaceId, Read, VALUE_LEN_MAX, keyspace_create_entry,
};
use strandline_replication::cluster::SlotSet;
use strandline_replication::group::ReplyCache;
use strandline_wal::canary;

use super::budget::{Budget, ENTRY_REPLY_LEN_MAX, ENTRY_WRITE_LEN_MAX, Store};
use super::cache::{Cache, Found, Write};
use super::events::{Event, EventClass, Events};
use super::random::Random;
use super::reader::{Reader, Source};
use crate::commands::{Command, Handler};
use crate::encoding::databases::Databases;
use crate::encoding::head::{self, Head, Kind};
use crate::encoding::number::ordered;
use crate::encoding::slot::slot_of;
use crate::encoding::{DATA, ELEMENTS, EXPIRY, REPLIES, key};
use crate::error::{CommandError, Failure, Result};
use crate::resp::{Args, Reply};
use crate::session::{self, Broker, ChangeHistory, Message};
use crate::slots::{Closed, Ownership, RowKey, Shard, Usage, UsageChange};
use crate::types::Collection;

/// The keyspaces that the state machine needs besides the default one, in order of creation.
pub const KEYSPACES: [(&str, KeyspaceId); 3] =
    [("expiry", EXPIRY), ("replies", REPLIES), ("elements", ELEMENTS)];

/// An upper bound on the bytes that the engine's batch adds to the key and value of a write.
const WRITE_OVERHEAD: usize = 16;

/// Returns the entries that create the missing [`KEYSPACES`]. They start the log of every server.
pub fn keyspaces_missing(db: &Db) -> Vec<Vec<u8>> {
    let missing = KEYSPACES.iter().filter(|(name, _)| db.keyspace(name).is_none());
    missing.map(|(name, _)| keyspace_create_entry(name).expect("the name is valid")).collect()
}

/// The replicated state that is kept in memory and not in rows.
#[derive(Clone, Debug)]
pub struct State {
    /// The epochs and counters of the databases.
    pub databases: Databases,
    /// The sessions of numbered requests.
    pub replies: ReplyCache,
    /// The changes that guards of transactions cannot find in the heads.
    pub history: ChangeHistory,
    /// The slots of the group, if the database is sharded.
    pub shard: Option<Shard>,
    /// The [behaviour version](super::behaviour) in force.
    pub behaviour: u32,
}

impl Default for State {
    fn default() -> Self {
        Self {
            databases: Databases::default(),
            replies: ReplyCache::new(REPLIES),
            history: ChangeHistory::default(),
            shard: None,
            behaviour: super::behaviour::FIRST_VERSION,
        }
    }
}

/// The consequences of applied entries that must wait until the entries are visible to readers.
#[derive(Debug, Default)]
pub struct Effects {
    /// The updates of the head cache, in order.
    pub(super) cache_writes: Vec<Write>,
    /// The keyspace events, in order.
    pub events: Events,
    /// The published messages, in order.
    pub messages: Vec<Message>,
    /// The changes to the usage of slots by the current entry.
    pub(crate) usage: Vec<UsageChange>,
    /// The written rows of slots that are being moved away.
    pub(super) changed_rows: Vec<RowKey>,
    /// The slots that have left the group.
    pub(crate) left_slots: SlotSet,
}

/// The context of one log entry.
pub struct Apply<'a, 'c> {
    /// The rows. Writing to them directly bypasses the budget, the checksum, the cache and the
    /// key counts.
    pub changes: &'a mut Changes<'c>,
    /// The state in memory. A rollback restores only its `databases`.
    pub state: &'a mut State,
    /// The events and cache updates so far, including those of earlier entries.
    pub effects: &'a mut Effects,
    /// The number of the selected database.
    pub database: usize,
    /// The index of the entry.
    pub index: Index,
    /// The time of the entry in Unix milliseconds.
    pub time_ms: u64,
    /// Randomness for write commands.
    pub random: Random,
    /// The subscribers that `PUBLISH` counts in its reply.
    pub broker: Option<&'a Broker>,
    /// Randomness for read commands. It is separate so that a sequence of writes has the same
    /// effect with and without the reads between them.
    pub(crate) read_random: Random,
    cache: Option<&'a Cache>,
    /// In a sharded database, the slot of the keys that the current request has used.
    slot: Cell<Option<u16>>,
    budget: Budget,
    /// The number of bytes written so far.
    write_len: usize,
    /// The CRC-32 of the rows written so far.
    checksum: u32,
}

/// A key that was looked up, with the head that it had at that time.
///
/// Writes use the old head to maintain counts and indexes. After a write to the key, look it up
/// again before the next write.
#[derive(Debug)]
pub struct KeyState {
    database: usize,
    data_key: Vec<u8>,
    /// The stored head, even if it has expired.
    stored: Option<Head>,
    is_expired: bool,
}

impl KeyState {
    /// Returns the user key.
    pub fn name(&self) -> &[u8] {
        key::user_key(&self.data_key)
    }

    /// Returns the head, unless the key is absent or expired.
    pub fn live(&self) -> Option<&Head> {
        self.stored.as_ref().filter(|_| !self.is_expired)
    }

    /// Returns the head, even if the key has expired.
    pub fn stored(&self) -> Option<&Head> {
        self.stored.as_ref()
    }

    /// Returns the expiry time of the live key, if it has one.
    pub fn expire_ms(&self) -> Option<u64> {
        self.live().and_then(Head::expire_ms)
    }

    /// Returns the collection under the key, or `WRONGTYPE` if the key holds another type. An
    /// absent key yields an empty collection.
    pub fn collection(&self, kind: Kind) -> Result<Collection> {
        Collection::open(self.live(), kind)
    }
}

impl<'a, 'c> Apply<'a, 'c> {
    /// Creates the context for the entry at `index`. Only the state machine may pass the shared
    /// `cache`; a trial execution on a copy of the state passes `None`.
    pub fn new(
        changes: &'a mut Changes<'c>,
        state: &'a mut State,
        effects: &'a mut Effects,
        cache: Option<&'a Cache>,
        index: Index,
        header: &EntryHeader,
    ) -> Self {
        Self {
            changes,
            state,
            effects,
            database: usize::from(header.database),
            index,
            time_ms: header.time_ms,
            random: Random::new(header.seed),
            read_random: Random::new(!header.seed),
            broker: None,
            cache,
            slot: Cell::new(None),
            budget: Budget::for_entry(),
            write_len: 0,
            checksum: 0,
        }
    }

    /// Executes a read or write command of the table as part of this entry.
    ///
    /// # Errors
    ///
    /// The error of the command, which has then changed nothing and written no reply. A caller that
    /// executes several commands must pass on [`Failure::Store`] and the errors that
    /// [abort the request](CommandError::aborts_request).
    pub fn execute(&mut self, command: &Command, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
        command.check_shape(args)?;
        self.atomically(reply, |apply, reply| match command.handler {
            Handler::Write { check, apply: handler, .. } => {
                check(args)?;
                handler(apply, args, reply)
            }
            Handler::Read(handler) => apply.read(|reader| handler(reader, args, reply)),
            Handler::Server => session::commands::execute_in_entry(apply, command, args, reply),
        })
    }

    /// Runs `action`, and undoes its writes, events and reply if it fails. Calls may be nested.
    pub fn atomically(
        &mut self,
        reply: &mut Reply<'_>,
        action: impl FnOnce(&mut Self, &mut Reply<'_>) -> Result,
    ) -> Result {
        let savepoint = self.changes.savepoint();
        let databases = self.state.databases.clone();
        let (before, mark) = ((self.random, self.write_len, self.checksum), reply.mark());
        let (cache_writes, events) =
            (self.effects.cache_writes.len(), self.effects.events.iter().len());
        let (messages, usage) = (self.effects.messages.len(), self.effects.usage.len());
        reply.set_limit(ENTRY_REPLY_LEN_MAX);
        let result = action(self, reply).and_then(|()| Ok(reply.check_limit()?));
        if result.is_err() {
            self.changes.rollback(savepoint);
            self.state.databases = databases;
            (self.random, self.write_len, self.checksum) = before;
            self.effects.cache_writes[cache_writes..].iter_mut().for_each(Write::cancel);
            self.effects.events.truncate(events);
            self.effects.messages.truncate(messages);
            self.effects.usage.truncate(usage);
            reply.rewind(mark);
        } else {
            self.state.history.record_moves(&databases, &self.state.databases, self.index);
        }
        result
    }

    /// Runs `action` with a reader that sees the writes of this entry.
    pub fn read<T>(&mut self, action: impl FnOnce(&mut Reader<'_>) -> T) -> T {
        let database = *self.state.databases.get(self.database);
        let (seed, mut scratch) = (self.read_random.bits(), Vec::new());
        let source = Source::View(&*self.changes);
        let reader = Reader::new(source, database, self.time_ms, seed, &mut scratch);
        let ownership = self.state.shard.as_ref().map(|shard| shard.ownership.clone());
        let mut reader = reader.owning(ownership).in_entry(&self.budget, self.slot.get());
        let result = action(&mut reader);
        self.slot.set(reader.slot());
        result
    }

    /// Returns the slots of the group, if the database is sharded.
    pub(crate) fn ownership(&self) -> Option<&Ownership> {
        self.state.shard.as_ref().map(|shard| &*shard.ownership)
    }

    /// Starts a request. In a sharded database, all keys of one request must have the same slot.
    pub(crate) fn start_request(&self) {
        self.slot.set(None);
    }

    /// Checks that the current request may use a key or shard channel.
    pub(crate) fn admit(&self, name: &[u8]) -> Result<(), CommandError> {
        self.admit_slot(|| slot_of(name))
    }

    fn admit_slot(&self, slot: impl FnOnce() -> u16) -> Result<(), CommandError> {
        let Some(ownership) = self.ownership() else { return Ok(()) };
        let (slot, mut used) = (slot(), self.slot.get());
        if !(canary::is_on(canary::OWNERSHIP_NOT_CHECKED_AT_APPLY)
            && ownership.sealed.contains(slot))
        {
            ownership.admit(slot, &mut used)?;
        }
        self.slot.set(Some(slot));
        Ok(())
    }

    /// Checks that the database with this number exists.
    pub(crate) fn check_database(&self, number: usize) -> Result<(), CommandError> {
        match number == 0 || self.state.shard.is_none() {
            true => Ok(()),
            false => Err(CommandError::other("ERR a sharded database has only the DB index 0")),
        }
    }

    /// Empties a database. That cancels all slot moves, and so must wait for a sealed one.
    pub(crate) fn flush(&mut self, number: usize) -> Result {
        if let Some(slot) = self.ownership().and_then(|ownership| ownership.sealed.iter().next()) {
            return Err(CommandError::from(Closed { slot, is_sealed: true }).into());
        }
        if self.state.databases.flush(number) && self.state.shard.is_some() {
            self.effects.usage.push(UsageChange::Flush);
        }
        Ok(())
    }

    /// Returns an id for a collection in the slot of the current request.
    pub(crate) fn allocate_id(&mut self) -> u64 {
        let slot = self.slot.get();
        assert_eq!(slot.is_some(), self.state.shard.is_some(), "a key is looked up first");
        self.state.databases.allocate_id(slot.unwrap_or(0))
    }

    /// Looks up a key in the selected database.
    pub fn find(&self, user_key: &[u8]) -> Result<KeyState> {
        self.find_in(self.database, user_key)
    }

    /// Looks up a key in any database.
    pub fn find_in(&self, database: usize, user_key: &[u8]) -> Result<KeyState> {
        self.budget.count_row(0)?;
        let data_key = key::data_key(self.state.databases.get(database).epoch, user_key);
        self.check_database(database)?;
        self.admit_slot(|| key::slot_in(&data_key))?;
        // A key is absent from the cache from the time it is written until the write is visible.
        let stored = match self.cache.map(|cache| cache.find(&data_key)) {
            Some(Found::Hit(head)) => head,
            _ => self.changes.get(DATA, &data_key)?.map(Head::decode).transpose()?,
        };
        let is_expired = stored.as_ref().is_some_and(|head| head.is_expired(self.time_ms));
        Ok(KeyState { database, data_key, stored, is_expired })
    }

    /// Reports a keyspace event. Every handler reports each key that it changes.
    pub fn notify(&mut self, class: EventClass, name: &'static str, key: &KeyState) {
        self.effects.events.push(Event { class, name, database: key.database, key: key.name() });
    }

    /// Replaces any value with a string. An expiry time in the past deletes the key instead.
    pub fn put(&mut self, key: &KeyState, string: &[u8], expire_ms: Option<u64>) -> Result {
        self.put_head(key, Kind::String, string, expire_ms)
    }

    /// Saves a collection that was opened from `key` and then changed, and reports the event
    /// `name`. The key keeps its expiry time.
    ///
    /// An empty collection, unless it is a stream, is deleted and also reports `del`. The caller
    /// must have deleted all of its rows.
    pub fn save(&mut self, key: &KeyState, collection: &Collection, name: &'static str) -> Result {
        let is_deleted = collection.len == 0 && collection.kind() != Kind::Stream;
        if is_deleted {
            self.remove_head(key)?;
        } else {
            self.put_collection(key, collection, key.expire_ms())?;
        }
        self.notify(collection.event_class(), name, key);
        if is_deleted {
            self.notify(EventClass::Generic, "del", key);
        }
        Ok(())
    }

    /// Replaces any value and expiry time with a new collection and reports the event `name`, as
    /// the `STORE` commands do. An empty collection deletes the key instead.
    pub fn store(&mut self, key: &KeyState, collection: &Collection, name: &'static str) -> Result {
        if collection.len == 0 {
            return self.delete_and_notify(key);
        }
        self.put_collection(key, collection, None)?;
        self.notify(collection.event_class(), name, key);
        Ok(())
    }

    /// Writes the head of a collection without reporting an event.
    pub fn put_collection(
        &mut self,
        key: &KeyState,
        collection: &Collection,
        expire_ms: Option<u64>,
    ) -> Result {
        self.put_head(key, collection.kind(), &collection.encode(), expire_ms)
    }

    /// Changes the expiry time of a live key. A time in the past deletes the key.
    pub fn set_expiry(&mut self, key: &KeyState, expire_ms: Option<u64>) -> Result {
        let Some(head) = key.live() else { return Ok(()) };
        self.put_head(key, head.kind(), head.payload(), expire_ms)
    }

    /// Moves a live value and its expiry time to a different key. Element rows are not touched.
    pub fn rename(&mut self, source: &KeyState, target: &KeyState) -> Result {
        let Some(head) = source.live() else { return Ok(()) };
        self.remove_head(source)?;
        self.put_head(target, head.kind(), head.payload(), head.expire_ms())
    }

    /// Deletes a key if it is stored. The elements of a collection are reclaimed later.
    pub fn delete(&mut self, key: &KeyState) -> Result {
        self.remove_head(key)?;
        self.discard_elements(key.stored().and_then(Head::elements_id))
    }

    /// Deletes a key, and reports `del` if it was live.
    pub fn delete_and_notify(&mut self, key: &KeyState) -> Result {
        self.delete(key)?;
        if key.live().is_some() {
            self.notify(EventClass::Generic, "del", key);
        }
        Ok(())
    }

    /// Deletes a key of an abandoned epoch. It is in no count, and no reader can reach it.
    pub(super) fn delete_flushed(&mut self, data_key: &[u8], head: &Head) -> Result {
        self.delete_row(DATA, data_key)?;
        if let Some(expire_ms) = head.expire_ms() {
            self.delete_row(EXPIRY, &key::expiry_key(expire_ms, data_key))?;
        }
        // The collection of a slot that has left is alive in another group and may return.
        let (epoch, slot) = (key::epoch_of(data_key), key::slot_in(data_key));
        if self.state.shard.as_ref().is_some_and(|shard| shard.ledger.is_stale(epoch, slot)) {
            return Ok(());
        }
        self.discard_elements(head.elements_id())
    }

    /// Writes or deletes a head of a slot that is being imported.
    pub(crate) fn import_head(&mut self, data_key: &[u8], head: Option<&Head>) -> Result {
        let old = self.changes.get(DATA, data_key)?.map(Head::decode).transpose()?;
        self.count_usage(data_key, old.as_ref(), || Usage::of_head(data_key, head));
        self.write_hidden_head(data_key, old.as_ref(), head)
    }

    /// Replaces a head of a slot that the group does not hold, with its expiry row. The key is not
    /// in the counts of the database, and the caller deals with the elements.
    pub(crate) fn write_hidden_head(
        &mut self,
        data_key: &[u8],
        old: Option<&Head>,
        new: Option<&Head>,
    ) -> Result {
        // Guards compare the index in a head with those of this group's log.
        let header = new.map(|head| head::header(head.kind(), head.expire_ms(), self.index));
        match header.as_ref().zip(new) {
            Some((header, head)) => self.put_row(DATA, data_key, [header, head.payload()])?,
            None => self.delete_row(DATA, data_key)?,
        }
        if let Some(cache) = self.cache {
            let mut write = cache.begin_write(data_key, None, true);
            write.cancel();
            self.effects.cache_writes.push(write);
        }
        if let Some(expire_ms) = old.and_then(Head::expire_ms) {
            self.delete_row(EXPIRY, &key::expiry_key(expire_ms, data_key))?;
        }
        match new.and_then(Head::expire_ms) {
            Some(expire_ms) => {
                self.put_row(EXPIRY, &key::expiry_key(expire_ms, data_key), [&[]; 2])
            }
            None => Ok(()),
        }
    }

    fn count_usage(&mut self, data_key: &[u8], old: Option<&Head>, after: impl FnOnce() -> Usage) {
        if self.state.shard.is_some() {
            let (slot, before) = (key::slot_in(data_key), Usage::of_head(data_key, old));
            self.effects.usage.push(UsageChange::Key { slot, before, after: after() });
        }
    }

    fn put_head(
        &mut self,
        key: &KeyState,
        kind: Kind,
        payload: &[u8],
        expire_ms: Option<u64>,
    ) -> Result {
        let old_id = key.stored().and_then(Head::elements_id);
        let new_id = head::elements_id(kind, payload);
        if old_id != new_id {
            self.discard_elements(old_id)?;
        }
        if expire_ms.is_some_and(|expire_ms| expire_ms <= self.time_ms) {
            self.remove_head(key)?;
            return self.discard_elements(new_id);
        }
        let header = head::header(kind, expire_ms, self.index);
        self.state.history.record_write(key.database, self.index);
        let (value, is_new) = ([&header[..], payload], key.stored.is_none());
        self.put_row(DATA, &key.data_key, value)?;
        if let Some(cache) = self.cache {
            self.effects.cache_writes.push(cache.begin_write(&key.data_key, Some(value), is_new));
        }
        self.state.databases.get_mut(key.database).keys += u64::from(is_new);
        self.count_usage(&key.data_key, key.stored(), || {
            Usage::of_key(&key.data_key, kind, payload, expire_ms.is_some())
        });
        if key.is_expired {
            self.notify(EventClass::Expired, "expired", key);
        }
        if key.live().is_none() {
            self.notify(EventClass::New, "new", key);
        }
        self.update_expiry_index(key, expire_ms)
    }

    /// Deletes the head of a key and leaves its element rows alone.
    fn remove_head(&mut self, key: &KeyState) -> Result {
        if key.stored.is_none() {
            return Ok(());
        }
        self.delete_row(DATA, &key.data_key)?;
        if let Some(cache) = self.cache {
            self.effects.cache_writes.push(cache.begin_write(&key.data_key, None, false));
        }
        self.state.databases.get_mut(key.database).keys -= 1;
        self.count_usage(&key.data_key, key.stored(), Usage::default);
        self.state.history.record_deletion(key.database, key.name(), self.index);
        if key.is_expired {
            self.notify(EventClass::Expired, "expired", key);
        }
        self.update_expiry_index(key, None)
    }

    fn update_expiry_index(&mut self, key: &KeyState, after: Option<u64>) -> Result {
        let before = key.stored().and_then(Head::expire_ms);
        if before == after {
            return Ok(());
        }
        if let Some(before) = before {
            self.delete_row(EXPIRY, &key::expiry_key(before, &key.data_key))?;
            self.state.databases.get_mut(key.database).expires -= 1;
        }
        if let Some(after) = after {
            self.put_row(EXPIRY, &key::expiry_key(after, &key.data_key), [&[], &[]])?;
            self.state.databases.get_mut(key.database).expires += 1;
        }
        Ok(())
    }

    /// Appends the id of a collection that no head refers to any more to the garbage queue.
    pub(crate) fn discard_elements(&mut self, id: Option<u64>) -> Result {
        let Some(id) = id else { return Ok(()) };
        let position = self.state.databases.garbage.end;
        self.state.databases.garbage.end += 1;
        self.put_row(ELEMENTS, &key::garbage_key(position), [&ordered(id), &[]])
    }

    /// Writes a row whose value is the concatenation of two parts.
    pub(crate) fn put_row(
        &mut self,
        keyspace: KeyspaceId,
        key: &[u8],
        value: [&[u8]; 2],
    ) -> Result {
        self.count_write(keyspace, key, Some(value))?;
        self.changes.put_parts(keyspace, key, value).map_err(engine_limit)
    }

    /// Deletes a row.
    pub(crate) fn delete_row(&mut self, keyspace: KeyspaceId, key: &[u8]) -> Result {
        self.count_write(keyspace, key, None)?;
        self.changes.delete(keyspace, key).map_err(engine_limit)
    }

    /// Returns the checksum of the rows that this entry has written, if there are any.
    pub(super) fn checksum(&self) -> Option<u32> {
        (self.write_len > 0).then_some(self.checksum)
    }

    /// Adds a write to the checksum and the budget, and notes it for a slot move. `None` is a
    /// deletion.
    fn count_write(
        &mut self,
        keyspace: KeyspaceId,
        key: &[u8],
        value: Option<[&[u8]; 2]>,
    ) -> Result<(), CommandError> {
        if let Some(shard) = &self.state.shard
            && key::slot_of_row(keyspace, key).is_some_and(|slot| shard.is_leaving(slot))
        {
            self.effects.changed_rows.push((keyspace, key.to_vec()));
        }
        let [first, second] = value.unwrap_or_default();
        let value_len = first.len() + second.len();
        let fields = [keyspace.0, key.len() as u32, value.map_or(u32::MAX, |_| value_len as u32)];
        let mut hasher = crc32fast::Hasher::new_with_initial(self.checksum);
        for part in [fields.map(u32::to_le_bytes).as_flattened(), key, first, second] {
            hasher.update(part);
        }
        self.checksum = hasher.finalize();
        self.write_len += key.len() + value_len + WRITE_OVERHEAD;
        if self.write_len > ENTRY_WRITE_LEN_MAX {
            let limit = ENTRY_WRITE_LEN_MAX;
            return Err(CommandError::OverBudget { limit, unit: "bytes written" });
        }
        Ok(())
    }
}

impl Store for Apply<'_, '_> {
    fn view(&self) -> &dyn Read {
        &*self.changes
    }

    fn budget(&self) -> &Budget {
        &self.budget
    }
}

/// Turns a size limit of the engine into an error reply. As a store error it would stop every
/// replica, and stop it again at each restart.
fn engine_limit(error: Error) -> Failure {
    let (limit, unit) = match error {
        Error::KeyLength { .. } => (strandline_engine::KEY_LEN_MAX, "bytes in one row key"),
        Error::ValueLength { .. } => (VALUE_LEN_MAX, "bytes in one row"),
        Error::BatchLength { .. } => (ENTRY_WRITE_LEN_MAX, "bytes written"),
        error => return Failure::Store(error),
    };
    CommandError::OverBudget { limit, unit }.into()
}
