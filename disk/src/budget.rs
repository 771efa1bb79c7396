//! Rate-limits background I/O, so that it delays the commits of the WALs on the same device as
//! little as possible.
//!
//! A durable write queues behind whatever the device is doing. Flushes, compactions, scrubbing,
//! snapshot transfers and backups therefore work in small slices. While a log on the device is
//! committing, each slice is followed by a pause, so that most commits find the device idle. The
//! pause is the shortest of:
//!
//! | limit | purpose |
//! |---|---|
//! | `bytes of the slice / bytes per second that the logs commit` | background work keeps up with the logs |
//! | [`PAUSE_FACTOR`] times the duration of the slice | background work always gets a share of the device |
//! | [`PAUSE_MAX`] | one slow slice does not cause a long pause |
//!
//! For example, a slice of 1 MiB takes 2 ms while the logs commit 50 MiB/s. The three limits are 20
//! ms, 32 ms and 100 ms, so the pause is 20 ms.
//!
//! Each background task has a `Pacer`, and all pacers of a device share one `IoBudget`. A pause
//! starts only when the previous pause of any pacer has ended. More tasks therefore do not cause
//! more I/O, and each of them gets its turn. While the logs are idle there are no pauses.
//!
//! Snapshot transfers are [urgent](Pacer::urgent), because a Raft group is one replica short until
//! the transfer ends. Their pauses are shorter, and queue only behind those of other urgent pacers.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use super::{Disk, blocking};

const PAUSE_FACTOR: u32 = 16;
/// Replaces `PAUSE_FACTOR` for urgent pacers. A pause of three times the slice gives them a quarter
/// of the device's time.
const URGENT_PAUSE_FACTOR: u32 = 3;
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// A shorter pause is not taken at once, but adds to the next one. The reason is that a Raft
/// replica cannot wait for less than one tick.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// The write rate of the logs is measured over at least this time.
const WINDOW: Duration = Duration::from_millis(50);
/// An operation that takes this long has waited for the device. A faster one proves nothing, because
/// the page cache serves it even while the device hangs.
pub(super) const SLOW_OPERATION: Duration = Duration::from_millis(100);

/// The budget for background I/O on one device. A [`Pacer`] draws on it.
#[derive(Debug)]
pub struct IoBudget {
    /// The bytes of records that the logs have committed.
    committed: AtomicU64,
    /// See [`Disk::slow_operations`].
    slow_operations: AtomicU64,
    schedule: Mutex<Schedule>,
}

#[derive(Debug)]
struct Schedule {
    /// Two readings of the committed bytes, at least one window apart. The older one is first.
    samples: [(Instant, u64); 2],
    /// The reading at the end of the last slice.
    latest: (Instant, u64),
    /// The end of the last pause.
    end: Instant,
    /// The end of the last pause of an urgent pacer.
    urgent_end: Instant,
}

impl Default for IoBudget {
    fn default() -> Self {
        let now = Instant::now();
        let latest = (now, 0);
        let schedule = Schedule { samples: [latest; 2], latest, end: now, urgent_end: now };
        Self {
            committed: AtomicU64::new(0),
            slow_operations: AtomicU64::new(0),
            schedule: Mutex::new(schedule),
        }
    }
}

impl IoBudget {
    /// Returns the budget of the device that holds `dir`, or that will hold it once it exists.
    pub(super) fn of_device(dir: &Path) -> Arc<IoBudget> {
        static DEVICES: Mutex<BTreeMap<u64, Weak<IoBudget>>> = Mutex::new(BTreeMap::new());

        let dir = std::path::absolute(dir).unwrap_or_default();
        let device = dir.ancestors().find_map(|dir| crate::platform::device_of(dir).ok());
        let device = device.unwrap_or(0);

        let mut devices = DEVICES.lock().unwrap_or_else(PoisonError::into_inner);
        devices.retain(|_, budget| budget.strong_count() > 0);
        let budget = devices.get(&device).and_then(Weak::upgrade).unwrap_or_default();
        devices.insert(device, Arc::downgrade(&budget));
        budget
    }

