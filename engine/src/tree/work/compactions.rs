//! Starts compactions, runs their parts and installs them.
//!
//! The background jobs call this module, and `compaction/` has the logic. A *part* is a key range
//! of a compaction that one thread works on, a *slice* of a few milliseconds at a time. A finished
//! part is *installed* by a manifest edit of its own. A compaction's *range lock* covers the key
//! range and the levels that no other may use meanwhile.
//!
//! Each call of `compact_in` does the first of these that is possible:
//!
//! 1. Remove obsolete files that no reader uses any more.
//! 2. Start the task that the scheduler picks. A task that only edits the manifest ends at once.
//! 3. Run one slice of a part. If the part is then done, install all finished parts that are next
//!    in key order. Only this step waits for the limit on the rate of compaction.
//!
//! The running compactions get slices in turn, so a merge of level 0 never waits for a merge of the
//! whole store, and cannot starve it either.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock, RwLockWriteGuard, Weak};
use std::time::Duration;

use strandline_disk::canary;

use super::{SLICE_LEN, Worked};
use crate::compaction::merge::Merge;
use crate::compaction::pacing::{CancelToken, Cancellations, RateLimit};
use crate::compaction::picker::{ManualCompaction, Task};
use crate::compaction::range_locks::{RangeLock, RangeLocks};
use crate::compaction::scheduler::{Scheduler, pick_manual};
use crate::compaction::{Compaction, Taken};
use crate::manifest::edit::Edit;
use crate::manifest::version::Version;
use crate::manifest::{LEVELS, VALUES};
use crate::table::TableId;
use crate::tree::lsm::{ERROR_LOCK, LIST_LOCK};
use crate::types::key::FullRange;
use crate::{Error, Index, Result, Tree};

/// How long a manual compaction sleeps while other threads run the parts that it waits for.
const MANUAL_PAUSE: Duration = Duration::from_millis(1);

/// The most compactions at a time. Each may have `2 * workers` parts that are started but not
/// installed.
const RUNNING_MAX: usize = 8;
const OPEN_PARTS_PER_WORKER: usize = 2;

/// The most compactions at a time while disk space is scarce. Each then runs one part at a time, so
/// that their output fits into the reserve.
const SCARCE_RUNNING_MAX: usize = 2;

/// The limits of `wait_for_readers`. A new part waits while readers keep more than `2 * table_size`
/// bytes of replaced tables on disk. It gives up after 250 pauses of 2 ms, because a backup or an
/// export can keep them for hours.
const HELD_TABLES_MAX: u64 = 2;
const READER_PAUSES_MAX: usize = 250;
const READER_PAUSE: Duration = Duration::from_millis(2);

/// The `expect` message for the locks of compaction.
const COMPACTION_LOCK: &str = "no earlier compaction panicked";

/// The compactions of a tree.
#[derive(Default)]
pub(crate) struct Compactions {
    /// Shared by the slices that are running, and taken exclusively to suspend them.
    pub(in crate::tree) gate: RwLock<()>,
    /// Locked to start a compaction and to install a part, so the range locks always match the
    /// version.
    picking: Mutex<Picking>,
    /// Changed only under `picking`. Slices need only this lock, which is never held for long.
    running: Mutex<Vec<Arc<Compaction>>>,
    /// Counts the slices, which go to the running compactions in turn.
    turn: AtomicUsize,
    /// The bytes of replaced tables that readers still held when a wait last timed out. Later parts
    /// do not wait for these again.
    long_held_bytes: AtomicU64,
    rate_limit: Mutex<RateLimit>,
    pub(crate) cancellations: Cancellations,
}

#[derive(Default)]
pub(in crate::tree) struct Picking {
    /// The conditions under which the scheduler last found nothing to start. Picking is skipped
    /// until one of them changes. `None` forces the next pick.
    idle_at: Option<Conditions>,
    /// The number of manual compactions in progress.
    manual: usize,
    /// The last merge that a manual compaction has started.
    manual_job: Weak<Compaction>,
    /// The token of that manual compaction.
    manual_cancel: Option<CancelToken>,
    /// The last version for which `estimate_for_pacing` has finished.
    estimated: Option<u64>,
    /// The corrupt tables on which a compaction has failed, each with the flushed index when that
    /// compaction began. Later compactions avoid them.
    corrupt: BTreeMap<TableId, Index>,
    scheduler: Scheduler,
}

