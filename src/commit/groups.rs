//! Lets one thread commit the small writes of several, when more threads write than is useful.
//!
//! Each write passes the WAL, the history, the journal and the applier. Their memory has to move to
//! the core of every writer in turn, and their locks put the other writers to sleep. Only the few
//! threads that have a *permit* therefore go there at once. The others queue in *write groups* and
//! sleep. One thread, the *leader*, then commits a whole group for its *members*:
//!
//! 1. A writer takes a free permit, if there is one, and commits alone.
//! 2. Otherwise it joins the last group in the queue, or starts another if that is full.
//! 3. A permit that is given up goes to the oldest group without one, whose first thread is woken.
//! 4. That thread takes its group from the queue, commits it, and wakes the other members.
//!
//! A thread needs longer to wake than a write needs to commit, and far longer if all cores are
//! busy. A writer that arrives between steps 3 and 4 therefore adds its write to that group and
//! leads it itself. The thread that was woken then remains a member. Without this, all permits
//! could belong to sleeping threads, and every running thread would have to sleep behind them.
//!
//! ```text
//!           have a permit    wait for one
//! queue:   | a b c d |  e f | g h i j | k |      <- a writer joins here if no group has a permit
//!               ^
//!               the next thread to arrive, or `a`, leads this group
//! ```
//!
//! No write starves, because groups get their permits in order of arrival. The queue needs no
//! limit, because each write in it has a blocked thread. Async writes never come here.
//!
//! No other lock is taken under the lock of the queue. `engine/models` compiles this file with the
//! types of the model checker loom, which is why writes and their outcomes are type parameters.

use std::collections::VecDeque;
use std::sync::{Arc, PoisonError};
#[cfg(not(models))]
use std::sync::{Mutex, MutexGuard, OnceLock};

#[cfg(models)]
use loom::sync::{Mutex, MutexGuard};
use strandline_disk::canary;

#[cfg(models)]
use crate::groups_model::OnceLock;

/// How many threads may append at once, and how many writes may wait in one group.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    pub permits: usize,
    pub group_len_max: usize,
}

/// The permits, and the writes of type `W` that wait for one. Each gets an outcome of type `O`.
///
/// The alignment keeps other data out of its cache lines, to which every writer writes.
#[repr(align(128))]
pub(crate) struct Groups<W, O>(Mutex<Queue<W, O>>);

struct Queue<W, O> {
    limits: Limits,
    /// The permits that no thread and no group has. While there is one, no group lacks a permit.
    free: usize,
    /// The groups without a leader, oldest first.
    groups: VecDeque<Group<W, O>>,
    /// The number of groups at the front that have a permit.
    permitted: usize,
}

struct Group<W, O> {
    writes: Vec<W>,
    signals: Arc<Signals<O>>,
}

/// The events for which the threads of a group sleep.
struct Signals<O> {
    /// Only the first thread waits for this.
    has_permit: OnceLock<()>,
    /// In the order of the writes. It is empty if the leader has panicked.
    outcomes: OnceLock<Vec<O>>,
}

