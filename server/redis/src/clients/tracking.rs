//! The table for `CLIENT TRACKING`: the keys that this node's clients may have cached.
//!
//! Three rules keep a client from caching a stale value:
//!
//! 1. A connection adds a key to the table before it reads that key.
//! 2. The state machine reports each change after it is visible, on every replica. A read therefore
//!    either sees a change, or is followed by an invalidation.
//! 3. An invalidation waits in the client's [`Inbox`] until the connection has written the replies
//!    of all reads whose keys it has added. It therefore never overtakes the reply that it
//!    invalidates.
//!
//! An unnecessary invalidation costs only a cache miss. Whenever the exact keys are unknown or too
//! many, clients are therefore told to drop everything.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::{Bound, Range};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use super::events::{EventClass, Events};
use super::{lock, wake};

/// The most bytes in the table, whatever its other limits are.
const TABLE_LEN_MAX: usize = 256 << 20;
/// The most bytes in one queue of an inbox. A longer queue is replaced by [`Invalidation::All`].
pub(super) const QUEUE_LEN_MAX: usize = 8 << 20;
/// The memory that a key of one client takes in addition to its bytes.
const OVERHEAD: usize = 96;

type Key = Arc<[u8]>;

/// A key that has changed, and the token of its writer if that is a tracking client.
pub(crate) type KeyChange<'a> = (&'a [u8], Option<u64>);

/// A message that tells a client to remove entries from its cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Invalidation {
    /// The entries of these keys.
    Keys(Vec<Key>),
    /// All entries.
    All,
}

#[derive(Debug, Default)]
struct Queue {
    messages: Vec<Invalidation>,
    len: usize,
}

impl Queue {
    fn push(&mut self, message: Invalidation) {
        self.len += match &message {
            Invalidation::Keys(keys) => keys.iter().map(|key| key.len() + OVERHEAD).sum(),
            Invalidation::All => OVERHEAD,
        };
        if self.len > QUEUE_LEN_MAX {
            *self = Self { messages: vec![Invalidation::All], len: OVERHEAD };
        } else {
            self.messages.push(message);
        }
    }
}

#[derive(Debug, Default)]
struct Queues {
    own: Queue,
    redirected: Queue,
    is_closed: bool,
    waker: Option<Waker>,
}

/// The invalidations that wait for one connection.
#[derive(Debug, Default)]
pub struct Inbox(Mutex<Queues>);

impl Inbox {
    /// Adds an invalidation of the connection's own reads.
    pub fn push(&self, message: Invalidation) {
        let mut queues = lock(&self.0);
        queues.own.push(message);
        wake(&mut queues.waker);
    }

    /// Adds the invalidations that another connection redirects here. Returns false if this one has
    /// closed.
    pub fn redirect(&self, messages: Vec<Invalidation>) -> bool {
        let mut queues = lock(&self.0);
        for message in messages {
            queues.redirected.push(message);
        }
        wake(&mut queues.waker);
        !queues.is_closed
    }

    /// Records that the connection sends nothing more.
    pub fn close(&self) {
        lock(&self.0).is_closed = true;
    }

    /// Removes the invalidations of the connection's own reads.
    pub fn take_own(&self) -> Vec<Invalidation> {
        std::mem::take(&mut lock(&self.0).own).messages
    }

    /// Removes the invalidations that were redirected to the connection.
    pub fn take_redirected(&self) -> Vec<Invalidation> {
        std::mem::take(&mut lock(&self.0).redirected).messages
    }

    /// Returns the bytes that the waiting invalidations take.
    pub fn queued_len(&self) -> usize {
        let queues = lock(&self.0);
        queues.own.len + queues.redirected.len
    }

    /// Is ready when there is an invalidation of either kind.
    pub fn poll_ready(&self, context: &Context<'_>) -> Poll<()> {
        let mut queues = lock(&self.0);
        if queues.own.len + queues.redirected.len > 0 {
            return Poll::Ready(());
        }
        if !queues.waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
            queues.waker = Some(context.waker().clone());
        }
        Poll::Pending
    }
}

/// A client that has turned tracking on.
#[derive(Debug)]
struct Member {
    inbox: Arc<Inbox>,
    keys: BTreeSet<Key>,
    /// Set by `NOLOOP`.
    ignores_own: bool,
}

