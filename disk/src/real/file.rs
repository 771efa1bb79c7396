//! An open file on the real disk.
//!
//! A file is either *buffered*, using the page cache, or *direct*, using `O_DIRECT`. A direct file
//! is also read directly. After a process crash the page cache may differ from the disk, and
//! recovery must see the disk. Unaligned reads are widened and go through an aligned bounce buffer.
//!
//! The offset and length of a direct write must be aligned, and are checked here. If only its
//! memory is unaligned, the bytes are copied to a bounce buffer.
//!
//! [`File::sync`] makes one system call and never repeats it, not even after a signal, because a
//! second sync can succeed although the first one lost data.

use std::fs;
use std::io::{self, ErrorKind};
use std::ops::Range;
#[cfg(unix)]
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

#[cfg(unix)]
use super::orphaned_writes;
use super::path_check::PathCheck;
use super::recent_volume::RecentVolume;
use super::transfer::write_fully;
use crate::blocking;
use crate::budget::{IoBudget, Operation};
use crate::platform::fork::{NotInherited, Registration};
use crate::real::probe::measure::SECTOR;
use crate::{
    ALIGNMENT_MAX, Buffer, DurableWrite, Error, File, OpenMode, Result, SyncMethod, io_error,
    platform,
};

/// The maximum size of a bounce buffer. It is large enough to amortize the system call, and small
/// enough to allocate on every call.
const BOUNCE_MAX: usize = 1 << 20;

const _: () = assert!(BOUNCE_MAX.is_multiple_of(ALIGNMENT_MAX), "bounced pieces stay aligned");

/// The number of files that this process has open for durable writes.
static LOG_FILES: AtomicUsize = AtomicUsize::new(0);

pub(super) fn open_log_files() -> usize {
    LOG_FILES.load(Ordering::Relaxed)
}

/// How a disk opens its files. This depends on the sync method and the file system.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Access {
    /// Decides whether log files are opened with `O_DIRECT`, and how files are synced.
    pub(crate) sync_method: SyncMethod,
    /// The alignment of direct I/O in bytes: a power of two no larger than [`ALIGNMENT_MAX`].
    pub(crate) alignment: usize,
}

impl Access {
    /// Returns the settings for a sync method. `alignment` only matters for direct I/O.
    pub(crate) fn of(sync_method: SyncMethod, alignment: usize) -> Self {
        // Buffered I/O needs no alignment, but aligning to a sector keeps one write from tearing
        // another.
        let alignment = if sync_method.is_direct() { alignment } else { SECTOR };
        assert!(alignment.is_power_of_two(), "an alignment is a power of two");
        assert!(alignment <= ALIGNMENT_MAX, "blocks of the log are aligned for every disk");
        Self { sync_method, alignment }
    }
}

/// An open file.
#[derive(Debug)]
pub(crate) struct RealFile {
    /// It is declared first, because it must be dropped before the file.
    _not_inherited: Registration,
    /// The descriptor, opened with `O_CLOEXEC`.
    file: Arc<fs::File>,
    /// Whether the file has the shared `flock` that makes the next process wait for its writes in
    /// flight. See [`orphaned_writes`].
    is_marked: AtomicBool,
    /// The path used to open the file, for error messages.
    path: PathBuf,
    /// Whether the file was opened for durable writes.
    log: bool,
    /// Whether the file was opened with `O_DIRECT`.
    direct: bool,
    access: Access,
    /// Present if the file must keep its path while it receives durable writes.
    path_check: Option<PathCheck>,
    /// Counts the slow operations. The files of a probe have none.
    device: Option<Arc<IoBudget>>,
    /// Counts the space that the file takes. The files of a probe have none.
    volume: Option<Arc<RecentVolume>>,
    /// The end of what was written or reserved through this descriptor. A write below it takes no
    /// more space.
    end: AtomicU64,
    size_limit: platform::SizeLimit,
}

impl Drop for RealFile {
    fn drop(&mut self) {
        LOG_FILES.fetch_sub(usize::from(self.log), Ordering::Relaxed);
        if *self.is_marked.get_mut() {
            #[cfg(unix)]
            orphaned_writes::unmark(&self.file);
        }
    }
}

impl RealFile {
    pub(super) fn on_device(mut self, device: &Arc<IoBudget>, volume: &Arc<RecentVolume>) -> Self {
        self.device = Some(Arc::clone(device));
        self.volume = Some(Arc::clone(volume));
        self
    }

