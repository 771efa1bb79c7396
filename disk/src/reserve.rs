//! Keeps enough disk space free that the stores in one directory can recover from a full disk.
//!
//! In an LSM tree, deleting data needs space before it frees any: for the log entry, for the flush
//! and for the output of compaction. The stores therefore refuse writes that add data while that
//! space is still there. The disk then counts as *full*, although deletions still work.
//!
//! ```text
//! |<-------------------------------- volume -------------------------------->|
//! | data, logs and other programs |<--------------- spare ------------------>|
//!                                 |  surplus  |<--------- required --------->|
//!                                 |<----------- free ---------->|  ballast   |
//! ```
//!
//! A store calls `Reserve::register` when it opens, and asks `Reserve::admit` before a write that
//! may add data.
//!
//! # The ballast file
//!
//! Another program can take free space, so a part of the required space is held in a preallocated
//! *ballast* file. When a write through a [`ReservedDisk`] fails for lack of space, the ballast
//! shrinks a little and the write is retried. Releasing all of it at once would hand it to a
//! program that is still writing. The ballast grows back as soon as there is room. Its content is
//! never read, so it needs no protection against crashes.
//!
//! # Sizes
//!
//! `Reserve::measure` computes these amounts from the size of the volume and the stores' `Usage`:
//!
//! ```text
//! working space  = min(volume / 8, 1 GiB)
//! required       = min(working space, 1 MiB + stored + unflushed) + unflushed
//! ballast target = min(working space, 1 MiB + max(largest flush, min(largest part, stored / 4)))
//! spare          = free space + length of the ballast
//! surplus        = spare - required
//! ```
//!
//! The *working space* is the most that is kept for flushes and compactions. For example, with 10
//! GiB of tables and 64 MiB of memtables on a volume of 100 GiB, it is 1 GiB. The disk counts as
//! full once less than 1 GiB + 64 MiB is spare.
//!
//! # Moves
//!
//! A *move* copies data before it deletes the original, as the server does when it moves hash slots
//! between groups. A move may use only the surplus. While it runs, a part of the required space is
//! *lent* to other writes, as `Reserve::admit_move` explains.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use super::{Disk, File, IoBudget, Lock, Mount, OpenMode, Profile, Volume, WriteQueue};
use crate::{Result, blocking, canary};

/// The spare space while it is not measured. It admits every write.
const UNLIMITED: u64 = u64::MAX;

/// The name of the ballast file.
const BALLAST_FILE: &str = "RESERVE";

/// The working space is `min(volume / VOLUME_DIVISOR, WORKING_SPACE_MAX)`.
const VOLUME_DIVISOR: u64 = 8;
/// With the engine's default sizes, this holds all that the running compactions write before they
/// free their inputs.
const WORKING_SPACE_MAX: u64 = 1 << 30;

/// The ballast of an empty store. It covers two small log segments, a manifest and a small table.
const BALLAST_MIN: u64 = 1 << 20;
/// The ballast holds at most `stored / STORED_DIVISOR` bytes for the output of a compaction.
const STORED_DIVISOR: u64 = 4;
/// A closed store with less data keeps no ballast, because deleting it would free next to nothing.
const TINY_STORE_LEN: u64 = 256 << 10;
/// A release frees at least `ballast / RELEASE_DIVISOR` bytes, because each one costs an fsync.
const RELEASE_DIVISOR: u64 = 16;
const RELEASE_MIN: u64 = 64 << 10;

/// Moves leave `required / MOVE_MARGIN_DIVISOR` bytes of the surplus unused.
const MOVE_MARGIN_DIVISOR: u64 = 16;
/// The [loan](Reserve::admit_move) ends this long after a move has last asked for room.
const LOAN_TIME: Duration = Duration::from_secs(10);
/// The loan also ends once writes have borrowed more than `required / BORROWED_DIVISOR` bytes.
const BORROWED_DIVISOR: u64 = 8;

/// A ballast that is too large shrinks only after this time, because memtables soon fill again.
const SHRINK_AFTER: Duration = Duration::from_secs(5);
/// The age at which a measurement is repeated.
pub(crate) const MEASURE_INTERVAL: Duration = Duration::from_millis(100);

