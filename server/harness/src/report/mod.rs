//! The result of a run, as text, as JSON and as a page.

mod charts;
pub(crate) mod demo;
mod timeline;

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};
use strandline_cli_common::error::Result;
use strandline_cli_common::report::{self as page, ReportFile, escape};

use super::check::Findings;
use super::check::serving::Reason;
use super::history::{Action, Operation, Outcome, Record};
use super::name;
use super::nemesis::{Event, Fault};
use super::nodes::{RESOURCES, Sample, Topology};

const PASSED: &str = "no lost, duplicated or half-applied write, no stale read and no dependency \
                      cycle; the cluster healed";

pub(super) struct Report {
    pub(super) topology: Topology,
    pub(super) seed: u64,
    /// The command that repeats the run.
    pub(super) command: String,
    pub(super) took: Duration,
    pub(super) stalls: u64,
    pub(super) operations: Vec<Operation>,
    pub(super) events: Vec<Event>,
    /// The use of resources until the last fault had healed, if this was a soak test.
    pub(super) samples: Vec<Sample>,
    /// The number of replies `UNKNOWN` for each reason, if plain clients have used a cluster.
    pub(super) unknowns: Option<BTreeMap<Reason, usize>>,
    /// Why one of the default faults could not be injected.
    pub(super) left_out: Option<String>,
    pub(super) findings: Findings,
    /// The last lines of each node's log, if there are findings.
    pub(super) logs: Vec<(u64, Vec<String>)>,
}

/// The columns of the table of workloads.
const OUTCOMES: [&str; 4] = ["acknowledged", "declined", "refused", "unknown"];

impl Report {
    pub(super) fn text(&self) -> String {
        let mut text = self.title() + "\n\n";
        let usage = (!self.samples.is_empty()).then(|| self.usage_table());
        let tables = [self.workload_table(), self.fault_table()];
        for table in tables.into_iter().chain(self.unknown_table()).chain(usage) {
            for row in table {
                let cells: String = row[1..].iter().map(|cell| format!("{cell:>17}")).collect();
                text += format!("  {:<13}{cells}", row[0]).trim_end();
                text.push('\n');
            }
            text.push('\n');
        }
        text.extend(self.warnings().iter().map(|warning| format!("warning: {warning}\n")));

        for (anomaly, finding) in self.findings.iter() {
            text += &format!("FAILED: {} ({})\n", anomaly.name(), finding.count);
            for line in finding.examples.iter().flat_map(|example| example.lines()) {
                text += &format!("  {line}\n");
            }
        }
        if self.findings.is_empty() {
            format!("{text}passed: {PASSED}\n")
        } else {
            format!("{text}repeat the faults with: {}\n", self.command)
        }
    }

    pub(super) fn json(&self) -> Value {
        let workloads = self.workloads().into_iter().map(|(workload, counts)| {
            (workload, OUTCOMES.into_iter().zip(counts).collect::<BTreeMap<_, _>>())
        });
        let faults = self.events.iter().map(|event| {
            json!({
                "fault": name(&event.fault),
                "description": event.description,
                "begin_s": event.begin.as_secs_f64(),
                "end_s": event.end.as_secs_f64(),
                "healed_s": event.healed.map(|time| time.as_secs_f64()),
                "not_ready_s": event.withdrawn.map(|time| time.as_secs_f64()),
                "planned_errors": event.planned_errors,
            })
        });
        let findings = self.findings.iter().map(|(anomaly, finding)| {
            json!({ "kind": anomaly.name(), "count": finding.count, "examples": finding.examples })
        });
        let samples = self.samples.iter().map(|Sample { time, owner, values }| {
            let [memory_mib, disk_mib, descriptors, threads] = values;
            json!({
                "time_s": time.as_secs_f64(),
                "of": owner,
                "memory_mib": memory_mib,
                "disk_mib": disk_mib,
                "descriptors": descriptors,
                "threads": threads,
            })
        });

        let unknowns = self.unknown_counts().map(|counts| {
            let names = Reason::ALL.map(|reason| reason.name().replace(' ', "_"));
            names.into_iter().zip(counts).collect::<BTreeMap<_, _>>()
        });

        json!({
            "topology": name(&self.topology),
            "seed": self.seed,
            "seconds": self.took.as_secs_f64(),
            "passed": self.findings.is_empty(),
            "acknowledged": self.operations.iter().filter(|operation| operation.is_done()).count(),
            "machine_stalls": self.stalls,
            "workloads": workloads.collect::<BTreeMap<_, _>>(),
            "faults": faults.collect::<Vec<_>>(),
            "unknown_replies": unknowns,
            "warnings": self.warnings(),
            "usage": samples.collect::<Vec<_>>(),
            "findings": findings.collect::<Vec<_>>(),
            "replay": self.command,
        })
    }

