//! Counts unsent replies and messages, incomplete and blocked requests, open transactions,
//! subscriptions and the tables of client tracking against `maxmemory-clients`.
//!
//! A reply may be larger than the whole budget, and a client that reads it promptly holds it only
//! briefly. The pressure therefore has three steps:
//!
//! | held | consequence for the clients that hold the most |
//! |---|---|
//! | more than the budget | Those that have stopped reading or sending are disconnected. |
//! | twice the budget, by others | A large read waits. The proxy refuses the rest of a pipeline. |
//! | four times the budget, by others | They are disconnected, even if they read. |
//!
//! A blocked or paused client counts as one that has stopped. The tables of client tracking belong
//! to no single client. They invalidate keys to stay within half of the budget. A leader cannot
//! disconnect the clients of other nodes, so it refuses their blocking commands above the budget.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A client that holds at most this many bytes is left alone. `maxclients` bounds their sum.
pub const UNCOUNTED_LEN: usize = 64 << 10;
/// A client that holds at most this many bytes is left alone while it reads or sends.
const SMALL_LEN: usize = 1 << 20;

/// The memory that all clients hold.
#[derive(Debug, Default)]
pub struct ClientMemory {
    /// `maxmemory-clients`, in bytes, or 0 for no limit.
    budget: AtomicUsize,
    total: AtomicUsize,
    holders: AtomicUsize,
    /// The part of `total` that is in [shares for gathering](Self::share_for_gathering).
    gathered: AtomicUsize,
    /// The bytes in the tables of client tracking. They are not part of `total`, which decides who
    /// is among the largest clients.
    tracked: AtomicUsize,
    /// The bytes in [reservations](Self::reserve), which are not part of `total` either.
    reserved: AtomicUsize,
}

impl ClientMemory {
    /// Sets the budget in bytes. 0 is no limit.
    pub fn set_budget(&self, bytes: usize) {
        self.budget.store(bytes, Ordering::Relaxed);
    }

    /// Returns the most bytes that the tables of client tracking may hold together.
    pub fn tracked_len_max(&self) -> usize {
        match self.budget.load(Ordering::Relaxed) {
            0 => usize::MAX,
            budget => budget / 2,
        }
    }

    /// Sets the bytes that the tables of client tracking hold.
    pub fn set_tracked(&self, len: usize) {
        self.tracked.store(len, Ordering::Relaxed);
    }

    /// Reserves `len` bytes for a client of another node, unless that exceeds the budget.
    pub(crate) fn reserve(self: &Arc<Self>, len: usize) -> Option<Reservation> {
        self.reserved.fetch_add(len, Ordering::Relaxed);
        let reservation = Reservation { memory: self.clone(), len };
        (!self.exceeds(1, 0)).then_some(reservation)
    }

    /// Returns an empty share for one client.
    pub fn share(self: &Arc<Self>) -> MemoryShare {
        self.holders.fetch_add(1, Ordering::Relaxed);
        MemoryShare { memory: self.clone(), len: 0, is_gathering: false }
    }

    /// Returns an empty share for the replies that the proxy gathers. They are sent only when the
    /// later reads of their pipeline have run, so no read may wait for them.
    pub fn share_for_gathering(self: &Arc<Self>) -> MemoryShare {
        let mut share = self.share();
        share.is_gathering = true;
        share
    }

    /// Returns whether a new reply of `len` bytes should wait until others have been sent.
    pub fn must_wait(&self, len: usize) -> bool {
        len > SMALL_LEN && self.exceeds(2, self.gathered.load(Ordering::Relaxed))
    }

    /// Returns whether more than `times` the budget is held, apart from `own` bytes.
    fn exceeds(&self, times: usize, own: usize) -> bool {
        let budget = self.budget.load(Ordering::Relaxed);
        let sums = [&self.total, &self.tracked, &self.reserved];
        let held: usize = sums.iter().map(|sum| sum.load(Ordering::Relaxed)).sum();
        let others = held.saturating_sub(own);
        budget != 0 && others > budget.saturating_mul(times)
    }
}

/// The memory that a client of another node holds here. Dropping it releases the bytes.
#[derive(Debug)]
pub(crate) struct Reservation {
    memory: Arc<ClientMemory>,
    len: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.memory.reserved.fetch_sub(self.len, Ordering::Relaxed);
    }
}

/// The memory that one client holds. Dropping it releases the share.
#[derive(Debug)]
pub struct MemoryShare {
    memory: Arc<ClientMemory>,
    len: usize,
    is_gathering: bool,
}

impl MemoryShare {
    /// Sets the share to `len` bytes.
    pub fn set(&mut self, len: usize) {
        let before = std::mem::replace(&mut self.len, len);
        if len == before {
            return;
        }

        let ClientMemory { total, gathered, .. } = &*self.memory;
        for sum in [total].into_iter().chain(self.is_gathering.then_some(gathered)) {
            sum.fetch_add(len, Ordering::Relaxed);
            sum.fetch_sub(before, Ordering::Relaxed);
        }
    }

    /// Returns whether the client must not be given more.
    pub fn must_stop_growing(&self) -> bool {
        self.len > SMALL_LEN && self.is_among_largest() && self.memory.exceeds(2, self.len)
    }

    /// Returns whether the client must be disconnected.
    pub fn must_leave(&self, is_reading: bool) -> bool {
        let (spared_len, times, own) =
            if is_reading { (SMALL_LEN, 4, self.len) } else { (UNCOUNTED_LEN, 1, 0) };
        self.len > spared_len && self.is_among_largest() && self.memory.exceeds(times, own)
    }

    fn is_among_largest(&self) -> bool {
        let holders = self.memory.holders.load(Ordering::Relaxed);
        self.len.saturating_mul(holders) >= self.memory.total.load(Ordering::Relaxed)
    }
}

impl Drop for MemoryShare {
    fn drop(&mut self) {
        self.set(0);
        self.memory.holders.fetch_sub(1, Ordering::Relaxed);
    }
}
