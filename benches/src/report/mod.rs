//! The results of `compare`, as a table or as JSON lines. There is one row per workload,
//! concurrency and *peer*, which is a store that Strandline is compared with. In each *round*,
//! every store is measured once.
//!
//! Figures are medians over the rounds. A ratio is Strandline's figure divided by the peer's,
//! computed within each round. Scripts rely on the JSON field names.

pub mod api;

use durability_bench::measure::median;
use serde::Serialize;

use crate::measure::rounds::{P50, QUANTILES, Rounds, Score, Turn};

/// A result that is printed as soon as it has been measured.
pub trait Entry {
    /// Returns true if nothing could be measured.
    fn is_skipped(&self) -> bool;

    /// Formats the result as one line of JSON.
    fn json(&self) -> String;

    /// Formats the result for a terminal.
    fn text(&self) -> String;
}

/// The workload of a row and its parameters.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Subject {
    /// The workload's name, such as `append`, `put` or `set`.
    pub workload: &'static str,
    /// The number of threads or connections.
    pub concurrency: usize,
    /// The number of requests in flight per connection, in the `server` suite.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pipeline: Option<usize>,
    /// The requests per second, if the load has a fixed rate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate: Option<u32>,
    /// The milliseconds that are added to each round trip between the nodes of a cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay_ms: Option<u32>,
    /// The length of a value.
    pub value_bytes: usize,
}

impl Subject {
    /// Creates a subject without pipelining or a fixed rate.
    pub fn new(workload: &'static str, concurrency: usize, value_bytes: usize) -> Subject {
        Subject { workload, concurrency, pipeline: None, rate: None, delay_ms: None, value_bytes }
    }
}

/// The comparison of Strandline with one peer on one workload.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    #[serde(flatten)]
    subject: Subject,
    peer: &'static str,
    #[serde(flatten)]
    outcome: Outcome,
}

#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
enum Outcome {
    Timed(Box<Timed>),
    Counted(Counted),
    Skipped { skipped: String },
}

/// The result of a timed workload: throughput and latency, for Strandline and for the peer.
#[derive(Clone, Debug, Serialize)]
struct Timed {
    ours_ops_per_s: f64,
    peer_ops_per_s: f64,
    #[serde(flatten)]
    ratios: Ratios,
    ours_p50_us: Option<f64>,
    peer_p50_us: Option<f64>,
    ours_p99_us: f64,
    peer_p99_us: f64,
    /// The system call that makes a write durable, if the workload records it.
    #[serde(skip_serializing_if = "String::is_empty")]
    ours_durable_by: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    peer_durable_by: String,
    rounds: usize,
    /// The rounds dropped because the raw disk was unusually slow or fast.
    rounds_dropped: usize,
    /// The median latency of a synced 4 KiB write to the raw disk.
    probe_us: f64,
    ours: Detail,
    theirs: Detail,
}

/// A single quantity of which less is better, such as disk usage or failover time.
#[derive(Clone, Debug, Serialize)]
struct Counted {
    unit: &'static str,
    ours_count: f64,
    peer_count: f64,
    #[serde(flatten)]
    ratios: Ratios,
    rounds: usize,
}

#[derive(Clone, Copy, Debug, Serialize)]
struct Ratios {
    ratio_median: f64,
    ratio_min: f64,
    ratio_max: f64,
}

/// Further figures of one store. The fields are the medians of those in [`Turn`].
#[derive(Clone, Debug, Serialize)]
struct Detail {
    latency_us: Vec<f64>,
    flushes_per_op: Option<f64>,
    syncs_per_op: Option<f64>,
    device_bytes_per_payload_byte: Option<f64>,
}

impl Ratios {
    fn of(ours: &[Turn], theirs: &[Turn], figure: fn(&Turn) -> f64) -> Ratios {
        let figures = |turns: &[Turn]| turns.iter().map(figure).collect::<Vec<_>>();
        Ratios::between(&figures(ours), &figures(theirs))
    }

