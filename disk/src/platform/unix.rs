//! Files, directories and locks on Unix. The module `windows` has the same items.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{Access, FlockOperation, StatVfsMountFlags};
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

use super::{Identity, Limits, open_above_streams};
use crate::{Volume, blocking};

pub(super) use std::os::unix::net::UnixStream as Socket;

/// The permissions of new files. They hold user data, so other users get no access.
const FILE_MODE: u32 = 0o600;
/// The permissions of new directories.
const DIRECTORY_MODE: u32 = 0o700;

/// The error number of an unreadable sector.
pub const MEDIA_ERROR: i32 = Errno::IO.raw_os_error();
/// The error number of a full disk.
pub const DISK_FULL: i32 = Errno::NOSPC.raw_os_error();
/// The error number of a process that has reached its limit on open files.
pub(crate) const TOO_MANY_FILES: i32 = Errno::MFILE.raw_os_error();

/// The media errors of the block layer, and the checksum failures of file systems.
pub(crate) const UNREADABLE: &[i32] = &[
    MEDIA_ERROR,
    Errno::ILSEQ.raw_os_error(),
    Errno::BADMSG.raw_os_error(),
    #[cfg(not(any(target_os = "freebsd", target_os = "openbsd", target_os = "dragonfly")))]
    Errno::NODATA.raw_os_error(),
    // These systems have a number of their own for corrupt metadata.
    #[cfg(any(target_os = "linux", target_os = "android"))]
    Errno::UCLEAN.raw_os_error(),
    #[cfg(target_os = "freebsd")]
    libc::EINTEGRITY,
];

/// The error numbers of a file that another program holds.
pub(crate) const HELD: &[i32] = &[];

/// The error numbers with which a file system says that it has no such sync.
pub(crate) const SYNC_UNSUPPORTED: &[i32] = &[
    Errno::INVAL.raw_os_error(),
    Errno::NOSYS.raw_os_error(),
    Errno::NOTSUP.raw_os_error(),
    Errno::NOTTY.raw_os_error(),
    Errno::OPNOTSUPP.raw_os_error(),
];

/// The name of the call that [`fsync`] makes.
pub(crate) const SYNC_CALL: &str =
    if cfg!(target_vendor = "apple") { "F_FULLFSYNC" } else { "fsync" };

/// Writes the data of a file to the drive. On Apple systems, this leaves it in the drive's cache,
/// whose flush would delay the syncs of all other files.
pub(super) fn write_to_drive(file: &File) -> io::Result<()> {
    Ok(rustix::fs::fsync(file)?)
}

/// Makes the data and the metadata of a file or directory durable.
///
/// On Apple systems, `fsync` only hands the data to the drive, which may keep it in a volatile
/// cache. `F_FULLFSYNC` also flushes that cache. There is deliberately no fallback for file systems
/// that reject it, because writes to them could not be acknowledged as durable.
pub(crate) fn fsync(file: &File) -> io::Result<()> {
    #[cfg(target_vendor = "apple")]
    return Ok(rustix::fs::fcntl_fullfsync(file)?);
    #[cfg(not(target_vendor = "apple"))]
    Ok(rustix::fs::fsync(file)?)
}

/// Calls `operation` once, because on Unix an open file keeps no other program from using it.
pub fn when_released<T>(mut operation: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    operation()
}

/// Creates a new file that only its owner can access. `options` must ask for reading and writing.
pub(crate) fn create_with(options: &OpenOptions, path: &Path) -> io::Result<File> {
    open_above_streams(|| options.clone().create_new(true).mode(FILE_MODE).open(path))
}

/// Creates a new directory that only its owner can access.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().mode(DIRECTORY_MODE).create(path)
}

/// Opens a file for reads by many threads at once.
pub(crate) fn open_for_parallel_reads(path: &Path) -> io::Result<File> {
    open_above_streams(|| File::open(path))
}

/// Opens a directory so that it can be synced.
pub fn open_directory(dir: &Path) -> io::Result<File> {
    open_above_streams(|| File::open(dir))
}

/// Opens a lock file, or creates it for its owner alone.
pub(crate) fn open_lock_file(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false).mode(FILE_MODE);
    open_above_streams(|| options.open(path))
}

