//! Runs code that blocks or awaits in virtual time. This lets a simulation run an application's
//! ordinary client code against simulated replicas.
//!
//! Each simulated [`Thread`] is a real thread, but only one thread runs at a time:
//!
//! 1. The event loop calls `Thread::run`, which resumes the thread and waits for it.
//! 2. The thread runs until it blocks in [`Scheduler::block_on`], or ends.
//! 3. The event loop continues. A waker or a timer marks the thread as ready to run again.
//!
//! The event loop chooses the order, so a run is repeatable. A thread must not block while it holds
//! a lock that another needs.

use std::any::Any;
use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io::Write;
use std::panic::resume_unwind;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use strandline_disk::simulated::Random;
use strandline_disk::sync::lock;

use crate::world::time::Time;

/// Real time is counted in waits of this length. If the process is suspended, stopped by a debugger
/// or without a processor, that counts as only one of them, however long it lasts.
pub const TICK: Duration = Duration::from_millis(100);

/// A thread that runs for this many ticks is assumed to wait for something outside the simulation.
pub const STUCK_TICKS: u32 = 600;

/// After this many ticks, the user is told that a thread may be stuck. That is no failure yet,
/// because on a busy machine it may only wait for its output, or for a lock of another test.
const WARNING_TICKS: u32 = 50;

const STUCK_CAUSES: &str = "it loops without waiting, or it blocks on something that is not \
    simulated, such as another thread, a socket, the `block_on` of an async runtime, or a lock \
    whose holder waits for the store or sleeps";

/// A killed thread whose destructors wait more often than this is abandoned.
const KILLED_WAITS_MAX: u32 = 1_000_000;

thread_local! {
    static CURRENT: RefCell<Option<Scheduler>> = const { RefCell::new(None) };
    static LINK: OnceCell<Link> = const { OnceCell::new() };
}

/// The clock, the timers and the random numbers of one run.
#[derive(Clone)]
pub struct Scheduler(Arc<Mutex<State>>);

struct State {
    /// The instant that stands for the start of the run.
    began: Instant,
    now: Time,
    timers: BTreeMap<(Time, u64), Waker>,
    last_timer: u64,
    random: Random,
}

/// Keeps a scheduler [current](Scheduler::current) on this thread until it is dropped.
pub struct Entered(Option<Scheduler>);

impl Drop for Entered {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}

/// Cancels a timer when it is dropped.
struct Timer<'a>(&'a Scheduler, (Time, u64));

impl Drop for Timer<'_> {
    fn drop(&mut self) {
        lock(&self.0.0).timers.remove(&self.1);
    }
}

impl Scheduler {
    /// Starts at time 0.
    pub fn new(random: Random) -> Self {
        let timers = BTreeMap::new();
        let state = State { began: Instant::now(), now: Time(0), timers, last_timer: 0, random };
        Self(Arc::new(state.into()))
    }

    /// Returns the scheduler of a simulated thread, or of an event loop that has entered it.
    pub fn current() -> Option<Self> {
        CURRENT.try_with(|current| current.borrow().clone()).ok().flatten()
    }

    /// Returns whether this is a simulated thread, which may [block](Self::block_on).
    pub fn can_block() -> bool {
        Self::current().is_some() && LINK.try_with(|link| link.get().is_some()) == Ok(true)
    }

    /// Returns whether this thread is neither an event loop nor a simulated thread. One that is
    /// running the destructors of its thread-local values still counts as simulated.
    pub fn is_outside() -> bool {
        Self::current().is_none() && LINK.try_with(|link| link.get().is_none()) == Ok(true)
    }

    /// Makes this the current scheduler.
    pub fn enter(&self) -> Entered {
        Entered(CURRENT.replace(Some(self.clone())))
    }

    /// Returns the virtual time.
    pub fn time(&self) -> Time {
        lock(&self.0).now
    }

    /// Returns the virtual time as an instant. Only the differences between them are repeatable.
    pub fn now(&self) -> Instant {
        let state = lock(&self.0);
        state.began + Duration::from_micros(state.now.0)
    }

    /// Returns a number in `0..bound`, which must not be empty.
    pub fn random(&self, bound: u64) -> u64 {
        lock(&self.0).random.below(bound)
    }

    /// Returns the time at which the next timer is due.
    pub fn next_timer(&self) -> Option<Time> {
        lock(&self.0).timers.first_key_value().map(|((due, _), _)| *due)
    }

    /// Sets the time, and fires the timers that are due.
    pub fn advance(&self, now: Time) {
        let mut state = lock(&self.0);
        state.now = now;
        while let Some(timer) = state.timers.first_entry().filter(|timer| timer.key().0 <= now) {
            timer.remove().wake();
        }
    }