    /// Compares two figures of each round.
    fn between(ours: &[f64], theirs: &[f64]) -> Ratios {
        let ratios: Vec<f64> = ours.iter().zip(theirs).map(|(a, b)| a / b).collect();
        Ratios {
            ratio_min: ratios.iter().copied().fold(f64::INFINITY, f64::min),
            ratio_max: ratios.iter().copied().fold(0.0, f64::max),
            ratio_median: median(&ratios),
        }
    }

    fn columns(self) -> String {
        let range = format!("{:.2}-{:.2}", self.ratio_min, self.ratio_max);
        format!("{:>7.2} {range:>13}", self.ratio_median)
    }
}

impl Detail {
    fn of(turns: &[Turn]) -> Detail {
        Detail {
            latency_us: (0..QUANTILES.len()).filter_map(|at| quantile_us(turns, at)).collect(),
            flushes_per_op: median_known(turns, |turn| turn.flushes_per_op),
            syncs_per_op: median_known(turns, |turn| turn.syncs_per_op),
            device_bytes_per_payload_byte: median_known(turns, |turn| {
                turn.device_bytes_per_payload_byte
            }),
        }
    }
}

impl Row {
    /// Creates a row without a result.
    pub fn skipped(subject: Subject, peer: &'static str, reason: impl Into<String>) -> Row {
        Row { subject, peer, outcome: Outcome::Skipped { skipped: reason.into() } }
    }

    /// Creates a row of throughput and latency.
    pub fn timed(subject: Subject, rounds: &Rounds, peer: &Score) -> Row {
        Row::compare(subject, rounds, peer, |ours, theirs| {
            Outcome::Timed(Box::new(Timed {
                ours_ops_per_s: median_of(ours, |turn| turn.ops_per_s),
                peer_ops_per_s: median_of(theirs, |turn| turn.ops_per_s),
                ratios: Ratios::of(ours, theirs, |turn| turn.ops_per_s),
                ours_p50_us: quantile_us(ours, P50),
                peer_p50_us: quantile_us(theirs, P50),
                ours_p99_us: median_of(ours, |turn| turn.p99_us),
                peer_p99_us: median_of(theirs, |turn| turn.p99_us),
                ours_durable_by: ours[0].durable_by.clone(),
                peer_durable_by: theirs[0].durable_by.clone(),
                rounds: rounds.kept,
                rounds_dropped: rounds.dropped,
                probe_us: rounds.probe.as_secs_f64() * 1e6,
                ours: Detail::of(ours),
                theirs: Detail::of(theirs),
            }))
        })
    }

    /// Creates a row of [`Turn::counted`], which is measured in `unit`.
    pub fn counted(subject: Subject, rounds: &Rounds, peer: &Score, unit: &'static str) -> Row {
        let count = |turn: &Turn| turn.counted.expect("the workload records a count");
        Row::compare(subject, rounds, peer, |ours, theirs| {
            Outcome::Counted(Counted {
                unit,
                ours_count: median_of(ours, count),
                peer_count: median_of(theirs, count),
                ratios: Ratios::of(ours, theirs, count),
                rounds: rounds.kept,
            })
        })
    }

    /// Creates a row with the `outcome` of Strandline's and the peer's turns, or a skipped row if
    /// either has no results. The first score in `rounds` is Strandline's.
    fn compare(
        subject: Subject,
        rounds: &Rounds,
        peer: &Score,
        outcome: impl FnOnce(&[Turn], &[Turn]) -> Outcome,
    ) -> Row {
        match (&rounds.scores[0].turns, &peer.turns) {
            (Err(reason), _) | (_, Err(reason)) => Row::skipped(subject, peer.name, reason),
            (Ok(ours), _) if ours.is_empty() => {
                Row::skipped(subject, peer.name, "the disk was too unsteady in every round")
            }
            (Ok(ours), Ok(theirs)) => {
                Row { subject, peer: peer.name, outcome: outcome(ours, theirs) }
            }
        }
    }
}