    /// Counts the space that the `len` bytes before `end` take, unless it is counted already.
    fn note_growth(&self, end: u64, len: u64) {
        if let Some(volume) = &self.volume {
            let counted = self.end.fetch_max(end, Ordering::Relaxed);
            volume.note_growth(end.saturating_sub(counted).min(len));
        }
    }

    #[track_caller]
    fn begin(&self, operation: &str) -> Option<Operation<'_>> {
        self.device.as_ref().map(|device| device.begin(operation))
    }

    /// Opens or creates a file. A new file is accessible only to its owner.
    pub(crate) fn open(path: &Path, mode: OpenMode, access: Access) -> Result<Self> {
        let log = matches!(mode, OpenMode::Log | OpenMode::CreateLog);
        let direct = log && access.sync_method.is_direct();
        let mut options = fs::OpenOptions::new();
        options.read(true).write(mode != OpenMode::Read);
        let create = matches!(mode, OpenMode::Create | OpenMode::CreateLog);
        if direct {
            platform::bypass_page_cache(&mut options);
        }
        let operation = if create { "create" } else { "open" };
        let opened = NotInherited::open(|| {
            if create {
                platform::create_with(&options, path)
            } else {
                platform::when_released(|| platform::open_above_streams(|| options.open(path)))
            }
        });
        let file = match opened {
            // The kernel remounts a file system read-only after an error. Its files can still be
            // read and verified.
            Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem && !create => {
                NotInherited::open(|| {
                    platform::open_above_streams(|| options.write(false).open(path))
                })
            }
            opened => opened,
        };
        let file = file.map_err(|error| io_error(operation, path, 0, error))?;
        if mode == OpenMode::CreateLog {
            platform::disable_copy_on_write(&file);
        }
        let identity =
            platform::identity_of(&file).map_err(|error| io_error("stat", path, 0, error))?;
        let path = path.to_path_buf();
        // A new file is written under a temporary name and then renamed, so it is not checked.
        let path_check = (mode == OpenMode::Log).then(|| PathCheck::new(&path, identity));
        let (_not_inherited, file) = file.into_parts();
        let file = Arc::new(file);
        let is_marked = AtomicBool::new(false);

        LOG_FILES.fetch_add(usize::from(log), Ordering::Relaxed);
        Ok(Self {
            _not_inherited,
            file,
            is_marked,
            path,
            log,
            direct,
            access,
            path_check,
            device: None,
            volume: None,
            end: AtomicU64::new(0),
            size_limit: platform::SizeLimit::default(),
        })
    }

    /// Returns the file of a durable write, after checking the write's alignment.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidOption`] if the file belongs to another disk or was not opened for
    /// durable writes, and [`Error::Io`] of kind `InvalidInput` if the write is not aligned.
    pub(crate) fn of(write: &DurableWrite) -> Result<&RealFile> {
        let file: &dyn std::any::Any = &*write.file;
        let file = file.downcast_ref::<RealFile>().ok_or_else(|| Error::InvalidOption {
            reason: format!("cannot write to {:?}: the file belongs to another disk", write.file),
        })?;
        if !file.log {
            return Err(Error::InvalidOption {
                reason: format!("{} was not opened for durable writes", file.path.display()),
            });
        }
        file.check_aligned(write.offset, write.bytes.len())?;
        file.check_size("write", write.offset, write.bytes.len() as u64)?;
        assert!(file.memory_is_aligned(&write.bytes), "a Buffer starts at an aligned address");
        Ok(file)
    }

    /// Allows durable writes after the file has been unlinked on purpose.
    pub(crate) fn without_path_check(mut self) -> Self {
        self.path_check = None;
        self
    }

    /// Fails with [`Error::Vanished`] if the file is found to have lost its path. Call this before
    /// every durable write.
    pub(crate) fn verify_path(&self) -> Result<()> {
        self.path_check.as_ref().map_or(Ok(()), PathCheck::verify)
    }

    /// Marks the file for [`orphaned_writes`]. Call this before a write that can outlive the
    /// process.
    #[cfg(unix)]
    #[cfg_attr(not(all(target_os = "linux", target_pointer_width = "64")), allow(dead_code))]
    pub(crate) fn mark(&self) {
        if !self.is_marked.load(Ordering::Relaxed) && orphaned_writes::mark(&self.file, &self.path)
        {
            self.is_marked.store(true, Ordering::Relaxed);
        }
    }

    /// Returns the path used to open the file.
    #[cfg_attr(not(all(target_os = "linux", target_pointer_width = "64")), allow(dead_code))]
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Asks the system for the alignment of direct I/O on this file.
    pub(crate) fn direct_alignment(&self) -> platform::DirectAlignment {
        platform::direct_alignment(&self.file)
    }

    /// See [`Access::alignment`].
    pub(crate) fn alignment(&self) -> usize {
        self.access.alignment
    }

    /// Writes without syncing. The caller must have checked the alignment, including that of
    /// `bytes`.
    pub(crate) fn write_aligned(&self, bytes: &[u8], offset: u64) -> Result<()> {
        let alignment = if self.direct { self.alignment() } else { 1 };
        write_fully(&self.path, bytes, offset, alignment, |rest, position| {
            platform::write_at(&self.file, rest, position)
        })
    }

    /// Reserves the first `len` bytes. Returns false if the file system cannot do that.
    fn fallocate(&self, len: u64) -> Result<bool> {
        let growth = len.saturating_sub(self.len()?);
        if growth > 0 {
            self.check_size("allocate", len, 0)?;
        }
        loop {
            match platform::fallocate(&self.file, len) {
                Ok(()) => {
                    self.note_growth(len, growth);
                    return Ok(true);
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(false),
                Err(error) => return Err(io_error("allocate", &self.path, len, error)),
            }
        }
    }

    fn check_aligned(&self, offset: u64, len: usize) -> Result<()> {
        let alignment = u64::try_from(self.alignment()).expect("an alignment fits a u64");
        if offset.is_multiple_of(alignment) && len.is_multiple_of(self.alignment()) {
            return Ok(());
        }
        let reason = format!("{len} bytes at {offset} are not aligned to {alignment} bytes");
        let source = io::Error::new(io::ErrorKind::InvalidInput, reason);
        Err(io_error("write", &self.path, offset, source))
    }

    /// Fails if the process may not write the `len` bytes at `offset`.
    fn check_size(&self, operation: &'static str, offset: u64, len: u64) -> Result<()> {
        let checked = self.size_limit.check(offset.saturating_add(len));
        checked.map_err(|error| io_error(operation, &self.path, offset, error))
    }

    fn memory_is_aligned(&self, bytes: &[u8]) -> bool {
        bytes.as_ptr().addr().is_multiple_of(self.alignment())
    }

    /// Reads like [`read_fully`], but uses only aligned memory and offsets.
    fn read_direct(&self, into: &mut [u8], offset: u64) -> io::Result<usize> {
        if self.memory_is_aligned(into) && self.check_aligned(offset, into.len()).is_ok() {
            return read_fully(&self.file, into, offset, self.alignment());
        }
        let alignment = u64::try_from(self.alignment()).expect("an alignment fits a u64");
        let mut done = 0;
        let mut bounce = Buffer::with_capacity(0);
        while done < into.len() {
            let position = position_after(offset, done)?;
            // The number of unwanted bytes at the start of the first aligned block.
            let skip = usize::try_from(position % alignment).expect("less than an alignment");
            let wanted = (skip + (into.len() - done)).next_multiple_of(self.alignment());
            bounce.resize(wanted.min(BOUNCE_MAX));
            let start = position - position % alignment;
            let held = read_fully(&self.file, bounce.as_mut_slice(), start, self.alignment())?;
            let fresh = bounce.get(skip..held).unwrap_or_default();
            let count = fresh.len().min(into.len() - done);
            into[done..done + count].copy_from_slice(&fresh[..count]);
            done += count;
            if held < bounce.len() {
                break;
            }
        }
        Ok(done)
    }
}

