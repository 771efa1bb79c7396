//! The threads that run the background work of all stores in a process.
//!
//! A store owns no threads. It owns a few [`Job`]s, each of which is a function that the pool calls
//! repeatedly. One call is a *slice*: it does a piece of work, and returns a `Next` that says when
//! to call it again. Each job belongs to a *class*, which is a kind of work such as flushes or
//! compactions. Outside [`JobClass::Dedicated`], slices are short.
//!
//! ```text
//!            wake, or its timer         a thread of its class is free
//!   asleep ---------------------> ready ----------------------------> running
//!      ^                            ^                                    |
//!      +----------------------------+------------ Next ------------------+
//! ```
//!
//! Each [`JobClass`] has its own queue and its own limit on running slices, so a flush never waits
//! behind a compaction. Within a class, the jobs take turns slice by slice.
//!
//! A slice can block for ever on a disk that hangs. After a timeout (`JobClass::patience`) it
//! therefore stops counting against its class's limit, and another thread serves the other jobs. A
//! job runs on one thread at a time, so the number of jobs bounds the number of threads.
//!
//! Worker threads start on demand and exit when they have been idle. One more thread fires the
//! timers and starts the workers. It runs while any job exists.
//!
//! A process can reach its limit on threads at any time. The pool therefore keeps enough threads for
//! its jobs to make progress, and refuses a new job if it cannot start them:
//!
//! - Each dedicated job has a worker, up to `KEPT_MAX`, and all other jobs share one.
//! - That one can be waiting for a flush. While no worker can be started, the timer thread runs the
//!   classes that never wait for another job.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::{Thread, ThreadId};
use std::time::{Duration, Instant};

use crate::error::THREAD_START;
use crate::{Result, io_error};

/// How long a worker without work waits before it exits.
const LINGER: Duration = Duration::from_secs(2);
/// The most workers that stay while they are idle. A process with hundreds of idle groups must not
/// have threads for each.
const KEPT_MAX: usize = 8;
/// How often the timer thread checks on jobs that are ready but have no thread.
const RECHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The stack size of the pool's threads. A job may run the Lua interpreter, which recurses on the
/// stack. Only the pages that are used take memory.
const STACK_LEN: usize = 16 << 20;
/// A longer delay is shortened to this, so that adding it to the clock cannot overflow.
const DELAY_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// A kind of background work. Free threads serve the classes in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobClass {
    /// The periodic timer ticks of idle Raft replicas. They are many and short, so one thread runs
    /// them in turn.
    Tick,
    /// Jobs that keep their thread for as long as they have work. They never wait for each other.
    Dedicated,
    /// Writes and syncs on behalf of callers that do not wait themselves.
    Commit,
    /// Reads on behalf of callers that do not wait themselves.
    Read,
    /// The upkeep of a log, such as preallocating segments.
    Log,
    /// Flushes of memtables.
    Flush,
    /// Compactions and scrubbing.
    Compaction,
}

const CLASSES: [JobClass; 7] = [
    JobClass::Tick,
    JobClass::Dedicated,
    JobClass::Commit,
    JobClass::Read,
    JobClass::Log,
    JobClass::Flush,
    JobClass::Compaction,
];

/// The classes whose slices never wait for another job.
const INDEPENDENT: [JobClass; 4] =
    [JobClass::Tick, JobClass::Log, JobClass::Flush, JobClass::Compaction];

/// Returns the number of cores that the process could use when this was first called.
pub fn cores() -> usize {
    static CORES: OnceLock<usize> = OnceLock::new();
    *CORES.get_or_init(|| std::thread::available_parallelism().map_or(1, usize::from))
}

impl JobClass {
    /// Returns how many slices of this class run at a time, which depends on the number of cores.
    pub fn width(self) -> usize {
        let cores = cores();
        match self {
            JobClass::Tick => 1,
            JobClass::Dedicated => usize::MAX,
            // These threads mostly wait for the disk, which serves many requests at once.
            JobClass::Commit | JobClass::Read => cores.max(16),
            // Each of these classes leaves half of the cores to the foreground.
            JobClass::Log | JobClass::Flush | JobClass::Compaction => (cores / 2).max(2),
        }
    }