/// The disk space that one store uses, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// The size of its tables and value files.
    pub stored: u64,
    /// The size of its memtables, which flushes will add to that.
    pub unflushed: u64,
    /// The size of its largest memtable.
    pub largest_flush: u64,
    /// The most that a compaction writes before it frees any of its inputs.
    pub largest_part: u64,
}

/// Reports the usage of one store. It must not write to the disk.
pub type UsageSource = dyn Fn() -> Usage + Send + Sync;

/// The space that is kept for deleting and reclaiming data. See the [module](self).
#[derive(Debug)]
pub struct Reserve {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The lock also guards the length of the ballast.
    state: Mutex<ReserveState>,
    /// The free space plus the ballast, in bytes, or `UNLIMITED` if the size of the volume is
    /// unknown or no store is open. This and the following fields hold the results of the last
    /// measurement, so that writers can read them without the lock.
    spare: AtomicU64,
    required: AtomicU64,
    /// The part of `required` that writes may use while data moves.
    lent: AtomicU64,
    /// The bytes that writes have taken from `lent` since a move last found enough room.
    borrowed: AtomicU64,
    /// The spare bytes that `room` holds back: half of the ballast's target size.
    floor: AtomicU64,
    log_share: AtomicU64,
    is_full: AtomicBool,
    /// When the last measurement expires, in microseconds on the disk's clock.
    expires_us: AtomicU64,
    /// The same for the last measurement that could look at the ballast.
    ballast_expires_us: AtomicU64,
    /// Whether a thread that must not wait for the disk has found that the ballast needs resizing.
    is_resize_due: AtomicBool,
    /// The end of the [loan](Reserve::admit_move), on the same clock.
    lent_until_us: AtomicU64,
    /// The bytes that may still be admitted without measuring again.
    allowance: AtomicI64,
}

#[derive(Debug, Default)]
struct ReserveState {
    /// The stores that rely on the reserve.
    stores: Vec<Weak<UsageSource>>,
    /// The last time at which the ballast was not too large.
    needed_at: Duration,
    /// The length of the ballast, and whether it could not grow, as last seen.
    held: u64,
    is_refused: bool,
}

impl Usage {
    /// The size that the ballast should have, within the `working` space.
    fn ballast_target(self, working: u64) -> u64 {
        let compaction = self.largest_part.min(self.stored / STORED_DIVISOR);
        working.min(BALLAST_MIN + self.largest_flush.max(compaction))
    }
}

impl ReserveState {
    fn usage(&self) -> Usage {
        let usages = self.stores.iter().filter_map(Weak::upgrade).map(|source| source());
        usages.fold(Usage::default(), |all, one| Usage {
            stored: all.stored + one.stored,
            unflushed: all.unflushed + one.unflushed,
            // Space for one flush is enough, and not for the sum of all. Each flush lets its store
            // trim the log, which makes room for the next flush.
            largest_flush: all.largest_flush.max(one.largest_flush),
            largest_part: all.largest_part.max(one.largest_part),
        })
    }

    /// Returns the new length for a ballast of `held` bytes, or `None` to leave the file as it is.
    ///
    /// The `target` changes with every write and flush, so the file is resized with hysteresis. It
    /// grows when `held < target`, and shrinks when `held > 2 * target` has been true for
    /// `SHRINK_AFTER`. In both cases the new length is `1.25 * target`, as far as `spare` allows.
    fn new_len(&mut self, now: Duration, held: u64, target: u64, spare: u64) -> Option<u64> {
        // Leave a little space free. On a volume without any free block, the file system could not
        // even extend a directory.
        let len = (target + target / 4).min(spare.saturating_sub(RELEASE_MIN));
        if held > 2 * target {
            return (now.saturating_sub(self.needed_at) > SHRINK_AFTER).then_some(len);
        }
        self.needed_at = now;
        (held < target && held < len && !canary!("disk/reserve-not-held")).then_some(len)
    }
}

