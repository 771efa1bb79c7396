//! Writes a new store from an existing one.
//!
//! The directory of the copy is marked as incomplete before anything else is written there, and the
//! mark is removed last. A crash therefore never leaves a partial copy that can be taken for a
//! complete store. The order of the other files does not matter, so a checkpoint creates
//! all its files and directories first, and then syncs each of them once, side by side.

use std::path::Path;
use std::sync::Arc;

use strandline_disk::{
    Buffer, Disk, OpenMode, SimulatedDisk, SyncBatch, flush_name, parallel_map, remove_name,
};
use strandline_wal::{Lsn, Options as WalOptions, SegmentId, WATERMARK_FILE, Wal};

use super::positions_file::{self, POSITIONS_FILE};
use crate::manifest::read_file;
use crate::{
    Engine, Epochs, Error, GroupId, Index, RESTORING_FILE, Result, group_dir, log_dir, state_dir,
};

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
    check_empty(disk, dir)?;
    mark_incomplete(disk, dir)?;
    let filled = fill()?;
    mark_complete(disk, dir)?;
    Ok(filled)
}

fn check_empty(disk: &dyn Disk, dir: &Path) -> Result<()> {
    if disk.exists(dir)? && !disk.list(dir)?.is_empty() {
        let reason = format!("{} is not empty; name a new directory for the copy", dir.display());
        return Err(Error::InvalidOption { reason });
    }
    Ok(())
}

fn mark_incomplete(disk: &dyn Disk, dir: &Path) -> Result<()> {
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

    /// Like [`checkpoint_to`](Engine::checkpoint_to). If `position_of` gives the index of the copy
    /// a position, the copy keeps that, and has no state of a state machine.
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
        position_of: impl FnOnce(Index) -> Option<u64>,
    ) -> Result<Index> {
        let disk = &*disk;
        check_empty(disk, dir)?;
        // The copy gets none of our WAL entries, so all earlier writes must be in tables. The flush
        // and the mark are in different directories, so their syncs can overlap.
        let applied = self.applied();
        let steps: [&(dyn Fn() -> Result<()> + Sync); 2] =
            [&|| self.flush(), &|| mark_incomplete(disk, dir)];
        parallel_map(&steps, disk.readers_max(), |step| step())
            .into_iter()
            .collect::<Result<()>>()?;

        let mut checkpoint = self.checkpoint();
        let index = checkpoint.index();
        assert!(index >= applied, "the copy has every write from before the call");
        let epochs = position_of(index).map(|position| Epochs::of_copy(index, position));
        if epochs.is_some() {
            checkpoint = checkpoint.without_machine_state();
        }

        // Nothing opens a marked directory, so no name in it needs to be durable before another.
        let [state, log] = [state_dir(dir), log_dir(dir)];
        let inner_dirs = [&GroupId::parent_dir(dir), &group_dir(dir), &state, &log];
        for inner in inner_dirs {
            disk.create_dir(inner)?;
        }
        let mut unsynced = SyncBatch::default();
        checkpoint.write_state(disk, &state, may_link, &mut unsynced)?;
        if let Some(epochs) = epochs {
            let file = disk.open(&dir.join(POSITIONS_FILE), OpenMode::Create)?;
            file.write_at(&positions_file::encode(&epochs, wal_options.new_log_id), 0)?;
            unsynced.add_file(file);
        }
        create_log(disk, &log, wal_options, index, &mut unsynced)?;

        unsynced.add_dir(dir);
        for inner in inner_dirs {
            unsynced.add_dir(inner);
        }
        unsynced.finish(disk)?;
        mark_complete(disk, dir)?;
        Ok(index)
    }
}

/// Writes a WAL to the empty directory `dir`, and adds its files to `unsynced`. It continues after
/// `flushed`, where the tables end (invariant E6).
fn create_log(
    disk: &dyn Disk,
    dir: &Path,
    options: WalOptions,
    flushed: Index,
    unsynced: &mut SyncBatch,
) -> Result<()> {
    // A WAL makes each of its steps durable before the next, which takes about 15 syncs here. So it
    // is built in memory, and only its finished files are written.
    let memory = SimulatedDisk::new(1);
    let draft = Path::new("/log");
    let options = WalOptions { background: false, defer_preallocation: true, ..options };
    let (wal, _) = Wal::open(memory.mount(), draft, options)?;
    wal.reset(Lsn(flushed.0 + 1))?;
    wal.close()?;

    for name in memory.list(draft)? {
        let mode = match SegmentId::from_file_name(&name) {
            Some(_) => OpenMode::CreateLog,
            None if name == WATERMARK_FILE => OpenMode::Create,
            None => continue,
        };
        let bytes = Buffer::from(&read_file(&*memory, &draft.join(&name))?[..]);
        let file = disk.open(&dir.join(name), mode)?;
        file.allocate(bytes.len() as u64)?;
        file.write_at(&bytes, 0)?;
        unsynced.add_file(file);
    }
    Ok(())
}