    /// Returns how long a slice may run before it counts as stuck.
    fn patience(self) -> Duration {
        match self {
            JobClass::Tick | JobClass::Dedicated => Duration::from_millis(10),
            JobClass::Commit | JobClass::Read | JobClass::Log => Duration::from_millis(100),
            JobClass::Flush | JobClass::Compaction => Duration::from_secs(1),
        }
    }
}

/// When a job runs again. A [wake-up](Job::wake) ends any wait early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// After the other jobs of its class that are ready.
    Now,
    /// After this time.
    After(Duration),
    /// Only when it is woken.
    WhenWoken,
}

/// A recurring piece of background work. Dropping the handle cancels it, without waiting for a
/// slice that is running. A job whose function panics never runs again.
pub struct Job {
    pool: Arc<Pool>,
    id: u64,
    is_woken: Arc<AtomicBool>,
}

impl Job {
    /// Creates a job that sleeps until it is woken.
    ///
    /// # Errors
    ///
    /// [`Error::Io`](crate::Error::Io) if the threads that the pool keeps cannot be started.
    pub fn new(class: JobClass, slice: impl FnMut() -> Next + Send + 'static) -> Result<Job> {
        Pool::of_process().add(class, Box::new(slice))
    }

    /// Makes sure that a slice starts after this call. Repeated calls before then take no lock.
    pub fn wake(&self) {
        if self.is_woken.swap(true, Ordering::AcqRel) {
            return;
        }

        let mut state = self.pool.lock();
        state.make_ready(self.id);
        self.pool.dispatch(&mut state, Instant::now());
    }

    /// Returns whether other jobs of this job's class are waiting for a thread.
    pub fn is_class_crowded(&self) -> bool {
        let state = self.pool.lock();
        let class = state.jobs.get(&self.id).map(|entry| entry.class);
        class.is_some_and(|class| {
            let queue = &state.queues[class as usize];
            !queue.ready.is_empty() && queue.running.len() >= class.width()
        })
    }

    /// Cancels the job and waits for a slice that is running, unless that slice is the caller.
    pub fn stop(&self) {
        self.pool.cancel(self.id);

        let caller = std::thread::current().id();
        let runs_elsewhere = |state: &mut PoolState| {
            let mut running = state.queues.iter().flat_map(|queue| &queue.running);
            running.any(|slice| slice.job == self.id && slice.thread != caller)
        };
        drop(self.pool.slice_ended.wait_while(self.pool.lock(), runs_elsewhere));
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.pool.cancel(self.id);
    }
}

impl std::fmt::Debug for Job {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Job").field("id", &self.id).finish_non_exhaustive()
    }
}

/// The function of a job. It is never called or dropped under the pool's lock.
type Slice = Box<dyn FnMut() -> Next + Send>;

#[derive(Default)]
struct Pool {
    state: Mutex<PoolState>,
    /// Wakes the timer thread.
    alarm_moved: Condvar,
    /// Signalled when a slice of a cancelled job has ended.
    slice_ended: Condvar,
}

#[derive(Default)]
struct PoolState {
    jobs: BTreeMap<u64, Entry>,
    next_id: u64,
    queues: [Queue; CLASSES.len()],
    /// When sleeping jobs become ready.
    timers: BTreeSet<(Instant, u64)>,
    /// Parked workers. The last one is woken first, so that surplus ones stay idle and exit.
    idle: Vec<Thread>,
    /// The number of workers, whether they are idle or not.
    workers: usize,
    /// The number of jobs of the class `Dedicated`.
    dedicated: usize,
    /// Whether a worker has been woken or started and has not looked at the queues yet.
    is_worker_coming: bool,
    has_timer_thread: bool,
    /// When the timer thread next wakes by itself.
    alarm: Option<Instant>,
}

struct Entry {
    class: JobClass,
    /// `None` while a worker runs it.
    slice: Option<Slice>,
    is_ready: bool,
    timer: Option<Instant>,
    /// Set by a wake-up, and cleared before a slice starts.
    is_woken: Arc<AtomicBool>,
}

#[derive(Default)]
struct Queue {
    ready: VecDeque<u64>,
    running: Vec<Running>,
}

struct Running {
    job: u64,
    thread: ThreadId,
    since: Instant,
}

