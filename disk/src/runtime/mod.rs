//! Gives a store its time, random numbers, jobs and threads, and the means to wait.
//!
//! A store gets a [`Runtime`] when it opens, and runs the same code on each. The real one uses the
//! operating system and the [pool]. The others implement [`Simulation`]:
//!
//! | runtime | time | where jobs run |
//! |---|---|---|
//! | real | the system's clocks | on the threads of the pool |
//! | [`Stepped`], in a crash test | the clock of a simulated disk | on the thread that waits for them |
//! | that of a cluster test | virtual | on simulated threads, of which one runs at a time |
//!
//! The choice costs a real store one branch in each call.
//!
//! The free functions use the runtime that the thread has [entered](Runtime::enter). They suit code
//! that a simulation runs only on its own threads or in its jobs, such as a replica or a backup.

mod stepped;

use std::cell::RefCell;
use std::hash::{BuildHasher, RandomState};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, RwLock, TryLockError};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::{Duration, Instant, SystemTime};
use std::{fmt, io};

pub use self::stepped::Stepped;
use crate::Result;
use crate::pool::{self, JobClass, Next};

/// About the time that it takes to put a thread to sleep and to wake it again.
pub const SPIN_MAX: Duration = Duration::from_micros(50);

/// A simulated thread does not notice that it is unparked, so it looks again after this time.
const SIMULATED_PARK: Duration = Duration::from_millis(2);

/// Whether any thread has entered a simulation. Until then, no thread has to look at `ENTERED`.
static HAS_SIMULATED: AtomicBool = AtomicBool::new(false);

thread_local! {
    static ENTERED: RefCell<Runtime> = const { RefCell::new(Runtime::REAL) };
}

/// A boxed future that a thread can wait for.
pub type Wait<'a, T = ()> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The function of a job. See [`pool`].
pub type Slice = Box<dyn FnMut() -> Next + Send>;

/// Why a job exists. A simulation schedules the two kinds differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// It does a part of a call, whose caller waits for it.
    Call,
    /// It does work that nobody has asked for, such as deleting expired keys.
    Upkeep,
}

/// A replacement for the operating system. Its methods implement those of [`Runtime`].
#[expect(missing_docs, reason = "`Runtime` documents them")]
pub trait Simulation: Send + Sync {
    fn now(&self) -> Instant;
    fn since_epoch(&self) -> Duration;
    fn random(&self) -> u64;
    fn job(self: Arc<Self>, purpose: Purpose, slice: Slice) -> Box<dyn SimulatedJob>;
    fn spawn(self: Arc<Self>, body: Box<dyn FnOnce() + Send>);
    fn block_on(&self, timeout: Duration, future: Pin<&mut dyn Future<Output = ()>>);
    fn sleep(&self, duration: Duration);

    fn give_way(&self) -> Wait<'_> {
        Box::pin(std::future::ready(()))
    }

    fn yield_to_holder(&self, _is_held: &dyn Fn() -> bool) {}
}

/// A job of a [`Simulation`], which behaves like a [`pool::Job`]. Dropping it cancels it.
#[expect(missing_docs, reason = "`Job` documents them")]
pub trait SimulatedJob: Send + Sync {
    fn wake(&self);
    fn stop(&self);
}

/// A recurring piece of background work, which sleeps until it is woken. Dropping it cancels it.
pub struct Job(Runner);

enum Runner {
    Pool(pool::Job),
    Simulation(Box<dyn SimulatedJob>),
}

impl Job {
    /// Makes sure that a slice starts after this call.
    #[inline]
    pub fn wake(&self) {
        match &self.0 {
            Runner::Pool(job) => job.wake(),
            Runner::Simulation(job) => job.wake(),
        }
    }

    /// Cancels the job and waits for a slice that is running, unless that slice is the caller.
    pub fn stop(&self) {
        match &self.0 {
            Runner::Pool(job) => job.stop(),
            Runner::Simulation(job) => job.stop(),
        }
    }
}

