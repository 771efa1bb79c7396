//! The interface of write commands: the state that one request reads and changes in the executor.
//!
//! A key that has expired at the request's time counts as absent. The request deletes it, so that
//! it cannot return if the clock is set back.
//!
//! [`Apply::atomically`] runs a command under a savepoint. A handler may therefore fail at any point,
//! even after it has written rows or part of its reply.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

use strandline_disk::canary;
use strandline_disk::random::Random;
use strandline_engine::{
    Batch, Changes, EntryHeader, Index, KEY_LEN_MAX, KeyspaceId, OpKind, Range, Read, VALUE_LEN_MAX,
};
use strandline_replication::Request;
use strandline_replication::group::ReplyCache;

use super::budget::{
    Budget, COMPARISON_WORK, ELEMENT_OVERHEAD, ENTRY_REPLY_LEN_MAX, ENTRY_WRITE_LEN_MAX,
    NEW_ROWS_LEN_MAX, PATTERN_COMPARISONS_MAX, Slice, Store,
};
use super::cache::{Cache, Found};
use super::collection::Collection;
use super::events::{Event, EventClass, Events};
use super::overlay::{Layered, ROW_OVERHEAD};
use super::reader::{EXPIRED_KEYS_MAX, Lookups, Reader, Source};
use super::round::Change;
use super::time::ExpiryTime;
use crate::clients::{Broker, Message, Topic, Window};
use crate::encoding::databases::Databases;
use crate::encoding::head::{self, Head, Kind};
use crate::encoding::number::{ordered, split_ordered};
use crate::encoding::{DATA, ELEMENTS, EXPIRY, REPLIES, key};
use crate::error::{CommandError, Failure, Result, check_size, refuse, refuse_if};
use crate::memory::Part;
use crate::resp::Reply;
use crate::slots::{
    Closed, Extent, Footprint, Location, Ownership, Shard, Usage, UsageChange, UsageTable,
};

/// The keyspaces that the state machine needs besides the default one, in order of creation.
pub const KEYSPACES: [(&str, KeyspaceId); 3] =
    [("expiry", EXPIRY), ("replies", REPLIES), ("elements", ELEMENTS)];

/// The memory that a row takes in the overlay, in addition to its size in the entry.
const ROW_MEMORY: usize = 160;
/// [`ROW_MEMORY`] is not counted for this many rows of a request, so that a server with very little
/// memory still takes a write of a few megabytes.
const UNCOUNTED_ROWS: usize = 1 << 16;

/// The executor's copy of the replicated state that is kept in memory and not in rows.
#[derive(Debug)]
pub struct State {
    /// The epochs and counters of the databases.
    pub databases: Databases,
    /// The slots of the group.
    pub shard: Shard,
    /// Increases with each use of a session and each change to the users, and dates them.
    pub(crate) revision: u64,
    pub(crate) usage: UsageTable,
    /// The [user](Apply::user_id) of each open session whose row has been read for an eviction.
    pub(crate) session_users: BTreeMap<u64, Vec<u8>>,
    /// The sessions of numbered requests.
    pub(crate) replies: ReplyCache,
}

/// The changes of the current round other than rows and counters.
#[derive(Debug, Default)]
pub struct Effects {
    /// The keyspace events, in order.
    pub events: Events,
    /// The published messages, in order, and their size in the entry.
    messages: Vec<Message>,
    messages_len: usize,
    /// The changes to the usage of slots by the current request.
    pub(crate) usage: Vec<UsageChange>,
    /// The ids of the collections that the last request has created.
    pub(crate) new_ids: BTreeSet<u64>,
    /// Encoded changes that are never rolled back.
    log: Vec<u8>,
    /// Whether a request may have added data.
    pub(crate) has_growth: bool,
}

impl Effects {
    /// Returns an upper bound on their size in the entry.
    pub(crate) fn len(&self) -> usize {
        self.events.encoded_len() + self.messages_len + self.log.len()
    }

    /// Returns the part of [`len`](Self::len) that must be logged even if nothing else changes.
    pub(crate) fn durable_len(&self) -> usize {
        self.len() - self.messages_len
    }

    /// Returns the published messages, in order.
    pub(crate) fn messages(&self) -> &[Message] {
        &self.messages
    }

    /// Returns whether a row belongs to a collection that the last request has created.
    pub(crate) fn is_new(&self, keyspace: KeyspaceId, key: &[u8]) -> bool {
        keyspace == ELEMENTS && split_ordered(key).is_some_and(|(id, _)| self.new_ids.contains(&id))
    }

