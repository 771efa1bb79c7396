//! Delivers published messages, keyspace notifications and `MONITOR` lines to this node's clients.
//!
//! The state machine calls the broker when entries become visible, so it must never wait for a
//! client. Each subscriber has a bounded queue of encoded messages, which it shares with the other
//! recipients. A subscriber whose queue overflows receives nothing more and must be disconnected,
//! so that it cannot miss a message without noticing.
//!
//! A subscriber gets what the groups deliver either from this node's replicas, or from
//! [feeds](super::Notice), which can also come from other nodes. It never gets both for one group.
//! Once prefixes are spread, the replica of their home hands its subscribers over to the feed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use strandline_engine::Index;
use strandline_replication::cluster::SlotSet;

use super::events::{Event, EventClass, Events};
use super::message_feed::in_order;
use super::patterns::{self, Patterns};
use super::{Notice, NotifyFlags, lock, wake};
use crate::encoding::slot::slot_of;
use crate::error::{CommandError, refuse, refuse_if};
use crate::resp::{Protocol, Reply, encode_strings};

/// The maximum length of a channel name or pattern in bytes. Patterns are matched while entries are
/// applied, so this bounds the delay that one of them can cause.
pub const CHANNEL_LEN_MAX: usize = 4 << 10;
/// The default for the number of bytes queued for one subscriber, which is that of Redis. It is also
/// the most that is queued for a replica.
const QUEUE_LEN_MAX: usize = 32 << 20;
/// The maximum number of bytes that the subscriptions of one client take.
const SUBSCRIPTIONS_LEN_MAX: usize = 64 << 20;
/// The memory that a queued message or a subscription takes in addition to its bytes.
const OVERHEAD: usize = 64;

/// The further memory of a subscription, whose entry in the registry has a tree node of its own.
const ENTRY_OVERHEAD: usize = 192;
/// A queue may hold this many bytes even while all queues together are at their limit.
const SPARED_LEN: usize = 1 << 20;
/// The number of messages for which an empty queue keeps room.
const FRAMES_KEPT: usize = 256;

/// A request pays for matching the events of a key that is longer than this.
const UNPAID_KEY_LEN_MAX: usize = 128;

/// Returns about how many bytes subscriptions to these names take. Each is kept twice.
pub fn subscribed_len<'a>(names: impl Iterator<Item = &'a [u8]>) -> usize {
    names.map(|name| 2 * (name.len() + OVERHEAD) + ENTRY_OVERHEAD).sum()
}

/// Checks the length of a channel name or pattern.
///
/// # Errors
///
/// If it exceeds [`CHANNEL_LEN_MAX`].
pub fn check_channel(name: &[u8]) -> Result<(), CommandError> {
    if name.len() <= CHANNEL_LEN_MAX {
        return Ok(());
    }
    refuse(format!("ERR a channel name is over the limit of {CHANNEL_LEN_MAX} bytes"))
}

/// Returns the bytes of a name and its count in the [`Counts`] that the other nodes keep.
pub fn listed_len(name: &[u8]) -> usize {
    name.len() + 8
}

/// Returns whether a subscription could match the channel of a keyspace event.
pub fn may_get_events(topic: Topic, name: &[u8]) -> bool {
    let is_special = |byte: &u8| topic == Topic::Pattern && b"*?[\\".contains(byte);
    let literal = &name[..name.iter().position(is_special).unwrap_or(name.len())];
    let fits = |start: &[u8]| {
        literal.starts_with(start) || literal.len() < name.len() && start.starts_with(literal)
    };
    topic != Topic::Shard && (fits(b"__keyspace@") || fits(b"__keyevent@"))
}

/// Returns whether the request that has caused an event must pay for its delivery.
fn is_paid(event: &Event<'_>) -> bool {
    event.key.len() > UNPAID_KEY_LEN_MAX && event.class != EventClass::Expired
}

/// Returns the channel of an event. `kind` is `space` or `event`.
fn event_channel(kind: &str, database: usize, suffix: &[u8]) -> Vec<u8> {
    [format!("__key{kind}@{database}__:").as_bytes(), suffix].concat()
}

/// The kind of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topic {
    /// A channel of `SUBSCRIBE` and `PUBLISH`.
    Channel,
    /// A pattern of `PSUBSCRIBE`, which matches the channels of `PUBLISH`.
    Pattern,
    /// A channel of `SSUBSCRIBE` and `SPUBLISH`.
    Shard,
}

impl Topic {
    /// All kinds.
    pub const ALL: [Self; 3] = [Self::Channel, Self::Pattern, Self::Shard];
}

/// A published message whose entry is not visible yet.
#[derive(Debug)]
pub struct Message {
    /// The entry that published it, or 0 if it is not logged.
    pub(crate) index: Index,
    /// The number of keyspace events that happened before it.
    pub(crate) position: usize,
    pub(crate) topic: Topic,
    pub(crate) channel: Vec<u8>,
    pub(crate) payload: Vec<u8>,
}

