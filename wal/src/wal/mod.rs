//! The public API of a log.
//!
//! `Wal` is a thin handle that forwards most calls to the `driver`. A commit has two steps:
//! `append` copies the records into memory and assigns their LSNs, and `wait` makes them durable.
//! Records that are appended while the disk is busy are written together (group commit).

pub(crate) mod erasure;

use std::path::Path;
use std::sync::Arc;

use rustix::fd::BorrowedFd;
use strandline_disk::{ALIGNMENT_MAX, Buffer, Disk, RealDisk, SyncMethod, canary};

use crate::driver::Shared;
use crate::format::frame::GROUP_HEADER_LEN;
use crate::format::group::PendingGroup;
use crate::format::record::{self, Kind, Record};
use crate::write::{Append, Atomicity, FramedRecords};
use crate::{
    Corruption, DurableHook, Error, Iter, Lsn, Options, Reader, Recovery, Repaired, Result, Scrub,
    Stats, TailIter, repair,
};

/// A write-ahead log in one directory. Cloning the handle is cheap, and clones share the log.
///
/// The [crate documentation](crate) has an example.
#[derive(Clone)]
pub struct Wal {
    pub(crate) shared: Arc<Shared>,
    _close_on_drop: Arc<CloseOnDrop>,
}

/// Closes the log when its last handle is dropped.
struct CloseOnDrop(Arc<Shared>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        // A caller that cares about errors calls `close` itself.
        let _ = self.0.close(None);
    }
}

/// Opening, appending and reading.
impl Wal {
    /// Opens the log in `dir` and recovers it after a crash. Creates the directory and an empty log
    /// if they do not exist. A few test writes choose the sync method.
    ///
    /// # Errors
    ///
    /// As for [`open`](Wal::open).
    pub fn open_dir(dir: impl AsRef<Path>, options: Options) -> Result<(Wal, Recovery)> {
        let dir = dir.as_ref();
        Wal::open(Arc::new(RealDisk::open(dir, None)?), dir, options)
    }