/// Reads until `into` is full or the file ends. `alignment` is 1 for a buffered file. For a direct
/// one, the memory and the offset must be aligned.
pub(super) fn read_fully(
    file: &fs::File,
    into: &mut [u8],
    offset: u64,
    alignment: usize,
) -> io::Result<usize> {
    let mut done = 0;
    while done < into.len() {
        let position = position_after(offset, done)?;
        let count = match platform::read_at(file, &mut into[done..], position) {
            Ok(0) => break,
            Ok(count) => count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        };

        // A partial block means either the end of the file or a short read.
        let whole = count - count % alignment;
        if whole < count && position_after(position, count)? >= file.metadata()?.len() {
            return Ok(done + count);
        }
        if whole == 0 {
            let reason = format!("a direct read stopped after {count} bytes");
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, reason));
        }
        done += whole;
    }
    Ok(done)
}

/// Returns `offset + count`, or an error on overflow.
fn position_after(offset: u64, count: usize) -> io::Result<u64> {
    let count = u64::try_from(count).map_err(|_| io::ErrorKind::InvalidInput)?;
    offset.checked_add(count).ok_or_else(|| io::ErrorKind::InvalidInput.into())
}

#[cfg(unix)]
impl AsFd for RealFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl File for RealFile {
    fn read_at(&self, into: &mut [u8], offset: u64) -> Result<usize> {
        blocking::assert_allowed("read");
        let read = if self.direct {
            self.read_direct(into, offset)
        } else {
            read_fully(&self.file, into, offset, 1)
        };
        read.map_err(|error| io_error("read", &self.path, offset, error))
    }

