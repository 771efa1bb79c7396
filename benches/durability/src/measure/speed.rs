//! Sums up the rounds of one load as throughput and latency, with their ranges.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;

use super::{Kind, Round, histogram};

/// The figures of a load. The field names are those of the JSON.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Speed {
    /// The median of the rounds.
    pub ops_per_s: f64,
    /// The percentiles of the operations of all rounds together.
    pub p50_us: f64,
    pub p99_us: f64,
    pub p99_9_us: f64,
    pub slowest_us: f64,
    pub rounds: Series,
    /// An estimate of the share of the throughput that other programs have cost, from 0 to 1.
    pub lost_to_other_load: f64,
}

/// The figures of each round.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Series {
    pub ops_per_s: Vec<f64>,
    /// The percentiles lack a round without an operation of the kind.
    pub p50_us: Vec<f64>,
    pub p99_us: Vec<f64>,
    pub p99_9_us: Vec<f64>,
}

/// The latencies of the operations that ended within a part of a round.
#[derive(Clone, Copy, Debug, Serialize)]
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
    pub(crate) fn of(rounds: &[Round], kind: Option<Kind>) -> Speed {
        let mut all = histogram();
        let mut series = Series::default();
        for round in rounds {
            let latencies = round.latencies.of(kind);
            series.ops_per_s.push(latencies.len() as f64 / round.took.as_secs_f64());
            if !latencies.is_empty() {
                series.p50_us.push(micros_at(&latencies, 0.5));
                series.p99_us.push(micros_at(&latencies, 0.99));
                series.p99_9_us.push(micros_at(&latencies, 0.999));
            }
            all += latencies;
        }

        Speed {
            ops_per_s: median(&series.ops_per_s),
            p50_us: micros_at(&all, 0.5),
            p99_us: micros_at(&all, 0.99),
            p99_9_us: micros_at(&all, 0.999),
            slowest_us: micros_at(&all, 1.0),
            rounds: series,
            lost_to_other_load: lost_to_other_load(rounds),
        }
    }
}

/// Other programs cost no more than their share of the processors, and no more than the time in
/// which a thread of the load waited for a processor. The waits are added up and not averaged,
/// because one thread that waits with a lock stops all.
fn lost_to_other_load(rounds: &[Round]) -> f64 {
    let seconds: f64 = rounds.iter().map(|round| round.took.as_secs_f64()).sum();
    let queued: f64 = rounds.iter().map(|round| round.threads.queued.as_secs_f64()).sum();
    Round::mean_other_share(rounds).min(queued / seconds)
}

impl Round {
    /// Returns the share of the processors that other programs used during the rounds.
    pub(crate) fn mean_other_share(rounds: &[Round]) -> f64 {
        let seconds = rounds.iter().map(|round| round.took.as_secs_f64());
        let used = seconds.clone().zip(rounds).map(|(seconds, round)| seconds * round.other_share);
        (used.sum::<f64>() / seconds.sum::<f64>()).clamp(0.0, 1.0)
    }

    /// Returns the median time from the intended to the actual start of an operation, if the rounds
    /// had a fixed rate.
    pub(crate) fn start_delay_us(rounds: &[Round]) -> Option<f64> {
        let all = rounds.iter().fold(histogram(), |all, round| all + &round.start_delays);
        (!all.is_empty()).then(|| micros_at(&all, 0.5))
    }

    /// Returns the intervals of all rounds, as if each round had begun when the last one ended.
    pub(crate) fn timeline(rounds: &[Round]) -> Vec<Interval> {
        let mut timeline = Vec::new();
        let mut offset = 0.0;
        for round in rounds {
            let took = round.took.as_secs_f64();
            for interval in &round.intervals {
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

/// Returns the median of at least one number.
pub(crate) fn median(numbers: &[f64]) -> f64 {
    let mut sorted = numbers.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[(sorted.len() - 1) / 2].midpoint(sorted[sorted.len() / 2])
}