    pub(crate) fn log(&mut self, change: Change<'_>) {
        change.push(&mut self.log);
    }

    /// Frees the spare room that a large request has left.
    pub(crate) fn shrink(&mut self) {
        self.events.shrink();
        self.messages.shrink_to_fit();
        self.usage.shrink_to_fit();
        self.log.shrink_to_fit();
    }

    /// Moves them to the entry of a round that has ended.
    pub(crate) fn drain_into(&mut self, entry: &mut Vec<u8>) {
        entry.append(&mut self.log);

        let mut events = self.events.iter();
        let mut count = 0;
        for Message { position, topic, channel, payload, .. } in self.messages.drain(..) {
            for event in events.by_ref().take(position - count) {
                Change::Event(event).push(entry);
            }
            count = position;
            Change::Message(topic, &channel, &payload).push(entry);
        }
        for event in events {
            Change::Event(event).push(entry);
        }
        self.events.truncate(0);
        self.messages_len = 0;
    }
}

/// The context of one request.
pub struct Apply<'a> {
    /// The rows, including those that are not committed yet.
    pub changes: Layered<'a>,
    /// The state in memory. A rollback restores only its `databases`.
    pub state: &'a mut State,
    /// The events and messages so far, including those of the round's earlier requests.
    pub effects: &'a mut Effects,
    /// The number of the selected database.
    pub database: usize,
    /// The time of the request in Unix milliseconds.
    pub time_ms: u64,
    /// The reading from which that time is.
    time: ExpiryTime,
    /// Randomness for commands that sample.
    pub random: Random,
    /// The subscribers that `PUBLISH` counts in its reply.
    pub broker: Option<&'a Broker>,
    /// The window that must have room for the request's messages.
    pub(crate) window: Option<&'a Window>,
    /// Whether the client takes a sharded database for one server.
    pub(crate) is_proxied: bool,
    /// The comparisons with the patterns of subscribers so far.
    comparisons: Cell<usize>,
    /// The creation and the name of the user who has sent the request, if that has a script, is
    /// numbered or may block. Otherwise it is empty.
    pub(crate) user_id: Vec<u8>,
    /// Returns whether the user with such an id still exists.
    pub(crate) has_user: &'a dyn Fn(&[u8]) -> bool,
    /// Whether requests that may add data are refused.
    pub(crate) is_disk_full: bool,
    /// The most consecutive rows of garbage that are deleted one by one, and not as a range.
    pub(crate) single_deletions: usize,
    cache: Option<&'a Cache>,
    /// The keys that the current request has used.
    footprint: Cell<Footprint>,
    /// The slot of the last head that was looked up, which a new collection probably belongs to.
    last_slot: Cell<Option<u16>>,
    budget: Budget,
    /// The size that the round may reach during this request, apart from the rows of new
    /// collections.
    round_len_max: usize,
    new_rows_len: usize,
    /// The number of rows that this request has added to the round.
    row_count: usize,
    /// The databases and keys that were found to have expired, or to have expired fields.
    expired: RefCell<Vec<(usize, Vec<u8>)>>,
    /// The time by which those had all expired, or 0.
    expired_ms: Cell<u64>,
    /// The same for the expired keys that the request has found, and will not delete.
    kept_expired_ms: u64,
    /// The databases and keys of long strings that were read in part.
    long_strings: Vec<(usize, Vec<u8>)>,
    /// Limits the expired hash fields that the request deletes in passing.
    pub(crate) field_slice: Slice,
    lookups: Lookups,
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

impl<'a> Apply<'a> {
    /// Creates the context for a request. `cache` may be passed only if every committed change that
    /// `changes` does not have in its base is still in its overlay.
    pub(crate) fn new(
        changes: Layered<'a>,
        state: &'a mut State,
        effects: &'a mut Effects,
        cache: Option<&'a Cache>,
        header: &EntryHeader,
        budget: Budget,
    ) -> Self {
        effects.new_ids.clear();

        Self {
            new_rows_len: 0,
            row_count: 0,
            round_len_max: changes.overlay.round_len() + effects.len() + ENTRY_WRITE_LEN_MAX,
            changes,
            state,
            effects,
            database: usize::from(header.database),
            time_ms: header.time_ms,
            time: ExpiryTime::exact(header.time_ms),
            random: Random::new(header.seed),
            broker: None,
            window: None,
            is_proxied: false,
            comparisons: Cell::new(0),
            user_id: Vec::new(),
            has_user: &|_| true,
            is_disk_full: false,
            single_deletions: 0,
            cache,
            footprint: Cell::default(),
            last_slot: Cell::new(None),
            budget,
            expired: RefCell::default(),
            expired_ms: Cell::new(0),
            kept_expired_ms: 0,
            long_strings: Vec::new(),
            field_slice: Slice::default(),
            lookups: Lookups::default(),
        }
    }