impl Entry for Row {
    fn is_skipped(&self) -> bool {
        matches!(self.outcome, Outcome::Skipped { .. })
    }

    fn json(&self) -> String {
        serde_json::to_string(self).expect("a row has only string keys")
    }

    /// Formats the row as one line of the table under [`HEADING`].
    fn text(&self) -> String {
        let Subject { workload, concurrency, pipeline, .. } = self.subject;
        let clients = match pipeline {
            Some(depth) if depth > 1 => format!("{concurrency}x{depth}"),
            _ => concurrency.to_string(),
        };
        let label = format!("{workload:<29} {clients:>7} {:<18}", self.peer);
        match &self.outcome {
            Outcome::Skipped { skipped } => format!("{label} skipped: {skipped}"),
            Outcome::Counted(row) => format!(
                "{label} {:>10} {:>10} {}  {}; lower is better",
                abbreviate(row.ours_count),
                abbreviate(row.peer_count),
                row.ratios.columns(),
                row.unit,
            ),
            Outcome::Timed(row) => format!(
                "{label} {:>10} {:>10} {} {} {} {} {}",
                abbreviate(row.ours_ops_per_s) + "/s",
                abbreviate(row.peer_ops_per_s) + "/s",
                row.ratios.columns(),
                millis(row.ours_p50_us),
                millis(row.peer_p50_us),
                millis(Some(row.ours_p99_us)),
                millis(Some(row.peer_p99_us)),
            ),
        }
    }
}

/// The heading of the table.
pub const HEADING: &str = "workload                      clients peer               strandline       peer   \
                           ratio       min-max  our p50 ms peer p50 ms  our p99 ms peer p99 ms";

fn median_of(turns: &[Turn], figure: fn(&Turn) -> f64) -> f64 {
    median(&turns.iter().map(figure).collect::<Vec<_>>())
}

fn median_known(turns: &[Turn], figure: impl Fn(&Turn) -> Option<f64>) -> Option<f64> {
    let known: Vec<f64> = turns.iter().filter_map(figure).collect();
    (!known.is_empty()).then(|| median(&known))
}

/// Returns the latency at this position of [`QUANTILES`], if the workload records it.
fn quantile_us(turns: &[Turn], at: usize) -> Option<f64> {
    median_known(turns, |turn| turn.latency_us.get(at).copied())
}

/// Formats a column of latencies.
fn millis(micros: Option<f64>) -> String {
    format!("{:>11}", micros.map_or("-".into(), |micros| format!("{:.3}", micros / 1e3)))
}

/// Formats a number with about three significant digits, such as `43.3k`.
fn abbreviate(number: f64) -> String {
    let (scaled, suffix) = match number {
        999_500.0.. => (number / 1e6, "M"),
        999.5.. => (number / 1e3, "k"),
        _ => (number, ""),
    };
    let decimals = match scaled {
        99.95.. => 0,
        9.995.. => 1,
        _ => 2,
    };
    format!("{scaled:.decimals$}{suffix}")
}

/// A selection of rows. An empty list selects everything.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Filter {
    /// Only these workloads, as named in the output. api: the calls whose names contain one of these.
    #[arg(long = "workload", global = true, value_delimiter = ',', value_name = "NAME,...")]
    pub workloads: Vec<String>,
    /// Only these peers, as named in the output.
    #[arg(long = "peer", global = true, value_delimiter = ',', value_name = "NAME,...")]
    pub peers: Vec<String>,
    /// Only these numbers of threads or connections.
    #[arg(long, global = true, value_delimiter = ',', value_name = "N,...")]
    pub concurrency: Vec<usize>,
    /// Only the rows of `server` with this many requests in a pipeline.
    #[arg(long, global = true, value_name = "N")]
    pub pipeline: Option<usize>,
}

