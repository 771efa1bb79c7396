//! A deterministic in-memory disk that injects crashes, torn writes and I/O errors.
//!
//! Use it in place of a real disk to test how code behaves in a crash. The tests of the log and the
//! engine run on it, and so does the cluster simulator. It performs no I/O, reads no clock and
//! starts no threads. One seed determines every random decision, so a run can be replayed from its
//! seed, and [`SimulatedDisk::event_hash`] shows whether two runs were identical. The disk is
//! thread-safe, but a run is only reproducible if one thread uses it at a time.
//!
//! # The model
//!
//! Each file has a *cache*, which reads see, and *durable* contents. The same is true of directory
//! entries. Buffered writes, changes of length and changes to directories all start out *unsynced*.
//!
//! Calls that reach the disk are *operations*. They are numbered from 1, so that a test can plan a
//! fault for a certain one. A durable write normally completes when it is submitted. In *stepped
//! mode* it stays in flight until the test completes it.
//!
//! ```text
//!             write_at, allocate                    sync(file)
//!   caller ───────────────────────▶ cache+unsynced ────────────▶ durable content
//!          ── submit ── complete ──────────────────────────────▶      "
//!          ── create, rename, ... ▶ names+unsynced ── sync_dir ▶ durable names
//!                                        │
//!                power cut: each 512-byte sector, each length and
//!                each directory change survives independently
//! ```
//!
//! | Fault | How to inject it |
//! |---|---|
//! | Power cut or killed process | [`power_cut`](SimulatedDisk::power_cut), [`kill`](SimulatedDisk::kill), or [`fail_at`](SimulatedDisk::fail_at) with [`Fault::PowerCut`] or [`Fault::Kill`] |
//! | Torn or lost writes, length without data | [`Survival`], chosen by the seed or by [`set_survival`](SimulatedDisk::set_survival) |
//! | Failed sync or durable write | [`Fault::Eio`] |
//! | Full disk | [`set_full`](SimulatedDisk::set_full), [`set_capacity`](SimulatedDisk::set_capacity), [`fill_at`](SimulatedDisk::fill_at), [`Fault::Enospc`] |
//! | Short write | [`Fault::ShortWrite`] |
//! | Reordered durable writes | [`set_stepped`](SimulatedDisk::set_stepped) and [`complete_one`](SimulatedDisk::complete_one) |
//! | Bad sector | [`make_unreadable`](SimulatedDisk::make_unreadable), [`fail_reads`](SimulatedDisk::fail_reads) |
//! | Bit rot | [`flip_bit`](SimulatedDisk::flip_bit), [`corrupt`](SimulatedDisk::corrupt) |
//! | Lost file | [`lose`](SimulatedDisk::lose) |
//! | Synced writes that are lost | [`lose_durable_writes`](SimulatedDisk::lose_durable_writes) |
//! | Misdirected write | [`misdirect_next_write`](SimulatedDisk::misdirect_next_write) |
//! | A file system without hard links | [`set_hard_links`](SimulatedDisk::set_hard_links) |
//! | A disk that ignores syncs (no single node survives this) | [`set_lying`](SimulatedDisk::set_lying) |
//!
//! A failed sync behaves as on Linux. The lost sectors are marked clean, reads return either the
//! new or the old bytes, later syncs succeed, and only the next power cut exposes the loss.
//!
//! After a crash, the files and queues of the crashed process return errors, and its locks are
//! released. The disk itself represents the machine and stays usable. If code might still use the
//! disk after its process has crashed, for example in a `drop`, give it a
//! [`mount`](SimulatedDisk::mount), which stops working too.
//!
//! # Reserved zeros
//!
//! With [`set_reserves_zeros`](SimulatedDisk::set_reserves_zeros), a log file can get its length
//! without being written. That is an unsynced change of length. Once it is synced, every sector
//! reads as zeros until a write to it survives. An unsynced write can thus be lost in any part, as
//! it is when a file system has not yet recorded that the blocks hold data.
//!
//! # The rules of Windows
//!
//! [`set_windows_rules`](SimulatedDisk::set_windows_rules) changes the model. Where NTFS, older
//! file systems and Wine differ, it takes the stricter rule:
//!
//! | Operation | Rule |
//! |---|---|
//! | Sync or create a directory | Nothing becomes durable. |
//! | [`sync`](super::File::sync) a file | The path by which it was opened becomes durable, if that still leads to it. No other name does, and no removal of another name. |
//! | Remove an open file | The name stays until the file is closed under all its names. It cannot be opened, created, renamed or removed meanwhile. |
//! | Rename over an open file, or over a directory | Refused. |
//! | Rename a directory that has an open file | Refused. |
//! | Read or write a locked file | Refused. |
//! | Sync a file that is open only for reading | Refused. |
//! | Any rename or removal | Refused while a virus scanner [holds the file](SimulatedDisk::hold_files_from). |
//!
//! # Where the model is harsher than a real disk
//!
//! - Two writes to one sector survive independently, although a page cache would write them
//!   together.
//! - If a length survives without its data, the contents of deleted files can reappear. That
//!   includes the length of reserved zeros that were not synced.
//! - A write lost by a failed sync is not repaired by a later write to the same page.
//!
//! # Limits of the model
//!
//! - Operations take no time. The simulator models slow and hanging writes by using stepped mode.
//! - There are no permissions, symbolic links or `..` components, and directories cannot be
//!   removed. Relative paths start at the root. Only file contents count towards the capacity.
//! - A failed [`sync_dir`](super::Disk::sync_dir) loses nothing by itself, because real file
//!   systems keep metadata dirty or shut down.
//! - There is no separate page cache for clean data. Bit rot and bad sectors affect the very next
//!   read, even of bytes that were just read successfully, and
//!   [`read_cached`](super::File::read_cached) never finds anything.
//!
//! # Example
//!
//! ```
//! use std::path::Path;
//! use strandline_disk::simulated::{SimulatedDisk, Survival};
//! use strandline_disk::{Disk, OpenMode};
//!
//! let disk = SimulatedDisk::new(1);
//! disk.set_survival(Survival::NOTHING);
//! disk.create_dir_all(Path::new("/db"))?;
//! let path = Path::new("/db/manifest");
//! let file = disk.open(path, OpenMode::Create)?;
//! file.write_at(b"version 1", 0)?;
//! file.sync()?;
//! // The bytes are durable; the name is not, because nobody synced the directory.
//! disk.power_cut();
//! assert!(!disk.exists(path)?);
//! assert!(file.sync().is_err(), "handles end with the process");
//! # Ok::<(), strandline_disk::Error>(())
//! ```

