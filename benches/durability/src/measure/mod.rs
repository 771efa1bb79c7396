//! Runs one round of a load on several threads, and records its latencies.
//!
//! Without a rate, each thread starts its next operation as soon as the previous one has returned.
//! With a rate, operation `n` is due at `start + n / rate`, and the next free thread runs it. Its
//! latency counts from that moment, so a stall delays all operations that fall due during it.
//!
//! The clock starts once all threads are ready. A round is divided into *intervals*, each with its
//! own histograms, which show latency over time. A thread records into histograms of its own, and
//! adds them to those of an interval when that has ended.

pub(crate) mod other_load;
mod speed;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use rustix::time::{ClockId, clock_gettime};
use strandline_cli_common::error::{Error, Result};

pub(crate) use speed::{Interval, Speed, median};

/// The significant digits of a recorded latency.
const DIGITS: u8 = 2;
/// How often the calling thread looks for a reason to stop. It is also the shortest interval.
const TICK: Duration = Duration::from_millis(50);
const INTERVALS_MAX: u128 = 60;
/// The longest time after the end of a round in which overdue operations are still started.
const CATCH_UP_MAX: Duration = Duration::from_secs(2);

/// The size of a round.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    pub time: Duration,
    /// A thread stops early after this many operations.
    pub operations_max: u64,
    /// The operations per second of all threads together.
    pub rate: Option<u64>,
}

/// The kinds of operations whose latencies are kept apart.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    Read,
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

/// Returns a histogram that grows as needed.
fn histogram() -> Histogram<u64> {
    Histogram::new(DIGITS).expect("the precision is valid")
}

fn record(histogram: &mut Histogram<u64>, time: Duration) {
    histogram.record(time.as_nanos() as u64).expect("the histogram grows");
}

/// The measurements of a round.
#[derive(Debug)]
pub(crate) struct Round {
    latencies: Latencies,
    /// At a fixed rate, the times from the intended to the actual starts.
    start_delays: Histogram<u64>,
    intervals: Vec<Interval>,
    /// At a fixed rate, the operations that were due, but were never started.
    pub skipped: u64,
    /// The time until the last operation completed.
    pub took: Duration,
    /// The processor time of the whole process during that time.
    pub process_time: Duration,
    /// The share of the machine's processors that other programs used. See [`other_load`].
    pub other_share: f64,
    /// The sum over all threads of the load.
    pub threads: ThreadTime,
}

impl Round {
    pub(crate) fn count(&self, kind: Kind) -> u64 {
        self.latencies.0[kind as usize].len()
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
            running: processor_time(ClockId::ThreadCPUTime),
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

/// Reads the clock of the process or of the calling thread.
fn processor_time(clock: ClockId) -> Duration {
    clock_gettime(clock).try_into().expect("processor time is not negative")
}

/// Runs each worker on a thread of its own. A call of a worker is one operation. Meanwhile, the
/// calling thread calls `watch` every [`TICK`].
///
/// # Errors
///
/// An error of a worker or of `watch` stops all threads, and is returned.
pub(crate) fn run<W: FnMut() -> Result<Kind> + Send>(
    plan: &Plan,
    mut workers: Vec<W>,
    watch: impl Fn() -> Result<()>,
) -> Result<Round> {
    let shared = &Shared::new(*plan);
    // A thread without an operation would end at once, and that work would delay the others.
    if plan.rate.is_some() {
        workers.truncate(usize::try_from(shared.scheduled().max(1)).unwrap_or(usize::MAX));
    }

    std::thread::scope(|scope| {
        // Nothing is sent. The channels close when the last thread is ready, and when it has ended.
        let (starting, ready) = mpsc::channel::<()>();
        let (alive, ended) = mpsc::channel::<()>();
        let spawn = |worker| {
            let starting = starting.clone();
            let alive = alive.clone();
            let spawned = std::thread::Builder::new().spawn_scoped(scope, move || {
                let _alive = alive;
                drop(starting);
                shared.work(worker).inspect_err(|_| shared.stop())
            });
            spawned.map_err(|source| Error::System { what: "a thread", source })
        };
        let threads = watch().and_then(|()| workers.into_iter().map(spawn).collect());
        drop(starting);
        drop(alive);

        // Otherwise the time in which threads start would count as latency of the store.
        let _ = ready.recv();

        // The threads that exist must be released even if another could not be started.
        let threads: Result<Vec<_>> = threads.inspect_err(|_| shared.stop());
        let before = other_load::Sample::now();
        shared.start.get_or_init(Instant::now);
        let threads = threads?;

        while ended.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
            watch().inspect_err(|_| shared.stop())?;
        }
        let after = other_load::Sample::now();

        let ends = threads.into_iter().map(|thread| thread.join().expect("workers do not panic"));
        Ok(shared.conclude(ends.collect::<Result<_>>()?, &before, &after))
    })
}

/// What the threads of a round share.
struct Shared {
    plan: Plan,
    start: OnceLock<Instant>,
    is_stopped: AtomicBool,
    /// At a fixed rate, the number of the next operation.
    next: AtomicU64,
    /// The latencies of the operations that have ended in each interval.
    intervals: Vec<Mutex<Latencies>>,
}

/// What a thread has to add at its end.
struct ThreadEnd {
    took: Duration,
    time: ThreadTime,
    start_delays: Histogram<u64>,
}

impl Shared {
    fn new(plan: Plan) -> Shared {
        let count = (plan.time.as_nanos() / TICK.as_nanos()).clamp(1, INTERVALS_MAX);
        Shared {
            plan,
            start: OnceLock::new(),
            is_stopped: AtomicBool::new(false),
            next: AtomicU64::new(0),
            intervals: (0..count).map(|_| Mutex::new(Latencies::new())).collect(),
        }
    }

