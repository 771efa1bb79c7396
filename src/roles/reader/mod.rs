//! Opens a store without changing its files, also while another process is writing them. Such a
//! store is called a *reader*.
//!
//! Recovery rewrites the end of the WAL and the manifest. A reader runs that same recovery, but on
//! a [`disk`] that keeps all changes in memory.
//!
//! The reader takes no lock, and the writer does not know of it, so files can change during the
//! recovery. That cannot produce a wrong state, because every record has a checksum and a position,
//! and recovery accepts no gap. It only makes a file look corrupt or missing, and the recovery is
//! then repeated. Once it has succeeded, the reader needs only its memtable and the tables. Those
//! never change, and stay readable through its descriptors after the writer has removed them.
//!
//! To catch up, a reader applies the new entries at the [tail](self::catch_up) of the
//! files. After a flush or a compaction it recovers again, but reuses the tables that it has open.

mod catch_up;
mod disk;
mod renewals;
#[cfg(feature = "replicated")]
mod replica;
mod role;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use strandline_disk::{Disk, io_error};
use strandline_engine as engine;
use strandline_engine::Epochs;

use self::catch_up::{Descriptors, Tail};
use self::disk::CopyOnWrite;
pub(crate) use self::role::Reader;
use crate::roles::local;
use crate::roles::local::journal::{self, PageCache};
use crate::state::directory::is_of_node;
use crate::writer::Writer;
use crate::{Error, Options, Result};

/// Recovery is tried up to `ATTEMPTS_MAX` times. An error that occurs `REPEATS_MIN` times in a row
/// is taken to be real, and not the result of a race with the writer.
const ATTEMPTS_MAX: usize = 100;
const REPEATS_MIN: usize = 4;

/// Returns a disk that reads `real` and keeps all changes in memory. `verify` tries a start on it.
pub fn copy_on_write(real: Arc<dyn Disk>) -> Arc<dyn Disk> {
    Arc::new(CopyOnWrite::new(real, Descriptors::default()))
}

pub(crate) fn open(disk: &Arc<dyn Disk>, path: &Path, options: &Options) -> Result<Writer> {
    let path = &std::path::absolute(path).map_err(|error| io_error("open", path, 0, error))?;

    // Nothing should be flushed or compacted, because the results would only take memory.
    let mut options = options.clone().memtable_size(1 << 30);
    options.engine.background = false;
    options.engine.shrink_on_close = false;
    options.engine.engine.is_reader = true;
    options.engine.wal.keep_suspect_tail = true;
    #[cfg(feature = "replicated")]
    if let Some(group) = options.stale_replica {
        options.engine.group = group;
    }

    let began = options.runtime.since_epoch();
    let descriptors = Descriptors::default();
    let (engine, replayed, tail) = recover(disk, path, &options, &descriptors)?;
    let reader = Reader::new(Arc::clone(disk), path, options, descriptors, tail);
    reader.note_caught_up(&engine, began.as_millis() as u64);
    reader.writer(engine, &replayed)
}

/// Returns an engine with every write that was acknowledged before the call, the epochs in a
/// replica's state, and the place from which the engine can catch up.
fn recover(
    real: &Arc<dyn Disk>,
    path: &Path,
    options: &Options,
    descriptors: &Descriptors,
) -> Result<(engine::Engine, Epochs, Option<Tail>)> {
    // Raft may truncate the log of a replica at any time, so only a local store's can be followed.
    let is_local = !is_of_node(&**real, path)?;
    let tail = is_local.then(|| Tail::find(&**real, path)).flatten();

    let mut message = String::new();
    let mut repeats = 0;
    let mut missing = BTreeSet::new();
    for attempt in 0..ATTEMPTS_MAX {
        let disk = Arc::new(CopyOnWrite::new(Arc::clone(real), Arc::clone(descriptors)));

        // The last argument makes a retry copy the newest WAL segments first, so that they cannot
        // change.
        let error = match recover_once(Arc::clone(&disk), path, options, attempt > 0) {
            // An opening for salvage takes a missing table for lost, but a compaction may just have
            // replaced it. It is lost only if a manifest that is read afterwards still lists it.
            Ok(_)
                if options.engine.engine.allows_lost_tables
                    && !disk.missing_tables().is_subset(&missing) =>
            {
                missing.extend(disk.missing_tables());
                message = "a table was removed".into();
                continue;
            }
            Ok((engine, replayed)) => return Ok((engine, replayed, tail)),
            Err(error @ Error::Unavailable(_)) => return Err(error),
            Err(error) => error,
        };

        repeats = if error.to_string() == message { repeats + 1 } else { 1 };
        message = error.to_string();
        if repeats == REPEATS_MIN {
            return Err(error);
        }
    }
    Err(Error::Unavailable(format!("the writer keeps changing the files: {message}")))
}

