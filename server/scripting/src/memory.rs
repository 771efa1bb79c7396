//! Limits the memory that the interpreters of a node keep between runs.
//!
//! Together they keep half of the limit. The growth during a run counts as
//! [memory of its request](strandline_redis::memory).

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use strandline_disk::sync::lock;

/// The bytes that any idle interpreter may keep. An ordinary script thus takes no lock here.
const UNCOUNTED_LEN: usize = 1 << 20;

/// The memory of all interpreters of a node.
#[derive(Debug, Default)]
pub(crate) struct Pool {
    /// The limit in bytes, or 0 if there is none.
    len_max: AtomicUsize,
    /// The bytes that the interpreters keep between runs.
    kept_len: Mutex<usize>,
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
}

/// The part of a pool that the interpreter of one thread has taken. Dropping it gives that back.
#[derive(Debug, Default)]
pub(crate) struct Share {
    pool: Arc<Pool>,
    kept_len: usize,
}

impl Share {
    pub(crate) fn join(&mut self, pool: &Arc<Pool>) {
        if !Arc::ptr_eq(&self.pool, pool) {
            *self = Self { pool: pool.clone(), kept_len: 0 };
        }
    }

    /// Counts the `len` bytes of an idle interpreter, and returns whether it may keep them.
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
        true
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.keep(0);
    }
}