impl Reserve {
    /// The directory of the ballast file.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Counts a store's usage until the last reference to `source` is dropped.
    pub fn register(&self, source: &Arc<UsageSource>) {
        let mut state = self.lock();
        // The ballast of a copied store has a length, but no blocks. If it cannot get them, it is
        // emptied, and grows again as far as there is room.
        if state.stores.is_empty()
            && let Ok(ballast) = self.disk.open(&self.dir.join(BALLAST_FILE), OpenMode::Write)
            && ballast.own_blocks().is_err()
        {
            let _ = ballast.allocate(0);
        }
        state.stores.push(Arc::downgrade(source));
        drop(state);
        self.measure();
    }

    /// The most space that is kept for one flush or compaction, in bytes. It depends only on the
    /// size of the volume. Stores choose the size of their files so that this is enough.
    pub fn working_space(&self) -> u64 {
        self.disk.volume(&self.dir).map_or(WORKING_SPACE_MAX, working_space)
    }

    /// Returns whether the stores may grow by `len` bytes.
    pub fn admit(&self, len: u64) -> bool {
        // The bytes are written to the log first and then to a table.
        let len = len.saturating_mul(2);
        if !self.is_full() {
            self.expect_growth(len);
        }
        let is_full = self.is_full.load(Ordering::Relaxed);

        // The write that fills the disk may be larger than the surplus, but it must leave half of
        // the required space that is not lent.
        let kept = || self.required().saturating_sub(self.lent.load(Ordering::Relaxed)) / 2;
        let is_admitted = !is_full && len <= self.spare().saturating_sub(kept());
        if is_admitted && self.is_lending() && self.surplus() == 0 {
            self.borrowed.fetch_add(len, Ordering::Relaxed);
        }
        is_admitted || canary!("disk/reserve-spent-on-growth")
    }

    /// Deducts `len` bytes that are about to be written from the allowance, and measures again if
    /// that is used up. Another program can have filled the volume since the last measurement.
    pub fn expect_growth(&self, len: u64) {
        let charge = i64::try_from(len).unwrap_or(i64::MAX);
        if self.allowance.fetch_sub(charge, Ordering::Relaxed) < charge {
            self.measure();
        }
    }

    /// Asks whether a move may write `need` bytes. Returns how many more bytes it could write, or
    /// `None` if there is not enough room and the move must wait.
    ///
    /// A move can use up nearly all the surplus, because its originals take space until compaction
    /// removes them. The output of that compaction then goes into the required space, so the disk
    /// would count as full and clients' writes would fail. To prevent that, a successful call
    /// starts a *loan*, which lowers the limit at which the disk counts as full by:
    ///
    /// ```text
    /// lent = 3/4 * (required - unflushed - ballast target)
    /// ```
    ///
    /// Compaction frees the space of the move, but not that of new data from other writes, and
    /// deleting such data needs the required space. The loan therefore ends when other writes have
    /// borrowed more than `required / 8` bytes, and resumes when a move finds room again. It also
    /// ends `LOAN_TIME` after the last call.
    pub fn admit_move(&self, need: u64) -> Option<u64> {
        // Always measure. Between two periodic measurements, a move can write more than a small
        // disk has left.
        self.measure();
        let left = self.room_to_move().unwrap_or(UNLIMITED).checked_sub(need);

        let now = self.disk.now();
        if left.is_some() {
            self.borrowed.store(0, Ordering::Relaxed);
        }
        // A move that waits for room extends a running loan, but does not start one.
        if left.is_some() || self.is_loan_running(now) {
            self.lent_until_us.store(micros(now + LOAN_TIME), Ordering::Relaxed);
        }
        left
    }

    fn is_loan_running(&self, now: Duration) -> bool {
        micros(now) < self.lent_until_us.load(Ordering::Relaxed)
    }

    /// Returns whether other writes may use part of the required space because of a
    /// [move](Self::admit_move), as of the last measurement.
    pub fn is_lending(&self) -> bool {
        self.lent.load(Ordering::Relaxed) > 0
    }

    /// Returns the bytes that [moves](Self::admit_move) may write, or `None` if no limit is known.
    pub fn room_to_move(&self) -> Option<u64> {
        if self.is_full_without_waiting() {
            return Some(0);
        }
        let margin = self.required() / MOVE_MARGIN_DIVISOR;
        (self.spare() != UNLIMITED).then(|| self.surplus().saturating_sub(margin))
    }

