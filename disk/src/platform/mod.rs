//! The system calls that differ between operating systems.
//!
//! | module | contents |
//! |---|---|
//! | `unix`, `windows` | files, directories, locks and error numbers; both export the same items |
//! | `linux`, `portable` | the two *backends* for what only Linux can do, such as direct I/O |
//! | `process` | copes with closed standard streams and the default actions of signals |
//! | `fork` | keeps the child of a `fork` away from the stores of its parent |
//!
//! 64-bit Linux uses its own backend, and every other system uses the portable one. Tests can
//! select the portable backend on Linux too; see [`is_portable`].
//!
//! The public items are for the other crates of Strandline, and may change in any release.

#[cfg(unix)]
pub mod fork;
#[cfg(all(target_os = "linux", target_pointer_width = "64"))]
mod linux;
mod portable;
mod process;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::SystemTime;

use memmap2::MmapMut;
use rustix::fd::{AsFd, BorrowedFd};

pub(crate) use self::process::{SizeLimit, open_above_streams};
pub use self::process::{fill_closed_streams, without_sigpipe};
#[cfg(unix)]
pub use self::unix::*;
#[cfg(windows)]
pub use self::windows::*;
use crate::SyncMethod;

/// Identifies a file or directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    device: u64,
    inode: u64,
    /// The creation time, because file systems reuse the number of a removed inode at once.
    created: Option<SystemTime>,
}

/// The limits, other than free space, that can keep this process from writing in a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// The inodes of the file system, or 0 if it has no fixed number, as on btrfs.
    pub inodes: u64,
    /// The part of them that an unprivileged process can still use.
    pub inodes_available: u64,
    /// Whether the mount is read-only.
    pub is_read_only: bool,
    /// Whether the process may not create files there, for that or another reason.
    pub is_denied: bool,
    /// The length that no file of this process may exceed, in bytes.
    pub file_len_max: Option<u64>,
    /// The quotas of the process's user and group, as far as the system tells them.
    pub quotas: Vec<Quota>,
}

/// One limit of a disk quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota {
    /// `user` or `group`.
    pub owner: &'static str,
    /// `bytes` or `files`.
    pub unit: &'static str,
    /// The amount in use.
    pub used: u64,
    /// The lower of the soft and the hard limit.
    pub max: u64,
}

/// Returns the number of the file system that holds `path`.
pub fn device_of(path: &Path) -> io::Result<u64> {
    Ok(identity_at(path)?.device)
}

/// Creates a new file for reading and writing that only its owner can access.
pub fn create_private_file(path: &Path) -> io::Result<File> {
    create_with(File::options().read(true).write(true), path)
}

/// Returns whether `error` has one of these numbers.
pub(crate) fn is_among(error: &io::Error, numbers: &[i32]) -> bool {
    error.raw_os_error().is_some_and(|number| numbers.contains(&number))
}

/// Returns whether this process avoids the system calls that only Linux has.
///
/// On Linux, that takes a build with debug assertions and the variable `STRANDLINE_TEST_PORTABLE`,
/// so one build of the tests covers both backends. In a release build, the answer is a constant.
#[inline]
pub fn is_portable() -> bool {
    static IS_REQUESTED: LazyLock<bool> =
        LazyLock::new(|| std::env::var_os("STRANDLINE_TEST_PORTABLE").is_some());

    !cfg!(all(target_os = "linux", target_pointer_width = "64"))
        || (cfg!(debug_assertions) && *IS_REQUESTED)
}

/// Defines functions that call the function of the same name in the selected backend.
macro_rules! forward {
    ($(fn $name:ident($($argument:ident: $kind:ty),*) $(-> $result:ty)?;)*) => {$(
        pub(crate) fn $name($($argument: $kind),*) $(-> $result)? {
            #[cfg(all(target_os = "linux", target_pointer_width = "64"))]
            if !is_portable() {
                return linux::$name($($argument),*);
            }
            portable::$name($($argument),*)
        }
    )*};
}

