//! The runtime of a store in a cluster test. Each of its jobs is a simulated thread of its process,
//! so the event loop decides when that runs, and a crash kills it.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use event_listener::Event;
use strandline_disk::pool::Next;
use strandline_disk::runtime::{Purpose, Runtime, SimulatedJob, Simulation, Slice, yield_now};
use strandline_disk::sync::lock;
use strandline_simulation::scheduler::{Scheduler, Thread};
use strandline_simulation::world::time::Clock;

use super::program::Duty;

/// The interval at which a thread looks whether a lock has become free.
const LOCK_POLL: Duration = Duration::from_millis(2);

/// The runtime of one process, or of the event loop.
pub(super) struct ProcessRuntime {
    scheduler: Scheduler,
    /// The threads that the event loop has yet to take over.
    spawned: Mutex<Vec<(Duty, Thread)>>,
    /// Whether a job has been woken for a call since the event loop last asked.
    has_delegated: AtomicBool,
    has_ended: AtomicBool,
}

impl ProcessRuntime {
    pub(super) fn new(scheduler: Scheduler) -> Arc<Self> {
        let [has_delegated, has_ended] = [false; 2].map(AtomicBool::new);
        Arc::new(Self { scheduler, spawned: Mutex::default(), has_delegated, has_ended })
    }

    pub(super) fn handle(self: &Arc<Self>) -> Runtime {
        Runtime::simulated(self.clone())
    }

    /// Creates a thread, which begins once the event loop has [taken](Self::take_spawned) it.
    pub(super) fn start(self: &Arc<Self>, duty: Duty, body: impl FnOnce() + Send + 'static) {
        if self.has_ended() {
            return;
        }
        let runtime = self.handle();
        let thread = self.scheduler.spawn(move || {
            let _entered = runtime.enter();
            body();
        });
        lock(&self.spawned).push((duty, thread));
    }

    pub(super) fn has_spawned(&self) -> bool {
        !lock(&self.spawned).is_empty()
    }

    pub(super) fn take_spawned(&self) -> Vec<(Duty, Thread)> {
        std::mem::take(&mut lock(&self.spawned))
    }

    pub(super) fn take_delegated(&self) -> bool {
        self.has_delegated.swap(false, Ordering::Relaxed)
    }

    /// Starts no more threads, and lets the destructors of the process wait for nothing.
    pub(super) fn end(&self) {
        self.has_ended.store(true, Ordering::Relaxed);
        drop(self.take_spawned());
    }

    fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }
}

impl Simulation for ProcessRuntime {
    fn now(&self) -> Instant {
        self.scheduler.now()
    }

    /// This clock never jumps. A replica takes its time from its host instead.
    fn since_epoch(&self) -> Duration {
        Duration::from_millis(Clock::new(1000).wall_ms(self.scheduler.time()))
    }

    fn random(&self) -> u64 {
        self.scheduler.random(u64::MAX)
    }

    fn job(self: Arc<Self>, purpose: Purpose, slice: Slice) -> Box<dyn SimulatedJob> {
        let unstarted = Mutex::new(Some(slice));
        Box::new(JobThread { runtime: self, purpose, unstarted, signals: Arc::default() })
    }

    /// Such a thread may run the program's code, and take its locks.
    fn spawn(self: Arc<Self>, body: Box<dyn FnOnce() + Send>) {
        self.start(Duty::Client, body);
    }

    fn block_on(&self, timeout: Duration, future: Pin<&mut dyn Future<Output = ()>>) {
        if self.has_ended() && !Scheduler::can_block() {
            let _ = future.poll(&mut Context::from_waker(Waker::noop()));
        } else {
            self.scheduler.block_on(timeout, future);
        }
    }

    fn sleep(&self, duration: Duration) {
        self.block_on(duration, std::pin::pin!(std::future::pending()));
    }

    fn yield_to_holder(&self, is_held: &dyn Fn() -> bool) {
        while is_held() {
            self.sleep(LOCK_POLL);
        }
    }
}

struct JobThread {
    runtime: Arc<ProcessRuntime>,
    purpose: Purpose,
    /// The function, until the first wake-up starts the thread. Many jobs are never woken.
    unstarted: Mutex<Option<Slice>>,
    signals: Arc<Signals>,
}

#[derive(Default)]
struct Signals {
    is_woken: AtomicBool,
    is_cancelled: AtomicBool,
    /// The thread, while it runs a slice.
    running: Mutex<Option<std::thread::ThreadId>>,
    changed: Event,
}

impl Signals {
    fn raise(&self, flag: &AtomicBool) {
        flag.store(true, Ordering::Relaxed);
        self.changed.notify(usize::MAX);
    }

    async fn until(&self, condition: impl Fn() -> bool) {
        // Only one thread runs at a time, so nothing changes between the check and the listening.
        while !condition() {
            self.changed.listen().await;
        }
    }

    fn run(&self, runtime: &ProcessRuntime, mut slice: Slice) {
        let scheduler = &runtime.scheduler;
        let is_over = || self.is_cancelled.load(Ordering::Relaxed) || runtime.has_ended();
        while !is_over() {
            self.is_woken.store(false, Ordering::Relaxed);
            *lock(&self.running) = Some(std::thread::current().id());
            let next = slice();
            *lock(&self.running) = None;
            self.changed.notify(usize::MAX);

            let woken = self.until(|| is_over() || self.is_woken.load(Ordering::Relaxed));
            match next {
                Next::Now if scheduler.random(2) == 0 => None,
                Next::Now => scheduler.block_on(Duration::MAX, yield_now()),
                Next::After(delay) => scheduler.block_on(delay, woken),
                Next::WhenWoken => scheduler.block_on(Duration::MAX, woken),
            };
        }
    }
}

impl SimulatedJob for JobThread {
    fn wake(&self) {
        self.signals.raise(&self.signals.is_woken);
        self.runtime.has_delegated.fetch_or(self.purpose == Purpose::Call, Ordering::Relaxed);

        let Some(slice) = lock(&self.unstarted).take() else { return };
        let runtime = Arc::clone(&self.runtime);
        let signals = Arc::clone(&self.signals);
        self.runtime.start(Duty::Job(self.purpose), move || signals.run(&runtime, slice));
    }

    fn stop(&self) {
        self.signals.raise(&self.signals.is_cancelled);

        // The event loop cannot wait. A slice that waits then continues later.
        if Scheduler::can_block() && !self.runtime.has_ended() {
            let caller = std::thread::current().id();
            let has_stopped = || lock(&self.signals.running).is_none_or(|thread| thread == caller);
            self.runtime.scheduler.block_on(Duration::MAX, self.signals.until(has_stopped));
        }
    }
}

impl Drop for JobThread {
    fn drop(&mut self) {
        self.signals.raise(&self.signals.is_cancelled);
    }
}
