//! Threads, and the calls that block one.
//!
//! Each function uses the operating system, or the installed simulation. Simulated threads are
//! coroutines on one real thread, so they must wait only through these functions.

use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, TryLockError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use tokio::sync::{Notify, oneshot};

use super::clock::Instant;
use super::simulation::installed;

/// The cores of a simulated machine. Two give a node more than one connection to each peer.
const SIMULATED_CORES: usize = 2;

/// The resolution of virtual time.
pub(super) const SIMULATED_TICK: Duration = Duration::from_millis(1);

/// Returns the number of cores that the process may use. This reads several files.
pub fn cores() -> usize {
    match installed() {
        None => std::thread::available_parallelism().map_or(1, usize::from),
        Some(_) => SIMULATED_CORES,
    }
}

/// A running thread. Dropping the handle detaches it.
#[derive(Debug)]
pub struct JoinHandle<T> {
    name: String,
    thread: Thread<T>,
}

#[derive(Debug)]
enum Thread<T> {
    Real(std::thread::JoinHandle<T>),
    Simulated(usize, oneshot::Receiver<T>),
}

/// Starts a thread, or fails if the system refuses one.
pub fn spawn<T: Send + 'static>(
    name: &str,
    run: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    let thread = match installed() {
        None => Thread::Real(std::thread::Builder::new().name(name.into()).spawn(run)?),
        Some(simulation) => {
            let (sender, result) = oneshot::channel();
            let id = simulation.spawn(name, Box::new(move || drop(sender.send(run()))));
            Thread::Simulated(id, result)
        }
    };
    Ok(JoinHandle { name: name.into(), thread })
}

impl<T> JoinHandle<T> {
    /// The name of the thread.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether this is the calling thread.
    pub fn is_current(&self) -> bool {
        match &self.thread {
            Thread::Real(real) => real.thread().id() == std::thread::current().id(),
            Thread::Simulated(id, _) => installed().is_some_and(|running| running.thread() == *id),
        }
    }

    /// Whether the thread has ended.
    pub fn is_finished(&self) -> bool {
        match &self.thread {
            Thread::Real(real) => real.is_finished(),
            Thread::Simulated(_, result) => !result.is_empty(),
        }
    }

    /// Waits for the thread's result, or fails if it has panicked.
    pub fn join(self) -> std::thread::Result<T> {
        match self.thread {
            Thread::Real(real) => real.join(),
            Thread::Simulated(_, result) => block_on(result).map_err(|error| Box::new(error) as _),
        }
    }
}

/// Runs `helper` on a new thread and `main` on this one, and waits for both. The helper has no
/// result if it has panicked, or if the system refuses a thread.
pub fn beside<H: Send, M>(
    name: &str,
    helper: impl FnOnce() -> H + Send,
    main: impl FnOnce() -> M,
) -> (Option<H>, M) {
    let Some(simulation) = installed() else {
        return std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().name(name.into()).spawn_scoped(scope, helper);
            let result = main();
            (thread.ok().and_then(|thread| thread.join().ok()), result)
        });
    };

    let mut helped = None;
    let mut result = None;
    let helper = Box::new(|| helped = Some(helper()));
    simulation.beside(name, helper, Box::new(|| result = Some(main())));
    (helped, result.expect("it has run"))
}

/// Blocks until `future` is ready. It gets no runtime, so it must not use Tokio's timers.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let Some(simulation) = installed() else { return pollster::block_on(future) };

    let signal = Arc::new(Signal { is_set: false.into(), thread: simulation.waker() });
    let waker = Waker::from(signal.clone());
    let mut future = pin!(future);
    loop {
        signal.is_set.store(false, Ordering::Relaxed);
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }

        // A call that has blocked inside the future may have used up the thread's wake-up.
        if signal.is_set.load(Ordering::Relaxed) {
            signal.thread.wake_by_ref();
        }
        simulation.suspend();
    }
}

/// Wakes one call of [`block_on`] on a simulated thread.
struct Signal {
    is_set: AtomicBool,
    thread: Waker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_set.store(true, Ordering::Relaxed);
        self.thread.wake_by_ref();
    }
}

/// Blocks for `time`.
pub fn sleep(time: Duration) {
    match installed() {
        None => std::thread::sleep(time),
        Some(_) => block_on(tokio::time::sleep(time)),
    }
}

/// Lets other threads run.
pub fn yield_now() {
    let Some(simulation) = installed() else { return std::thread::yield_now() };
    simulation.waker().wake();
    simulation.suspend();
}

/// Takes a lock regardless of poisoning. The thread that holds it may block, even in a simulation.
#[inline]
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // All simulated threads share one real thread. Blocking it on the mutex would keep the holder
    // from ever running again, so poll in virtual time.
    while installed().is_some() && matches!(mutex.try_lock(), Err(TryLockError::WouldBlock)) {
        sleep(SIMULATED_TICK);
    }
    strandline_disk::sync::lock(mutex)
}

/// Lets one thread wait for a signal. A signal that comes before the wait is kept.
pub(crate) enum Parker {
    Real(crossbeam::sync::Parker),
    Simulated(Arc<Notify>),
}

/// Signals a [`Parker`].
pub(crate) enum Unparker {
    Real(crossbeam::sync::Unparker),
    Simulated(Arc<Notify>),
}

impl Parker {
    pub(crate) fn new() -> Self {
        match installed() {
            None => Self::Real(crossbeam::sync::Parker::new()),
            Some(_) => Self::Simulated(Arc::default()),
        }
    }

    pub(crate) fn unparker(&self) -> Unparker {
        match self {
            Self::Real(parker) => Unparker::Real(parker.unparker().clone()),
            Self::Simulated(signal) => Unparker::Simulated(signal.clone()),
        }
    }

    pub(crate) fn park_deadline(&self, deadline: Instant) {
        match self {
            Self::Real(parker) => parker.park_deadline(deadline.into_std()),
            Self::Simulated(_) if deadline <= Instant::now() => yield_now(),
            Self::Simulated(signal) => _ = wait_for(signal, Some(deadline)),
        }
    }
}

impl Unparker {
    pub(crate) fn unpark(&self) {
        match self {
            Self::Real(unparker) => unparker.unpark(),
            Self::Simulated(signal) => signal.notify_one(),
        }
    }
}

/// Blocks a simulated thread, and returns whether the signal has come before the deadline.
pub(super) fn wait_for(signal: &Notify, deadline: Option<Instant>) -> bool {
    let Some(deadline) = deadline else {
        block_on(signal.notified());
        return true;
    };
    deadline > Instant::now()
        && block_on(tokio::time::timeout_at(deadline, signal.notified())).is_ok()
}
