//! Runs a load on several threads, and records its latencies. `bench` and the comparisons with
//! other stores both measure with this module.
//!
//! Without a rate, a thread starts its next operation as soon as an earlier one has returned. With
//! a rate, operation `n` is due at `start + n / rate`, and the next free thread runs it. Its
//! latency counts from that moment, so a stall delays all operations that fall due during it. An
//! operation that is still overdue at the end counts with the time for which it has waited.
//!
//! The clock starts once all threads are ready. A *run* is divided into *rounds*, which give its
//! figures a range, and those into *intervals*, which show latency over time. The load does not
//! pause between them. A thread records into histograms of its own, and adds them to those of an
//! interval when that has ended.

pub(crate) mod other_load;
mod speed;
mod tasks;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use strandline_cli_common::error::Error;
use strandline_cli_common::process::thread_time;

pub use speed::median;
pub(crate) use speed::{Interval, Speed};
use tasks::Tasks;

/// The significant digits of a recorded latency.
const DIGITS: u8 = 2;
/// How often the calling thread looks for a reason to stop. It is also the shortest interval.
pub(crate) const TICK: Duration = Duration::from_millis(50);
/// The most intervals of a round, and of a run.
const ROUND_INTERVALS_MAX: u32 = 60;
const RUN_INTERVALS_MAX: u32 = 300;
/// The longest time after the end of a run in which overdue operations are still started.
const CATCH_UP_MAX: Duration = Duration::from_secs(2);
/// The operations that were never started are recorded in at most this many groups.
const OVERDUE_GROUPS_MAX: u64 = 10_000;

/// The size of a run.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The time of all rounds together.
    pub time: Duration,
    /// The number of rounds, from 1 to 300.
    pub rounds: u32,
    /// A thread stops early after this many operations.
    pub operations_max: u64,
    /// The operations per second of all threads together.
    pub rate: Option<u64>,
    /// The most operations that all threads together have in flight. Each has at least one.
    pub in_flight: usize,
}

impl Plan {
    /// Returns one round at full speed, in which each thread runs one operation at a time.
    pub const fn lasting(time: Duration) -> Plan {
        Plan { time, rounds: 1, operations_max: u64::MAX, rate: None, in_flight: 1 }
    }
}

/// The kinds of operations whose latencies are kept apart.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// An operation that only reads.
    Read,
    /// Any other operation.
    Write,
}

/// Latencies in nanoseconds, for each [`Kind`].
#[derive(Clone, Debug)]
struct Latencies([Histogram<u64>; 2]);

impl Latencies {
    fn new() -> Latencies {
        Latencies([histogram(), histogram()])
    }

    /// Moves the contents of `other` here.
    fn take(&mut self, other: &mut Latencies) {
        for (own, other) in self.0.iter_mut().zip(&mut other.0) {
            *own += &*other;
            other.reset();
        }
    }

    /// Returns the latencies of one kind, or of both.
    fn of(&self, kind: Option<Kind>) -> Histogram<u64> {
        let [reads, writes] = &self.0;
        match kind {
            Some(kind) => self.0[kind as usize].clone(),
            None => [reads, writes].into_iter().fold(histogram(), |all, part| all + part),
        }
    }
}

/// Returns a histogram of nanoseconds that grows as needed.
pub fn histogram() -> Histogram<u64> {
    Histogram::new(DIGITS).expect("the precision is valid")
}

/// Adds one latency to a [`histogram`].
pub fn record(histogram: &mut Histogram<u64>, time: Duration) {
    record_many(histogram, time, 1);
}

fn record_many(histogram: &mut Histogram<u64>, time: Duration, count: u64) {
    histogram.record_n(time.as_nanos() as u64, count).expect("the histogram grows");
}

