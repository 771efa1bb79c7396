//! The clients of this node that are blocked on keys.
//!
//! A client registers before it examines its keys, and the state machine wakes it after a change is
//! visible, so no wake-up is lost. A wake-up is only a hint: the client then proposes an ordinary
//! pop, and waits again if another client was faster.
//!
//! The waiters of a list or sorted set take turns in the order of their arrival. Only the first one
//! that has no pop in flight is woken. It passes the turn on as soon as its pop is in the log, so
//! that many pops can share one fsync. All waiters of a stream are woken, because all may read it.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use super::lock;
use crate::encoding::databases::DATABASE_COUNT;
use crate::encoding::head::Kind;
use crate::state::events::Events;

/// The way in which `CLIENT UNBLOCK` ends a wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interrupt {
    /// As if the timeout had passed.
    Timeout,
    /// With an error.
    Error,
}

/// One blocked client.
#[derive(Debug)]
pub struct Waiter {
    kind: Kind,
    /// Whether its pop is in flight. This changes only while the registry is locked.
    is_popping: AtomicBool,
    signal: Mutex<Signal>,
}

#[derive(Debug, Default)]
struct Signal {
    is_woken: bool,
    /// Whether it has decided to run its command, after which it cannot be interrupted.
    is_claimed: bool,
    interrupt: Option<Interrupt>,
    waker: Option<Waker>,
}

impl Waiter {
    /// Ends the wait. Returns false if the client is already being served or was interrupted.
    pub fn interrupt(&self, interrupt: Interrupt) -> bool {
        let mut signal = lock(&self.signal);
        if signal.is_claimed || signal.interrupt.is_some() {
            return false;
        }
        signal.interrupt = Some(interrupt);
        drop(signal);
        self.wake();
        true
    }

    fn wake(&self) {
        let mut signal = lock(&self.signal);
        signal.is_woken = true;
        if let Some(waker) = signal.waker.take() {
            waker.wake();
        }
    }
}

/// The waiters of one key, by the number of their ticket.
type Line = BTreeMap<u64, Arc<Waiter>>;

/// Wakes the waiters whose turn it is.
fn wake_next(line: &Line) {
    let idle = |kind| {
        let of_kind = line.values().filter(move |waiter| waiter.kind == kind);
        of_kind.filter(|waiter| !waiter.is_popping.load(Ordering::Relaxed))
    };
    let first = idle(Kind::List).take(1).chain(idle(Kind::SortedSet).take(1));
    first.for_each(|waiter| waiter.wake());
}

#[derive(Debug, Default)]
struct Registry {
    lines: [HashMap<Vec<u8>, Line>; DATABASE_COUNT],
    last_number: u64,
}

/// All blocked clients of one node.
#[derive(Debug, Default)]
pub struct Waiters {
    registry: Mutex<Registry>,
}

impl Waiters {
    /// Puts a client at the end of the line of each key, to wait for a value of type `kind`.
    pub fn register(self: &Arc<Self>, database: usize, kind: Kind, keys: Vec<Vec<u8>>) -> Ticket {
        let waiter = Arc::new(Waiter { kind, is_popping: false.into(), signal: Mutex::default() });
        let mut registry = lock(&self.registry);
        registry.last_number += 1;
        let number = registry.last_number;
        for key in &keys {
            registry.lines[database].entry(key.clone()).or_default().insert(number, waiter.clone());
        }
        Ticket { waiters: self.clone(), waiter, number, database, keys }
    }

    /// Wakes the waiters of the keys that have changed.
    pub(crate) fn wake(&self, events: &Events) {
        let registry = lock(&self.registry);
        for event in events.iter() {
            if let Some(line) = registry.lines[event.database].get(event.key) {
                wake_next(line);
                let readers = line.values().filter(|waiter| waiter.kind == Kind::Stream);
                readers.for_each(|waiter| waiter.wake());
            }
        }
    }

    /// Wakes all waiters, after keys have changed without events.
    pub(crate) fn wake_all(&self) {
        let registry = lock(&self.registry);
        let lines = registry.lines.iter().flat_map(HashMap::values);
        lines.flat_map(Line::values).for_each(|waiter| waiter.wake());
    }
}

/// A client's place in the lines of its keys. Dropping it passes the turn on.
#[derive(Debug)]
pub struct Ticket {
    waiters: Arc<Waiters>,
    waiter: Arc<Waiter>,
    number: u64,
    database: usize,
    keys: Vec<Vec<u8>>,
}

impl Ticket {
    /// Returns the handle through which other clients can interrupt the wait.
    pub fn waiter(&self) -> &Arc<Waiter> {
        &self.waiter
    }

    /// Returns the keys.
    pub fn keys(&self) -> &[Vec<u8>] {
        &self.keys
    }

    /// If it is this client's turn for `key`, returns the number of pops in flight before it.
    pub fn turn(&self, key: &[u8]) -> Option<u64> {
        let registry = lock(&self.waiters.registry);
        let before = registry.lines[self.database].get(key)?.range(..self.number);
        let mut rivals = before.filter(|(_, other)| other.kind == self.waiter.kind);
        rivals.try_fold(0, |pops, (_, other)| {
            other.is_popping.load(Ordering::Relaxed).then_some(pops + 1)
        })
    }

    /// Is ready once after each wake-up.
    pub fn poll_woken(&self, context: &Context<'_>) -> Poll<()> {
        let mut signal = lock(&self.waiter.signal);
        if std::mem::take(&mut signal.is_woken) {
            return Poll::Ready(());
        }
        signal.waker = Some(context.waker().clone());
        Poll::Pending
    }

    /// Prevents interrupts until [`release`](Self::release).
    ///
    /// # Errors
    ///
    /// If the wait has already been interrupted.
    pub fn claim(&self) -> Result<(), Interrupt> {
        let mut signal = lock(&self.waiter.signal);
        signal.is_claimed = true;
        signal.interrupt.map_or(Ok(()), Err)
    }

    /// Passes the turn on. Call this when the pop has its place in the order of writes.
    pub fn begin_pop(&self) {
        let registry = lock(&self.waiters.registry);
        self.waiter.is_popping.store(true, Ordering::Relaxed);
        let lines = &registry.lines[self.database];
        self.keys.iter().filter_map(|key| lines.get(key)).for_each(wake_next);
    }

    /// Resumes waiting, in the original place, after nothing was found.
    pub fn release(&self) {
        lock(&self.waiter.signal).is_claimed = false;
        let _registry = lock(&self.waiters.registry);
        // The clients behind this one were told to leave an element for it, so look again.
        if self.waiter.is_popping.swap(false, Ordering::Relaxed) && self.waiter.kind != Kind::Stream
        {
            self.waiter.wake();
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let lines = &mut lock(&self.waiters.registry).lines[self.database];
        for key in &self.keys {
            let Some(line) = lines.get_mut(key) else { continue };
            line.remove(&self.number);
            wake_next(line);
            if line.is_empty() {
                lines.remove(key);
            }
        }
    }
}
