//! The state machine of the server, which installs the rounds that the leader's executor has run.
//!
//! It executes no commands. It copies rows into the engine and counters into memory, and then
//! passes on what clients of this node wait for: events, messages and the replies of blocked
//! commands.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use strandline_engine::{Changes, Engine, Entry, EntryKind, Error, GroupId, Index, KeyspaceId};
use strandline_engine::{Range, Read, Result, View};
use strandline_replication::cluster::SlotSet;
use strandline_replication::group::{
    Application, Executor, READING_ROUND, ROUND, ReplyBuffer, ReplyCache,
};

use super::broadcasts::Broadcasts;
use super::expiry::Tally;
use super::host::NoHost;
use super::watches::ReplicaWatches;
use super::{Host, RedisExecutor, RoundLimits};
use crate::acl::{SharedUsers, UserTable};
use crate::clients::{Broker, Delivery, Message, Outlet, Relays, Waiters, key_changes, lock};
use crate::clients::{FeedQueue, FeedQueues, Notice, SlotNotice, Window};
use crate::encoding::databases::{self, Databases, Directory};
use crate::encoding::head::{self, Head};
use crate::encoding::{DATA, ELEMENTS, REPLIES, key};
use crate::error::malformed;
use crate::slots::{Ledger, RowKey, Shard, SharedSlots, Stage};
use crate::state::apply::{KEYSPACES, State};
use crate::state::cache::{Cache, Write};
use crate::state::changed::{LIBRARIES, Listeners};
use crate::state::events::Events;
use crate::state::kill_switch::KillSwitch;
use crate::state::round::{self, Change};
use crate::state::seen_keys::SeenKeys;
use crate::state::time::ExpiryMark;

/// The state that the machine shares with readers and with the executor.
#[derive(Debug, Default)]
pub struct Shared {
    /// The epoch and key counts of each database.
    pub directory: Directory,
    /// Recently read and written heads.
    pub cache: Cache,
    /// The number of expired keys that this node's executor has deleted since the restart.
    pub swept: AtomicU64,
    /// The latest deadline of the keys that clients have seen as expired, and that were not deleted.
    pub expiry_mark: ExpiryMark,
    /// The keys that clients have seen as expired while the server followed a primary.
    pub seen_keys: SeenKeys,
    /// How much has been written, and how far deletion has come, since the restart.
    pub tally: Tally,
    /// The users created with `ACL SETUSER`.
    pub users: SharedUsers,
    /// The subscribers on this node.
    pub broker: Arc<Broker>,
    /// Set by the server on a node of a cluster. Only there do subscribers learn of lost messages.
    pub is_replicated: bool,
    /// Set by the server if the database is sharded.
    pub outlet: OnceLock<Outlet>,
    /// Set by the server. Until then the executor runs no scripts and keeps no statistics.
    pub host: OnceLock<Box<dyn Host>>,
    /// The other nodes that follow this group's changes for their tracking clients.
    pub relays: Relays,
    /// The nodes that follow this replica's events and messages for their subscribers.
    pub(crate) feeds: FeedQueues,
    /// Set by the server on a node of a cluster. The executor stops publishers while it is full.
    pub window: Option<Window>,
    /// The blocked clients on this node.
    pub waiters: Arc<Waiters>,
    /// The number of times that a snapshot has replaced the state.
    pub restores: AtomicU64,
    /// The counters and slots as of the entries that are visible.
    pub published: PublishedState,
    /// The slots of the group.
    pub slots: SharedSlots,
    /// The feeds that want to know which keys change.
    pub(crate) listeners: Listeners,
    /// The sizes at which the executor ends and divides rounds.
    pub limits: RoundLimits,
    /// Shows the request that the executor is running, and stops it.
    pub kill_switch: KillSwitch,
    sessions: Sessions,
    /// Set if the store is opened only to export its intact keys. It collects the damaged files
    /// because of which the replay has dropped keys.
    skipped_files: OnceLock<Mutex<BTreeSet<PathBuf>>>,
    /// Locked while messages are delivered, which keeps them in order.
    broadcasts: Mutex<Broadcasts>,
    pub(super) replica_watches: Mutex<ReplicaWatches>,
}