    /// Like [`open_dir`](Wal::open_dir), on a given disk, such as a simulated one.
    ///
    /// # Errors
    ///
    /// - [`Error::Locked`] if the log is already open.
    /// - [`Error::Corruption`] if acknowledged records at the end of the log are corrupt or lost.
    ///   Corruption in older records is reported when they are read. See also
    ///   [`Options::unneeded`].
    /// - [`Error::FormatVersion`], [`Error::Unknown`] or [`Error::Foreign`] if this program cannot
    ///   read the log.
    /// - [`Error::InvalidOption`] or [`Error::Io`].
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, options: Options) -> Result<(Wal, Recovery)> {
        let (shared, recovery) = Shared::recover(disk, dir, options)?;
        let wal = Wal { _close_on_drop: Arc::new(CloseOnDrop(shared.clone())), shared };
        wal.shared.start()?;
        Ok((wal, recovery))
    }

    /// Registers a function that is called whenever the durable LSN advances.
    ///
    /// The hook must not own a handle of the log, or the log is never dropped. It must not wait for
    /// the log either, because the log waits for the hook.
    ///
    /// # Panics
    ///
    /// If the log already has a hook.
    pub fn set_hook(&self, hook: DurableHook) {
        assert!(self.shared.hook.set(hook).is_ok(), "a log has only one hook");
    }

    /// Appends a record and returns its LSN. The record is not durable yet.
    ///
    /// Blocks while too much data waits for the disk, or until a segment has been preallocated.
    ///
    /// # Errors
    ///
    /// [`Error::TooLarge`], [`Error::Full`], [`Error::Poisoned`], [`Error::Closed`], or
    /// [`Error::Io`] if a segment cannot be created. The log is unchanged after an error.
    pub fn append(&self, payload: &[u8]) -> Result<Lsn> {
        self.append_all(&[payload])
    }

    /// Appends an atomic batch of records at consecutive LSNs, and returns the last LSN.
    ///
    /// The records become durable and readable together, and a crash leaves all of them or none.
    /// The log does not store where a batch ends, so [`truncate`](Wal::truncate) cuts one if it is
    /// given an LSN inside it. An empty batch appends nothing, and returns the [last](Wal::last)
    /// LSN of the log.
    ///
    /// # Errors
    ///
    /// As for [`append`](Wal::append). The batch may take as much space as the [largest
    /// record](Options::payload_len_max). Each record adds a header of 12 bytes.
    pub fn append_all(&self, payloads: &[&[u8]]) -> Result<Lsn> {
        self.shared.append(self.frame(payloads, Atomicity::Batch)?, |_| ())
    }

    /// Appends independent records at consecutive LSNs, and returns the last LSN. Their total size
    /// has no limit, but a crash may leave only the first few of them.
    ///
    /// Calls `then` with the last LSN before any other thread can append or see the records become
    /// durable. `then` runs under the log's lock and must not call the log. If `payloads` is empty,
    /// the LSN is the [last](Wal::last) one of the log, which may already be durable.
    ///
    /// # Errors
    ///
    /// As for [`append`](Wal::append). `then` is not called after an error.
    pub fn append_each(&self, payloads: &[&[u8]], then: impl FnOnce(Lsn)) -> Result<Lsn> {
        self.shared.append(self.frame(payloads, Atomicity::Record)?, then)
    }

    /// Does the part of an append that needs no lock: checks the sizes and computes the checksums.
    fn frame<'a>(&self, payloads: &[&'a [u8]], atomicity: Atomicity) -> Result<Append<'a>> {
        let limits = self.shared.limits;
        let size_max = limits.payload_len_max;
        if let Some(payload) = payloads.iter().find(|payload| payload.len() > size_max) {
            return Err(Error::TooLarge { size: payload.len(), size_max });
        }

        let len = payloads.iter().map(|payload| record::len(payload.len())).sum();
        let is_batch = atomicity == Atomicity::Batch;
        if is_batch && len > record::len(size_max) {
            return Err(Error::TooLarge { size: len, size_max: record::len(size_max) });
        }

        // A group is recovered completely or not at all, so a batch is atomic if it stays in one.
        let is_kept_together = is_batch && !canary!("wal/batch-spans-groups");
        let together = if is_kept_together { payloads.len().max(1) } else { 1 };
        if !limits.is_whole(len, together < payloads.len()) {
            return Ok(Append::Shared { records: FramedRecords::of(payloads), together });
        }

        // A large append gets a group of its own. It is built here, so that other threads do not
        // wait for the lock while the payloads are copied.
        let len = (GROUP_HEADER_LEN + len).next_multiple_of(ALIGNMENT_MAX);
        let buffer = self.shared.lock().core.pooled_buffer(len);
        let buffer = buffer.unwrap_or_else(|| Buffer::with_capacity(len));

        // The first LSN, and whether the group starts a segment, are set when the log accepts it.
        let mut group = PendingGroup::new(buffer, Lsn(0), false);
        for payload in payloads {
            group.push_payload(Kind::ENTRY, payload);
        }
        Ok(Append::Whole(Some(group)))
    }

    /// Waits until all records up to `lsn` are durable. The calling thread performs the write
    /// itself unless another thread is about to.
    ///
    /// # Errors
    ///
    /// [`Error::Poisoned`] or [`Error::Closed`] if the log stopped first, and [`Error::OutOfRange`]
    /// if `lsn` has not been appended.
    pub fn wait(&self, lsn: Lsn) -> Result<()> {
        self.shared.wait(lsn)
    }

    /// Like [`wait`](Wal::wait), as a future for any executor. A thread of the
    /// [pool](strandline_disk::pool) performs the write, even if the future is dropped.
    ///
    /// # Errors
    ///
    /// As for [`wait`](Wal::wait), and [`Error::Io`] if no thread can be started.
    pub fn wait_async(&self, lsn: Lsn) -> impl Future<Output = Result<()>> + use<> {
        let watch = self.shared.commit_in_background(lsn);
        async { watch?.await }
    }

    /// Waits until all records appended so far are durable.
    ///
    /// # Errors
    ///
    /// As for [`wait`](Wal::wait).
    #[track_caller]
    pub fn sync(&self) -> Result<()> {
        let method = || self.shared.disk.profile().sync_method;
        if canary::skips_sync(|| method() == SyncMethod::Simulated) {
            return Ok(());
        }
        self.shared.drain()
    }

    /// The LSN of the last record, whether or not it is durable.
    pub fn last(&self) -> Lsn {
        self.shared.lock().core.last()
    }

    /// The LSN up to which all records are durable.
    pub fn durable(&self) -> Lsn {
        self.shared.lock().core.durable()
    }

    /// Returns [`Error::Poisoned`] or [`Error::Closed`] if the log has stopped. This does no I/O.
    pub fn failure(&self) -> Option<Error> {
        self.shared.lock().core.failure()
    }

    /// Whether the [watermark](crate::WATERMARK_FILE) covers all durable records, so that recovery
    /// would notice if the disk lost them. This is the case about 200 ms after the last commit.
    pub fn is_watermark_current(&self) -> bool {
        self.shared.lock().is_watermark_current()
    }

    /// The first LSN that is still in the log.
    pub fn first(&self) -> Lsn {
        self.shared.lock().core.first()
    }

    /// Returns the payload of the record `lsn`, or `None` if there is no such durable record yet.
    ///
    /// This reads and verifies the record's whole group, so [`iter`](Wal::iter) is faster for
    /// consecutive records.
    ///
    /// # Errors
    ///
    /// [`Error::OutOfRange`] if `lsn` is before the [first](Wal::first) record, or another error of
    /// [`iter`](Wal::iter).
    pub fn read(&self, lsn: Lsn) -> Result<Option<Vec<u8>>> {
        // An iterator would start at the first record instead.
        if lsn == Lsn(0) {
            return Err(self.shared.lock().core.out_of_range(lsn));
        }
        self.iter(lsn).first_payload()
    }

    /// Iterates over the durable records from `from` on, with their LSNs.
    ///
    /// An error ends the iteration. It is one of [`Reader::next_records`], or [`Error::Truncated`]
    /// once [`truncate`](Wal::truncate) or [`reset`](Wal::reset) has dropped records. The group that
    /// was already read is still returned before that, so that no batch is cut short.
    pub fn iter(&self, from: Lsn) -> Iter {
        Iter::new(self.shared.clone(), from)
    }

    /// Like [`iter`](Wal::iter), but waits at the end for more records to become durable.
    ///
    /// The iterator does not keep the log open. It ends once the log is closed, with
    /// [`Error::Closed`] if that leaves records unread. A failed log yields [`Error::Poisoned`].
    pub fn tail(&self, from: Lsn) -> TailIter {
        TailIter(self.iter(from))
    }

    /// Returns a reader that starts at `from`. Unlike [`iter`](Wal::iter), it copies no payload.
    pub fn reader(&self, from: Lsn) -> Reader {
        Reader::new(self.shared.clone(), from)
    }

    /// The id with which the log was [created](Options::new_log_id).
    pub fn id(&self) -> u64 {
        self.shared.lock().core.segments().active().header.log_id
    }

    /// Returns a number that rises for as long as the disk is not hung. It counts this log's syncs,
    /// and the slow operations of other files behind which those may have to wait.
    #[doc(hidden)]
    pub fn disk_progress(&self) -> u64 {
        let syncs = self.shared.lock().core.syncs();
        syncs + self.shared.disk.slow_operations()
    }

    /// While an append waits for a new segment, returns a number that rises with each step toward
    /// one. A full or failing disk is no wait, because appends then get an error.
    #[doc(hidden)]
    pub fn awaited_segment(&self) -> Option<u64> {
        let core = &self.shared.lock().core;
        let pool = core.pool();
        (pool.is_awaited() && !pool.is_full() && !pool.is_failing())
            .then(|| core.counters().segments + core.counters().preallocated_bytes)
    }

    /// Returns whether a reader would now get the record `lsn` without reading a file.
    #[doc(hidden)]
    pub fn is_in_memory(&self, lsn: Lsn) -> bool {
        let core = &self.shared.lock().core;
        lsn > core.durable() || core.recent_group(lsn).is_some()
    }

    /// The counters and the current state of the log.
    pub fn stats(&self) -> Stats {
        let sync_method = Some(self.shared.disk.profile().sync_method);
        let mut stats = Stats { sync_method, ..self.shared.lock().core.stats() };
        let is_full =
            self.shared.disk.reserve().is_some_and(|reserve| reserve.is_full_without_waiting());
        if is_full && stats.space == crate::Space::Normal {
            stats.space = crate::Space::Full;
        }
        stats
    }

    /// Makes all records durable, marks the log as cleanly closed and unlocks the directory. Every
    /// handle returns [`Error::Closed`] afterwards. Closing twice is harmless.
    ///
    /// A log that still [keeps a suspect tail](Options::keep_suspect_tail) is not marked, because
    /// that would discard the tail.
    ///
    /// # Errors
    ///
    /// The log is closed after any error, but the next recovery may report an unclean shutdown.
    ///
    /// - [`Error::Poisoned`] if some records may not be durable.
    /// - [`Error::Full`] if all records are durable, but the disk had no room to mark the log.
    /// - The error of the disk if it failed while the log was being marked.
    pub fn close(&self) -> Result<()> {
        self.shared.close(None)
    }

    /// Like [`close`](Wal::close), but also [trims](Wal::trim) the log through `unneeded` and gives
    /// its preallocated space back. If that trims every record, only two segments of the smallest
    /// size remain: the active one and one spare.
    ///
    /// # Errors
    ///
    /// As for [`close`](Wal::close). A failure to free space is not an error.
    pub fn shrink_and_close(&self, unneeded: Lsn) -> Result<()> {
        self.shared.close(Some(unneeded))
    }
}