/// The measurements of a run.
#[derive(Debug)]
pub struct Run {
    rounds: Vec<Round>,
    /// At a fixed rate, the times from the actual starts of the operations to their ends.
    calls: Latencies,
    intervals: Vec<Interval>,
    /// At a fixed rate, the operations that were due, but were never started.
    pub(crate) skipped: u64,
    /// The time until the last operation completed.
    pub took: Duration,
    /// The processor time of the whole process during that time.
    pub(crate) process_time: Duration,
    /// The share of the machine's processors that other programs used. See [`other_load`].
    pub(crate) other_share: f64,
    /// The sum over all threads of the load.
    pub(crate) threads: ThreadTime,
}

/// The operations that have ended within a part of a run.
#[derive(Debug)]
struct Round {
    /// In the last round, they include the waits of the operations that were never started.
    latencies: Latencies,
    /// The completed operations of each kind.
    counts: [u64; 2],
    took: Duration,
}

impl Run {
    /// Returns the number of completed operations of one kind.
    pub fn count(&self, kind: Kind) -> u64 {
        self.rounds.iter().map(|round| round.counts[kind as usize]).sum()
    }

    /// Returns the latencies of one kind of operation, or of both, in nanoseconds.
    pub fn latencies(&self, kind: Option<Kind>) -> Histogram<u64> {
        self.rounds.iter().fold(histogram(), |all, round| all + round.latencies.of(kind))
    }

    /// Returns the bytes that the threads have fetched from the disk, and not from the page cache.
    pub fn fetched_bytes(&self) -> u64 {
        self.threads.fetched_bytes
    }
}

/// How one or more threads spent their time. They were asleep for `total - running - queued`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ThreadTime {
    /// It excludes the time in which they waited for an operation to fall due.
    pub total: Duration,
    pub running: Duration,
    /// The time in which they were ready to run, but had no processor.
    pub queued: Duration,
    /// The bytes that they fetched from the disk, and not from the page cache.
    pub fetched_bytes: u64,
}

impl ThreadTime {
    /// Returns the counters of the calling thread.
    fn of_this_thread(total: Duration) -> ThreadTime {
        // The second field is the time in the run queue. Without it, that time counts as sleep.
        let counters = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
        let queued_nanos = counters.split(' ').nth(1).and_then(|field| field.parse().ok());
        let io = std::fs::read_to_string("/proc/thread-self/io").unwrap_or_default();
        ThreadTime {
            total,
            running: thread_time(),
            queued: Duration::from_nanos(queued_nanos.unwrap_or(0)),
            fetched_bytes: other_load::io_counter(&io, "read_bytes:").unwrap_or(0),
        }
    }

    pub(crate) fn add(&mut self, other: ThreadTime) {
        self.total += other.total;
        self.running += other.running;
        self.queued += other.queued;
        self.fetched_bytes += other.fetched_bytes;
    }
}

/// Runs each worker on a thread of its own. A call of a worker is one operation. Meanwhile, the
/// calling thread calls `watch` every 50 ms.
///
/// # Errors
///
/// An error of a worker or of `watch` stops all threads, and is returned.
///
/// # Panics
///
/// If a worker panics.
pub fn run<E: From<Error> + Send>(
    plan: &Plan,
    workers: Vec<impl FnMut() -> Result<Kind, E> + Send>,
    watch: impl FnMut() -> Result<(), E>,
) -> Result<Run, E> {
    let workers = workers.into_iter().map(|mut worker| move || std::future::ready(worker()));
    run_async(plan, workers.collect(), watch)
}

