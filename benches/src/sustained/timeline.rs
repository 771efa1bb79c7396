//! The latencies of the writes of a sustained load, in total and for each second. The figures for
//! each second show when a store has stalled.

use std::fmt;
use std::time::{Duration, Instant};

use durability_bench::measure::{histogram, record};
use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use crate::measure::tally::f64_of;

/// Collects latencies. A write belongs to the second in which it ended, so the seconds of a stall
/// have no writes, and the one after them has the slow write.
pub(super) struct Timeline {
    start: Instant,
    all: Histogram<u64>,
    /// The writes of the current second, which is not in `seconds` yet.
    current: Histogram<u64>,
    current_max: Duration,
    seconds: Vec<Second>,
}

/// The latencies of a run, in milliseconds.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Latencies {
    pub(super) writes: u64,
    p50_ms: f64,
    p99_ms: f64,
    p999_ms: f64,
    max_ms: f64,
    each_second: Vec<Second>,
}

/// The writes that ended within one second. If there were none, all figures are 0.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Second {
    writes: u64,
    p50_ms: f64,
    max_ms: f64,
}

impl Timeline {
    pub(super) fn new(start: Instant) -> Timeline {
        Timeline {
            start,
            all: histogram(),
            current: histogram(),
            current_max: Duration::ZERO,
            seconds: Vec::new(),
        }
    }

    /// Adds a write, which must not have ended before the previous one.
    pub(super) fn add(&mut self, began: Instant, ended: Instant) {
        while (self.seconds.len() as u64) < (ended - self.start).as_secs() {
            self.end_second();
        }

        let latency = ended - began;
        record(&mut self.all, latency);
        record(&mut self.current, latency);
        // Track the maximum separately, because a histogram rounds its values.
        self.current_max = self.current_max.max(latency);
    }

    fn end_second(&mut self) {
        let max_ms = millis(std::mem::take(&mut self.current_max));
        let p50_ms = quantile_ms(&self.current, 0.5).min(max_ms);
        self.seconds.push(Second { writes: self.current.len(), p50_ms, max_ms });
        self.current.reset();
    }

    pub(super) fn finish(mut self) -> Latencies {
        self.end_second();

        let max_ms = self.seconds.iter().map(|second| second.max_ms).fold(0.0, f64::max);
        let [p50_ms, p99_ms, p999_ms] =
            [0.5, 0.99, 0.999].map(|quantile| quantile_ms(&self.all, quantile).min(max_ms));
        let writes = self.all.len();
        Latencies { writes, p50_ms, p99_ms, p999_ms, max_ms, each_second: self.seconds }
    }
}

impl fmt::Display for Latencies {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Latencies { p50_ms, p99_ms, max_ms, .. } = self;
        write!(out, "p50 {p50_ms:.1} ms, p99 {p99_ms:.1} ms, slowest {max_ms:.1} ms")
    }
}

fn quantile_ms(latencies: &Histogram<u64>, quantile: f64) -> f64 {
    millis(Duration::from_nanos(latencies.value_at_quantile(quantile)))
}

/// Rounds to whole microseconds, which keeps the JSON short.
fn millis(time: Duration) -> f64 {
    f64_of(time.as_micros() as u64) / 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_leaves_empty_seconds_and_keeps_its_exact_length() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut timeline = Timeline::new(start);
        for (began, ended) in [(0, 2), (2, 6), (6, 70_006), (70_006, 70_007)] {
            timeline.add(at(began), at(ended));
        }

        let latencies = timeline.finish();
        let seconds: Vec<_> =
            latencies.each_second.iter().map(|second| (second.writes, second.max_ms)).collect();
        assert_eq!((latencies.writes, latencies.max_ms), (4, 70_000.0));
        assert_eq!(seconds[0], (2, 4.0));
        assert_eq!(seconds[1..70], [(0, 0.0); 69]);
        assert_eq!(seconds[70..], [(2, 70_000.0)]);
    }
}
