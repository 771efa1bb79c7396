//! The real disk: the operating system's files, and one [`SyncMethod`] for durable writes.
//!
//! The sync method and the alignment are chosen once, when the disk is opened;
//! [`probe`](mod@crate::disk::probe) explains how. Every file and directory that the disk creates
//! is accessible only to its owner.
//!
//! ```
//! use strandline_wal::disk::{Disk, OpenMode, RealDisk};
//!
//! # let dir = std::env::temp_dir().join(format!("strandline-doc-{}", std::process::id()));
//! let disk = RealDisk::open(&dir, None)?;
//! println!("{}: {}", disk.profile().sync_method, disk.why());
//! let path = dir.join("greeting");
//! let file = disk.open(&path, OpenMode::Create)?;
//! file.write_at(b"hello", 0)?;
//! file.sync()?;
//! disk.sync_dir(&dir)?;
//! assert_eq!(&*disk.map(&path)?, b"hello");
//! # disk.remove(&path)?;
//! # std::fs::remove_dir(&dir).ok();
//! # Ok::<(), strandline_wal::Error>(())
//! ```

pub(crate) mod directory;
pub(crate) mod file;
mod lock_file;
#[allow(unsafe_code)]
mod mapped_file;
mod orphaned_writes;
pub(crate) mod transfer;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use self::file::Access;
use crate::disk::probe::trial::SECTOR;
use crate::disk::sync_method::event_fd::EventFd;
use crate::disk::sync_method::fdatasync::SyncQueue;
use crate::disk::sync_method::mixed::MixedQueue;
use crate::disk::sync_method::pwritev2::Pwritev2Queue;
use crate::disk::sync_method::uring::UringQueue;
use crate::disk::sync_method::writer_threads::WriterThreads;
use crate::disk::sync_method::{fdatasync, pwritev2, uring};
use crate::disk::verdicts::{Settled, VERDICTS};
use crate::disk::{
    Disk, File, Lock, Map, OpenMode, Profile, SyncMethod, WriteQueue, io_error, probe,
};
use crate::{Error, Result};

/// The number of threads for parallel reads. More did not speed up small reads of many files.
const READERS_MAX: usize = 4;

/// The operating system's file system. It holds no descriptors, so any number can be open.
#[derive(Clone, Debug)]
pub struct RealDisk {
    /// The directory that the disk was opened in, for errors that do not concern one file.
    dir: PathBuf,
    /// How durable writes are made.
    sync_method: SyncMethod,
    /// How files are opened.
    access: Access,
    /// The reason for choosing this sync method.
    why: String,
    /// Whether the sync method was chosen automatically.
    is_probed: bool,
}

impl RealDisk {
    /// Opens the disk that holds `dir`, durably creating the directory if necessary.
    ///
    /// With `None`, the sync method is chosen by a few trial writes. With `Some`, the given method
    /// is checked by one trial write. [`SyncMethod::PortableFsync`] is never checked, so it creates
    /// and writes nothing, which makes it suitable for read-only tools.
    ///
    /// A full disk is opened without trial writes.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidOption`](crate::Error::InvalidOption) if the requested sync method
    /// does not work in `dir`. Returns [`Error::Io`](crate::Error::Io) if the directory cannot be
    /// created or written to.
    pub fn open(dir: &Path, wanted: Option<SyncMethod>) -> Result<RealDisk> {
        let (sync_method, alignment, why) = match wanted {
            Some(SyncMethod::PortableFsync) => {
                (SyncMethod::PortableFsync, SECTOR, "it was asked for".into())
            }
            Some(sync_method) => {
                directory::create_all(dir)?;
                (sync_method, probe::demand(dir, sync_method)?, "it was asked for".into())
            }
            None => {
                directory::create_all(dir)?;
                let Settled { sync_method, alignment, mut why, is_remembered } =
                    VERDICTS.settle(dir)?;
                if is_remembered {
                    why += "; found earlier, since the machine was started, and proven now";
                }
                (sync_method, alignment.unwrap_or(SECTOR), why)
            }
        };
        let access = Access::of(sync_method, alignment);
        Ok(RealDisk {
            dir: dir.to_path_buf(),
            sync_method,
            access,
            why,
            is_probed: wanted.is_none(),
        })
    }

