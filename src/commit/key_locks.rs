//! Locks on keys, with a time limit, that keep a contended transaction from starving.
//!
//! After a conflict, `Db::transact` acquires a *key lock* before it runs its closure again. The
//! `Writer` checks other writes with `blocks`, and makes them request a lock too if they would
//! disturb that closure.
//!
//! All requests are in one wait queue, where they stay until their lock is released. Each has a
//! [`Claim`]: the keys that its owner expects to read and to write. Two claims conflict if one
//! reads what the other writes. A request is granted when no earlier claim conflicts with it, so
//! locks on unrelated keys are held at the same time:
//!
//! ```text
//! request 1: reads a, writes a    granted
//! request 2: reads b, writes b    granted
//! request 3: writes a             waits for request 1
//! ```
//!
//! In a replicated store, the queue also has the claims that any node has announced in the log.
//!
//! A command cannot claim its keys, because they are not known before it runs. Instead, once a
//! command has changed a key that a request has claimed to read, that request is *contested*, and
//! all later commands wait for it.
//!
//! The holder of a lock runs a program's closure, which may wait for a thread that is in the queue.
//! The holder may also be on a node that has died. Every lock therefore has a time limit, and
//! safety must never depend on a lock.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::thread::Thread;
use std::time::{Duration, Instant};

use strandline_disk::runtime::Runtime;

use super::history::{ReadSet, WriteSet};
use super::lock;

/// The shortest time limit of a lock. It is far more than a short transaction or a write needs.
pub(crate) const TIME_LIMIT_MIN: Duration = Duration::from_millis(100);

/// A larger set of keys in a claim is replaced by one range for each keyspace.
const CLAIM_SIZE_MAX: usize = 1 << 20;

/// The claims of other nodes are ignored while the queue has this many requests.
#[cfg(feature = "replicated")]
const REQUESTS_MAX: usize = 256;

/// The keys that a write expects to read and to change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Claim {
    pub reads: ReadSet,
    pub writes: ReadSet,
}

impl Claim {
    /// Adds keys to the claim.
    pub(crate) fn extend(&mut self, reads: &ReadSet, writes: &ReadSet) {
        for (own, more) in [(&mut self.reads, reads), (&mut self.writes, writes)] {
            let all = ReadSet::new(own.ranges().iter().chain(more.ranges()).cloned());
            *own = if all.size() > CLAIM_SIZE_MAX { all.hull() } else { all };
        }
    }

    fn conflicts_with(&self, other: &Claim) -> bool {
        self.reads.overlaps(&other.writes) || self.writes.overlaps(&other.reads)
    }
}

/// Identifies a lock request on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LockId {
    /// The random number of the open store that made the request.
    pub origin: u64,
    pub ticket: u64,
}

/// The wait queue of a store's key locks.
pub(crate) struct KeyLocks {
    runtime: Runtime,
    origin: u64,
    last_ticket: AtomicU64,
    queue: Mutex<Vec<Request>>,
    /// The length of `queue`. It is usually 0, and writes then do not lock the mutex.
    len: AtomicUsize,
    /// Counts the granted locks, so that a waiting thread can notice one without the mutex.
    grants: AtomicU64,
}

/// A request for a lock, which is either waiting or granted.
struct Request {
    id: LockId,
    /// The owner, if it is in this process.
    thread: Option<Thread>,
    claim: Claim,
    time_limit: Duration,
    /// When the lock expires, or `None` while the request is still waiting.
    deadline: Option<Instant>,
    is_contested: bool,
}

impl Request {
    fn new(id: LockId, thread: Option<Thread>, claim: Claim, time_limit: Duration) -> Self {
        Self { id, thread, claim, time_limit, deadline: None, is_contested: false }
    }

    fn is_of_this_thread(&self) -> bool {
        self.thread.as_ref().is_some_and(|thread| thread.id() == std::thread::current().id())
    }
}

impl KeyLocks {
    pub(crate) fn new() -> Self {
        let runtime = Runtime::current();
        Self {
            origin: runtime.random(),
            runtime,
            last_ticket: 0.into(),
            queue: Mutex::default(),
            len: 0.into(),
            grants: 0.into(),
        }
    }

    pub(crate) fn new_id(&self) -> LockId {
        LockId { origin: self.origin, ticket: self.last_ticket.fetch_add(1, Ordering::Relaxed) }
    }

