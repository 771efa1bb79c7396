//! Methods for servers that drive the WAL themselves, from an event loop or from commit threads.
//!
//! `Engine::append` only queues entries in the WAL. Normally a writer that waits for its entry also
//! writes and syncs the queue. A server's event loop must not wait, so it either submits the writes
//! and polls for their completion, or leaves them to threads that run `lead`. In both cases, the
//! WAL's durability hook applies the entries.

use super::Inner;
use crate::types::requests::Requests;
use crate::types::stage::Position;
use crate::{Engine, Error, Index, Result};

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

    /// Returns how far the syncs of the WAL have come.
    pub fn sync_position(&self) -> Position {
        let done = self.durable();
        let last = Index(self.log().last().0);
        Position { last, done, steps: self.log().disk_progress(), has_other_work: false }
    }

    /// Returns whether a failed write has stopped the WAL or the manifest. This does no I/O.
    pub fn has_failed_write(&self) -> bool {
        self.inner.background.has_failed_write()
    }

    /// Returns whether a disk error has stopped the store, and [`resume`](Engine::resume) may help.
    pub fn should_resume(&self) -> bool {
        self.inner.background.is_stopped() && self.can_resume()
    }

    /// Sets a function that is called after a disk error has stopped the store, and again every few
    /// seconds. It may run under any lock, so it should only wake a job. Only the first call of this
    /// method has an effect.
    pub fn on_failure(&self, wake: impl Fn() + Send + Sync + 'static) {
        self.inner.background.on_failure.get_or_init(|| Box::new(wake));
    }

    /// Returns why tables cannot be written, while writes are rejected with [`Error::Stalled`] for
    /// that reason. A full disk and corruption are reported elsewhere. This does no I/O.
    pub fn stall_error(&self) -> Option<String> {
        self.inner.background.stall_error()
    }

    /// Returns the reads of tables that have needed the disk.
    pub fn disk_reads(&self) -> &Requests {
        &self.inner.tree.cache.disk_reads
    }

    /// Returns false if the store has stopped for good, because an entry is corrupt or has failed
    /// in the state machine. Otherwise [`resume`](Engine::resume) succeeds once the disk works.
    pub fn can_resume(&self) -> bool {
        self.inner.committer.can_resume()
    }

    /// Continues after a [failed write](Engine::has_failed_write), a failed read of the WAL or a
    /// failed ingestion, if the disk works again.
    ///
    /// Unlike reopening, this discards nothing that is only in memory, and reads continue
    /// throughout. On return, every entry that was appended is durable, and a standalone store has
    /// applied it. That includes the entries whose outcome was reported as unknown. A replica must
    /// read its log again, which is empty if a failed [`install`](Engine::install) has taken effect.
    ///
    /// # Errors
    ///
    /// The same as [`Wal::resume`](strandline_wal::Wal::resume) and
    /// [`check_running`](Engine::check_running). The call may be repeated.
    pub fn resume(&self) -> Result<()> {
        if !self.can_resume() {
            return self.check_running();
        }

        let Inner { wal, tree, committer, background, .. } = &*self.inner;
        // The WAL goes first, because it notices a directory that has been replaced. An ingestion
        // that it applies can find the manifest still failed, and is then repeated below.
        self.stepped(wal.resume())?;
        tree.resume()?;
        if wal.last().0 < self.flushed().0 {
            self.reset_log(Index(self.flushed().0 + 1))?;
        }
        committer.resume(wal, &mut || background.relieve())?;
        background.resume();
        self.check_running()
    }

    /// Tells the state machine that its replica applies no entries until it is resumed.
    pub fn interrupt(&self, error: &Error) {
        self.inner.committer.log_failed(error);
    }

    /// Notifies the state machine if a call of the WAL has failed.
    pub(super) fn stepped(&self, result: strandline_wal::Result<()>) -> Result<()> {
        result.map_err(|error| {
            let error = Error::from(error);
            self.inner.committer.log_failed(&error);
            self.inner.background.report_failure();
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