    /// Returns a human-readable reason for the choice of sync method.
    pub fn why(&self) -> &str {
        &self.why
    }
}

/// The queue of a sync method. `dir` is for errors.
///
/// # Errors
///
/// [`Error::Io`] if the kernel refuses what the sync method needs; [`Error::InvalidOption`] if the sync method is
/// not one of the real disk.
pub(crate) fn queue_of(sync_method: SyncMethod, dir: &Path) -> Result<Box<dyn WriteQueue>> {
    match sync_method {
        SyncMethod::IoUring => Ok(Box::new(UringQueue::new(dir)?)),
        SyncMethod::Pwritev2 => Ok(Box::new(Pwritev2Queue)),
        SyncMethod::DirectFdatasync | SyncMethod::BufferedFdatasync | SyncMethod::PortableFsync => {
            Ok(Box::new(SyncQueue::default()))
        }
        SyncMethod::Simulated => Err(Error::InvalidOption {
            reason: format!("the sync method {sync_method} is not one of the real disk"),
        }),
    }
}

impl Disk for RealDisk {
    fn create_dir_all(&self, dir: &Path) -> Result<()> {
        directory::create_all(dir)
    }

    fn list(&self, dir: &Path) -> Result<Vec<String>> {
        directory::list(dir)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>> {
        file::open(path, mode, self.access)
    }

    fn exists(&self, path: &Path) -> Result<bool> {
        directory::exists(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        fs::rename(from, to).map_err(|error| io_error("rename", from, 0, error))
    }

    fn remove(&self, path: &Path) -> Result<()> {
        fs::remove_file(path).map_err(|error| io_error("remove", path, 0, error))
    }

    fn link(&self, from: &Path, to: &Path) -> Result<()> {
        fs::hard_link(from, to).map_err(|error| io_error("link", to, 0, error))
    }

    fn sync_dir(&self, dir: &Path) -> Result<()> {
        directory::sync(dir)
    }

    fn map_front(&self, path: &Path, len: u64) -> Result<Map> {
        mapped_file::map_front(path, len)
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn Lock>> {
        lock_file::lock(path)
    }

    fn write_queue(&self) -> Result<Box<dyn WriteQueue>> {
        queue_of(self.sync_method, &self.dir)
    }

    fn event_queue(&self) -> Result<Box<dyn WriteQueue>> {
        if self.sync_method == SyncMethod::IoUring {
            return Ok(Box::new(UringQueue::with_event_fd(EventFd::new(&self.dir)?, &self.dir)?));
        }
        let inner = queue_of(self.sync_method, &self.dir)?;
        let writers_max = self.profile().depth_max;
        if self.sync_method == SyncMethod::Pwritev2 && self.is_probed {
            // Where the ring is forbidden threads do it all.
            if let Ok(mixed) =
                MixedQueue::new(queue_of(self.sync_method, &self.dir)?, writers_max, &self.dir)
            {
                return Ok(Box::new(mixed));
            }
        }
        Ok(Box::new(WriterThreads::new(inner, writers_max, &self.dir)?))
    }

    fn profile(&self) -> Profile {
        let depth_max = match self.sync_method {
            SyncMethod::IoUring => uring::DEPTH_MAX,
            SyncMethod::Pwritev2 => pwritev2::DEPTH_MAX,
            _ => fdatasync::DEPTH_MAX,
        };
        Profile { sync_method: self.sync_method, alignment: self.access.alignment, depth_max }
    }

    fn readers_max(&self) -> usize {
        READERS_MAX
    }
}