/// Event loops and dedicated commit threads.
impl Wal {
    /// Like [`append_all`](Wal::append_all), but returns `None` instead of blocking.
    ///
    /// `None` means that [too much data](Options::pending_size_max) waits for the disk, or that the
    /// worker is still preallocating a segment. Nothing has changed. Try again when
    /// [`completion_fd`](Wal::completion_fd) is readable or, without [`Options::events`], when the
    /// [hook](Wal::set_hook) is called. This call starts no write, so an async task should await
    /// [`wait_async`](Wal::wait_async) for the [last](Wal::last) record first.
    ///
    /// # Errors
    ///
    /// As for [`append`](Wal::append).
    pub fn try_append_all(&self, payloads: &[&[u8]]) -> Result<Option<Lsn>> {
        self.shared.try_append(self.frame(payloads, Atomicity::Batch)?, |_| ())
    }

    /// Like [`try_append_all`](Wal::try_append_all), for independent records as in
    /// [`append_each`](Wal::append_each).
    ///
    /// # Errors
    ///
    /// As for [`append`](Wal::append).
    pub fn try_append_each(&self, payloads: &[&[u8]]) -> Result<Option<Lsn>> {
        self.try_append_each_then(payloads, |_| ())
    }

    /// Like [`try_append_each`](Wal::try_append_each), but calls `then` as
    /// [`append_each`](Wal::append_each) does if the records are accepted.
    ///
    /// # Errors
    ///
    /// As for [`append`](Wal::append).
    pub fn try_append_each_then(
        &self,
        payloads: &[&[u8]],
        then: impl FnOnce(Lsn),
    ) -> Result<Option<Lsn>> {
        self.shared.try_append(self.frame(payloads, Atomicity::Record)?, then)
    }

