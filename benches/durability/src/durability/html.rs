//! Writes the results as an HTML page. The charts are inline SVG, inserted into the template
//! `page.html`.
//!
//! A *load* is a number of writers and a size of values, and a *row* is the result of one load at
//! one durability level. The *baseline* is an earlier run that was given with `--baseline`.

use strandline_toolkit::error::Result;
use strandline_toolkit::report::{self, ReportFile, count, duration};

use super::LOADS;
use super::results::{Level, Results, Row};
use super::text::{self, change};
use crate::scaling::Work;

/// The layout of a chart, in pixels: labels on the left, then the plot, then room for figures.
const WIDTH: f64 = 520.0;
const PLOT_LEFT: f64 = 90.0;
const PLOT_WIDTH: f64 = 310.0;
/// The plots of the scaling charts are narrower, to leave room for the name of the bottleneck.
const SCALING_PLOT_WIDTH: f64 = 270.0;
const LINE_HEIGHT: f64 = 20.0;

pub(super) fn write(file: ReportFile, results: &Results) -> Result<()> {
    let body = format!(
        include_str!("page.html"),
        warnings = report::elements("p", &results.warnings),
        advice = report::elements("li", &results.advice),
        facts = report::facts(&text::facts(results)),
        throughput = throughput_chart(results),
        latency = latency_chart(results),
        disk = disk_chart(results),
        table = report::table(&text::table(results)),
        limits = report::elements("li", &text::limits(results)),
        scaling = Work::ALL.map(|work| scaling_chart(results, work)).concat(),
        scaling_table = report::table(&text::scaling_table(results)),
    );
    file.write("What durability costs on this machine", include_str!("page.css"), &body)
}

/// Draws a bar for each row, and a mark for its baseline. Each load has its own scale.
fn throughput_chart(results: &Results) -> String {
    let earlier = |row: &Row| row.ratio_to_baseline.map(|ratio| row.speed.ops_per_s / ratio);
    chart(results, "Writes per second", String::new(), |row, load, y| {
        let speeds = load.iter().map(|row| row.speed.ops_per_s.max(earlier(row).unwrap_or(0.0)));
        let scale = PLOT_WIDTH / speeds.fold(1.0, f64::max);
        let top = y - 7.0;
        let width = (scale * row.speed.ops_per_s).max(1.0);
        let mut marks = format!("<rect x='{PLOT_LEFT}' y='{top}' width='{width:.1}' height='14'/>");

        let mut figure = count(row.speed.ops_per_s);
        if let Some((speed, ratio)) = earlier(row).zip(row.ratio_to_baseline) {
            let x = PLOT_LEFT + scale * speed;
            marks += &format!("<path class='baseline' d='M{x:.1} {}v18'/>", y - 9.0);
            figure += &format!(" ({})", change(ratio));
        }
        (marks, figure)
    })
}

/// Draws a line from the median to the 99.9th percentile of each row, on a logarithmic scale.
fn latency_chart(results: &Results) -> String {
    // The axis runs from 1 microsecond to the first power of ten that covers all latencies.
    let highest = results.rows.iter().map(|row| row.speed.p99_9_us).fold(10.0, f64::max);
    let decades = highest.log10().ceil();
    let x = |micros: f64| PLOT_LEFT + PLOT_WIDTH * micros.max(1.0).log10() / decades;

    let bottom = height() - LINE_HEIGHT;
    let axis = (0..=decades as i32).map(|power| 10_f64.powi(power)).map(|micros| {
        let x = x(micros);
        let y = bottom + 10.0;
        let label = duration(micros).replace(".0", "");
        format!(
            "<path class='grid' d='M{x:.1} {LINE_HEIGHT}V{bottom}'/>\
             <text x='{x:.1}' y='{y}' text-anchor='middle'>{label}</text>"
        )
    });
    chart(results, "Latency", axis.collect(), |row, _, y| {
        let [p50, p99, p99_9] = [row.speed.p50_us, row.speed.p99_us, row.speed.p99_9_us].map(x);
        let marks = format!(
            "<path d='M{p50:.1} {y}H{p99_9:.1}m0 -5v10'/><circle cx='{p50:.1}' cy='{y}' r='5'/>\
             <circle class='unfilled' cx='{p99:.1}' cy='{y}' r='4'/>"
        );
        (marks, format!("p50 {}", duration(row.speed.p50_us)))
    })
}