use std::collections::BTreeSet;
use std::ops::Range;
use std::panic::Location;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

mod content;
mod disk;
mod fault;
mod file;
mod image;
mod names;
mod pages;
mod queue;
mod state;
mod windows;

#[cfg(test)]
mod tests;

#[doc(inline)]
pub use crate::random::{PER_MILLE, Random};
pub use fault::{Counters, Fault, Survival};
pub use queue::InFlight;

use super::ALIGNMENT_MAX;
use image::{Image, SECTOR};
use names::FileId;
use state::{DiskState, FailureBurst, Shared, lock_state, to_u64};

/// An in-memory disk for crash testing. The [module documentation](self) describes its model.
#[derive(Debug)]
pub struct SimulatedDisk {
    /// The state shared by all handles.
    state: Shared,
    /// The process that this handle belongs to, or `None` if the handle survives crashes.
    generation: Option<u64>,
}

/// Describes one file of a simulated disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileReport {
    /// The absolute path.
    pub path: PathBuf,
    /// The length that reads see, in bytes.
    pub len: u64,
    /// The durable length in bytes. `None` if the path would be missing, or would refer to another
    /// file, after a power cut that loses all unsynced changes.
    pub durable_len: Option<u64>,
    /// The number of written sectors that are not durable yet.
    pub unsynced_sectors: usize,
    /// Whether a power cut has made the file longer than it was synced, so that it may show the
    /// contents of a deleted file.
    pub may_show_free_blocks: bool,
}

