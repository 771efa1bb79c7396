//! Decides which thread runs a [`Driver`]. A driver steps one replica. It works in *passes*, each
//! of which handles a batch of inputs. An input is *brief* if it takes little time.
//! No pass waits for the disk.
//!
//! A driver is *busy* while it has a thread of its own. After [`LINGER`](super::worker::LINGER)
//! with nothing but heartbeats, it becomes *idle* and gives that thread up. Any other request makes
//! it busy again at once. In both states, a thread must lock the driver to use it.
//!
//! | thread | when it runs the driver |
//! |---|---|
//! | the one that has an input | the input is brief, the driver is busy, and its lock is free |
//! | the driver's own | for ticks, and for all other requests of a busy driver |
//! | one that all idle drivers share | once in each [`IDLE_PERIOD`] |
//!
//! The first row saves thread switches when a write is alone in its group. The connection's thread
//! executes, appends and sends the write. The thread that has synced a follower's log acknowledges
//! it, and the thread that reads the acknowledgement installs it.
//!
//! A thread with an input never waits for the lock, but queues the input instead. Under load,
//! requests therefore collect for the driver's own thread, which handles them in batches.
//!
//! An idle driver runs several ticks in each pass, to make up for the time between its passes. The
//! replica sees the same ticks and messages in both states, so elections and leases do not depend
//! on the state.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use strandline_disk::blocking;
use strandline_disk::pool::{JobClass, Next};
use strandline_replication::group::Input;

use super::driver::Driver;
use super::worker::Worker;
use crate::platform::clock;
use crate::platform::thread::{Parker, Unparker};
use crate::sync::lock;
use crate::{Error, Result};

/// The interval between the passes of an idle driver. Such a pass runs three ticks of 10 ms. The
/// extra 2 ms ensure that all three are due even if the previous pass was a little late.
pub(super) const IDLE_PERIOD: Duration = Duration::from_millis(32);

/// The driver, as all the threads that may run it share it.
#[derive(Default)]
struct Slot {
    /// Empty once the driver has begun to shut down, or has panicked.
    driver: Mutex<Option<Box<Driver>>>,
    /// Whether the driver has its own thread. It changes only while `driver` is locked.
    is_busy: AtomicBool,
    has_panicked: AtomicBool,
}

/// One thread's exclusive use of the driver.
pub(super) struct DriverGuard<'a> {
    driver: MutexGuard<'a, Option<Box<Driver>>>,
    has_panicked: &'a AtomicBool,
}

impl DriverGuard<'_> {
    /// Calls `run`, unless the driver has ended. A panic drops the driver, which releases its
    /// callers, and leaves this thread to its other work.
    pub(super) fn run<T>(&mut self, run: impl FnOnce(&mut Driver) -> T) -> Option<T> {
        let mut driver = self.driver.take()?;
        let _keeps_time = blocking::forbid();
        let Ok((driver, result)) = catch_unwind(AssertUnwindSafe(move || {
            let result = run(&mut driver);
            (driver, result)
        })) else {
            self.has_panicked.store(true, Ordering::Release);
            return None;
        };

        *self.driver = Some(driver);
        Some(result)
    }
}

impl Slot {
    fn lock(&self) -> DriverGuard<'_> {
        DriverGuard { driver: lock(&self.driver), has_panicked: &self.has_panicked }
    }

    fn try_lock(&self) -> Option<DriverGuard<'_>> {
        Some(DriverGuard { driver: self.driver.try_lock().ok()?, has_panicked: &self.has_panicked })
    }

    fn is_busy(&self) -> bool {
        self.is_busy.load(Ordering::Acquire)
    }

    fn idle_pass(&self) -> Next {
        // The driver's own thread may be in a long pass, for which the shared thread must not wait.
        let Some(mut guard) = self.try_lock() else { return Next::After(until_idle_pass()) };
        if self.is_busy() {
            return Next::WhenWoken;
        }
        guard.run(Driver::idle_pass).map_or(Next::WhenWoken, |()| Next::After(until_idle_pass()))
    }

    /// Runs on the driver's own thread. Returns `None` if the driver has ended.
    fn run_until_idle(&self, parker: &Parker) -> Option<()> {
        let mut guard = self.lock();
        while !guard.run(|driver| driver.is_idle())? {
            if guard.run(|driver| driver.must_stop())? {
                // Empty the slot, so that all inputs during the shutdown go through the queue.
                let driver = guard.driver.take()?;
                drop(guard);
                driver.shut_down();
                return None;
            }

            self.is_busy.store(true, Ordering::Release);
            let next_pass = guard.run(Driver::busy_pass)?;

            // Park instead of blocking on the channel, for two reasons. A request that is received
            // without the lock leaves the queue empty, so a brief input could overtake it. And a
            // blocking receive first yields the processor, which under load can take as long as an
            // election timeout.
            drop(guard);
            parker.park_deadline(next_pass);
            guard = self.lock();
        }

        self.is_busy.store(false, Ordering::Release);
        guard.run(Driver::become_idle)
    }
}

/// The threads of one driver.
pub(super) struct Runner {
    slot: Arc<Slot>,
    busy: Worker,
    idle: Arc<Worker>,
    /// Ends the wait between two passes on the driver's own thread.
    unparker: Unparker,
}

impl Runner {
    pub(super) fn new() -> Result<Runner> {
        let slot = Arc::new(Slot::default());
        let shared = slot.clone();
        let idle = Arc::new(Worker::new("replica", JobClass::Tick, move || shared.idle_pass())?);

        let shared = slot.clone();
        let successor = idle.clone();
        let parker = Parker::new();
        let unparker = parker.unparker();
        let busy = Worker::dedicated("replica", move || {
            if shared.run_until_idle(&parker).is_some() {
                successor.wake();
            }
        })?;
        Ok(Runner { slot, busy, idle, unparker })
    }

    pub(super) fn start(&self, driver: Driver) {
        let previous = lock(&self.slot.driver).replace(Box::new(driver));
        assert!(previous.is_none(), "a runner has one driver");
        self.wake();
    }

    /// Gives the driver its own thread, unless it has one.
    pub(super) fn wake(&self) {
        self.busy.wake();
    }

    /// Tells a busy driver that a request has been queued.
    pub(super) fn notify(&self) {
        self.unparker.unpark();
    }

    /// Locks the driver if this thread may run a brief pass for `input`. It does not wait.
    pub(super) fn try_lock_brief(&self, input: &Input) -> Option<DriverGuard<'_>> {
        // An idle driver has ticks to make up for, which must come before any input.
        let guard = self.slot.is_busy().then(|| self.slot.try_lock())??;
        // Check again under the lock, because the driver may have become idle meanwhile.
        let is_brief = self.slot.is_busy() && guard.driver.as_ref()?.is_brief(input);
        is_brief.then_some(guard)
    }

    /// Releases the workers, once the driver has ended.
    pub(super) fn stop(&self) -> Result<()> {
        self.busy.stop().and(self.idle.stop())?;
        if self.slot.has_panicked.load(Ordering::Acquire) {
            return Err(Error::Panicked("replica".into()));
        }
        Ok(())
    }
}

/// Returns the time until the steady clock next reaches a multiple of `IDLE_PERIOD`. All drivers
/// therefore choose the same instants, so one wake-up serves them all and their heartbeats share
/// packets.
fn until_idle_pass() -> Duration {
    let period_us = u64::from(IDLE_PERIOD.subsec_micros());
    Duration::from_micros(period_us - clock::steady_us() % period_us)
}
