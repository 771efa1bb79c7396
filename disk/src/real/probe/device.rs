//! Facts about the block device and the file system that hold a directory. The parent module
//! chooses the sync method from them when a disk is opened, and `store-admin doctor` prints them.
//!
//! On Linux they come from `/sys/dev/block` and `statfs`. A fact that is unavailable, for example
//! in a container or on another operating system, is reported as unknown instead of being guessed.

use std::fmt;
use std::fs;
use std::io;
use std::path::Path;

use crate::{Result, SyncMethod, io_error, platform};

/// The block device that holds a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Device {
    /// The name in `/sys/block`. For a partition, this is the name of the whole disk.
    pub name: String,
    /// Whether the device reports a write cache that is lost in a power cut ("write back").
    pub volatile_cache: Option<bool>,
    /// Whether a single write can bypass that cache with Force Unit Access (FUA).
    pub fua: Option<bool>,
}

impl Device {
    /// Returns whether the device can make a write durable without flushing its whole cache.
    pub fn needs_no_flush(&self) -> bool {
        self.fua == Some(true) || self.volatile_cache == Some(false)
    }
}

impl fmt::Display for Device {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cache = match self.volatile_cache {
            Some(true) => "volatile write cache",
            Some(false) => "no volatile write cache",
            None => "write cache unknown",
        };
        let fua = match self.fua {
            Some(true) => "FUA",
            Some(false) => "no FUA",
            None => "FUA unknown",
        };
        write!(out, "{} ({cache}, {fua})", self.name)
    }
}

/// The file system that holds a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileSystem {
    /// The type, such as `ext4`, or `unknown` with the magic number.
    pub name: String,
    /// The free space available to an unprivileged process, in bytes, if it is known.
    pub free_bytes: Option<u64>,
    /// Whether the file system is in memory, where direct I/O gains nothing.
    pub in_memory: bool,
    /// Whether `RWF_DSYNC` is known to make a direct write durable. Some file systems drop the
    /// flag, and only an explicit sync works there.
    pub(crate) honors_dsync: bool,
    /// Whether a direct write can complete after its process was killed, and overwrite data of the
    /// next process. With buffered writes, the page cache keeps the two in order.
    pub(crate) has_orphaned_writes: bool,
    /// Whether a direct read can fail although a test read has succeeded. A FUSE server such as
    /// LazyFS serves the test from its own cache. After a restart, it reads its backing file with
    /// `O_DIRECT` into unaligned memory, which fails with `EINVAL`.
    pub(crate) has_unreliable_direct_reads: bool,
}

impl FileSystem {
    /// Returns the reason why a sync method is unsafe here even if it appears to work.
    pub(crate) fn objection(&self, sync_method: SyncMethod) -> Option<String> {
        let name = &self.name;
        if sync_method.is_direct() && self.has_orphaned_writes {
            return Some(format!(
                "on {name}, a direct write can complete after its process was killed"
            ));
        }
        if sync_method.is_direct() && self.has_unreliable_direct_reads {
            return Some(format!("on {name}, a direct read can fail after a restart"));
        }
        let ignores_dsync = sync_method.relies_on_dsync() && !self.honors_dsync;
        ignores_dsync.then(|| format!("{name} is not known to honor RWF_DSYNC"))
    }
}

/// Returns the device that holds `dir`, if it can be determined.
pub(crate) fn device_of(dir: &Path) -> Option<Device> {
    platform::device_directory(dir).map(|node| describe(&node))
}

/// Reads the cache settings of a disk from its directory in `/sys`.
fn describe(node: &Path) -> Device {
    let flag = |name: &str, yes: &str, no: &str| {
        let text = fs::read_to_string(node.join("queue").join(name)).ok()?;
        [yes, no].contains(&text.trim()).then(|| text.trim() == yes)
    };
    Device {
        name: node.file_name().unwrap_or_default().to_string_lossy().into_owned(),
        volatile_cache: flag("write_cache", "write back", "write through"),
        fua: flag("fua", "1", "0"),
    }
}

/// Describes the file system that holds `dir`.
pub(crate) fn file_system_of(dir: &Path) -> Result<FileSystem> {
    let free = platform::volume(dir).map(|volume| volume.available);
    let magic = platform::file_system_magic(dir).unwrap_or(0);
    Ok(describe_file_system(magic, free_bytes_if_known(dir, free)?))
}

/// Some file systems cannot report their free space, and a store works without it.
fn free_bytes_if_known(dir: &Path, free: io::Result<u64>) -> Result<Option<u64>> {
    match free {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(io_error("statfs", dir, 0, error))
        }
        free => Ok(free.ok()),
    }
}