    pub(super) fn write_page(&self, file: ReportFile) -> Result<()> {
        let result =
            if self.findings.is_empty() { format!("passed: {PASSED}") } else { "FAILED".into() };
        let mut body = page::facts(&[("result", result), ("command", self.command.clone())]);
        body += &format!("<div class='warnings'>{}", page::elements("p", &self.warnings()));
        for (anomaly, finding) in self.findings.iter() {
            body += &format!("<p><b>{}</b> ({})</p>", anomaly.name(), finding.count);
            body += &page::elements("pre", &finding.examples);
        }

        body += "</div>\n";
        if !self.samples.is_empty() {
            body += "<h2>Resources</h2>\n";
            body += &self.charts();
            body += &page::table(&self.usage_table());
        }

        body += "<h2>Latency and faults</h2>\n<p>Each mark stands for the operations that \
                 began at that time and took that long. Faults are red, and planned work is green.\
                 </p>\n";
        body += &timeline::draw(&self.operations, &self.events, self.took);
        body += &format!("<h2>Operations</h2>\n{}", page::table(&self.workload_table()));
        if let Some(table) = self.unknown_table() {
            body += "<h2>Reasons for UNKNOWN</h2>\n";
            body += &page::table(&table);
        }
        body += &format!("<h2>Faults</h2>\n{}", page::table(&self.event_table()));
        for (id, lines) in &self.logs {
            let lines = escape(&lines.join("\n"));
            body += &format!(
                "<details><summary>Log of node {id}</summary><pre>{lines}</pre></details>"
            );
        }
        file.write(&self.title(), include_str!("page.css"), &body)
    }

    /// Returns the charts of a soak test as an SVG image.
    pub(super) fn charts(&self) -> String {
        charts::draw(&self.samples, &self.operations, &self.events)
    }

    fn title(&self) -> String {
        let topology = name(&self.topology);
        let seconds = self.took.as_secs();
        if self.samples.is_empty() {
            format!("Topology {topology}, {seconds} s under faults, seed {}", self.seed)
        } else {
            format!("Soak test, {seconds} s in all, seed {}", self.seed)
        }
    }

    /// Mentions errors during planned work that were too rare to fail the run, and missing faults.
    fn warnings(&self) -> Vec<String> {
        let errors: usize = self.events.iter().filter_map(|event| event.planned_errors).sum();
        let stalls = self.stalls;
        let planned = (errors > 0).then(|| {
            format!("client errors during planned work: {errors}; stalls of this machine: {stalls}")
        });
        planned.into_iter().chain(self.left_out.clone()).collect()
    }

    fn unknown_counts(&self) -> Option<[usize; Reason::ALL.len()]> {
        let counts = self.unknowns.as_ref()?;
        Some(Reason::ALL.map(|reason| counts.get(&reason).copied().unwrap_or(0)))
    }

    fn unknown_table(&self) -> Option<Vec<Vec<String>>> {
        let counts = self.unknown_counts()?.map(|count| page::count(count as f64));
        let reasons = Reason::ALL.map(|reason| reason.name().to_owned());
        Some(vec![row("reason", reasons), row("UNKNOWN", counts)])
    }