    fn read_cached(&self, into: &mut [u8], offset: u64) -> bool {
        !self.direct && platform::read_cached(&self.file, into, offset)
    }

    fn check_path(&self) -> Result<()> {
        self.verify_path()
    }

    fn prefetch(&self, offset: u64, len: u64) {
        if !self.direct {
            platform::prefetch(&self.file, offset, len);
        }
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<()> {
        let _operation = self.begin("write");
        self.check_size("write", offset, bytes.len() as u64)?;
        self.note_growth(offset.saturating_add(bytes.len() as u64), bytes.len() as u64);
        if !self.direct {
            return self.write_aligned(bytes, offset);
        }
        self.check_aligned(offset, bytes.len())?;
        if self.memory_is_aligned(bytes) {
            return self.write_aligned(bytes, offset);
        }
        let mut position = offset;
        let mut bounce = Buffer::with_capacity(bytes.len().min(BOUNCE_MAX));
        for piece in bytes.chunks(BOUNCE_MAX) {
            bounce.clear();
            bounce.extend(piece);
            self.write_aligned(&bounce, position)?;
            position = super::transfer::offset_after(&self.path, position, piece.len())?;
        }
        Ok(())
    }

    fn write_back(&self, range: Range<u64>) -> Result<()> {
        let _operation = self.begin("write back");
        if !platform::has_write_back(&self.file) {
            return self.sync();
        }
        match platform::write_back(&self.file, range.clone()) {
            Err(error) if error.kind() == ErrorKind::Unsupported => self.sync(),
            done => done.map_err(|error| io_error("write-back", &self.path, range.start, error)),
        }
    }

    fn sync(&self) -> Result<()> {
        let _operation = self.begin("sync");
        // `fdatasync` covers the data and the metadata needed to read it, such as the length.
        let (operation, result) = match self.access.sync_method {
            SyncMethod::PortableFsync => ("fsync", platform::fsync(&self.file)),
            _ => ("fdatasync", platform::fdatasync(&self.file)),
        };
        result.map_err(|error| io_error(operation, &self.path, 0, error))
    }

    fn len(&self) -> Result<u64> {
        let metadata = self.file.metadata();
        Ok(metadata.map_err(|error| io_error("stat", &self.path, 0, error))?.len())
    }

    fn allocate(&self, len: u64) -> Result<()> {
        let _operation = self.begin("allocate");
        let set_len =
            || self.file.set_len(len).map_err(|error| io_error("truncate", &self.path, len, error));
        // `fallocate` cannot shorten a file, and rejects a length of zero.
        if len == 0 || self.len()? > len {
            set_len()?;
        }
        if len == 0 {
            return Ok(());
        }
        // If the file system cannot reserve blocks, a later write will report a full disk.
        if self.fallocate(len)? { Ok(()) } else { set_len() }
    }

    fn reserve_zeros(&self, len: u64) -> Result<bool> {
        let _operation = self.begin("allocate");
        // Only Linux has direct files, and its `fallocate` promises zeros. A file system without
        // direct I/O, such as a remote one, is less likely to keep that promise across a crash.
        Ok(self.direct && self.fallocate(len)?)
    }

    fn own_blocks(&self) -> Result<()> {
        let _operation = self.begin("allocate");
        platform::own_blocks(&self.file).map_err(|error| io_error("allocate", &self.path, 0, error))
    }

    fn has_reserved_blocks(&self) -> bool {
        self.direct && platform::has_holes(&self.file)
    }
}
