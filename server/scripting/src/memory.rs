//! Shares one memory limit among the interpreters of a node.
//!
//! A script that needs much memory waits for a *turn*, and may then fill its interpreter. There are
//! as many turns as full interpreters fit into the limit. A script with a turn never waits for
//! another script, so there is no deadlock. Idle interpreters together keep half of the limit.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{self, ThreadId};
use std::time::Duration;

use strandline_disk::sync::lock;

use crate::MEMORY_MAX;

/// The bytes that any idle interpreter may keep. An ordinary script thus takes no lock here.
const UNCOUNTED_LEN: usize = 1 << 20;

/// The time after which a waiting script checks its kill switch again.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The memory of all interpreters of a node.
#[derive(Debug, Default)]
pub(crate) struct Pool {
    /// The limit in bytes, or 0 if there is none.
    len_max: AtomicUsize,
    /// The bytes that the interpreters keep between runs.
    kept_len: Mutex<usize>,
    /// The threads that have a turn, followed by those that wait for one.
    queue: Mutex<Vec<ThreadId>>,
    turn_ended: Condvar,
}

impl Pool {
    pub(crate) fn set_len_max(&self, len: usize) {
        self.len_max.store(len, Ordering::Relaxed);
    }

    pub(crate) fn len_max(&self) -> usize {
        match self.len_max.load(Ordering::Relaxed) {
            0 => usize::MAX,
            len => len,
        }
    }

    #[cfg(test)]
    pub(crate) fn queue_len(&self) -> usize {
        lock(&self.queue).len()
    }
}

/// The part of a pool that the interpreter of one thread has taken. Dropping it gives that back.
#[derive(Debug, Default)]
pub(crate) struct Share {
    pool: Arc<Pool>,
    kept_len: usize,
    /// Its entry in the queue, while it has a turn.
    turn: Option<ThreadId>,
}

impl Share {
    pub(crate) fn join(&mut self, pool: &Arc<Pool>) {
        if !Arc::ptr_eq(&self.pool, pool) {
            *self = Self { pool: pool.clone(), kept_len: 0, turn: None };
        }
    }

    pub(crate) fn has_turn(&self) -> bool {
        self.turn.is_some()
    }

    /// Waits until it has a turn, or `check` fails.
    pub(crate) fn take_turn<E>(&mut self, check: impl Fn() -> Result<(), E>) -> Result<(), E> {
        if self.has_turn() {
            return Ok(());
        }

        let id = thread::current().id();
        let turns = (self.pool.len_max() / MEMORY_MAX).max(1);
        let mut queue = lock(&self.pool.queue);
        queue.push(id);
        while !queue.iter().take(turns).any(|other| *other == id) {
            check().inspect_err(|_| queue.retain(|other| *other != id))?;
            let woken = self.pool.turn_ended.wait_timeout(queue, POLL_INTERVAL);
            queue = woken.unwrap_or_else(PoisonError::into_inner).0;
        }
        self.turn = Some(id);
        Ok(())
    }

    /// Ends the turn if the idle interpreter may keep `len` bytes, and returns whether it may.
    pub(crate) fn keep(&mut self, len: usize) -> bool {
        let len = len.saturating_sub(UNCOUNTED_LEN);
        if len > 0 || self.kept_len > 0 {
            let mut total = lock(&self.pool.kept_len);
            let wanted = *total - self.kept_len + len;
            if len > 0 && wanted > self.pool.len_max() / 2 {
                return false;
            }
            *total = wanted;
            self.kept_len = len;
        }

        if let Some(id) = self.turn.take() {
            lock(&self.pool.queue).retain(|other| *other != id);
            self.pool.turn_ended.notify_all();
        }
        true
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.keep(0);
    }
}