/// An encoded message, which the queues of its recipients share.
#[derive(Debug)]
pub struct Frame {
    bytes: Vec<u8>,
    /// The bytes in all frames of the broker.
    total: Arc<AtomicUsize>,
}

impl std::ops::Deref for Frame {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Frame {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}

/// The messages that wait for one connection.
#[derive(Debug, Default)]
struct Queue {
    /// Each message in RESP2.
    frames: VecDeque<Arc<Frame>>,
    len: usize,
    has_overflowed: bool,
    /// Whether this node has missed messages of the database, has stopped receiving them, or has
    /// given up a pattern of the client.
    is_cut_off: bool,
    /// The shard channels whose slots have left, and whose subscriptions must be cancelled.
    moved: BTreeSet<Vec<u8>>,
    waker: Option<Waker>,
}

/// The way in which the messages of the groups reach a subscriber.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Supply {
    /// They come from this node's replicas, until those hand their subscribers over.
    Replicas,
    /// They come from feeds.
    Feeds,
    /// It gets none, only those of its node. It therefore outlasts any failure of a group.
    Node,
}

/// How far the subscribers of a home's replica have been handed over to the home's feed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Handover {
    /// The replica serves them.
    #[default]
    None,
    /// The replica has served them up to the mark with this token, which the feed has not reached.
    At(u64),
    /// The feed serves them.
    Done,
}

/// The queues of some clients by client id.
type Recipients = BTreeMap<u64, (Arc<Mutex<Queue>>, Supply)>;

/// The subscribers that a message or a loss concerns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Audience {
    All,
    /// Those that this node's replicas serve.
    OfReplicas,
    /// Those that feeds serve.
    OfFeeds,
    /// Both of these.
    OfGroups,
}

impl Audience {
    fn queues(self, recipients: &Recipients) -> impl Iterator<Item = &Arc<Mutex<Queue>>> {
        let includes = move |supply| match self {
            Self::All => true,
            Self::OfReplicas => supply == Supply::Replicas,
            Self::OfFeeds => supply == Supply::Feeds,
            Self::OfGroups => supply != Supply::Node,
        };
        recipients.values().filter(move |one| includes(one.1)).map(|(queue, _)| queue)
    }
}

/// For each [`Topic`], the number of subscribers of each name.
pub type Counts = [BTreeMap<Vec<u8>, usize>; 3];

/// Ends the messages of these clients, whose connections then close.
fn cut_off(audience: Audience, recipients: &Recipients) {
    for queue in audience.queues(recipients) {
        let mut queue = lock(queue);
        queue.is_cut_off = true;
        wake(&mut queue.waker);
    }
}

/// Encodes a message for the subscribers of its channel, or of `pattern`.
fn encode_message(topic: Topic, pattern: Option<&[u8]>, channel: &[u8], payload: &[u8]) -> Vec<u8> {
    let parts: &[&[u8]] = match (pattern, topic) {
        (Some(pattern), _) => &[b"pmessage", pattern, channel, payload],
        (None, Topic::Shard) => &[b"smessage", channel, payload],
        (None, _) => &[b"message", channel, payload],
    };
    encode_strings(parts)
}

/// Returns the channel of a frame from [`encode_message`], or `None` for a line of `MONITOR`.
fn channel_of(frame: &[u8]) -> Option<&[u8]> {
    let (index, mut rest) = match frame.split_at_checked(4)? {
        (b"*3\r\n", rest) => (1, rest),
        (b"*4\r\n", rest) => (2, rest),
        _ => return None,
    };
    let mut strings = std::iter::from_fn(|| {
        let end = rest.iter().position(|byte| *byte == b'\r')?;
        let len = str::from_utf8(rest.get(1..end)?).ok()?.parse().ok()?;
        let (string, after) = rest.get(end + 2..)?.split_at_checked(len)?;
        rest = after.get(2..)?;
        Some(string)
    });
    strings.nth(index)
}

#[derive(Debug, Default)]
struct Registry {
    /// For each [`Topic`], the subscribers of each name. No name has an empty list.
    topics: [BTreeMap<Vec<u8>, Recipients>; 3],
    /// The sum of the [`listed_len`] of those names.
    names_len: usize,
    /// The sum of the [costs](patterns::cost_of) of the patterns.
    patterns_cost: usize,
    flags: NotifyFlags,
    handover: Handover,
    queue_len_max: Option<usize>,
    replica_queue_len_max: Option<usize>,
    /// The bytes in all frames, and their limit.
    frames_len: Arc<AtomicUsize>,
    frames_len_max: Option<usize>,
}

/// Is called after each change of the subscriptions.
struct Observer(Box<Observe>);

/// Takes a name, and the number of its subscribers.
type Observe = dyn Fn(Topic, &[u8], usize) + Send + Sync;

impl std::fmt::Debug for Observer {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Observer").finish_non_exhaustive()
    }
}

