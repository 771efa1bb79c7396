//! Runs a closed-loop load and records its latencies: each thread starts its next write as soon as
//! the previous one has returned.
//!
//! Latencies are recorded in nanoseconds with three significant digits and shown in microseconds.
//! Each thread has its own histogram, and the histograms are merged at the end.
//!
//! The measurements of the raw disk, of the durability levels and of the scaling all use `run`. A
//! "write" here is any operation that they pass in, which may also be a batch or a read.

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use rustix::time::{ClockId, clock_gettime};
use strandline_toolkit::error::Result;
use strandline_toolkit::interrupt;

/// The highest latency that can be recorded: one hour in nanoseconds.
const TIME_MAX: u64 = 3_600_000_000_000;
/// The significant digits of a recorded latency.
const DIGITS: u8 = 3;

/// The size of a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    pub(super) threads: usize,
    pub(super) time: Duration,
    /// A thread stops early after this many writes.
    pub(super) writes_max: u64,
}

/// The latencies of a run.
#[derive(Debug)]
pub(super) struct Times {
    latencies: Histogram<u64>,
    /// The time until the last write completed.
    pub(super) took: Duration,
    /// The processor time of the whole process during that time.
    pub(super) process_time: Duration,
    /// The sum over all threads of the load.
    pub(super) threads: ThreadTime,
}

/// How one or more threads spent their time. They were asleep for `total - running - queued`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ThreadTime {
    pub(super) total: Duration,
    pub(super) running: Duration,
    /// The time in which they were ready to run, but all processors were busy.
    pub(super) queued: Duration,
}

impl ThreadTime {
    /// Returns the time of the calling thread, which began at `start`.
    fn of_this_thread(start: Instant) -> ThreadTime {
        // The second field is the time in the run queue. Without it, that time counts as sleep.
        let counters = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
        let queued_nanos = counters.split(' ').nth(1).and_then(|field| field.parse().ok());
        ThreadTime {
            running: processor_time(ClockId::ThreadCPUTime),
            queued: Duration::from_nanos(queued_nanos.unwrap_or(0)),
            total: start.elapsed(),
        }
    }

    fn add(&mut self, other: ThreadTime) {
        self.total += other.total;
        self.running += other.running;
        self.queued += other.queued;
    }
}

/// Reads the clock of the process or of the calling thread.
fn processor_time(clock: ClockId) -> Duration {
    clock_gettime(clock).try_into().expect("processor time is not negative")
}

impl Times {
    /// Returns a quantile of the latencies in microseconds, with one decimal.
    pub(super) fn micros_at(&self, quantile: f64) -> f64 {
        (self.latencies.value_at_quantile(quantile) / 100) as f64 / 10.0
    }

    /// Returns the number of writes.
    pub(super) fn count(&self) -> u64 {
        self.latencies.len()
    }
}

/// Runs every thread of the plan. `open` gets the number of a thread and returns its writer, which
/// gets the number of each write.
///
/// # Errors
///
/// Returns the first error of any thread, or an error after an interrupt.
pub(super) fn run<W: FnMut(u64) -> Result<()>>(
    plan: &Plan,
    open: impl Fn(usize) -> Result<W> + Sync,
) -> Result<Times> {
    let empty = Histogram::new_with_bounds(1, TIME_MAX, DIGITS).expect("the bounds are valid");
    let started = Instant::now();
    let process_time_before = processor_time(ClockId::ProcessCPUTime);
    let results = in_parallel(plan.threads, |thread| {
        let thread_started = Instant::now();
        let mut latencies = empty.clone();
        let mut write = open(thread)?;

        // On a busy machine a short run can be over before a thread starts. It still writes once.
        loop {
            let began = Instant::now();
            write(latencies.len())?;
            latencies.saturating_record(began.elapsed().as_nanos() as u64);

            interrupt::check()?;
            if began >= started + plan.time || latencies.len() >= plan.writes_max {
                return Ok((latencies, ThreadTime::of_this_thread(thread_started)));
            }
        }
    })?;

    let took = started.elapsed();
    let process_time = processor_time(ClockId::ProcessCPUTime) - process_time_before;
    let mut times = Times { latencies: empty, took, process_time, threads: ThreadTime::default() };
    for (latencies, thread) in results {
        times.latencies += latencies;
        times.threads.add(thread);
    }
    Ok(times)
}

/// Runs `work` on `threads` threads, passing each its index, and returns their results.
pub(super) fn in_parallel<T: Send>(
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