/// Crashes and planned faults.
impl SimulatedDisk {
    /// Creates an empty disk. The seed determines every random decision, including the [`Survival`]
    /// probabilities.
    pub fn new(seed: u64) -> Arc<SimulatedDisk> {
        let state = Arc::new(Mutex::new(DiskState::new(seed)));
        Arc::new(SimulatedDisk { state, generation: None })
    }

    /// Returns a handle to the same disk that stops working at the next crash.
    pub fn mount(&self) -> Arc<SimulatedDisk> {
        let generation = Some(lock_state(&self.state).generation);
        Arc::new(SimulatedDisk { state: Arc::clone(&self.state), generation })
    }

    /// Returns an independent copy of the disk that uses a different seed. Use it to try many
    /// continuations of one history.
    ///
    /// The copy has the same synced and unsynced contents, but no handles, locks or planned faults.
    /// Durable writes that are in flight become unsynced writes on the copy.
    pub fn fork(&self, seed: u64) -> Arc<SimulatedDisk> {
        let mut state = lock_state(&self.state).clone();
        state.random = Random::new(seed);
        state.orphan_timing = Random::new(seed.rotate_left(32));
        state.fail_pending_writes(Fault::PowerCut);
        state.apply_orphaned_writes(true);
        state.end_process();
        state.queues.clear();
        state.watcher = None;
        state.plan.clear();
        state.failure_burst = FailureBurst::default();
        state.sharing_violations = FailureBurst::default();
        state.fills_at = None;
        state.collect_all();
        Arc::new(SimulatedDisk { state: Arc::new(Mutex::new(state)), generation: None })
    }

    /// Calls `watcher` before each sync, with the source location of the caller, and before each
    /// durable write, with `None`. A crash can lose the most at those moments, so they are the ones
    /// at which to [`fork`](SimulatedDisk::fork).
    ///
    /// This replaces an earlier watcher, and changes no random decision. A fork has no watcher.
    pub fn watch_syncs(
        &self,
        watcher: impl Fn(&SimulatedDisk, Option<&'static Location<'static>>) + Send + Sync + 'static,
    ) {
        lock_state(&self.state).watcher = Some(Arc::new(watcher));
    }

    /// Simulates a power cut and a reboot. Unsynced changes survive at random, and all handles and
    /// locks become invalid. If the disk was down, it comes back up.
    pub fn power_cut(&self) {
        lock_state(&self.state).crash(Fault::PowerCut);
    }

    /// Simulates a power cut that loses the unsynced changes of the operations with these numbers,
    /// and keeps all others. See [`unsynced_operations`](SimulatedDisk::unsynced_operations).
    pub fn power_cut_losing(&self, operations: Range<u64>) {
        let mut state = lock_state(&self.state);
        state.names.discard_unsynced(&operations);
        for content in state.files.values_mut() {
            content.discard_unsynced(&operations);
        }

        let survival = std::mem::replace(&mut state.survival, Survival::EVERYTHING);
        state.crash(Fault::PowerCut);
        state.survival = survival;
    }

    /// Simulates `kill -9` and the start of a new process. If the disk was down, it comes back up.
    ///
    /// Unsynced changes stay readable and unsynced. Each durable write in flight is either dropped
    /// or becomes an unsynced write. That may happen during any later operation, until a directory
    /// is [locked](super::Disk::lock).
    pub fn kill(&self) {
        lock_state(&self.state).crash(Fault::Kill);
    }

    /// Plans a fault for the operation with this number. The number of the next operation is
    /// [`operations`](SimulatedDisk::operations) + 1.
    ///
    /// A fault that does not apply to the operation, such as a full disk during a read, is ignored.
    /// [`Counters::faults`] counts the faults that were injected.
    pub fn fail_at(&self, operation: u64, fault: Fault) {
        lock_state(&self.state).plan.insert(operation, fault);
    }

    /// Makes `count` consecutive durable writes and syncs fail with [`Fault::Eio`], starting at the
    /// operation with this number. A disk that fails one write often fails the next one too.
    pub fn fail_writes_from(&self, operation: u64, count: u64) {
        lock_state(&self.state).failure_burst = FailureBurst { from: operation, count };
    }

