//! The Linux backend: direct I/O, preallocation, write-back, page cache advice and `eventfd`.
//!
//! The parent module forwards its calls here. Calls that only give advice to the kernel ignore
//! their errors.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSliceMut};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use memmap2::{Advice, MmapMut};
use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::{AtFlags, FallocateFlags, IFlags, Mode, OFlags, StatxFlags};
use rustix::io::{Errno, ReadWriteFlags};

use super::{DirectAlignment, Location, Quota};
use crate::SyncMethod;
use crate::sync::lock;

/// Returns the sync method for a disk on which no method can be tried or none gains anything.
pub(crate) fn fallback_sync_method() -> SyncMethod {
    SyncMethod::BufferedFdatasync
}

/// Makes the data of a file durable, with the metadata that is needed to read it.
pub(crate) fn fdatasync(file: &File) -> io::Result<()> {
    Ok(rustix::fs::fdatasync(file)?)
}

/// The magic number of btrfs in `statfs(2)`.
const BTRFS: u64 = 0x9123_683e;

/// The magic numbers of ZFS and of overlay file systems, on which `sync_file_range` can succeed
/// without writing anything.
const IGNORING_WRITE_BACK: [u64; 2] = [0x2fc1_2fc1, 0x794c_7630];

/// Returns whether [`write_back`] has an effect on the file system of `file`.
pub(crate) fn has_write_back(file: &File) -> bool {
    magic_of(file).is_some_and(|magic| !IGNORING_WRITE_BACK.contains(&magic))
}

/// Returns the magic number of the file system of `file`. It is remembered for each device, because
/// `fstatfs` can take seconds, and a log cannot wait that long for each new segment.
fn magic_of(file: &File) -> Option<u64> {
    const DEVICES_MAX: usize = 64;
    static KNOWN: Mutex<BTreeMap<u64, u64>> = Mutex::new(BTreeMap::new());

    let device = file.metadata().ok()?.dev();
    if let Some(magic) = lock(&KNOWN).get(&device) {
        return Some(*magic);
    }
    let magic = u64::try_from(rustix::fs::fstatfs(file).ok()?.f_type).ok()?;

    let mut known = lock(&KNOWN);
    if known.len() >= DEVICES_MAX {
        known.clear();
    }
    known.insert(device, magic);
    Some(magic)
}

/// Starts the write-back of `range`, and waits for that of the bytes before it. Fails with `NOSYS`
/// if the system cannot do that.
pub(crate) fn write_back(file: &File, range: Range<u64>) -> io::Result<()> {
    // Start the write-back of the new range before waiting for the earlier bytes, so that the
    // device stays busy during the wait.
    let wait = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    sync_file_range(file, range.clone(), libc::SYNC_FILE_RANGE_WRITE)?;
    sync_file_range(file, 0..range.start, libc::SYNC_FILE_RANGE_WRITE | wait)
}

#[allow(unsafe_code, reason = "rustix does not offer this system call")]
fn sync_file_range(file: &File, range: Range<u64>, flags: libc::c_uint) -> io::Result<()> {
    // The kernel takes a length of 0 to mean the rest of the file.
    if range.is_empty() {
        return Ok(());
    }
    let offset = range.start.try_into().map_err(|_| Errno::INVAL)?;
    let len = (range.end - range.start).try_into().map_err(|_| Errno::INVAL)?;

    // SAFETY: The call takes no pointers, and `file` keeps its descriptor open meanwhile.
    if unsafe { libc::sync_file_range(file.as_raw_fd(), offset, len, flags) } == 0 {
        return Ok(());
    }
    Err(io::Error::last_os_error())
}

/// Reserves the first `len` bytes of a file.
pub(crate) fn fallocate(file: &File, len: u64) -> io::Result<()> {
    Ok(rustix::fs::fallocate(file, FallocateFlags::empty(), 0, len)?)
}

/// Gives a file blocks of its own for its whole length. On XFS, `cp` makes the copy share the blocks
/// of the original, and on any file system it leaves out those that are only reserved.
pub(crate) fn own_blocks(file: &File) -> io::Result<()> {
    let metadata = file.metadata()?;
    let len = metadata.len();
    if len == 0 {
        return Ok(());
    }

    let allocate = |flags| {
        let flags = flags | FallocateFlags::KEEP_SIZE;
        rustix::io::retry_on_intr(|| rustix::fs::fallocate(file, flags, 0, len))
    };
    // Unsharing fills the holes too.
    let is_sparse = metadata.blocks() * 512 < len;
    let allocated = match allocate(FallocateFlags::UNSHARE_RANGE) {
        Err(Errno::OPNOTSUPP) if is_sparse => allocate(FallocateFlags::empty()),
        unshared => unshared,
    };
    Ok(allocated.or_else(|error| if error == Errno::OPNOTSUPP { Ok(()) } else { Err(error) })?)
}