/// What a writer has to do after [`Groups::join`].
pub(crate) enum Role<'a, W, O> {
    /// It commits only its own write.
    Alone(Permit<'a, W, O>, W),
    /// It commits the writes of a group, which include its own.
    Leader(Permit<'a, W, O>, Vec<W>, Leader<O>),
    /// A leader has handled its write. There is no outcome if that leader has panicked.
    Member(Option<O>),
}

impl<W, O> Groups<W, O> {
    pub(crate) fn new(limits: Limits) -> Self {
        Self(Mutex::new(Queue {
            limits,
            free: limits.permits,
            groups: VecDeque::new(),
            permitted: 0,
        }))
    }

    /// Ignores poisoning, because no change to the queue can panic halfway.
    fn lock(&self) -> MutexGuard<'_, Queue<W, O>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of permits that are in use, plus that of the writes in the queue.
    #[cfg(any(test, models))]
    pub(crate) fn len(&self) -> usize {
        let queue = self.lock();
        let waiting: usize = queue.groups.iter().map(|group| group.writes.len()).sum();
        queue.limits.permits - queue.free + waiting
    }
}

impl<W, O: Copy> Groups<W, O> {
    /// Blocks until this thread has a permit, or a leader has handled `write`.
    pub(crate) fn join(&self, write: W) -> Role<'_, W, O> {
        let mut queue = self.lock();
        if let Some(mut group) = queue.take_permitted(0) {
            drop(queue);
            let own = group.writes.len();
            group.writes.push(write);
            return self.lead(group, own);
        }
        if queue.free > 0 {
            assert!(queue.groups.is_empty(), "no writer overtakes a group that lacks a permit");
            queue.free -= 1;
            return Role::Alone(Permit(self), write);
        }

        let (signals, own) = queue.push(write);
        drop(queue);

        if own == 0 {
            signals.has_permit.wait();

            // Another writer may have taken the group, and its permit with it. The lock decides
            // who leads, so that no write is committed twice.
            let mut queue = self.lock();
            let is_own = |group: &Group<W, O>| Arc::ptr_eq(&group.signals, &signals);
            let position = queue.groups.iter().position(is_own);
            if let Some(group) = position.and_then(|position| queue.take_permitted(position)) {
                return self.lead(group, own);
            }
        }
        Role::Member(signals.outcomes.wait().get(own).copied())
    }

    fn lead(&self, Group { writes, signals }: Group<W, O>, own: usize) -> Role<'_, W, O> {
        let leader = Leader { signals, len: writes.len(), own };
        Role::Leader(Permit(self), writes, leader)
    }
}

impl<W, O> Queue<W, O> {
    /// Adds a write. Returns the signals of its group, and its position in that group.
    fn push(&mut self, write: W) -> (Arc<Signals<O>>, usize) {
        let len_max = self.limits.group_len_max;
        if self.groups.back().is_none_or(|group| group.writes.len() == len_max) {
            let signals = Signals { has_permit: OnceLock::new(), outcomes: OnceLock::new() };
            let writes = Vec::with_capacity(len_max + 1);
            self.groups.push_back(Group { writes, signals: Arc::new(signals) });
        }

        let group = self.groups.back_mut().expect("the last group has room");
        group.writes.push(write);
        (Arc::clone(&group.signals), group.writes.len() - 1)
    }

    /// Removes the group at `position` if it has a permit, which then belongs to the caller.
    fn take_permitted(&mut self, position: usize) -> Option<Group<W, O>> {
        if position >= self.permitted {
            return None;
        }
        self.permitted -= 1;
        self.groups.remove(position)
    }
}

/// The right to append. Dropping it, also by a panic, passes it on.
///
/// Its owner must drop it before it waits for anything that does not delay all writers anyway.
pub(crate) struct Permit<'a, W, O>(&'a Groups<W, O>);

impl<W, O> Drop for Permit<'_, W, O> {
    fn drop(&mut self) {
        // A writer looks for a permit and joins the queue under one hold of this lock. It thus
        // finds this permit free, or its group is found here.
        let mut queue = self.0.lock();
        let next =
            queue.groups.get(queue.permitted).filter(|_| !canary!("library/permit-not-passed-on"));
        let Some(signals) = next.map(|group| Arc::clone(&group.signals)) else {
            queue.free += 1;
            return;
        };
        queue.permitted += 1;

        // Waking is a system call, so it is made without the lock.
        drop(queue);
        let _ = signals.has_permit.set(());
    }
}

/// The duty to wake the members of a group. Dropping it wakes them without an outcome.
pub(crate) struct Leader<O> {
    signals: Arc<Signals<O>>,
    /// The number of writes.
    len: usize,
    /// The position of this thread's write.
    own: usize,
}

impl<O: Copy> Leader<O> {
    /// Wakes the members with one outcome for each write, and returns that of this thread's write.
    pub(crate) fn answer(self, outcomes: Vec<O>) -> O {
        assert_eq!(outcomes.len(), self.len, "each write has an outcome");
        let own = outcomes[self.own];
        let _ = self.signals.outcomes.set(outcomes);
        own
    }
}

impl<O> Drop for Leader<O> {
    fn drop(&mut self) {
        // This has no effect after `answer`.
        if !canary!("library/members-of-failed-leader-not-woken") {
            let _ = self.signals.outcomes.set(Vec::new());
        }
    }
}