    /// Returns whether the stores must not grow.
    pub fn is_full(&self) -> bool {
        let expires_us =
            if blocking::is_allowed() { &self.ballast_expires_us } else { &self.expires_us };
        if self.now_us() >= expires_us.load(Ordering::Relaxed) {
            self.measure();
        }
        self.is_full.load(Ordering::Relaxed)
    }

    /// Like [`is_full`](Self::is_full), but never waits for the ballast. It is for reports and errors,
    /// which must still come while the disk hangs.
    pub fn is_full_without_waiting(&self) -> bool {
        let _keeps_time = blocking::forbid();
        self.is_full()
    }

    /// Returns whether the disk is full, or the surplus is smaller than the required space. Callers
    /// then prefer freeing space to saving I/O.
    pub fn is_low(&self) -> bool {
        self.is_full() || self.surplus() < self.required()
    }

    /// The free bytes of the volume and those of the ballast, as of the last measurement.
    pub fn spare(&self) -> u64 {
        self.spare.load(Ordering::Relaxed)
    }

    /// Like [`spare`](Self::spare), for a log that decides how much to preallocate. A log opens before
    /// its store is registered, and until then this is the free space of the volume.
    pub fn spare_for_log(&self) -> u64 {
        match self.spare() {
            UNLIMITED => self.disk.volume(&self.dir).map_or(UNLIMITED, |volume| volume.available),
            spare => spare,
        }
    }

    /// The bytes that a follower may use for entries that its leader has already accepted:
    /// `spare - ballast target / 2`. The rest is kept for receiving a snapshot.
    pub fn room(&self) -> u64 {
        self.spare().saturating_sub(self.floor.load(Ordering::Relaxed))
    }

    /// The bytes of already flushed log that one store may retain for replicas that lag:
    /// `max(surplus, working space / 2) / number of stores`.
    pub fn log_share(&self) -> u64 {
        self.log_share.load(Ordering::Relaxed)
    }

    /// The spare bytes by which the stores may still grow.
    pub fn surplus(&self) -> u64 {
        self.spare().saturating_sub(self.required())
    }

    fn required(&self) -> u64 {
        self.required.load(Ordering::Relaxed)
    }

    /// Measures the free space and the stores, and brings the ballast to the size that they need.
    ///
    /// A thread that [keeps time](blocking) only measures, and does not wait for another thread that
    /// is resizing the ballast. It must call [`take_resize_due`](Self::take_resize_due) regularly.
    pub fn measure(&self) {
        let may_wait = blocking::is_allowed();
        let state = if may_wait { Some(self.lock()) } else { self.state.try_lock().ok() };
        let Some(mut state) = state else { return };
        let now = self.disk.now();
        self.postpone_measuring(now);

        // Without an open store, the directory may belong to another process, so the ballast must
        // not be touched.
        state.stores.retain(|store| store.strong_count() > 0);
        let Some(volume) = self.disk.volume(&self.dir).filter(|_| !state.stores.is_empty()) else {
            self.spare.store(UNLIMITED, Ordering::Relaxed);
            self.allowance.store(i64::MAX, Ordering::Relaxed);
            return self.is_full.store(false, Ordering::Relaxed);
        };

        // No compaction writes more than is stored, so a small store needs only a small reserve.
        let usage @ Usage { stored, unflushed, .. } = state.usage();
        let working = working_space(volume);
        let required = working.min(BALLAST_MIN + stored + unflushed) + unflushed;
        let target = usage.ballast_target(working);
        let loan = (required - unflushed).saturating_sub(target) / 4 * 3;
        let is_used_up = self.borrowed.load(Ordering::Relaxed) > required / BORROWED_DIVISOR;
        let lent = if self.is_loan_running(now) && !is_used_up { loan } else { 0 };

        assert!(lent + unflushed <= required, "the space for flushes is never lent");

        let ballast = may_wait.then(|| self.open_ballast());
        if let Some(ballast) = &ballast {
            state.held = ballast.as_ref().ok().and_then(|file| file.len().ok()).unwrap_or(0);
        }
        let held = state.held;
        let spare = volume.available.saturating_add(held);
        let new_len = state.new_len(now, held, target, spare);

        let is_resize_due = !may_wait && (new_len.is_some() || state.is_refused);
        self.is_resize_due.store(is_resize_due, Ordering::Relaxed);
        if let Some(ballast) = ballast {
            let resized = ballast.and_then(|file| {
                let Some(len) = new_len else { return Ok(()) };
                let resized = self.resize_ballast(&*file, held, len, volume);
                state.held = file.len().unwrap_or(held);
                resized
            });
            // A disk quota may not show in the free space of the volume, but it does make the
            // ballast fail to grow. Other errors also reach the stores, which report them better.
            state.is_refused = resized.is_err_and(|error| error.is_full());
        }
        let is_refused = state.is_refused;

        // Hysteresis: a full disk needs an extra `required / 8` bytes to stop being full. Otherwise
        // the stores would refuse and admit writes in quick succession.
        let margin = if self.is_full.load(Ordering::Relaxed) { required / 8 } else { 0 };
        let surplus = spare.saturating_sub(required);
        // Writers measure again before they can have used up the surplus. The second limit bounds
        // what they admit while another program fills the volume, so that the ballast covers it.
        let allowance = (surplus / 2).min(target / 4);
        let log_share = surplus.max(working / 2) / state.stores.len() as u64;
        self.spare.store(spare, Ordering::Relaxed);
        self.required.store(required, Ordering::Relaxed);
        self.lent.store(lent, Ordering::Relaxed);
        self.floor.store(target / 2, Ordering::Relaxed);
        self.log_share.store(log_share, Ordering::Relaxed);
        self.allowance.store(i64::try_from(allowance).unwrap_or(i64::MAX), Ordering::Relaxed);
        self.is_full.store(is_refused || spare < required - lent + margin, Ordering::Relaxed);
    }