/// Returns whether a file has blocks that were never written, whether or not they are reserved.
pub(crate) fn has_holes(file: &File) -> bool {
    // The end of a file counts as a hole too.
    let first = rustix::fs::seek(file, rustix::fs::SeekFrom::Hole(0));
    first.is_ok_and(|first| file.metadata().is_ok_and(|metadata| first < metadata.len()))
}

/// Returns the quotas of this process's user and group on the file system of `dir`. The quota of a
/// project needs no call, because `statvfs` reports it as the size of the volume.
pub(crate) fn quotas(dir: &Path) -> Vec<Quota> {
    // The usual filters of system calls forbid this one, and may kill the process that tries it.
    let is_unfiltered = fs::read_to_string("/proc/self/status")
        .is_ok_and(|status| status.lines().any(|line| line == "Seccomp:\t0"));
    let Some(dir) = is_unfiltered.then(|| File::open(dir).ok()).flatten() else {
        return Vec::new();
    };

    let user = ("user", 0, rustix::process::geteuid().as_raw());
    let group = ("group", 1, rustix::process::getegid().as_raw());
    let mut quotas = Vec::new();
    for (owner, kind, id) in [user, group] {
        quotas.extend(get_quota(&dir, kind, id).into_iter().flat_map(|raw| quotas_in(owner, raw)));
    }
    quotas
}

/// Returns the kernel's `struct if_dqblk` for `USRQUOTA` (0) or `GRPQUOTA` (1). It needs Linux 5.14.
#[allow(unsafe_code, reason = "rustix does not offer this system call")]
fn get_quota(dir: &File, kind: u32, id: u32) -> Option<[u64; 9]> {
    /// `libc` lacks these for some targets. The call has another number only on MIPS, where this
    /// one is invalid.
    const SYS_QUOTACTL_FD: libc::c_long = 443;
    const Q_GETQUOTA: u32 = 0x80_0007;

    let command = (Q_GETQUOTA << 8) | kind;
    let mut raw = [0_u64; 9];

    // SAFETY: The call writes one `struct if_dqblk`, which has the size and the alignment of `raw`.
    let result =
        unsafe { libc::syscall(SYS_QUOTACTL_FD, dir.as_raw_fd(), command, id, raw.as_mut_ptr()) };
    (result == 0).then_some(raw)
}

/// Decodes a `struct if_dqblk`. Its limits on space are in KiB, and 0 means that there is none.
fn quotas_in(owner: &'static str, raw: [u64; 9]) -> impl Iterator<Item = Quota> {
    let [hard_kib, soft_kib, bytes, hard_files, soft_files, files, ..] = raw;
    let quota = |unit, used, limits: [u64; 2]| {
        let max = limits.into_iter().filter(|limit| *limit > 0).min()?;
        Some(Quota { owner, unit, used, max })
    };

    let space = quota("bytes", bytes, [hard_kib, soft_kib].map(|kib| kib.saturating_mul(1024)));
    space.into_iter().chain(quota("files", files, [hard_files, soft_files]))
}

/// Makes `options` open files with `O_DIRECT`.
pub(crate) fn bypass_page_cache(options: &mut OpenOptions) {
    options.custom_flags(i32::try_from(OFlags::DIRECT.bits()).expect("open flags fit an i32"));
}

/// Asks the kernel for the alignment of direct I/O on an open file.
pub(crate) fn direct_alignment(file: &File) -> DirectAlignment {
    let Ok(facts) = rustix::fs::statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN) else {
        return DirectAlignment::Unknown;
    };
    if facts.stx_mask & StatxFlags::DIOALIGN.bits() == 0 {
        return DirectAlignment::Unknown;
    }
    if facts.stx_dio_offset_align == 0 {
        return DirectAlignment::Impossible;
    }
    let larger = facts.stx_dio_offset_align.max(facts.stx_dio_mem_align);
    usize::try_from(larger).map_or(DirectAlignment::Impossible, DirectAlignment::Bytes)
}

/// Turns off copy-on-write for an empty file on btrfs, if permitted. With copy-on-write, every
/// overwrite needs new space, so even a preallocated file could not be written on a full disk.
pub(crate) fn disable_copy_on_write(file: &File) {
    if magic_of(file) == Some(BTRFS) {
        let _ = rustix::fs::ioctl_getflags(file)
            .and_then(|flags| rustix::fs::ioctl_setflags(file, flags | IFlags::NOCOW));
    }
}

