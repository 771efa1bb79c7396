//! Incremental backups to a directory or to S3, and point-in-time restore. Needs the feature `backup`.
//!
//! ```
//! use strandline::backup::{self, Point, Progress, Target};
//!
//! # let dir = tempfile::tempdir()?;
//! # let (url, copy) = (dir.path().join("backups"), dir.path().join("restored"));
//! # let url = url.to_str().unwrap();
//! let db = strandline::Db::open(dir.path().join("store"))?;
//! let target = Target::open(url)?; // or "s3://bucket/prefix", with the feature `s3`
//! let mut archiver = db.archiver(&target)?;
//!
//! db.put("tide", "high")?;
//! archiver.backup(&Progress::default())?;
//! let position = db.position();
//! db.put("tide", "low")?;
//! archiver.archive_log()?; // Uploads only the new commit.
//!
//! backup::restore(&target, &copy, &Point::Index(position.0))?;
//! assert_eq!(strandline::Db::open(&copy)?.get("tide")?.unwrap(), "high");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! To have a store back itself up on a schedule, open it with
//! [`Options::backups`](crate::Options::backups). The calls of this module block, and no work
//! continues between them. [`Archiver::archive`] returns the `Archive`, which lists, verifies and
//! prunes backups.
//!
//! The calls return this module's [`Error`], which `?` turns into a
//! [`strandline::Error`](crate::Error).
//!
//! With the feature `encryption`, [`Target::with_key`] encrypts the backups.

use std::path::Path;
use std::sync::Arc;

pub use strandline_backup::{
    Archive, Archiver, Backup, Catalog, Created, Error, GapMonitor, Key, Point, Progress, Pruned,
    Restored, Result, Retention, Target, Verified,
};
use strandline_backup::{EMBEDDED, Restore};
use strandline_disk::{Disk, RealDisk, SyncMethod};
use strandline_engine::{Engine, EngineOptions, Epochs, Index};

use crate::api::test_scope;
use crate::upkeep::backups::open_archiver;
use crate::{Db, StorageError};

/// A failure that other calls can have too gets its usual variant. The others become
/// [`Backup`](crate::Error::Backup), so that a corrupt backup is not taken for a corrupt store.
impl From<Error> for crate::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::Store(error) => error.into(),
            Error::InvalidInput(_) | Error::NotEmpty { .. } => {
                Self::InvalidArgument(error.to_string())
            }
            Error::Unavailable(_) | Error::Busy { .. } => Self::Unavailable(error.to_string()),
            Error::DiskFull { .. } => Self::DiskFull(StorageError::new(error)),
            Error::Incompatible(_) => Self::Incompatible(StorageError::new(error)),
            _ => Self::Backup(Arc::new(error)),
        }
    }
}

impl Db {
    /// Returns an archiver that backs this store up to `target`. See the [module](super::backup).
    /// The directory stays locked until the archiver is dropped or the store is
    /// [closed](Db::close). Needs the feature `backup`.
    ///
    /// A copy of a local store's directory gets an archive of its own in the target. The copy of a
    /// node's directory needs another target.
    ///
    /// # Errors
    ///
    /// If the files in which the store's directory records its backups cannot be read or saved.
    pub fn archiver(&self, target: &Target) -> Result<Archiver> {
        let writer = self.store().writer().map_err(|error| match error {
            crate::Error::Closed => Error::Store(strandline_engine::Error::Closed),
            error => Error::InvalidInput(error.to_string()),
        })?;
        #[cfg(feature = "replicated")]
        if let Some(Err(error)) = self.store().replica().map(|replica| replica.real_host()) {
            return Err(Error::InvalidInput(error.to_string()));
        }
        open_archiver(&writer, self.store().location(), target)
    }
}

/// Restores the store that is backed up in `target` into the empty directory `dir`, which can then
/// be opened with [`Db::open`]. A replicated store has its own `restore` function.
///
/// # Errors
///
/// If `dir` is not empty, no backup covers `point`, an object is corrupt or missing, or the target
/// or the disk fails. A directory with an unfinished restore cannot be opened, but can be restored
/// into again.
pub fn restore(target: &Target, dir: impl AsRef<Path>, point: &Point) -> Result<Restored> {
    restore_with(target, dir.as_ref(), point, &Progress::default())
}

/// Like [`restore`], for a caller that watches or cancels it.
#[doc(hidden)]
pub fn restore_with(
    target: &Target,
    dir: &Path,
    point: &Point,
    progress: &Progress,
) -> Result<Restored> {
    // A target has one archive for each replication group, and a local store is a single group.
    let moved = test_scope::scheduled_target(target);
    let archive = moved.as_ref().unwrap_or(target).only_store()?.remove(0);
    strandline_engine::check_path(dir)?;
    let mut options = EngineOptions::default();
    let (disk, dir) = match test_scope::disk_for(dir) {
        Some(disk) => {
            // A crash test is running. It must be repeatable, so it gets no threads and no random
            // ID.
            options.background = false;
            options.wal.new_log_id = test_scope::log_id(dir);
            (disk.mount(), test_scope::resolve(dir))
        }
        None => (disk_for_restore(dir)?, dir.into()),
    };
    let restore = Restore::begin(Arc::clone(&disk), &dir)?;

    // This chooses the state machine that replays the archived log. A local store needs none. The
    // backups of a server or a replicated store are refused.
    let machine = |backup: &Backup| match backup.program() {
        EMBEDDED => Ok(None),
        _ => Err(backup.of_another_program(EMBEDDED)),
    };
    let close = |db: &Engine, restored: &Restored| {
        // The restore may have added an entry of its own after `restored.index`.
        Epochs::of_copy(db.applied(), restored.position).save(&*disk, &dir, db.log().id())?;
        db.reset_log(Index(db.applied().0 + 1))?;
        db.close()
    };
    let restored = restore.group_then(&archive, point, options, machine, progress, close)?;

    // `None`, because a local store has no cluster layout to save in the directory.
    restore.finish(None).map(|()| restored)
}

/// Opens the disk of a restore's destination. A restore makes few commits, so finding the fastest
/// sync method would take longer than it saves.
pub(crate) fn disk_for_restore(dir: &Path) -> Result<Arc<dyn Disk>> {
    Ok(Arc::new(RealDisk::open(dir, Some(SyncMethod::PortableFsync))?))
}