impl Registry {
    /// Starts to deliver messages. Patterns play no part if they are all of the kind `Shard`.
    fn begin(&self, topic: Topic, audience: Audience) -> Sending<'_> {
        let all = self.topics[Topic::Pattern as usize].iter();
        let patterns = all
            .take_while(|_| topic == Topic::Channel)
            .filter(|(_, recipients)| audience.queues(recipients).next().is_some());
        Sending { registry: self, audience, patterns: Patterns::new(patterns), is_charged: true }
    }

    /// Queues a message. An empty queue accepts one of any size, unless all queues together are at
    /// their limit.
    ///
    /// It is encoded only for a queue that is still open, so the limits bound the copies too.
    fn send<'a>(
        &self,
        queues: impl Iterator<Item = &'a Arc<Mutex<Queue>>>,
        encode: impl Fn() -> Vec<u8>,
        queue_len_max: Option<usize>,
    ) {
        let len_max = queue_len_max.unwrap_or(QUEUE_LEN_MAX);
        let others_len = self.frames_len.load(Ordering::Relaxed);
        let is_full = self.frames_len_max.is_some_and(|len_max| others_len > len_max);
        let frame = std::cell::LazyCell::new(|| {
            let bytes = encode();
            self.frames_len.fetch_add(bytes.len(), Ordering::Relaxed);
            Arc::new(Frame { bytes, total: self.frames_len.clone() })
        });

        for queue in queues {
            let mut queue = lock(queue);
            if queue.is_cut_off || queue.has_overflowed {
                continue;
            }

            let len = queue.len + frame.len();
            queue.has_overflowed = queue.len > 0 && len > len_max || is_full && len > SPARED_LEN;
            if queue.has_overflowed {
                queue.frames = VecDeque::new();
            } else {
                queue.len = len + OVERHEAD;
                queue.frames.push_back(Arc::clone(&frame));
            }
            wake(&mut queue.waker);
        }
    }
}

/// One delivery of any number of messages.
struct Sending<'a> {
    registry: &'a Registry,
    audience: Audience,
    patterns: Patterns<'a, Recipients>,
    /// Whether the requests behind the messages have been charged for this node's patterns.
    is_charged: bool,
}

impl Sending<'_> {
    /// Calls `visit` for the subscribers of a channel, and for those of each matching pattern.
    fn visit(
        &mut self,
        topic: Topic,
        (channel, is_paid): (&[u8], bool),
        mut visit: impl FnMut(Option<&[u8]>, &Recipients),
    ) {
        if let Some(recipients) = self.registry.topics[topic as usize].get(channel) {
            visit(None, recipients);
        }
        if topic == Topic::Channel {
            self.patterns.visit(
                (channel, is_paid && self.is_charged),
                |name, recipients| visit(Some(name), recipients),
                |recipients| cut_off(self.audience, recipients),
            );
        }
    }

    fn publish(&mut self, topic: Topic, (channel, is_paid): (&[u8], bool), payload: &[u8]) {
        let Self { registry, audience, .. } = *self;
        self.visit(topic, (channel, is_paid), |pattern, recipients| {
            let encode = || encode_message(topic, pattern, channel, payload);
            registry.send(audience.queues(recipients), encode, registry.queue_len_max);
        });
    }

    fn deliver(&mut self, notice: &Notice<'_>) {
        let flags = self.registry.flags;
        match notice {
            Notice::Message(topic, channel, payload) => {
                self.publish(*topic, (channel, true), payload);
            }
            Notice::Event(event) if flags.includes(event.class) => {
                let name = event.name.as_bytes();
                if flags.has('K') {
                    let channel = event_channel("space", event.database, event.key);
                    self.publish(Topic::Channel, (&channel, is_paid(event)), name);
                }
                if flags.has('E') {
                    let channel = event_channel("event", event.database, name);
                    self.publish(Topic::Channel, (&channel, false), event.key);
                }
            }
            _ => {}
        }
    }
}

/// The subscriptions of all clients of one node.
#[derive(Debug, Default)]
pub struct Broker {
    registry: Mutex<Registry>,
    monitors: Mutex<Recipients>,
    /// The length of `monitors`, which every command checks.
    monitor_count: AtomicUsize,
    tracking: super::Tracking,
    /// The streams to `REPLICAOF` replicas.
    replicas: Mutex<Recipients>,
    observer: std::sync::OnceLock<Observer>,
    /// The subscriptions that the other nodes have reported, by node.
    remote: Mutex<BTreeMap<u64, Counts>>,
}

impl Broker {
    /// Returns the keys that the clients may have cached.
    pub fn tracking(&self) -> &super::Tracking {
        &self.tracking
    }

    /// Selects the keyspace events that are published.
    pub fn set_flags(&self, flags: NotifyFlags) {
        lock(&self.registry).flags = flags;
    }

    /// Returns the keyspace events that are published.
    pub fn flags(&self) -> NotifyFlags {
        lock(&self.registry).flags
    }

    /// Sends a message to this node's subscribers only. It must have passed
    /// [`count_receivers`](Self::count_receivers).
    pub fn publish(&self, topic: Topic, channel: &[u8], payload: &[u8]) {
        lock(&self.registry).begin(topic, Audience::All).publish(topic, (channel, true), payload);
    }