impl Filter {
    /// Returns true if no row is left out.
    pub fn selects_everything(&self) -> bool {
        self.workloads.is_empty()
            && self.peers.is_empty()
            && self.concurrency.is_empty()
            && self.pipeline.is_none()
    }

    /// Returns true if this row is selected.
    pub fn selects(&self, subject: &Subject, peer: &str) -> bool {
        let has = |names: &[String], name| names.is_empty() || names.iter().any(|n| n == name);
        has(&self.workloads, subject.workload)
            && has(&self.peers, peer)
            && (self.concurrency.is_empty() || self.concurrency.contains(&subject.concurrency))
            && self.pipeline.is_none_or(|depth| subject.pipeline == Some(depth))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::Value;

    use super::*;

    const SUBJECT: Subject = Subject {
        workload: "put",
        concurrency: 8,
        pipeline: None,
        rate: None,
        delay_ms: None,
        value_bytes: 256,
    };

    fn score(name: &'static str, figures: &[f64]) -> Score {
        let turn = |&figure| Turn { ops_per_s: figure, counted: Some(figure), ..Turn::default() };
        Score { name, turns: Ok(figures.iter().map(turn).collect()) }
    }

    fn rounds(scores: Vec<Score>, kept: usize) -> Rounds {
        Rounds { scores, kept, dropped: 1, probe: Duration::from_micros(110) }
    }

    fn json(row: &Row) -> Value {
        serde_json::from_str(&row.json()).unwrap()
    }

    #[test]
    fn ratios_are_computed_within_each_round() {
        // The machine was half as fast for both stores in the second round.
        let scores = vec![score("us", &[100.0, 50.0, 90.0]), score("them", &[50.0, 25.0, 30.0])];
        let rounds = rounds(scores, 3);
        let row = Row::timed(SUBJECT, &rounds, &rounds.scores[1]);
        let value = json(&row);
        for (field, expected) in [
            ("workload", Value::from("put")),
            ("concurrency", 8.into()),
            ("peer", "them".into()),
            ("ours_ops_per_s", 90.0.into()),
            ("peer_ops_per_s", 30.0.into()),
            ("ratio_median", 2.0.into()),
            ("ratio_min", 2.0.into()),
            ("ratio_max", 3.0.into()),
            ("rounds_dropped", 1.into()),
        ] {
            assert_eq!(value[field], expected, "{field}");
        }
        assert!(row.text().contains("2.00-3.00"));
        assert_eq!(row.text().len(), HEADING.len(), "the columns are aligned");
    }

    #[test]
    fn a_failed_peer_is_reported_with_its_error() {
        let failed = Score { name: "them", turns: Err("the disk is full".into()) };
        let rounds = rounds(vec![score("us", &[1.0]), failed], 1);
        let value = json(&Row::timed(SUBJECT, &rounds, &rounds.scores[1]));
        assert_eq!(value["skipped"], "the disk is full");
        assert!(value.get("ratio_median").is_none());
    }

    #[test]
    fn counts_are_reported_with_their_unit() {
        let rounds = rounds(vec![score("us", &[1.0, 2.0]), score("them", &[20.0, 10.0])], 2);
        let value = json(&Row::counted(SUBJECT, &rounds, &rounds.scores[1], "MiB"));
        assert_eq!((&value["ours_count"], &value["ratio_max"]), (&1.5.into(), &0.2.into()));
        assert_eq!(value["unit"], "MiB");
    }

    #[test]
    fn a_row_without_rounds_is_skipped() {
        let rounds = rounds(vec![score("us", &[]), score("them", &[])], 0);
        assert!(Row::timed(SUBJECT, &rounds, &rounds.scores[1]).text().contains("unsteady"));
    }

    #[test]
    fn numbers_are_abbreviated_to_three_digits() {
        let texts = [0.04, 12.34, 999.4, 999.6, 43_260.0, 1_250_100.0].map(abbreviate);
        assert_eq!(texts, ["0.04", "12.3", "999", "1.00k", "43.3k", "1.25M"]);
    }
}