impl PoolState {
    /// Queues a job that is asleep. A running job is queued by its worker.
    fn make_ready(&mut self, id: u64) {
        let Some(entry) = self.jobs.get_mut(&id) else { return };
        if entry.is_ready || entry.slice.is_none() {
            return;
        }

        if let Some(due) = entry.timer.take() {
            self.timers.remove(&(due, id));
        }
        entry.is_ready = true;
        self.queues[entry.class as usize].ready.push_back(id);
    }

    /// Returns how many workers must not exit.
    fn kept_workers(&self) -> usize {
        if self.jobs.is_empty() { 0 } else { (1 + self.dedicated).min(KEPT_MAX) }
    }

    /// Returns the first of `classes` that has a job ready and room to run it.
    fn runnable_class(&self, classes: &[JobClass], now: Instant) -> Option<JobClass> {
        classes.iter().copied().find(|class| {
            let queue = &self.queues[*class as usize];
            let counts = |slice: &&Running| now < slice.since + class.patience();
            !queue.ready.is_empty() && queue.running.iter().filter(counts).count() < class.width()
        })
    }

    /// Returns when the timer thread next has something to do.
    fn next_alarm(&self, now: Instant) -> Option<Instant> {
        let has_ready = self.queues.iter().any(|queue| !queue.ready.is_empty());
        let recheck = has_ready.then(|| now + RECHECK_INTERVAL);
        self.timers.first().map(|(due, _)| *due).into_iter().chain(recheck).min()
    }

    /// Wakes an idle worker if a job could run. Returns true if a new worker is needed instead.
    fn wake_worker(&mut self, now: Instant) -> bool {
        if self.is_worker_coming || self.runnable_class(&CLASSES, now).is_none() {
            return false;
        }

        let Some(worker) = self.idle.pop() else { return true };
        self.is_worker_coming = true;
        worker.unpark();
        false
    }
}

impl Pool {
    fn of_process() -> Arc<Pool> {
        static POOL: Mutex<Option<(u32, Arc<Pool>)>> = Mutex::new(None);
        let mut current = POOL.lock().unwrap_or_else(PoisonError::into_inner);

        // The child of a `fork` inherits the parent's pool, but none of its threads. That pool is
        // leaked, because dropping its jobs could close the parent's stores.
        let process = std::process::id();
        std::mem::forget(current.take_if(|(owner, _)| *owner != process));
        Arc::clone(&current.get_or_insert_with(|| (process, Arc::default())).1)
    }

    fn lock(&self) -> MutexGuard<'_, PoolState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(self: Arc<Self>, class: JobClass, slice: Slice) -> Result<Job> {
        let mut state = self.lock();
        let id = state.next_id;
        state.next_id += 1;
        let is_woken = Arc::new(AtomicBool::new(false));
        let slice = Some(slice);
        let entry =
            Entry { class, slice, is_ready: false, timer: None, is_woken: is_woken.clone() };
        state.jobs.insert(id, entry);
        state.dedicated += usize::from(class == JobClass::Dedicated);
        let started = self.start_kept_threads(&mut state);
        drop(state);