    /// Returns true once if another thread must call [`measure`](Self::measure), because a thread
    /// that keeps time could not resize the ballast.
    pub fn take_resize_due(&self) -> bool {
        self.is_resize_due.load(Ordering::Relaxed)
            && self.is_resize_due.swap(false, Ordering::Relaxed)
    }

    fn postpone_measuring(&self, now: Duration) {
        let expires_us = micros(now + MEASURE_INTERVAL);
        self.expires_us.store(expires_us, Ordering::Relaxed);
        if blocking::is_allowed() {
            self.ballast_expires_us.store(expires_us, Ordering::Relaxed);
        }
    }

    /// Stops counting the store with this `source`. If it is the last one, the ballast shrinks at
    /// once to what that store needs. The store must still hold its lock on the directory.
    pub fn shrink_for_close(&self, source: Arc<UsageSource>) {
        let mut state = self.lock();
        let usage = source();
        let own = Arc::downgrade(&source);
        state.stores.retain(|store| store.strong_count() > 0 && !store.ptr_eq(&own));
        if !state.stores.is_empty() {
            return;
        }

        let is_tiny = usage.stored + usage.unflushed < TINY_STORE_LEN;
        let len = if is_tiny { 0 } else { usage.ballast_target(WORKING_SPACE_MAX) };
        if let Ok(file) = self.open_ballast()
            && file.len().is_ok_and(|held| held > len)
        {
            // A ballast that stays too large only takes space.
            let _ = file.allocate(len);
        }
    }

    /// Runs `write`, which needs about `len` bytes of space, and releases ballast until it fits.
    /// `write` must be safe to repeat after a failure, so it must not be a sync.
    pub fn retry<T>(&self, len: u64, mut write: impl FnMut() -> Result<T>) -> Result<T> {
        loop {
            match write() {
                Err(error) if error.is_full() && matches!(self.release(len), Ok(true)) => {}
                result => return result,
            }
        }
    }

    /// Shrinks the ballast by at least `len` bytes, or empties it. Returns whether it shrank.
    fn release(&self, len: u64) -> Result<bool> {
        let mut state = self.lock();
        let file = self.disk.open(&self.dir.join(BALLAST_FILE), OpenMode::Write)?;
        let held = file.len()?;
        let available = self.disk.volume(&self.dir).map_or(0, |volume| volume.available);
        // Keep the ballast if the write would not fit even without it.
        if held == 0 || len > held.saturating_add(available) {
            return Ok(false);
        }

        let step = len.max(held / RELEASE_DIVISOR).max(RELEASE_MIN);
        file.allocate(held.saturating_sub(step))?;
        state.held = held.saturating_sub(step);
        // A journaling file system reuses freed blocks only after it has committed its journal.
        file.sync()?;

        // Postpone the next measurement, which could grow the ballast again before the write has
        // been retried.
        self.postpone_measuring(self.disk.now());
        self.is_full.store(true, Ordering::Relaxed);
        Ok(true)
    }

