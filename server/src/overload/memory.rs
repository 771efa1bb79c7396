//! Counts unsent replies and messages, and incomplete requests, against `maxmemory-clients`.
//!
//! A reply may be larger than the whole budget, and a client that reads it promptly holds it only
//! briefly. The pressure therefore has three steps:
//!
//! | held | consequence for the clients that hold the most |
//! |---|---|
//! | more than the budget | Those that have stopped reading or sending are disconnected. |
//! | twice the budget, by others | A large read waits. The proxy refuses the rest of a pipeline. |
//! | four times the budget, by others | They are disconnected, even if they read. |

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A client whose buffers hold at most this many bytes is left alone.
pub const SMALL_LEN: usize = 1 << 20;

/// The memory that all clients hold.
#[derive(Debug, Default)]
pub struct ClientMemory {
    /// `maxmemory-clients`, in bytes, or 0 for no limit.
    budget: AtomicUsize,
    total: AtomicUsize,
    holders: AtomicUsize,
}

impl ClientMemory {
    /// Sets the budget in bytes. 0 is no limit.
    pub fn set_budget(&self, bytes: usize) {
        self.budget.store(bytes, Ordering::Relaxed);
    }

    /// Returns an empty share for one client.
    pub fn share(self: &Arc<Self>) -> MemoryShare {
        self.holders.fetch_add(1, Ordering::Relaxed);
        MemoryShare { memory: self.clone(), len: 0 }
    }

    /// Returns whether a new reply of `len` bytes should wait until others have been sent.
    pub fn must_wait(&self, len: usize) -> bool {
        len > SMALL_LEN && self.exceeds(2, 0)
    }

    /// Returns whether more than `times` the budget is held, apart from `own` bytes.
    fn exceeds(&self, times: usize, own: usize) -> bool {
        let budget = self.budget.load(Ordering::Relaxed);
        let others = self.total.load(Ordering::Relaxed).saturating_sub(own);
        budget != 0 && others > budget.saturating_mul(times)
    }
}

/// The memory that one client holds. Dropping it releases the share.
#[derive(Debug)]
pub struct MemoryShare {
    memory: Arc<ClientMemory>,
    len: usize,
}

impl MemoryShare {
    /// Sets the share to `len` bytes.
    pub fn set(&mut self, len: usize) {
        if len != self.len {
            self.memory.total.fetch_add(len, Ordering::Relaxed);
            self.memory.total.fetch_sub(std::mem::replace(&mut self.len, len), Ordering::Relaxed);
        }
    }

    /// Returns whether the client must not be given more.
    pub fn must_stop_growing(&self) -> bool {
        self.is_among_largest() && self.memory.exceeds(2, self.len)
    }

    /// Returns whether the client must be disconnected.
    pub fn must_leave(&self, is_reading: bool) -> bool {
        let (times, own) = if is_reading { (4, self.len) } else { (1, 0) };
        self.is_among_largest() && self.memory.exceeds(times, own)
    }

    fn is_among_largest(&self) -> bool {
        let holders = self.memory.holders.load(Ordering::Relaxed);
        self.len > SMALL_LEN
            && self.len.saturating_mul(holders) >= self.memory.total.load(Ordering::Relaxed)
    }
}

impl Drop for MemoryShare {
    fn drop(&mut self) {
        self.set(0);
        self.memory.holders.fetch_sub(1, Ordering::Relaxed);
    }
}