    /// With the rules of Windows, makes `count` consecutive renames and removals fail with a
    /// sharing violation, starting at the operation with this number. Each stands for one that
    /// lasts longer than a real disk waits.
    pub fn hold_files_from(&self, operation: u64, count: u64) {
        lock_state(&self.state).sharing_violations = FailureBurst { from: operation, count };
    }

    /// Lowers the [capacity](SimulatedDisk::set_capacity) to the used space at the operation with
    /// this number, as if another program had filled the disk. The clock then advances by 100 ms,
    /// after which a store measures the free space again.
    pub fn fill_at(&self, operation: u64) {
        lock_state(&self.state).fills_at = Some(operation);
    }

    /// Cancels all planned faults.
    pub fn clear_faults(&self) {
        let mut state = lock_state(&self.state);
        state.plan.clear();
        state.failure_burst = FailureBurst::default();
        state.sharing_violations = FailureBurst::default();
        state.fills_at = None;
    }

    /// Returns whether a planned crash has taken the disk down.
    pub fn is_down(&self) -> bool {
        lock_state(&self.state).down.is_some()
    }

    /// Brings the disk back up after a planned crash, and returns that crash. Does nothing and
    /// returns `None` if the disk is up.
    pub fn restart(&self) -> Option<Fault> {
        let mut state = lock_state(&self.state);
        let crash = state.down?;
        state.crash(crash);
        Some(crash)
    }

    /// Returns the number of operations so far.
    ///
    /// Every call that reaches the disk counts, except [`File::len`](super::File::len),
    /// [`complete`](super::WriteQueue::complete), and calls that are rejected because the disk is
    /// down or the handle belongs to a crashed process.
    pub fn operations(&self) -> u64 {
        lock_state(&self.state).counters.operations
    }

    /// Returns the counts of operations by kind.
    pub fn counters(&self) -> Counters {
        lock_state(&self.state).counters
    }

    /// Returns a hash of all operations, written bytes and random decisions so far. The same seed
    /// and operations always give the same hash.
    pub fn event_hash(&self) -> u64 {
        lock_state(&self.state).event_hash()
    }
}

/// Settings.
impl SimulatedDisk {
    /// Overrides the probability that unsynced changes survive a power cut or a failed sync.
    pub fn set_survival(&self, survival: Survival) {
        lock_state(&self.state).survival = survival;
    }

    /// Returns the probability that unsynced changes survive a power cut or a failed sync.
    pub fn survival(&self) -> Survival {
        lock_state(&self.state).survival
    }

    /// Advances the simulated clock, which otherwise moves only with I/O.
    pub fn advance_clock(&self, by: std::time::Duration) {
        lock_state(&self.state).idle_time += by;
    }

    /// Makes each write advance the clock as if the disk wrote this many bytes per second.
    ///
    /// # Panics
    ///
    /// If the speed is 0.
    pub fn set_write_speed(&self, bytes_per_second: Option<u64>) {
        assert_ne!(bytes_per_second, Some(0), "a disk that writes nothing would hang");
        lock_state(&self.state).write_speed = bytes_per_second;
    }

    /// Sets whether the disk is full. On a full disk files cannot grow, but can be overwritten.
    pub fn set_full(&self, full: bool) {
        lock_state(&self.state).full = full;
    }

    /// Limits the total size of all files, or removes the limit with `None`.
    ///
    /// A write that exceeds the limit stores the bytes that fit and then fails. Removing a file
    /// frees its space once its last handle is closed. The disk reports the limit as the size of
    /// its [volume](super::Disk::volume).
    pub fn set_capacity(&self, bytes: Option<u64>) {
        lock_state(&self.state).capacity = bytes;
    }

    /// Returns the total size of all files in bytes.
    pub fn used(&self) -> u64 {
        lock_state(&self.state).used()
    }

    /// Sets stepped mode, in which durable writes stay in flight until they are completed.
    ///
    /// [`complete_one`](SimulatedDisk::complete_one) and
    /// [`complete_id`](SimulatedDisk::complete_id) complete a write. A caller that waits on a queue
    /// without completions also completes a random one.
    pub fn set_stepped(&self, stepped: bool) {
        lock_state(&self.state).stepped = stepped;
    }