    /// Whether [`try_append_all`](Wal::try_append_all) would find segments for `count` records of
    /// `len` bytes in total. This lets a caller hold a request back before it commits to appending
    /// it.
    ///
    /// If not, preallocation starts and the caller is woken as for `try_append_all`. The result is
    /// also `true` if the append would fail with an error. Other threads may use up the space.
    pub fn reserve(&self, count: usize, len: usize) -> bool {
        // A generous allowance for checksum tables and for the padding of groups.
        let framed = len + len / 64 + count * record::RECORD_HEADER_LEN + ALIGNMENT_MAX;
        self.shared.reserve(framed.min(record::len(self.shared.limits.payload_len_max)))
    }

    /// The disk space, in bytes, of the larger segments that the log would preallocate for a record
    /// of `len` bytes. It is 0 if the record fits into the current ones.
    pub fn growth_for(&self, len: usize) -> u64 {
        self.shared.lock().core.pool().growth_for(len as u64)
    }

    /// Asks for all records up to `lsn` to be made durable, without waiting. A thread that is in
    /// [`lead`](Wal::lead) performs the write.
    pub fn request(&self, lsn: Lsn) {
        self.shared.request(lsn);
    }

    /// Makes the calling thread a dedicated commit thread, which performs the writes that others
    /// wait for or have requested. It returns when the log is closed, or when
    /// [`dismiss_leaders`](Wal::dismiss_leaders) is called.
    ///
    /// # Errors
    ///
    /// [`Error::Poisoned`] if the log has stopped.
    pub fn lead(&self) -> Result<()> {
        self.shared.lead()
    }

