//! The state of a simulated disk, behind one mutex: files, operation numbers, planned faults, free
//! space and crashes.
//!
//! Every operation has three steps:
//!
//! 1. [`DiskState::begin`] rejects it if the disk is down or the handle belongs to an earlier process.
//!    Otherwise it numbers the operation, adds it to the event hash and returns its planned fault.
//! 2. The caller performs the operation, or as much of it as the fault allows.
//! 3. If there was a fault, [`DiskState::fail`] builds the error, and takes the disk down for a crash.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::panic::Location;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::SimulatedDisk;
use super::content::Content;
use super::fault::{self, Counters, Fault, Operation, Survival};
use super::image::SECTOR;
use super::names::{FileId, Names};
use super::pages::Pages;
use super::queue::{PendingWrite, Queue};
use crate::random::{Random, mix};
use crate::{ALIGNMENT_MAX, blocking, io_error};
use crate::{Error, Result};

/// The maximum length of a simulated file. Each file is held in memory twice, so a larger offset is
/// a bug in the test or in the code under test.
pub(super) const FILE_LEN_MAX: usize = 1 << 30;

/// How many of its latest durable writes a disk can lose.
const LOSABLE_WRITES_MAX: usize = 64;

/// The number of bytes of a deleted file that can reappear as stale data in another file.
const STALE_MAX: usize = 1 << 20;

/// The state, as shared by the disk and its files, locks and queues.
pub(super) type Shared = Arc<Mutex<DiskState>>;

/// Locks the state. Poisoning is ignored so that one failing test thread causes only one panic.
pub(super) fn lock_state(shared: &Shared) -> MutexGuard<'_, DiskState> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// See [`SimulatedDisk::watch_syncs`].
type Watcher = Arc<dyn Fn(&SimulatedDisk, Option<&'static Location<'static>>) + Send + Sync>;

/// Tells the watcher that a running process is about to sync. The state must not be locked.
pub(super) fn announce_sync(
    shared: &Shared,
    generation: Option<u64>,
    caller: Option<&'static Location<'static>>,
) {
    let state = lock_state(shared);
    let watcher = state.watcher.clone().filter(|_| state.check_alive(generation).is_ok());
    drop(state);

    if let Some(watcher) = watcher {
        watcher(&SimulatedDisk { state: Arc::clone(shared), generation: None }, caller);
    }
}

/// One call of an operation.
#[derive(Clone, Copy)]
pub(super) struct Call<'a> {
    /// The process that the handle belongs to, or `None` if the handle survives crashes.
    pub(super) generation: Option<u64>,
    pub(super) operation: Operation,
    pub(super) path: &'a Path,
    pub(super) offset: u64,
}

impl Call<'_> {
    pub(super) fn error(self, source: io::Error) -> Error {
        io_error(self.operation.name(), self.path, self.offset, source)
    }
}

/// Consecutive operations of one kind that are planned to fail.
#[derive(Clone, Copy, Default)]
pub(super) struct FailureBurst {
    /// The number of the first operation that may fail.
    pub(super) from: u64,
    /// How many failures remain.
    pub(super) count: u64,
}

