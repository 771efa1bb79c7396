//! The keys that clients watch, and whether they have changed.
//!
//! A watch lives only in the memory of one executor. `EXEC` fails if the executor does not know its
//! watch, so a change of leader can never hide a change of a key.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use strandline_disk::canary;
use strandline_replication::group::NodeId;

use crate::encoding::databases::{DATABASE_COUNT, Databases};
use crate::error::Result;
use crate::slots::Ownership;
use crate::state::apply::Apply;
use crate::state::events::{Event, Events};

/// One watched key, as it was when the watch began.
#[derive(Clone, Debug)]
pub(super) struct WatchedKey {
    pub(super) database: usize,
    pub(super) key: Vec<u8>,
    pub(super) epoch: u32,
    pub(super) is_live: bool,
    pub(super) has_expired_fields: bool,
}

/// Returns about how many bytes a watch on these keys takes in the executor.
pub fn watched_len<'a>(keys: impl Iterator<Item = &'a [u8]>) -> usize {
    /// Each key is kept twice, and its entry in the index has a tree node of its own.
    const OVERHEAD: usize = 256;
    keys.map(|key| 2 * key.len() + OVERHEAD).sum()
}

/// A number of bytes, and the value that counts them against the memory of clients.
type Reservation = (usize, Option<Box<dyn Any + Send + Sync>>);

#[derive(Debug)]
struct Watch {
    origin: Option<NodeId>,
    keys: Vec<WatchedKey>,
    /// Counts the keys, if no connection on this node does.
    reservation: Reservation,
}

/// The watches whose keys have not changed, by ticket. A change removes the watch.
#[derive(Debug, Default)]
pub(super) struct Watches {
    intact: BTreeMap<u64, Watch>,
    by_key: [HashMap<Vec<u8>, BTreeSet<u64>>; DATABASE_COUNT],
}

impl Watches {
    pub(super) fn is_empty(&self) -> bool {
        self.intact.is_empty()
    }

    /// Adds keys to a watch. Unless `is_first`, a watch that is missing stays broken.
    pub(super) fn add(
        &mut self,
        (ticket, origin): (u64, Option<NodeId>),
        is_first: bool,
        keys: Vec<WatchedKey>,
    ) {
        if is_first {
            self.intact.entry(ticket).or_insert(Watch {
                origin,
                keys: Vec::new(),
                reservation: (0, None),
            });
        }
        let Some(watch) = self.intact.get_mut(&ticket) else { return };
        for key in keys {
            if self.by_key[key.database].entry(key.key.clone()).or_default().insert(ticket) {
                watch.keys.push(key);
            }
        }
    }

    /// Ends the reservation of a watch, which a larger one will replace, and returns its size.
    pub(super) fn release(&mut self, ticket: u64) -> usize {
        let Some(Watch { reservation, .. }) = self.intact.get_mut(&ticket) else { return 0 };
        reservation.1 = None;
        reservation.0
    }

    /// Keeps a reservation for as long as the watch is intact.
    pub(super) fn hold(&mut self, ticket: u64, reservation: Reservation) {
        if let Some(watch) = self.intact.get_mut(&ticket) {
            watch.reservation = reservation;
        }
    }

    pub(super) fn remove(&mut self, ticket: u64) {
        for WatchedKey { database, key, .. } in
            self.intact.remove(&ticket).into_iter().flat_map(|watch| watch.keys)
        {
            let Some(tickets) = self.by_key[database].get_mut(&key) else { continue };
            tickets.remove(&ticket);
            if tickets.is_empty() {
                self.by_key[database].remove(&key);
            }
        }
    }

    /// Adds a watch to `other`, unless it is broken.
    pub(super) fn copy_to(&self, ticket: u64, other: &mut Self) {
        if let Some(Watch { origin, keys, .. }) = self.intact.get(&ticket) {
            other.add((ticket, *origin), true, keys.clone());
        }
    }