/// The facts whose change can make a compaction due.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Conditions {
    version: u64,
    /// Rounded down to a whole number, because it varies a little all the time.
    size_ratio: u64,
    is_mostly_read: bool,
    is_idle: bool,
}

impl Picking {
    /// Forgets the corrupt tables that are gone. It also forgets those that a range deletion has
    /// overlapped since the failure. Compaction skips hidden blocks, so it may now succeed.
    fn review_corrupt(&mut self, version: &Version) {
        self.corrupt.retain(|id, failed_at| {
            version.tables().map(|table| table.meta()).any(|table| {
                let mut tombstones =
                    version.range_tombstones.overlapping(&table.smallest, &table.largest);
                table.id == *id && tombstones.all(|tombstone| tombstone.index <= *failed_at)
            })
        });
    }
}

impl Compactions {
    pub(in crate::tree) fn picking(&self) -> MutexGuard<'_, Picking> {
        self.picking.lock().expect(COMPACTION_LOCK)
    }

    /// Returns the running compactions.
    pub(crate) fn running(&self) -> Vec<Arc<Compaction>> {
        self.running.lock().expect(LIST_LOCK).clone()
    }

    /// Waits for the running slices. No other runs until the result is dropped.
    ///
    /// The caller must not hold `Storage::lock_for_changes`, because that allows a deadlock:
    ///
    /// 1. A writer has suspended compactions, and needs that lock to flush.
    /// 2. The caller holds that lock, and waits here for the writer.
    /// 3. `Tree::close` waits for the caller, and meanwhile keeps the writer from the lock.
    pub(crate) fn suspend(&self) -> RwLockWriteGuard<'_, ()> {
        self.gate.write().expect(COMPACTION_LOCK)
    }

    fn range_locks(&self) -> RangeLocks {
        RangeLocks::new(self.running().iter().map(|job| Arc::clone(&job.range_lock)).collect())
    }

    /// Removes the output that is not installed, in a tree that is closing.
    pub(super) fn abandon(&self) {
        for job in std::mem::take(&mut *self.running.lock().expect(LIST_LOCK)) {
            job.abandon();
        }
    }
}

impl Tree {
    /// Like [`work`](Tree::work), but runs no flushes.
    ///
    /// # Errors
    ///
    /// The same as [`work`](Tree::work).
    pub fn compact_work(&self) -> Result<Worked> {
        self.compact_in(self.next_worker(), None, SLICE_LEN)
    }

    /// Runs a manual compaction to its end. Other threads may help with its parts, and `wake` is
    /// called when there are new ones.
    pub(crate) fn compact_manually(
        &self,
        manual: &ManualCompaction,
        wake: impl Fn(),
    ) -> Result<()> {
        let run = || loop {
            manual.cancel.check().inspect_err(|_| self.abandon_manual_job())?;
            let offers = self.work_offers();
            let worked = self.compact_in(self.workers, Some(manual), SLICE_LEN)?;
            if self.work_offers() != offers {
                wake();
            }
            if worked == Worked::Done {
                continue;
            }

            let picking = self.compactions.picking();
            let range_locks = self.compactions.range_locks();
            // Normally this also waits for the running compactions to end. Under backpressure it
            // does not, because one is then always running. Under a limit on the rate, a merge of
            // other keys can take hours, so it does not count.
            let is_awaited = |job: &Arc<Compaction>| {
                self.options.compaction_rate.is_none()
                    || manual.range == FullRange::everything()
                    || std::ptr::eq(Arc::as_ptr(job), picking.manual_job.as_ptr())
                    || job.range_lock.has_keys_in(&manual.range)
            };
            let has_ended = !self.compactions.running().iter().any(is_awaited);
            let is_done = (has_ended || self.pressure().0 > 0)
                && pick_manual(&self.state().version, manual, &self.options, &range_locks)
                    .is_none();
            if is_done {
                return Ok(());
            }
            drop(picking);
            match self.compaction_pause() {
                Some(pause) => self.storage.disk.sleep(pause),
                None => std::thread::sleep(MANUAL_PAUSE),
            }
        };

        self.compactions.picking().manual += 1;
        let result = run();
        self.compactions.picking().manual -= 1;
        result
    }

