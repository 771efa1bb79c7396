//! The interface between Strandline and a disk.
//!
//! Every crate accesses files through [`Disk`], [`File`] and [`WriteQueue`]. There are two
//! implementations: the [real] disk, which offers several [`SyncMethod`]s, and the [simulated]
//! disk, which injects crashes and I/O errors.
//!
//! This crate also has what every layer above it shares: the [`Error`] of a file, the [`pool`] of
//! background threads, the [`runtime`] of a store, and the [`canary`](mod@canary) switches.
//!
//! # Crash semantics
//!
//! | Operation | After it has returned `Ok`, a power cut ... |
//! |---|---|
//! | [`File::write_at`] | keeps any subset of its 512-byte sectors |
//! | [`File::write_back`] | keeps no more than before |
//! | [`File::sync`] | keeps the file's length and every earlier write to it |
//! | a completed [`DurableWrite`] | keeps all of it |
//! | creating a file, [`Disk::rename`], [`Disk::remove`], [`Disk::link`] | may undo it, independently of other changes |
//! | [`Disk::sync_dir`] | keeps every earlier change to that directory |
//!
//! With [the rules of Windows](Disk::has_windows_rules), `sync_dir` alone may keep nothing. Call
//! [`flush_name`] before it, and remove files with [`remove_name`].
//!
//! A *durable write* is a write and its sync in one operation, like a write with `O_DSYNC`. The
//! write-ahead log (the *log*) is written this way.
//!
//! After a write or a sync *fails*, the affected range may hold the old bytes, the new bytes or a
//! mixture. A later successful sync says nothing about that range, so never retry a failed sync.
//!
//! All of this assumes that the mount does not drop syncs. [`durability_warning`] recognizes those
//! that are known to.
//!
//! # Durable writes
//!
//! [`WriteQueue::submit`] either performs a write in the calling thread ([`Submitted::Done`]) or
//! starts it ([`Submitted::Queued`]). The result of a queued write is returned by
//! [`WriteQueue::complete`], which blocks, or by [`WriteQueue::poll`], which does not. Several
//! threads may submit concurrently.
//!
//! An event loop must not block. [`Disk::event_queue`] returns a queue that performs writes in the
//! background, and whose [`completion_fd`](WriteQueue::completion_fd) becomes readable when a write
//! completes:
//!
//! ```text
//! loop { serve connections; Wal::pump (poll, then submit_all); epoll_wait(completion_fd, ...) }
//! ```
//!
//! With io_uring, the kernel signals the descriptor. With the other sync methods, a few writer
//! threads perform blocking writes and signal it.

use std::any::Any;
use std::fmt;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use rustix::fd::BorrowedFd;

mod atomic_file;
#[doc(hidden)]
pub mod blocking;
mod budget;
mod buffer;
pub mod canary;
mod durable_writes;
mod error;
mod local_path;
#[doc(hidden)]
pub mod memory;
mod parallel;
#[doc(hidden)]
pub mod platform;
pub mod pool;
#[doc(hidden)]
pub mod random;
mod read;
pub mod real;
pub mod reserve;
pub mod runtime;
pub mod simulated;
#[doc(hidden)]
pub mod sync;
mod sync_batch;
mod system_files;
#[doc(hidden)]
pub mod text;
mod windows_names;

pub use atomic_file::{remove_durably, rename_durably, replace_file};
pub use budget::{IoBudget, Pacer};
pub use buffer::Buffer;
pub use durable_writes::{write_all, write_now};
pub use error::{Error, Result};
#[doc(hidden)]
pub use error::{STORE_ADMIN, admin_program, repair_advice, set_admin_program};
pub use local_path::check_local_path;
pub use parallel::parallel_map;
pub use platform::is_portable;
pub use read::{ReadRequest, addressable_len, twice};
pub use real::RealDisk;
pub use real::immutable::descriptors::{
    descriptor_share, give_back_descriptors_after, keep_to_descriptor_share,
};
pub use real::immutable::read_together;
pub use real::probe::{
    Mount, ProbeReport, ProbeResult, SyncMethodReport, durability_warning, probe,
};
pub use real::sync_method::WriterThreads;
pub use simulated::SimulatedDisk;
pub use sync_batch::SyncBatch;
pub use system_files::is_system_file;
pub use windows_names::{finish_removals, flush_name, flush_names, is_tombstone, remove_name};