        // After a failure, dropping the handle removes the job.
        let job = Job { pool: self, id, is_woken };
        started.map(|()| job)
    }

    fn start_kept_threads(self: &Arc<Self>, state: &mut PoolState) -> Result<()> {
        if !state.has_timer_thread {
            self.spawn("strandline-timer", Pool::run_timers)?;
            state.has_timer_thread = true;
        }
        while state.workers < state.kept_workers() {
            self.spawn("strandline-pool", Pool::run_jobs)?;
            state.workers += 1;
            state.is_worker_coming = true;
        }
        Ok(())
    }

    fn spawn(self: &Arc<Self>, name: &str, run: fn(&Arc<Pool>)) -> Result<()> {
        let pool = Arc::clone(self);
        let builder = std::thread::Builder::new().name(name.into()).stack_size(STACK_LEN);
        let spawned = builder.spawn(move || run(&pool));
        spawned.map(drop).map_err(|source| io_error(THREAD_START, name.as_ref(), 0, source))
    }

    fn cancel(&self, id: u64) {
        let mut state = self.lock();
        let kept = state.kept_workers();
        let Some(entry) = state.jobs.remove(&id) else { return };

        state.dedicated -= usize::from(entry.class == JobClass::Dedicated);
        if state.kept_workers() < kept {
            for worker in &state.idle {
                worker.unpark();
            }
        }

        state.queues[entry.class as usize].ready.retain(|ready| *ready != id);
        if let Some(due) = entry.timer {
            state.timers.remove(&(due, id));
        }
        if state.jobs.is_empty() {
            self.alarm_moved.notify_one();
        }

        // The function may own other jobs, which lock the pool when they are dropped.
        drop(state);
        drop(entry);
    }

    /// Finds a thread for the jobs that are ready, and wakes the timer thread if it must act
    /// sooner than it planned.
    fn dispatch(&self, state: &mut PoolState, now: Instant) {
        let needed = if state.wake_worker(now) { Some(now) } else { state.next_alarm(now) };

        // A worker that has just been woken or started calls `dispatch` again, so the timer thread
        // is not needed yet.
        if !state.is_worker_coming
            && let Some(needed) = needed
            && state.alarm.is_none_or(|alarm| needed < alarm)
        {
            state.alarm = Some(needed);
            self.alarm_moved.notify_one();
        }
    }

    /// The main loop of the timer thread. It also starts the workers, so that callers of
    /// [`Job::wake`] neither wait for that nor have to handle its failure.
    fn run_timers(self: &Arc<Self>) {
        let mut state = self.lock();
        while !state.jobs.is_empty() {
            let now = Instant::now();
            while let Some(&(_, id)) = state.timers.first().filter(|(due, _)| *due <= now) {
                state.make_ready(id);
            }

            if state.wake_worker(now) {
                state.workers += 1;
                state.is_worker_coming = true;
                drop(state);
                let spawned = self.spawn("strandline-pool", Pool::run_jobs);
                state = self.lock();
                if spawned.is_ok() {
                    continue;
                }

                // The jobs are still ready, so the next check tries again.
                state.workers -= 1;
                state.is_worker_coming = false;
                if let Some(class) = state.runnable_class(&INDEPENDENT, now) {
                    state = self.run_slice(state, class, std::thread::current().id());
                    continue;
                }
            }

            state.alarm = state.next_alarm(now);
            let timeout = state.alarm.map_or(DELAY_MAX, |due| due.saturating_duration_since(now));
            let woken = self.alarm_moved.wait_timeout(state, timeout);
            state = woken.unwrap_or_else(PoisonError::into_inner).0;
        }
        state.has_timer_thread = false;
    }

    /// The main loop of a worker.
    fn run_jobs(self: &Arc<Self>) {
        let this = std::thread::current();
        let mut state = self.lock();
        loop {
            state.is_worker_coming = false;
            while let Some(class) = state.runnable_class(&CLASSES, Instant::now()) {
                state = self.run_slice(state, class, this.id());
            }

            state.idle.push(this.clone());
            self.dispatch(&mut state, Instant::now());

            // Sleep for as long as this worker is in the idle list. The thread that wakes a worker
            // removes it from that list, which tells a real wake-up from a spurious one.
            let deadline = Instant::now() + LINGER;
            while let Some(place) = state.idle.iter().position(|idle| idle.id() == this.id()) {
                // A worker that is being started does not count, because that can fail.
                let is_surplus =
                    state.workers > state.kept_workers() + usize::from(state.is_worker_coming);
                let left = match deadline.checked_duration_since(Instant::now()) {
                    Some(left) => left,
                    None if is_surplus => {
                        state.idle.remove(place);
                        state.workers -= 1;
                        return;
                    }
                    None if state.is_worker_coming => LINGER,
                    None => DELAY_MAX,
                };
                drop(state);
                std::thread::park_timeout(left);
                state = self.lock();
            }
        }
    }

    /// Runs one slice of the first job in `class`, without the lock.
    fn run_slice<'a>(
        &'a self,
        mut state: MutexGuard<'a, PoolState>,
        class: JobClass,
        thread: ThreadId,
    ) -> MutexGuard<'a, PoolState> {
        let since = Instant::now();
        let queue = &mut state.queues[class as usize];
        let id = queue.ready.pop_front().expect("the class has a job ready");
        queue.running.push(Running { job: id, thread, since });

        let entry = state.jobs.get_mut(&id).expect("a cancelled job is not ready");
        let mut slice = entry.slice.take().expect("a job runs on one thread at a time");
        assert!(entry.is_ready && entry.timer.is_none(), "a job is either queued or asleep");
        entry.is_ready = false;
        // Clear the flag before the slice starts, so that a wake-up during the slice causes another
        // one. Unlike a plain store, the swap also has acquire ordering, so the slice sees all that
        // other threads did before they called `wake`.
        entry.is_woken.swap(false, Ordering::AcqRel);
        self.dispatch(&mut state, since);
        drop(state);

        let next = catch_unwind(AssertUnwindSafe(&mut slice));

        let mut state = self.lock();
        if let (Some(entry), Ok(next)) = (state.jobs.get_mut(&id), next) {
            entry.slice = Some(slice);
            if next == Next::Now || entry.is_woken.load(Ordering::Acquire) {
                state.make_ready(id);
            } else if let Next::After(delay) = next {
                let due = Instant::now() + delay.min(DELAY_MAX);
                entry.timer = Some(due);
                state.timers.insert((due, id));
            }
        } else {
            // The job is cancelled or has panicked. Drop its function before it leaves `running`,
            // so that `stop` returns only after all that the function owns is released.
            drop(state);
            drop(slice);
            state = self.lock();
            self.slice_ended.notify_all();
        }
        state.queues[class as usize].running.retain(|running| running.job != id);
        state
    }
}