    /// Ends the merge that a cancelled manual compaction has started, which other threads would
    /// otherwise finish. The merge of a later call goes on.
    fn abandon_manual_job(&self) {
        // Closing abandons all compactions.
        let Ok(_guard) = self.storage.lock_for_changes() else { return };
        let mut picking = self.compactions.picking();
        let is_cancelled = picking.manual_cancel.as_ref().is_some_and(|own| own.check().is_err());
        if let Some(job) = picking.manual_job.upgrade().filter(|_| is_cancelled) {
            self.end_compaction(&mut picking, &job);
        }
    }

    /// Returns how long the running compactions must wait for the limit on their rate before they
    /// ask again, if at all. That is at most 100 ms.
    pub(crate) fn compaction_pause(&self) -> Option<Duration> {
        self.compaction_rate().filter(|_| !self.compactions.running().is_empty())?;
        let now = self.storage.disk.now();
        self.compactions.rate_limit.lock().expect(LIST_LOCK).pause(now)
    }

    /// Runs a slice of about `budget` bytes as `worker`, or a task that only edits the manifest. It
    /// is idle if nothing is due, if other threads have all parts, or during a
    /// [pause](Self::compaction_pause).
    pub(crate) fn compact_in(
        &self,
        worker: usize,
        manual: Option<&ManualCompaction>,
        budget: usize,
    ) -> Result<Worked> {
        let _guard = self.storage.lock_for_changes()?;
        // Remove files first. Under load there is always something to compact, and on a full disk
        // only removal frees space.
        if self.remove_obsolete() == Worked::Done {
            return Ok(Worked::Done);
        }
        // This must not wait, because the gate precedes the directory in the lock order.
        let Ok(_gate) = self.compactions.gate.try_read() else { return Ok(Worked::Idle) };
        let _slice = self.begin_slice();

        // Another thread holds this lock while it installs a part, which includes an fsync. If so,
        // this thread runs a part first, and waits for the lock only if there is none.
        if let Ok(mut picking) = self.compactions.picking.try_lock() {
            if self.start_next(&mut picking, manual)? == Worked::Done {
                return Ok(Worked::Done);
            }
            drop(picking);
            return self.run_part(worker, budget);
        }

        if self.run_part(worker, budget)? == Worked::Done
            || self.start_next(&mut self.compactions.picking(), manual)? == Worked::Done
        {
            return Ok(Worked::Done);
        }
        self.run_part(worker, budget)
    }

    /// Runs one slice of the next compaction that has a part to spare. If no compaction is
    /// running or all must pause, it reads metadata that opening has skipped.
    fn run_part(&self, worker: usize, budget: usize) -> Result<Worked> {
        let mut jobs = self.compactions.running();
        if jobs.is_empty() || self.compaction_pause().is_some() {
            // Only a manual compaction uses the worker number `self.workers`. Its caller should not
            // have to wait for this unrelated work.
            let has_read = worker < self.workers && self.load_next_metadata();
            return Ok(if has_read { Worked::Done } else { Worked::Idle });
        }
        let first = self.compactions.turn.fetch_add(1, Ordering::Relaxed) % jobs.len();
        jobs.rotate_left(first);

        for job in &jobs {
            match self.run_part_of(job, worker, budget) {
                Ok(Worked::Idle) => {}
                Ok(Worked::Done) => return Ok(Worked::Done),
                Err(error) => {
                    let mut picking = self.compactions.picking();
                    picking.scheduler.is_disk_full |= error.is_full();
                    self.note_corrupt_input(&mut picking, job, &error);
                    self.end_compaction(&mut picking, job);
                    return Err(error);
                }
            }
        }
        Ok(Worked::Idle)
    }