    /// Waits until the lock is granted. It is then held for at most `time_limit`. A request that is
    /// already in the queue keeps its position.
    pub(crate) fn acquire(&self, id: LockId, claim: &Claim, time_limit: Duration) {
        assert_eq!(id.origin, self.origin, "a thread waits only for a lock of its own store");
        assert!(
            time_limit >= TIME_LIMIT_MIN,
            "no lock is granted and expires while a waiter sleeps"
        );

        let thread = Some(std::thread::current());
        let request = Request::new(id, thread, claim.clone(), time_limit);
        let is_waiting = |request: &Request| request.id == id && request.deadline.is_none();

        let mut may_spin = true;
        let mut queue = self.update(|queue| put(queue, request));
        while queue.iter().any(is_waiting) {
            // No thread is woken when a lock expires, so sleep only until the next deadline. A lock
            // that is granted during the sleep does not expire for at least `TIME_LIMIT_MIN`, so
            // its deadline is not missed either.
            let ends = queue.iter().filter_map(|request| request.deadline);
            let left = ends.map(|end| end.saturating_duration_since(self.runtime.now()));
            let pause = left.fold(TIME_LIMIT_MIN, Duration::min);

            // A short transaction holds its lock for less time than this thread needs to wake. With
            // more requests than cores, spinning would take the processor from the holder.
            let spins =
                std::mem::take(&mut may_spin) && queue.len() <= strandline_disk::pool::cores();
            let grants = self.grants.load(Ordering::Relaxed);
            drop(queue);
            if !(spins && self.runtime.spin_until(|| self.grants.load(Ordering::Relaxed) != grants))
            {
                self.runtime.park_timeout(pause);
            }
            queue = self.update(|_| ());
        }
    }

    /// Adds or renews a claim from the replicated log.
    #[cfg(feature = "replicated")]
    pub(crate) fn announce(&self, id: LockId, claim: Claim, time_limit: Duration) {
        drop(self.update(|queue| {
            let known = queue.iter().find(|request| request.id == id);
            if known.is_some() || queue.len() < REQUESTS_MAX {
                let thread = known.and_then(|request| request.thread.clone());
                put(queue, Request::new(id, thread, claim, time_limit));
            }
        }));
    }

    /// Removes a request from the queue. This does nothing if its lock has already expired.
    pub(crate) fn release(&self, id: LockId) {
        drop(self.update(|queue| queue.retain(|request| request.id != id)));
    }

    /// Returns whether a write would change a key that an earlier request has claimed to read. If
    /// this thread has no request, all requests count as earlier.
    pub(crate) fn blocks(&self, write_set: &WriteSet) -> bool {
        if !self.has_requests() {
            return false;
        }
        let queue = self.update(|_| ());
        let mut earlier = queue.iter().take_while(|request| !request.is_of_this_thread());
        earlier.any(|request| request.claim.reads.intersects(write_set))
    }

    /// Returns whether any lock is held or requested.
    pub(crate) fn has_requests(&self) -> bool {
        self.len.load(Ordering::Acquire) > 0
    }

    /// Marks as contested the requests that have claimed to read a key that a command has written.
    pub(crate) fn contest(&self, write_set: &WriteSet) {
        if self.has_requests() {
            for request in lock(&self.queue).iter_mut() {
                request.is_contested |= request.claim.reads.intersects(write_set);
            }
        }
    }

    /// Returns a claim that conflicts with all contested requests, if there are any.
    pub(crate) fn claim_of_command(&self) -> Option<Claim> {
        if !self.has_requests() {
            return None;
        }

        let mut claim: Option<Claim> = None;
        for request in self.update(|_| ()).iter().filter(|request| request.is_contested) {
            claim.get_or_insert_default().extend(&ReadSet::default(), &request.claim.reads);
        }
        claim
    }

    /// Returns whether this thread holds a lock, or has requested one.
    pub(crate) fn has_key_lock(&self) -> bool {
        self.has_requests() && lock(&self.queue).iter().any(Request::is_of_this_thread)
    }

    /// Releases the expired locks, changes the queue, and grants the requests that need not wait.
    fn update(&self, change: impl FnOnce(&mut Vec<Request>)) -> MutexGuard<'_, Vec<Request>> {
        let mut queue = lock(&self.queue);
        let now = self.runtime.now();
        while let Some(expired) =
            queue.iter().find(|request| request.deadline.is_some_and(|end| end <= now))
        {
            // If the expired lock belongs to another node, that node has probably died. All its
            // requests are removed, because each would otherwise block the queue until its own time
            // limit.
            let expired = expired.id;
            let is_foreign = expired.origin != self.origin;
            queue.retain(|request| {
                request.id != expired && !(is_foreign && request.id.origin == expired.origin)
            });
        }
        change(&mut queue);

        for position in 0..queue.len() {
            let (earlier, rest) = queue.split_at_mut(position);
            let request = &mut rest[0];

            // Earlier requests count even while they wait. Otherwise a stream of small claims could
            // starve a large one.
            let conflicts = |other: &Request| other.claim.conflicts_with(&request.claim);
            if request.deadline.is_none() && !earlier.iter().rev().any(conflicts) {
                request.deadline = Some(now + request.time_limit);
                self.grants.fetch_add(1, Ordering::Relaxed);
                if !request.is_of_this_thread()
                    && let Some(thread) = &request.thread
                {
                    thread.unpark();
                }
            }
        }
        self.len.store(queue.len(), Ordering::Release);
        queue
    }
}

/// Adds a request at the end of the queue, or replaces the one with the same id in its position.
fn put(queue: &mut Vec<Request>, new: Request) {
    match queue.iter_mut().find(|request| request.id == new.id) {
        Some(request) => *request = Request { is_contested: request.is_contested, ..new },
        None => queue.push(new),
    }
}