    /// Breaks the watches on the key of an event.
    pub(super) fn touch(&mut self, event: Event<'_>) {
        if !canary!("redis/watch-misses-write") {
            let tickets = self.by_key[event.database].remove(event.key);
            for ticket in tickets.into_iter().flatten() {
                self.remove(ticket);
            }
        }
    }

    /// Breaks the watches on keys whose slots are not open, since another group may change them.
    pub(super) fn keep_open(&mut self, ownership: &Ownership, databases: &Databases) {
        let is_closed = |key: &WatchedKey| {
            !ownership.allows(databases.get(key.database).is_ruled, [&key.key[..]].into_iter())
        };
        self.remove_if(|watch| watch.keys.iter().any(is_closed));
    }

    /// Breaks the watches on the live keys of databases that were flushed or swapped.
    pub(super) fn keep_epochs(&mut self, epochs: [u32; DATABASE_COUNT]) {
        let is_replaced = |key: &WatchedKey| key.is_live && key.epoch != epochs[key.database];
        self.remove_if(|watch| watch.keys.iter().any(is_replaced));
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.remove_if(|watch| watch.origin == Some(node));
    }

    fn remove_if(&mut self, is_broken: impl Fn(&Watch) -> bool) {
        let broken = self.intact.iter().filter(|(_, watch)| is_broken(watch));
        let tickets: Vec<u64> = broken.map(|(ticket, _)| *ticket).collect();
        for ticket in tickets {
            self.remove(ticket);
        }
    }

    /// Returns whether none of the keys of a watch has changed.
    pub(super) fn holds(&self, ticket: u64, apply: &Apply<'_>) -> Result<bool> {
        let Some(watch) = self.intact.get(&ticket) else {
            return Ok(canary!("redis/unknown-watch-holds"));
        };
        // A key or a field can expire, and a key can arrive with a swap, without an event.
        for watched in &watch.keys {
            apply.start_request();
            let key = apply.find_in(watched.database, &watched.key)?;
            let has_expired = key.live().is_some_and(|head| head.has_expired_fields(apply.time_ms));
            if key.live().is_some() != watched.is_live || has_expired && !watched.has_expired_fields
            {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// The watches on a `REPLICAOF` replica. The executor does not see the changes of the primary, so the
/// machine breaks these watches when it installs them.
#[derive(Debug, Default)]
pub(super) struct ReplicaWatches {
    pub(super) watches: Watches,
    /// The last round whose events have broken watches.
    pub(super) round: u64,
    /// The events of the last rounds, and the round before them.
    recent: Events,
    recent_after: u64,
}

impl ReplicaWatches {
    /// Adds keys that were looked up after the round `seen`. See [`Watches::add`].
    pub(super) fn add(&mut self, seen: u64, ticket: u64, is_first: bool, keys: Vec<WatchedKey>) {
        let is_watched = |event: Event<'_>| {
            keys.iter().any(|one| one.database == event.database && one.key == event.key)
        };
        // The machine may have moved on since the executor took its view.
        if seen < self.round && (seen < self.recent_after || self.recent.iter().any(is_watched)) {
            return self.watches.remove(ticket);
        }
        self.watches.add((ticket, None), is_first, keys);
    }

    /// Takes the events of the rounds up to `round`, and leaves `events` empty.
    pub(super) fn installed(&mut self, round: u64, events: &mut Events) {
        if round != self.round {
            if !self.watches.is_empty() {
                for event in events.iter() {
                    self.watches.touch(event);
                }
            }
            std::mem::swap(&mut self.recent, events);
            self.recent_after = std::mem::replace(&mut self.round, round);
        }
        events.truncate(0);
    }

    /// Breaks all watches, because a snapshot has replaced the state with that of `round`.
    pub(super) fn restored(&mut self, round: u64) {
        *self = Self { round, recent_after: round, ..Self::default() };
    }
}