    fn run_part_of(&self, job: &Arc<Compaction>, worker: usize, budget: usize) -> Result<Worked> {
        let open_max =
            if self.is_short_of_space() { 1 } else { OPEN_PARTS_PER_WORKER * self.workers };
        let (number, mut part) = match job.take(worker, open_max)? {
            None => return Ok(Worked::Idle),
            Some(Taken::Paused(number, part)) => (number, *part),
            Some(Taken::New(number, share)) => {
                self.wait_for_readers();
                job.held_before.store(self.held_bytes(), Ordering::Relaxed);
                let version = Arc::clone(&self.state().version);
                let mut storage = self.storage.clone();
                storage.options.keys_max = self.table_keys_max();
                (number, Merge::new(share, job.to, &version, storage, self.options.table_size))
            }
        };

        let rate = self.compaction_rate();
        let budget = rate.map_or(budget, |rate| budget.min(RateLimit::slice_len(rate)));
        let progress = match self.timed(|| part.step(budget)) {
            Ok(progress) => progress,
            Err(error) => {
                part.abandon();
                return Err(error);
            }
        };
        // Work that is done while the limit gives way is free, or it would delay later work.
        if let Some(rate) = rate {
            let now = self.storage.disk.now();
            self.compactions.rate_limit.lock().expect(LIST_LOCK).charge(now, progress.bytes, rate);
        }

        // Another part has failed and ended the compaction. Returning `Done` would make this thread
        // start the same task again at once.
        if !job.put_back(number, part, worker, progress) {
            return Ok(Worked::Idle);
        }
        self.gauges.note_progress(&self.compactions.running.lock().expect(LIST_LOCK));

        if progress.is_done {
            self.install_parts(job)?;
        }
        Ok(Worked::Done)
    }

    /// Waits briefly for readers to release the tables that earlier parts have replaced.
    ///
    /// This applies only while data is moved between groups on a nearly full disk (see
    /// `Reserve::admit_move`). Such a move leaves only the reserve free, and makes compaction
    /// rewrite the whole store at full speed. One scan could then keep more replaced tables on disk
    /// than the reserve holds, and the writes of clients would be refused.
    fn wait_for_readers(&self) {
        let reserve = self.storage.disk.reserve();
        if !reserve.is_some_and(|reserve| reserve.is_lending() && reserve.is_low()) {
            return;
        }

        let long_held = &self.compactions.long_held_bytes;
        let mut held = 0;
        for _ in 0..READER_PAUSES_MAX {
            while self.remove_obsolete() == Worked::Done {}
            held = self.obsolete.lock().expect(LIST_LOCK).iter().map(|one| one.meta().size).sum();

            let tolerated = long_held.fetch_min(held, Ordering::Relaxed);
            if held <= tolerated + HELD_TABLES_MAX * self.options.table_size {
                return;
            }
            std::thread::sleep(READER_PAUSE);
        }
        long_held.store(held, Ordering::Relaxed);
    }

    /// Installs the parts of `job` that are next in key order and done, and ends it after the last.
    fn install_parts(&self, job: &Arc<Compaction>) -> Result<()> {
        let mut picking = self.compactions.picking();
        while let Some(part) = job.pop_done() {
            // After a failure, the job is abandoned while `picking` is still locked. Otherwise
            // another thread could install a later part, whose trimming of the inputs would lose
            // this part's cells.
            self.install_part(&mut picking, part).inspect_err(|_| job.abandon())?;
            self.offer_work();
        }

        if job.is_complete() && self.end_compaction(&mut picking, job) {
            let mut counters = self.counters();
            if job.to == VALUES {
                counters.rewrites += 1;
            } else {
                counters.compactions += 1;
            }
        }
        Ok(())
    }

    /// Installs one part. Under `picking`, no other compaction changes the inputs or the garbage
    /// totals meanwhile.
    fn install_part(&self, picking: &mut Picking, part: Merge) -> Result<()> {
        let moves = part.moves();
        let Merge { read_bytes, dropped, .. } = part;
        let values = self.state().version.values.clone();
        let (edit, tables) = part.into_edit(self.manifest().contents(), &values);

        // A part that leaves all its tables in place has nothing to record.
        if !edit.removed.is_empty() || !edit.added.is_empty() {
            let has_garbage = !edit.usage.is_empty();
            let number = self.install(edit, &tables, |state| state.version.number)?;

            // Picking examines all tables, so it is skipped after a part where possible. Installing
            // a part releases no range lock, and can make a new task due only by adding garbage to
            // value files. Without such garbage, the finding that nothing is due also holds for the
            // new version.
            if let Some(idle_at) = &mut picking.idle_at
                && idle_at.version + 1 == number
                && !has_garbage
            {
                idle_at.version = number;
            }
        }
        self.gauges.note_dropped(dropped, &self.state().version);

        let mut counters = self.counters();
        counters.moves += moves;
        counters.compaction_read_bytes += read_bytes;
        counters.compaction_written_bytes += tables.iter().map(|table| table.size).sum::<u64>();
        Ok(())
    }