/// Returns the magic number of the file system that holds `dir`.
pub(crate) fn file_system_magic(dir: &Path) -> Option<u64> {
    u64::try_from(rustix::fs::statfs(dir).ok()?.f_type).ok()
}

/// Returns the `/sys` directory of the whole disk that holds `dir`.
pub(crate) fn device_directory(dir: &Path) -> Option<PathBuf> {
    let number = fs::metadata(dir).ok()?.dev();
    let major = rustix::fs::major(number);
    let minor = rustix::fs::minor(number);
    let node = fs::canonicalize(format!("/sys/dev/block/{major}:{minor}")).ok()?;
    if node.join("partition").exists() { Some(node.parent()?.to_path_buf()) } else { Some(node) }
}

/// Returns where the file or directory at `path` is. It needs no permission to read it.
pub(crate) fn locate(path: &Path) -> Option<Location> {
    let file =
        File::from(rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?);
    let metadata = file.metadata().ok()?;
    let number =
        if metadata.file_type().is_block_device() { metadata.rdev() } else { metadata.dev() };

    // `statx` has the id too, but only since Linux 5.8.
    let details = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd()));
    let details = details.unwrap_or_default();
    let mount_id =
        details.lines().find_map(|line| line.strip_prefix("mnt_id:")?.trim().parse().ok());

    Some(Location {
        mount_id,
        device: (rustix::fs::major(number), rustix::fs::minor(number)),
        magic: u64::try_from(rustix::fs::fstatfs(&file).ok()?.f_type).ok()?,
    })
}

/// Asks for transparent huge pages. If there are none, the memory is only slower.
pub(crate) fn advise_huge_pages(memory: &MmapMut) {
    let _ = memory.advise(Advice::HugePage);
}

/// Turns off the kernel's read-ahead for a file. If that fails, reads are only larger.
pub(crate) fn disable_read_ahead(file: &File) {
    let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::Random);
}

/// Starts reading a range into the page cache.
pub(crate) fn prefetch(file: &File, offset: u64, len: u64) {
    // The kernel takes a length of 0 to mean the rest of the file.
    if let Some(len) = NonZeroU64::new(len) {
        let _ = rustix::fs::fadvise(file, offset, Some(len), rustix::fs::Advice::WillNeed);
    }
}

/// Fills `into` from the page cache, and returns whether all bytes were there. Some file systems
/// do not support this and always answer no.
pub(crate) fn read_cached(file: &File, into: &mut [u8], offset: u64) -> bool {
    let len = into.len();
    rustix::io::preadv2(file, &mut [IoSliceMut::new(into)], offset, ReadWriteFlags::NOWAIT)
        == Ok(len)
}

/// A non-blocking `eventfd`.
#[derive(Debug)]
pub(crate) struct Notifier(OwnedFd);

impl Notifier {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?))
    }

    /// Makes the descriptor readable.
    #[expect(clippy::host_endian_bytes, reason = "the kernel expects native byte order")]
    pub(crate) fn notify(&self) {
        // This only fails if the counter would overflow, and then the descriptor is readable.
        let _ = rustix::io::write(&self.0, &1_u64.to_ne_bytes());
    }

    /// Makes the descriptor unreadable.
    pub(crate) fn reset(&self) {
        // This only fails if the counter is already zero.
        let _ = rustix::io::read(&self.0, &mut [0_u8; 8]);
    }
}

impl AsFd for Notifier {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::OpenMode;
    use crate::real::file::{Access, RealFile};

    #[test]
    fn a_quota_has_the_lower_of_its_limits() {
        let found: Vec<_> = quotas_in("user", [8, 4, 100, 9, 0, 7, 0, 0, 0]).collect();
        let found: Vec<_> = found.iter().map(|one| (one.unit, one.used, one.max)).collect();
        assert_eq!(found, [("bytes", 100, 4096), ("files", 7, 9)]);
        assert_eq!(quotas_in("user", [0, 0, 100, 0, 0, 7, 0, 0, 0]).count(), 0);
    }

    #[test]
    fn log_files_on_btrfs_disable_copy_on_write() {
        let parent = std::env::var_os("STRANDLINE_TEST_BTRFS");
        let dir = parent.map_or_else(tempfile::tempdir, tempfile::tempdir_in).unwrap();
        if file_system_magic(dir.path()) != Some(BTRFS) {
            return eprintln!("skipped: STRANDLINE_TEST_BTRFS does not name a directory on btrfs");
        }
        let access = Access::of(SyncMethod::BufferedFdatasync, 1);
        let file = RealFile::open(&dir.path().join("log"), OpenMode::CreateLog, access).unwrap();
        assert!(rustix::fs::ioctl_getflags(&file).unwrap().contains(IFlags::NOCOW));
    }
}