/// The files, fault settings and counters of a simulated disk.
#[derive(Clone)]
pub(super) struct DiskState {
    /// The main source of random decisions.
    pub(super) random: Random,
    /// Decides when orphaned writes complete. It is separate so that it does not affect `random`.
    pub(super) orphan_timing: Random,
    /// Writes of a killed process that are still in flight.
    pub(super) orphaned_writes: Vec<PendingWrite>,
    /// The probability that unsynced changes survive a power cut.
    pub(super) survival: Survival,
    /// The directory tree.
    pub(super) names: Names,
    /// The contents of each file.
    pub(super) files: BTreeMap<FileId, Content>,
    /// The number of files ever created, which is also the most recent file ID.
    file_count: u64,
    /// The first bytes of the most recently deleted file. They can reappear in a file whose length
    /// survives a power cut without its data.
    stale: Pages,
    /// The number of the current simulated process, which every crash increments. A handle
    /// remembers the generation that created it, and is rejected in any later one.
    pub(super) generation: u64,
    /// The crash that took the disk down, or `None` while it is up.
    pub(super) down: Option<Fault>,
    /// Planned faults by operation number.
    pub(super) plan: BTreeMap<u64, Fault>,
    /// Planned failures of durable writes and syncs.
    pub(super) failure_burst: FailureBurst,
    /// Planned failures of renames and removals.
    pub(super) sharing_violations: FailureBurst,
    pub(super) has_windows_rules: bool,
    /// The operation at which all free space is lost.
    pub(super) fills_at: Option<u64>,
    /// The files that are locked.
    pub(super) locks: BTreeSet<FileId>,
    /// The write queues, in the order of their creation.
    pub(super) queues: Vec<Queue>,
    /// Whether durable writes stay in flight until they are completed explicitly.
    pub(super) stepped: bool,
    /// Whether files are prevented from growing at all.
    pub(super) full: bool,
    /// The limit on the total size of all files, in bytes.
    pub(super) capacity: Option<u64>,
    /// Whether syncs report success without making anything durable.
    pub(super) lying: bool,
    pub(super) has_hard_links: bool,
    /// Whether log files can reserve blocks that read as zeros.
    pub(super) reserves_zeros: bool,
    pub(super) readers_max: usize,
    /// For each sector with a transient fault, the number of reads that will still fail.
    pub(super) transient_read_errors: BTreeMap<(FileId, usize), u32>,
    /// The offset to which the next durable write is misdirected.
    pub(super) misdirect: Option<usize>,
    /// The places of the latest durable writes, newest first.
    pub(super) losable_writes: VecDeque<(FileId, Range<usize>)>,
    /// The required alignment of durable writes, in bytes.
    pub(super) alignment: usize,
    pub(super) counters: Counters,
    pub(super) watcher: Option<Watcher>,
    /// A hash of all operations so far.
    hash: u64,
    /// The number of events so far, which drives the simulated clock.
    pub(super) events: u32,
    /// The write speed in bytes per simulated second, or `None` if writes take no extra time.
    pub(super) write_speed: Option<u64>,
    /// The time by which the simulated clock has been advanced explicitly, or by slow writes.
    pub(super) idle_time: std::time::Duration,
    pub(super) slow_operations: u64,
}

impl DiskState {
    pub(super) fn new(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let survival = Survival::draw(&mut random);

        DiskState {
            random,
            orphan_timing: Random::new(seed.rotate_left(32)),
            orphaned_writes: Vec::new(),
            survival,
            names: Names::default(),
            files: BTreeMap::new(),
            file_count: 0,
            stale: Pages::default(),
            generation: 0,
            down: None,
            plan: BTreeMap::new(),
            failure_burst: FailureBurst::default(),
            sharing_violations: FailureBurst::default(),
            has_windows_rules: false,
            fills_at: None,
            locks: BTreeSet::new(),
            queues: Vec::new(),
            stepped: false,
            full: false,
            capacity: None,
            lying: false,
            has_hard_links: true,
            reserves_zeros: false,
            readers_max: 1,
            transient_read_errors: BTreeMap::new(),
            misdirect: None,
            losable_writes: VecDeque::new(),
            alignment: ALIGNMENT_MAX,
            counters: Counters::default(),
            watcher: None,
            hash: seed,
            events: 0,
            write_speed: None,
            idle_time: std::time::Duration::ZERO,
            slow_operations: 0,
        }
    }

    /// Numbers an operation and returns the fault to inject into it, if any.
    pub(super) fn begin(&mut self, call: Call<'_>, bytes: &[u8]) -> Result<Option<Fault>> {
        let Call { generation, operation, path, offset } = call;
        blocking::assert_allowed(operation.name());
        self.check_alive(generation).map_err(|error| call.error(error))?;

        // Some of the writes that a killed process has left in flight may land now.
        self.apply_orphaned_writes(false);
        if let Some(speed) = self.write_speed {
            self.idle_time +=
                std::time::Duration::from_nanos(bytes.len() as u64 * 1_000_000_000 / speed);
        }
        operation.count(&mut self.counters);
        self.names.operation = self.counters.operations;
        self.record_event(operation.name(), offset);
        self.hash_bytes(path.as_os_str().as_encoded_bytes());
        self.hash_bytes(bytes);
        // Advance the generator on every operation. Otherwise a given seed would make the same
        // decisions for its first fault, whichever operation that fault hits.
        let _ = self.random.next_u64();

        if self.fills_at == Some(self.counters.operations) {
            self.capacity = Some(self.used());
            self.idle_time += crate::reserve::MEASURE_INTERVAL;
            self.counters.faults += 1;
        }

        let planned = self.plan.remove(&self.counters.operations);
        let fault = planned.filter(|fault| operation.can_fail_with(*fault));
        let fault = fault.or_else(|| self.fault_from_burst(operation));
        self.counters.faults += u64::from(fault.is_some());
        Ok(fault)
    }

    fn fault_from_burst(&mut self, operation: Operation) -> Option<Fault> {
        let FailureBurst { from, count } = self.failure_burst;
        let can_fail_with = matches!(operation, Operation::DurableWrite | Operation::Sync);
        if !can_fail_with || count == 0 || self.counters.operations < from {
            return None;
        }
        self.failure_burst.count -= 1;
        Some(Fault::Eio)
    }