/// The mode in which a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Opens an existing file for reading.
    Read,
    /// Opens an existing file that never changes, for reads at random offsets.
    ///
    /// The system does not read ahead unless [asked](File::prefetch). Any number of such files can
    /// be open, because they [share](descriptor_share) a limited number of descriptors. The file
    /// must therefore keep its path, or reads may fail.
    Immutable,
    /// Opens an existing file for reading and buffered writing.
    Write,
    /// Creates a file for reading and buffered writing. Fails with `AlreadyExists` if it exists.
    Create,
    /// Opens an existing file for the durable writes of a [`WriteQueue`], with `O_DIRECT` if the
    /// sync method uses it. Writes must be aligned to [`Profile::alignment`]; reads need not be.
    ///
    /// The file must keep its path while it receives durable writes. The real disk checks this
    /// periodically, and fails them with [`Error::Vanished`] if it does
    /// not.
    Log,
    /// Creates a file for durable writes, with the alignment rules of [`OpenMode::Log`]. Fails with
    /// `AlreadyExists` if it exists.
    CreateLog,
}

/// A file system: directories, files and write queues.
pub trait Disk: Send + Sync + fmt::Debug {
    /// Creates a directory and its missing parents, and syncs each new directory entry.
    fn create_dir_all(&self, dir: &Path) -> Result<()>;
    /// Creates a directory in an existing one. It is durable once that parent has been synced.
    ///
    /// This is for a tree that is marked as incomplete. Elsewhere, a later
    /// [`create_dir_all`](Disk::create_dir_all) would sync only the deepest existing directory.
    fn create_dir(&self, dir: &Path) -> Result<()> {
        self.create_dir_all(dir)
    }
    /// Returns the names in a directory, sorted.
    fn list(&self, dir: &Path) -> Result<Vec<String>>;
    /// Opens or creates a file.
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>>;
    /// Returns whether a file or directory exists at `path`.
    fn exists(&self, path: &Path) -> Result<bool>;
    /// Renames `from` to `to`, atomically replacing any file there.
    fn rename(&self, from: &Path, to: &Path) -> Result<()>;
    /// Unlinks a file.
    fn remove(&self, path: &Path) -> Result<()>;
    /// Creates a hard link `to` for the file `from`. Some file systems have no hard links, and they
    /// report that with various errors, so every caller needs a fallback.
    fn link(&self, from: &Path, to: &Path) -> Result<()>;
    /// Makes earlier changes to the entries of `dir` durable.
    #[track_caller]
    fn sync_dir(&self, dir: &Path) -> Result<()>;
    /// Locks the file `path` exclusively until the guard is dropped, creating it if necessary.
    ///
    /// Before returning, this waits for any writes that a killed process still has in flight to
    /// other files in the same directory. Fails with [`Error::Locked`] if
    /// another process or guard holds the lock.
    fn lock(&self, path: &Path) -> Result<Box<dyn Lock>>;
    /// Creates a queue for the durable writes of one log.
    fn write_queue(&self) -> Result<Box<dyn WriteQueue>>;
    /// Creates a queue for an event loop. It performs writes in the background and signals
    /// completions through [`completion_fd`](WriteQueue::completion_fd).
    ///
    /// The default is [`write_queue`](Disk::write_queue), which suits the simulated disk.
    fn event_queue(&self) -> Result<Box<dyn WriteQueue>> {
        self.write_queue()
    }
    /// Returns the budget for background I/O on this device, or `None` if that is never paced.
    fn io_budget(&self) -> Option<&Arc<IoBudget>> {
        None
    }
    /// Counts the operations that have waited long for this device and have then ended, in the whole
    /// process. While it rises, the device is slow but not hung, even if one write is still queued.
    fn slow_operations(&self) -> u64 {
        self.io_budget().map_or(0, |budget| budget.slow_operations())
    }
    /// Returns the size of the file system that holds `dir`, or `None` if it is unknown. The result
    /// can be an earlier one if the file system is slow, or the thread must not wait for it.
    fn volume(&self, _dir: &Path) -> Option<Volume> {
        None
    }
    /// Returns the mount that holds `dir`, which tells whether it drops syncs. It is `None` if that
    /// is unknown, as on a simulated disk.
    fn mount_of(&self, _dir: &Path) -> Option<Mount> {
        None
    }
    /// Returns the disk space that is kept so that data can still be deleted on a full disk, if
    /// this disk keeps any.
    fn reserve(&self) -> Option<&reserve::Reserve> {
        None
    }
    /// Returns the sync method, alignment and queue depth of this disk.
    fn profile(&self) -> Profile;
    /// Returns whether the caller must allow for the rules of Windows, which the
    /// [simulated disk](simulated#the-rules-of-windows) lists.
    fn has_windows_rules(&self) -> bool {
        false
    }
    /// Returns the number of threads worth using for parallel reads or syncs. It is 1 on a disk
    /// where the order of operations must be deterministic.
    fn readers_max(&self) -> usize {
        1
    }
    /// Returns whether this process has more log files open than [`descriptor_share`]. A log then
    /// keeps fewer descriptors open.
    fn is_short_of_descriptors(&self) -> bool {
        false
    }
    /// Returns how often an [immutable](OpenMode::Immutable) file of this disk was opened again,
    /// because another one had taken its descriptor.
    fn reopenings(&self) -> u64 {
        0
    }
    /// Returns the time on a monotonic clock with an arbitrary origin. It is used for batching
    /// decisions and statistics, never for correctness.
    fn now(&self) -> Duration {
        static START: OnceLock<Instant> = OnceLock::new();
        START.get_or_init(Instant::now).elapsed()
    }
    /// Lets `time` pass on the clock of [`now`](Disk::now). A simulated disk advances its clock and
    /// returns at once.
    fn sleep(&self, time: Duration) {
        std::thread::sleep(time);
    }
}

