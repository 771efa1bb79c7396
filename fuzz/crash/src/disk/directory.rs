//! The directory of a run, `DIR/strandline-fuzz-disk`. Nothing else in `DIR` is touched.
//!
//! | Entry | Contents |
//! |---|---|
//! | `run` | the random id of the run; it is locked while the run or its verification is going on |
//! | `store` | the store, or one subdirectory for each replica |
//! | `copy`, `backup` | a checkpoint or a restored backup, and a backup, while they are checked |
//! | `passed` | exists if the store has passed its last check, so that a new run may replace it |
//! | `unwitnessed` | exists while the witness does not answer, so that a power cut proves nothing |
//! | `probe` | a test of whether the disk still works |

use std::fs::{self, File, TryLockError};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use serde::{Deserialize, Serialize};
use strandline_cli_common::error::{Error, Result};
use strandline_disk::platform::{self, device_of, open_directory, when_released};

use super::life::{BACKUP, COPY, STORE};

const NAME: &str = "strandline-fuzz-disk";
const RUN: &str = "run";
pub(super) const PASSED: &str = "passed";
pub(super) const UNWITNESSED: &str = "unwitnessed";
const PROBE: &str = "probe";
/// The entries other than `run`.
const ENTRIES: [&str; 6] = [STORE, COPY, BACKUP, PROBE, UNWITNESSED, PASSED];

/// How long a process that has just been killed may still hold the lock.
const LOCK_WAIT: Duration = Duration::from_secs(1);
const CLOSE_WAIT: Duration = Duration::from_secs(10);
const PROBE_WAIT: Duration = Duration::from_secs(60);

/// Identifies a file system across restarts of its machine.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct FileSystem {
    pub mount_point: PathBuf,
    pub id: FileSystemId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum FileSystemId {
    /// The `f_fsid` of `statvfs`, which ext4 and btrfs derive from their UUID.
    Number(u64),
    /// When the root directory was created.
    Created(SystemTime),
    Unknown,
}

impl FileSystem {
    /// Returns the file system that holds `path`, or would hold it.
    pub(super) fn of(path: &Path) -> FileSystem {
        let mut existing = path.ancestors().filter_map(|dir| Some((dir, device_of(dir).ok()?)));
        let Some(nearest) = existing.next() else {
            return FileSystem { mount_point: PathBuf::new(), id: FileSystemId::Unknown };
        };
        let device = nearest.1;
        let outermost = existing.take_while(|(_, found)| *found == device).last();
        let (mount_point, _) = outermost.unwrap_or(nearest);

        // FUSE and NFS report 0. XFS reports its device number, which a restart can change.
        #[cfg(unix)]
        let number = rustix::fs::statvfs(mount_point).map_or(0, |found| found.f_fsid);
        // The serial number of a volume changes only when it is formatted.
        #[cfg(windows)]
        let number = device;
        let id = if number != 0 && (number != device || cfg!(windows)) {
            FileSystemId::Number(number)
        } else {
            let created = mount_point.metadata().and_then(|root| root.created());
            created.map_or(FileSystemId::Unknown, FileSystemId::Created)
        };
        FileSystem { mount_point: mount_point.into(), id }
    }
}

pub(super) struct Directory {
    path: PathBuf,
    /// `None` if the file `run` is missing or corrupt.
    id: Option<u64>,
    /// Whether `DIR` is a temporary directory, which is removed together with this one.
    is_temporary: bool,
    lock: Option<File>,
}

