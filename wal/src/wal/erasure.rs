//! Removes the bytes of trimmed records from the log's directory.
//!
//! A trim alone leaves them on disk: the file is recycled, and keeps its content until later
//! records overwrite it. An [`Erasure`] declares every existing segment file *old*. While it
//! exists, an old file is removed instead of being recycled.
//!
//! 1. [`Wal::begin_erasure`] replaces the free segments and the active one by new files.
//! 2. The owner trims the log as far as it can.
//! 3. [`Erasure::rewrite_kept`] copies the old segments that are still needed, without the bytes
//!    that an earlier use has left behind their records.
//! 4. [`Erasure::remove_trimmed`] removes all other old files.
//!
//! No file is overwritten, so a crash at any point leaves a log that ordinary recovery opens.

use std::sync::Arc;

use strandline_disk::{canary, remove_name};

use crate::driver::Shared;
use crate::format::segment::{SegmentId, is_temporary};
use crate::repair::online;
use crate::segments::LiveSegment;
use crate::write::Core;
use crate::{Lsn, Result, Wal};

/// An erasure in progress. See [`Wal::begin_erasure`].
pub struct Erasure<'a> {
    shared: &'a Shared,
    /// The sequence number of a segment that follows all old ones.
    sequence: u64,
}

impl Wal {
    /// Starts to remove the bytes of trimmed records from the disk. Later records go to new files.
    /// Trim the log, and then call [`Erasure::rewrite_kept`] and [`Erasure::remove_trimmed`].
    ///
    /// # Errors
    ///
    /// [`Error::Full`](crate::Error::Full) if the disk has no room for new segments, or as for
    /// [`seal`](Wal::seal).
    ///
    /// # Panics
    ///
    /// If another erasure of this log exists.
    pub fn begin_erasure(&self) -> Result<Erasure<'_>> {
        let shared = &*self.shared;
        // Records that are still in memory could otherwise go to a new file.
        shared.drain()?;
        shared.mark_files_old();
        let mut erasure = Erasure { shared, sequence: 0 };

        while shared.replace_old_free_segment()? {}
        shared.seal_while(|core| core.pool().is_old(core.segments().active().segment.id))?;
        erasure.sequence = shared.lock().core.segments().active().header.sequence;
        Ok(erasure)
    }
}

impl Erasure<'_> {
    fn old_segments(&self) -> Vec<Arc<LiveSegment>> {
        let core = &self.shared.lock().core;
        let sealed = core.segments().sealed().iter();
        sealed.filter(|live| core.pool().is_old(live.segment.id)).cloned().collect()
    }

    /// Returns the last LSN of each old segment that is still in the log, in ascending order.
    pub fn old_ends(&self) -> Vec<Lsn> {
        self.old_segments().iter().map(|live| Lsn(live.sealed_end().0 - 1)).collect()
    }

    /// Rewrites the old segments that are still in the log, so that they hold only their records.
    /// Returns false if one also keeps truncated records, which share a group with valid ones.
    ///
    /// # Errors
    ///
    /// If the disk is full or fails, a segment is corrupt, or the log has stopped.
    pub fn rewrite_kept(&self) -> Result<bool> {
        let mut is_exact = true;
        let mut done = Lsn(0);
        // The layout is locked for one segment at a time, so that a truncation can get its turn.
        loop {
            let mut pinned = self.shared.lock_layout();
            // The new file will lack the truncated groups, so their truncation must be durable.
            self.shared.seal_while(|core| core.segments().is_truncation_pending())?;
            let next = self.old_segments().into_iter().find(|live| live.sealed_end() > done);
            let Some(live) = next.filter(|_| !canary!("wal/erasure-keeps-stale-tails")) else {
                return Ok(is_exact);
            };

            is_exact &= online::rewrite(self.shared, &mut pinned, &live)?;
            done = live.sealed_end();
        }
    }

    /// Durably removes the old files that have left the log. Returns false if one remains because
    /// it has a reader. The call can then be repeated.
    ///
    /// # Errors
    ///
    /// If the disk fails, has no room for the header that records a trim, or the log has stopped.
    pub fn remove_trimmed(&self) -> Result<bool> {
        let Self { shared, sequence } = *self;
        let awaits_header = |core: &Core| core.segments().old_await_header(core.pool(), sequence);
        shared.seal_while(awaits_header)?;

        // These locks keep other threads from creating files, and the log from closing.
        let _layout = shared.lock_layout();
        let mut files = shared.lock_files();
        let names = shared.disk.list(&shared.dir)?;
        let mut state = shared.lock();
        let core = &mut state.core;
        if let Some(error) = core.failure() {
            return Err(error);
        }
        if awaits_header(core) {
            return Ok(false);
        }

        // The directory is searched, because the log forgets a file whose first write has failed.
        files.remove_later(core.maintain_pool());
        let is_unused = |id| core.pool().is_old(id) && !core.segments().has_file(core.pool(), id);
        let is_removable = |name: &&String| {
            is_temporary(name) || SegmentId::from_file_name(name).is_some_and(is_unused)
        };
        let removable: Vec<_> = names.iter().filter(is_removable).collect();
        let is_complete = !core.segments().has_old_released(core.pool());
        drop(state);

        for name in removable {
            remove_name(&*shared.disk, &shared.dir.join(name), &shared.dir)?;
        }
        // This is needed without a removal too, because an earlier one may not be durable.
        shared.disk.sync_dir(&shared.dir)?;
        Ok(is_complete)
    }
}

impl Drop for Erasure<'_> {
    fn drop(&mut self) {
        // A log on a full disk makes progress only by recycling, so that must be possible again.
        let mut state = self.shared.lock();
        state.core.pool_mut().end_erasure();
        state.notify_worker();
    }
}

impl std::fmt::Debug for Erasure<'_> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Erasure").field("dir", &self.shared.dir).finish_non_exhaustive()
    }
}