    /// Fails if the disk is down or the handle belongs to an earlier process.
    pub(super) fn check_alive(&self, generation: Option<u64>) -> io::Result<()> {
        if generation.is_some_and(|generation| generation != self.generation) {
            return Err(fault::stale_handle());
        }
        if self.down.is_some() { Err(fault::down()) } else { Ok(()) }
    }

    /// Decides whether an operation takes effect despite this fault. At a power cut it does, but
    /// stays unsynced. At a kill it does half of the time.
    pub(super) fn is_issued(&mut self, fault: Fault) -> bool {
        match fault {
            Fault::PowerCut => true,
            Fault::Kill => self.random.chance(500),
            Fault::Eio | Fault::Enospc | Fault::ShortWrite => false,
        }
    }

    /// Returns the error for an injected fault, and takes the disk down if the fault is a crash.
    pub(super) fn fail(&mut self, fault: Fault, call: Call<'_>) -> Error {
        if fault.is_crash() {
            self.fail_pending_writes(fault);
            self.down = Some(fault);
        }
        call.error(fault.error())
    }

    /// Ends the current process, applies the effects of the crash and starts the next process.
    pub(super) fn crash(&mut self, crash: Fault) {
        assert!(crash.is_crash(), "{crash:?} is not a crash");
        self.fail_pending_writes(crash);
        self.end_process();
        self.record_event(if crash == Fault::PowerCut { "power cut" } else { "kill" }, 0);
        if crash == Fault::PowerCut {
            self.apply_orphaned_writes(true);
            self.names.power_cut(self.survival.names, &mut self.random);
            for content in self.files.values_mut() {
                content.power_cut(&self.survival, &mut self.random, &self.stale);
            }
        }
        self.collect_all();
    }

    /// Invalidates the handles and releases the locks of the current process.
    pub(super) fn end_process(&mut self) {
        self.generation += 1;
        self.down = None;
        self.locks.clear();
        for content in self.files.values_mut() {
            content.users = 0;
        }
        self.names.remove_doomed(|_| true);
    }

    /// Creates a file that has no name yet.
    pub(super) fn new_file(&mut self) -> FileId {
        self.file_count += 1;
        let file = FileId(self.file_count);
        self.files.insert(file, Content::default());
        file
    }

    /// Returns the contents of a file that is open or has a name.
    pub(super) fn content(&mut self, file: FileId) -> &mut Content {
        let content =
            self.files.get_mut(&file).expect("a file with a name or a handle has content");
        content.operation = self.counters.operations;
        content
    }

    /// Records that a handle was closed.
    pub(super) fn release(&mut self, file: FileId) {
        let content = self.content(file);
        content.users = content.users.checked_sub(1).expect("every user was counted");
        if content.users == 0 {
            self.names.remove_doomed(|doomed| doomed == file);
        }
        self.collect(file);
    }

    /// Deletes the contents of a file if it has neither a name nor a user.
    pub(super) fn collect(&mut self, file: FileId) {
        let unused = self.files.get(&file).is_some_and(|content| content.users == 0);
        if !unused || self.names.mentions(file) {
            return;
        }
        let content = self.files.remove(&file).expect("the file exists");
        let bytes = content.durable().bytes();
        if bytes.len() > 0 {
            self.stale = bytes.clone();
            self.stale.resize(bytes.len().min(STALE_MAX));
        }
    }

    /// Deletes the contents of every file that has neither a name nor a user.
    pub(super) fn collect_all(&mut self) {
        let files: Vec<FileId> = self.files.keys().copied().collect();
        for file in files {
            self.collect(file);
        }
    }

    /// Checks that a range of a file is readable. The error is the offset of an unreadable sector.
    pub(super) fn check_readable(
        &mut self,
        file: FileId,
        range: std::ops::Range<usize>,
    ) -> std::result::Result<(), usize> {
        let sectors = (file, range.start / SECTOR)..(file, range.end.div_ceil(SECTOR));
        let failing = self.transient_read_errors.range_mut(sectors).find(|(_, count)| **count > 0);
        if let Some((entry, count)) = failing {
            *count -= 1;
            return Err(entry.1 * SECTOR);
        }
        self.content(file).cache().unreadable_in(range).map_or(Ok(()), Err)
    }

    /// Performs a buffered write, or the part of it that the free space allows.
    pub(super) fn write(&mut self, file: FileId, offset: usize, bytes: &[u8]) -> io::Result<()> {
        let count = self.growth_limit(file, offset + bytes.len()).saturating_sub(offset);
        self.content(file).write(offset, &bytes[..count]);
        if count < bytes.len() { Err(fault::no_space()) } else { Ok(()) }
    }