impl Directory {
    /// Creates the directory durably in `parent`, or in a new temporary directory. Unless it
    /// `replaces` it, an earlier run that has not passed makes this fail.
    pub(super) fn create(parent: Option<&Path>, replaces: bool) -> Result<Directory> {
        let is_temporary = parent.is_none();
        let parent = match parent {
            Some(parent) => parent.to_owned(),
            None => strandline_cli_common::temp_dir(None, "fuzz")?.keep(),
        };
        // A mistyped path would be created on the disk of its parent, and that one would be tested.
        if !parent.is_dir() {
            let reason = format!(
                "{} is missing or is not a directory; use --dir to name an existing directory on \
                 the disk to test",
                parent.display()
            );
            return Err(Error::Usage { reason });
        }

        let earlier = Directory::find(&parent)?;
        let path = earlier.path.clone();
        if path.symlink_metadata().is_ok() {
            earlier.replace(replaces)?;
        }

        platform::create_private_dir(&path).map_err(Error::path("create", &path))?;
        let id = RandomState::new().hash_one(&path);
        let mut directory = Directory { path, id: Some(id), is_temporary, lock: None };
        match directory.write_id(id) {
            Ok(()) => Ok(directory),
            Err(error) => {
                let error = Error::path("write to", &directory.path)(error);
                directory.remove().and(Err(error))
            }
        }
    }

    fn write_id(&mut self, id: u64) -> io::Result<()> {
        let mut file = File::create_new(self.path.join(RUN))?;
        file.lock()?;
        writeln!(file, "{id:016x}")?;
        file.sync_all()?;
        self.lock = Some(file);

        // The user may have just created the parents. If a power cut took one of them, an honest
        // disk would be blamed.
        let device = device_of(&self.path)?;
        for path in self.path.ancestors() {
            if let Ok(dir) = open_directory(path)
                && device_of(path)? == device
            {
                dir.sync_all()?;
            }
        }
        Ok(())
    }

    /// Removes an earlier run, unless it may still be needed.
    fn replace(self, is_asked: bool) -> Result<()> {
        let entries = fs::read_dir(&self.path).map_err(Error::path("read", &self.path))?;
        let mut names = entries.flatten().map(|entry| entry.file_name());
        if let Some(name) = names.find(|name| name != RUN && ENTRIES.iter().all(|own| name != own))
        {
            return Err(foreign(&self.path.join(name)));
        }

        if is_asked || self.id.is_some() && self.has_mark(PASSED) {
            return self.remove();
        }
        let reason = format!(
            "{} exists already; after a power cut, add --verify to check it; otherwise add \
             --replace to remove it, or choose another directory",
            self.path.display()
        );
        Err(Error::Refused { reason })
    }

