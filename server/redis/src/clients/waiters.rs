//! The clients of this node that are blocked.
//!
//! A client that waits to *take* something is queued in the leader's executor, which executes its
//! command when it can succeed. The reply is part of that round's entry, and names the client's
//! [`Ticket`]. This node hands it over when it installs the entry.
//!
//! `XREAD` changes nothing, so it needs no leader and works on replicas too. Its ticket lists its
//! keys, and is woken after an event on one of them is visible. The client then reads again.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use strandline_engine::Index;

use super::events::Events;
use super::lock;
use crate::encoding::databases::DATABASE_COUNT;

/// The way in which `CLIENT UNBLOCK` ends a wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interrupt {
    /// As if the timeout had passed.
    Timeout,
    /// With an error.
    Error,
}

/// The end of a wait in the executor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// The position of the blocked command in its proposal.
    pub position: usize,
    /// The reply. If it is empty, the command was not executed and must be sent again.
    pub reply: Vec<u8>,
    /// The entry that holds the changes of the command.
    pub index: Index,
}

/// One blocked client.
#[derive(Debug, Default)]
pub struct Waiter(Mutex<Signal>);

#[derive(Debug, Default)]
struct Signal {
    is_woken: bool,
    delivery: Option<Delivery>,
    interrupt: Option<Interrupt>,
    waker: Option<Waker>,
}

impl Waiter {
    /// Ends the wait. Returns false if the client has already been served or interrupted.
    pub fn interrupt(&self, interrupt: Interrupt) -> bool {
        self.wake(|signal| {
            let is_waiting = signal.delivery.is_none() && signal.interrupt.is_none();
            signal.interrupt.get_or_insert(interrupt);
            is_waiting
        })
    }

    fn wake<T>(&self, change: impl FnOnce(&mut Signal) -> T) -> T {
        let mut signal = lock(&self.0);
        signal.is_woken = true;
        if let Some(waker) = signal.waker.take() {
            waker.wake();
        }
        change(&mut signal)
    }
}

/// Some waiters, by the id of their ticket.
type Line = BTreeMap<u64, Arc<Waiter>>;

#[derive(Debug, Default)]
struct Registry {
    all: Line,
    /// The waiters that read a stream, by its key.
    readers: [HashMap<Vec<u8>, Line>; DATABASE_COUNT],
}

/// All blocked clients of one node.
#[derive(Debug, Default)]
pub struct Waiters(Mutex<Registry>);

impl Waiters {
    /// Returns the ticket of a client that may be about to block. `id` must be random and not 0.
    pub fn register(self: &Arc<Self>, id: u64) -> Ticket {
        self.register_reader(id, 0, Vec::new())
    }

    /// Returns a ticket that is woken whenever one of `keys` changes.
    pub fn register_reader(
        self: &Arc<Self>,
        id: u64,
        database: usize,
        keys: Vec<Vec<u8>>,
    ) -> Ticket {
        let waiter = Arc::<Waiter>::default();
        let mut registry = lock(&self.0);
        registry.all.insert(id, waiter.clone());
        for key in &keys {
            registry.readers[database].entry(key.clone()).or_default().insert(id, waiter.clone());
        }
        Ticket { waiters: self.clone(), waiter, id, database, keys }
    }

    /// Returns whether a client of this node has the ticket `id`.
    pub(crate) fn contains(&self, id: u64) -> bool {
        lock(&self.0).all.contains_key(&id)
    }

    /// Hands over the replies of entries that have become visible, and wakes the readers of the
    /// keys that they changed.
    pub(crate) fn deliver(&self, replies: impl Iterator<Item = (u64, Delivery)>, events: &Events) {
        let registry = lock(&self.0);
        for (id, delivery) in replies {
            if let Some(waiter) = registry.all.get(&id) {
                waiter.wake(|signal| signal.delivery = Some(delivery));
            }
        }
        for event in events.iter() {
            let readers = registry.readers[event.database].get(event.key);
            readers.into_iter().flat_map(Line::values).for_each(|waiter| waiter.wake(|_| {}));
        }
    }

    /// Wakes all waiters, so that they check whether their wait is still valid.
    pub fn wake_all(&self) {
        lock(&self.0).all.values().for_each(|waiter| waiter.wake(|_| {}));
    }
}

/// A client's registration. The executor of this node serves no client whose ticket was dropped.
#[derive(Debug)]
pub struct Ticket {
    waiters: Arc<Waiters>,
    waiter: Arc<Waiter>,
    id: u64,
    database: usize,
    keys: Vec<Vec<u8>>,
}

impl Ticket {
    /// Returns the id by which the executor knows the wait.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns the handle through which other clients can interrupt the wait.
    pub fn waiter(&self) -> &Arc<Waiter> {
        &self.waiter
    }

    /// Is ready once after each wake-up.
    pub fn poll_woken(&self, context: &Context<'_>) -> Poll<()> {
        let mut signal = lock(&self.waiter.0);
        if std::mem::take(&mut signal.is_woken) {
            return Poll::Ready(());
        }
        signal.waker = Some(context.waker().clone());
        Poll::Pending
    }

    /// Returns whether the reply has arrived.
    pub fn has_delivery(&self) -> bool {
        lock(&self.waiter.0).delivery.is_some()
    }

    /// Takes the reply, if it has arrived.
    pub fn take_delivery(&self) -> Option<Delivery> {
        lock(&self.waiter.0).delivery.take()
    }

    /// Returns the way in which another client has ended the wait, if one has.
    pub fn interrupt(&self) -> Option<Interrupt> {
        lock(&self.waiter.0).interrupt
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut registry = lock(&self.waiters.0);
        registry.all.remove(&self.id);
        let readers = &mut registry.readers[self.database];
        for key in &self.keys {
            let Some(line) = readers.get_mut(key) else { continue };
            line.remove(&self.id);
            if line.is_empty() {
                readers.remove(key);
            }
        }
    }
}