    /// Counts the [`OUTCOMES`] of each workload.
    fn workloads(&self) -> BTreeMap<&'static str, [usize; 4]> {
        let mut counts = BTreeMap::<_, [usize; 4]>::new();
        for operation in &self.operations {
            let workload = match operation.action {
                Action::Lists { .. } => "lists",
                Action::Transfer { .. } | Action::Audit { .. } => "transfers",
                Action::Push { .. }
                | Action::Take { .. }
                | Action::Pop { .. }
                | Action::Inspect { .. } => "queues",
                Action::Acquire { .. } | Action::Release { .. } => "locks",
                Action::Count { .. } => "sessions",
                Action::Store { record, .. } | Action::Fetch { record, .. } => match record {
                    Record::Strings(_) => "strings",
                    Record::Fields(_) => "hashes",
                    Record::Expiring(_) => "expiry",
                },
            };
            let column = match operation.outcome {
                Outcome::Done => 0,
                Outcome::Declined => 1,
                Outcome::Refused(_) => 2,
                _ => 3,
            };
            counts.entry(workload).or_default()[column] += 1;
        }
        counts
    }

    fn workload_table(&self) -> Vec<Vec<String>> {
        let mut rows = vec![row("workload", OUTCOMES.map(str::to_owned))];
        for (workload, counts) in self.workloads() {
            rows.push(row(workload, counts.map(|count| page::count(count as f64))));
        }
        rows
    }

    fn fault_table(&self) -> Vec<Vec<String>> {
        let mut kinds = BTreeMap::<Fault, Vec<&Event>>::new();
        for event in &self.events {
            kinds.entry(event.fault).or_default().push(event);
        }

        let header = ["count", "not ready after", "healed within", "errors"];
        let mut rows = vec![row("fault", header.map(str::to_owned))];
        for (fault, events) in kinds {
            let healing = events.iter().filter_map(|event| healing_time(event)).max();
            let errors =
                events.iter().filter_map(|event| event.planned_errors).reduce(|a, b| a + b);
            let withdrawal = events.iter().filter_map(|event| withdrawal_time(event)).max();
            let cells =
                [events.len().to_string(), time(withdrawal), time(healing), optional(errors)];
            rows.push(row(&name(&fault), cells));
        }
        rows
    }

    fn usage_table(&self) -> Vec<Vec<String>> {
        let mut peaks = BTreeMap::<&str, [Option<u64>; RESOURCES.len()]>::new();
        for Sample { owner, values, .. } in &self.samples {
            let peaks = peaks.entry(owner).or_default();
            *peaks = std::array::from_fn(|at| peaks[at].max(values[at]));
        }

        let cell = |peak: Option<u64>| optional(peak.map(|peak| page::count(peak as f64)));
        let rows = peaks.into_iter().map(|(owner, peaks)| row(owner, peaks.map(cell)));
        [row("peak of", RESOURCES.map(str::to_owned))].into_iter().chain(rows).collect()
    }

    fn event_table(&self) -> Vec<Vec<String>> {
        let header =
            ["began at", "lasted", "not ready after", "healed within", "errors of planned work"];
        let rows = self.events.iter().map(|event| {
            let began = format!("{:.1} s", event.begin.as_secs_f64());
            let lasted = time(Some(event.end - event.begin));
            let healing = time(healing_time(event));
            let errors = optional(event.planned_errors);
            row(&event.description, [began, lasted, time(withdrawal_time(event)), healing, errors])
        });
        [row("fault", header.map(str::to_owned))].into_iter().chain(rows).collect()
    }
}

fn withdrawal_time(event: &Event) -> Option<Duration> {
    event.withdrawn.map(|withdrawn| withdrawn - event.begin)
}

fn healing_time(event: &Event) -> Option<Duration> {
    event.healed.map(|healed| healed.saturating_sub(event.end))
}

fn row(label: &str, cells: impl IntoIterator<Item = String>) -> Vec<String> {
    [label.to_owned()].into_iter().chain(cells).collect()
}

fn time(time: Option<Duration>) -> String {
    optional(time.map(|time| page::duration(time.as_secs_f64() * 1e6)))
}

fn optional(value: Option<impl ToString>) -> String {
    value.map_or_else(String::new, |value| value.to_string())
}
