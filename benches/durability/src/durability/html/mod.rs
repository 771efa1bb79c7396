//! Writes the results as an HTML page. The charts are inline SVG, inserted into the templates
//! `page.html` and `survey.html`.
//!
//! In the survey, a *load* is a number of threads and a size of values, and a *row* is the result
//! of one load at one durability level. The page of a workload has only the charts over time.

use strandline_cli_common::error::Result;
use strandline_cli_common::report::{self, ReportFile, count, duration};

use super::results::Results;
use super::survey::{PUTS, SCALED, SMALL_VALUE};
use super::text;
use crate::measure::Interval;
use crate::store::Row;
use crate::workload::{Level, Preset};

/// The layout of a chart, in pixels: labels on the left, then the plot, then room for figures.
const WIDTH: f64 = 520.0;
const PLOT_LEFT: f64 = 90.0;
const PLOT_WIDTH: f64 = 300.0;
/// The plots of the scaling charts are narrower, to leave room for the name of the bottleneck.
const SCALING_PLOT_WIDTH: f64 = 250.0;
/// The plot of a chart over time.
const TIME_LEFT: f64 = 55.0;
const TIME_WIDTH: f64 = 455.0;
const TIME_TOP: f64 = 32.0;
const TIME_BOTTOM: f64 = 190.0;
const LINE_HEIGHT: f64 = 20.0;

pub(super) fn write(file: ReportFile, results: &Results) -> Result<()> {
    let (title, measurements) = match results.own_row() {
        Some(row) => {
            ("Your load on this machine", report::table(&text::workload_table(results, row)))
        }
        None => ("What durability costs on this machine", survey(results)),
    };

    let is_shown =
        |row: &&Row| (row.workload.level, row.workload.value_bytes) == (Level::Disk, SMALL_VALUE);
    let of_row = |row: &Row| time_chart(&text::row_name(&row.workload), &row.timeline);
    let of_store: String = match results.own_row() {
        Some(row) => time_chart("all operations", &row.timeline),
        None => results.measured.rows.iter().filter(is_shown).map(of_row).collect(),
    };

    let body = format!(
        include_str!("page.html"),
        warnings = report::elements("p", &results.warnings),
        facts = report::facts(&text::facts(results)),
        advice = report::elements("li", &results.advice),
        measurements = measurements + &results.appendix.html,
        over_time =
            of_store + &time_chart("syncs of the disk alone", &results.measured.disk.timeline),
    );
    file.write(title, include_str!("page.css"), &body)
}

fn survey(results: &Results) -> String {
    format!(
        include_str!("survey.html"),
        throughput = throughput_chart(results),
        latency = latency_chart(results),
        disk = disk_chart(results),
        table = report::table(&text::table(results)),
        scaling = SCALED.map(|work| scaling_chart(results, work)).concat(),
        scaling_table = report::table(&text::scaling_table(results)),
    )
}

/// Draws the lag of a follower in bytes, from pairs of a time in seconds and a lag.
#[cfg(feature = "replicated")]
pub(super) fn lag_chart(title: &str, lags: &[(f64, u64)]) -> String {
    let Some((end, _)) = lags.last() else { return String::new() };
    let highest = lags.iter().map(|(_, lag)| *lag).fold(2 << 10, u64::max);
    let y = |lag: u64| TIME_BOTTOM - (TIME_BOTTOM - TIME_TOP) * lag as f64 / highest as f64;

    let grid = [0, highest / 2, highest].map(|lag| (y(lag), text::bytes(lag)));
    let point = |(seconds, lag): &(f64, u64)| {
        format!(" {:.1} {:.1}", TIME_LEFT + TIME_WIDTH * seconds / end, y(*lag))
    };
    let points: String = lags.iter().map(point).collect();
    format!("{}<g class='p50'><path d='M{points}'/></g></svg>", time_axes("Lag", title, *end, grid))
}

/// Starts a chart over time. `grid` has the height and the label of each horizontal line.
fn time_axes(
    figure: &str,
    title: &str,
    seconds: f64,
    grid: impl IntoIterator<Item = (f64, String)>,
) -> String {
    let height = TIME_BOTTOM + LINE_HEIGHT + 10.0;
    let mut svg = format!(
        "<svg viewBox='0 0 {WIDTH} {height}' aria-label='{figure} over time: {title}'>\
         <text class='load' y='10'>{title}</text>\n"
    );
    for (y, label) in grid {
        svg += &format!(
            "<path class='grid' d='M{TIME_LEFT} {y:.1}h{TIME_WIDTH}'/>\
             <text y='{y:.1}'>{label}</text>"
        );
    }

    for (share, anchor) in [(0.0, "start"), (0.5, "middle"), (1.0, "end")] {
        let x = TIME_LEFT + TIME_WIDTH * share;
        let y = TIME_BOTTOM + 12.0;
        let seconds = share * seconds;
        svg += &format!("<text x='{x:.1}' y='{y}' text-anchor='{anchor}'>{seconds:.1} s</text>");
    }
    svg
}