/// The size of a file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Volume {
    /// Its capacity.
    pub total: u64,
    /// The free space that an unprivileged process may use.
    pub available: u64,
}

/// An open file. The `Any` bound lets a [`WriteQueue`] downcast to its disk's file type.
pub trait File: Any + Send + Sync + fmt::Debug {
    /// Reads into `into` from `offset` and returns the number of bytes read. The count is short
    /// only at the end of the file.
    fn read_at(&self, into: &mut [u8], offset: u64) -> Result<usize>;
    /// Fills `into` from `offset` if all those bytes are in the page cache, and returns whether it
    /// did. It never waits for the disk. The default suits files that cannot tell.
    fn read_cached(&self, _into: &mut [u8], _offset: u64) -> bool {
        false
    }
    /// Starts reading `len` bytes at `offset` into the page cache. This is only advice.
    fn prefetch(&self, _offset: u64, _len: u64) {}
    /// Writes all of `bytes` at `offset`, without making them durable.
    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<()>;
    /// Starts the write-back of `range` from the page cache to the device, and waits for the
    /// write-back of all bytes before `range`, like `sync_file_range`. This bounds the work of the
    /// next [`sync`](File::sync), but makes nothing durable. The default, for files that cannot
    /// write in the background, syncs.
    ///
    /// An error counts as a failed sync: data may be lost, and a later sync will not report that.
    fn write_back(&self, _range: Range<u64>) -> Result<()> {
        self.sync()
    }
    /// Makes the file's length and all earlier writes to it durable.
    #[track_caller]
    fn sync(&self) -> Result<()>;
    /// Returns the length in bytes.
    fn len(&self) -> Result<u64>;
    /// Sets the length to `len` bytes and reserves the blocks if the file system can. The new
    /// contents are unspecified. A full disk may be reported here or by a later write.
    fn allocate(&self, len: u64) -> Result<()>;
    /// Like [`allocate`](File::allocate) for an empty [log](OpenMode::CreateLog) file, but only if
    /// the blocks are then certainly reserved and read as zeros. Returns whether it has done so.
    /// The default suits files that cannot promise that.
    fn reserve_zeros(&self, _len: u64) -> Result<bool> {
        Ok(false)
    }
    /// Makes sure that overwriting the file needs no new space, as far as the file system allows. A
    /// copy of a store, and on XFS also its original, has lost that property. The contents stay.
    fn own_blocks(&self) -> Result<()> {
        Ok(())
    }
    /// Returns whether a log file may have [reserved](File::reserve_zeros) blocks that were never
    /// written. The answer affects only speed.
    fn has_reserved_blocks(&self) -> bool {
        false
    }
    /// Fails with [`Error::Vanished`] if the path of a [log](OpenMode::Log) file no longer leads to
    /// it. The default suits files that cannot tell.
    fn check_path(&self) -> Result<()> {
        Ok(())
    }
    /// Returns whether the length is zero.
    fn is_empty(&self) -> Result<bool> {
        Ok(self.len()? == 0)
    }
}

/// A write that is durable when it completes.
#[derive(Clone, Debug)]
pub struct DurableWrite {
    /// Identifies the write in its [`Completion`]. It must be unique among the writes in flight in
    /// one queue.
    pub id: u64,
    /// The file, opened with [`OpenMode::Log`] or [`OpenMode::CreateLog`].
    pub file: Arc<dyn File>,
    /// The file offset, a multiple of [`Profile::alignment`].
    pub offset: u64,
    /// The data. Its length is a multiple of [`Profile::alignment`].
    pub bytes: Arc<Buffer>,
}

/// The outcome of submitting a write.
#[derive(Debug)]
pub enum Submitted {
    /// The write finished in the calling thread with this result.
    Done(Result<()>),
    /// The write is in flight. [`WriteQueue::complete`] will return its result.
    Queued,
}

/// The result of a queued write.
#[derive(Debug)]
pub struct Completion {
    /// The [`DurableWrite::id`] of the write.
    pub id: u64,
    /// `Ok` if the bytes are durable.
    pub result: Result<()>,
}