/// Like [`run`], for workers that return each operation as a future.
pub(crate) fn run_async<E: From<Error> + Send, F: Future<Output = Result<Kind, E>>>(
    plan: &Plan,
    mut workers: Vec<impl FnMut() -> F + Send>,
    mut watch: impl FnMut() -> Result<(), E>,
) -> Result<Run, E> {
    let shared = &Shared::new(*plan);
    // A thread without an operation would end at once, and that work would delay the others.
    if plan.rate.is_some() {
        workers.truncate(usize::try_from(shared.scheduled().max(1)).unwrap_or(usize::MAX));
    }
    let thread_count = workers.len();

    std::thread::scope(|scope| {
        // Nothing is sent. The channels close when the last thread is ready, and when it has ended.
        let (starting, ready) = mpsc::channel::<()>();
        let (alive, ended) = mpsc::channel::<()>();
        let spawn = |(thread, worker): (usize, _)| {
            // This divides 10 operations in flight among 4 threads as 2, 2, 3 and 3.
            let in_flight = ((plan.in_flight + thread) / thread_count).max(1);
            let starting = starting.clone();
            let alive = alive.clone();
            let spawned = std::thread::Builder::new().spawn_scoped(scope, move || {
                let _alive = alive;
                let tasks = Tasks::new(in_flight);
                drop(starting);
                shared.work(tasks, worker).inspect_err(|_| shared.stop())
            });
            spawned.map_err(|source| Error::System { what: "a thread", source }.into())
        };
        let threads = watch().and_then(|()| workers.into_iter().enumerate().map(spawn).collect());
        drop(starting);
        drop(alive);

        // Otherwise the time in which threads start would count as latency of the store.
        let _ = ready.recv();

        // The threads that exist must be released even if another could not be started.
        let threads: Result<Vec<_>, E> = threads.inspect_err(|_| shared.stop());
        let before = other_load::Sample::now();
        shared.start.get_or_init(Instant::now);
        let threads = threads?;

        while ended.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
            watch().inspect_err(|_| shared.stop())?;
        }
        let after = other_load::Sample::now();

        let ends = threads.into_iter().map(|thread| thread.join().expect("workers do not panic"));
        Ok(shared.conclude(ends.collect::<Result<_, E>>()?, &before, &after))
    })
}

/// The state that the threads of a run share.
struct Shared {
    plan: Plan,
    start: OnceLock<Instant>,
    is_stopped: AtomicBool,
    /// At a fixed rate, the number of the next operation.
    next: AtomicU64,
    /// The latencies of the operations that have ended in each interval.
    intervals: Vec<Mutex<Latencies>>,
}

/// The results that a thread adds at its end.
struct ThreadEnd {
    took: Duration,
    time: ThreadTime,
    calls: Latencies,
}

/// When an operation should have begun and when it did, counted from the start of the run.
#[derive(Clone, Copy, Default)]
struct Begin {
    intended: Duration,
    actual: Duration,
}

/// The latencies that one thread has not yet added to the shared ones.
struct Recorder<'a> {
    shared: &'a Shared,
    interval: usize,
    interval_end: Duration,
    latencies: Latencies,
    calls: Latencies,
}

impl<'a> Recorder<'a> {
    fn new(shared: &'a Shared) -> Self {
        Recorder {
            shared,
            interval: 0,
            interval_end: shared.interval_len(),
            latencies: Latencies::new(),
            calls: Latencies::new(),
        }
    }

    fn record(&mut self, kind: Kind, begin: Begin, now: Duration) {
        if now >= self.interval_end {
            self.publish();
            let interval_len = self.shared.interval_len();
            self.interval = now.div_duration_f64(interval_len) as usize;
            self.interval_end = interval_len * (self.interval as u32 + 1);
        }

        record(&mut self.latencies.0[kind as usize], now - begin.intended);
        if self.shared.plan.rate.is_some() {
            record(&mut self.calls.0[kind as usize], now - begin.actual);
        }
    }

    /// Moves the latencies to their interval. The last interval also gets all that end later.
    fn publish(&mut self) {
        let intervals = &self.shared.intervals;
        let interval = &intervals[self.interval.min(intervals.len() - 1)];
        interval.lock().expect("workers do not panic").take(&mut self.latencies);
    }
}