    /// Releases the range lock of `job`, which may let another task start, and removes the output
    /// that is not installed. Returns false if it had ended before.
    fn end_compaction(&self, picking: &mut Picking, job: &Arc<Compaction>) -> bool {
        job.abandon();
        picking.idle_at = None;

        let mut running = self.compactions.running.lock().expect(LIST_LOCK);
        let count = running.len();
        running.retain(|other| !Arc::ptr_eq(other, job));
        self.gauges.note_progress(&running);
        running.len() < count
    }

    /// If `job` has failed on a corrupt input, reports that and keeps later jobs away from it.
    fn note_corrupt_input(&self, picking: &mut Picking, job: &Compaction, error: &Error) {
        let is_corruption = match error {
            Error::Wal(strandline_wal::Error::Corruption { .. }) => true,
            Error::Wal(error) => error.is_unreadable(),
            _ => false,
        };
        // An output that cannot be read back is not part of the state, and is simply written again.
        if !is_corruption || self.corruption().is_none() {
            return;
        }

        // A rewrite of value files also reads the tables that point to them. If one of those is
        // corrupt, avoiding the inputs still keeps the job from being repeated.
        let inputs = job.range_lock.inputs().iter().copied();
        let is_known =
            |id: &TableId| self.cache.corruption_log.find(|known| known == *id).is_some();
        let mut corrupt: Vec<_> = inputs.clone().filter(is_known).collect();
        if corrupt.is_empty() && job.to == VALUES {
            corrupt.extend(inputs);
        }

        // If a table is newly known to be corrupt, the tasks that work around it can start at once.
        if corrupt.iter().any(|id| !picking.corrupt.contains_key(id)) {
            self.offer_work();
        }
        picking.corrupt.extend(corrupt.into_iter().map(|id| (id, job.purged)));
        self.set_compaction_corruption(Some(error.to_string()));
    }

    /// Lets compaction read every table again, after the state has been replaced.
    pub(crate) fn forget_corrupt_inputs(&self) {
        self.compactions.picking().corrupt.clear();
        self.set_compaction_corruption(None);
    }

    fn set_compaction_corruption(&self, error: Option<String>) {
        self.is_compaction_corrupt.store(error.is_some(), Ordering::Relaxed);
        *self.compaction_corruption.write().expect(ERROR_LOCK) = error;
    }

    /// Abandons all compactions, frees their disk space, and then runs `write` before any can start
    /// again. That space is their unfinished output, and the replaced inputs that no reader uses.
    pub(crate) fn with_space_of_compactions<T>(&self, write: impl FnOnce() -> T) -> Result<T> {
        let gate = self.compactions.suspend();
        let guard = self.storage.lock_for_changes()?;
        self.abandon_compactions(&gate);
        while self.remove_obsolete() == Worked::Done {}

        // The write may flush, which takes this lock too.
        drop(guard);
        Ok(write())
    }

    /// Ends the [suspended](Compactions::suspend) compactions, and removes their unfinished output.
    pub(crate) fn abandon_compactions(&self, _suspended: &RwLockWriteGuard<'_, ()>) {
        let mut picking = self.compactions.picking();
        for job in self.compactions.running() {
            self.end_compaction(&mut picking, &job);
        }
    }

