//! Schedules writes, records their latencies and builds the report.
//!
//! Latencies are recorded in nanoseconds with three significant digits and shown in microseconds.
//! Each thread has its own histogram, and the histograms are merged at the end.

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use super::facts::Facts;
use crate::error::{Error, Result};
use crate::harness::interrupt;

/// The highest latency that can be recorded: one hour in nanoseconds.
const TIME_MAX: u64 = 3_600_000_000_000;
/// The significant digits of a recorded latency.
const DIGITS: u8 = 3;
/// Sleeping can overshoot by this much, so the end of a wait yields instead.
const SLEEP_SLACK: Duration = Duration::from_micros(100);
/// The longest sleep between checks for an interrupt.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The name and quantile of each reported latency.
const QUANTILES: [(&str, f64); 5] = [
    ("p50_us", 0.5),
    ("p90_us", 0.9),
    ("p99_us", 0.99),
    ("p99_9_us", 0.999),
    ("p99_99_us", 0.9999),
];

/// The size of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    /// The number of threads.
    pub(crate) threads: usize,
    /// The duration.
    pub(crate) time: Duration,
    /// The total writes per second, if limited.
    pub(crate) rate: Option<u64>,
}

/// The schedule of one thread's writes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pace {
    ends: Instant,
    /// The interval between writes, or `None` without a rate.
    step: Option<Duration>,
    /// The scheduled start of the next write.
    due: Instant,
    /// Whether [`wait`](Self::wait) has returned a write.
    has_started: bool,
}

impl Pace {
    /// Creates the schedule of the given thread, which sends `batch` writes at a time.
    pub(crate) fn new(plan: &Plan, started: Instant, thread: usize, batch: u64) -> Pace {
        let threads = u32::try_from(plan.threads).expect("few threads");
        let batch = u32::try_from(batch).expect("small batches");
        let between = |rate: u64| {
            let nanos = 1_000_000_000 * u128::from(threads) * u128::from(batch) / u128::from(rate);
            Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
        };
        let step = plan.rate.map(between);
        // Stagger the threads so that their writes do not arrive in bursts.
        let offset = step.map_or(Duration::ZERO, |step| step / threads);
        let due = started + offset * u32::try_from(thread).expect("few threads");
        Pace { ends: started + plan.time, step, due, has_started: false }
    }

    /// If the next write is due, returns its scheduled start and advances the schedule.
    pub(crate) fn take_due(&mut self) -> Option<Instant> {
        let now = Instant::now();
        let Some(step) = self.step else { return Some(now) };
        if self.due > now {
            return None;
        }
        let due = self.due;
        self.due += step;
        Some(due)
    }

    /// Returns the time until the next write is due.
    pub(crate) fn until_due(&self) -> Duration {
        match self.step {
            Some(_) => self.due.saturating_duration_since(Instant::now()),
            None => Duration::ZERO,
        }
    }

    /// Waits until the next write is due and returns its scheduled start, or `None` at the end of
    /// the run.
    pub(crate) fn wait(&mut self) -> Option<Instant> {
        // On a busy machine, a short run can be over before its threads have started.
        if self.step.is_none() && !std::mem::replace(&mut self.has_started, true) {
            return Some(Instant::now());
        }

        loop {
            if self.is_over() {
                return None;
            }
            if let Some(due) = self.take_due() {
                return Some(due);
            }
            match self.until_due().saturating_sub(SLEEP_SLACK) {
                Duration::ZERO => std::thread::yield_now(),
                time => std::thread::sleep(time.min(POLL_INTERVAL)),
            }
        }
    }

    /// Returns whether the run has ended or was interrupted.
    pub(crate) fn is_over(&self) -> bool {
        Instant::now() >= self.ends || interrupt::check().is_err()
    }
}

/// A histogram of write latencies.
#[derive(Clone, Debug)]
pub(crate) struct Times(Histogram<u64>);

impl Times {
    /// Creates an empty histogram.
    pub(crate) fn new() -> Times {
        let histogram = Histogram::new_with_bounds(1, TIME_MAX, DIGITS);
        Times(histogram.expect("the bounds are valid"))
    }

    /// Records a write that was scheduled for `due` and has just completed.
    pub(crate) fn note(&mut self, due: Instant) {
        let nanos = u64::try_from(due.elapsed().as_nanos()).unwrap_or(TIME_MAX);
        self.0.saturating_record(nanos);
    }

    fn add(&mut self, other: &Times) {
        self.0.add(&other.0).expect("equal bounds");
    }

    /// Returns a quantile of the latencies in microseconds.
    pub(crate) fn micros_at(&self, quantile: f64) -> f64 {
        micros(self.0.value_at_quantile(quantile))
    }

    /// Returns the number of recorded writes.
    pub(crate) fn count(&self) -> u64 {
        self.0.len()
    }
}

