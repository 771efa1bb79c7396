//! Methods for replicas. A replica appends to the WAL itself, reports the commit index, and decides
//! when the WAL is trimmed. See [`Commit::External`](crate::Commit).
//!
//! A replica that is too far behind, or whose tables are corrupt, receives a *checkpoint* as its
//! Raft snapshot. It calls `begin_install`, then `continue_install` until all tables are
//! hard-linked or copied into the store, and last `install` (see `recovery/install.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use strandline_wal::{Lsn, Wal};

use crate::engine::Inner;
use crate::manifest::edit::{Edit, Flushed};
use crate::{Checkpoint, CheckpointInstall, Engine, Index, InstallProgress, Result};

impl Engine {
    /// Marks all entries up to `index` as committed and applies those that are durable.
    ///
    /// Returns the applied index. It lags behind `index` while flushes cannot keep up or an
    /// ingestion lacks disk space, and the caller should then call again later.
    ///
    /// # Errors
    ///
    /// [`Error::Stopped`](crate::Error::Stopped) if an entry cannot be applied.
    /// [`Error::ReadOnly`](crate::Error::ReadOnly) or [`Error::Stalled`](crate::Error::Stalled) if
    /// tables cannot be written for a reason other than a full disk.
    pub fn commit(&self, index: Index) -> Result<Index> {
        // A stalled tree seals no memtable, so nothing else would wake the background jobs after a
        // failure.
        if self.inner.committer.apply_until(index)? || self.stalled() {
            self.inner.background.wake();
            self.inner.background.check()?;
        }
        Ok(self.applied())
    }

    /// Stops applying entries until the next call of [`commit`](Engine::commit). A replica calls
    /// this when it restarts its protocol and may know a lower commit index than before.
    pub fn forget_committed(&self) {
        self.inner.committer.forget_limit();
    }

    /// Removes the WAL entries after `last`.
    ///
    /// # Errors
    ///
    /// The same as [`Wal::truncate`].
    ///
    /// # Panics
    ///
    /// If `last` is below the applied index, because committed entries must never be removed.
    pub fn truncate(&self, last: Index) -> Result<()> {
        assert!(last >= self.applied(), "committed entries are never truncated");
        let truncated = self.inner.wal.truncate(Lsn(last.0));
        // The committer may have read ahead into the removed entries, and must not apply them. This
        // is needed even after an error, which may have left the WAL partly truncated.
        self.inner.committer.restart_reader(&self.inner.wal);
        Ok(truncated?)
    }

    /// Discards the whole WAL, so that the next entry gets index `first`. See [`Wal::reset`].
    ///
    /// # Errors
    ///
    /// The same as [`Wal::reset`] and [`confirm`](Engine::confirm).
    ///
    /// # Panics
    ///
    /// If there would be a gap between the flushed index and `first`.
    pub fn reset_log(&self, first: Index) -> Result<()> {
        assert!(first.0 <= self.flushed().0 + 1, "discarded entries must be flushed");
        // If a power cut brought back an older manifest, that state would need the discarded
        // entries.
        self.confirm()?;
        self.inner.tree.assert_log_may_start_at(first);
        let reset = self.inner.wal.reset(Lsn(first.0));
        self.inner.committer.restart_reader(&self.inner.wal);
        Ok(reset?)
    }

    /// Makes the manifest durable, so that a power cut cannot bring back an earlier state. This is
    /// needed if the disk was full when the store was opened.
    ///
    /// # Errors
    ///
    /// If the disk fails or is [still full](crate::Error::is_full).
    pub fn confirm(&self) -> Result<()> {
        self.inner.tree.confirm()
    }

    /// Trims the WAL up to `index`, but not beyond the flushed index or a [hold](Engine::hold_log).
    pub fn trim(&self, index: Index) {
        let Inner { wal, tree, background, .. } = &*self.inner;
        let last = background.holds.limit(index.min(tree.trimmable()), wal, tree);
        assert!(last <= tree.flushed(), "only flushed entries are trimmed");
        wal.trim(Lsn(last.0));
    }

    /// Starts a flush of all memtables in the background.
    pub fn request_flush(&self) {
        // Sealing fails after an entry could not be applied. The state is then about to be
        // replaced.
        if self.inner.committer.seal().is_ok() {
            self.inner.background.wake();
        }
    }

    /// Like [`request_flush`](Engine::request_flush), for a caller that calls repeatedly until the
    /// flushed index is high enough. It does nothing while a sealed memtable waits for its flush,
    /// because too many of them would stall writes.
    pub fn poll_flush(&self) {
        if self.inner.tree.state().sealed.is_empty() {
            self.request_flush();
        }
    }

    /// Tries to free space when the WAL is full. Flushes the memtables so that the WAL can be
    /// trimmed, and retries background work that failed or was postponed.
    pub fn request_room(&self) {
        let Inner { tree, committer, background, .. } = &*self.inner;
        // A crash may have lost an earlier trim, and no further flush would repeat it.
        background.trim();
        // Do not seal while a flush is pending, or every call would add a memtable.
        if tree.state().sealed.is_empty() {
            let _ = committer.seal();
        }
        background.wake();
    }

