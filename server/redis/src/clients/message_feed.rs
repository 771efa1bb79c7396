//! Queues the keyspace events and the messages of one replica for the nodes that follow it.
//!
//! Everything that the replica delivers at once becomes one *batch* of [`Notice`]s. The batches of
//! a feed are numbered, and stay queued until the follower has acknowledged them. A feed that would
//! miss anything ends instead.
//!
//! A notice is a tag (1 byte) and its fields. Numbers are varints, and strings follow their length.
//!
//! Two notices keep the events of a key in order while move 7, say, takes its slot from group A to
//! group B. B's feed names A and the move before any event of that slot, and the receiver pauses it
//! there. It resumes once A's feed has listed its slots as of move 7 or later.
//!
//! A *mark* lets the receiver change to another replica without losing or repeating a message. It
//! is in the group's log, and so at the same place in both feeds. The receiver delivers the old
//! feed up to the mark, and the new one from there on.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker};

use strandline_replication::cluster::SlotSet;

use super::events::{Event, EventClass, Events};
use super::{Message, NotifyFlags, Topic, lock, wake};
use crate::encoding::number::{push_sized, push_varint, take_sized, take_varint};

/// A feed ends if it holds more bytes than this. They fit into one message.
const QUEUE_LEN_MAX: usize = 80 << 20;
/// The memory that a queued batch takes in addition to its bytes.
const OVERHEAD: usize = 64;
/// A message takes no further batch once it has this many bytes.
const MESSAGE_LEN: usize = 1 << 20;

// The tags of notices.
const EVENT: u8 = 0;
const MESSAGE: u8 = 1;
const OPENED: u8 = 2;
const SLOTS: u8 = 3;
const MARK: u8 = 4;

/// One element of a feed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice<'a> {
    /// A keyspace event.
    Event(Event<'a>),
    /// A published message, with its channel and its payload.
    Message(Topic, &'a [u8], &'a [u8]),
    /// A move has brought slots to the group. It precedes everything that happens to them there.
    Opened {
        /// The group that had the slots.
        source: u64,
        /// The id of the move.
        id: u64,
    },
    /// The slots of a group of a sharded database. It is also the first notice of its feeds.
    Slots {
        /// Nothing more follows for the slots that the moves up to this id have taken away.
        sealed: u64,
        /// The slots for which it executes commands.
        open: SlotSet,
    },
    /// The place at which a follower changes to the feed with this token. It is the same place in
    /// the feeds of all replicas.
    Mark(u64),
}

impl<'a> Notice<'a> {
    fn push(&self, out: &mut Vec<u8>) {
        match self {
            Self::Event(Event { class, name, database, key }) => {
                out.extend([EVENT, *class as u8]);
                push_varint(out, *database as u64);
                push_sized(out, name.as_bytes());
                push_sized(out, key);
            }
            Self::Message(topic, channel, payload) => {
                out.extend([MESSAGE, *topic as u8]);
                push_sized(out, channel);
                push_sized(out, payload);
            }
            Self::Opened { source, id } => {
                out.push(OPENED);
                push_varint(out, *source);
                push_varint(out, *id);
            }
            Self::Slots { sealed, open } => {
                out.push(SLOTS);
                push_varint(out, *sealed);
                push_sized(out, &postcard::to_vec(open).expect("slots are plain data"));
            }
            Self::Mark(token) => {
                out.push(MARK);
                push_varint(out, *token);
            }
        }
    }

    /// Decodes any number of batches. Returns `None` if they are malformed.
    pub fn decode(mut bytes: &'a [u8]) -> Option<Vec<Self>> {
        let mut notices = Vec::new();
        while !bytes.is_empty() {
            notices.push(Self::take(&mut bytes)?);
        }
        Some(notices)
    }

    fn take(bytes: &mut &'a [u8]) -> Option<Self> {
        Some(match *bytes.split_off_first()? {
            EVENT => Self::Event(Event {
                class: *EventClass::ALL.get(usize::from(*bytes.split_off_first()?))?,
                database: take_varint(bytes)?.try_into().ok()?,
                name: str::from_utf8(take_sized(bytes)?).ok()?,
                key: take_sized(bytes)?,
            }),
            MESSAGE => {
                let topic = *Topic::ALL.get(usize::from(*bytes.split_off_first()?))?;
                Self::Message(topic, take_sized(bytes)?, take_sized(bytes)?)
            }
            OPENED => Self::Opened { source: take_varint(bytes)?, id: take_varint(bytes)? },
            SLOTS => Self::Slots {
                sealed: take_varint(bytes)?,
                open: postcard::from_bytes(take_sized(bytes)?).ok()?,
            },
            MARK => Self::Mark(take_varint(bytes)?),
            _ => return None,
        })
    }
}