    /// Makes the threads that are in [`lead`](Wal::lead) return as soon as they have nothing to do,
    /// so that an idle log occupies no thread. Later calls of `lead` are not affected.
    pub fn dismiss_leaders(&self) {
        self.shared.dismiss_leaders();
    }

    /// Processes completed writes and submits all pending records, for a log driven by one thread.
    ///
    /// With [`Options::events`] this never waits for the disk. Call it when
    /// [`completion_fd`](Wal::completion_fd) is readable and after appending. Otherwise the write
    /// may run in the calling thread, and the records are then durable on return. In both cases the
    /// hook is called from here, and waiting threads are woken.
    ///
    /// # Errors
    ///
    /// [`Error::Poisoned`] if the log has stopped.
    pub fn pump(&self) -> Result<()> {
        self.shared.pump()
    }

    /// The first half of [`pump`](Wal::pump): processes completed writes and calls the hook.
    pub fn poll_completions(&self) {
        self.shared.poll();
    }

    /// The second half of [`pump`](Wal::pump): submits every write that is due, with one system
    /// call if the sync method allows it. An event loop calls this after the last append of an
    /// iteration.
    ///
    /// # Errors
    ///
    /// [`Error::Poisoned`] if the log has stopped.
    pub fn submit_due(&self) -> Result<()> {
        self.shared.submit_due()
    }

    /// A descriptor that is readable when [`pump`](Wal::pump) should be called. It works with
    /// level- and edge-triggered polling. It is `None` without [`Options::events`] and on the
    /// simulated disk.
    pub fn completion_fd(&self) -> Option<BorrowedFd<'_>> {
        self.shared.completion_fd()
    }
}

/// Dropping records, maintenance and repair.
impl Wal {
    /// Declares that the records up to `lsn` are no longer needed. Only whole segments are dropped.
    /// Their files are recycled or removed once no reader holds them.
    pub fn trim(&self, lsn: Lsn) {
        let mut state = self.shared.lock();
        state.core.trim(lsn);
        state.notify_worker();
    }

    /// Waits for pending writes and then drops the records after `last`, whose LSNs are assigned
    /// again.
    ///
    /// No reader may have passed `last`. The truncation becomes durable with the next append. Until
    /// then, reopening the log may bring the dropped records back.
    ///
    /// # Errors
    ///
    /// [`Error::OutOfRange`] if `last` has been trimmed, [`Error::Poisoned`] or [`Error::Closed`].
    pub fn truncate(&self, last: Lsn) -> Result<()> {
        self.shared.truncate(last)
    }

    /// Drops all records, so that the next record gets the LSN `first`. A replica does this after
    /// it has installed a snapshot.
    ///
    /// The reset is atomic, and durable on return. Existing readers must be discarded.
    ///
    /// # Errors
    ///
    /// [`Error::Full`] if no segment is available, [`Error::Poisoned`] or [`Error::Closed`]. After
    /// a failed write, reopening may find either the old log or the reset one.
    ///
    /// # Panics
    ///
    /// If `first` is 0.
    pub fn reset(&self, first: Lsn) -> Result<()> {
        self.shared.reset(first)
    }

    /// Discards a [suspect tail](crate::Tail::Suspect) for good, by starting a new segment.
    ///
    /// A failed write can be on the disk but not in the page cache, and then appears only after a
    /// power cut. After the fence, nothing beyond the last record can become part of the log.
    /// Opening does this unless [`Options::keep_suspect_tail`] is set. It is left to the next
    /// append if the disk is full, or if a sector of the tail was unreadable and may become
    /// readable again.
    ///
    /// # Errors
    ///
    /// [`Error::Io`], [`Error::Poisoned`] or [`Error::Closed`].
    pub fn fence(&self) -> Result<()> {
        self.shared.fence()
    }