    /// Sets whether syncs and durable writes report success without making anything durable.
    pub fn set_lying(&self, lying: bool) {
        lock_state(&self.state).lying = lying;
    }

    /// Sets whether the file system has hard links, as it does by default. Without them, every
    /// [`link`](super::Disk::link) fails.
    pub fn set_hard_links(&self, has_hard_links: bool) {
        lock_state(&self.state).has_hard_links = has_hard_links;
    }

    /// Sets how many threads may [work at once](super::Disk::readers_max), which is 1 by default.
    /// With more, the order of operations differs between runs.
    pub fn set_readers_max(&self, readers_max: usize) {
        lock_state(&self.state).readers_max = readers_max;
    }

    /// Returns whether the file system has hard links.
    pub fn has_hard_links(&self) -> bool {
        lock_state(&self.state).has_hard_links
    }

    /// Sets whether log files can [reserve zeros](super::File::reserve_zeros), as with direct I/O
    /// on Linux. By default they cannot, as on every other system.
    pub fn set_reserves_zeros(&self, reserves_zeros: bool) {
        lock_state(&self.state).reserves_zeros = reserves_zeros;
    }

    /// Sets whether the disk has [the rules of Windows](self#the-rules-of-windows). By default it
    /// has those of Linux.
    pub fn set_windows_rules(&self, has_windows_rules: bool) {
        lock_state(&self.state).has_windows_rules = has_windows_rules;
    }

    /// Sets the required alignment of durable writes in bytes. The default is 4096.
    ///
    /// # Panics
    ///
    /// Panics unless `alignment` is a power of two between 512 and [`ALIGNMENT_MAX`].
    pub fn set_alignment(&self, alignment: usize) {
        assert!(alignment.is_power_of_two(), "an alignment is a power of two");
        assert!((SECTOR..=ALIGNMENT_MAX).contains(&alignment), "alignment out of range");
        lock_state(&self.state).alignment = alignment;
    }
}

/// Durable writes in flight.
impl SimulatedDisk {
    /// Returns the writes that have been submitted but have not completed.
    pub fn in_flight(&self) -> Vec<InFlight> {
        lock_state(&self.state).in_flight()
    }

    /// Returns only the IDs of the writes in flight, which is cheaper.
    pub fn in_flight_ids(&self) -> Vec<u64> {
        lock_state(&self.state).in_flight_ids()
    }

    /// Completes a random write and returns its ID, or `None` if no write is in flight.
    pub fn complete_one(&self) -> Option<u64> {
        lock_state(&self.state).complete_random(None)
    }

    /// Counts an operation for which the simulation has let this time pass. See
    /// [`Disk::slow_operations`](crate::Disk::slow_operations).
    pub fn note_operation(&self, took: std::time::Duration) {
        lock_state(&self.state).slow_operations += u64::from(took >= crate::budget::SLOW_OPERATION);
    }

    /// Completes the write with this ID. Returns false if there is no such write.
    pub fn complete_id(&self, id: u64) -> bool {
        lock_state(&self.state).complete_id(id).is_some()
    }
}

/// Corruption. These methods change both the cache and the disk, and do not count as operations.
impl SimulatedDisk {
    /// Makes reads of the sector at this offset fail with `EIO` until it is completely overwritten.
    ///
    /// # Panics
    ///
    /// Panics if the file does not exist.
    pub fn make_unreadable(&self, path: &Path, offset: u64) {
        self.damage("unreadable", path, offset, Image::make_unreadable);
    }

    /// Makes the next `count` reads of the sector at this offset fail with `EIO`.
    ///
    /// # Panics
    ///
    /// Panics if the file does not exist.
    pub fn fail_reads(&self, path: &Path, offset: u64, count: u32) {
        let sector = usize::try_from(offset).expect("an offset in a simulated file") / SECTOR;
        let mut state = lock_state(&self.state);
        state.record_event("transient read error", to_u64(sector));
        let file = visible_file(&state, path);
        state.transient_read_errors.insert((file, sector), count);
    }

    /// Inverts one bit. Bits are numbered from the start of the file, least significant bit first.
    ///
    /// # Panics
    ///
    /// Panics if the file does not exist.
    pub fn flip_bit(&self, path: &Path, bit: u64) {
        self.damage("flip", path, bit, Image::flip);
    }