    /// Starts the most urgent task that does not overlap a running one. A task that only edits the
    /// manifest is completed at once. Returns whether it has used up the slice.
    fn start_next(
        &self,
        picking: &mut Picking,
        manual: Option<&ManualCompaction>,
    ) -> Result<Worked> {
        let version = &Arc::clone(&self.state().version);
        let running = self.compactions.running();

        let is_short = self.is_short_of_space();
        if std::mem::replace(&mut picking.scheduler.is_short_of_space, is_short) != is_short {
            self.gauges.is_short_of_space.store(is_short, Ordering::Relaxed);
            picking.idle_at = None;
        }

        if self.estimate_for_pacing(picking, version) == Worked::Done {
            return Ok(Worked::Done);
        }

        let load = self.load();
        let now = Some(Conditions {
            version: version.number,
            size_ratio: load.size_ratio / 100,
            is_mostly_read: load.is_mostly_read,
            is_idle: load.is_idle,
        });
        let has_room = running.len() < if is_short { SCARCE_RUNNING_MAX } else { RUNNING_MAX };

        if self.is_compaction_corrupt() && picking.idle_at != now {
            picking.review_corrupt(version);
            // Value files may have been avoided only because of a table that is gone now.
            if self.corruption().is_none() {
                picking.corrupt.clear();
                self.set_compaction_corruption(None);
            }
        }

        // Regular compactions could starve a manual one, by always holding a range lock that it
        // needs. While a manual one waits, no merge below level 0 therefore starts. Other regular
        // tasks start only if writers are being slowed down.
        let is_manual_running =
            running.iter().any(|job| std::ptr::eq(Arc::as_ptr(job), picking.manual_job.as_ptr()));
        let is_manual_waiting = picking.manual > 0 && !is_manual_running;
        let is_regular_turn = !is_manual_waiting || self.pressure().0 > 0;

        if let (Some(manual), false) = (manual, is_manual_running) {
            let mut range_locks = self.compactions.range_locks();
            let next = pick_manual(version, manual, &self.options, &range_locks);
            if let Some(task) = range_locks.admit(&version.shape(), next) {
                picking.manual_job = self.start(picking, version, task)?;
                picking.manual_cancel = Some(manual.cancel.clone());
                return Ok(Worked::Done);
            }
        }

        if !is_regular_turn || !has_room || picking.idle_at == now {
            return Ok(Worked::Idle);
        }
        let corrupt = picking.corrupt.keys().copied().collect();
        let range_locks = self.compactions.range_locks().avoiding(corrupt);
        match picking.scheduler.pick(version, load, &self.options, range_locks) {
            Some(task) if is_manual_waiting && task.merges_lower_levels() => Ok(Worked::Idle),
            Some(task) => self.start(picking, version, task).map(|_| Worked::Done),
            None => {
                // With nothing else to do, look for tables that overwrite large values. A running
                // rewrite of value files does not prevent this. It takes long, and the garbage that
                // arises meanwhile would go unnoticed.
                let are_tables_idle = running.iter().all(|job| job.range_lock.is_of_values());
                if are_tables_idle && picking.scheduler.dead_bytes.estimate_next(version) {
                    return Ok(Worked::Done);
                }
                picking.idle_at = now;
                Ok(Worked::Idle)
            }
        }
    }

    /// Under a limit on the rate, estimates the dead bytes of one more table, and publishes the sum.
    fn estimate_for_pacing(&self, picking: &mut Picking, version: &Version) -> Worked {
        if self.options.compaction_rate.is_none() || picking.estimated == Some(version.number) {
            return Worked::Idle;
        }

        // Writers that are being slowed down must not wait for the samples.
        let dead_bytes = &mut picking.scheduler.dead_bytes;
        let may_sample = !version.values.all().is_empty() && self.pressure().0 == 0;
        let has_sampled = may_sample && dead_bytes.estimate_next(version);
        self.gauges.dead_bytes.store(dead_bytes.total(version), Ordering::Relaxed);
        if has_sampled {
            return Worked::Done;
        }
        picking.estimated = Some(version.number);
        Worked::Idle
    }

    /// Starts `task`, and returns its compaction unless it is complete already.
    fn start(
        &self,
        picking: &mut Picking,
        version: &Version,
        task: Task,
    ) -> Result<Weak<Compaction>> {
        self.manifest().check()?;
        let range_lock = RangeLock::of(&task, &version.shape());
        if !canary!("engine/compactions-overlap") {
            let range_locks = self.compactions.range_locks();
            let is_shared = range_lock.inputs().iter().any(|id| range_locks.is_input(*id));
            assert!(!is_shared, "no table is an input of two tasks");
        }

        let mut started = Weak::new();
        let edited = match task {
            Task::Remove(removed) => self.remove_unread(version, removed),
            Task::Move { tables, to } => self.move_down(tables, to),
            Task::Merge(inputs) => {
                let keys_max = self.table_keys_max();
                let job = Compaction::new(
                    version,
                    &inputs,
                    range_lock,
                    &self.options,
                    self.workers,
                    keys_max,
                );
                let job = Arc::new(job);
                started = Arc::downgrade(&job);
                self.compactions.running.lock().expect(LIST_LOCK).push(job);
                Ok(())
            }
        };
        edited.inspect_err(|error| picking.scheduler.is_disk_full |= error.is_full())?;

        // Dropping 0 cells only caps the estimate of obsolete cells, as tables may have moved or
        // gone.
        self.gauges.note_dropped(0, &self.state().version);
        self.offer_work();
        Ok(started)
    }

