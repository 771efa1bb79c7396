//! The runtime of a crash test, which has no threads, and takes its time from a simulated disk.
//!
//! Jobs run on the program's own threads, one slice after another:
//!
//! | the program | the jobs that run |
//! |---|---|
//! | waits for a call | those that do a part of a call, until none is ready |
//! | lets time pass, or waits for something that those do not bring about | all that are ready or due |
//!
//! The seed chooses the next among the ready jobs, and whether a future yields before it runs them,
//! so that the calls of other futures can join its own. A run is repeatable if the program uses one
//! thread at a time.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::{Arc, Condvar, Mutex, Weak};
use std::task::{Context, Waker};
use std::thread::ThreadId;
use std::time::{Duration, Instant};

use super::{Purpose, Runtime, SimulatedJob, Simulation, Slice, Wait, park_on, yield_now};
use crate::pool::Next;
use crate::random::{Random, mix};
use crate::sync::lock;
use crate::{Disk, SimulatedDisk};

/// Jobs that run this many slices without all going to sleep never will.
const SLICES_MAX: usize = 1_000_000;

/// While time passes, the clock advances by at least this fraction of what has passed so far. A job
/// that runs every second therefore runs about 35 times in an hour, and 75 times in a year.
const STRIDE_DIVISOR: u32 = 4;

/// A [`Simulation`] without threads.
pub struct Stepped {
    this: Weak<Self>,
    disk: Arc<SimulatedDisk>,
    /// The instant that stands for time 0 of the disk.
    origin: Instant,
    state: Mutex<State>,
    slice_ended: Condvar,
}

struct State {
    jobs: BTreeMap<u64, Entry>,
    last_id: u64,
    /// The jobs whose slices are running, and their threads.
    running: Vec<(u64, ThreadId)>,
    schedule: Random,
    /// The number of calls of `random`.
    draws: u64,
}

struct Entry {
    purpose: Purpose,
    /// `None` while it runs.
    slice: Option<Slice>,
    is_woken: bool,
    /// When it becomes ready by itself, by the clock of the disk.
    timer: Option<Duration>,
    /// Whether it stands for a thread, and ends after one slice.
    runs_once: bool,
}

impl std::fmt::Debug for Stepped {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Stepped").finish_non_exhaustive()
    }
}

impl Stepped {
    /// Creates a runtime with the clock of `disk`.
    pub fn new(disk: Arc<SimulatedDisk>, seed: u64) -> Arc<Self> {
        let state = State {
            jobs: BTreeMap::new(),
            last_id: 0,
            running: Vec::new(),
            schedule: Random::new(seed),
            draws: 0,
        };
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            disk,
            origin: Instant::now(),
            state: state.into(),
            slice_ended: Condvar::new(),
        })
    }

    /// Returns the handle that a store is given.
    pub fn runtime(&self) -> Runtime {
        Runtime::simulated(self.this.upgrade().expect("the caller has a reference"))
    }

    /// Lets `duration` pass, and runs the jobs as they become due.
    ///
    /// # Panics
    ///
    /// If a job panics, or the jobs never go to sleep.
    pub fn pass(&self, duration: Duration) {
        let mut passed = Duration::ZERO;
        loop {
            self.run_ready(|_| true);
            if passed == duration {
                return;
            }

            let timer = lock(&self.state).jobs.values().filter_map(|entry| entry.timer).min();
            let until_timer =
                timer.map_or(Duration::MAX, |due| due.saturating_sub(self.disk.now()));
            let stride = until_timer.max(passed / STRIDE_DIVISOR).min(duration - passed);
            self.disk.advance_clock(stride);
            passed += stride;
        }
    }

    /// Runs the jobs that are ready, and also those that wait for a timer, so that they look for
    /// work at this very time.
    ///
    /// # Panics
    ///
    /// Like [`pass`](Self::pass).
    pub fn run_all(&self) {
        for entry in lock(&self.state).jobs.values_mut() {
            entry.is_woken |= entry.timer.is_some();
        }
        self.run_ready(|_| true);
    }

    fn run_ready(&self, is_wanted: fn(Purpose) -> bool) {
        for _ in 0..SLICES_MAX {
            let Some((id, slice)) = self.take_ready(is_wanted) else { return };
            self.run(id, slice);
        }
        panic!("the background jobs never go to sleep");
    }

    fn take_ready(&self, is_wanted: fn(Purpose) -> bool) -> Option<(u64, Slice)> {
        let now = self.disk.now();
        let State { jobs, running, schedule, .. } = &mut *lock(&self.state);
        let is_ready = |entry: &Entry| {
            let is_due = entry.is_woken || entry.timer.is_some_and(|due| due <= now);
            is_due && entry.slice.is_some() && is_wanted(entry.purpose)
        };
        let mut ready: Vec<_> = jobs.iter_mut().filter(|(_, entry)| is_ready(entry)).collect();
        if ready.is_empty() {
            return None;
        }

        let (id, entry) = ready.swap_remove(schedule.index(ready.len()));
        entry.is_woken = false;
        entry.timer = None;
        running.push((*id, std::thread::current().id()));
        Some((*id, entry.slice.take()?))
    }

    fn run(&self, id: u64, mut slice: Slice) {
        let _entered = self.runtime().enter();
        let next = catch_unwind(AssertUnwindSafe(&mut slice));

        let mut state = lock(&self.state);
        let entry = state.jobs.get_mut(&id).filter(|entry| !entry.runs_once);
        if let (Some(entry), Ok(next)) = (entry, &next) {
            entry.slice = Some(slice);
            match *next {
                Next::Now => entry.is_woken = true,
                Next::After(delay) => entry.timer = Some(self.disk.now().saturating_add(delay)),
                Next::WhenWoken => {}
            }
        } else {
            // The function may own other jobs, which take the lock when they are dropped.
            state.jobs.remove(&id);
            drop(state);
            drop(slice);
            state = lock(&self.state);
        }

        state.running.retain(|(running, _)| *running != id);
        drop(state);
        self.slice_ended.notify_all();
        if let Err(panic) = next {
            resume_unwind(panic);
        }
    }

    fn add(&self, purpose: Purpose, slice: Slice, runs_once: bool) -> u64 {
        let entry =
            Entry { purpose, slice: Some(slice), is_woken: runs_once, timer: None, runs_once };
        let mut state = lock(&self.state);
        state.last_id += 1;
        let id = state.last_id;
        state.jobs.insert(id, entry);
        id
    }
}