impl fmt::Debug for Job {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Job").finish_non_exhaustive()
    }
}

/// The operating system, which is the default, or a [`Simulation`]. It is cheap to clone.
#[derive(Clone, Default)]
pub struct Runtime(Option<Arc<dyn Simulation>>);

impl fmt::Debug for Runtime {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(if self.is_simulated() { "Simulated" } else { "Real" })
    }
}

/// Restores the thread's earlier runtime when it is dropped.
#[derive(Debug)]
#[must_use = "the thread leaves the runtime when this is dropped"]
pub struct Entered(Runtime);

impl Drop for Entered {
    fn drop(&mut self) {
        let _ = ENTERED.try_with(|entered| entered.replace(std::mem::take(&mut self.0)));
    }
}

impl Runtime {
    /// The operating system.
    pub const REAL: Self = Self(None);

    /// Returns the runtime that `simulation` provides.
    pub fn simulated(simulation: Arc<dyn Simulation>) -> Self {
        Self(Some(simulation))
    }

    /// Returns the runtime that this thread has entered, or else the real one.
    #[inline]
    pub fn current() -> Self {
        if !HAS_SIMULATED.load(Ordering::Relaxed) {
            return Self::REAL;
        }
        ENTERED.try_with(|entered| entered.borrow().clone()).unwrap_or_default()
    }

    /// Makes this the [current](Self::current) runtime of the thread.
    pub fn enter(&self) -> Entered {
        HAS_SIMULATED.fetch_or(self.is_simulated(), Ordering::Relaxed);
        Entered(ENTERED.try_with(|entered| entered.replace(self.clone())).unwrap_or_default())
    }

    /// Returns whether a run must be repeatable. Only code that opens an engine or a file system
    /// should ask, because those have threads of their own.
    pub fn is_simulated(&self) -> bool {
        self.0.is_some()
    }

    /// Reads the steady clock.
    #[inline]
    pub fn now(&self) -> Instant {
        self.0.as_deref().map_or_else(Instant::now, Simulation::now)
    }

    /// Returns the time that has passed on the steady clock.
    #[inline]
    pub fn since(&self, earlier: Instant) -> Duration {
        self.now().saturating_duration_since(earlier)
    }

    /// Reads the wall clock.
    #[inline]
    pub fn since_epoch(&self) -> Duration {
        let real = || SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        self.0.as_deref().map_or_else(real, Simulation::since_epoch)
    }

    /// Returns a number that is unlikely to recur, also after a restart. It is not secret.
    pub fn random(&self) -> u64 {
        self.0.as_deref().map_or_else(|| RandomState::new().hash_one(0), Simulation::random)
    }

    /// Creates a job that does a part of the program's calls. A future that waits for it must first
    /// [give way](Self::give_way).
    ///
    /// # Errors
    ///
    /// Those of [`pool::Job::new`].
    pub fn job(
        &self,
        class: JobClass,
        slice: impl FnMut() -> Next + Send + 'static,
    ) -> Result<Job> {
        self.job_for(Purpose::Call, class, Box::new(slice))
    }

    /// Creates a job for work that no call has asked for. It must bear being woken needlessly.
    ///
    /// # Errors
    ///
    /// Those of [`pool::Job::new`].
    pub fn upkeep(
        &self,
        class: JobClass,
        slice: impl FnMut() -> Next + Send + 'static,
    ) -> Result<Job> {
        self.job_for(Purpose::Upkeep, class, Box::new(slice))
    }

    fn job_for(&self, purpose: Purpose, class: JobClass, slice: Slice) -> Result<Job> {
        Ok(Job(match self.0.clone() {
            None => Runner::Pool(pool::Job::new(class, slice)?),
            Some(simulation) => Runner::Simulation(simulation.job(purpose, slice)),
        }))
    }