/// A notice about slots or a mark, with the numbers of the events and messages that precede it.
#[derive(Debug)]
pub(crate) struct SlotNotice {
    pub(crate) events: usize,
    pub(crate) messages: usize,
    pub(crate) notice: Notice<'static>,
}

/// Returns events and messages in the order in which they happened, from event number `first` on.
pub(super) fn in_order<'a>(
    events: impl Iterator<Item = Event<'a>>,
    first: usize,
    messages: &'a [Message],
) -> impl Iterator<Item = Notice<'a>> {
    let mut events = (first..).zip(events).peekable();
    let mut messages = messages.iter().peekable();
    std::iter::from_fn(move || {
        let is_next = |one: &&Message| events.peek().is_none_or(|(at, _)| one.position <= *at);
        match messages.next_if(is_next) {
            Some(one) => Some(Notice::Message(one.topic, &one.channel, &one.payload)),
            None => events.next().map(|(_, event)| Notice::Event(event)),
        }
    })
}

#[derive(Debug, Default)]
struct Queue {
    batches: VecDeque<Arc<[u8]>>,
    len: usize,
    /// The number of batches that the follower has acknowledged.
    acknowledged: u64,
    has_ended: bool,
    waker: Option<Waker>,
}

impl Queue {
    fn push(&mut self, batch: Arc<[u8]>) {
        self.len += batch.len() + OVERHEAD;
        self.batches.push_back(batch);
        if self.has_ended || self.len > QUEUE_LEN_MAX {
            self.end();
        }
        wake(&mut self.waker);
    }

    fn end(&mut self) {
        self.has_ended = true;
        self.batches = VecDeque::new();
        self.len = 0;
        wake(&mut self.waker);
    }
}

/// The batches that wait for one follower.
#[derive(Debug, Default)]
pub struct FeedQueue(Mutex<Queue>);

impl FeedQueue {
    /// Drops the first `count` batches of the feed, which the follower has applied.
    pub fn acknowledge(&self, count: u64) {
        let queue = &mut *lock(&self.0);
        while queue.acknowledged < count
            && let Some(batch) = queue.batches.pop_front()
        {
            queue.len -= batch.len() + OVERHEAD;
            queue.acknowledged += 1;
        }
    }

    /// Returns the number of batches so far.
    pub fn end(&self) -> u64 {
        let queue = lock(&self.0);
        queue.acknowledged + queue.batches.len() as u64
    }

    /// Returns whether the follower has yet to acknowledge one of the first `count` batches.
    pub fn holds(&self, count: u64) -> bool {
        let queue = lock(&self.0);
        !queue.has_ended && queue.acknowledged < count
    }

    /// Returns whether the feed continues, and no queued batch has a message on these `channels`. A
    /// long queue is not searched.
    pub fn is_clear_of(&self, channels: &BTreeSet<Vec<u8>>) -> bool {
        let is_wanted = |notice: &Notice<'_>| matches!(notice, Notice::Message(_, channel, _) if channels.contains(*channel));
        let is_clear = |batch| Notice::decode(batch).is_some_and(|all| !all.iter().any(is_wanted));

        let queue = lock(&self.0);
        let mut batches = queue.batches.iter();
        !queue.has_ended && queue.len <= MESSAGE_LEN && batches.all(|batch| is_clear(batch))
    }

    /// Is ready when a batch is queued or the feed has ended.
    pub fn poll_ready(&self, context: &Context<'_>) -> Poll<()> {
        let mut queue = lock(&self.0);
        if queue.has_ended || !queue.batches.is_empty() {
            return Poll::Ready(());
        }
        queue.waker = Some(context.waker().clone());
        Poll::Pending
    }

    /// Appends some of the batches after the first `count` to `out`, and returns the number of the
    /// last one. Returns `None` if the feed has ended, or does not continue there.
    pub fn read(&self, count: u64, out: &mut Vec<u8>) -> Option<u64> {
        let queue = lock(&self.0);
        if queue.has_ended || queue.acknowledged != count {
            return None;
        }

        let mut last = count;
        for batch in &queue.batches {
            if out.len() >= MESSAGE_LEN {
                break;
            }
            out.extend_from_slice(batch);
            last += 1;
        }
        Some(last)
    }
}

/// The feeds of one replica.
#[derive(Debug, Default)]
pub(crate) struct FeedQueues(Mutex<Vec<Weak<FeedQueue>>>);