    /// Sends a message to those of this node's subscribers whose client ids are in `clients`.
    pub fn publish_to(&self, clients: &BTreeSet<u64>, channel: &[u8], payload: &[u8]) {
        let registry = lock(&self.registry);
        let mut sending = registry.begin(Topic::Channel, Audience::All);
        sending.visit(Topic::Channel, (channel, false), |pattern, recipients| {
            let chosen = recipients.iter().filter(|(id, _)| clients.contains(id));
            let encode = || encode_message(Topic::Channel, pattern, channel, payload);
            registry.send(chosen.map(|(_, (queue, _))| queue), encode, registry.queue_len_max);
        });
    }

    /// Returns the number of subscriptions that a message to `channel` reaches on this node, or on
    /// all nodes. The comparisons with patterns are reported to `charge`.
    ///
    /// # Errors
    ///
    /// If the name is too expensive for the patterns of any node, or `charge` fails.
    pub fn count_receivers(
        &self,
        topic: Topic,
        channel: &[u8],
        covers_all_nodes: bool,
        mut charge: impl FnMut(usize) -> Result<(), CommandError>,
    ) -> Result<usize, CommandError> {
        let mut own = self.subscribers(topic, channel);
        let mut others = self.remote_subscribers(topic, channel);
        if topic == Topic::Channel {
            let registry = lock(&self.registry);
            let all = registry.topics[Topic::Pattern as usize].iter();
            let counted = all.map(|(name, recipients)| (name, recipients.len()));
            own += patterns::count_matches(counted, channel, &mut charge)?;
        }

        // The other nodes must deliver the message even if they are not counted.
        if topic == Topic::Channel && (covers_all_nodes || channel.len() > patterns::ORDINARY_LEN) {
            for counts in lock(&self.remote).values() {
                let counted = counts[Topic::Pattern as usize].iter().map(|(name, n)| (name, *n));
                others += patterns::count_matches(counted, channel, &mut charge)?;
            }
        }
        Ok(if covers_all_nodes { own + others } else { own })
    }