#[cfg(test)]
mod tests {
    use std::sync::RwLock;
    use std::sync::atomic::AtomicUsize;
    use std::sync::mpsc::channel;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Starts a job on a pool that other tests do not share.
    fn start(pool: &Arc<Pool>, slice: impl FnMut() -> Next + Send + 'static) -> Job {
        let job = Arc::clone(pool).add(JobClass::Log, Box::new(slice)).unwrap();
        job.wake();
        job
    }

    #[test]
    fn jobs_that_hang_or_never_finish_do_not_starve_the_others() {
        let pool = Arc::default();
        let disk = Arc::new(RwLock::new(()));
        let _hanging = disk.write().unwrap();
        let mut jobs = Vec::new();
        for _ in 0..2 * JobClass::Log.width() {
            let disk = Arc::clone(&disk);
            jobs.push(start(&pool, move || disk.read().map(|_| Next::WhenWoken).unwrap()));
            jobs.push(start(&pool, || {
                std::thread::sleep(Duration::from_millis(1));
                Next::Now
            }));
        }

        let (ran, runs) = channel();
        jobs.push(start(&pool, move || {
            let _ = ran.send(());
            Next::After(Duration::from_millis(1))
        }));
        for _ in 0..3 {
            runs.recv_timeout(TIMEOUT).unwrap();
        }
    }

    #[test]
    fn a_wake_up_during_a_slice_is_not_lost() {
        let (ran, runs) = channel();
        let job = start(&Arc::default(), move || {
            let _ = ran.send(());
            Next::WhenWoken
        });

        for _ in 0..2000 {
            runs.recv_timeout(TIMEOUT).unwrap();
            job.wake();
        }
    }

    #[test]
    fn stop_waits_for_the_running_slice_and_the_threads_then_exit() {
        let pool = Arc::default();
        let (began, beginnings) = channel();
        let in_progress = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&in_progress);
        let job = start(&pool, move || {
            count.fetch_add(1, Ordering::SeqCst);
            let _ = began.send(());
            std::thread::sleep(Duration::from_millis(20));
            count.fetch_sub(1, Ordering::SeqCst);
            Next::Now
        });

        beginnings.recv_timeout(TIMEOUT).unwrap();
        job.stop();
        assert_eq!((in_progress.load(Ordering::SeqCst), Arc::strong_count(&in_progress)), (0, 1));

        // Each thread holds a reference to the pool.
        drop(job);
        let deadline = Instant::now() + TIMEOUT;
        while Arc::strong_count(&pool) > 1 {
            assert!(Instant::now() < deadline, "a thread outlived the last job");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    #[test]
    fn a_panic_ends_only_its_own_job() {
        let pool = Arc::default();
        let (alive, ended) = channel::<()>();
        let failing = start(&pool, move || panic!("a deliberate panic that drops {alive:?}"));
        ended.recv().unwrap_err();
        failing.wake();
        failing.stop();

        let (ran, runs) = channel();
        let _job = start(&pool, move || ran.send(()).map(|()| Next::WhenWoken).unwrap());
        runs.recv_timeout(TIMEOUT).unwrap();
    }
}