/// Clients are identified by a random token, which is also valid in the log of any group.
#[derive(Debug, Default)]
struct Table {
    members: HashMap<u64, Member>,
    readers: BTreeMap<Key, Vec<u64>>,
    /// The clients of `BCAST` by prefix.
    listeners: BTreeMap<Vec<u8>, Vec<u64>>,
    /// The number of pairs of a key and a reader, and their size.
    items: usize,
    len: usize,
    /// Set by [`Tracking::limit`].
    len_max: Option<usize>,
    /// The last key that was evicted. Eviction goes round the table in key order.
    evicted: Key,
}

impl Table {
    fn insert(&mut self, token: u64, key: &[u8]) {
        let Some(member) = self.members.get_mut(&token).filter(|member| !member.keys.contains(key))
        else {
            return;
        };
        let known = self.readers.get_key_value(key);
        let key = known.map_or_else(|| key.into(), |(shared, _)| shared.clone());
        self.items += 1;
        self.len += key.len() + OVERHEAD;
        member.keys.insert(key.clone());
        self.readers.entry(key).or_default().push(token);
    }

    /// Invalidates a key for the readers that `is_meant` selects, and forgets them.
    fn invalidate(&mut self, key: &[u8], is_meant: impl Fn(u64, &Member) -> bool) {
        let Some(tokens) = self.readers.get_mut(key) else { return };
        tokens.retain(|token| {
            let member = self.members.get_mut(token).expect("a reader is a member");
            if !is_meant(*token, member) {
                return true;
            }
            let key = member.keys.take(key).expect("a member knows its keys");
            self.items -= 1;
            self.len -= key.len() + OVERHEAD;
            member.inbox.push(Invalidation::Keys(vec![key]));
            false
        });
        if tokens.is_empty() {
            self.readers.remove(key);
        }
    }

    fn evict(&mut self, keys_max: usize) {
        let len_max = self.len_max.unwrap_or(TABLE_LEN_MAX);
        while self.len > len_max || keys_max > 0 && self.readers.len() > keys_max {
            let after = (Bound::Excluded(&*self.evicted), Bound::Unbounded);
            let next = self.readers.range::<[u8], _>(after).chain(&self.readers).next();
            let key = next.expect("a table over its limit has a key").0.clone();
            self.invalidate(&key, |_, _| true);
            self.evicted = key;
        }
    }
}

/// The sizes of a [`Tracking`] table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrackingCounts {
    /// The clients that have turned tracking on.
    pub clients: usize,
    /// The keys.
    pub keys: usize,
    /// The pairs of a key and a client.
    pub items: usize,
    /// The prefixes of `BCAST`.
    pub prefixes: usize,
}

/// The tracking table of one database on one node.
#[derive(Debug, Default)]
pub struct Tracking(Mutex<Table>);

impl Tracking {
    /// Adds a client, or changes its options. `prefixes` must be new for it.
    pub fn join(&self, token: u64, inbox: &Arc<Inbox>, ignores_own: bool, prefixes: &[Vec<u8>]) {
        let mut table = lock(&self.0);
        let new = Member { inbox: inbox.clone(), keys: BTreeSet::new(), ignores_own };
        table.members.entry(token).or_insert(new).ignores_own = ignores_own;
        for prefix in prefixes {
            table.listeners.entry(prefix.clone()).or_default().push(token);
        }
    }

    /// Removes a client with its keys and prefixes.
    pub fn leave(&self, token: u64) {
        let table = &mut *lock(&self.0);
        for key in table.members.remove(&token).into_iter().flat_map(|member| member.keys) {
            table.items -= 1;
            table.len -= key.len() + OVERHEAD;
            let tokens = table.readers.get_mut(&key).expect("the key of a member has readers");
            tokens.retain(|other| *other != token);
            if tokens.is_empty() {
                table.readers.remove(&key);
            }
        }
        table.listeners.retain(|_, tokens| {
            tokens.retain(|other| *other != token);
            !tokens.is_empty()
        });
    }

