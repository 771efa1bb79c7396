//! The real disk: the operating system's files, and one [`SyncMethod`] for durable writes.
//!
//! The sync method and the alignment are chosen once, when the disk is opened;
//! [`probe`](mod@probe) explains how. Every file and directory that the disk creates
//! is accessible only to its owner.
//!
//! ```
//! use strandline_disk::{Disk, OpenMode, RealDisk};
//!
//! # let dir = std::env::temp_dir().join(format!("strandline-doc-{}", std::process::id()));
//! let disk = RealDisk::open(&dir, None)?;
//! println!("{}: {}", disk.profile().sync_method, disk.why());
//! let path = dir.join("greeting");
//! let file = disk.open(&path, OpenMode::Create)?;
//! file.write_at(b"hello", 0)?;
//! file.sync()?;
//! disk.sync_dir(&dir)?;
//! assert_eq!(file.len()?, 5);
//! # disk.remove(&path)?;
//! # std::fs::remove_dir(&dir).ok();
//! # Ok::<(), strandline_disk::Error>(())
//! ```

pub(crate) mod directory;
pub(crate) mod file;
pub(super) mod immutable;
mod lock_file;
#[cfg(unix)]
#[cfg_attr(not(all(target_os = "linux", target_pointer_width = "64")), allow(dead_code))]
mod orphaned_writes;
mod path_check;
pub mod probe;
mod recent_volume;
mod root;
pub(crate) mod sync_method;
pub(crate) mod transfer;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use self::directory::Directories;
use self::file::{Access, RealFile};
use self::immutable::ImmutableFile;
use self::immutable::descriptors::{descriptor_share, with_descriptor};
use self::probe::measure::SECTOR;
use self::recent_volume::RecentVolume;
use self::root::Root;
use crate::blocking;
use crate::platform::{self, Identity, when_released};
use crate::{
    Disk, File, IoBudget, Lock, Mount, OpenMode, Profile, Result, SyncMethod, Volume, WriteQueue,
    io_error,
};

/// The number of threads for parallel reads. More did not speed up small reads of many files.
const READERS_MAX: usize = 4;

/// The operating system's file system. It holds no descriptors, so any number can be open.
///
/// Paths keep the meaning that they had when the disk was opened, even if the working directory or
/// a symbolic link changes. While a [lock](Disk::lock) is held, operations fail with
/// [`Error::Vanished`](crate::Error::Vanished) if another directory has taken the place of the
/// disk's own.
#[derive(Clone, Debug)]
pub struct RealDisk {
    /// The directory that the disk was opened in, for errors that do not concern one file.
    dir: PathBuf,
    /// Resolves paths.
    root: Arc<Root>,
    directories: Arc<Directories>,
    /// How files are opened and durable writes are made.
    access: Access,
    /// The reason for choosing this sync method.
    why: String,
    /// Whether the sync method was chosen automatically.
    is_probed: bool,
    /// Shared with every other disk of this process that is on the same device.
    io_budget: Arc<IoBudget>,
    /// See [`Disk::reopenings`].
    reopenings: Arc<AtomicU64>,
    recent_volume: Arc<RecentVolume>,
}

impl RealDisk {
    /// Opens the disk that holds `dir`, durably creating the directory if necessary.
    ///
    /// If `wanted` is `None`, the sync method is chosen by a few test writes. Otherwise the given
    /// method is checked by one test write. [`SyncMethod::PortableFsync`] is never checked, so it
    /// creates and writes nothing, which makes it suitable for read-only tools.
    ///
    /// A full disk is opened without test writes.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidOption`](crate::Error::InvalidOption) if the requested sync method
    /// does not work in `dir`, or that is no [local path](crate::check_local_path).
    /// Returns [`Error::Io`](crate::Error::Io) if the directory cannot be
    /// created or written to.
    pub fn open(dir: &Path, wanted: Option<SyncMethod>) -> Result<RealDisk> {
        crate::check_local_path(dir)?;
        let directories = Arc::new(Directories::default());
        let (sync_method, alignment, why) = match wanted {
            Some(SyncMethod::PortableFsync) => {
                (SyncMethod::PortableFsync, SECTOR, "it was requested".into())
            }
            Some(sync_method) => {
                directories.create_all(dir)?;
                (sync_method, probe::check(dir, sync_method)?, "it was requested".into())
            }
            None => {
                directories.create_all(dir)?;
                probe::probe_quickly(dir)?
            }
        };
        Ok(RealDisk {
            dir: dir.to_path_buf(),
            root: Arc::new(Root::new(dir)),
            directories,
            access: Access::of(sync_method, alignment),
            why,
            is_probed: wanted.is_none(),
            io_budget: IoBudget::of_device(dir),
            reopenings: Arc::default(),
            recent_volume: Arc::default(),
        })
    }