    /// Records that a log has committed `len` bytes of records.
    pub fn note_commit(&self, len: u64) {
        self.committed.fetch_add(len, Ordering::Relaxed);
    }

    /// Records that an operation on the device has ended after this time.
    pub fn note_operation(&self, took: Duration) {
        if took >= SLOW_OPERATION {
            self.slow_operations.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn slow_operations(&self) -> u64 {
        self.slow_operations.load(Ordering::Relaxed)
    }

    /// Begins an operation that may wait for the device. It ends when the result is dropped.
    #[track_caller]
    pub(super) fn begin(&self, operation: &str) -> Operation<'_> {
        blocking::assert_allowed(operation);
        Operation { budget: self, began: Instant::now() }
    }

    /// Accounts for a slice of `len` bytes that ended `now`. Returns when the next slice of the
    /// same pacer may start.
    fn charge(&self, len: u64, took: Duration, now: Instant, is_urgent: bool) -> Instant {
        let mut schedule = self.schedule.lock().unwrap_or_else(PoisonError::into_inner);
        let committed = self.committed.load(Ordering::Relaxed);
        if now >= schedule.samples[1].0 + WINDOW {
            schedule.samples = [schedule.samples[1], (now, committed)];
        }

        let oldest = schedule.samples[0];
        let latest = std::mem::replace(&mut schedule.latest, (now, committed));
        let (end, factor) = if is_urgent {
            (&mut schedule.urgent_end, URGENT_PAUSE_FACTOR)
        } else {
            (&mut schedule.end, PAUSE_FACTOR)
        };

        // Measure the rate of the logs twice, over the window and since the last slice, and use the
        // lower rate. The window alone would still include a bulk load that has just ended, and so
        // give too short a pause for the small commits that follow it.
        let earlier = [oldest, latest].into_iter().filter(|(_, before)| committed > *before);
        let pace = |(since, before): (Instant, u64)| {
            (now - since).as_secs_f64() / (committed - before) as f64
        };
        let Some(seconds_per_byte) = earlier.map(pace).reduce(f64::max) else {
            // No log has committed in either period, so there is no pause.
            *end = now;
            return now;
        };

        let catch_up = Duration::try_from_secs_f64(seconds_per_byte * len as f64);
        let pause = catch_up.unwrap_or(PAUSE_MAX).min(took * factor).min(PAUSE_MAX);
        *end = now.max(*end) + pause;
        *end
    }
}

/// Measures one operation on a device.
#[must_use]
pub(super) struct Operation<'a> {
    budget: &'a IoBudget,
    began: Instant,
}

impl Drop for Operation<'_> {
    fn drop(&mut self) {
        self.budget.note_operation(self.began.elapsed());
    }
}

/// Paces one sequence of background I/O by the [`IoBudget`] of its disk. On a disk without a
/// budget, such as the simulated one, it never pauses and reads no clock.
#[derive(Debug, Default)]
pub struct Pacer {
    budget: Option<Arc<IoBudget>>,
    resume_at: Option<Instant>,
    is_urgent: bool,
}

impl Pacer {
    /// The most bytes to read or write between two pauses. A writer also syncs after this many.
    pub const SLICE_LEN: usize = 1 << 20;

    /// Creates a pacer for I/O on `disk`.
    pub fn new(disk: &dyn Disk) -> Pacer {
        Pacer { budget: disk.io_budget().cloned(), resume_at: None, is_urgent: false }
    }

    /// Gives this pacer a larger share of the device, for work that restores a missing copy.
    #[must_use]
    pub fn urgent(self) -> Pacer {
        Pacer { is_urgent: true, ..self }
    }

    /// Returns how long the caller should wait before its next slice, if at all.
    pub fn pause(&self) -> Option<Duration> {
        let left = self.resume_at?.saturating_duration_since(Instant::now());
        (left >= PAUSE_MIN).then_some(left)
    }