/// Draws three latencies of each interval, on a logarithmic scale.
fn time_chart(title: &str, timeline: &[Interval]) -> String {
    let Some(last) = timeline.last() else { return String::new() };
    let lowest = timeline.iter().map(|interval| interval.p50_us).fold(f64::MAX, f64::min);
    let highest = timeline.iter().map(|interval| interval.slowest_us).fold(0.0, f64::max);
    let low = lowest.max(0.1).log10().floor();
    let high = highest.log10().ceil().max(low + 1.0);

    let x = |seconds: f64| TIME_LEFT + TIME_WIDTH * seconds / last.seconds;
    let y = |micros: f64| {
        TIME_BOTTOM - (TIME_BOTTOM - TIME_TOP) * (micros.log10().max(low) - low) / (high - low)
    };

    let grid = (low as i32..=high as i32).map(|power| 10_f64.powi(power));
    let grid = grid.map(|micros| (y(micros), duration(micros).replace(".0", "")));
    let mut svg = time_axes("Latency", title, last.seconds, grid);

    for (index, name) in ["p50", "p99", "slowest"].into_iter().enumerate() {
        // Each interval is a horizontal step, so even a single one is visible.
        let mut path = String::new();
        for interval in timeline {
            let y = y([interval.p50_us, interval.p99_us, interval.slowest_us][index]);
            let start = if path.is_empty() { format!("M{TIME_LEFT} ") } else { "V".into() };
            path += &format!("{start}{y:.1}H{:.1}", x(interval.seconds));
        }
        let left = WIDTH - 130.0 + 35.0 * index as f64;
        svg += &format!(
            "<g class='{name}'><path d='{path}'/><text x='{left}' y='10'>{name}</text></g>\n"
        );
    }
    svg + "</svg>"
}

/// Draws a bar for each row, a line for its range, and a mark for its baseline. Each load has its
/// own scale.
fn throughput_chart(results: &Results) -> String {
    let change = |row: &Row| results.baseline.as_ref()?.change(&text::row_name(&row.workload));
    let earlier = |row: &Row| change(row).map(|change| row.speed.ops_per_s / change.ratio);

    chart(results, "Writes per second", String::new(), |row, load, y| {
        let rounds = load.iter().flat_map(|row| &row.speed.rounds.ops_per_s).copied();
        let highest = rounds.chain(load.iter().filter_map(|row| earlier(row))).fold(1.0, f64::max);
        let x = |speed: f64| PLOT_LEFT + PLOT_WIDTH * speed / highest;

        let top = y - 7.0;
        let width = (x(row.speed.ops_per_s) - PLOT_LEFT).max(1.0);
        let mut marks = format!("<rect x='{PLOT_LEFT}' y='{top}' width='{width:.1}' height='14'/>");
        if let Some((lowest, highest)) = text::range(&row.speed.rounds.ops_per_s) {
            marks += &format!("<path class='range' d='M{:.1} {y}H{:.1}'/>", x(lowest), x(highest));
        }

        let mut figure = count(row.speed.ops_per_s);
        if let Some((speed, change)) = earlier(row).zip(change(row)) {
            marks += &format!("<path class='baseline' d='M{:.1} {}v18'/>", x(speed), y - 9.0);
            figure += &format!(" ({})", text::change(change));
        }
        (marks, figure)
    })
}

/// Draws a line from the median to the 99.9th percentile of each row, on a logarithmic scale.
fn latency_chart(results: &Results) -> String {
    // The axis runs from 1 microsecond to the first power of ten that covers all latencies.
    let highest = results.measured.rows.iter().map(|row| row.speed.p99_9_us).fold(10.0, f64::max);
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
    let limit = PLOT_LEFT + PLOT_WIDTH;

    chart(results, "Share of the disk limit", String::new(), |row, _, y| {
        let top = y - 7.0;
        let width = (PLOT_WIDTH * row.share_of_disk).max(1.0);
        let mut marks = format!("<rect x='{PLOT_LEFT}' y='{top}' width='{width:.1}' height='14'/>");
        marks += &format!("<path class='baseline' d='M{limit:.1} {}v20'/>", y - 10.0);
        (marks, format!("{:.0}%", 100.0 * row.share_of_disk))
    })
}

/// Draws a bar for each number of threads, and names its limit.
fn scaling_chart(results: &Results, work: Preset) -> String {
    let name = text::work(work);
    let height = LINE_HEIGHT * (1 + results.steps(work).count()) as f64;
    let highest = results.steps(work).map(|step| step.row.keys_per_s).fold(1.0, f64::max);

    let mut y = LINE_HEIGHT / 2.0;
    let mut svg = format!(
        "<svg viewBox='0 0 {WIDTH} {height}' aria-label='{name}'>\
         <text class='load' y='{y}'>{name}</text>\n"
    );
    for step in results.steps(work) {
        y += LINE_HEIGHT;
        let top = y - 7.0;
        let width = (SCALING_PLOT_WIDTH * step.row.keys_per_s / highest).max(1.0);
        svg += &format!(
            "<text x='10' y='{y}'>{}</text>\
             <rect class='Disk' x='{PLOT_LEFT}' y='{top}' width='{width:.1}' height='14'/>\
             <text x='{WIDTH}' y='{y}' text-anchor='end'>{} ({})</text>\n",
            text::threads(step.row.workload.threads),
            count(step.row.keys_per_s),
            step.row.limit.name(),
        );
    }
    svg + "</svg>"
}

/// Each load has a heading and a line for each level. One more line holds the axis.
fn height() -> f64 {
    LINE_HEIGHT * (PUTS.len() * (1 + Level::MEASURED.len()) + 1) as f64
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
    for (threads, value_bytes) in PUTS {
        let heading = text::load(threads, value_bytes);
        svg += &format!("<text class='load' y='{y}'>{heading}</text>\n");
        y += LINE_HEIGHT;

        let is_in_load =
            |row: &&Row| (row.workload.threads, row.workload.value_bytes) == (threads, value_bytes);
        let load: Vec<_> = results.measured.rows.iter().filter(is_in_load).collect();
        for row in &load {
            let level = row.workload.level;
            let name = level.name();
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