impl Shared {
    /// Appends to `entry` the round that gives a closed store this encoded `table` of users.
    pub fn push_users_round(&self, table: &[u8], entry: &mut Vec<u8>) {
        let counters = self.published.counters();
        round::begin(entry, counters.round + 1);
        Change::Users(counters.revision, table).push(entry);
    }

    /// Creates the state of a group of a sharded database. It has no slots until its log
    /// [grants](crate::slots::SlotChange::Grant) some or a move brings them.
    pub fn sharded(group: GroupId) -> Self {
        Self { slots: SharedSlots::beginning_with(group, Ledger::default()), ..Self::default() }
    }

    /// Creates the state of a group that takes the slots of spread prefixes. The default is the
    /// state of their home.
    pub fn for_prefixes(group: GroupId) -> Self {
        let slots = SharedSlots::beginning_with(group, Ledger::for_prefixes());
        Self { slots, ..Self::default() }
    }

    /// Makes the machine drop a key whose expiry time changes while its head is lost, instead of
    /// failing. The store must be one whose changes are discarded.
    pub fn skip_damage_in_replay(&self) {
        self.skipped_files.get_or_init(Mutex::default);
    }

    /// Returns the damaged files because of which keys were dropped.
    pub(crate) fn files_skipped_in_replay(&self) -> BTreeSet<PathBuf> {
        self.skipped_files.get().map(|files| lock(files).clone()).unwrap_or_default()
    }

    /// Passes on the `error` of a renewal, unless the key is to be dropped.
    fn skip_renewal(&self, error: Error) -> Result<()> {
        let Some(files) = self.skipped_files.get() else { return Err(error) };
        let mut files = lock(files);
        files.extend(error.damaged_file().map(Into::into));
        // A later renewal of a dropped key finds no head.
        let is_missing = matches!(error, Error::Malformed { .. }) && !files.is_empty();
        if is_missing || error.damaged_file().is_some() { Ok(()) } else { Err(error) }
    }

    /// Returns the host that the server has set, or one that does nothing.
    pub fn host(&self) -> &dyn Host {
        self.host.get().map_or(&NoHost, |host| &**host)
    }

    /// Returns the bytes of the names of the keys that feeds have yet to send.
    pub fn unexported_len(&self) -> usize {
        self.listeners.unsent_len()
    }

    /// Tells the tracking clients that any key of this group may have changed.
    pub fn flush_caches(&self) {
        self.broker.tracking().flush();
        self.relays.flush();
    }

    /// Ends the subscriptions that this replica serves, because it has missed messages or will get
    /// no more. Their clients would otherwise not know.
    pub fn end_subscriptions(&self) {
        if !self.is_replicated {
            return;
        }
        self.feeds.end();

        // In a sharded database, only the messages of shard channels come through the replica.
        let slots = self.slots.owned();
        if slots.is_sharded() {
            self.broker.evict_slots(&slots.held());
        } else if slots.is_home() {
            self.broker.cut_off_from_replica();
        }
    }

    /// Starts a feed of everything that this replica delivers from now on.
    pub fn open_feed(&self) -> Arc<FeedQueue> {
        // With this lock, the ledger includes all changes of the slots that the feed will not show.
        let _delivering = lock(&self.broadcasts);
        self.feeds.open(self.slots.ownership().map(|_| slots_notice(&self.published.ledger())))
    }

    /// Hands the subscribers of this replica of a home over to its feed, which must be open. The mark
    /// with `token` tells the feed's follower which messages they already have.
    pub fn hand_subscribers_over(&self, token: u64) {
        let _delivering = lock(&self.broadcasts);
        self.broker.hand_over(token);

        let mark = SlotNotice { events: 0, messages: 0, notice: Notice::Mark(token) };
        self.feeds.push((self.broker.flags(), false), &Events::default(), &[], &[mark]);
    }