    /// Runs `body` on a new thread. A future that waits for it must first
    /// [give way](Self::give_way).
    ///
    /// # Errors
    ///
    /// If the system refuses a thread.
    pub fn spawn(&self, name: &str, body: impl FnOnce() + Send + 'static) -> io::Result<()> {
        match self.0.clone() {
            None => drop(std::thread::Builder::new().name(name.into()).spawn(body)?),
            Some(simulation) => simulation.spawn(Box::new(body)),
        }
        Ok(())
    }

    /// Lets the jobs and threads that do a part of a call run, if they have no thread of their own.
    pub async fn give_way(&self) {
        if let Some(simulation) = &self.0 {
            simulation.give_way().await;
        }
    }

    /// Runs `future` on this thread until it finishes or `timeout` passes.
    pub fn block_on<T>(&self, timeout: Duration, future: impl Future<Output = T>) -> Option<T> {
        let Some(simulation) = &self.0 else { return park_on(timeout, pin!(future)) };
        let mut output = None;
        simulation.block_on(timeout, pin!(async { output = Some(future.await) }));
        output
    }

    /// Blocks this thread for `duration`.
    pub fn sleep(&self, duration: Duration) {
        match &self.0 {
            None => std::thread::sleep(duration),
            Some(simulation) => simulation.sleep(duration),
        }
    }

    /// Like [`std::thread::park_timeout`], and so it may return early.
    pub fn park_timeout(&self, timeout: Duration) {
        match &self.0 {
            None => std::thread::park_timeout(timeout),
            Some(simulation) => simulation.block_on(SIMULATED_PARK, pin!(std::future::pending())),
        }
    }

    /// Waits for `condition` without sleeping, for at most [`SPIN_MAX`], and returns whether it
    /// holds. It does not wait where no other thread can run meanwhile.
    pub fn spin_until(&self, condition: impl Fn() -> bool) -> bool {
        if self.is_simulated() {
            return false;
        }

        let began = Instant::now();
        while !condition() {
            if pool::cores() == 1 || began.elapsed() > SPIN_MAX {
                return false;
            }
            std::hint::spin_loop();
        }
        true
    }

    /// Precedes taking a lock whose holder may wait. Where only one thread runs at a time, one that
    /// blocked on the lock would keep the holder from continuing.
    #[inline]
    pub fn yield_to_holder(&self, lock: &RwLock<()>) {
        if let Some(simulation) = &self.0 {
            simulation
                .yield_to_holder(&|| matches!(lock.try_write(), Err(TryLockError::WouldBlock)));
        }
    }
}

/// Runs `future` on this thread, in real time.
fn park_on<T>(timeout: Duration, mut future: Pin<&mut dyn Future<Output = T>>) -> Option<T> {
    struct Unpark(Thread);

    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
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

/// Lets the executor poll its other futures once.
pub async fn yield_now() {
    let mut has_yielded = false;
    let poll = |context: &mut Context<'_>| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    };
    std::future::poll_fn(poll).await;
}

/// [`Runtime::now`] of the current runtime.
#[inline]
pub fn now() -> Instant {
    Runtime::current().now()
}

/// [`Runtime::since`] of the current runtime.
#[inline]
pub fn since(earlier: Instant) -> Duration {
    Runtime::current().since(earlier)
}

/// [`Runtime::since_epoch`] of the current runtime.
pub fn since_epoch() -> Duration {
    Runtime::current().since_epoch()
}

/// [`Runtime::random`] of the current runtime.
pub fn random() -> u64 {
    Runtime::current().random()
}

/// [`Runtime::sleep`] of the current runtime.
pub fn sleep(duration: Duration) {
    Runtime::current().sleep(duration);
}

/// [`Runtime::block_on`] of the current runtime.
pub fn block_on<T>(timeout: Duration, future: impl Future<Output = T>) -> Option<T> {
    Runtime::current().block_on(timeout, future)
}
