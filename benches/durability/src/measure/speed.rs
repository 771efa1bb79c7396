//! Sums up the runs of one load as throughput and latency, with their ranges.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use super::{Kind, Run, histogram};

/// The figures of a load. The field names are those of the JSON.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Speed {
    /// The rate of the whole run, or the median of several runs.
    pub ops_per_s: f64,
    /// The percentiles of the operations of all rounds together.
    pub p50_us: f64,
    pub p99_us: f64,
    pub p99_9_us: f64,
    pub slowest_us: f64,
    pub mean_us: f64,
    /// At a fixed rate, the time of the calls alone.
    pub call: Option<Call>,
    pub rounds: Series,
    /// An estimate of the share of the throughput that other programs have cost, from 0 to 1.
    pub lost_to_other_load: f64,
}

/// The time from the actual start of an operation to its end.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Call {
    pub p50_us: f64,
    pub p99_us: f64,
    pub mean_us: f64,
}

/// The figures of each round.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Series {
    pub ops_per_s: Vec<f64>,
    /// The percentiles lack a round without an operation of the kind.
    pub p50_us: Vec<f64>,
    pub p99_us: Vec<f64>,
    pub p99_9_us: Vec<f64>,
}

/// The latencies of the operations that ended within a part of a round.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Interval {
    /// The time from the start of the first round to the end of the interval, without pauses.
    pub seconds: f64,
    pub operations: u64,
    pub p50_us: f64,
    pub p99_us: f64,
    pub slowest_us: f64,
}

impl Speed {
    /// Sums up the operations of one kind, or all operations.
    pub(crate) fn of(runs: &[Run], kind: Option<Kind>) -> Speed {
        let count = |[reads, writes]: [u64; 2]| match kind {
            Some(Kind::Read) => reads as f64,
            Some(Kind::Write) => writes as f64,
            None => (reads + writes) as f64,
        };

        let mut all = histogram();
        let mut series = Series::default();
        for round in runs.iter().flat_map(|run| &run.rounds) {
            let latencies = round.latencies.of(kind);
            series.ops_per_s.push(count(round.counts) / round.took.as_secs_f64());
            if !latencies.is_empty() {
                series.p50_us.push(micros_at(&latencies, 0.5));
                series.p99_us.push(micros_at(&latencies, 0.99));
                series.p99_9_us.push(micros_at(&latencies, 0.999));
            }
            all += latencies;
        }

        let rate = |run: &Run| {
            count([Kind::Read, Kind::Write].map(|kind| run.count(kind))) / run.took.as_secs_f64()
        };
        let calls = runs.iter().fold(histogram(), |all, run| all + run.calls.of(kind));
        Speed {
            ops_per_s: median(&runs.iter().map(rate).collect::<Vec<_>>()),
            p50_us: micros_at(&all, 0.5),
            p99_us: micros_at(&all, 0.99),
            p99_9_us: micros_at(&all, 0.999),
            slowest_us: micros_at(&all, 1.0),
            mean_us: all.mean() / 1000.0,
            call: (!calls.is_empty()).then(|| Call {
                p50_us: micros_at(&calls, 0.5),
                p99_us: micros_at(&calls, 0.99),
                mean_us: calls.mean() / 1000.0,
            }),
            rounds: series,
            lost_to_other_load: lost_to_other_load(runs),
        }
    }
}

/// Other programs cost no more than their share of the processors, and no more than the time in
/// which a thread of the load waited for a processor. The waits are added up and not averaged,
/// because one thread that waits with a lock stops all.
fn lost_to_other_load(runs: &[Run]) -> f64 {
    let seconds: f64 = runs.iter().map(|run| run.took.as_secs_f64()).sum();
    let queued: f64 = runs.iter().map(|run| run.threads.queued.as_secs_f64()).sum();
    Run::mean_other_share(runs).min(queued / seconds)
}

impl Run {
    /// Returns the share of the processors that other programs used during the runs.
    pub(crate) fn mean_other_share(runs: &[Run]) -> f64 {
        let seconds = runs.iter().map(|run| run.took.as_secs_f64());
        let used = seconds.clone().zip(runs).map(|(seconds, run)| seconds * run.other_share);
        (used.sum::<f64>() / seconds.sum::<f64>()).clamp(0.0, 1.0)
    }

    /// Returns the intervals of all runs, as if each run had begun when the last one ended.
    pub(crate) fn timeline(runs: &[Run]) -> Vec<Interval> {
        let mut timeline = Vec::new();
        let mut offset = 0.0;
        for run in runs {
            let took = run.took.as_secs_f64();
            for interval in &run.intervals {
                timeline
                    .push(Interval { seconds: offset + interval.seconds.min(took), ..*interval });
            }
            offset += took;
        }
        timeline
    }
}

impl Interval {
    /// Returns `None` if no operation has ended in the interval.
    pub(super) fn of(end: Duration, latencies: &Histogram<u64>) -> Option<Interval> {
        (!latencies.is_empty()).then(|| Interval {
            seconds: end.as_secs_f64(),
            operations: latencies.len(),
            p50_us: micros_at(latencies, 0.5),
            p99_us: micros_at(latencies, 0.99),
            slowest_us: micros_at(latencies, 1.0),
        })
    }
}

fn micros_at(latencies: &Histogram<u64>, quantile: f64) -> f64 {
    latencies.value_at_quantile(quantile) as f64 / 1000.0
}

/// Returns the median.
///
/// # Panics
///
/// If there is no number.
pub fn median(numbers: &[f64]) -> f64 {
    let mut sorted = numbers.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[(sorted.len() - 1) / 2].midpoint(sorted[sorted.len() / 2])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_is_in_the_middle() {
        assert_eq!(median(&[3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), 2.5);
    }
}