impl Simulation for Stepped {
    fn now(&self) -> Instant {
        self.origin + self.disk.now()
    }

    fn since_epoch(&self) -> Duration {
        self.disk.now()
    }

    fn random(&self) -> u64 {
        // The clock of the disk outlives the runtime, so a restarted store gets other numbers.
        let mut state = lock(&self.state);
        state.draws += 1;
        mix(mix(self.disk.now().as_nanos() as u64) ^ state.draws)
    }

    fn job(self: Arc<Self>, purpose: Purpose, slice: Slice) -> Box<dyn SimulatedJob> {
        Box::new(SteppedJob { id: self.add(purpose, slice, false), runtime: self })
    }

    fn spawn(self: Arc<Self>, body: Box<dyn FnOnce() + Send>) {
        let mut body = Some(body);
        let slice = move || {
            body.take().expect("it runs once")();
            Next::WhenWoken
        };
        self.add(Purpose::Call, Box::new(slice), true);
    }

    fn block_on(&self, timeout: Duration, mut future: Pin<&mut dyn Future<Output = ()>>) {
        let mut context = Context::from_waker(Waker::noop());
        let mut is_over = || future.as_mut().poll(&mut context).is_ready();

        // The first poll may only yield.
        if is_over() || is_over() {
            return;
        }
        self.run_ready(|_| true);

        // Another thread of the program may end the wait, so its time passes in reality first.
        if park_on(timeout, future.as_mut()).is_none() {
            self.pass(timeout);
            let _ = future.poll(&mut context);
        }
    }

    fn sleep(&self, duration: Duration) {
        self.pass(duration);
    }

    fn give_way(&self) -> Wait<'_> {
        Box::pin(async {
            let yields = lock(&self.state).schedule.chance(500);
            if yields {
                yield_now().await;
            }
            self.run_ready(|purpose| purpose == Purpose::Call);
        })
    }
}

struct SteppedJob {
    runtime: Arc<Stepped>,
    id: u64,
}

impl SteppedJob {
    fn cancel(&self) {
        // The function is dropped after the lock.
        let entry = lock(&self.runtime.state).jobs.remove(&self.id);
        drop(entry);
    }
}

impl SimulatedJob for SteppedJob {
    fn wake(&self) {
        if let Some(entry) = lock(&self.runtime.state).jobs.get_mut(&self.id) {
            entry.is_woken = true;
        }
    }

    fn stop(&self) {
        self.cancel();

        let caller = std::thread::current().id();
        let runs_elsewhere = |state: &mut State| {
            state.running.iter().any(|(id, thread)| *id == self.id && *thread != caller)
        };
        drop(self.runtime.slice_ended.wait_while(lock(&self.runtime.state), runs_elsewhere));
    }
}

impl Drop for SteppedJob {
    fn drop(&mut self) {
        self.cancel();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pool::JobClass;
    use crate::runtime::Job;

    const SECOND: Duration = Duration::from_secs(1);

    type Runs = Arc<Mutex<Vec<char>>>;

    fn start(stepped: &Stepped, runs: &Runs, name: char, purpose: Purpose, next: Next) -> Job {
        let runs = Arc::clone(runs);
        let slice = move || {
            lock(&runs).push(name);
            next
        };
        let job = stepped.runtime().job_for(purpose, JobClass::Commit, Box::new(slice)).unwrap();
        job.wake();
        job
    }

    #[test]
    fn a_call_runs_only_its_own_jobs_and_the_upkeep_runs_as_time_passes() {
        let stepped = Stepped::new(SimulatedDisk::new(1), 1);
        let runs = Runs::default();
        let _call = start(&stepped, &runs, 'c', Purpose::Call, Next::WhenWoken);
        let upkeep = start(&stepped, &runs, 'u', Purpose::Upkeep, Next::After(SECOND));

        let runtime = stepped.runtime();
        runtime.block_on(Duration::MAX, runtime.give_way()).unwrap();
        assert_eq!(*lock(&runs), ['c']);

        let began = runtime.now();
        runtime.sleep(2 * SECOND);
        assert_eq!(*lock(&runs), ['c', 'u', 'u', 'u']);

        runtime.sleep(3598 * SECOND);
        assert_eq!(runtime.since(began), 3600 * SECOND);
        assert!(std::mem::take(&mut *lock(&runs)).len() < 50);

        upkeep.stop();
        runtime.sleep(2 * SECOND);
        assert_eq!(*lock(&runs), []);
    }

    #[test]
    fn the_seed_decides_the_order_of_the_jobs() {
        let order = |seed| {
            let stepped = Stepped::new(SimulatedDisk::new(1), seed);
            let runs = Runs::default();
            let start = |name| start(&stepped, &runs, name, Purpose::Upkeep, Next::WhenWoken);
            let _jobs: Vec<_> = ('a'..='h').map(start).collect();
            stepped.run_all();
            lock(&runs).clone()
        };
        assert_eq!(order(1), order(1));
        assert_ne!(order(1), order(2));
    }
}