/// Draws the share of the disk's limit that each row uses, and a mark for that limit.
fn disk_chart(results: &Results) -> String {
    let highest = results.rows.iter().map(|row| row.share_of_disk).fold(1.0, f64::max);
    let scale = PLOT_WIDTH / highest;
    let limit = PLOT_LEFT + scale;

    chart(results, "Share of the disk limit", String::new(), |row, _, y| {
        let top = y - 7.0;
        let width = (scale * row.share_of_disk).max(1.0);
        let mut marks = format!("<rect x='{PLOT_LEFT}' y='{top}' width='{width:.1}' height='14'/>");
        marks += &format!("<path class='baseline' d='M{limit:.1} {}v20'/>", y - 10.0);
        (marks, format!("{:.0}%", 100.0 * row.share_of_disk))
    })
}

/// Draws a bar for each number of threads, and names its limit.
fn scaling_chart(results: &Results, work: Work) -> String {
    let name = work.name();
    let height = LINE_HEIGHT * (1 + results.steps(work).count()) as f64;
    let highest = results.steps(work).map(|step| step.keys_per_s).fold(1.0, f64::max);

    let mut y = LINE_HEIGHT / 2.0;
    let mut svg = format!(
        "<svg viewBox='0 0 {WIDTH} {height}' aria-label='{name}'>\
         <text class='load' y='{y}'>{name}</text>\n"
    );
    for step in results.steps(work) {
        y += LINE_HEIGHT;
        let top = y - 7.0;
        let width = (SCALING_PLOT_WIDTH * step.keys_per_s / highest).max(1.0);
        svg += &format!(
            "<text x='10' y='{y}'>{}</text>\
             <rect class='Disk' x='{PLOT_LEFT}' y='{top}' width='{width:.1}' height='14'/>\
             <text x='{WIDTH}' y='{y}' text-anchor='end'>{} ({})</text>\n",
            text::threads(step.threads),
            count(step.keys_per_s),
            step.limit.name(),
        );
    }
    svg + "</svg>"
}

/// Each load has a heading and a line for each level. One more line holds the axis.
fn height() -> f64 {
    LINE_HEIGHT * (LOADS.len() * (1 + Level::MEASURED.len()) + 1) as f64
}

/// Lays out the rows by load. `draw` gets a row, all rows of its load and its vertical position,
/// and returns the SVG shapes of that row and the text to print on their right.
fn chart(
    results: &Results,
    title: &str,
    axis: String,
    draw: impl Fn(&Row, &[&Row], f64) -> (String, String),
) -> String {
    let mut svg = format!("<svg viewBox='0 0 {WIDTH} {}' aria-label='{title}'>{axis}", height());
    let mut y = LINE_HEIGHT / 2.0;
    for (writers, value_bytes) in LOADS {
        let heading = text::load(writers, value_bytes);
        svg += &format!("<text class='load' y='{y}'>{heading}</text>\n");
        y += LINE_HEIGHT;

        let is_in_load = |row: &&Row| (row.writers, row.value_bytes) == (writers, value_bytes);
        let load: Vec<_> = results.rows.iter().filter(is_in_load).collect();
        for row in &load {
            let level = row.level;
            let name = row.level.name();
            let (marks, figure) = draw(row, &load, y);
            svg += &format!(
                "<text x='10' y='{y}'>{name}</text><g class='{level:?}'>{marks}</g>\
                 <text x='{WIDTH}' y='{y}' text-anchor='end'>{figure}</text>\n"
            );
            y += LINE_HEIGHT;
        }
    }
    svg + "</svg>"
}