    /// Replaces the time of the request with one that may be uncertain.
    pub(crate) fn set_time(&mut self, time: ExpiryTime) {
        self.time = time;
        self.time_ms = time.now_ms();
    }

    /// Returns the time of the request, with which new expiry times must be checked.
    pub(crate) fn time(&self) -> ExpiryTime {
        self.time
    }

    /// Notes that the request may add data, or aborts it if the disk is full.
    pub(crate) fn grow(&mut self) -> Result<(), CommandError> {
        if self.is_disk_full {
            return refuse(CommandError::Aborted(crate::error::DISK_FULL.into()));
        }
        self.effects.has_growth = true;
        Ok(())
    }

    /// Runs `action`, and undoes its writes, events and reply if it fails or panics. Calls may be
    /// nested.
    pub fn atomically(
        &mut self,
        reply: &mut Reply<'_>,
        action: impl FnOnce(&mut Self, &mut Reply<'_>) -> Result,
    ) -> Result {
        let savepoint = self.changes.overlay.savepoint();
        let databases = self.state.databases.clone();
        let mark = reply.mark();
        let events = self.effects.events.iter().len();
        let usage = self.effects.usage.len();
        let messages = self.effects.messages.len();
        let messages_len = self.effects.messages_len;

        let new_rows_len = self.new_rows_len;
        let row_count = self.row_count;
        reply.set_limit(ENTRY_REPLY_LEN_MAX);
        reply.count_with(self.budget.meter());
        // Everything that a handler can change is restored below, so nothing stays half done.
        let result = catch_unwind(AssertUnwindSafe(|| action(self, reply))).unwrap_or_else(|_| {
            let text = "ERR the command hit a bug and was undone; the server's log has the details";
            Err(CommandError::Aborted(text.into()).into())
        });
        let result = result.and_then(|()| Ok(reply.check_limit().and(self.check_round_len())?));
        let result = self.explain(result);
        if result.is_err() {
            reply.rewind(mark);
        }
        if result.is_ok() || canary!("redis/failed-request-not-undone") {
            self.changes.overlay.release(savepoint);
            return result;
        }

        self.changes.overlay.rollback(savepoint);
        self.state.databases = databases;
        self.effects.events.truncate(events);
        self.effects.usage.truncate(usage);
        self.effects.messages.truncate(messages);
        self.effects.messages_len = messages_len;
        self.new_rows_len = new_rows_len;
        self.row_count = row_count;
        result
    }

    /// Replaces a result with the refusal of memory that may have caused it. A reply reports that
    /// only as being too long, and a script as being stopped.
    #[inline]
    pub(crate) fn explain(&self, result: Result) -> Result {
        if !matches!(result, Err(Failure::Store(_))) {
            self.budget.check_memory()?;
        }
        result
    }

    /// Runs `action` with a reader that sees the writes of this request.
    pub fn read<T>(&mut self, action: impl FnOnce(&mut Reader<'_>) -> Result<T>) -> Result<T> {
        let database = *self.state.databases.get(self.database);
        let seed = self.random.next_u64();
        let mut scratch = Vec::new();
        let source = Source::View(&self.changes);
        let reader = Reader::new(source, database, self.time_ms, seed, &mut scratch).at(self.time);
        let reader = reader.owning(self.state.shard.restriction().cloned());
        let mut reader = reader.in_entry(&self.budget, self.footprint.get());
        reader.block_keys = self.state.databases.block_keys;
        let result = action(&mut reader);

        self.footprint.set(reader.footprint());
        self.lookups = reader.lookups;
        let in_database = |key| (self.database, key);
        let expired = reader.expired.take();
        let expired_ms = reader.expired_ms();
        self.expired_ms.update(|latest_ms| latest_ms.max(expired_ms));
        if expired.len() > EXPIRED_KEYS_MAX {
            self.kept_expired_ms = self.kept_expired_ms.max(expired_ms);
        }
        let long_string = reader.long_string.take();
        let noted = expired.iter().chain(&long_string);
        let noted_len = noted.map(|key| key.len() + ELEMENT_OVERHEAD).sum();
        self.expired.get_mut().extend(expired.into_iter().map(in_database));
        self.long_strings.extend(long_string.map(in_database));

        // A script can come across the same keys any number of times.
        self.budget.count_noted(noted_len)?;
        result
    }

    /// Returns the lookups of the last read, once.
    pub(crate) fn take_lookups(&mut self) -> Lookups {
        std::mem::take(&mut self.lookups)
    }

    /// Returns whether the request has come across keys that it should delete or divide.
    pub(crate) fn has_noted_keys(&self) -> bool {
        !self.expired.borrow().is_empty() || !self.long_strings.is_empty()
    }

    /// Returns the databases and keys of the long strings that the request has read in part, once.
    pub(crate) fn take_long_strings(&mut self) -> Vec<(usize, Vec<u8>)> {
        std::mem::take(&mut self.long_strings)
    }

    /// Deletes the expired keys that the request has come across, and returns their number. Those
    /// that only have expired fields are passed to `delete_fields`.
    pub(crate) fn delete_expired(
        &mut self,
        delete_fields: impl Fn(&mut Self, &KeyState) -> Result<bool>,
    ) -> Result<u64> {
        let mut count = 0;
        for (database, name) in self.expired.take() {
            self.start_request();
            let key = self.find_in(database, &name)?;
            if key.is_expired {
                self.delete(&key)?;
                count += 1;
            } else {
                delete_fields(self, &key)?;
            }
        }
        self.expired.get_mut().clear();
        self.expired_ms.take();
        Ok(count)
    }

    /// Returns the time by which the expired keys that the request has found and left had all
    /// expired, or 0.
    pub(crate) fn undeleted_expired_ms(&self) -> u64 {
        self.expired_ms.get().max(self.kept_expired_ms)
    }

    /// Returns whether the subscribers that the client sees are those of all nodes.
    pub(crate) fn covers_all_nodes(&self) -> bool {
        self.is_proxied || !self.is_sharded()
    }

    /// Charges the request for comparisons with the patterns of subscribers. The delivery of its
    /// messages repeats them and cannot be stopped, so they have a limit of their own.
    pub(crate) fn count_comparisons(&self, count: usize) -> Result<(), CommandError> {
        self.comparisons.set(self.comparisons.get() + count);
        let unit = "comparisons with the patterns of subscribers";
        check_size(self.comparisons.get(), PATTERN_COMPARISONS_MAX, unit)?;
        self.budget.count_work(count * COMPARISON_WORK)
    }

    /// Publishes a message when the replies of the round are released.
    pub(crate) fn publish(&mut self, topic: Topic, channel: &[u8], payload: &[u8]) {
        self.effects.messages_len += channel.len() + payload.len() + ROW_OVERHEAD;
        self.effects.messages.push(Message {
            index: Index(0),
            position: self.effects.events.iter().len(),
            topic,
            channel: channel.to_vec(),
            payload: payload.to_vec(),
        });
    }

    /// Dates and logs the edits that were made to the table of users. A rollback does not undo them.
    pub(crate) fn log_user_edits(&mut self, edits: &str) {
        self.state.revision += 1;
        let before = self.effects.len();
        self.effects.log(Change::UserEdits(self.state.revision, edits.as_bytes()));
        self.round_len_max += self.effects.len() - before;
    }

    /// Dates the opening of a session, or its use by `request`, and logs that for the replicas.
    pub(crate) fn log_session_use(&mut self, request: Option<Request>) -> Index {
        self.state.revision += 1;
        let before = self.effects.len();
        self.effects.log(Change::Session(self.state.revision, request));
        self.round_len_max += self.effects.len() - before;
        Index(self.state.revision)
    }

    /// Lets `action` change the sessions and their rows.
    ///
    /// The table of sessions cannot be rolled back, so the request must not fail afterwards. These
    /// rows are therefore outside its budget, and it leaves expired keys to a later request.
    pub(crate) fn with_sessions<T>(
        &mut self,
        action: impl FnOnce(&mut ReplyCache, &mut Changes<'_>) -> strandline_engine::Result<T>,
    ) -> Result<T> {
        self.budget.stop_metering();
        let mut batch = Batch::new();
        let result = action(&mut self.state.replies, &mut Changes::new(&self.changes, &mut batch))?;
        let before = self.changes.overlay.round_len();
        for op in batch.ops() {
            let value = match op.kind {
                OpKind::Put(value) => Some([value, &[]]),
                OpKind::Delete => None,
                OpKind::DeleteRange { .. } => unreachable!("replies are deleted one by one"),
            };
            self.changes.overlay.write(op.keyspace, op.key, value);
        }
        self.round_len_max += self.changes.overlay.round_len().saturating_sub(before);
        self.expired.get_mut().clear();
        self.kept_expired_ms = self.undeleted_expired_ms();
        self.long_strings.clear();
        Ok(result)
    }

    /// Returns the slots of the group, unless it has every key in slot 0.
    pub(crate) fn ownership(&self) -> Option<&Ownership> {
        self.state.shard.restriction().map(|ownership| &**ownership)
    }

    /// Returns whether the database is sharded.
    pub(crate) fn is_sharded(&self) -> bool {
        self.state.shard.ownership.is_sharded()
    }

    /// Starts a request. All its keys must belong to one unit.
    pub(crate) fn start_request(&self) {
        self.footprint.take();
        self.last_slot.take();
    }

    /// Starts the request of a client, which declares these keys, each with its database.
    pub(crate) fn declare<'k>(
        &self,
        extent: Extent,
        keys: impl Iterator<Item = (usize, &'k [u8])>,
    ) -> Result<(), CommandError> {
        self.start_request();
        self.check_footprint(|ownership, footprint| {
            footprint.extent = extent;
            if ownership.is_sharded() {
                return Ok(());
            }

            let is_ruled = |database| self.state.databases.get(database).is_ruled;
            Ok(ownership
                .declare(keys.map(|(database, key)| (is_ruled(database), key)), footprint)?)
        })
    }

    fn check_footprint<T: Default>(
        &self,
        check: impl FnOnce(&Ownership, &mut Footprint) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let Some(ownership) = self.ownership() else { return Ok(T::default()) };
        let mut footprint = self.footprint.get();
        let result = check(ownership, &mut footprint);
        self.footprint.set(footprint);
        result
    }

    /// Returns the block of a rule on trial under which the last command would have failed, once.
    pub(crate) fn take_conflict(&mut self) -> Option<u16> {
        self.footprint.get_mut().conflict.take()
    }

    /// Starts a slice of background deletion. It keeps nothing that earlier slices have read.
    pub(crate) fn start_slice(&mut self) -> Slice {
        self.budget.release_bytes();
        Slice::default()
    }

    /// Checks that the current request may use a key of a database, and returns where its head is.
    pub(crate) fn admit(&self, database: usize, name: &[u8]) -> Result<Location, CommandError> {
        let is_ruled = self.state.databases.get(database).is_ruled;
        self.check_footprint(|ownership, footprint| ownership.admit(is_ruled, name, footprint))
    }

    /// Checks that the current request may change all keys of the ruled database, or all groups.
    pub(crate) fn admit_all(&self) -> Result<(), CommandError> {
        self.check_footprint(|ownership, footprint| ownership.admit_all(None, footprint))
    }

    /// Checks that the current request may change all keys of a database that is not ruled.
    pub(crate) fn admit_home(&self) -> Result<(), CommandError> {
        self.check_footprint(Ownership::admit_home)
    }

    /// Checks that the current request may take the keys of the ruled database elsewhere. No proxy
    /// can do that for keys that are apart.
    pub(crate) fn admit_swap(&self) -> Result<(), CommandError> {
        self.check_footprint(|ownership, footprint| {
            footprint.extent = Extent::Nested;
            ownership.admit_all(None, footprint)
        })
    }

    /// Checks that the database with this number exists.
    pub(crate) fn check_database(&self, number: usize) -> Result<(), CommandError> {
        let message = "ERR a sharded database has only the DB index 0";
        refuse_if(number != 0 && self.is_sharded(), message)
    }

    /// Checks that no slot is sealed, for a change that concerns all slots.
    pub(crate) fn check_none_sealed(&self) -> Result {
        let sealed = self.ownership().and_then(|ownership| ownership.sealed.iter().next());
        sealed.map_or(Ok(()), |slot| refuse(Closed { slot, is_sealed: true }))
    }

    /// Empties a database. That cancels all slot moves, and so must wait for a sealed one.
    pub(crate) fn flush(&mut self, number: usize) -> Result {
        let is_ruled = self.state.databases.get(number).is_ruled;
        if is_ruled {
            self.admit_all()?;
            self.check_none_sealed()?;
        } else {
            self.admit_home()?;
        }
        if self.state.databases.flush(number) && is_ruled {
            self.effects.usage.push(UsageChange::Flush);
        }
        Ok(())
    }

    /// Returns an id for a collection under the last key that was looked up. If the collection is
    /// stored in another slot after all, it is copied there.
    ///
    /// A handler must look its key up first. An id in the slot of another group could be that of a
    /// collection which is being imported.
    pub(crate) fn allocate_id(&mut self) -> u64 {
        let slot = self.last_slot.get().expect("a key is looked up before it gets rows");
        self.allocate_id_in(slot)
    }

    fn allocate_id_in(&mut self, slot: u16) -> u64 {
        let id = self.state.databases.allocate_id(slot);
        self.effects.new_ids.insert(id);
        id
    }

    /// Looks up a key in the selected database.
    pub fn find(&self, user_key: &[u8]) -> Result<KeyState> {
        self.find_in(self.database, user_key)
    }

    /// Looks up a key in any database.
    pub fn find_in(&self, database: usize, user_key: &[u8]) -> Result<KeyState> {
        self.check_database(database)?;
        let Location { slot, may_be_home } = self.admit(database, user_key)?;
        let mut data_key = key::data_key(self.state.databases.get(database).epoch, slot, user_key);
        let mut stored = self.find_head(&data_key)?;

        // A key that the relocation has not reached is changed where it is.
        if stored.is_none() && may_be_home {
            key::set_slot(&mut data_key, 0);
            stored = self.find_head(&data_key)?;
            key::set_slot(&mut data_key, if stored.is_some() { 0 } else { slot });
        }
        self.last_slot.set(Some(key::slot_in(&data_key)));
        self.budget
            .count_row(user_key.len() + stored.as_ref().map_or(0, |head| head.encoded().len()))?;

        if let Some(head) = &stored {
            self.time.check_head(head)?;
        }
        let expired = stored.as_ref().filter(|head| head.is_expired(self.time_ms));
        let is_expired = expired.is_some();
        if let Some(head) = expired {
            let expired_ms = head.expired_by_ms(self.time.certain_ms());
            self.expired_ms.update(|latest_ms| latest_ms.max(expired_ms));
            self.budget.count_noted(user_key.len() + ELEMENT_OVERHEAD)?;
            self.expired.borrow_mut().push((database, user_key.to_vec()));
        }
        Ok(KeyState { database, data_key, stored, is_expired })
    }

    fn find_head(&self, data_key: &[u8]) -> Result<Option<Head>> {
        if let Some(value) = self.changes.overlay.get(DATA, data_key) {
            return Ok(value.map(Head::decode).transpose()?);
        }
        let ticket = match self.cache.map(|cache| cache.find(data_key)) {
            Some(Found::Hit(head)) => return Ok(head),
            Some(Found::Miss(ticket)) => Some(ticket),
            None => None,
        };

        // The base is current for a key that is not in the overlay. Absent keys are left out of the
        // cache, because a bulk load would evict the working set.
        let head = self.changes.base.get(DATA, data_key)?.map(Head::decode).transpose()?;
        if let Some(((cache, ticket), head)) = self.cache.zip(ticket).zip(head.as_ref()) {
            cache.fill(data_key, ticket, Some(head));
        }
        Ok(head)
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
        let has_new_value = self.changes.overlay.has_new_value(&key.data_key)
            && !canary!("redis/renewal-hides-write");
        self.put_head(key, head.kind(), head.payload(), expire_ms)?;

        // A head with element rows is short, and gets another id if those have had to move.
        if !has_new_value && head.elements_id().is_none() {
            self.changes.overlay.mark_renewal(&key.data_key);
        }
        Ok(())
    }

    /// Moves a live value and its expiry time to a different key. Element rows are copied only if
    /// that is in another slot.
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
    pub(crate) fn delete_flushed(&mut self, data_key: &[u8], head: &Head) -> Result {
        self.write_hidden_head(data_key, Some(head), None)?;

        // The collection of a slot that has left is alive in another group and may return.
        let epoch = key::epoch_of(data_key);
        let slot = key::slot_in(data_key);
        if self.state.shard.ledger.is_stale(epoch, slot) {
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

    /// Moves a head of the ruled database from slot 0 to `slot`, with at most `len_max` bytes of
    /// element rows.
    pub(crate) fn relocate(
        &mut self,
        data_key: &[u8],
        head: &Head,
        slot: u16,
        len_max: usize,
    ) -> Result {
        let mut moved_key = data_key.to_vec();
        key::set_slot(&mut moved_key, slot);
        let moved = match self.move_elements(head.kind(), head.payload(), slot, len_max)? {
            Some(payload) => {
                let header = head::header(head.kind(), head.expire_ms());
                Head::decode([&header[..], &payload].concat().into())?
            }
            None => head.clone(),
        };

        self.write_hidden_head(data_key, Some(head), None)?;
        self.write_hidden_head(&moved_key, None, Some(&moved))?;
        self.count_usage(&moved_key, None, || Usage::of_head(&moved_key, Some(&moved)));
        self.state.databases.block_keys += 1;
        Ok(())
    }

    /// Gives the rows of a collection an id in `slot`, unless they have one, and returns its new
    /// payload. A slot move would otherwise leave them behind.
    fn move_elements(
        &mut self,
        kind: Kind,
        payload: &[u8],
        slot: u16,
        len_max: usize,
    ) -> Result<Option<Vec<u8>>> {
        let old_id = head::elements_id(kind, payload).filter(|id| key::slot_of_id(*id) != slot);
        let Some(old_id) = old_id.filter(|_| !canary!("redis/id-kept-across-slots")) else {
            return Ok(None);
        };
        self.grow()?;

        let mut rows = Vec::new();
        let mut len = 0;
        for row in self.budget.rows(&self.changes, ELEMENTS, Range::prefix(&ordered(old_id))) {
            let (element_key, value) = row?;
            len += element_key.len() + value.len();
            check_size(len, len_max, "bytes in new collections")?;
            self.budget.check_held(len + rows.len() * ELEMENT_OVERHEAD)?;
            rows.push((element_key, value));
        }

        let id = self.allocate_id_in(slot);
        for (element_key, value) in rows {
            let row_key = &element_key[key::ID_LEN..];
            self.put_row(ELEMENTS, &key::element_key(id, row_key), [&value, &[]])?;

            // The copy has the rows that wait for deletion too.
            if row_key == key::TASK_COUNT_KEY {
                self.discard_elements(Some(id | key::PARTIAL_GARBAGE))?;
            }
        }
        self.discard_elements(Some(old_id))?;
        Ok(Some([&id.to_le_bytes()[..], &payload[key::ID_LEN..]].concat()))
    }

    /// Replaces a head that no client can reach, with its expiry row. The key is not in the counts
    /// of the database, and the caller deals with the elements.
    pub(crate) fn write_hidden_head(
        &mut self,
        data_key: &[u8],
        old: Option<&Head>,
        new: Option<&Head>,
    ) -> Result {
        match new {
            Some(head) => self.put_row(DATA, data_key, [head.encoded(), &[]])?,
            None => self.delete_row(DATA, data_key)?,
        }
        self.move_expiry_row(data_key, old.and_then(Head::sweep_ms), new.and_then(Head::sweep_ms))
    }

    fn count_usage(&mut self, data_key: &[u8], old: Option<&Head>, after: impl FnOnce() -> Usage) {
        let slot = key::slot_in(data_key);
        if slot != 0 || self.is_sharded() {
            let before = Usage::of_head(data_key, old);
            self.effects.usage.push(UsageChange::Key { slot, before, after: after() });
        }
    }

    /// Returns 1 for a head in the block of a rule, and otherwise 0.
    fn block_count(&self, key: &KeyState) -> u64 {
        u64::from(key::slot_in(&key.data_key) != 0 && !self.is_sharded())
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

        let slot = key::slot_in(&key.data_key);
        let moved = self.move_elements(kind, payload, slot, NEW_ROWS_LEN_MAX)?;
        let payload = moved.as_deref().unwrap_or(payload);

        let header = head::header(kind, expire_ms);
        let value = [&header[..], payload];
        let is_new = key.stored.is_none();
        self.put_row(DATA, &key.data_key, value)?;
        self.state.databases.get_mut(key.database).keys += u64::from(is_new);
        self.state.databases.block_keys += u64::from(is_new) * self.block_count(key);
        self.count_usage(&key.data_key, key.stored(), || {
            Usage::of_key(&key.data_key, kind, payload, expire_ms.is_some())
        });

        self.notify_if_expired(key);
        if key.live().is_none() {
            self.notify(EventClass::New, "new", key);
        }
        self.update_expiry(key, expire_ms, head::sweep_ms(kind, payload, expire_ms))
    }

    /// Deletes the head of a key and leaves its element rows alone.
    pub(crate) fn remove_head(&mut self, key: &KeyState) -> Result {
        if key.stored.is_none() {
            return Ok(());
        }
        self.delete_row(DATA, &key.data_key)?;
        self.state.databases.get_mut(key.database).keys -= 1;
        self.state.databases.block_keys -= self.block_count(key);
        self.count_usage(&key.data_key, key.stored(), Usage::default);
        self.notify_if_expired(key);
        self.update_expiry(key, None, None)
    }

    fn notify_if_expired(&mut self, key: &KeyState) {
        let Some(head) = key.stored() else { return };
        if !key.is_expired {
            return;
        }

        if head.expire_ms().is_some_and(|expire_ms| expire_ms <= self.time_ms) {
            self.notify(EventClass::Expired, "expired", key);
        } else {
            // The last field of a hash has expired.
            self.notify(EventClass::Hash, "hexpired", key);
            self.notify(EventClass::Generic, "del", key);
        }
    }

    /// Maintains the count of expiring keys and the key's row in the expiry keyspace.
    fn update_expiry(
        &mut self,
        key: &KeyState,
        expire_ms: Option<u64>,
        sweep_ms: Option<u64>,
    ) -> Result {
        let expires = &mut self.state.databases.get_mut(key.database).expires;
        *expires += u64::from(expire_ms.is_some());
        *expires -= u64::from(key.stored().and_then(Head::expire_ms).is_some());
        self.move_expiry_row(&key.data_key, key.stored().and_then(Head::sweep_ms), sweep_ms)
    }

    fn move_expiry_row(
        &mut self,
        data_key: &[u8],
        before: Option<u64>,
        after: Option<u64>,
    ) -> Result {
        if before == after {
            return Ok(());
        }
        if let Some(before) = before {
            self.delete_row(EXPIRY, &key::expiry_key(before, data_key))?;
        }
        if let Some(after) = after {
            self.put_row(EXPIRY, &key::expiry_key(after, data_key), [&[], &[]])?;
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
        check_size(value[0].len() + value[1].len(), VALUE_LEN_MAX, "bytes in one row")?;
        self.write_row(keyspace, key, Some(value))
    }

    /// Deletes a row.
    pub(crate) fn delete_row(&mut self, keyspace: KeyspaceId, key: &[u8]) -> Result {
        self.write_row(keyspace, key, None)
    }

    /// A row that the engine refuses would stop every replica, so its limits are checked here.
    fn write_row(&mut self, keyspace: KeyspaceId, key: &[u8], value: Option<[&[u8]; 2]>) -> Result {
        check_size(key.len(), KEY_LEN_MAX, "bytes in one row key")?;
        let len = key.len() + value.map_or(0, |parts| parts[0].len() + parts[1].len());
        self.budget.count_row(len)?;
        // One row can be so long that it must be refused before it is copied.
        self.budget.cover(Part::Rows, len)?;

        let before = self.changes.overlay.round_len();
        let rows_before = self.changes.overlay.round_rows();
        self.changes.overlay.write(keyspace, key, value);
        self.row_count += self.changes.overlay.round_rows() - rows_before;
        if self.changes.overlay.round_len() > before {
            self.budget.note_progress();
        }
        if self.effects.is_new(keyspace, key) {
            self.new_rows_len = self.new_rows_len + self.changes.overlay.round_len() - before;
        }
        Ok(self.check_round_len()?)
    }

    /// Returns the memory of the request's rows. It leaves out the bytes of those outside new
    /// collections, which have a fixed limit.
    pub(crate) fn rows_len(&self) -> usize {
        self.new_rows_len + self.row_count.saturating_sub(UNCOUNTED_ROWS) * ROW_MEMORY
    }

    fn check_round_len(&self) -> Result<(), CommandError> {
        check_size(self.new_rows_len, NEW_ROWS_LEN_MAX, "bytes in new collections")?;
        self.budget.check_limit(self.rows_len())?;

        let len = self.changes.overlay.round_len() + self.effects.len();
        let error = CommandError::OverBudget { limit: ENTRY_WRITE_LEN_MAX, unit: "bytes written" };
        refuse_if(len > self.round_len_max + self.new_rows_len, error)?;

        let own_len = (len + ENTRY_WRITE_LEN_MAX).saturating_sub(self.round_len_max);
        self.budget.cover(Part::Rows, own_len + self.row_count * ROW_MEMORY)
    }
}

impl Store for Apply<'_> {
    fn view(&self) -> &dyn Read {
        &self.changes
    }

    fn budget(&self) -> &Budget {
        &self.budget
    }
}