    /// Like [`count_receivers`](Self::count_receivers), for the events of long keys. Their channels
    /// are as much the client's choice as that of a message.
    pub(crate) fn charge_for_events<'a>(
        &self,
        events: impl Iterator<Item = Event<'a>>,
        mut charge: impl FnMut(usize) -> Result<(), CommandError>,
    ) -> Result<(), CommandError> {
        for event in events.filter(is_paid) {
            // Nobody can be refused when the key expires later.
            let flags = self.flags();
            let is_reported = flags.includes(event.class) || flags.includes(EventClass::Expired);
            if is_reported && flags.has('K') {
                let channel = event_channel("space", event.database, event.key);
                self.count_receivers(Topic::Channel, &channel, true, &mut charge)?;
            }
        }
        Ok(())
    }

    /// Checks that these patterns can be added to those of this node.
    ///
    /// # Errors
    ///
    /// If an ordinary channel name could then be too expensive to match.
    pub fn check_patterns<'a>(
        &self,
        names: impl Iterator<Item = &'a [u8]>,
    ) -> Result<(), CommandError> {
        let new = names.filter(|name| self.subscribers(Topic::Pattern, name) == 0);
        let cost: usize = new.map(patterns::cost_of).sum();
        refuse_if(
            cost > 0 && lock(&self.registry).patterns_cost + cost > patterns::MESSAGE_COMPARISONS,
            "ERR the patterns of this node's subscribers would need too much work for each \
             message; use fewer patterns that continue after a star",
        )
    }

    /// Returns the number of clients that have subscribed to exactly this name.
    pub fn subscribers(&self, topic: Topic, name: &[u8]) -> usize {
        lock(&self.registry).topics[topic as usize].get(name).map_or(0, Recipients::len)
    }

    /// Returns the number of names that have a subscriber.
    pub fn name_count(&self, topic: Topic) -> usize {
        lock(&self.registry).topics[topic as usize].len()
    }

    /// Returns the sum of the [`listed_len`] of the names that have a subscriber.
    pub fn names_len(&self) -> usize {
        lock(&self.registry).names_len
    }

    /// Returns the names that have a subscriber.
    pub fn names(&self, topic: Topic) -> Vec<Vec<u8>> {
        lock(&self.registry).topics[topic as usize].keys().cloned().collect()
    }

    /// Sets the most bytes of messages that are queued for one subscriber, for one replica, and for
    /// all of them together. A message with several recipients counts once towards the last.
    pub fn limit_queues(&self, subscriber_len_max: usize, replica_len_max: usize, len_max: usize) {
        let mut registry = lock(&self.registry);
        registry.frames_len_max = Some(len_max);
        registry.queue_len_max = Some(subscriber_len_max);
        registry.replica_queue_len_max = Some(replica_len_max.min(QUEUE_LEN_MAX));
    }

    /// Calls `observer` with the new number of subscribers of a name, in the order of the changes.
    /// It must not use the broker. Only the first observer is kept.
    pub fn on_change(&self, observer: impl Fn(Topic, &[u8], usize) + Send + Sync + 'static) {
        self.observer.get_or_init(|| Observer(Box::new(observer)));
    }

    fn report_change(&self, topic: Topic, name: &[u8], count: usize) {
        if let Some(Observer(observe)) = self.observer.get() {
            observe(topic, name, count);
        }
    }

    /// Returns the subscriptions of this node's clients.
    pub fn counts(&self) -> Counts {
        let registry = lock(&self.registry);
        registry.topics.each_ref().map(|names| {
            names.iter().map(|(name, recipients)| (name.clone(), recipients.len())).collect()
        })
    }

    /// Records the number of subscribers of a name on another node. Returns whether that node has
    /// any subscription left.
    pub fn set_remote(&self, node: u64, topic: Topic, name: Vec<u8>, count: usize) -> bool {
        let mut remote = lock(&self.remote);
        let counts = remote.entry(node).or_default();
        if count == 0 {
            counts[topic as usize].remove(&name);
        } else {
            counts[topic as usize].insert(name, count);
        }
        !counts.iter().all(BTreeMap::is_empty)
    }

    /// Returns the other nodes that have a subscription.
    pub fn subscribed_nodes(&self) -> Vec<u64> {
        let remote = lock(&self.remote);
        let subscribed = remote.iter().filter(|(_, counts)| !counts.iter().all(BTreeMap::is_empty));
        subscribed.map(|(node, _)| *node).collect()
    }

    /// Forgets the subscriptions of another node.
    pub fn forget_remote(&self, node: u64) {
        lock(&self.remote).remove(&node);
    }

    /// Like [`subscribers`](Self::subscribers), for the other nodes.
    pub fn remote_subscribers(&self, topic: Topic, name: &[u8]) -> usize {
        lock(&self.remote).values().filter_map(|counts| counts[topic as usize].get(name)).sum()
    }

    /// Returns the length of [`remote_names`](Self::remote_names).
    pub(crate) fn remote_name_count(&self, topic: Topic) -> usize {
        lock(&self.remote).values().map(|counts| counts[topic as usize].len()).sum()
    }

    /// Like [`names`](Self::names), for the other nodes. A name can occur once for each.
    pub fn remote_names(&self, topic: Topic) -> Vec<Vec<u8>> {
        let remote = lock(&self.remote);
        remote.values().flat_map(|counts| counts[topic as usize].keys().cloned()).collect()
    }

    /// Returns whether any client has run `MONITOR`.
    pub fn has_monitors(&self) -> bool {
        self.monitor_count.load(Ordering::Relaxed) > 0
    }

    /// Sends a line of text to the clients that have run `MONITOR`.
    pub fn send_to_monitors(&self, line: &str) {
        let encode = || format!("+{line}\r\n").into_bytes();
        let registry = lock(&self.registry);
        registry.send(Audience::All.queues(&lock(&self.monitors)), encode, registry.queue_len_max);
    }

    /// Queues the encoded lines of another node for the monitor with this client id.
    pub fn send_to_monitor(&self, id: u64, lines: &[u8]) {
        let registry = lock(&self.registry);
        let monitor = self.monitor(id);
        registry.send(Audience::All.queues(&monitor), || lines.to_vec(), registry.queue_len_max);
    }

    /// Marks a monitor as [cut off](Subscriber::is_cut_off), because it has missed lines.
    pub fn cut_off_monitor(&self, id: u64) {
        cut_off(Audience::All, &self.monitor(id));
    }

    fn monitor(&self, id: u64) -> Recipients {
        lock(&self.monitors).get(&id).map(|queue| (id, queue.clone())).into_iter().collect()
    }

    /// Queues a broadcast for the streams to `REPLICAOF` replicas.
    pub(crate) fn send_to_replicas(&self, broadcast: &[u8]) {
        let registry = lock(&self.registry);
        let replicas = lock(&self.replicas);
        let queues = Audience::All.queues(&replicas);
        registry.send(queues, || broadcast.to_vec(), registry.replica_queue_len_max);
    }

    /// Cancels the subscriptions to the shard channels of `slots`, which have moved. As in Redis,
    /// each client receives `sunsubscribe` and can then subscribe at the new owner. A subscriber
    /// that uses feeds follows its slot instead.
    pub fn evict_slots(&self, slots: &SlotSet) {
        let registry = lock(&self.registry);
        let channels = registry.topics[Topic::Shard as usize].iter();
        for (name, recipients) in channels.filter(|(name, _)| slots.contains(slot_of(name))) {
            for queue in Audience::OfReplicas.queues(recipients) {
                let mut queue = lock(queue);
                queue.moved.insert(name.clone());
                wake(&mut queue.waker);
            }
        }
    }

    /// Marks all subscribers as [cut off](Subscriber::is_cut_off), because this node has missed
    /// messages of the database or no longer receives them. They get no later message.
    pub fn cut_off(&self) {
        self.cut_off_where(Audience::All, |_, _| true);
    }

    /// Like [`cut_off`](Self::cut_off), for the subscribers that this node's replica serves.
    pub(crate) fn cut_off_from_replica(&self) {
        if !self.is_handed_over() {
            self.cut_off_where(Audience::OfReplicas, |_, _| true);
        }
    }

    /// Like [`cut_off`](Self::cut_off), for the subscribers of all groups.
    pub fn cut_off_from_groups(&self) {
        self.cut_off_where(Audience::OfGroups, |_, _| true);
    }

    /// Lets the feed of the home serve the subscribers of its replica, from the mark with this
    /// token on. The replica must not be delivering.
    pub(crate) fn hand_over(&self, token: u64) {
        lock(&self.registry).handover = Handover::At(token);
    }

    /// Returns whether the replica of the home has stopped serving its subscribers.
    pub fn is_handed_over(&self) -> bool {
        lock(&self.registry).handover != Handover::None
    }

    /// Cuts off the subscribers that wait for a mark in a feed of the home which has ended.
    pub fn abandon_mark(&self) {
        let mut registry = lock(&self.registry);
        if let Handover::At(_) = registry.handover {
            registry.handover = Handover::Done;
            drop(registry);
            self.cut_off_where(Audience::OfReplicas, |_, _| true);
        }
    }

    /// Lets a replica of the home serve later subscribers again, because the feeds have ended.
    pub fn end_handover(&self) {
        if std::mem::take(&mut lock(&self.registry).handover) != Handover::None {
            self.cut_off_where(Audience::OfReplicas, |_, _| true);
        }
    }

    /// Returns whether any client gets the messages of groups.
    pub fn has_subscribers(&self) -> bool {
        let registry = lock(&self.registry);
        let mut all = registry.topics.iter().flat_map(BTreeMap::values);
        all.any(|recipients| Audience::OfGroups.queues(recipients).next().is_some())
    }

    /// Like [`cut_off`](Self::cut_off), for the subscribers that depend on the feed of a group. It
    /// has these `slots` of a sharded database, or else all of an unsharded one.
    pub fn cut_off_from_feed(&self, slots: Option<&SlotSet>) {
        let has_events = self.flags() != NotifyFlags::default();
        let audience = if self.is_handed_over() { Audience::OfGroups } else { Audience::OfFeeds };
        self.cut_off_where(audience, |topic, name| match slots {
            None => true,
            Some(slots) if topic == Topic::Shard => slots.contains(slot_of(name)),
            Some(slots) => has_events && !slots.is_empty() && may_get_events(topic, name),
        });
    }

    fn cut_off_where(&self, audience: Audience, is_affected: impl Fn(Topic, &[u8]) -> bool) {
        let registry = lock(&self.registry);
        for (topic, names) in Topic::ALL.into_iter().zip(&registry.topics) {
            let affected = names.iter().filter(|(name, _)| is_affected(topic, name));
            for (_, recipients) in affected {
                cut_off(audience, recipients);
            }
        }
    }

    /// Sends the notifications and messages of entries that have become visible, in log order.
    /// `is_charged` says that their executor has known this node's patterns.
    pub(crate) fn deliver(
        &self,
        events: &Events,
        messages: &[Message],
        is_charged: impl FnOnce() -> bool,
    ) {
        let registry = lock(&self.registry);
        let has_nothing = messages.is_empty() && registry.flags == NotifyFlags::default();
        let is_handed_over = registry.handover != Handover::None;
        if has_nothing || is_handed_over || registry.topics.iter().all(BTreeMap::is_empty) {
            return;
        }

        let mut sending = registry.begin(Topic::Channel, Audience::OfReplicas);
        sending.is_charged = is_charged();
        for notice in in_order(events.iter(), 0, messages) {
            sending.deliver(&notice);
        }
    }

    /// Sends the notifications and messages that have arrived in a feed.
    ///
    /// `is_spread` says that its group has spread prefixes. No replica delivers for such a group, so
    /// its feed serves all subscribers.
    pub fn deliver_from_feed(&self, notices: &[Notice<'_>], is_spread: bool) {
        let mut registry = lock(&self.registry);
        for part in notices.split_inclusive(|notice| matches!(notice, Notice::Mark(_))) {
            let is_for_all = is_spread || registry.handover == Handover::Done;
            let audience = if is_for_all { Audience::OfGroups } else { Audience::OfFeeds };
            let mut sending = registry.begin(Topic::Channel, audience);
            for notice in part {
                sending.deliver(notice);
            }
            drop(sending);

            if matches!(part, [.., Notice::Mark(token)] if registry.handover == Handover::At(*token))
            {
                registry.handover = Handover::Done;
            }
        }
    }
}