/// Submits the durable writes of one log and reports their completion.
pub trait WriteQueue: Send + Sync + fmt::Debug {
    /// Starts or performs a durable write.
    fn submit(&self, write: DurableWrite) -> Submitted;
    /// Submits several writes, with one system call if the sync method allows it. The outcomes are
    /// in the same order as the writes.
    fn submit_all(&self, writes: Vec<DurableWrite>) -> Vec<Submitted> {
        writes.into_iter().map(|write| self.submit(write)).collect()
    }
    /// Blocks until at least one queued write has completed, and returns all completions. Returns
    /// an empty list immediately if no write is queued. Only one thread may wait at a time.
    ///
    /// The default suits queues that perform every write in the calling thread.
    fn complete(&self) -> Vec<Completion> {
        Vec::new()
    }
    /// Returns the available completions without blocking. The default suits queues that perform
    /// every write in the calling thread.
    fn poll(&self) -> Vec<Completion> {
        Vec::new()
    }
    /// Returns how many writes the queue can run concurrently, or `None` if it performs every write
    /// in the calling thread. Further writes wait in the queue or run in the calling thread.
    fn concurrency(&self) -> Option<usize> {
        None
    }
    /// Returns a descriptor that becomes readable when a completion is available, or `None` unless
    /// the queue came from [`Disk::event_queue`].
    ///
    /// [`poll`](WriteQueue::poll) resets the descriptor. It may be readable spuriously, but never
    /// misses a completion. It works with both level- and edge-triggered `epoll`.
    fn completion_fd(&self) -> Option<BorrowedFd<'_>> {
        None
    }
    /// Makes the [`completion_fd`](WriteQueue::completion_fd) readable, to wake the event loop.
    fn notify(&self) {}
}

/// The guard of a lock file. Dropping it releases the lock.
pub trait Lock: Send + Sync + fmt::Debug {}

/// A way of making a write durable, like PostgreSQL's `wal_sync_method`.
///
/// All methods produce the same files. Systems other than Linux support only
/// [`PortableFsync`](SyncMethod::PortableFsync). See `docs/durability.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SyncMethod {
    /// An io_uring write with `RWF_DSYNC` to an `O_DIRECT` file.
    IoUring,
    /// `pwritev2` with `RWF_DSYNC` to an `O_DIRECT` file, from several threads.
    Pwritev2,
    /// An `O_DIRECT` write followed by `fdatasync`.
    DirectFdatasync,
    /// A buffered write followed by `fdatasync`.
    BufferedFdatasync,
    /// A buffered write followed by `fsync`, or by `F_FULLFSYNC` on Apple systems.
    PortableFsync,
    /// The method reported by the simulated disk.
    Simulated,
}

impl SyncMethod {
    /// Returns the name used by `--wal-sync-method`, `doctor` and `INFO`.
    pub fn name(self) -> &'static str {
        match self {
            SyncMethod::IoUring => "io_uring",
            SyncMethod::Pwritev2 => "pwritev2",
            SyncMethod::DirectFdatasync => "direct-fdatasync",
            SyncMethod::BufferedFdatasync => "buffered-fdatasync",
            SyncMethod::PortableFsync => "fsync",
            SyncMethod::Simulated => "simulated",
        }
    }

    /// Returns whether writes bypass the page cache with `O_DIRECT`.
    fn is_direct(self) -> bool {
        matches!(self, SyncMethod::IoUring | SyncMethod::Pwritev2 | SyncMethod::DirectFdatasync)
    }

    /// Returns whether the method relies on the `RWF_DSYNC` flag instead of a separate sync.
    fn relies_on_dsync(self) -> bool {
        matches!(self, SyncMethod::IoUring | SyncMethod::Pwritev2)
    }
}

impl fmt::Display for SyncMethod {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name())
    }
}

/// The requirements and limits of a disk's durable writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Profile {
    /// How durable writes are made.
    pub sync_method: SyncMethod,
    /// The alignment in bytes of the offset, length and memory of a durable write. It is a power of
    /// two no larger than [`ALIGNMENT_MAX`].
    pub alignment: usize,
    /// The maximum number of durable writes that one log may have in flight. It is 1 for methods
    /// that sync the whole file, because one write's sync could consume another write's error.
    pub depth_max: usize,
}

/// The largest alignment that a disk may require, which is also the size of a log block. The log
/// starts each group commit on a new block, so a later write never touches bytes that are already
/// durable.
pub const ALIGNMENT_MAX: usize = 4096;

/// Wraps an `io::Error` with the operation, path and offset that failed.
pub fn io_error(operation: &'static str, path: &Path, offset: u64, source: io::Error) -> Error {
    Error::Io { operation, path: path.to_path_buf(), offset, source }
}
