//! The real disk: files of the operating system, and a sync method of the ladder for durable writes.
//!
//! The sync method and what goes with it are settled once, when the disk is opened: see
//! [`probe`](mod@crate::disk::probe) for how, and `verdicts.rs` for how that is remembered. Everything else is spread over files of one noun each: open
//! files, directories, the lock file, maps, and one queue for each way of writing durably. For event
//! loops io_uring signals its completions itself; the other sync methods are put behind writer threads.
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

/// How many threads read at once: with small reads of many files more gained nothing.
const READERS_MAX: usize = 4;

/// The disk of the operating system. It holds no descriptors; any number may be open at once.
#[derive(Clone, Debug)]
pub struct RealDisk {
    /// Where it was opened, for errors that concern no file.
    dir: PathBuf,
    /// How durable writes are made.
    sync_method: SyncMethod,
    /// How files are opened.
    access: Access,
    /// Why this sync method.
    why: String,
    /// Whether the sync method was found by probing, not asked for.
    is_probed: bool,
}

impl RealDisk {
    /// The disk under `dir`, which is created, durably, if it does not exist. `None` tries the
    /// sync methods there, quickly, and takes the best one; what was found is kept in the file
    /// [`VERDICT_FILE`](crate::disk::VERDICT_FILE), and while the machine runs it is only proven again, by a single
    /// write. `Some` takes that one, after a single trial write. [`SyncMethod::PortableFsync`] needs no trial, so that with it nothing is created or
    /// written: this is how tools open what they only read.
    ///
    /// A full disk, where nothing can be tried, is opened nevertheless.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidOption`] if the wanted sync method does not work there, saying why; [`Error::Io`]
    /// if the directory cannot be created or no file can be written in it.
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

    /// Why this sync method was taken, in words for people.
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