impl Shared {
    fn new(plan: Plan) -> Shared {
        let of_round = ((plan.time / plan.rounds).div_duration_f64(TICK) as u32)
            .clamp(1, ROUND_INTERVALS_MAX.min(RUN_INTERVALS_MAX / plan.rounds));
        Shared {
            plan,
            start: OnceLock::new(),
            is_stopped: AtomicBool::new(false),
            next: AtomicU64::new(0),
            intervals: (0..of_round * plan.rounds).map(|_| Mutex::new(Latencies::new())).collect(),
        }
    }

    fn stop(&self) {
        self.is_stopped.store(true, Relaxed);
    }

    fn interval_len(&self) -> Duration {
        self.plan.time / self.intervals.len() as u32
    }

    /// The main function of a thread.
    fn work<E, F: Future<Output = Result<Kind, E>>>(
        &self,
        mut tasks: Tasks<F, Begin>,
        mut worker: impl FnMut() -> F,
    ) -> Result<ThreadEnd, E> {
        let Plan { time, operations_max, rate, .. } = self.plan;
        let mut recorder = Recorder::new(self);
        let mut idle = Duration::ZERO;
        let mut due = None;

        // On a busy machine a short run can be over before a thread starts. It still runs once.
        let mut left = operations_max.max(1);
        let end = if rate.is_some() { time + time.min(CATCH_UP_MAX) } else { time };
        let start = *self.start.wait();

        while !self.is_stopped.load(Relaxed) {
            let now = start.elapsed();
            if due.is_none() && left > 0 && tasks.has_room() {
                due = self.take_next(now);
                left = if due.is_some() { left - 1 } else { 0 };
            }
            if due.is_none() && tasks.is_empty() {
                break;
            }

            // Operations that have ended come first, so that new ones do not add to their latency.
            let wait = due.map_or(TICK, |due| due.saturating_sub(now).min(TICK));
            let ended = if let Some(slot) = tasks.next_woken(wait) {
                tasks.poll(slot)
            } else if let Some(intended) = due.take_if(|_| wait.is_zero()) {
                tasks.start(Begin { intended, actual: now }, worker())
            } else {
                idle += if tasks.is_empty() { wait } else { Duration::ZERO };
                None
            };

            if let Some((begin, kind)) = ended {
                let now = start.elapsed();
                recorder.record(kind?, begin, now);
                left = if now < end { left } else { 0 };
            }
        }

        let took = start.elapsed();
        recorder.publish();
        let time = ThreadTime::of_this_thread(took.saturating_sub(idle));
        Ok(ThreadEnd { took, time, calls: recorder.calls })
    }

    /// Takes the next operation, and returns when it is due. Returns `None` if none is left.
    fn take_next(&self, now: Duration) -> Option<Duration> {
        if self.plan.rate.is_none() {
            return Some(now);
        }
        let number = self.next.fetch_add(1, Relaxed);
        (number < self.scheduled()).then(|| self.due(number))
    }

    /// Returns when an operation of the schedule is due.
    fn due(&self, number: u64) -> Duration {
        let rate = self.plan.rate.expect("only a fixed rate has a schedule");
        Duration::from_secs_f64(number as f64 / rate as f64)
    }

    /// Returns the number of operations that fall due in the run, or 0 without a fixed rate.
    fn scheduled(&self) -> u64 {
        (self.plan.rate.unwrap_or(0) as f64 * self.plan.time.as_secs_f64()).round() as u64
    }