    /// Takes a broadcast of the leader or the primary. Its messages are delivered once the round
    /// before it is installed. A malformed one is ignored.
    pub fn receive_broadcast(&self, bytes: &[u8]) {
        self.queue_broadcast(&mut lock(&self.broadcasts), bytes);
    }

    /// Like [`receive_broadcast`](Self::receive_broadcast), unless it would be out of order. The
    /// log can reach a replica on another path than the broadcasts of a leader.
    pub(super) fn receive_from_leader(&self, bytes: &[u8]) {
        let mut broadcasts = lock(&self.broadcasts);
        if broadcasts.is_overtaken(bytes) {
            self.end_subscriptions();
        } else {
            self.queue_broadcast(&mut broadcasts, bytes);
        }
    }

    fn queue_broadcast(&self, broadcasts: &mut Broadcasts, bytes: &[u8]) {
        self.broker.send_to_replicas(bytes);
        if !broadcasts.push(bytes) {
            self.end_subscriptions();
            if !self.is_replicated {
                self.broker.cut_off();
            }
        }

        let last = broadcasts.delivered;
        let mut messages = Vec::new();
        broadcasts.take(last, 0, &mut messages);
        self.deliver(&Events::default(), &messages, &[]);
    }

    /// Drops the broadcasts that wait for rounds of a primary whose stream has ended. Those rounds
    /// may never arrive, and all later messages would wait behind them.
    pub fn drop_waiting_broadcasts(&self) {
        lock(&self.broadcasts).clear();
    }

    /// Returns the last round whose messages have been delivered, or were skipped by a snapshot.
    pub fn delivered_round(&self) -> u64 {
        lock(&self.broadcasts).delivered
    }

    fn deliver(&self, events: &Events, messages: &[Message], slots: &[SlotNotice]) {
        if self.is_replicated && !self.feeds.is_empty() {
            let wanted = (self.broker.flags(), self.slots.is_sharded());
            self.feeds.push(wanted, events, messages, slots);
        }

        // The primary of a `REPLICAOF` replica knows nothing of its patterns.
        let is_charged = || self.is_replicated || self.host().refusal(true).is_none();
        match self.outlet.get() {
            Some(outlet) => outlet.deliver(&self.broker, events, messages),
            None if self.slots.is_home() || self.slots.is_sharded() => {
                self.broker.deliver(events, messages, is_charged)
            }
            // The events of spread keys reach all subscribers through the feeds.
            None => {}
        }
    }

    /// Returns the state from which the executor starts. The parts that are not in `counters` are
    /// current only if no round is being installed, which holds whenever this node may write.
    pub(crate) fn load(&self, counters: Counters) -> State {
        State {
            databases: counters.databases,
            shard: counters.shard,
            revision: counters.revision,
            usage: self.slots.table().clone(),
            session_users: BTreeMap::new(),
            replies: lock(&self.sessions.0).clone(),
        }
    }
}

/// Describes the slots of a group for its feeds.
fn slots_notice(ledger: &Ledger) -> Notice<'static> {
    let sealed = ledger.outgoing().map_or(0, |outgoing| {
        outgoing.id.saturating_sub((outgoing.stage == Stage::Copying).into())
    });
    Notice::Slots { sealed, open: ledger.open().clone() }
}

/// The sessions of numbered requests.
#[derive(Debug)]
struct Sessions(Mutex<ReplyCache>);

impl Default for Sessions {
    fn default() -> Self {
        Self(Mutex::new(ReplyCache::new(REPLIES)))
    }
}

/// The small part of the machine state, which is copied whenever entries become visible.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counters {
    /// The number of the last round.
    pub(crate) round: u64,
    /// See [`State::revision`].
    pub(crate) revision: u64,
    /// The number of times that a snapshot had replaced the state. It is not saved.
    pub(crate) restores: u64,
    pub(crate) databases: Databases,
    pub(crate) shard: Shard,
}

/// The machine's counters and slots, as of the entries that are visible.
#[derive(Debug, Default)]
pub struct PublishedState(Mutex<Published>);