/// The way in which a replica of a sharded database publishes. Its subscribers can be on any node,
/// and may listen to several nodes, so only the group's leader reports messages and keyspace events.
/// Feeds have the events of every replica.
pub struct Outlet {
    /// Returns whether this replica leads its group.
    pub is_leader: Box<dyn Fn() -> bool + Send + Sync>,
    /// Sends a message to all nodes.
    pub publish: Box<Publish>,
    /// Notes the index and the number of a logged message that this replica leaves to the leader.
    pub skip: Box<dyn Fn(Index, u64) + Send + Sync>,
    /// Notes that a snapshot has taken this replica to a round, past messages that it does not know.
    pub restored: Box<dyn Fn(u64) + Send + Sync>,
}

/// Takes an entry's index, the number of the message in that entry, its channel and its payload. The
/// index is 0 for a message that is not logged.
type Publish = dyn Fn(Index, u64, &[u8], &[u8]) + Send + Sync;

impl Outlet {
    /// Like [`Broker::deliver`]. The subscribers of a shard channel are served by every replica.
    pub(crate) fn deliver(&self, broker: &Broker, events: &Events, messages: &[Message]) {
        let has_events = lock(&broker.registry).flags != NotifyFlags::default();
        let is_leader = (has_events || !messages.is_empty()) && (self.is_leader)();
        if is_leader {
            broker.deliver(events, &[], || true);
        }
        for of_entry in messages.chunk_by(|one, next| one.index == next.index) {
            for (number, Message { index, topic, channel, payload, .. }) in (0..).zip(of_entry) {
                if *topic == Topic::Shard {
                    let registry = lock(&broker.registry);
                    let mut sending = registry.begin(*topic, Audience::OfReplicas);
                    sending.publish(*topic, (channel, true), payload);
                } else if is_leader {
                    (self.publish)(*index, number, channel, payload);
                } else if *index != Index(0) {
                    (self.skip)(*index, number);
                }
            }
        }
    }
}