    fn stop(&self) {
        self.is_stopped.store(true, Relaxed);
    }

    fn interval_len(&self) -> Duration {
        self.plan.time / self.intervals.len() as u32
    }

    /// The main function of a thread.
    fn work(&self, mut worker: impl FnMut() -> Result<Kind>) -> Result<ThreadEnd> {
        let Plan { time, operations_max, rate } = self.plan;
        let mut latencies = Latencies::new();
        let mut start_delays = histogram();
        let mut idle = Duration::ZERO;
        let mut interval = 0;
        let interval_len = self.interval_len();
        let mut interval_end = interval_len;

        // Without time to catch up, a stall at the end of a round would hide those that it delays.
        let end = if rate.is_some() { time + time.min(CATCH_UP_MAX) } else { time };
        let start = *self.start.wait();

        // On a busy machine a short round can be over before a thread starts. It still runs once.
        for _ in 0..operations_max.max(1) {
            let mut began = start.elapsed();
            if let Some(rate) = rate {
                let Some(due) = self.await_next(start, rate) else { break };
                idle += due.saturating_sub(began);
                record(&mut start_delays, start.elapsed().saturating_sub(due));
                began = due;
            }

            let kind = worker()?;
            let now = start.elapsed();
            if now >= interval_end {
                self.publish(interval, &mut latencies);
                interval = now.div_duration_f64(interval_len) as usize;
                interval_end = interval_len * (interval as u32 + 1);
            }
            record(&mut latencies.0[kind as usize], now.saturating_sub(began));

            if now >= end || self.is_stopped.load(Relaxed) {
                break;
            }
        }

        let took = start.elapsed();
        self.publish(interval, &mut latencies);
        let time = ThreadTime::of_this_thread(took.saturating_sub(idle));
        Ok(ThreadEnd { took, time, start_delays })
    }

    /// Takes the next operation of the schedule, and sleeps until it is due. Returns that time, or
    /// `None` if the round is over.
    fn await_next(&self, start: Instant, rate: u64) -> Option<Duration> {
        let number = self.next.fetch_add(1, Relaxed);
        if number >= self.scheduled() {
            return None;
        }

        let due = Duration::from_secs_f64(number as f64 / rate as f64);
        while let Some(left) = due.checked_sub(start.elapsed()) {
            if self.is_stopped.load(Relaxed) {
                return None;
            }
            std::thread::sleep(left.min(TICK));
        }
        Some(due)
    }

    /// Returns the number of operations that fall due in the round, or 0 without a fixed rate.
    fn scheduled(&self) -> u64 {
        (self.plan.rate.unwrap_or(0) as f64 * self.plan.time.as_secs_f64()).round() as u64
    }

    /// Moves a thread's latencies to an interval. The last interval also gets all that end later.
    fn publish(&self, interval: usize, latencies: &mut Latencies) {
        let interval = &self.intervals[interval.min(self.intervals.len() - 1)];
        interval.lock().expect("workers do not panic").take(latencies);
    }

    fn conclude(
        &self,
        ends: Vec<ThreadEnd>,
        before: &other_load::Sample,
        after: &other_load::Sample,
    ) -> Round {
        let mut round = Round {
            latencies: Latencies::new(),
            start_delays: histogram(),
            intervals: Vec::new(),
            skipped: 0,
            // At a fixed rate, the threads leave as soon as nothing more will fall due.
            took: if self.plan.rate.is_some() { self.plan.time } else { Duration::ZERO },
            process_time: after.own_time - before.own_time,
            other_share: after.other_share_since(before),
            threads: ThreadTime::default(),
        };
        for end in ends {
            round.took = round.took.max(end.took);
            round.threads.add(end.time);
            round.start_delays += end.start_delays;
        }

        for (number, interval) in (1..).zip(&self.intervals) {
            let mut latencies = interval.lock().expect("workers do not panic");
            round.intervals.extend(Interval::of(self.interval_len() * number, &latencies.of(None)));
            round.latencies.take(&mut latencies);
        }

        let count = round.count(Kind::Read) + round.count(Kind::Write);
        round.skipped = self.scheduled().saturating_sub(count);
        round
    }
}

/// Runs `work` on `threads` threads, passing each its index, and returns their results.
pub(crate) fn in_parallel<T: Send>(
    threads: usize,
    work: impl Fn(usize) -> Result<T> + Sync,
) -> Result<Vec<T>> {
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

    const FOR_EVER: Plan =
        Plan { time: Duration::from_secs(3600), operations_max: u64::MAX, rate: None };

    #[test]
    fn latency_at_a_fixed_rate_includes_the_wait_behind_earlier_operations() {
        // All five operations are due within 5 us, so the last waits for the four before it.
        let each = Duration::from_millis(5);
        let plan = Plan { operations_max: 5, rate: Some(1_000_000), ..FOR_EVER };
        let worker = || {
            std::thread::sleep(each);
            Ok(Kind::Write)
        };
        let round = run(&plan, vec![worker], || Ok(())).unwrap();

        assert_eq!(round.count(Kind::Write), 5);
        assert_eq!(round.skipped, 3600 * 1_000_000 - 5);
        assert!(u128::from(round.latencies.of(None).max()) > 4 * each.as_nanos());
    }

    #[test]
    fn the_error_of_one_worker_stops_the_others() {
        let worker = |fails| move || if fails { Err(Error::Interrupted) } else { Ok(Kind::Read) };
        assert!(run(&FOR_EVER, vec![worker(false), worker(true)], || Ok(())).is_err());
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
        run(&plan, (0..10).map(worker).collect(), || Ok(())).unwrap();
        assert_eq!(started.load(Relaxed), 2);
    }
}