    /// Locks the directory of an earlier run in `parent`. It need not exist.
    pub(super) fn find(parent: &Path) -> Result<Directory> {
        let path = resolve(parent).map_err(Error::path("find", parent))?.join(NAME);
        if path.to_str().is_none() {
            return Err(Error::Usage { reason: "choose a directory with a name in UTF-8".into() });
        }
        // Opening the store changes its files, and would follow a link to those of the user.
        if let Some(link) = find_special_file(&path) {
            return Err(foreign(&link));
        }

        let run = path.join(RUN);
        let file = match File::open(&run) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Ok(Directory { path, id: None, is_temporary: false, lock: None });
            }
            opened => opened.map_err(Error::path("open", &run))?,
        };

        let started = Instant::now();
        while let Err(error) = file.try_lock() {
            if let TryLockError::Error(error) = error {
                return Err(Error::path("lock", &run)(error));
            }
            if started.elapsed() > LOCK_WAIT {
                let path = path.display();
                let reason =
                    format!("another `fuzz disk` is using {path}; wait until it has ended");
                return Err(Error::Refused { reason });
            }
            std::thread::sleep(Duration::from_millis(10));
        }

        let mut bytes = Vec::new();
        (&file).take(17).read_to_end(&mut bytes).map_err(Error::path("read", &run))?;
        let text = str::from_utf8(&bytes).ok().and_then(|text| text.strip_suffix('\n'));
        let id = text.and_then(|text| u64::from_str_radix(text, 16).ok());
        Ok(Directory { path, id, is_temporary: false, lock: Some(file) })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn id(&self) -> Option<u64> {
        self.id
    }

    /// Returns the size of the store's files.
    pub(super) fn store_bytes(&self) -> u64 {
        size_of_tree(&self.path.join(STORE))
    }

    /// Removes the copies that a killed child has left.
    pub(super) fn remove_copies(&self) -> Result<()> {
        self.remove_entry(COPY).and_then(|()| self.remove_entry(BACKUP))
    }

    fn remove_entry(&self, name: &str) -> Result<()> {
        let path = self.path.join(name);
        match if path.is_dir() {
            remove_tree(&path)
        } else {
            when_released(|| fs::remove_file(&path))
        } {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(Error::path("remove", &path)),
        }
    }

    pub(super) fn has_mark(&self, name: &str) -> bool {
        self.path.join(name).exists()
    }

    /// Creates or removes the empty file [`PASSED`] or [`UNWITNESSED`].
    pub(super) fn set_mark(&self, name: &str, is_set: bool) -> Result<()> {
        let path = self.path.join(name);
        self.remove_entry(name)?;
        if is_set {
            // Windows may need a flush of the file itself to make its name durable.
            let created = File::create_new(&path).and_then(|file| file.sync_all());
            created.map_err(Error::path("create", &path))?;
        }

        // The power may be cut at any time.
        let synced = open_directory(&self.path).and_then(|dir| dir.sync_all());
        synced.map_err(Error::path("sync", &self.path))
    }

    /// Fails if the disk no longer takes a synced write.
    pub(super) fn probe(&self) -> io::Result<()> {
        let path = self.path.join(PROBE);
        let write = move || {
            // An earlier probe may have been interrupted.
            let _ = fs::remove_file(&path);
            let mut file = File::create_new(&path)?;
            let written = file.write_all(&vec![1; 1 << 20]).and_then(|()| file.sync_all());
            drop(file);
            written.and(when_released(|| fs::remove_file(&path)))
        };

        let (sender, receiver) = std::sync::mpsc::channel();
        std::thread::spawn(move || sender.send(write()));
        receiver.recv_timeout(PROBE_WAIT).unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))
    }

    /// Removes what the run has created. A file that somebody has added stays, with its directory.
    pub(super) fn remove(mut self) -> Result<()> {
        for name in ENTRIES {
            self.remove_entry(name)?;
        }
        // On FUSE and NFS, an open file would keep the directory from being removed.
        self.lock = None;
        self.remove_entry(RUN)?;

        for dir in self.path.ancestors().take(1 + usize::from(self.is_temporary)) {
            match when_released(|| fs::remove_dir(dir)) {
                Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {}
                removed => removed.map_err(Error::path("remove", dir))?,
            }
        }
        Ok(())
    }
}

fn foreign(path: &Path) -> Error {
    let reason = format!(
        "`fuzz disk` has not created {}; move it elsewhere, or choose another directory",
        path.display()
    );
    Error::Refused { reason }
}

/// Returns an entry of the tree that is neither a regular file nor a directory, such as a link.
fn find_special_file(path: &Path) -> Option<PathBuf> {
    let found = path.symlink_metadata().ok()?;
    if found.is_dir() {
        return fs::read_dir(path)
            .ok()?
            .flatten()
            .find_map(|entry| find_special_file(&entry.path()));
    }
    (!found.is_file()).then(|| path.to_owned())
}

/// Removes a directory whose files have just been closed. FUSE and NFS keep a hidden file in place
/// of one that is removed while it is open, and they learn of the closing a moment later.
pub(super) fn remove_tree(dir: &Path) -> io::Result<()> {
    let started = Instant::now();
    loop {
        match when_released(|| fs::remove_dir_all(dir)) {
            Err(error)
                if error.kind() == ErrorKind::DirectoryNotEmpty
                    && started.elapsed() < CLOSE_WAIT =>
            {
                std::thread::sleep(Duration::from_millis(10));
            }
            removed => return removed,
        }
    }
}

/// Returns the canonical form of a path whose end need not exist.
fn resolve(path: &Path) -> io::Result<PathBuf> {
    let path = std::path::absolute(path)?;
    match (platform::canonicalize(&path), path.parent(), path.file_name()) {
        (Err(error), Some(parent), Some(name)) if error.kind() == ErrorKind::NotFound => {
            Ok(resolve(parent)?.join(name))
        }
        (resolved, ..) => resolved,
    }
}

fn size_of_tree(dir: &Path) -> u64 {
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => size_of_tree(&entry.path()),
        found => found.map_or(0, |found| found.len()),
    };
    fs::read_dir(dir).into_iter().flatten().flatten().map(size).sum()
}