    /// Decides how many of the `len` bytes of a buffered write are stored despite this fault.
    pub(super) fn stored_prefix(&mut self, fault: Fault, len: usize) -> usize {
        match fault {
            Fault::PowerCut => len,
            Fault::Kill if self.random.chance(500) => len,
            Fault::ShortWrite => self.random.index(len.max(1)),
            Fault::Kill | Fault::Eio | Fault::Enospc => self.random.index(len + 1),
        }
    }

    /// Sets the length of a file.
    pub(super) fn allocate(&mut self, file: FileId, len: usize) -> io::Result<()> {
        if self.growth_limit(file, len) < len {
            return Err(fault::no_space());
        }
        self.content(file).set_len(len);
        Ok(())
    }

    /// Completes a durable write.
    pub(super) fn perform(&mut self, flight: &PendingWrite) -> io::Result<()> {
        let PendingWrite { file, offset, .. } = *flight;
        let bytes = flight.bytes.as_slice();
        let whole_sectors = bytes.len() / SECTOR;

        // `count` is the number of bytes that are stored. `error` is returned only if there is a
        // fault or they do not all fit.
        let (count, error) = match flight.fault {
            None => {
                let end = self.growth_limit(file, offset + bytes.len());
                (end.saturating_sub(offset) / SECTOR * SECTOR, fault::no_space())
            }
            Some(Fault::Eio) => {
                let content = self.files.get_mut(&file).expect("a write in flight has a file");
                content.write_durably_failed(offset, bytes, &self.survival, &mut self.random);
                return Err(Fault::Eio.error());
            }
            Some(fault) => (self.random.index(whole_sectors.max(1)) * SECTOR, fault.error()),
        };

        if flight.fault.is_some() || count < bytes.len() {
            self.content(file).write(offset, &bytes[..count]);
            return Err(error);
        }

        if self.lying {
            self.content(file).write(offset, bytes);
        } else if let Some(to) = self.misdirect.take() {
            self.content(file).write_misdirected(to, bytes);
        } else {
            self.content(file).write_durably(offset, bytes);
            self.losable_writes.push_front((file, offset..offset + bytes.len()));
            self.losable_writes.truncate(LOSABLE_WRITES_MAX);
        }
        Ok(())
    }

    /// Returns the largest length up to `end` that the free space allows for this file.
    fn growth_limit(&self, file: FileId, end: usize) -> usize {
        let len = self.files.get(&file).map_or(0, |content| content.cache().len());
        if end <= len {
            return end;
        }
        let free_space = usize::try_from(self.free_space()).unwrap_or(usize::MAX);
        if end - len <= free_space { end } else { len + free_space }
    }

    /// Returns the free space in bytes.
    pub(super) fn free_space(&self) -> u64 {
        match self.capacity {
            _ if self.full => 0,
            None => u64::MAX,
            Some(capacity) => capacity.saturating_sub(self.used()),
        }
    }

    /// Returns the total size of all files that have a name or are open.
    pub(super) fn used(&self) -> u64 {
        let named = self.names.visible_files();
        let used = self
            .files
            .iter()
            .filter(|(file, content)| content.users > 0 || named.binary_search(file).is_ok());
        used.map(|(_, content)| to_u64(content.cache().len())).sum()
    }

    /// Adds an event to the hash.
    pub(super) fn record_event(&mut self, event: &str, number: u64) {
        self.events += 1;
        self.hash_bytes(event.as_bytes());
        self.hash = mix(self.hash ^ number);
    }

    fn hash_bytes(&mut self, bytes: &[u8]) {
        let sum = u64::from(crc32fast::hash(bytes));
        self.hash = mix(self.hash.rotate_left(1) ^ sum);
    }

    /// Returns a hash of all operations and random decisions so far.
    pub(super) fn event_hash(&self) -> u64 {
        mix(self.hash ^ self.random.clone().next_u64())
    }
}

impl std::fmt::Debug for DiskState {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("DiskState")
            .field("generation", &self.generation)
            .field("down", &self.down)
            .field("files", &self.files.len())
            .field("counters", &self.counters)
            .finish_non_exhaustive()
    }
}

/// Converts `offset`, after checking that the access ends within [`FILE_LEN_MAX`].
pub(super) fn bounded(offset: u64, len: usize) -> io::Result<usize> {
    let fits = |offset: &usize| offset.saturating_add(len) <= FILE_LEN_MAX;
    usize::try_from(offset).ok().filter(fits).ok_or_else(|| io::ErrorKind::FileTooLarge.into())
}

pub(super) fn to_u64(len: usize) -> u64 {
    u64::try_from(len).expect("a length fits 64 bits")
}