    /// Returns the state machine's state as of [`flushed`](Engine::flushed).
    pub fn machine_state(&self) -> Vec<u8> {
        self.inner.tree.machine_state()
    }

    /// Durably replaces the saved [`machine_state`](Engine::machine_state), and closes the store.
    /// This hands the data over to another state machine, which must open the store next.
    ///
    /// # Errors
    ///
    /// If the disk fails. The store then has either the old state or the new one.
    ///
    /// # Panics
    ///
    /// If an applied entry is not flushed.
    pub fn close_with_machine_state(&self, machine_state: Vec<u8>) -> Result<()> {
        let index = self.flushed();
        assert_eq!(index, self.applied(), "the state is flushed");
        let edit = Edit { flushed: Some(Flushed { index, machine_state }), ..Edit::default() };
        self.confirm()?;

        // If the store is closed already, another process may own the manifest (invariant E7a).
        let guard = self.inner.tree.storage.lock_for_changes()?;
        self.inner.tree.install(edit, &[], |_| ())?;
        drop(guard);
        self.close()
    }

    /// Returns a checkpoint of the flushed state. Its files are not removed while it exists.
    pub fn checkpoint(&self) -> Checkpoint {
        self.inner.tree.checkpoint()
    }

    /// Starts installing a checkpoint whose files are complete and synced in `staging`.
    ///
    /// # Errors
    ///
    /// If the checkpoint's manifest is corrupt or has a newer format.
    pub fn begin_install(&self, staging: &Path) -> Result<CheckpointInstall> {
        self.inner.tree.begin_install(staging)
    }

    /// Links more of the checkpoint's tables into the store and verifies at most one of them.
    /// Without hard links, it copies up to 8 MiB of one table instead. `checked` holds the names of
    /// the tables that this process has already verified.
    ///
    /// # Errors
    ///
    /// If the disk fails or has no room for the copies. The installation must then be abandoned.
    pub fn continue_install(
        &self,
        install: &mut CheckpointInstall,
        checked: &mut BTreeSet<String>,
    ) -> Result<InstallProgress> {
        self.inner.tree.continue_install(install, checked)
    }

    /// Returns the path of each table, keyed by the name that it has in checkpoints.
    pub fn files(&self) -> BTreeMap<String, PathBuf> {
        self.inner.tree.files()
    }

    /// Replaces the state, including the state machine's, with the checkpoint and resets the WAL to
    /// start after it. After a crash, the store opens with either the old state or the new one.
    ///
    /// # Errors
    ///
    /// If the disk fails. The store must then be resumed or reopened.
    pub fn install(&self, install: &CheckpointInstall) -> Result<()> {
        // The checkpoint must be durable before the WAL is discarded (invariant R12a). After a
        // crash between the two steps, opening finds a WAL that ends too early, and resets it.
        self.inner.committer.install(install)?;
        self.inner.background.wake();
        self.reset_log(Index(install.index().0 + 1))
    }

    /// Like [`install`](Engine::install), but keeps the WAL, which must agree with the checkpoint.
    ///
    /// # Errors
    ///
    /// If the disk fails. The store must then be resumed or reopened.
    pub fn install_under_log(&self, install: &CheckpointInstall) -> Result<()> {
        self.inner.committer.install(install)?;
        self.inner.background.wake();
        self.inner.committer.restart_reader(&self.inner.wal);
        Ok(())
    }

    /// Returns the first known corruption of the state. Reads of the affected data fail until a
    /// checkpoint is installed.
    pub fn corruption(&self) -> Option<strandline_wal::Error> {
        self.inner.tree.corruption()
    }

    /// Advances the [scrub](Engine::scrub) of the tables alone, for a replica that suspects them.
    /// Verifies about `len` more bytes and returns whether the last table has been reached.
    /// [`corruption`](Engine::corruption) reports the findings.
    pub fn scrub_tables(&self, len: u64) -> bool {
        self.inner.tree.scrub(len)
    }

    /// Returns the corruption that caused the state to be rebuilt from the WAL on opening, if any.
    pub fn rebuilt(&self) -> Option<&strandline_wal::Error> {
        self.inner.tree.rebuilt.get()
    }

    /// Stops the store because of an unrecoverable error.
    pub fn stop(&self, error: crate::Error) {
        self.inner.committer.stop(error);
    }

    /// Returns whether an installed checkpoint's rows are visible although the state machine has
    /// not restored its state yet. This lasts only for a moment. A reader that combines rows with
    /// that state must wait for it to end, and then check that the state is unchanged.
    pub fn is_restoring(&self) -> bool {
        self.inner.tree.is_restoring.load(Ordering::Acquire)
    }

    /// Returns the index up to which all entries are flushed to tables.
    pub fn flushed(&self) -> Index {
        self.inner.tree.flushed()
    }

    /// Returns whether flushes or compactions are so far behind that writers should wait.
    pub fn stalled(&self) -> bool {
        self.inner.tree.stalled()
    }

    /// Returns the WAL, so that a replica can append to it.
    pub fn log(&self) -> &Wal {
        &self.inner.wal
    }
}
