//! The clients that wait for an element, in the order of their arrival.
//!
//! After each request, the executor serves the waiters of the keys that it has changed. A waiter
//! that is served is remembered until its round is installed. If the round is dropped instead, the
//! waiter returns to its place.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use strandline_disk::canary;
use strandline_replication::group::NodeId;

use super::receipts::Attempt;
use crate::acl::User;
use crate::clients::OwnedArgs;
use crate::commands::{BlockingRequest, Command};
use crate::encoding::databases::DATABASE_COUNT;
use crate::encoding::head::Kind;
use crate::resp::Protocol;

/// A blocking command that has found nothing.
#[derive(Debug)]
pub(super) struct Waiter {
    pub(super) ticket: u64,
    pub(super) origin: Option<NodeId>,
    /// The id of the client on its node.
    pub(super) client: u64,
    /// Identifies the client's user, whose permissions are looked up before it is served.
    pub(super) user: Option<Arc<User>>,
    /// The position of the command in its proposal.
    pub(super) position: usize,
    pub(super) protocol: Protocol,
    pub(super) database: usize,
    pub(super) command: &'static Command,
    pub(super) args: OwnedArgs,
    pub(super) request: BlockingRequest,
    /// Set if its reply must be recorded under a receipt.
    pub(super) attempt: Option<Attempt>,
    /// The serial number of the round in which it began to wait.
    pub(super) serial: u64,
    /// Counts the waiter against the memory of clients, if no connection on this node does.
    pub(super) _reservation: Option<Box<dyn Any + Send + Sync>>,
    /// Whether it must never take an element. This outlasts the round that sends it back, which
    /// may be dropped.
    pub(super) is_evicted: AtomicBool,
}

impl Waiter {
    pub(super) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.request.keys.clone().map(|at| self.args.args().at(at))
    }

    /// Waiters with the same class find the same thing in a key, so they need one check together.
    fn class(&self) -> Class {
        let group = self.request.group.map(|at| self.args.args().at(at).to_vec());
        (self.request.kind as u8, group.unwrap_or_default())
    }
}

/// The type of value that a waiter takes, and its consumer group if that is a stream.
pub(super) type Class = (u8, Vec<u8>);

/// A waiter that has received its reply in a round that is not installed yet.
#[derive(Debug)]
struct Served {
    serial: u64,
    round: u64,
    arrival: u64,
    waiter: Arc<Waiter>,
}

/// The arrival numbers of the waiters of one key, by what they wait for.
type Line = BTreeMap<Class, BTreeSet<u64>>;

/// All waiters of a group.
#[derive(Debug, Default)]
pub(super) struct Blocked {
    /// By a number that increases with each arrival.
    waiters: BTreeMap<u64, Arc<Waiter>>,
    arrivals: HashMap<u64, u64>,
    last_arrival: u64,
    /// The arrival numbers of the waiters of each key.
    lines: [HashMap<Vec<u8>, Line>; DATABASE_COUNT],
    /// The keys that have changed since their waiters last looked, oldest first.
    ready: VecDeque<(usize, Vec<u8>)>,
    /// The arrival numbers of the waiters that must be sent back to their nodes.
    evicted: BTreeSet<u64>,
    served: VecDeque<Served>,
}

impl Blocked {
    pub(super) fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    /// Whether a waiter may have to be served or sent back.
    pub(super) fn has_work(&self) -> bool {
        !self.ready.is_empty() || !self.evicted.is_empty()
    }

    /// Returns the waiter with this ticket, unless it has been served or sent back.
    pub(super) fn get(&self, ticket: u64) -> Option<&Waiter> {
        self.arrivals.get(&ticket).map(|arrival| &*self.waiters[arrival])
    }

    pub(super) fn add(&mut self, waiter: Waiter) {
        self.discard(waiter.ticket);
        self.last_arrival += 1;
        self.insert(self.last_arrival, Arc::new(waiter));
    }

    fn insert(&mut self, arrival: u64, waiter: Arc<Waiter>) {
        for key in waiter.keys() {
            let classes = self.lines[waiter.database].entry(key.to_vec()).or_default();
            classes.entry(waiter.class()).or_default().insert(arrival);
        }
        self.arrivals.insert(waiter.ticket, arrival);
        self.waiters.insert(arrival, waiter);
    }

    fn remove(&mut self, arrival: u64) -> Option<Arc<Waiter>> {
        let waiter = self.waiters.remove(&arrival)?;
        self.arrivals.remove(&waiter.ticket);
        self.evicted.remove(&arrival);
        let lines = &mut self.lines[waiter.database];
        let class = waiter.class();
        for key in waiter.keys() {
            let Some(classes) = lines.get_mut(key) else { continue };
            if classes.get_mut(&class).is_some_and(|line| line.remove(&arrival) && line.is_empty())
            {
                classes.remove(&class);
            }
            if classes.is_empty() {
                lines.remove(key);
            }
        }
        Some(waiter)
    }