/// Takes an exclusive lock without waiting. Returns false if another open file holds it.
pub(crate) fn try_lock(file: &File) -> io::Result<bool> {
    flock(file, FlockOperation::NonBlockingLockExclusive)
}

/// Takes a shared lock without waiting. Returns false if another open file has an exclusive one.
pub fn try_lock_shared(file: &File) -> io::Result<bool> {
    flock(file, FlockOperation::NonBlockingLockShared)
}

/// The locks of the standard library do not work on Android.
fn flock(file: &File, operation: FlockOperation) -> io::Result<bool> {
    match rustix::io::retry_on_intr(|| rustix::fs::flock(file, operation)) {
        Ok(()) => Ok(true),
        Err(Errno::WOULDBLOCK) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Releases the lock of [`try_lock`].
pub(crate) fn unlock(file: &File) {
    let _ = rustix::fs::flock(file, FlockOperation::Unlock);
}

/// Makes one read at `offset`, which may be short.
#[inline]
pub(crate) fn read_at(file: &File, into: &mut [u8], offset: u64) -> io::Result<usize> {
    file.read_at(into, offset)
}

/// Makes one write at `offset`, which may be short.
#[inline]
pub(crate) fn write_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<usize> {
    file.write_at(bytes, offset)
}

/// Returns the absolute path of an existing file, without symbolic links.
pub fn canonicalize(path: &Path) -> io::Result<PathBuf> {
    fs::canonicalize(path)
}

/// Identifies an open file.
pub(crate) fn identity_of(file: &File) -> io::Result<Identity> {
    file.metadata().map(identity_in)
}

/// Identifies the file or directory at `path`.
pub(crate) fn identity_at(path: &Path) -> io::Result<Identity> {
    fs::metadata(path).map(identity_in)
}

fn identity_in(metadata: Metadata) -> Identity {
    Identity { device: metadata.dev(), inode: metadata.ino(), created: metadata.created().ok() }
}

/// Returns the size of the file system that holds `dir`.
pub fn volume(dir: &Path) -> io::Result<Volume> {
    blocking::assert_allowed("statfs");

    // On Apple systems, `statvfs` cuts the numbers of blocks to 32 bits, and `statfs` does not.
    #[cfg(target_vendor = "apple")]
    let (block_len, stats) = rustix::fs::statfs(dir).map(|stats| (stats.f_bsize.into(), stats))?;
    #[cfg(not(target_vendor = "apple"))]
    let (block_len, stats) = rustix::fs::statvfs(dir).map(|stats| (stats.f_frsize, stats))?;

    let bytes = |blocks: u64| blocks.saturating_mul(block_len);
    Ok(Volume { total: bytes(stats.f_blocks), available: bytes(stats.f_bavail) })
}

/// Returns the other limits on writing in `dir`. Reading a quota can wait for the disk.
pub fn limits(dir: &Path) -> io::Result<Limits> {
    blocking::assert_allowed("statfs");
    let stats = rustix::fs::statvfs(dir)?;
    let access = rustix::fs::access(dir, Access::WRITE_OK | Access::EXEC_OK);

    Ok(Limits {
        inodes: stats.f_files,
        inodes_available: stats.f_favail,
        is_read_only: stats.f_flag.contains(StatVfsMountFlags::RDONLY),
        is_denied: matches!(access, Err(Errno::ACCESS | Errno::PERM | Errno::ROFS)),
        file_len_max: getrlimit(Resource::Fsize).current,
        quotas: super::quotas(dir),
    })
}

/// Returns how many files this process may have open.
pub(crate) fn descriptor_limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Returns the soft and the hard limit on open files, each if there is one.
pub fn descriptor_limits() -> (Option<u64>, Option<u64>) {
    let limit = getrlimit(Resource::Nofile);
    (limit.current, limit.maximum)
}

/// Returns how many descriptors were certainly in use when `file` was opened.
pub(crate) fn descriptors_below(file: &File) -> usize {
    usize::try_from(file.as_raw_fd()).unwrap_or(0)
}

/// Returns two sockets that are connected to each other.
pub(super) fn socket_pair() -> io::Result<(Socket, Socket)> {
    Socket::pair()
}