#[derive(Debug, Default)]
struct Published {
    counters: Counters,
    /// The first round that has been installed but is not reflected in `counters`.
    unpublished: Option<Index>,
}

impl PublishedState {
    /// Returns the group's slots, moves and rules.
    pub fn ledger(&self) -> Arc<Ledger> {
        self.slots().1
    }

    /// Returns the databases and the ledger at the same index.
    pub(crate) fn slots(&self) -> (Databases, Arc<Ledger>) {
        let Counters { databases, shard, .. } = self.counters();
        (databases, shard.ledger)
    }

    pub(crate) fn counters(&self) -> Counters {
        lock(&self.0).counters.clone()
    }

    /// Returns a view and the counters at the same index.
    pub(crate) fn snapshot(&self, db: &Engine) -> Result<(View, Counters)> {
        let position = |counters: &Counters| (counters.round, counters.restores);
        loop {
            let before = position(&lock(&self.0).counters);
            let view = db.view();
            let is_restoring = db.is_restoring();
            let published = lock(&self.0);
            // The machine publishes just after its entries become visible, so this waits briefly.
            let is_behind = published.unpublished.is_some_and(|first| first <= view.index());
            if position(&published.counters) == before && !is_behind && !is_restoring {
                return Ok((view, published.counters.clone()));
            }
            drop(published);
            db.check_running()?;
            std::thread::yield_now();
        }
    }

    fn publish(&self, counters: &Counters) {
        *lock(&self.0) = Published { counters: counters.clone(), unpublished: None };
    }
}

/// The consequences of installed rounds that must wait until they are visible to readers.
#[derive(Debug, Default)]
struct Pending {
    /// The updates of the head cache, in order.
    cache_writes: Vec<Write>,
    events: Events,
    /// The tracking clients that have caused events, with the positions of those.
    writers: Vec<(u64, std::ops::Range<usize>)>,
    messages: Vec<Message>,
    deliveries: Vec<(u64, Delivery)>,
    /// The written rows of slots that are being moved away.
    changed_rows: Vec<RowKey>,
    /// The slots that have left the group.
    left_slots: SlotSet,
    slot_notices: Vec<SlotNotice>,
}

impl Pending {
    /// Tells the feeds how a round has changed the slots. It has been installed, and its events and
    /// messages begin at `start`.
    fn note_slots(&mut self, before: &Ledger, after: &Ledger, start: (usize, usize)) {
        for (source, incoming) in after.incoming() {
            if incoming.stage == Stage::Moved && before.incoming().get(source) != Some(incoming) {
                let notice = Notice::Opened { source: *source, id: incoming.id };
                self.slot_notices.push(SlotNotice { events: start.0, messages: start.1, notice });
            }
        }

        let notice = slots_notice(after);
        if notice != slots_notice(before) {
            let events = self.events.iter().len();
            self.slot_notices.push(SlotNotice { events, messages: self.messages.len(), notice });
        }
    }

    /// Puts a mark after the round `number`, which has been installed. The same messages must
    /// precede it on every replica, so earlier broadcasts are taken now, or else dropped.
    fn note_mark(&mut self, token: u64, number: u64, broadcasts: &mut Broadcasts) {
        let events = self.events.iter().len();
        broadcasts.take(number - 1, events, &mut self.messages);
        broadcasts.last_logged = number;

        let notice = Notice::Mark(token);
        self.slot_notices.push(SlotNotice { events, messages: self.messages.len(), notice });
    }
}

/// Installs the rounds of a [`RedisExecutor`].
#[derive(Debug)]
pub struct RedisMachine {
    /// The state as of the last applied entry.
    counters: Counters,
    /// Updated whenever applied entries become visible.
    shared: Arc<Shared>,
    pending: Pending,
    /// The numbers of database moves and of restores when waiters were last woken.
    replacements: (u64, u64),
}