impl FeedQueues {
    /// Adds a feed, which gets batches until it is dropped. Its first one has only `first`.
    pub(crate) fn open(&self, first: Option<Notice<'_>>) -> Arc<FeedQueue> {
        let mut batch = Vec::new();
        if let Some(notice) = &first {
            notice.push(&mut batch);
        }

        let feed = Arc::<FeedQueue>::default();
        lock(&feed.0).push(batch.into());
        lock(&self.0).push(Arc::downgrade(&feed));
        feed
    }

    /// Ends all feeds, because the replica has missed something or will deliver nothing more.
    pub(crate) fn end(&self) {
        let feeds = std::mem::take(&mut *lock(&self.0));
        for feed in feeds.iter().filter_map(Weak::upgrade) {
            lock(&feed.0).end();
        }
    }

    /// Returns whether no feed is open.
    pub(crate) fn is_empty(&self) -> bool {
        let mut feeds = lock(&self.0);
        feeds.retain(|feed| feed.strong_count() > 0);
        feeds.is_empty()
    }

    /// Queues one delivery. In a sharded database, only the messages of shard channels need a feed.
    pub(crate) fn push(
        &self,
        (flags, is_sharded): (NotifyFlags, bool),
        events: &Events,
        messages: &[Message],
        slots: &[SlotNotice],
    ) {
        let is_wanted = |notice: &Notice<'_>| match notice {
            Notice::Event(event) => flags.includes(event.class),
            Notice::Message(topic, ..) => !is_sharded || *topic == Topic::Shard,
            Notice::Opened { .. } | Notice::Slots { .. } | Notice::Mark(_) => true,
        };

        let mut batch = Vec::new();
        let mut first_event = 0;
        let mut first_message = 0;
        let parts = slots.iter().map(|one| (one.events, one.messages, Some(one.notice.clone())));
        for (events_end, messages_end, last) in
            parts.chain([(events.iter().len(), messages.len(), None)])
        {
            let part = events.starting_at(first_event).take(events_end - first_event);
            let notices = in_order(part, first_event, &messages[first_message..messages_end]);
            for notice in notices.chain(last).filter(is_wanted) {
                notice.push(&mut batch);
            }
            first_event = events_end;
            first_message = messages_end;
        }

        if !batch.is_empty() {
            let batch = Arc::<[u8]>::from(batch);
            let feeds = lock(&self.0);
            for feed in feeds.iter().filter_map(Weak::upgrade) {
                lock(&feed.0).push(batch.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use strandline_engine::Index;

    use super::*;

    #[test]
    fn a_feed_is_clear_of_a_channel_once_its_messages_are_acknowledged() {
        let feed = FeedQueues::default().open(Some(Notice::Message(Topic::Channel, b"a", b"b")));
        let is_clear_of = |channel: &[u8]| feed.is_clear_of(&[channel.to_vec()].into());
        assert!(!is_clear_of(b"a") && is_clear_of(b"b"));

        feed.acknowledge(1);
        assert!(is_clear_of(b"a"));
    }

    #[test]
    fn a_feed_has_the_documented_layout_and_repeats_what_is_not_acknowledged() {
        let mut events = Events::default();
        for (class, key) in [(EventClass::String, b"a"), (EventClass::List, b"b")] {
            events.push(Event { class, name: "set", database: 2, key });
        }
        let messages = [Topic::Shard, Topic::Channel].map(|topic| Message {
            index: Index(0),
            position: 1,
            topic,
            channel: b"c".to_vec(),
            payload: b"m".to_vec(),
        });
        let opened = Notice::Opened { source: 3, id: 4 };
        let slots = [
            SlotNotice { events: 1, messages: 0, notice: opened.clone() },
            SlotNotice { events: 2, messages: 2, notice: Notice::Mark(7) },
        ];

        let feeds = FeedQueues::default();
        let first = Notice::Slots { sealed: 9, open: SlotSet::range(1..=2) };
        let feed = feeds.open(Some(first.clone()));
        feeds.push((NotifyFlags::parse("K$").unwrap(), true), &events, &messages, &slots);

        let read = |count| {
            let mut bytes = Vec::new();
            feed.acknowledge(count);
            feed.read(count, &mut bytes).map(|last| (last, bytes))
        };
        let (_, all) = read(0).unwrap();
        let event = Notice::Event(events.iter().next().unwrap());
        let message = Notice::Message(Topic::Shard, b"c", b"m");
        assert_eq!(Notice::decode(&all).unwrap(), [first, event, opened, message, Notice::Mark(7)]);
        assert_eq!(Notice::decode(&all[..all.len() - 1]), None);

        let expected = b"\0\x01\x02\x03set\x01a\x02\x03\x04\x01\x02\x01c\x01m\x04\x07";
        assert_eq!(read(1), Some((2, expected.to_vec())));
        assert_eq!(read(0), None);
        feeds.end();
        assert_eq!(read(2), None);
    }
}