    /// Overwrites bytes without extending the file.
    ///
    /// # Panics
    ///
    /// Panics if the file does not exist.
    pub fn corrupt(&self, path: &Path, offset: u64, bytes: &[u8]) {
        self.damage("corrupt", path, offset, |image, offset| image.write_within(offset, bytes));
    }

    /// Calls `act` with the position `at`, for both the cache and the durable image of a file.
    fn damage(&self, event: &str, path: &Path, at: u64, act: impl Fn(&mut Image, usize)) {
        let mut state = lock_state(&self.state);
        state.record_event(event, at);
        let file = visible_file(&state, path);
        let at = usize::try_from(at).expect("a position in a simulated file");
        for image in state.content(file).images_mut() {
            act(image, at);
        }
    }

    /// Removes a file durably, as file system corruption or an operator's mistake would.
    ///
    /// # Panics
    ///
    /// Panics if the file does not exist.
    pub fn lose(&self, path: &Path) {
        let mut state = lock_state(&self.state);
        state.record_event("lose", 0);
        let file = visible_file(&state, path);
        state.names.lose(path).expect("the file exists");
        state.collect(file);
    }

    /// Loses the last `count` durable writes that have succeeded, up to 64. Their blocks read as
    /// zeros afterwards.
    pub fn lose_durable_writes(&self, count: usize) {
        let mut state = lock_state(&self.state);
        state.record_event("lose writes", to_u64(count));

        for _ in 0..count {
            let Some((file, range)) = state.losable_writes.pop_front() else { return };
            // The file may have been deleted.
            let Some(content) = state.files.get_mut(&file) else { continue };
            for image in content.images_mut() {
                image.write_within(range.start, &vec![0; range.len()]);
            }
        }
    }

    /// Makes the next durable write go to offset `to` of its file and report success. The write
    /// does not extend the file.
    pub fn misdirect_next_write(&self, to: u64) {
        let to = usize::try_from(to).expect("an offset in a simulated file");
        lock_state(&self.state).misdirect = Some(to);
    }
}

/// Inspection. These methods do not count as operations.
impl SimulatedDisk {
    /// Returns the contents that this path would have after a power cut that loses all unsynced
    /// changes.
    pub fn durable_content(&self, path: &Path) -> Option<Vec<u8>> {
        let state = lock_state(&self.state);
        let file = state.names.durable_file(path).ok()?;
        state.files.get(&file).map(|content| content.durable().copy())
    }

    /// Returns the contents that a read of this path would see now.
    pub fn visible_content(&self, path: &Path) -> Option<Vec<u8>> {
        let state = lock_state(&self.state);
        let file = state.names.file(path).ok()?;
        state.files.get(&file).map(|content| content.cache().copy())
    }

    /// Returns the numbers of the operations that a power cut could undo, in ascending order.
    pub fn unsynced_operations(&self) -> Vec<u64> {
        let state = lock_state(&self.state);
        let writes = state.files.values().flat_map(|content| content.unsynced_operations());
        let all: BTreeSet<u64> = writes.chain(state.names.unsynced_operations()).collect();
        all.into_iter().collect()
    }

    /// Lists all files, sorted by path.
    pub fn files(&self) -> Vec<FileReport> {
        let state = lock_state(&self.state);
        let named = state.names.files().into_iter();
        let reports = named.map(|(path, file)| {
            let content = state.files.get(&file).expect("a named file has content");
            let is_durable = state.names.durable_file(&path).is_ok_and(|found| found == file);
            FileReport {
                path,
                len: to_u64(content.cache().len()),
                durable_len: is_durable.then(|| to_u64(content.durable().len())),
                unsynced_sectors: content.unsynced_sectors(),
                may_show_free_blocks: content.may_show_free_blocks,
            }
        });
        reports.collect()
    }
}

fn visible_file(state: &DiskState, path: &Path) -> FileId {
    match state.names.file(path) {
        Ok(file) => file,
        Err(error) => panic!("cannot corrupt {}: {error}", path.display()),
    }
}