forward! {
    fn fallback_sync_method() -> SyncMethod;
    fn fdatasync(file: &File) -> io::Result<()>;
    fn has_write_back(file: &File) -> bool;
    fn write_back(file: &File, range: Range<u64>) -> io::Result<()>;
    fn fallocate(file: &File, len: u64) -> io::Result<()>;
    fn own_blocks(file: &File) -> io::Result<()>;
    fn has_holes(file: &File) -> bool;
    fn bypass_page_cache(options: &mut OpenOptions);
    fn direct_alignment(file: &File) -> DirectAlignment;
    fn disable_copy_on_write(file: &File);
    fn file_system_magic(dir: &Path) -> Option<u64>;
    fn device_directory(dir: &Path) -> Option<PathBuf>;
    fn locate(path: &Path) -> Option<Location>;
    fn quotas(dir: &Path) -> Vec<Quota>;
    fn advise_huge_pages(memory: &MmapMut);
    fn disable_read_ahead(file: &File);
    fn prefetch(file: &File, offset: u64, len: u64);
    fn read_cached(file: &File, into: &mut [u8], offset: u64) -> bool;
}

/// A descriptor through which a thread wakes an event loop.
#[derive(Debug)]
pub(crate) enum Notifier {
    #[cfg(all(target_os = "linux", target_pointer_width = "64"))]
    Linux(linux::Notifier),
    Portable(portable::Notifier),
}

impl Notifier {
    pub(crate) fn new() -> io::Result<Self> {
        fill_closed_streams();
        #[cfg(all(target_os = "linux", target_pointer_width = "64"))]
        if !is_portable() {
            return linux::Notifier::new().map(Self::Linux);
        }
        portable::Notifier::new().map(Self::Portable)
    }

    /// Makes the descriptor readable.
    pub(crate) fn notify(&self) {
        match self {
            #[cfg(all(target_os = "linux", target_pointer_width = "64"))]
            Self::Linux(notifier) => notifier.notify(),
            Self::Portable(notifier) => notifier.notify(),
        }
    }

    /// Makes the descriptor unreadable.
    pub(crate) fn reset(&self) {
        match self {
            #[cfg(all(target_os = "linux", target_pointer_width = "64"))]
            Self::Linux(notifier) => notifier.reset(),
            Self::Portable(notifier) => notifier.reset(),
        }
    }
}

impl AsFd for Notifier {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            #[cfg(all(target_os = "linux", target_pointer_width = "64"))]
            Self::Linux(notifier) => notifier.as_fd(),
            Self::Portable(notifier) => notifier.as_fd(),
        }
    }
}

/// Identifies the mount and the file system that hold a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Location {
    /// The id in the mount table. It is unknown without `/proc`.
    pub(crate) mount_id: Option<u64>,
    /// The major and minor number of the file system. A device node has that of its device.
    pub(crate) device: (u32, u32),
    /// The type of the file system in `statfs(2)`.
    pub(crate) magic: u64,
}

/// The alignment that a file system requires for direct I/O.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(dead_code, reason = "the portable backend only returns `Impossible`")]
pub(crate) enum DirectAlignment {
    /// Offsets, lengths and addresses must be multiples of this many bytes.
    Bytes(usize),
    /// The file does not support direct I/O.
    Impossible,
    /// The kernel (before Linux 6.1) or the file system does not report an alignment.
    Unknown,
}

#[cfg(all(test, target_os = "linux", target_pointer_width = "64", debug_assertions))]
mod tests {
    use super::*;
    use crate::real::sync_method::write_queue;

    #[test]
    fn the_environment_selects_the_backend() {
        let is_requested = std::env::var_os("STRANDLINE_TEST_PORTABLE").is_some();
        let dir = Path::new("/");

        assert_eq!(file_system_magic(dir).is_none(), is_requested);
        assert_eq!(write_queue(SyncMethod::Pwritev2, dir).is_err(), is_requested);
        assert_eq!(matches!(Notifier::new().unwrap(), Notifier::Portable(_)), is_requested);
    }
}