/// Runs `work` on every thread of the plan. Returns the merged latencies and the time until the
/// last write completed.
///
/// # Errors
///
/// Returns the first error of any thread, or [`Error::Interrupted`].
pub(crate) fn run(
    plan: &Plan,
    batch: u64,
    work: &(dyn Fn(usize, &mut Pace, &mut Times) -> Result<()> + Sync),
) -> Result<(Times, Duration)> {
    let started = Instant::now();
    let results: Vec<Result<Times>> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..plan.threads)
            .map(|thread| {
                scope.spawn(move || {
                    let mut times = Times::new();
                    let mut pace = Pace::new(plan, started, thread, batch);
                    work(thread, &mut pace, &mut times)?;
                    Ok(times)
                })
            })
            .collect();
        threads.into_iter().map(|thread| thread.join().expect("benchmarks do not panic")).collect()
    });
    let took = started.elapsed();
    interrupt::check()?;

    let mut all = Times::new();
    for times in results {
        all.add(&times?);
    }
    match all.count() {
        0 => Err(Error::Usage { reason: "no write completed: try --seconds 10".into() }),
        _ => Ok((all, took)),
    }
}

/// Counters of the write-ahead log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counted {
    /// The number of durable writes.
    pub(crate) syncs: u64,
    /// The bytes sent to the device.
    pub(crate) device_bytes: u64,
}

impl Counted {
    /// Returns the increase since `before`.
    pub(crate) fn since(self, before: Counted) -> Counted {
        Counted {
            syncs: self.syncs.saturating_sub(before.syncs),
            device_bytes: self.device_bytes.saturating_sub(before.device_bytes),
        }
    }
}

/// The result of a write benchmark.
#[derive(Debug)]
pub(crate) struct Report {
    /// The name of the benchmark.
    pub(crate) target: &'static str,
    /// Additional results in display order.
    pub(crate) facts: Vec<(&'static str, serde_json::Value)>,
    /// The latencies.
    pub(crate) times: Times,
    /// The duration of the run.
    pub(crate) took: Duration,
    /// The log's counters, if available.
    pub(crate) counted: Option<Counted>,
    /// Bytes of keys and values written.
    pub(crate) payload_bytes: u64,
}

impl Report {
    fn pairs(&self) -> Vec<(&'static str, serde_json::Value)> {
        let millis = u64::try_from(self.took.as_millis()).unwrap_or(u64::MAX).max(1);
        let mut pairs = vec![("bench", self.target.into())];
        pairs.extend(self.facts.iter().cloned());
        pairs.push(("ops", self.times.count().into()));
        pairs.push(("took_ms", millis.into()));
        pairs.push(("ops_per_s", (self.times.count().saturating_mul(1000) / millis).into()));
        for (name, quantile) in QUANTILES {
            pairs.push((name, self.times.micros_at(quantile).into()));
        }
        pairs.push(("max_us", micros(self.times.0.max()).into()));
        pairs.push(("syncs", self.counted.map(|counted| counted.syncs).into()));
        pairs.push(("device_bytes", self.counted.map(|counted| counted.device_bytes).into()));
        pairs.push(("payload_bytes", self.payload_bytes.into()));
        pairs
    }

    /// Returns the results for display.
    pub(crate) fn facts(&self) -> Facts {
        Facts { pairs: self.pairs(), good: true }
    }
}

/// Converts nanoseconds to microseconds with one decimal.
fn micros(nanos: u64) -> f64 {
    f64::from(u32::try_from(nanos / 100).unwrap_or(u32::MAX)) / 10.0
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAN: Plan = Plan { threads: 4, time: Duration::from_secs(3600), rate: Some(1000) };

    #[test]
    fn a_late_write_keeps_its_scheduled_start() {
        let started = Instant::now().checked_sub(Duration::from_secs(1)).unwrap();
        let mut pace = Pace::new(&PLAN, started, 1, 1);
        assert_eq!(pace.take_due(), Some(started + Duration::from_millis(1)));
        assert_eq!(
            pace.take_due(),
            Some(started + Duration::from_millis(5)),
            "a quarter of the rate"
        );
    }

    #[test]
    fn nothing_is_due_before_its_time() {
        let started = Instant::now() + Duration::from_secs(3600);
        assert_eq!(Pace::new(&PLAN, started, 0, 1).take_due(), None);
        let fast = Plan { rate: None, ..PLAN };
        assert!(Pace::new(&fast, started, 0, 1).take_due().is_some(), "as fast as possible");
    }

    #[test]
    fn the_report_has_the_fields_that_scripts_use() {
        let mut times = Times::new();
        times.0.saturating_record(1_500);
        let report = Report {
            target: "server",
            facts: vec![("threads", 1.into())],
            times,
            took: Duration::from_millis(500),
            counted: None,
            payload_bytes: 256,
        };
        let json = report.facts().json();
        assert_eq!(json["ops_per_s"], 2);
        assert_eq!(json["p99_us"], 1.5);
        assert!(json["syncs"].is_null() && json["device_bytes"].is_null());
        assert_eq!(json["payload_bytes"], 256);
        let table = report.facts().table();
        assert!(table.contains("p99.99 ") && table.contains("1.5 us"), "{table}");
    }
}
