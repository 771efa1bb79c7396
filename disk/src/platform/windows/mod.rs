//! Files, directories and locks on Windows. The module `unix` has the same items.
//!
//! Windows differs from Unix in these ways:
//!
//! | difference | handling |
//! |---|---|
//! | a program that has a file open can keep others from using it | [`when_released`] retries |
//! | a new file inherits the access list of its directory | [`security`] gives it its own |
//! | an ordinary handle performs one read at a time | tables use overlapped handles |
//! | only a handle with a right to write can be flushed | [`open_directory`] asks for one |

#![allow(unsafe_code, reason = "the standard library does not offer these system calls")]

pub mod fork;
mod security;
mod socket;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::ffi::OsString;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::windows::ffi::OsStrExt;
use std::os::windows::fs::{FileExt, OpenOptionsExt};
use std::os::windows::io::{AsRawHandle, FromRawHandle, OwnedHandle};
use std::path::{Component, Path, PathBuf, Prefix};
use std::ptr::{null, null_mut};
use std::time::{Duration, Instant};

use windows_sys::Win32::Foundation::{
    ERROR_ACCESS_DENIED, ERROR_CRC, ERROR_DATA_CHECKSUM_ERROR, ERROR_DELETE_PENDING,
    ERROR_DEVICE_HARDWARE_ERROR, ERROR_DIR_NOT_EMPTY, ERROR_DISK_CORRUPT, ERROR_DISK_FULL,
    ERROR_FILE_CORRUPT, ERROR_HANDLE_EOF, ERROR_INVALID_FUNCTION, ERROR_IO_DEVICE,
    ERROR_IO_PENDING, ERROR_NOT_SUPPORTED, ERROR_READ_FAULT, ERROR_SECTOR_NOT_FOUND,
    ERROR_SHARING_VIOLATION, ERROR_TOO_MANY_OPEN_FILES, GENERIC_READ, GENERIC_WRITE,
    INVALID_HANDLE_VALUE, TRUE,
};
use windows_sys::Win32::Storage::FileSystem::{
    BY_HANDLE_FILE_INFORMATION, CREATE_NEW, CreateDirectoryW, CreateFileW, FILE_ADD_SUBDIRECTORY,
    FILE_ATTRIBUTE_NORMAL, FILE_FLAG_BACKUP_SEMANTICS, FILE_FLAG_OVERLAPPED, FILE_SHARE_DELETE,
    FILE_SHARE_READ, FILE_SHARE_WRITE, GetDiskFreeSpaceExW, GetFileInformationByHandle,
    OPEN_ALWAYS, ReadFile,
};
use windows_sys::Win32::System::IO::{GetOverlappedResult, OVERLAPPED, OVERLAPPED_0_0};
use windows_sys::Win32::System::Threading::CreateEventW;
use windows_sys::core::BOOL;

pub use self::security::other_account_with_access;
pub(super) use self::socket::{Socket, socket_pair};

use self::security::OwnerOnly;
use super::Identity;
use crate::Volume;

/// The error number of an unreadable sector.
pub const MEDIA_ERROR: i32 = ERROR_CRC.cast_signed();
/// The error number of a full disk.
pub const DISK_FULL: i32 = ERROR_DISK_FULL.cast_signed();
/// The error number of a process that has reached its limit on open files.
pub(crate) const TOO_MANY_FILES: i32 = ERROR_TOO_MANY_OPEN_FILES.cast_signed();

/// The media errors of drives, and the checksum failures of file systems.
pub(crate) const UNREADABLE: &[i32] = &[
    MEDIA_ERROR,
    ERROR_SECTOR_NOT_FOUND.cast_signed(),
    ERROR_READ_FAULT.cast_signed(),
    ERROR_DATA_CHECKSUM_ERROR.cast_signed(),
    ERROR_DEVICE_HARDWARE_ERROR.cast_signed(),
    ERROR_IO_DEVICE.cast_signed(),
    ERROR_FILE_CORRUPT.cast_signed(),
    ERROR_DISK_CORRUPT.cast_signed(),
];