    /// Changes the ballast from `held` to `len` bytes. `before` is the volume before that change.
    fn resize_ballast(&self, file: &dyn File, held: u64, len: u64, before: Volume) -> Result<()> {
        static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

        file.allocate(len)?;
        let available = self.disk.volume(&self.dir).map_or(0, |volume| volume.available);
        // The blocks are really reserved if the free space has fallen by at least half of the
        // growth. This is always true if the ballast shrinks.
        if before.available.saturating_sub(available) >= len.saturating_sub(held) / 2 {
            return Ok(());
        }

        // Without `fallocate` the new part is a hole, which reserves nothing until it is written.
        // Remove the hole and append zeros instead. If the disk fills up meanwhile, the file's
        // length then still equals the space that it holds.
        file.allocate(held)?;
        for offset in (held..len).step_by(ZEROS.len()) {
            let rest = usize::try_from(len - offset).unwrap_or(usize::MAX);
            file.write_at(&ZEROS[..rest.min(ZEROS.len())], offset)?;
        }
        Ok(())
    }

    fn open_ballast(&self) -> Result<Arc<dyn File>> {
        let path = self.dir.join(BALLAST_FILE);
        match self.disk.open(&path, OpenMode::Write) {
            Err(error) if error.is_not_found() => self.disk.open(&path, OpenMode::Create),
            opened => opened,
        }
    }

    fn now_us(&self) -> u64 {
        micros(self.disk.now())
    }