    fn conclude(
        &self,
        ends: Vec<ThreadEnd>,
        before: &other_load::Sample,
        after: &other_load::Sample,
    ) -> Run {
        let mut run = Run {
            rounds: Vec::new(),
            calls: Latencies::new(),
            intervals: Vec::new(),
            skipped: 0,
            // At a fixed rate, the threads leave as soon as nothing more will fall due.
            took: if self.plan.rate.is_some() { self.plan.time } else { Duration::ZERO },
            process_time: after.own_time - before.own_time,
            other_share: after.other_share_since(before),
            threads: ThreadTime::default(),
        };
        for mut end in ends {
            run.took = run.took.max(end.took);
            run.threads.add(end.time);
            run.calls.take(&mut end.calls);
        }

        let round_len = self.plan.time / self.plan.rounds;
        let mut interval_end = Duration::ZERO;
        for intervals in self.intervals.chunks(self.intervals.len() / self.plan.rounds as usize) {
            let mut latencies = Latencies::new();
            for interval in intervals {
                let mut of_interval = interval.lock().expect("workers do not panic");
                interval_end += self.interval_len();
                run.intervals.extend(Interval::of(interval_end, &of_interval.of(None)));
                latencies.take(&mut of_interval);
            }
            let counts = latencies.0.each_ref().map(Histogram::len);
            run.rounds.push(Round { latencies, counts, took: round_len });
        }

        // The last round ends with the last operation.
        let last = run.rounds.last_mut().expect("a run has a round");
        last.took = run.took.saturating_sub(round_len * (self.plan.rounds - 1));
        self.add_overdue(&mut run);
        run
    }

    /// Records how long the operations that were never started have waited. Their kinds are not
    /// known, so they are divided like those of the completed operations.
    fn add_overdue(&self, run: &mut Run) {
        let [reads, writes] = [Kind::Read, Kind::Write].map(|kind| run.count(kind));
        let completed = reads + writes;
        run.skipped = self.scheduled().saturating_sub(completed);
        let last = run.rounds.last_mut().expect("a run has a round");
        let [of_reads, of_writes] = &mut last.latencies.0;

        let group_len = run.skipped.div_ceil(OVERDUE_GROUPS_MAX).max(1);
        let reads_before = |number| (number as f64 * (reads as f64 / completed as f64)) as u64;
        for first in (completed..self.scheduled()).step_by(group_len as usize) {
            let count = group_len.min(self.scheduled() - first);
            let read_count = count.min(reads_before(first + count) - reads_before(first));
            let waited = run.took.saturating_sub(self.due(first));
            for (latencies, count) in
                [(&mut *of_reads, read_count), (of_writes, count - read_count)]
            {
                if count > 0 {
                    record_many(latencies, waited, count);
                }
            }
        }
    }
}

/// Runs `work` on `threads` threads, passing each its index, and returns their results.
pub(crate) fn in_parallel<T: Send>(
    threads: usize,
    work: impl Fn(usize) -> Result<T, Error> + Sync,
) -> Result<Vec<T>, Error> {
    let work = &work;
    std::thread::scope(|scope| {
        let threads: Vec<_> =
            (0..threads).map(|thread| scope.spawn(move || work(thread))).collect();
        threads.into_iter().map(|thread| thread.join().expect("benchmarks do not panic")).collect()
    })
}

#[cfg(test)]
mod tests {
    use std::thread::ThreadId;

    use super::*;

    const FOR_EVER: Plan = Plan::lasting(Duration::from_secs(3600));

    fn unwatched() -> Result<(), Error> {
        Ok(())
    }

    /// Runs 100 operations in 100 ms, of which the first takes `stall`.
    fn stalled(stall: Duration) -> Run {
        let plan =
            Plan { rounds: 5, rate: Some(1000), ..Plan::lasting(Duration::from_millis(100)) };
        let mut stall = Some(stall);
        let worker = move || {
            std::thread::sleep(stall.take().unwrap_or_default());
            Ok(Kind::Write)
        };
        run(&plan, vec![worker], unwatched).unwrap()
    }

    /// Regression: a stall of 1 s gave a p99 of 948 ms, but one of 5 s gave 11 ms. The bounds here
    /// follow from the sleep, however slow the machine is.
    #[test]
    fn a_stall_delays_all_operations_that_fall_due_during_it() {
        for stall in [90, 400].map(Duration::from_millis) {
            let run = stalled(stall);
            let latencies = run.latencies(None);
            assert_eq!(latencies.len(), 100);
            assert_eq!(run.count(Kind::Write) + run.skipped, 100);

            // Half of the operations were due within the first 50 ms.
            let median = Duration::from_nanos(latencies.value_at_quantile(0.5));
            assert!(median >= stall - Duration::from_millis(51), "{stall:?}: {median:?}");
        }
    }

