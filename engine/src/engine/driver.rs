//! Methods for servers that drive the WAL themselves, from an event loop or from commit threads.
//!
//! `Engine::append` only queues entries in the WAL. Normally a writer that waits for its entry also
//! writes and syncs the queue. A server's event loop must not wait, so it either submits the writes
//! and polls for their completion, or leaves them to threads that run `lead`. In both cases, the
//! WAL's durability hook applies the entries.

use crate::{Engine, Error, Result};

impl Engine {
    /// Processes completed WAL writes and applies their entries, without blocking.
    ///
    /// An event loop calls this when [`completion_fd`](strandline_wal::Wal::completion_fd) is
    /// readable, and then calls [`submit_due`](Engine::submit_due). The WAL must have been opened
    /// with [`events`](strandline_wal::Options::events).
    pub fn poll_completions(&self) {
        self.inner.wal.poll_completions();
    }

    /// Submits pending WAL writes without blocking. An event loop calls this at the end of each
    /// iteration in which it appended entries or processed completions.
    ///
    /// # Errors
    ///
    /// The error that stopped the WAL. The state machine has been notified of it.
    pub fn submit_due(&self) -> Result<()> {
        self.stepped(self.inner.wal.submit_due())
    }

    /// Notifies the state machine if a call of the WAL has failed.
    pub(super) fn stepped(&self, result: strandline_wal::Result<()>) -> Result<()> {
        result.map_err(|error| {
            let error = Error::from(error);
            self.inner.committer.log_failed(&error);
            error
        })
    }

    /// Acts as a leader of the WAL's group commit, which is unrelated to a Raft leader: it writes
    /// and syncs the entries of other threads. Returns when the store is closed, or when the WAL
    /// dismisses its leaders.
    ///
    /// # Errors
    ///
    /// The error that stopped the WAL. The state machine has been notified of it.
    pub fn lead(&self) -> Result<()> {
        self.stepped(self.inner.wal.lead())
    }
}