fn recover_once(
    disk: Arc<CopyOnWrite>,
    path: &Path,
    options: &Options,
    has_failed: bool,
) -> Result<(engine::Engine, Epochs)> {
    let group = options.engine.group;
    if !disk.exists(&group.state_dir(path))? && !is_of_node(&*disk, path)? {
        return Err(Error::NotFound { path: path.into() });
    }

    // The journal has the writes that are not synced yet, and its records prove which entries were
    // written. That proof is collected first. Collected later, it could cover an entry that was
    // added after the files were copied, which would then look lost.
    let written = journal::Written::read(&*disk, path, PageCache::of(path))?;
    // The writer overwrites the journal once the WAL has its entries. The journal must therefore be
    // copied before the WAL is read, or an entry could be missed in both.
    for file in journal::paths(&*disk, path)? {
        disk.freeze(&file)?;
    }
    if has_failed {
        freeze_newest_segments(&disk, &group.log_dir(path))?;
    }

    #[cfg(feature = "replicated")]
    if options.stale_replica.is_some() {
        return replica::recover(disk, path, options);
    }
    let (engine, _) = local::recover(disk, path, options, |_| PageCache::UNKNOWN)?;
    written.check(&engine)?;
    Ok((engine, Epochs::default()))
}

/// Copies the WAL's active segment into memory, after a failed attempt. A busy writer can overtake
/// recovery's scan of that segment, which then finds a hole followed by valid groups, as if the log
/// were corrupt.
///
/// The two most recently modified segments are copied, because one of them may be a preallocated
/// spare.
fn freeze_newest_segments(disk: &CopyOnWrite, log_dir: &Path) -> Result<()> {
    // The watermark states how far the WAL is durable. It is copied first, because a newer one
    // would prove that the copied segments have lost records. If it cannot be copied, recovery
    // meets the same error and decides what that means.
    let _ = disk.freeze(&log_dir.join(strandline_wal::WATERMARK_FILE));

    let entries = log_dir.read_dir().into_iter().flatten().flatten();
    let is_segment =
        |name: &str| name.ends_with(".segment") && !strandline_disk::is_system_file(name);
    let segments = entries.filter(|entry| entry.file_name().to_str().is_some_and(is_segment));
    let mut by_time: Vec<_> = segments
        .filter_map(|entry| Some((entry.path().metadata().ok()?.modified().ok()?, entry.path())))
        .collect();

    by_time.sort_unstable();
    for (_, path) in by_time.iter().rev().take(2) {
        disk.freeze(path)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use strandline_disk::{File, Lock, OpenMode, Profile, SimulatedDisk, WriteQueue};
    use strandline_wal::Result as DiskResult;

    use super::*;
    use crate::Db;
    use crate::commit::lock;
    use crate::testing::TestDisk;

    /// Has the writer replace its tables just before the reader opens the first one.
    #[derive(Debug)]
    struct Overtaken {
        disk: Arc<dyn Disk>,
        writer: Mutex<Option<Db>>,
    }

    impl Disk for Overtaken {
        fn open(&self, path: &Path, mode: OpenMode) -> DiskResult<Arc<dyn File>> {
            let is_table = path.extension() == Some("table".as_ref());
            if let Some(writer) = lock(&self.writer).take_if(|_| is_table) {
                writer.put("key", "new").unwrap();
                writer.compact_range(..).unwrap();
                assert!(!self.disk.exists(path)?);
            }
            self.disk.open(path, mode)
        }

        fn list(&self, dir: &Path) -> DiskResult<Vec<String>> {
            self.disk.list(dir)
        }

        fn exists(&self, path: &Path) -> DiskResult<bool> {
            self.disk.exists(path)
        }

        fn profile(&self) -> Profile {
            self.disk.profile()
        }

        fn create_dir_all(&self, _: &Path) -> DiskResult<()> {
            unreachable!("a reader changes nothing")
        }

        fn rename(&self, _: &Path, _: &Path) -> DiskResult<()> {
            unreachable!("a reader changes nothing")
        }

        fn remove(&self, _: &Path) -> DiskResult<()> {
            unreachable!("a reader changes nothing")
        }

        fn link(&self, _: &Path, _: &Path) -> DiskResult<()> {
            unreachable!("a reader changes nothing")
        }

        fn sync_dir(&self, _: &Path) -> DiskResult<()> {
            unreachable!("a reader changes nothing")
        }

        fn lock(&self, _: &Path) -> DiskResult<Box<dyn Lock>> {
            unreachable!("a reader changes nothing")
        }

        fn write_queue(&self) -> DiskResult<Box<dyn WriteQueue>> {
            unreachable!("a reader changes nothing")
        }
    }

    #[test]
    fn an_opening_for_salvage_does_not_take_a_compacted_table_for_lost() {
        let disk = SimulatedDisk::new(1);
        let writer = TestDisk::new(Arc::clone(&disk)).open("/db").unwrap();
        writer.put("key", "old").unwrap();
        writer.put("untouched", "").unwrap();
        writer.compact_range(..).unwrap();

        let mut options = Db::options().read_only(true);
        options.engine = options.engine.for_salvage();
        options.runtime = strandline_disk::runtime::Stepped::new(disk.clone(), 1).runtime();
        let disk = Overtaken { disk: disk.mount(), writer: Some(writer.clone()).into() };
        let reader = Db::open_reader(Arc::new(disk), "/db".as_ref(), &options).unwrap();
        assert!(reader.contains_key("untouched").unwrap());
        assert_eq!(reader.get("key").unwrap().unwrap(), "new");
    }
}
