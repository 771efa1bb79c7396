//! Writes a new store from an existing one.
//!
//! The directory of the copy is marked as incomplete before anything else is written there, and the
//! mark is removed last. A crash therefore never leaves a partial copy that can be taken for a
//! complete store.

use std::path::Path;
use std::sync::Arc;

use strandline_disk::{Disk, OpenMode, flush_name, remove_name};
use strandline_wal::{Lsn, Options as WalOptions, Wal};

use crate::{Engine, Error, Index, RESTORING_FILE, Result, log_dir, state_dir};

/// How a copy that starts a history of its own differs from its original.
#[derive(Debug)]
pub struct NewHistory {
    /// The number of indexes that the copy skips after the last entry of the original.
    pub skipped: u64,
    /// The first entry of its WAL.
    pub first_entry: Vec<u8>,
}

/// Lets `fill` write a store into the empty directory `dir`, which is
/// [refused](Engine::refuse_incomplete_restore) until `fill` has succeeded. `fill` must make its
/// files durable.
///
/// # Errors
///
/// [`Error::InvalidOption`] if `dir` is not empty, any error of the disk, and that of `fill`.
pub fn write_copy<T, E: From<Error>>(
    disk: &dyn Disk,
    dir: &Path,
    fill: impl FnOnce() -> std::result::Result<T, E>,
) -> std::result::Result<T, E> {
    mark_incomplete(disk, dir)?;
    let filled = fill()?;
    mark_complete(disk, dir)?;
    Ok(filled)
}

fn mark_incomplete(disk: &dyn Disk, dir: &Path) -> Result<()> {
    if disk.exists(dir)? && !disk.list(dir)?.is_empty() {
        let reason = format!("{} is not empty; name a new directory for the copy", dir.display());
        return Err(Error::InvalidOption { reason });
    }
    let mark = dir.join(RESTORING_FILE);
    disk.create_dir_all(dir)?;
    disk.open(&mark, OpenMode::Create)?;
    flush_name(disk, &mark)?;
    Ok(disk.sync_dir(dir)?)
}

fn mark_complete(disk: &dyn Disk, dir: &Path) -> Result<()> {
    remove_name(disk, &dir.join(RESTORING_FILE), dir)?;
    Ok(disk.sync_dir(dir)?)
}

impl Engine {
    /// Flushes the store and writes a copy of it to `dir` on `disk`, with a new, empty WAL that is
    /// created with `wal_options`. Returns the index of the last entry in the copy.
    ///
    /// With `may_link`, tables are hard-linked where possible.
    ///
    /// # Errors
    ///
    /// Those of [`write_copy`].
    pub fn checkpoint_to(
        &self,
        disk: Arc<dyn Disk>,
        dir: &Path,
        wal_options: WalOptions,
        may_link: bool,
    ) -> Result<Index> {
        self.checkpoint_with(disk, dir, wal_options, may_link, |_| None)
    }

    /// Like [`checkpoint_to`](Engine::checkpoint_to). `history` is called with the index that is
    /// returned. If it gives the copy a new history, the copy has no state of a state machine.
    ///
    /// # Errors
    ///
    /// Those of [`write_copy`].
    pub fn checkpoint_with(
        &self,
        disk: Arc<dyn Disk>,
        dir: &Path,
        wal_options: WalOptions,
        may_link: bool,
        history: impl FnOnce(Index) -> Option<NewHistory>,
    ) -> Result<Index> {
        write_copy(&*disk, dir, || {
            // The copy gets none of our WAL entries, so all earlier writes must be in tables.
            let applied = self.applied();
            self.flush()?;
            let mut checkpoint = self.checkpoint();
            let index = checkpoint.index();
            assert!(index >= applied, "the copy has every write from before the call");

            let history = history(index);
            if let Some(history) = &history {
                checkpoint = checkpoint.skipping(history.skipped);
            }
            checkpoint.write_state(&*disk, &state_dir(dir), may_link)?;

            let first_entry = history.map(|history| history.first_entry);
            create_log(Arc::clone(&disk), dir, wal_options, checkpoint.index(), first_entry)?;
            Ok(index)
        })
    }
}

/// Creates a WAL that continues after `flushed`, where the tables end (invariant E6).
fn create_log(
    disk: Arc<dyn Disk>,
    dir: &Path,
    options: WalOptions,
    flushed: Index,
    first_entry: Option<Vec<u8>>,
) -> Result<()> {
    let options = WalOptions { background: false, defer_preallocation: true, ..options };
    let (wal, _) = Wal::open(disk, &log_dir(dir), options)?;
    wal.reset(Lsn(flushed.0 + 1))?;
    if let Some(entry) = first_entry {
        wal.append(&entry)?;
    }
    Ok(wal.close()?)
}