    fn lock(&self) -> MutexGuard<'_, ReserveState> {
        blocking::assert_allowed("lock the disk reserve");
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn working_space(volume: Volume) -> u64 {
    (volume.total / VOLUME_DIVISOR).min(WORKING_SPACE_MAX)
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// A disk with a [`Reserve`]. An operation that fails for lack of space releases a part of the
/// ballast and is retried. Syncs and the writes to log files are not retried.
#[derive(Debug)]
pub struct ReservedDisk {
    inner: Arc<dyn Disk>,
    reserve: Arc<Reserve>,
}

impl ReservedDisk {
    /// Wraps `inner`. The ballast file is created in `dir` when a store is
    /// [registered](Reserve::register).
    pub fn new(inner: Arc<dyn Disk>, dir: &Path) -> ReservedDisk {
        let reserve = Reserve {
            disk: Arc::clone(&inner),
            dir: dir.to_path_buf(),
            state: Mutex::default(),
            spare: AtomicU64::new(UNLIMITED),
            required: AtomicU64::new(0),
            lent: AtomicU64::new(0),
            borrowed: AtomicU64::new(0),
            floor: AtomicU64::new(0),
            log_share: AtomicU64::new(UNLIMITED),
            is_full: AtomicBool::new(false),
            expires_us: AtomicU64::new(0),
            ballast_expires_us: AtomicU64::new(0),
            is_resize_due: AtomicBool::new(false),
            lent_until_us: AtomicU64::new(0),
            allowance: AtomicI64::new(0),
        };
        ReservedDisk { inner, reserve: Arc::new(reserve) }
    }
}

#[warn(clippy::missing_trait_methods)]
impl Disk for ReservedDisk {
    fn create_dir_all(&self, dir: &Path) -> Result<()> {
        self.reserve.retry(0, || self.inner.create_dir_all(dir))
    }

    fn create_dir(&self, dir: &Path) -> Result<()> {
        self.reserve.retry(0, || self.inner.create_dir(dir))
    }

    fn list(&self, dir: &Path) -> Result<Vec<String>> {
        self.inner.list(dir)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>> {
        let inner = self.reserve.retry(0, || self.inner.open(path, mode))?;
        // Writes to a log are not retried, so they must need no new space. Without that space, the
        // file can still be read.
        if mode == OpenMode::Log && inner.own_blocks().is_err_and(|error| error.is_full()) {
            let _ = self.reserve.retry(inner.len()?, || inner.own_blocks());
        }
        Ok(match mode {
            OpenMode::Write | OpenMode::Create => {
                Arc::new(ReservedFile { inner, reserve: Arc::clone(&self.reserve) })
            }
            // Log files are not wrapped, because a write queue downcasts them to the inner disk's
            // file type. The WAL calls `Reserve::retry` itself.
            OpenMode::Read | OpenMode::Immutable | OpenMode::Log | OpenMode::CreateLog => inner,
        })
    }

    fn exists(&self, path: &Path) -> Result<bool> {
        self.inner.exists(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.reserve.retry(0, || self.inner.rename(from, to))
    }

    fn remove(&self, path: &Path) -> Result<()> {
        self.reserve.retry(0, || self.inner.remove(path))
    }

    fn link(&self, from: &Path, to: &Path) -> Result<()> {
        self.reserve.retry(0, || self.inner.link(from, to))
    }

    fn sync_dir(&self, dir: &Path) -> Result<()> {
        self.inner.sync_dir(dir)
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn Lock>> {
        self.reserve.retry(0, || self.inner.lock(path))
    }

    fn write_queue(&self) -> Result<Box<dyn WriteQueue>> {
        self.inner.write_queue()
    }

    fn event_queue(&self) -> Result<Box<dyn WriteQueue>> {
        self.inner.event_queue()
    }

    fn io_budget(&self) -> Option<&Arc<IoBudget>> {
        self.inner.io_budget()
    }

    fn slow_operations(&self) -> u64 {
        self.inner.slow_operations()
    }

    fn volume(&self, dir: &Path) -> Option<Volume> {
        self.inner.volume(dir)
    }

    fn mount_of(&self, dir: &Path) -> Option<Mount> {
        self.inner.mount_of(dir)
    }

    fn reserve(&self) -> Option<&Reserve> {
        Some(&self.reserve)
    }

    fn profile(&self) -> Profile {
        self.inner.profile()
    }

    fn has_windows_rules(&self) -> bool {
        self.inner.has_windows_rules()
    }

    fn readers_max(&self) -> usize {
        self.inner.readers_max()
    }

    fn is_short_of_descriptors(&self) -> bool {
        self.inner.is_short_of_descriptors()
    }

    fn reopenings(&self) -> u64 {
        self.inner.reopenings()
    }

    fn now(&self) -> Duration {
        self.inner.now()
    }

    fn sleep(&self, time: Duration) {
        self.inner.sleep(time);
    }
}

#[derive(Debug)]
struct ReservedFile {
    inner: Arc<dyn File>,
    reserve: Arc<Reserve>,
}

#[warn(clippy::missing_trait_methods)]
impl File for ReservedFile {
    fn read_at(&self, into: &mut [u8], offset: u64) -> Result<usize> {
        self.inner.read_at(into, offset)
    }

    fn read_cached(&self, into: &mut [u8], offset: u64) -> bool {
        self.inner.read_cached(into, offset)
    }

    fn prefetch(&self, offset: u64, len: u64) {
        self.inner.prefetch(offset, len);
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<()> {
        self.reserve.retry(bytes.len() as u64, || self.inner.write_at(bytes, offset))
    }

    fn write_back(&self, range: std::ops::Range<u64>) -> Result<()> {
        self.inner.write_back(range)
    }

    fn sync(&self) -> Result<()> {
        self.inner.sync()
    }

    fn len(&self) -> Result<u64> {
        self.inner.len()
    }

    fn allocate(&self, len: u64) -> Result<()> {
        self.reserve.retry(len, || self.inner.allocate(len))
    }

    fn reserve_zeros(&self, len: u64) -> Result<bool> {
        self.reserve.retry(len, || self.inner.reserve_zeros(len))
    }

    fn own_blocks(&self) -> Result<()> {
        self.reserve.retry(0, || self.inner.own_blocks())
    }

    fn has_reserved_blocks(&self) -> bool {
        self.inner.has_reserved_blocks()
    }

    fn check_path(&self) -> Result<()> {
        self.inner.check_path()
    }

    fn is_empty(&self) -> Result<bool> {
        self.inner.is_empty()
    }
}