/// The error numbers of a file that another program holds.
pub(crate) const HELD: &[i32] =
    &[ERROR_SHARING_VIOLATION.cast_signed(), ERROR_DELETE_PENDING.cast_signed()];

/// The error numbers with which a file system says that it has no such sync.
pub(crate) const SYNC_UNSUPPORTED: &[i32] =
    &[ERROR_INVALID_FUNCTION.cast_signed(), ERROR_NOT_SUPPORTED.cast_signed()];

/// The name of the call that [`fsync`] makes.
pub(crate) const SYNC_CALL: &str = "FlushFileBuffers";

/// How long to retry after an error that can only mean that another program holds the file.
const HELD_WAIT: Duration = Duration::from_secs(10);
/// How long to retry after an error that can also be permanent, such as a missing permission.
const DENIED_WAIT: Duration = Duration::from_secs(2);
/// The longest pause between two attempts.
const PAUSE_MAX: Duration = Duration::from_millis(20);

/// Converts the result of a system call that returns zero after a failure.
fn check(result: BOOL) -> io::Result<()> {
    if result == 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn code_of(error: &io::Error) -> Option<u32> {
    error.raw_os_error().map(i32::cast_unsigned)
}

/// Returns `path` as a system call takes it, in the form that has no limit of 260 characters.
fn wide(path: &Path) -> io::Result<Vec<u16>> {
    let path = std::path::absolute(path)?;
    let (start, skipped) = match path.components().next() {
        Some(Component::Prefix(prefix)) => match prefix.kind() {
            Prefix::Disk(_) => (r"\\?\", 0),
            Prefix::UNC(..) => (r"\\?\UNC", 1),
            _ => ("", 0),
        },
        _ => ("", 0),
    };

    let rest = path.as_os_str().encode_wide().skip(skipped);
    let mut name: Vec<u16> = start.encode_utf16().chain(rest).collect();
    if name.contains(&0) {
        return Err(ErrorKind::InvalidInput.into());
    }
    name.push(0);
    Ok(name)
}

/// Calls `FlushFileBuffers`, which also flushes the cache of the drive.
pub(crate) fn fsync(file: &File) -> io::Result<()> {
    file.sync_all()
}

/// Writes the data of a file to the drive.
pub(super) fn write_to_drive(file: &File) -> io::Result<()> {
    fsync(file)
}

/// Calls `operation`, and repeats it for up to 10 seconds while another program holds the file.
/// Virus scanners and indexers open each new file for a moment.
///
/// The operation must be safe to repeat after a failure, so it must not be a write or a sync.
pub fn when_released<T>(mut operation: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let started = Instant::now();
    let mut pause = Duration::from_millis(1);
    loop {
        let error = match operation() {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };

        // Windows denies access to the open target of a rename, and to a file that was removed
        // while it is open. Such a file also keeps its directory from being empty.
        let wait = match code_of(&error) {
            Some(ERROR_SHARING_VIOLATION | ERROR_DELETE_PENDING) => HELD_WAIT,
            Some(ERROR_ACCESS_DENIED | ERROR_DIR_NOT_EMPTY) => DENIED_WAIT,
            _ => Duration::ZERO,
        };
        if started.elapsed() >= wait {
            return Err(error);
        }

        std::thread::sleep(pause);
        pause = PAUSE_MAX.min(2 * pause);
    }
}

/// Opens a file for reading and writing. If that creates it, only its owner can access it.
fn open_private(path: &Path, sharing: u32, disposition: u32) -> io::Result<File> {
    let name = wide(path)?;
    let owner_only = OwnerOnly::new()?;
    let access = GENERIC_READ | GENERIC_WRITE;

    when_released(|| {
        let security = owner_only.attributes();
        let flags = FILE_ATTRIBUTE_NORMAL;
        // SAFETY: The name ends with a zero, and `owner_only` outlives the call.
        let handle = unsafe {
            CreateFileW(name.as_ptr(), access, sharing, &security, disposition, flags, null_mut())
        };
        if handle == INVALID_HANDLE_VALUE {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: The handle is open, and nothing else owns it.
        Ok(unsafe { File::from_raw_handle(handle) })
    })
}

/// Creates a new file for reading and writing that only its owner can access. The only other
/// option is direct I/O, which is not used on Windows.
pub(crate) fn create_with(_: &OpenOptions, path: &Path) -> io::Result<File> {
    open_private(path, FILE_SHARE_READ | FILE_SHARE_WRITE | FILE_SHARE_DELETE, CREATE_NEW)
}

/// Creates a new directory that only its owner can access.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    let name = wide(path)?;
    let owner_only = OwnerOnly::new()?;
    // SAFETY: The name ends with a zero, and `owner_only` outlives the call.
    when_released(|| check(unsafe { CreateDirectoryW(name.as_ptr(), &owner_only.attributes()) }))
}

/// Opens a file for reads by many threads at once. Only [`read_at`] can read it, because the
/// standard library does not support overlapped handles.
pub(crate) fn open_for_parallel_reads(path: &Path) -> io::Result<File> {
    when_released(|| File::options().read(true).custom_flags(FILE_FLAG_OVERLAPPED).open(path))
}

/// Opens a directory so that it can be synced.
pub fn open_directory(dir: &Path) -> io::Result<File> {
    let open = |access| {
        File::options().access_mode(access).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(dir)
    };
    match open(GENERIC_WRITE) {
        // In the root of a drive, users may usually only add directories. That right suffices.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => open(FILE_ADD_SUBDIRECTORY),
        Err(error) if code_of(&error) == Some(ERROR_SHARING_VIOLATION) => {
            when_released(|| open(GENERIC_WRITE))
        }
        opened => opened,
    }
}

/// Opens a lock file, or creates it for its owner alone.
///
/// A directory cannot be locked. Instead, a file named `LOCK` cannot be removed while it is open.
pub(crate) fn open_lock_file(path: &Path) -> io::Result<File> {
    let removal = if path.ends_with("LOCK") { 0 } else { FILE_SHARE_DELETE };
    open_private(path, FILE_SHARE_READ | FILE_SHARE_WRITE | removal, OPEN_ALWAYS)
}

/// Takes an exclusive lock without waiting. Returns false if another open file holds it.
pub(crate) fn try_lock(file: &File) -> io::Result<bool> {
    is_locked(file.try_lock())
}

/// Takes a shared lock without waiting. Returns false if another open file has an exclusive one.
pub fn try_lock_shared(file: &File) -> io::Result<bool> {
    is_locked(file.try_lock_shared())
}

fn is_locked(attempt: Result<(), TryLockError>) -> io::Result<bool> {
    match attempt {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Releases the lock of [`try_lock`].
pub(crate) fn unlock(file: &File) {
    let _ = file.unlock();
}

/// Makes one read at `offset`, which may be short. It works on ordinary and overlapped handles.
pub(crate) fn read_at(file: &File, into: &mut [u8], offset: u64) -> io::Result<usize> {
    thread_local! {
        /// Tells this thread that its own read has ended, whatever other threads read.
        static EVENT: Cell<Option<OwnedHandle>> = const { Cell::new(None) };
    }

    // The system takes a negative offset to mean the position of the handle.
    if i64::try_from(offset).is_err() {
        return Err(ErrorKind::InvalidInput.into());
    }

    let event = EVENT.try_with(Cell::take).ok().flatten().map_or_else(new_event, Ok)?;
    let mut request = OVERLAPPED { hEvent: event.as_raw_handle(), ..OVERLAPPED::default() };
    request.Anonymous.Anonymous =
        OVERLAPPED_0_0 { Offset: offset as u32, OffsetHigh: (offset >> 32) as u32 };
    let handle = file.as_raw_handle();
    let len = u32::try_from(into.len()).unwrap_or(u32::MAX);
    let mut count = 0;

    // SAFETY: `into` has at least `len` bytes. A read that has started uses `into` and `request`
    // until it ends, and `GetOverlappedResult` waits for that.
    let result = unsafe {
        match check(ReadFile(handle, into.as_mut_ptr(), len, null_mut(), &raw mut request)) {
            Err(error) if code_of(&error) != Some(ERROR_IO_PENDING) => Err(error),
            _ => check(GetOverlappedResult(handle, &raw const request, &mut count, TRUE)),
        }
    };
    let _ = EVENT.try_with(|slot| slot.set(Some(event)));

    match result {
        Err(error) if code_of(&error) == Some(ERROR_HANDLE_EOF) => Ok(0),
        result => result.map(|()| count as usize),
    }
}

fn new_event() -> io::Result<OwnedHandle> {
    // SAFETY: Both pointers may be null.
    let event = unsafe { CreateEventW(null(), TRUE, 0, null()) };
    check((!event.is_null()).into())?;
    // SAFETY: The handle is open, and nothing else owns it.
    Ok(unsafe { OwnedHandle::from_raw_handle(event) })
}

/// Makes one write at `offset`, which may be short.
pub(crate) fn write_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<usize> {
    // The system takes a negative offset to mean the end of the file.
    if i64::try_from(offset).is_err() {
        return Err(ErrorKind::InvalidInput.into());
    }
    file.seek_write(bytes, offset)
}

/// Returns the absolute path of an existing file, without symbolic links. It has the usual form
/// `C:\dir` that users know from their own paths, unless only `\\?\C:\dir` can express it.
pub fn canonicalize(path: &Path) -> io::Result<PathBuf> {
    let verbatim = fs::canonicalize(path)?;
    let usual = verbatim.to_str().and_then(|text| text.strip_prefix(r"\\?\")).map(OsString::from);
    let is_same = |usual: &OsString| {
        std::path::absolute(usual).is_ok_and(|parsed| parsed.as_os_str() == usual)
    };
    Ok(usual.filter(is_same).map_or(verbatim, PathBuf::from))
}

/// Identifies an open file.
pub(crate) fn identity_of(file: &File) -> io::Result<Identity> {
    let mut facts = BY_HANDLE_FILE_INFORMATION::default();
    // SAFETY: The handle is open, and the call writes only to `facts`.
    check(unsafe { GetFileInformationByHandle(file.as_raw_handle(), &mut facts) })?;

    // The number of a file on NTFS includes a count of its reuses, so it needs no creation time.
    // Any program can change that time, and Wine reports one that changes by itself.
    let inode = u64::from(facts.nFileIndexHigh) << 32 | u64::from(facts.nFileIndexLow);
    Ok(Identity { device: facts.dwVolumeSerialNumber.into(), inode, created: None })
}

/// Identifies the file or directory at `path`.
pub(crate) fn identity_at(path: &Path) -> io::Result<Identity> {
    // A handle without rights conflicts with no other.
    let mut options = File::options();
    identity_of(&options.access_mode(0).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(path)?)
}

/// Returns the size of the volume that holds `dir`.
pub fn volume(dir: &Path) -> io::Result<Volume> {
    // The call takes only a directory, and that of a network share must end with a separator.
    let dir = std::path::absolute(dir)?;
    let dir = dir.parent().filter(|_| dir.is_file()).unwrap_or(&dir);
    let name = wide(&dir.join(""))?;
    let mut size = Volume { total: 0, available: 0 };

    // SAFETY: The name ends with a zero, and the last pointer may be null.
    check(unsafe {
        GetDiskFreeSpaceExW(name.as_ptr(), &mut size.available, &mut size.total, null_mut())
    })?;
    Ok(size)
}

/// Returns no limits. There are no inodes, and [`volume`] already allows for the user's quota.
pub fn limits(dir: &Path) -> io::Result<super::Limits> {
    Ok(super::Limits { quotas: super::quotas(dir), ..super::Limits::default() })
}

/// Returns how many files this process may have open. Windows allows 16 million handles, but each
/// one uses memory of the kernel.
pub(crate) fn descriptor_limit() -> u64 {
    1 << 16
}

/// Returns neither a soft nor a hard limit on open files, because a user can set none.
pub fn descriptor_limits() -> (Option<u64>, Option<u64>) {
    (None, None)
}

/// Returns 0, because a handle does not show how many others are in use.
pub(crate) fn descriptors_below(_: &File) -> usize {
    0
}