    /// Runs a slice at once, and charges it as `len` bytes. This is for callers that must not
    /// block. They check for a [`pause`](Pacer::pause) first.
    pub fn run<T>(&mut self, len: usize, slice: impl FnOnce() -> T) -> T {
        let Some(budget) = &self.budget else { return slice() };

        let began = Instant::now();
        let result = slice();
        let now = Instant::now();
        self.resume_at = Some(budget.charge(len as u64, now - began, now, self.is_urgent));
        result
    }

    /// Sleeps until the pause is over, and then [runs](Pacer::run) a slice.
    pub fn wait_and_run<T>(&mut self, len: usize, slice: impl FnOnce() -> T) -> T {
        if let Some(pause) = self.pause() {
            std::thread::sleep(pause);
        }
        self.run(len, slice)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Returns the pauses, in milliseconds, after two simultaneous slices of 1 MiB each. The second
    /// pause includes the first, because pauses queue behind each other.
    fn pauses(committed_per_second: u64, took_ms: u64) -> [u128; 2] {
        let budget = IoBudget::default();
        let now = budget.schedule.lock().unwrap().end + Duration::from_secs(1);
        budget.note_commit(committed_per_second);

        let took = Duration::from_millis(took_ms);
        [(); 2].map(|()| (budget.charge(MIB, took, now, false) - now).as_millis())
    }

    #[test]
    fn only_an_operation_that_has_waited_shows_that_the_device_works() {
        let budget = IoBudget::default();
        for took in [SLOW_OPERATION / 2, SLOW_OPERATION] {
            budget.note_operation(took);
        }
        assert_eq!(budget.slow_operations(), 1);
    }

    #[test]
    fn background_io_takes_turns_and_yields_only_as_far_as_it_can_afford() {
        assert_eq!(pauses(0, 2), [0, 0], "the logs are idle");
        assert_eq!(pauses(1000, 2), [32, 64], "small commits get most of the device");
        assert_eq!(pauses(128 * MIB, 2), [7, 15], "a bulk load must not outrun it");
        assert_eq!(pauses(1000, 60_000), [100, 200], "a slice that hung");
    }

    #[test]
    fn small_commits_right_after_a_bulk_load_get_the_device() {
        let budget = IoBudget::default();
        let start = budget.schedule.lock().unwrap().end + Duration::from_secs(1);
        let took = Duration::from_millis(2);

        let pauses = [(1024 * MIB, start), (1000, start + took)].map(|(committed, now)| {
            budget.note_commit(committed);
            (budget.charge(MIB, took, now, false) - now).as_millis()
        });
        assert_eq!(pauses, [0, 32]);
    }

    #[test]
    fn urgent_io_pauses_less_and_does_not_wait_for_the_others() {
        let budget = IoBudget::default();
        let now = budget.schedule.lock().unwrap().end + Duration::from_secs(1);
        budget.note_commit(1000);
        let took = Duration::from_millis(2);

        let ends = [false, true, true, false].map(|urgent| budget.charge(MIB, took, now, urgent));
        assert_eq!(ends.map(|end| (end - now).as_millis()), [32, 6, 12, 64]);
    }

    #[test]
    fn pauses_end_when_the_logs_become_idle() {
        let budget = IoBudget::default();
        let start = Instant::now();
        budget.note_commit(100);

        let pauses = [1, 2, 3].map(|windows| {
            let now = start + windows * WINDOW;
            budget.charge(MIB, WINDOW, now, false) - now
        });
        assert_eq!(pauses, [PAUSE_MAX, Duration::ZERO, Duration::ZERO]);
    }

    #[test]
    fn directories_on_one_device_share_a_budget() {
        let dir = tempfile::tempdir().unwrap();
        let store = IoBudget::of_device(dir.path());
        let backups = IoBudget::of_device(&dir.path().join("not/created/yet"));
        assert!(Arc::ptr_eq(&store, &backups));
    }
}