impl RedisMachine {
    /// Creates a machine with all databases empty.
    pub fn new(shared: Arc<Shared>) -> Self {
        let counters = Counters { shard: Shard::new(&shared.slots), ..Counters::default() };
        shared.published.publish(&counters);
        let replacements = (shared.directory.moves(), 0);
        Self { counters, shared, pending: Pending::default(), replacements }
    }

    fn install_row(
        &mut self,
        (keyspace, key, value): (KeyspaceId, &[u8], Option<&[u8]>),
        index: Index,
        changes: &mut Changes<'_>,
    ) -> Result<()> {
        match value {
            Some(value) => changes.put(keyspace, key, value)?,
            None => changes.delete(keyspace, key)?,
        }
        if keyspace == DATA {
            if key.len() < key::PREFIX_LEN {
                return Err(malformed("round", "the key of a head is truncated"));
            }
            let head = value.map(|value| Head::check(value).map(|_| value)).transpose()?;
            if let Some(head) = head {
                self.shared.expiry_mark.note_head(head, index);
            }
            self.pending.cache_writes.push(self.shared.cache.begin_write(key, head));
        }
        let shard = &self.counters.shard;
        if shard.ledger.outgoing().is_some()
            && key::slot_of_row(keyspace, key).is_some_and(|slot| shard.is_leaving(slot))
        {
            self.pending.changed_rows.push((keyspace, key.to_vec()));
        }
        Ok(())
    }

    /// Replaces the slots, and notes those that have left.
    fn replace_shard(&mut self, shard: Shard) {
        if shard.ownership.is_sharded() {
            let left = self.counters.shard.ownership.held().difference(&shard.ownership.held());
            self.pending.left_slots = self.pending.left_slots.union(&left);
        }
        self.counters.shard = shard;
    }

    fn finish_cache_writes(&mut self) {
        for write in self.pending.cache_writes.drain(..) {
            self.shared.cache.finish_write(write);
        }
    }
}

/// Returns the stored head of a key with another expiry time, which is 0 for none.
fn renewed_head(changes: &Changes<'_>, data_key: &[u8], expire_ms: u64) -> Result<Vec<u8>> {
    let stored = changes.get(DATA, data_key)?;
    let old = Head::decode(stored.ok_or_else(|| malformed("round", "a renewed key is missing"))?)?;

    let header = head::header(old.kind(), (expire_ms != 0).then_some(expire_ms));
    Ok([&header, old.payload()].concat())
}

/// Returns the error for an entry that is not a round.
fn unsupported(entry: &Entry<'_>) -> Error {
    let index = entry.index;
    // The third byte of a logged command was its format version.
    let version = entry.command.get(2).filter(|_| entry.header.kind == EntryKind::COMMAND);
    match (entry.header.kind, version.map(|byte| databases::check_version((*byte).max(1).into()))) {
        (_, Some(Err(error))) => error,
        (EntryKind::MEMBERSHIP, _) => malformed(
            "entry of a standalone store",
            format!(
                "the entry at index {index} belongs to a cluster node, whose directory must be \
                 opened as a cluster node with its hard-state file"
            ),
        ),
        (EntryKind(kind), _) => malformed(
            "entry",
            format!("kind {kind} at index {index} is not supported; another program wrote it"),
        ),
    }
}