    /// Runs `future` until it finishes or `limit` has passed.
    pub async fn timeout<T>(&self, limit: Duration, future: impl Future<Output = T>) -> Option<T> {
        let limit = u64::try_from(limit.as_nanos().div_ceil(1000)).unwrap_or(u64::MAX);
        let due = Time(self.time().0.saturating_add(limit));
        let timer = {
            let mut state = lock(&self.0);
            state.last_timer += 1;
            Timer(self, (due, state.last_timer))
        };

        let mut future = pin!(future);
        poll_fn(|context| match future.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending if self.time() >= due => Poll::Ready(None),
            Poll::Pending => {
                lock(&self.0).timers.insert(timer.1, context.waker().clone());
                Poll::Pending
            }
        })
        .await
    }

    /// Waits until `duration` has passed.
    pub async fn sleep(&self, duration: Duration) {
        self.timeout(duration, std::future::pending::<()>()).await;
    }

    /// Blocks this simulated thread until `future` finishes or `limit` has passed. Calls can nest.
    ///
    /// # Panics
    ///
    /// On any other thread. The call also unwinds, silently, if the [`Thread`] is dropped.
    pub fn block_on<T>(&self, limit: Duration, future: impl Future<Output = T>) -> Option<T> {
        LINK.with(|link| {
            let link = link.get().expect("the event loop of a simulation cannot wait");

            // Calls can nest. Each has its own flag, so that an inner call cannot consume a wake-up
            // that was meant for an outer one.
            let woken = Arc::new(Woken(AtomicBool::new(false)));
            let waker = Waker::from(Arc::clone(&woken));
            let mut context = Context::from_waker(&waker);
            let mut future = pin!(self.timeout(limit, future));
            loop {
                if let Poll::Ready(output) = future.as_mut().poll(&mut context) {
                    return output;
                }

                let is_killed =
                    link.blocked.send(Arc::clone(&woken)).is_err() || link.resume.recv().is_err();
                // A destructor can block while the thread unwinds. A second panic would abort.
                if is_killed && std::thread::panicking() {
                    return None;
                } else if is_killed {
                    resume_unwind(Box::new("the simulated process has ended"));
                }
            }
        })
    }

    /// Creates a thread, which begins in its first [`run`](Thread::run).
    pub fn spawn(&self, body: impl FnOnce() + Send + 'static) -> Thread {
        let (resume, resumed) = sync_channel(1);
        let (block, blocked) = sync_channel(1);
        let scheduler = self.clone();
        let handle = std::thread::spawn(move || {
            let _entered = scheduler.enter();
            let wait = |link: &OnceCell<Link>| {
                link.get_or_init(|| Link { resume: resumed, blocked: block }).resume.recv()
            };
            if LINK.with(wait).is_ok() {
                body();
            }
        });

        let woken = Arc::new(Woken(AtomicBool::new(true)));
        Thread { running: Some((resume, handle)), blocked, woken }
    }
}

/// A simulated thread's connection to the event loop. It closes when the thread ends.
struct Link {
    resume: Receiver<()>,
    blocked: SyncSender<Arc<Woken>>,
}

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A simulated thread. Dropping this kills it.
pub struct Thread {
    running: Option<(SyncSender<()>, JoinHandle<()>)>,
    blocked: Receiver<Arc<Woken>>,
    woken: Arc<Woken>,
}

impl Thread {
    /// Returns whether the thread has returned, has panicked or is stuck.
    pub fn has_ended(&self) -> bool {
        self.running.is_none()
    }

    /// Returns whether the thread can continue.
    pub fn is_woken(&self) -> bool {
        self.running.is_some() && self.woken.0.load(Ordering::Relaxed)
    }

    /// Lets a woken thread run until it blocks or ends.
    ///
    /// # Errors
    ///
    /// The payload of its panic, or a message if it is stuck.
    pub fn run(&mut self) -> Result<(), Box<dyn Any + Send>> {
        if !self.is_woken() {
            return Ok(());
        }

        let (resume, handle) = self.running.take().expect("a woken thread has not ended");
        self.woken.0.store(false, Ordering::Relaxed);
        resume.send(()).expect("the thread waits");

        match self.await_blocked() {
            Ok(woken) => {
                self.woken = woken;
                self.running = Some((resume, handle));
                Ok(())
            }
            Err(RecvTimeoutError::Disconnected) => handle.join(),
            Err(RecvTimeoutError::Timeout) => {
                Err(Box::new(format!("a thread is stuck: {STUCK_CAUSES}")))
            }
        }
    }

    /// Waits for the thread to block or to end, for up to [`STUCK_TICKS`].
    fn await_blocked(&self) -> Result<Arc<Woken>, RecvTimeoutError> {
        for tick in 1..=STUCK_TICKS {
            let result = self.blocked.recv_timeout(TICK);
            if !matches!(result, Err(RecvTimeoutError::Timeout)) {
                return result;
            }

            // A test would capture the text of `eprintln!` until it has ended.
            if tick == WARNING_TICKS {
                let _ = writeln!(
                    std::io::stderr(),
                    "warning: a simulated thread may be stuck, and fails its test if that lasts \
                     for a minute; perhaps {STUCK_CAUSES}"
                );
            }
        }
        Err(RecvTimeoutError::Timeout)
    }
}

impl Drop for Thread {
    fn drop(&mut self) {
        // The thread unwinds once its channel closes. Its destructors must not overlap the next
        // event.
        if self.running.take().is_some() {
            for _ in 0..KILLED_WAITS_MAX {
                if self.await_blocked().is_err() {
                    break;
                }
            }
        }
    }
}

/// Runs `futures` concurrently, and polls them in their order.
pub async fn join_all(futures: impl IntoIterator<Item = impl Future<Output = ()>>) {
    let mut futures: Vec<_> = futures.into_iter().map(Box::pin).collect();
    poll_fn(|context| {
        futures.retain_mut(|future| future.as_mut().poll(context).is_pending());
        if futures.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}