fn describe_file_system(magic: u64, free_bytes: Option<u64>) -> FileSystem {
    let is_known = FILE_SYSTEMS.iter().any(|(number, _)| *number == magic);
    FileSystem {
        name: file_system_name(magic),
        free_bytes,
        in_memory: IN_MEMORY.contains(&magic),
        honors_dsync: is_known && !IGNORES_DSYNC.contains(&magic),
        has_orphaned_writes: HAS_ORPHANED_WRITES.contains(&magic),
        has_unreliable_direct_reads: magic == FUSE,
    }
}

pub(super) fn file_system_name(magic: u64) -> String {
    let known = FILE_SYSTEMS.iter().find(|(number, _)| *number == magic);
    known.map_or_else(|| format!("unknown ({magic:#x})"), |(_, name)| (*name).into())
}

const TMPFS: u64 = 0x0102_1994;
const RAMFS: u64 = 0x8584_58f6;

/// File systems whose only storage is the page cache.
const IN_MEMORY: [u64; 2] = [TMPFS, RAMFS];

const NFS: u64 = 0x6969;
const CIFS: u64 = 0xff53_4d42;
const SMB2: u64 = 0xfe53_4d42;
const FUSE: u64 = 0x6573_5546;
const NINE_P: u64 = 0x0102_1997;

/// File systems that may accept a direct write with `RWF_DSYNC` without syncing it, depending on
/// the server behind them.
const IGNORES_DSYNC: [u64; 4] = [CIFS, SMB2, FUSE, NINE_P];

/// File systems on which direct writes can outlive their process undetectably.
const HAS_ORPHANED_WRITES: [u64; 3] = [NFS, CIFS, SMB2];

/// Magic numbers of `statfs(2)`.
const FILE_SYSTEMS: [(u64, &str); 15] = [
    (0xef53, "ext4"),
    (0x5846_5342, "xfs"),
    (0x9123_683e, "btrfs"),
    (0x2fc1_2fc1, "zfs"),
    (0xf2f5_2010, "f2fs"),
    (0xca45_1a4e, "bcachefs"),
    (TMPFS, "tmpfs"),
    (RAMFS, "ramfs"),
    (0x794c_7630, "overlay"),
    (NFS, "nfs"),
    (CIFS, "cifs"),
    (SMB2, "cifs"),
    (FUSE, "fuse"),
    (NINE_P, "9p"),
    (0x4d44, "fat"),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::real::probe::PREFERENCE_ORDER;

    fn device(cache: &str, fua: &str) -> Device {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("queue")).unwrap();
        fs::write(dir.path().join("queue/write_cache"), cache).unwrap();
        fs::write(dir.path().join("queue/fua"), fua).unwrap();
        describe(dir.path())
    }

    #[test]
    fn cache_settings_are_read_from_sysfs() {
        assert!(!device("write back\n", "0\n").needs_no_flush());
        assert!(device("write back\n", "1\n").needs_no_flush());
        assert!(device("write through\n", "0\n").needs_no_flush());
        let silent = device("no idea\n", "\n");
        assert_eq!((silent.volatile_cache, silent.fua), (None, None));
        assert!(!silent.needs_no_flush());
    }

    #[test]
    fn unsafe_sync_methods_are_rejected_by_file_system_type() {
        let refused = |magic| {
            let file_system = describe_file_system(magic, None);
            PREFERENCE_ORDER.map(|sync_method| file_system.objection(sync_method).is_some())
        };

        // The methods are io_uring, `pwritev2`, direct `fdatasync`, buffered `fdatasync` and
        // `fsync`. The first file system is ext4.
        assert_eq!(refused(0xef53), [false; 5]);
        assert_eq!(refused(NINE_P), [true, true, false, false, false]);
        assert_eq!(refused(0x1234), refused(NINE_P), "unknown");
        for magic in [NFS, CIFS, SMB2, FUSE] {
            assert_eq!(refused(magic), [true, true, true, false, false]);
        }
    }

    #[test]
    fn the_root_file_system_is_identified() {
        let found = file_system_of(Path::new("/")).unwrap();
        assert!(!found.name.is_empty());
        assert!(file_system_of(Path::new("/no/such/directory")).unwrap_err().is_not_found());
    }

    #[test]
    fn a_file_system_need_not_report_its_free_space() {
        let free = free_bytes_if_known(Path::new("/"), Err(io::ErrorKind::Unsupported.into()));
        assert_eq!(free.unwrap(), None);
    }
}