    /// Removes tables and value files that hold no visible data.
    fn remove_unread(&self, version: &Version, removed: Vec<(u8, TableId)>) -> Result<()> {
        // A live value may go only together with its pointer (invariant E15).
        let ids: BTreeSet<TableId> = removed.iter().map(|(_, id)| *id).collect();
        let tables = version.shape().into_iter().flatten().filter(|table| ids.contains(&table.id));
        let pointed: u64 = tables.map(|table| table.pointed).sum();
        let live = version.values.usage_of(&removed).live();
        assert_eq!(pointed, live, "no remaining table points into a removed value file");

        self.install(Edit { removed, ..Edit::default() }, &[], |_| ())
    }

    fn move_down(&self, removed: Vec<(u8, TableId)>, to: u8) -> Result<()> {
        assert!(usize::from(to) < LEVELS, "tables move between levels");
        assert!(removed.iter().all(|(from, _)| *from < to), "older data never rises above newer");
        let manifest = self.manifest();
        let levels = &manifest.contents().levels;
        let moved = |(from, id): &(u8, TableId)| (to, levels[usize::from(*from)][id].clone());
        let added = removed.iter().map(moved).collect();
        drop(manifest);

        let count = removed.len() as u64;
        self.install(Edit { removed, added, ..Edit::default() }, &[], |_| ())?;
        self.counters().moves += count;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use strandline_disk::SimulatedDisk;

    use super::*;
    use crate::testing::{KEYSPACE, batch, key};
    use crate::{Options, Range};

    /// Regression: the removal of a dead value file was picked first and then refused, so level 0
    /// filled up. Value files were not rewritten either.
    #[test]
    fn writers_go_on_while_a_manual_compaction_waits_for_its_turn() {
        for keeps_a_value in [false, true] {
            let options = Options { memtable_size: 64 << 10, ..Options::default() };
            let tree = Tree::open(SimulatedDisk::new(1), Path::new("/db"), options).unwrap();
            // Pretend that a manual compaction is waiting and never starts.
            tree.compactions.picking().manual = 1;

            for round in 1..=60 {
                let mut writes = batch(&key(0), &[7; 8000]);
                if keeps_a_value {
                    writes.put(KEYSPACE, &key(round), &[7; 1100]).unwrap();
                }
                tree.apply(Index(round), &writes);
                tree.seal(Vec::new());
                while tree.work(Index(round)).unwrap() == Worked::Done {}
            }
            // The regular tasks must have kept up, so that writers are not even slowed down.
            assert_eq!(tree.write_limit(), None, "{:?}", tree.stats());
        }
    }

    #[test]
    fn a_cancelled_call_does_not_end_the_merge_of_a_later_one() {
        let tree = Tree::open(SimulatedDisk::new(1), Path::new("/db"), Options::default()).unwrap();
        tree.apply(Index(1), &batch(&key(0), b"value"));
        tree.seal(Vec::new());
        while tree.work(Index(1)).unwrap() == Worked::Done {}

        let request = || ManualCompaction {
            range: FullRange::new(KEYSPACE, &Range::all()),
            flushed: Index(1),
            first_new_table: TableId(u64::MAX),
            garbage_percent_max: 40,
            value_files: BTreeSet::new(),
            cancel: tree.compactions.cancellations.token(),
        };
        let earlier = request();
        tree.compactions.cancellations.cancel();
        tree.start_next(&mut tree.compactions.picking(), Some(&request())).unwrap();

        assert!(matches!(tree.compact_manually(&earlier, || ()), Err(Error::Cancelled)));
        assert_eq!(tree.compactions.running().len(), 1);
    }
}