    /// Ends a wait, and returns whether the client was still waiting.
    pub(super) fn cancel(&mut self, ticket: u64) -> bool {
        if canary!("redis/cancelled-waiter-served") {
            return self.arrivals.contains_key(&ticket);
        }
        self.discard(ticket)
    }

    /// Forgets a waiter, and returns whether it was still waiting.
    pub(super) fn discard(&mut self, ticket: u64) -> bool {
        self.served.retain(|served| served.waiter.ticket != ticket);
        let arrival = self.arrivals.get(&ticket).copied();
        arrival.and_then(|arrival| self.remove(arrival)).is_some()
    }

    /// Ends a wait whose reply is in the round with this serial number and this number in the log.
    pub(super) fn finish(&mut self, ticket: u64, serial: u64, round: u64) {
        let arrival = self.arrivals[&ticket];
        let waiter = self.remove(arrival).expect("every arrival has its waiter");
        self.served.push_back(Served { serial, round, arrival, waiter });
    }

    /// Forgets the waiters that were served in rounds up to `round`.
    pub(super) fn installed(&mut self, round: u64) {
        let count = self.served.iter().take_while(|served| served.round <= round).count();
        self.served.drain(..count);
    }

    /// Undoes the rounds from the serial number `first_dropped` on.
    pub(super) fn undo(&mut self, first_dropped: u64) {
        for Served { serial, arrival, waiter, .. } in std::mem::take(&mut self.served) {
            if serial >= first_dropped {
                self.insert(arrival, waiter);
            }
        }
        let late = self.waiters.iter().filter(|(_, waiter)| waiter.serial >= first_dropped);
        for arrival in late.map(|(arrival, _)| *arrival).collect::<Vec<_>>() {
            self.remove(arrival);
        }
        self.touch_all();
    }

    /// Notes that a key has changed.
    pub(super) fn touch(&mut self, database: usize, key: &[u8]) {
        let is_repeated = self.ready.back().is_some_and(|last| last.0 == database && last.1 == key);
        if !is_repeated && self.lines[database].contains_key(key) {
            self.ready.push_back((database, key.to_vec()));
        }
    }

    /// Notes that any key may have changed.
    pub(super) fn touch_all(&mut self) {
        let mut seen = BTreeSet::new();
        let keys = self.waiters.values().flat_map(|one| one.keys().map(|key| (one.database, key)));
        let keys = keys.filter(|key| seen.insert(*key));
        self.ready = keys.map(|(database, key)| (database, key.to_vec())).collect();
    }

    pub(super) fn ignore_changes(&mut self) {
        self.ready.clear();
    }

    /// Marks waiters that must be sent back to their nodes without an element.
    pub(super) fn evict(&mut self, must_leave: impl Fn(&Waiter) -> bool) {
        for (arrival, waiter) in self.waiters.iter().filter(|(_, waiter)| must_leave(waiter)) {
            waiter.is_evicted.store(true, Ordering::Relaxed);
            self.evicted.insert(*arrival);
        }
        // These return if their rounds are dropped.
        for Served { waiter, .. } in self.served.iter().filter(|served| must_leave(&served.waiter))
        {
            waiter.is_evicted.store(true, Ordering::Relaxed);
        }
    }

    /// Like [`evict`](Self::evict), for a waiter that [`get`](Self::get) finds.
    pub(super) fn evict_one(&mut self, ticket: u64) {
        let arrival = self.arrivals[&ticket];
        self.waiters[&arrival].is_evicted.store(true, Ordering::Relaxed);
        self.evicted.insert(arrival);
    }

    pub(super) fn next_evicted(&self) -> Option<Arc<Waiter>> {
        self.waiters.get(self.evicted.first()?).cloned()
    }

    /// Returns the oldest key that has changed. It stays until [`pop_ready`](Self::pop_ready).
    pub(super) fn next_ready(&self) -> Option<(usize, Vec<u8>)> {
        self.ready.front().cloned()
    }

    pub(super) fn pop_ready(&mut self) {
        self.ready.pop_front();
    }

    /// Returns the first waiter of a key that has something to do if the key holds `kind`, leaving
    /// out the classes that have found nothing. The readers of a stream must learn that it is gone.
    pub(super) fn first_of(
        &self,
        (database, key): (usize, &[u8]),
        kind: Option<Kind>,
        exhausted: &BTreeSet<Class>,
    ) -> Option<(Class, Arc<Waiter>)> {
        let classes = self.lines[database].get(key)?.iter().filter(|(class, _)| {
            (Some(class.0) == kind.map(|kind| kind as u8) || class.0 == Kind::Stream as u8)
                && !exhausted.contains(*class)
        });
        let (arrival, class) =
            classes.filter_map(|(class, line)| Some((line.first()?, class))).min()?;
        Some((class.clone(), self.waiters[arrival].clone()))
    }
}