impl Application for RedisMachine {
    fn keyspaces(&self) -> &[(&'static str, KeyspaceId)] {
        &KEYSPACES
    }

    fn growth_check(&self) -> strandline_engine::GrowthCheck {
        Box::new(|entry| round::may_grow(entry.command))
    }

    fn executor(&self) -> Option<Box<dyn Executor>> {
        Some(Box::new(RedisExecutor::new(self.shared.clone())))
    }

    fn apply(
        &mut self,
        entry: &Entry<'_>,
        changes: &mut Changes<'_>,
        _: ReplyBuffer<'_>,
    ) -> Result<()> {
        if !matches!(entry.header.kind, ROUND | READING_ROUND) {
            return Err(unsupported(entry));
        }
        let index = entry.index;
        let (number, round) = round::decode(entry.command)?;
        // A round holds absolute values that were computed from the round before it.
        if number != self.counters.round + 1 {
            let last = self.counters.round;
            let reason = format!("round {number} at index {index} does not follow round {last}");
            return Err(malformed("round", reason));
        }
        self.counters.round = number;
        lock(&self.shared.published.0).unpublished.get_or_insert(index);

        let Pending { events, messages, .. } = &mut self.pending;
        lock(&self.shared.broadcasts).take(number - 1, events.iter().len(), messages);

        let listeners = self.shared.listeners.begin_round(index, entry.header.time_ms);
        let mut databases = None;
        let first_event = self.pending.events.iter().len();
        let first_message = self.pending.messages.len();
        let mut old_ledger = None;
        let mut marks = Vec::new();
        let mut put_rows = 0;
        for change in round {
            match change? {
                Change::Row(keyspace, key, value) => {
                    self.install_row((keyspace, key, value), index, changes)?;
                    put_rows += u64::from(value.is_some());
                    // Every change to a value also writes its head.
                    if keyspace == DATA {
                        for keys in &listeners {
                            keys.note(key, index);
                        }
                    } else if !listeners.is_empty() && key.starts_with(key::FUNCTIONS_PREFIX) {
                        for keys in &listeners {
                            keys.note(LIBRARIES, index);
                        }
                    } else if keyspace == crate::encoding::ELEMENTS {
                        for keys in &listeners {
                            keys.note_row(key, index);
                        }
                    }
                }
                Change::Renewal(expire_ms, key) => {
                    let head = renewed_head(changes, key, expire_ms).map(Some);
                    let head =
                        head.or_else(|error| self.shared.skip_renewal(error).map(|()| None))?;
                    self.install_row((DATA, key, head.as_deref()), index, changes)?;
                    put_rows += 1;
                    for keys in &listeners {
                        keys.note(key, index);
                    }
                }
                Change::Range(start, end) => {
                    changes.delete_range(ELEMENTS, &Range::half_open(start, Some(end)))?;
                }
                Change::Counter(position, value) => {
                    let bytes = databases.get_or_insert_with(|| self.counters.databases.encode());
                    let word = bytes.as_chunks_mut().0.get_mut(position);
                    *word.ok_or_else(|| malformed("round", "a counter is unknown"))? =
                        value.to_le_bytes();
                }
                Change::Slots(bytes) => {
                    let Shared { slots, directory, .. } = &*self.shared;
                    let shard = self.counters.shard.install(bytes, slots, directory)?;
                    old_ledger = Some(self.counters.shard.ledger.clone());
                    self.replace_shard(shard);
                }
                Change::Usage(slot, usage) => self.shared.slots.table().set(slot, usage),
                Change::Users(revision, bytes) => {
                    self.shared.users.replace(UserTable::decode(bytes)?.0);
                    self.counters.revision = self.counters.revision.max(revision);
                }
                Change::UserEdits(revision, edits) => {
                    self.shared.users.apply_edits(edits)?;
                    self.counters.revision = self.counters.revision.max(revision);
                }
                Change::Session(revision, request) => {
                    lock(&self.shared.sessions.0).replay(Index(revision), request);
                    self.counters.revision = self.counters.revision.max(revision);
                }
                Change::SessionClosed(session) => {
                    lock(&self.shared.sessions.0).replay_close(session);
                }
                Change::Growth => {}
                Change::Mark(token) => marks.push(token),
                Change::Writer(token, start, end) => {
                    self.pending.writers.push((token, first_event + start..first_event + end));
                }
                Change::Read(token, key) => {
                    self.shared.broker.tracking().note_read(token, key);
                    self.shared.relays.note_read(token, key);
                }
                Change::Event(event) => self.pending.events.push(event),
                Change::Message(topic, channel, payload) => {
                    // Earlier broadcasts must be taken now, or else be dropped.
                    let Pending { events, messages, .. } = &mut self.pending;
                    let position = events.iter().len();
                    let mut broadcasts = lock(&self.shared.broadcasts);
                    broadcasts.take(number - 1, position, messages);
                    broadcasts.last_logged = number;

                    let channel = channel.to_vec();
                    let payload = payload.to_vec();
                    messages.push(Message { index, position, topic, channel, payload });
                }
                Change::Delivery(ticket, position, reply) => {
                    // Another node may ask for the reply, if it cannot install this entry.
                    if self.shared.is_replicated || self.shared.waiters.contains(ticket) {
                        let delivery = Delivery { position, reply: reply.to_vec(), index };
                        self.pending.deliveries.push((ticket, delivery));
                    }
                }
            }
        }
        if let Some(before) = old_ledger {
            let after = &self.counters.shard.ledger;
            self.pending.note_slots(&before, after, (first_event, first_message));
        }
        for token in marks {
            self.pending.note_mark(token, number, &mut lock(&self.shared.broadcasts));
        }
        self.shared.tally.count_writes(put_rows, entry.command.len());
        if let Some(bytes) = databases {
            self.counters.databases = Databases::decode(&bytes)?;
            self.shared.directory.publish_moves(&self.counters.databases);
        }
        Ok(())
    }

    fn published(&mut self, _: Index) {
        // An executor that sees these rounds must also find the watches that they break.
        let shared = self.shared.clone();
        let mut replica_watches = lock(&shared.replica_watches);
        // A mover that sees its slots sealed must already have the last changed rows.
        self.shared.slots.publish_changed(&mut self.pending.changed_rows);
        // The executor drops its rows of these rounds once it sees the counters, and reads the
        // cache.
        self.finish_cache_writes();
        self.shared.published.publish(&self.counters);
        self.shared.directory.publish(&self.counters.databases);

        let slot_notices = std::mem::take(&mut self.pending.slot_notices);
        let Shared { broker, waiters, directory, restores, .. } = &*self.shared;
        let Pending { events, writers, messages, deliveries, left_slots, .. } = &mut self.pending;
        if broker.tracking().counts().clients > 0 || !self.shared.relays.is_empty() {
            let changes = key_changes(events, writers);
            broker.tracking().report(&changes);
            self.shared.relays.report(&changes);
        }
        writers.clear();

        let mut broadcasts = lock(&self.shared.broadcasts);
        broadcasts.delivered = self.counters.round;
        broadcasts.take(self.counters.round, events.iter().len(), messages);
        self.shared.deliver(events, messages, &slot_notices);
        drop(broadcasts);

        if !left_slots.is_empty() {
            broker.evict_slots(&std::mem::take(left_slots));
        }
        waiters.deliver(deliveries.drain(..), events);

        // A snapshot, a slot move, `SWAPDB` and `FLUSHDB` change keys without reporting events.
        let replacements = (directory.moves(), restores.load(Ordering::Acquire));
        if std::mem::replace(&mut self.replacements, replacements) != replacements {
            waiters.wake_all();
            self.shared.flush_caches();
        }
        replica_watches.installed(self.counters.round, events);
        messages.clear();
    }

    fn state(&self) -> Vec<u8> {
        let mut bytes = self.counters.databases.encode();
        bytes.extend_from_slice(&self.counters.round.to_le_bytes());
        bytes.extend_from_slice(&self.counters.revision.to_le_bytes());
        lock(&self.shared.sessions.0).encode(&mut bytes);
        self.counters.shard.encode(&self.shared.slots, &mut bytes);
        self.shared.users.table().encode(&mut bytes);
        bytes
    }

    fn restore(&mut self, state: &[u8]) -> Result<()> {
        // A snapshot skips messages and keyspace events. A replica that is opening has missed none.
        if self.counters.round > 0 {
            self.shared.end_subscriptions();
        }
        if self.shared.expiry_mark.saved_ms() > 0 {
            self.shared.expiry_mark.make_void();
        }

        let (databases, rest) = state.split_at(state.len().min(databases::STATE_LEN));
        self.counters.databases = Databases::decode(databases)?;
        let ([round, revision, ..], _) = rest.as_chunks::<8>() else {
            return Err(malformed("machine state", "the number of the round is missing"));
        };
        self.counters.round = u64::from_le_bytes(*round);
        self.counters.revision = u64::from_le_bytes(*revision);
        let rest = lock(&self.shared.sessions.0).restore(&rest[16..])?;
        let (shard, rest) = Shard::restore(rest, &self.shared.slots, &self.shared.directory)?;
        self.replace_shard(shard);
        let (users, rest) = UserTable::decode(rest)?;
        if !rest.is_empty() {
            return Err(malformed("machine state", "unexpected bytes after the user table"));
        }
        self.shared.users.replace(users);

        // Cached heads and pending events belong to the state that was replaced.
        self.finish_cache_writes();
        self.shared.cache.clear();
        self.pending.events.truncate(0);
        self.pending.writers.clear();
        self.pending.messages.clear();
        self.pending.slot_notices.clear();
        lock(&self.shared.replica_watches).restored(self.counters.round);
        if let Some(outlet) = self.shared.outlet.get() {
            (outlet.restored)(self.counters.round);
        }
        let mut broadcasts = lock(&self.shared.broadcasts);
        broadcasts.delivered = self.counters.round;
        broadcasts.last_logged = 0;
        drop(broadcasts);

        // The log may have nothing more to apply, so readers need the databases now.
        self.counters.restores = self.shared.restores.fetch_add(1, Ordering::AcqRel) + 1;
        self.shared.directory.publish(&self.counters.databases);
        self.shared.published.publish(&self.counters);

        // This includes the feeds that were opened meanwhile, and have begun with the old slots.
        self.shared.feeds.end();
        Ok(())
    }
}

#[cfg(test)]
impl RedisMachine {
    /// Returns the events of the entries that are not visible yet.
    pub(crate) fn pending_events(&self) -> &Events {
        &self.pending.events
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clients::{Subscriber, Topic};
    use crate::state::cache;

    #[test]
    fn installing_a_snapshot_empties_the_cache() {
        let shared = Arc::new(Shared::default());
        shared.cache.set_len_max(1 << 20);
        let mut machine = RedisMachine::new(shared.clone());
        let data_key = key::data_key(0, 0, b"k");
        let cache::Found::Miss(ticket) = shared.cache.find(&data_key) else { panic!() };
        shared.cache.fill(&data_key, ticket, None);
        assert!(matches!(shared.cache.find(&data_key), cache::Found::Hit(None)));
        let state = machine.state();
        machine.restore(&state).unwrap();
        assert!(matches!(shared.cache.find(&data_key), cache::Found::Miss(_)));
    }

    #[test]
    fn a_snapshot_cuts_off_the_subscribers_unless_the_replica_is_opening() {
        let shared = Arc::new(Shared { is_replicated: true, ..Shared::default() });
        let mut subscriber = Subscriber::new(shared.broker.clone(), 1);
        subscriber.subscribe(Topic::Channel, b"news");
        let mut machine = RedisMachine::new(shared);

        for round in [0, 1] {
            machine.counters.round = round;
            machine.restore(&machine.state()).unwrap();
            assert_eq!(subscriber.is_cut_off(), round > 0);
        }
    }

    #[test]
    fn a_snapshot_tells_the_outlet_which_rounds_it_has_not_seen() {
        let shared = Arc::new(Shared::default());
        let unseen = Arc::new(AtomicU64::new(0));
        let noted = unseen.clone();
        shared.outlet.get_or_init(|| Outlet {
            is_leader: Box::new(|| false),
            publish: Box::new(|_, _, _, _| {}),
            skip: Box::new(|_, _| {}),
            restored: Box::new(move |round| noted.store(round, Ordering::Relaxed)),
        });

        let mut machine = RedisMachine::new(shared.clone());
        machine.counters.round = 5;
        machine.restore(&machine.state()).unwrap();
        assert_eq!((unseen.load(Ordering::Relaxed), shared.delivered_round()), (5, 5));
    }
}
