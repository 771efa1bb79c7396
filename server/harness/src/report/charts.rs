//! Draws the use of resources and the p99 latency over time, one chart below the other.
//!
//! The result needs no style sheet, so it is also a file of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use strandline_cli_common::report::{count, duration};

use crate::history::{Action, Operation};
use crate::name;
use crate::nemesis::{Event, Fault};
use crate::nodes::{RESOURCES, Sample};

/// The layout, in pixels.
const WIDTH: f64 = 940.0;
const LEFT: f64 = 70.0;
const PLOT_WIDTH: f64 = 840.0;
const PLOT_HEIGHT: f64 = 120.0;
const CHART_HEIGHT: f64 = 175.0;
const LANE_HEIGHT: f64 = 16.0;
const COLOURS: [&str; 6] = ["#0072b2", "#e69f00", "#009e73", "#cc79a7", "#56b4e9", "#d55e00"];
const GREY: &str = "#59636e";
/// The number of intervals for which the p99 is computed.
const INTERVALS: u32 = 240;
/// The labels of the latency, in microseconds. They are a factor of ten apart.
const LATENCIES: [f64; 5] = [1e3, 1e4, 1e5, 1e6, 1e7];

/// A colour, and points whose height is a share of the chart's.
type Line = (&'static str, Vec<(Duration, f64)>);

struct Charts {
    svg: String,
    /// Where the next part begins.
    top: f64,
    end: Duration,
}

pub(super) fn draw(samples: &[Sample], operations: &[Operation], events: &[Event]) -> String {
    let Some(last) = samples.last() else { return String::new() };
    let mut charts = Charts { svg: String::new(), top: LANE_HEIGHT, end: last.time };
    let owners: BTreeSet<&str> = samples.iter().map(|sample| &*sample.owner).collect();
    let owners: Vec<_> = owners.into_iter().zip(COLOURS.into_iter().cycle()).collect();
    charts.legend(&owners);
    charts.lanes(events);

    for (at, title) in RESOURCES.into_iter().enumerate() {
        let step =
            round_step(samples.iter().filter_map(|sample| sample.values[at]).max().unwrap_or(0));
        let point = |sample: &Sample| Some((sample.time, sample.values[at]? as f64 / (4.0 * step)));
        let lines = owners.iter().map(|&(owner, colour)| {
            (
                colour,
                samples.iter().filter(|sample| sample.owner == owner).filter_map(point).collect(),
            )
        });
        charts.chart(
            title,
            [0.0, 1.0, 2.0, 3.0, 4.0].map(|tick| count(tick * step)),
            lines.collect(),
        );
    }

    let labels = LATENCIES.map(|micros| duration(micros).replace(".0", ""));
    charts.chart("p99 latency", labels, vec![(GREY, p99(operations, last.time))]);

    let Charts { svg, top, .. } = charts;
    let font = "font-family='sans-serif' font-size='12'";
    format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {WIDTH} {top}' {font}>\n\
         <rect width='100%' height='100%' fill='#fff'/><g fill='#1f2328'>\n{svg}</g></svg>\n"
    )
}

/// Returns a round number that is at least a quarter of `max`.
fn round_step(max: u64) -> f64 {
    let quarter = max.div_ceil(4).max(1);
    quarter.next_multiple_of(10_u64.pow(quarter.ilog10())) as f64
}

/// Failed requests count with the time that they took. Consumers are left out, since they block.
fn p99(operations: &[Operation], end: Duration) -> Vec<(Duration, f64)> {
    let interval = (end / INTERVALS).max(Duration::from_secs(1));
    let mut latencies = BTreeMap::<u32, Vec<Duration>>::new();
    for operation in operations.iter().filter(|operation| operation.begin < end) {
        if !matches!(operation.action, Action::Take { .. } | Action::Pop { .. }) {
            let number = operation.begin.div_duration_f64(interval) as u32;
            latencies.entry(number).or_default().push(operation.end - operation.begin);
        }
    }

    let point = |(number, mut all): (u32, Vec<Duration>)| {
        all.sort_unstable();
        let micros = all[all.len() * 99 / 100].as_secs_f64() * 1e6;
        (interval * number, ((micros / LATENCIES[0]).log10() / 4.0).clamp(0.0, 1.0))
    };
    latencies.into_iter().map(point).collect()
}

impl Charts {
    fn legend(&mut self, owners: &[(&str, &str)]) {
        for (at, (owner, colour)) in owners.iter().enumerate() {
            let x = LEFT + 70.0 * at as f64;
            let y = self.top;
            self.svg += &format!("<text x='{x}' y='{y}' fill='{colour}'>{owner}</text>\n");
        }
        self.top += LANE_HEIGHT;
    }

    /// Draws each fault from its beginning until the cluster has healed.
    fn lanes(&mut self, events: &[Event]) {
        for fault in events.iter().map(|event| event.fault).collect::<BTreeSet<Fault>>() {
            self.label(LEFT - 6.0, self.top + 9.0, "end", &name(&fault));
            for event in events.iter().filter(|event| event.fault == fault) {
                let x = self.x(event.begin);
                let y = self.top;
                let width = (self.x(event.healed.unwrap_or(event.end)) - x).max(1.5);
                self.svg += &format!(
                    "<rect x='{x:.1}' y='{y}' width='{width:.1}' height='10' fill='{GREY}'/>\n"
                );
            }
            self.top += LANE_HEIGHT;
        }
    }

    fn chart(&mut self, title: &str, labels: [String; 5], lines: Vec<Line>) {
        let y = self.top + 20.0;
        let bottom = self.top + 30.0 + PLOT_HEIGHT;
        self.svg += &format!("<text x='{LEFT}' y='{y}' font-weight='bold'>{title}</text>\n");
        for (at, label) in labels.iter().enumerate() {
            let y = bottom - PLOT_HEIGHT * at as f64 / 4.0;
            self.line("#d8dee4", &format!("{LEFT},{y} {},{y}", LEFT + PLOT_WIDTH));
            self.label(LEFT - 6.0, y + 4.0, "end", label);
        }

        let seconds = self.end.as_secs();
        let step = [1, 5, 10, 60, 300, 600].into_iter().find(|step| seconds / step <= 15);
        let step = step.unwrap_or(1800);
        let (unit, divisor) = if step < 60 { ("s", 1) } else { ("min", 60) };
        for second in (0..=seconds).step_by(step as usize) {
            let label = format!("{} {unit}", second / divisor);
            self.label(self.x(Duration::from_secs(second)), bottom + 15.0, "middle", &label);
        }

        for (colour, points) in lines.iter().filter(|line| !line.1.is_empty()) {
            let point = |&(time, share): &(Duration, f64)| {
                format!("{:.1},{:.1} ", self.x(time), bottom - PLOT_HEIGHT * share)
            };
            let points: String = points.iter().map(point).collect();
            self.line(colour, &points);
        }
        self.top += CHART_HEIGHT;
    }

    fn line(&mut self, colour: &str, points: &str) {
        self.svg += &format!("<polyline fill='none' stroke='{colour}' points='{points}'/>\n");
    }

    fn label(&mut self, x: f64, y: f64, anchor: &str, text: &str) {
        self.svg += &format!("<text x='{x:.1}' y='{y}' text-anchor='{anchor}'>{text}</text>\n");
    }

    fn x(&self, time: Duration) -> f64 {
        LEFT + PLOT_WIDTH * time.div_duration_f64(self.end).min(1.0)
    }
}