    /// Regression: the delay of the timer made a read of 1.4 us look like one of 76 us.
    #[test]
    fn the_time_of_a_call_excludes_the_wait_for_its_turn() {
        let shared = Shared::new(Plan { rate: Some(1), ..FOR_EVER });
        let mut recorder = Recorder::new(&shared);
        let begin = Begin { intended: Duration::ZERO, actual: Duration::from_nanos(75) };
        recorder.record(Kind::Read, begin, Duration::from_nanos(77));
        assert_eq!((recorder.latencies.of(None).max(), recorder.calls.of(None).max()), (77, 2));
        assert!(Speed::of(&[stalled(Duration::ZERO)], None).call.is_some());
    }

    #[test]
    fn the_threads_together_have_as_many_operations_in_flight_as_planned() {
        let in_flight = &AtomicU64::new(0);
        let peak = &AtomicU64::new(0);
        let worker = || async {
            peak.fetch_max(in_flight.fetch_add(1, Relaxed) + 1, Relaxed);
            std::future::pending().await
        };
        let watch = || if peak.load(Relaxed) < 10 { Ok(()) } else { Err(Error::Interrupted) };
        assert!(run_async(&Plan { in_flight: 10, ..FOR_EVER }, vec![worker; 4], watch).is_err());
        assert_eq!(peak.load(Relaxed), 10);
    }

    /// Dropping it would hide every stall that is longer than the run.
    #[test]
    fn an_operation_that_ends_after_the_deadline_is_counted() {
        let stall = Duration::from_millis(20);
        let worker = || {
            std::thread::sleep(stall);
            Ok(Kind::Write)
        };
        let run = run(&Plan::lasting(stall / 10), vec![worker], unwatched).unwrap();
        assert_eq!(run.count(Kind::Write), 1);
        assert!(u128::from(run.latencies(None).max()) >= stall.as_nanos());
    }

    #[test]
    fn the_error_of_one_worker_stops_the_others() {
        let worker = |fails| move || if fails { Err(Error::Interrupted) } else { Ok(Kind::Read) };
        assert!(run(&FOR_EVER, vec![worker(false), worker(true)], unwatched).is_err());
    }

    #[test]
    fn an_error_of_the_watcher_stops_workers_that_wait_for_their_turn() {
        let has_begun = AtomicBool::new(false);
        let worker = || {
            has_begun.store(true, Relaxed);
            Ok(Kind::Read)
        };
        let watch = || if has_begun.load(Relaxed) { Err(Error::Interrupted) } else { Ok(()) };
        assert!(run(&Plan { rate: Some(1), ..FOR_EVER }, vec![worker; 3], watch).is_err());
    }

    /// Regression: 1,000 threads without an operation raised the median latency to 0.5 s.
    #[test]
    fn a_fixed_rate_starts_no_more_threads_than_it_has_operations() {
        struct Witness<'a>(ThreadId, &'a AtomicU64);
        impl Drop for Witness<'_> {
            fn drop(&mut self) {
                self.1.fetch_add(u64::from(std::thread::current().id() != self.0), Relaxed);
            }
        }

        // A worker is dropped by the thread that has run it.
        let started = AtomicU64::new(0);
        let worker = |_| {
            let witness = Witness(std::thread::current().id(), &started);
            move || {
                std::hint::black_box(&witness);
                Ok(Kind::Read)
            }
        };
        let plan = Plan { time: Duration::from_millis(2), rate: Some(1000), ..FOR_EVER };
        run(&plan, (0..10).map(worker).collect(), unwatched).unwrap();
        assert_eq!(started.load(Relaxed), 2);
    }
}