impl std::fmt::Debug for Outlet {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Outlet").finish_non_exhaustive()
    }
}

/// The broadcasts that wait for the stream to one `REPLICAOF` replica.
#[derive(Debug)]
pub struct ReplicaFeed(Subscriber);

impl ReplicaFeed {
    /// Starts to queue broadcasts. `id` must be unique within the broker.
    pub fn new(broker: Arc<Broker>, id: u64) -> Self {
        let subscriber = Subscriber::new(broker, id);
        lock(&subscriber.broker.replicas).insert(id, (subscriber.queue.clone(), Supply::Node));
        Self(subscriber)
    }

    /// Is ready when a broadcast is queued or the queue has overflowed.
    pub fn poll_ready(&self, context: &Context<'_>) -> Poll<()> {
        self.0.poll_ready(context)
    }

    /// Removes the queued broadcasts. Returns `None` if some were dropped because the replica is too
    /// slow.
    pub fn take(&self) -> Option<VecDeque<Arc<Frame>>> {
        let mut queue = lock(&self.0.queue);
        queue.len = 0;
        (!queue.has_overflowed).then(|| std::mem::take(&mut queue.frames))
    }
}

impl Drop for ReplicaFeed {
    fn drop(&mut self) {
        lock(&self.0.broker.replicas).remove(&self.0.id);
    }
}

/// The subscriptions and the queue of one client. Dropping it cancels the subscriptions.
#[derive(Debug)]
pub struct Subscriber {
    broker: Arc<Broker>,
    id: u64,
    queue: Arc<Mutex<Queue>>,
    names: [BTreeSet<Vec<u8>>; 3],
    /// The memory that `names` takes.
    names_len: usize,
    supply: Supply,
}

impl Subscriber {
    /// Creates a subscriber without subscriptions. `id` must be unique within the broker.
    pub fn new(broker: Arc<Broker>, id: u64) -> Self {
        let names = Default::default();
        Self { broker, id, queue: Arc::default(), names, names_len: 0, supply: Supply::Replicas }
    }

    /// Returns what serves the subscriptions.
    pub fn supply(&self) -> Supply {
        self.supply
    }

    /// Chooses what serves the subscriptions.
    ///
    /// # Panics
    ///
    /// If that changes it for an existing subscription.
    pub fn set_supply(&mut self, supply: Supply) {
        assert!(!self.is_subscribed() || supply == self.supply, "a client has one supply");
        self.supply = supply;
    }

    /// Returns the names that the client has subscribed to.
    pub fn names(&self, topic: Topic) -> &BTreeSet<Vec<u8>> {
        &self.names[topic as usize]
    }

    /// Returns whether the client has any subscription.
    pub fn is_subscribed(&self) -> bool {
        self.names_len > 0
    }

    /// Returns the [`subscribed_len`] of the subscriptions.
    pub fn held_len(&self) -> usize {
        2 * self.names_len + ENTRY_OVERHEAD * self.names.iter().map(BTreeSet::len).sum::<usize>()
    }

    /// Returns the count in the confirmation of a change to a subscription of this kind.
    pub fn count(&self, topic: Topic) -> usize {
        match topic {
            Topic::Shard => self.names(Topic::Shard).len(),
            _ => self.names(Topic::Channel).len() + self.names(Topic::Pattern).len(),
        }
    }

