//! The clients of this node that are blocked.
//!
//! A client that waits to *take* something is queued in the leader's executor, which executes its
//! command when it can succeed. The reply is part of that round's entry, and names the client's
//! [`Ticket`]. This node hands it over when it installs the entry.
//!
//! A node that cannot install entries asks the leader for those replies instead. Every replica
//! therefore keeps the most recent ones that were meant for other nodes.
//!
//! `XREAD` changes nothing, so it needs no leader and works on replicas too. Its ticket lists its
//! keys, and is woken after an event on one of them is visible. The client then reads again.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use strandline_engine::Index;

use super::events::Events;
use super::{lock, wake};
use crate::encoding::databases::DATABASE_COUNT;

/// The most bytes of recent replies that a replica keeps. That covers the second or two in which a
/// node notices that it has fallen behind, at several thousand small jobs a second.
const RECENT_LEN_MAX: usize = 2 << 20;
/// A kept reply counts this many bytes beyond its length.
const RECENT_COST: usize = 64;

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
    /// Whether the interrupt has ended the wait, once that is decided.
    is_interrupted: Option<bool>,
    /// Wakes the client that has sent the interrupt.
    interrupter: Option<Waker>,
}

impl Waiter {
    /// Asks the client to end its wait, and returns whether it has done so. The leader may serve
    /// the client first, or another interrupt may have come earlier.
    pub async fn interrupt(&self, interrupt: Interrupt) -> bool {
        let is_first = self.wake(|signal| {
            let is_first = signal.interrupt.is_none();
            signal.interrupt.get_or_insert(interrupt);
            is_first
        });

        let decided = poll_fn(|context| {
            let mut signal = lock(&self.0);
            signal.interrupter = Some(context.waker().clone());
            signal.is_interrupted.map_or(Poll::Pending, Poll::Ready)
        });
        is_first && decided.await
    }

    fn wake<T>(&self, change: impl FnOnce(&mut Signal) -> T) -> T {
        let mut signal = lock(&self.0);
        signal.is_woken = true;
        wake(&mut signal.waker);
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
    /// The last replies to the clients of other nodes, oldest first, and their size.
    recent: VecDeque<(u64, Delivery)>,
    recent_len: usize,
}

impl Registry {
    fn remember(&mut self, id: u64, delivery: Delivery) {
        self.recent_len += delivery.reply.len() + RECENT_COST;
        self.recent.push_back((id, delivery));

        while self.recent_len > RECENT_LEN_MAX
            && let Some((_, oldest)) = self.recent.pop_front()
        {
            self.recent_len -= oldest.reply.len() + RECENT_COST;
        }
    }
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
        let mut registry = lock(&self.0);
        for (id, delivery) in replies {
            if let Some(waiter) = registry.all.get(&id) {
                waiter.wake(|signal| signal.delivery = Some(delivery));
            } else if !delivery.reply.is_empty() {
                registry.remember(id, delivery);
            }
        }
        for event in events.iter() {
            let readers = registry.readers[event.database].get(event.key);
            for waiter in readers.into_iter().flat_map(Line::values) {
                waiter.wake(|_| {});
            }
        }
    }

    /// Returns the ids of the tickets of this node's clients.
    pub fn tickets(&self) -> Vec<u64> {
        lock(&self.0).all.keys().copied().collect()
    }

    /// Returns the committed replies to these `tickets` of another node, as far as they are kept.
    pub fn recent(&self, tickets: &[u64]) -> Vec<(u64, Delivery)> {
        let wanted: BTreeSet<_> = tickets.iter().collect();
        lock(&self.0).recent.iter().filter(|(id, _)| wanted.contains(id)).cloned().collect()
    }

    /// Hands over a committed reply whose entry this node has not installed.
    pub fn deliver_early(&self, id: u64, delivery: Delivery) {
        if let Some(waiter) = lock(&self.0).all.get(&id) {
            waiter.wake(|signal| signal.delivery = Some(delivery));
        }
    }

    /// Wakes all waiters, so that they check whether their wait is still valid.
    pub fn wake_all(&self) {
        for waiter in lock(&self.0).all.values() {
            waiter.wake(|_| {});
        }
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

    /// Returns the way in which another client wants to end the wait, if one does.
    pub fn interrupt(&self) -> Option<Interrupt> {
        lock(&self.waiter.0).interrupt
    }

    /// Tells that client whether this one gets the reply that it has asked for. Only the first call
    /// counts, and dropping the ticket says no.
    pub fn conclude(&self, is_interrupted: bool) {
        let mut signal = lock(&self.waiter.0);
        signal.is_interrupted.get_or_insert(is_interrupted);
        wake(&mut signal.interrupter);
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.conclude(false);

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_replies_for_other_nodes_are_kept_and_can_be_delivered_early() {
        let [leader, follower] = [(); 2].map(|()| Arc::<Waiters>::default());
        let ticket = follower.register(3);
        let reply = vec![0; RECENT_LEN_MAX / 3];
        let delivery = Delivery { position: 0, reply, index: Index(1) };
        leader.deliver((1..=3).map(|id| (id, delivery.clone())), &Events::default());

        assert_eq!(leader.recent(&[1]), []);
        for (id, delivery) in leader.recent(&follower.tickets()) {
            follower.deliver_early(id, delivery);
        }
        assert_eq!(ticket.take_delivery(), Some(delivery));
    }
}