    /// Returns a human-readable reason for the choice of sync method.
    pub fn why(&self) -> &str {
        &self.why
    }
}

/// The guard of a lock file. While it exists, the disk also checks that its directory has not been
/// replaced; see the module `root`.
#[derive(Debug)]
struct BoundLock {
    _lock: lock_file::LockFile,
    _binding: Option<Arc<Identity>>,
}

impl Lock for BoundLock {}

impl Disk for RealDisk {
    fn create_dir_all(&self, dir: &Path) -> Result<()> {
        let _operation = self.io_budget.begin("create directory");
        self.directories.create_all(&self.root.resolve(dir)?)
    }

    fn create_dir(&self, dir: &Path) -> Result<()> {
        let _operation = self.io_budget.begin("create directory");
        self.directories.create(&self.root.resolve(dir)?)
    }

    fn list(&self, dir: &Path) -> Result<Vec<String>> {
        blocking::assert_allowed("list");
        let mut names = with_descriptor(|| directory::list(&self.root.resolve(dir)?))?;

        // These must not make an empty directory look used. The probe's file stays after a kill, and
        // on Windows while another program has it open.
        names.retain(|name| {
            !name.starts_with(probe::measure::SCRATCH_PREFIX) && !crate::is_system_file(name)
        });
        Ok(names)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>> {
        let _operation = self.io_budget.begin("open");
        if mode == OpenMode::Immutable {
            let reopenings = Arc::clone(&self.reopenings);
            return Ok(Arc::new(ImmutableFile::open(&self.root, path, reopenings)?));
        }
        let open = || RealFile::open(&self.root.resolve(path)?, mode, self.access);
        Ok(Arc::new(with_descriptor(open)?.on_device(&self.io_budget, &self.recent_volume)))
    }

    fn exists(&self, path: &Path) -> Result<bool> {
        blocking::assert_allowed("stat");
        directory::exists(&self.root.resolve(path)?)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        let _operation = self.io_budget.begin("rename");
        let source = self.root.resolve(from)?;
        let target = self.root.resolve(to)?;
        self.directories.forget(&target);
        when_released(|| fs::rename(&source, &target))
            .map_err(|error| io_error("rename", from, 0, error))
    }

    fn remove(&self, path: &Path) -> Result<()> {
        let _operation = self.io_budget.begin("remove");
        let resolved = self.root.resolve(path)?;
        when_released(|| fs::remove_file(&resolved))
            .map_err(|error| io_error("remove", path, 0, error))
    }

    fn link(&self, from: &Path, to: &Path) -> Result<()> {
        let _operation = self.io_budget.begin("link");
        let source = self.root.resolve(from)?;
        let target = self.root.resolve(to)?;
        when_released(|| fs::hard_link(&source, &target))
            .map_err(|error| io_error("link", to, 0, error))
    }

    fn sync_dir(&self, dir: &Path) -> Result<()> {
        let _operation = self.io_budget.begin("sync directory");
        directory::sync(&self.root.resolve(dir)?)
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn Lock>> {
        let lock = with_descriptor(|| lock_file::lock(&self.root.resolve(path)?))?;
        Ok(Box::new(BoundLock { _lock: lock, _binding: self.root.bind() }))
    }

    fn write_queue(&self) -> Result<Box<dyn WriteQueue>> {
        with_descriptor(|| sync_method::write_queue(self.access.sync_method, &self.dir))
    }

    fn event_queue(&self) -> Result<Box<dyn WriteQueue>> {
        with_descriptor(|| {
            sync_method::event_queue(self.access.sync_method, self.is_probed, &self.dir)
        })
    }

    fn io_budget(&self) -> Option<&Arc<IoBudget>> {
        Some(&self.io_budget)
    }

    fn volume(&self, dir: &Path) -> Option<Volume> {
        let root = Arc::clone(&self.root);
        let path = dir.to_path_buf();
        let ask = move || {
            let volume = platform::volume(&root.resolve(&path).ok()?).ok()?;
            // Some network and FUSE file systems report a size of zero.
            (volume.total > 0).then_some(volume)
        };
        self.recent_volume.get(dir, ask)
    }

    fn mount_of(&self, dir: &Path) -> Option<Mount> {
        Mount::of(&self.root.resolve(dir).ok()?)
    }

    fn profile(&self) -> Profile {
        let Access { sync_method, alignment } = self.access;
        Profile { sync_method, alignment, depth_max: sync_method::depth_max(sync_method) }
    }

    fn has_windows_rules(&self) -> bool {
        cfg!(windows)
    }

    fn readers_max(&self) -> usize {
        READERS_MAX
    }

    fn is_short_of_descriptors(&self) -> bool {
        file::open_log_files() > descriptor_share()
    }

    fn reopenings(&self) -> u64 {
        self.reopenings.load(Ordering::Relaxed)
    }
}