    /// Checks that the client can subscribe to all of `names`.
    ///
    /// # Errors
    ///
    /// If a name is too long, or the client has too many subscriptions.
    pub fn check_room<'a>(
        &self,
        names: impl Iterator<Item = &'a [u8]>,
    ) -> Result<(), CommandError> {
        let mut len = self.names_len;
        for name in names {
            check_channel(name)?;
            len += name.len() + OVERHEAD;
        }
        refuse_if(len > SUBSCRIPTIONS_LEN_MAX, "ERR this connection has too many subscriptions")
    }

    /// Adds a subscription, unless it exists.
    pub fn subscribe(&mut self, topic: Topic, name: &[u8]) {
        if self.names[topic as usize].insert(name.to_vec()) {
            self.names_len += name.len() + OVERHEAD;
            let Registry { topics, names_len, patterns_cost, .. } =
                &mut *lock(&self.broker.registry);
            let recipients = topics[topic as usize].entry(name.to_vec()).or_default();
            if recipients.is_empty() {
                *names_len += listed_len(name);
                *patterns_cost += if topic == Topic::Pattern { patterns::cost_of(name) } else { 0 };
            }
            recipients.insert(self.id, (self.queue.clone(), self.supply));
            self.broker.report_change(topic, name, recipients.len());
        }
    }

    /// Cancels a subscription, if it exists.
    pub fn unsubscribe(&mut self, topic: Topic, name: &[u8]) {
        if !self.names[topic as usize].remove(name) {
            return;
        }
        self.names_len -= name.len() + OVERHEAD;
        let Registry { topics, names_len, patterns_cost, .. } = &mut *lock(&self.broker.registry);
        let names = &mut topics[topic as usize];
        if let Some(recipients) = names.get_mut(name) {
            recipients.remove(&self.id);
            self.broker.report_change(topic, name, recipients.len());
            if recipients.is_empty() {
                names.remove(name);
                *names_len -= listed_len(name);
                *patterns_cost -= if topic == Topic::Pattern { patterns::cost_of(name) } else { 0 };
            }
        }
    }

    /// Starts or stops receiving the lines of `MONITOR`.
    pub fn set_monitor(&self, is_on: bool) {
        let mut monitors = lock(&self.broker.monitors);
        if is_on {
            monitors.insert(self.id, (self.queue.clone(), Supply::Node))
        } else {
            monitors.remove(&self.id)
        };
        self.broker.monitor_count.store(monitors.len(), Ordering::Relaxed);
    }

    /// Returns the number of bytes that wait in the queue.
    pub fn queued_len(&self) -> usize {
        lock(&self.queue).len
    }

    /// Returns whether messages were dropped because the client was too slow.
    pub fn has_overflowed(&self) -> bool {
        lock(&self.queue).has_overflowed
    }

    /// Returns whether the client has taken the last message that it will ever get. It must then be
    /// disconnected, or it would wait for ever.
    pub fn is_cut_off(&self) -> bool {
        let queue = lock(&self.queue);
        queue.is_cut_off && queue.frames.is_empty()
    }

    /// Is ready when a message is queued, the queue has overflowed or the client is cut off.
    pub fn poll_ready(&self, context: &Context<'_>) -> Poll<()> {
        let mut queue = lock(&self.queue);
        if queue.len > 0 || queue.has_overflowed || !queue.moved.is_empty() || queue.is_cut_off {
            return Poll::Ready(());
        }
        queue.waker = Some(context.waker().clone());
        Poll::Pending
    }

    /// Moves queued messages to `reply`, until there are none or `len_max` bytes have been moved.
    pub fn take(&mut self, reply: &mut Reply<'_>, len_max: usize) {
        self.take_filtered(reply, len_max, None::<fn(&[u8]) -> bool>);
    }

    /// Like [`take`](Self::take), but drops the messages whose channel `filter` does not accept.
    pub fn take_filtered(
        &mut self,
        reply: &mut Reply<'_>,
        len_max: usize,
        filter: Option<impl Fn(&[u8]) -> bool>,
    ) {
        let mut frames = Vec::new();
        let mut len = 0;
        let mut queue = lock(&self.queue);
        while len < len_max
            && let Some(frame) = queue.frames.pop_front()
        {
            queue.len -= frame.len() + OVERHEAD;
            len += frame.len();
            frames.push(frame);
        }
        let moved = if queue.len == 0 { std::mem::take(&mut queue.moved) } else { BTreeSet::new() };
        if queue.frames.is_empty() {
            // A burst must not leave a large queue behind.
            queue.frames.shrink_to(FRAMES_KEPT);
        }
        drop(queue);

        if let Some(filter) = filter {
            frames.retain(|frame| channel_of(frame).is_none_or(&filter));
        }
        for frame in frames {
            match (reply.protocol(), frame.strip_prefix(b"*")) {
                (Protocol::Resp3, Some(rest)) => {
                    reply.raw(b">");
                    reply.raw(rest);
                }
                _ => reply.raw(&frame),
            }
        }

        for name in moved {
            if self.names(Topic::Shard).contains(&name) {
                self.unsubscribe(Topic::Shard, &name);
                reply.push(3);
                reply.bulk(b"sunsubscribe");
                reply.bulk(&name);
                reply.count(self.count(Topic::Shard));
            }
        }
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.set_monitor(false);
        for topic in Topic::ALL {
            while let Some(name) = self.names(topic).first().cloned() {
                self.unsubscribe(topic, &name);
            }
        }
    }
}
