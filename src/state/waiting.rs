//! The periodic sync of the WAL, and the functions through which the write path waits, reads the
//! clock and draws random numbers.
//!
//! In a cluster test those functions use the simulation's scheduler, so that a run is repeatable.

use std::hash::{BuildHasher, RandomState};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::{Duration, Instant};

use event_listener::Event;
use strandline_disk::pool::{Job, JobClass, Next};
use strandline_disk::sync::lock;
#[cfg(feature = "simulation")]
use strandline_simulation::scheduler::Scheduler;
use strandline_wal::Wal;

use crate::Result;

/// A sync starts early once this many bytes wait for it. The WAL can then reuse its buffers and the
/// journal its pages, whereas new memory would make writes wait for page faults.
const UNSYNCED_LEN_MAX: usize = 2 << 20;

pub(crate) type Wait<'a, T = ()> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Syncs the WAL at most one interval after the first write that has not been synced. This bounds
/// the writes at `Durability::Memory` that a power cut can lose.
pub(crate) struct PeriodicSync {
    job: Job,
    unsynced: Arc<Unsynced>,
}

struct Unsynced {
    /// The bytes that were written since the last sync began.
    len: AtomicUsize,
    since: Mutex<Instant>,
}

impl PeriodicSync {
    /// `synced` is notified after each sync.
    pub(crate) fn new(wal: Wal, interval: Duration, synced: Arc<Event>) -> Result<Self> {
        let unsynced = Arc::new(Unsynced { len: 0.into(), since: Instant::now().into() });
        let shared = Arc::clone(&unsynced);
        let job = Job::new(JobClass::Commit, move || {
            let left = interval.saturating_sub(lock(&shared.since).elapsed());
            if !left.is_zero() && shared.len.load(Ordering::SeqCst) < UNSYNCED_LEN_MAX {
                return Next::After(left);
            }

            // The count is cleared first, so that a write either is covered by this sync or wakes
            // the job again. A failed sync stops the WAL, so the next write reports it.
            shared.len.store(0, Ordering::SeqCst);
            let _ = wal.sync();
            synced.notify(usize::MAX);
            Next::WhenWoken
        })?;
        Ok(Self { job, unsynced })
    }

    /// Makes sure that an entry of `len` bytes that was just appended is synced within the interval.
    pub(crate) fn cover(&self, len: usize) {
        let before = self.unsynced.len.fetch_add(len, Ordering::SeqCst);
        if before == 0 {
            *lock(&self.unsynced.since) = Instant::now();
        }
        if before == 0 || before + len >= UNSYNCED_LEN_MAX {
            self.job.wake();
        }
    }
}

/// About the time that it takes to put a thread to sleep and to wake it again.
pub(crate) const SPIN_MAX: Duration = Duration::from_micros(50);

pub(crate) fn now() -> Instant {
    #[cfg(feature = "simulation")]
    if let Some(scheduler) = Scheduler::current() {
        return scheduler.now();
    }
    Instant::now()
}

pub(crate) fn since(earlier: Instant) -> Duration {
    now().saturating_duration_since(earlier)
}

pub(crate) fn random() -> u64 {
    #[cfg(feature = "simulation")]
    if let Some(scheduler) = Scheduler::current() {
        return scheduler.random(u64::MAX);
    }
    RandomState::new().hash_one(0)
}

pub(crate) fn sleep(duration: Duration) {
    block_on(duration, std::future::pending::<()>());
}

/// Waits for `condition` without sleeping, for at most [`SPIN_MAX`], and returns whether it holds.
/// It does not wait where no other thread can run meanwhile.
pub(crate) fn spin_until(condition: impl Fn() -> bool) -> bool {
    #[cfg(feature = "simulation")]
    if Scheduler::current().is_some() {
        return false;
    }

    let began = Instant::now();
    while !condition() {
        if strandline_disk::pool::cores() == 1 || began.elapsed() > SPIN_MAX {
            return false;
        }
        std::hint::spin_loop();
    }
    true
}

/// Like [`std::thread::park_timeout`], and so it may return early.
pub(crate) fn park_timeout(timeout: Duration) {
    // A simulated thread does not notice that it is unparked.
    #[cfg(feature = "simulation")]
    if Scheduler::current().is_some() {
        return sleep(Duration::from_millis(2));
    }
    std::thread::park_timeout(timeout);
}

/// In a cluster test, waits until nobody holds `lock`. Only one simulated thread runs at a time, so
/// one that blocked on the lock would keep its holder from continuing.
#[cfg_attr(not(feature = "simulation"), expect(unused_variables))]
pub(crate) fn yield_to_holder(lock: &RwLock<()>) {
    #[cfg(feature = "simulation")]
    while Scheduler::current().is_some()
        && matches!(lock.try_write(), Err(std::sync::TryLockError::WouldBlock))
    {
        sleep(Duration::from_millis(2));
    }
}

/// Runs `future` on this thread until it finishes or `timeout` passes.
pub(crate) fn block_on<T>(timeout: Duration, future: impl Future<Output = T>) -> Option<T> {
    struct Unpark(Thread);

    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }

    let mut future: Pin<&mut dyn Future<Output = T>> = pin!(future);
    #[cfg(feature = "simulation")]
    if let Some(scheduler) = Scheduler::current() {
        return scheduler.block_on(timeout, future);
    }

    let began = Instant::now();
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Some(output);
        }
        std::thread::park_timeout(timeout.checked_sub(began.elapsed())?);
    }
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;
    use strandline_wal::Options;

    use super::*;

    #[test]
    fn a_write_survives_a_power_cut_after_the_periodic_sync() {
        let disk = SimulatedDisk::new(1);
        let open = || {
            let options = Options { background: false, ..Options::default() };
            Wal::open(disk.mount(), "/log".as_ref(), options).unwrap().0
        };
        let wal = open();
        let synced = Arc::new(Event::new());
        let listener = synced.listen();

        wal.append(b"entry").unwrap();
        let timer = PeriodicSync::new(wal.clone(), Duration::from_millis(1), synced).unwrap();
        timer.cover(5);
        block_on(Duration::from_secs(120), listener).expect("the timer runs");

        disk.power_cut_losing(0..u64::MAX);
        assert_eq!(open().last().0, 1);
    }
}