    /// Lets a [poisoned](Error::Poisoned) log continue, if the disk works again. All records that it
    /// had accepted are written from memory into a new segment, and are durable on return. That
    /// includes those whose callers have got an error. A log that is running is only synced.
    ///
    /// # Errors
    ///
    /// [`Error::Vanished`] if a segment is no longer in its place, [`Error::Closed`], or the error
    /// of the disk. The records stay in memory, and the call may be repeated.
    pub fn resume(&self) -> Result<()> {
        self.shared.resume()
    }

    /// Returns whether the tail is not [fenced](Wal::fence) yet, so that a later opening may still
    /// find records after the last one.
    pub fn needs_fence(&self) -> bool {
        self.shared.lock().core.fence().is_needed
    }

    /// Does the background work of a log that was opened without [`Options::background`].
    ///
    /// It writes footers, and preallocates, recycles and resizes segments. If `idle`
    /// is set, it also writes a marker and the watermark, and gives back unused disk space.
    ///
    /// # Errors
    ///
    /// The first error that occurs. [`Error::is_full`] identifies a full disk.
    pub fn prepare(&self, idle: bool) -> Result<()> {
        self.shared.maintain(idle)
    }

    /// Verifies about `bytes` bytes of groups on disk, and at least one group. Each call continues
    /// where the previous one stopped.
    ///
    /// # Errors
    ///
    /// [`Error::Closed`]. Corruption is returned as a finding and not as an error.
    pub fn scrub(&self, bytes: u64) -> Result<Scrub> {
        repair::scrub::scrub(&self.shared, bytes)
    }

    /// The corruption that [`scrub`](Wal::scrub) has found and that has not been repaired or
    /// trimmed, in LSN order.
    pub fn corruptions(&self) -> Vec<Corruption> {
        let first = self.first();
        self.shared.scrub_state().corruptions_from(first)
    }

    /// Stops writing to the segments with [corruption](Wal::corruptions), and keeps their files
    /// from being recycled. Returns the LSN through which the log must be trimmed to get rid of
    /// them, or `None` if there are none.
    ///
    /// # Errors
    ///
    /// The same as [`seal`](Wal::seal).
    pub fn retire_corrupt_segments(&self) -> Result<Option<Lsn>> {
        let corruptions = self.corruptions();
        if corruptions.is_empty() {
            return Ok(None);
        }

        // Only a sealed segment can be trimmed.
        self.shared.seal_while(|core| {
            corruptions.iter().any(|found| found.path == core.segments().active().segment.path)
        })?;

        let core = &mut self.shared.lock().core;
        Ok(corruptions.iter().filter_map(|found| core.mark_unusable(&found.path)).max())
    }

    /// Starts a new segment, whose header makes every earlier [`trim`](Wal::trim) durable.
    ///
    /// # Errors
    ///
    /// [`Error::Full`] if no segment is available, [`Error::Poisoned`] or [`Error::Closed`].
    pub fn seal(&self) -> Result<()> {
        self.shared.seal()
    }

    /// The LSN after the last durable record of the segment that contains `lsn`, if there is one.
    pub fn segment_end(&self, lsn: Lsn) -> Option<Lsn> {
        repair::scrub::ScrubRange::at(&self.shared.lock().core, lsn).map(|range| range.end)
    }

    /// Repairs corruption with `records` from another copy of the log, which start at the LSN
    /// `first`.
    ///
    /// If the records touch a [`Corruption`], they must cover it and all others in the same
    /// segment. Valid records are kept. The active segment is sealed first if the records reach
    /// into it, or if a truncation is not durable yet.
    ///
    /// # Errors
    ///
    /// - [`Error::Mismatch`] if the records differ from the originals. Nothing has changed.
    /// - [`Error::OutOfRange`] if they extend beyond the durable LSN or cover only part of the
    ///   corruption. Nothing has changed.
    /// - [`Error::Full`], [`Error::Io`] or [`Error::Closed`]. Segments repaired so far stay
    ///   repaired.
    pub fn repair(&self, first: Lsn, records: &[Record<'_>]) -> Result<Repaired> {
        repair::online::repair(&self.shared, first, records)
    }
}