    /// Enters keys that a client is about to read, and evicts as [`limit`](Self::limit) does.
    pub fn track<'a>(&self, token: u64, keys: impl Iterator<Item = &'a [u8]>, keys_max: usize) {
        let mut table = lock(&self.0);
        for key in keys {
            table.insert(token, key);
            table.evict(keys_max);
        }
    }

    /// Invalidates those of `keys` that one client has read, for that client only.
    pub fn revoke<'a>(&self, token: u64, keys: impl Iterator<Item = &'a [u8]>) {
        let mut table = lock(&self.0);
        for key in keys {
            table.invalidate(key, |reader, _| reader == token);
        }
    }

    /// Invalidates keys until at most `keys_max` remain, unless that is 0, and until they take at
    /// most `len_max` bytes. The limit on the bytes stays in force. Returns the bytes that remain.
    pub fn limit(&self, keys_max: usize, len_max: usize) -> usize {
        let mut table = lock(&self.0);
        table.len_max = Some(len_max.min(TABLE_LEN_MAX));
        table.evict(keys_max);
        table.len
    }

    /// Enters a key that a client's script has read without declaring it. `None` stands for keys that
    /// are unknown, and empties the client's cache.
    pub(crate) fn note_read(&self, token: u64, key: Option<&[u8]>) {
        let mut table = lock(&self.0);
        match (key, table.members.get(&token)) {
            (_, None) => {}
            (None, Some(member)) => member.inbox.push(Invalidation::All),
            (Some(key), Some(_)) => {
                table.insert(token, key);
                // The server's housekeeping applies the limit on the number of keys.
                table.evict(0);
            }
        }
    }

    /// Invalidates keys whose changes have become visible.
    pub(crate) fn report(&self, changes: &[KeyChange<'_>]) {
        let table = &mut *lock(&self.0);
        let is_told = |writer, token, member: &Member| writer != Some(token) || !member.ignores_own;

        // A reader that ignores its own write stays in the table, because the same pipeline may
        // have read the key again.
        for (key, writer) in changes {
            table.invalidate(key, |token, member| is_told(*writer, token, member));
        }

        // Comparing each prefix with each key would take the product of their numbers.
        let mut sorted: Vec<_> = changes.iter().filter(|_| !table.listeners.is_empty()).collect();
        sorted.sort_unstable_by_key(|(key, _)| *key);
        for (prefix, tokens) in &table.listeners {
            let rest = &sorted[sorted.partition_point(|(key, _)| *key < &prefix[..])..];
            let matching = &rest[..rest.partition_point(|(key, _)| key.starts_with(prefix))];
            for token in tokens.iter().take_while(|_| !matching.is_empty()) {
                let member = &table.members[token];
                let told = matching.iter().filter(|(_, writer)| is_told(*writer, *token, member));
                let keys: BTreeSet<&[u8]> = told.map(|(key, _)| *key).collect();
                if !keys.is_empty() {
                    let keys = keys.into_iter().map(Key::from).collect();
                    member.inbox.push(Invalidation::Keys(keys));
                }
            }
        }
    }

    /// Tells all clients to empty their caches.
    pub fn flush(&self) {
        let table = &mut *lock(&self.0);
        for member in table.members.values_mut() {
            member.keys.clear();
            member.inbox.push(Invalidation::All);
        }
        table.readers.clear();
        table.items = 0;
        table.len = 0;
    }

    /// Returns the sizes of the table.
    pub fn counts(&self) -> TrackingCounts {
        let Table { members, readers, listeners, items, .. } = &*lock(&self.0);
        let prefixes = listeners.len();
        TrackingCounts { clients: members.len(), keys: readers.len(), items: *items, prefixes }
    }
}

/// Returns the keys of events. `writers` has the token of each tracking client that has caused some
/// of them, with their positions, in ascending order.
pub(crate) fn key_changes<'a>(
    events: &'a Events,
    writers: &[(u64, Range<usize>)],
) -> Vec<KeyChange<'a>> {
    let changes = events.iter().enumerate().map(|(position, event)| {
        let next = writers.get(writers.partition_point(|(_, range)| range.end <= position));
        let writer = next.filter(|(_, range)| range.contains(&position));
        // A client does not know that its command has come across an expired key.
        let is_expiry = event.class == EventClass::Expired || event.name == "hexpired";
        (event.key, writer.filter(|_| !is_expiry).map(|(token, _)| *token))
    });
    changes.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_table_invalidates_keys_and_a_full_inbox_invalidates_everything() {
        let (tracking, inbox) = (Tracking::default(), Arc::new(Inbox::default()));
        tracking.join(1, &inbox, false, &[]);
        tracking.track(1, [&b"a"[..], b"b", b"b", b"c"].into_iter(), 2);
        assert_eq!(inbox.take_own(), [Invalidation::Keys(vec![b"a"[..].into()])]);

        let keys: Vec<_> = (0..=u8::MAX).map(|byte| vec![byte; QUEUE_LEN_MAX / 200]).collect();
        tracking.track(1, keys.iter().map(Vec::as_slice), 1);
        assert_eq!(inbox.take_own()[0], Invalidation::All);

        tracking.leave(1);
        assert_eq!(tracking.counts(), TrackingCounts::default());
        assert_eq!(lock(&tracking.0).len, 0);
    }
}
