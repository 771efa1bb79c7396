//! Formats the results of `strandline bench` as sentences and tables, for the terminal and for the
//! HTML page.
//!
//! There are two tables. The first has a row for each load at each durability level. The second has
//! a row for each step of the scaling test, which is one kind of work with one number of threads.

use indicatif::HumanCount;
use strandline_toolkit::report::{count, duration};

use super::results::{Machine, Recovery, Results};
use crate::disk::{CONCURRENT_WRITES, DiskLimit};
use crate::scaling::Work;

/// The width at which sentences are wrapped.
const LINE_LEN: usize = 96;

/// Returns the output for a terminal.
pub(super) fn summary(results: &Results) -> String {
    let facts = facts(results).into_iter();
    let mut text: String = facts.map(|(name, fact)| wrap(&format!("{name:<10}"), &fact)).collect();

    text += &format!("\n{}\n", aligned(&table(results)));
    text.extend(results.advice.iter().map(|advice| wrap("- ", advice)));

    text += &format!("\n{}\n", aligned(&scaling_table(results)));
    text.extend(limits(results).iter().map(|limit| wrap("- ", limit)));
    text.extend(results.warnings.iter().map(|warning| wrap("WARNING: ", warning)));
    text
}

/// Returns the lines of a table, with its first column on the left and the others on the right.
fn aligned(table: &[Vec<String>]) -> String {
    let width = |column: usize| table.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let mut text = String::new();
    for row in table {
        text += &format!("{:<1$}", row[0], width(0));
        for (column, cell) in row.iter().enumerate().skip(1) {
            text += &format!("  {cell:>0$}", width(column));
        }
        text.push('\n');
    }
    text
}

/// Returns the results that are not in the table, each with a label.
pub(super) fn facts(results: &Results) -> Vec<(&'static str, String)> {
    let mut facts = vec![
        ("Machine", machine(&results.machine)),
        ("Disk", disk(&results.disk)),
        ("Recovery", recovery(&results.recovery)),
    ];
    if let Some(baseline) = &results.baseline {
        facts.push(("Baseline", machine(&baseline.machine)));
        facts.extend([("", disk(&baseline.disk)), ("", recovery(&baseline.recovery))]);
    }
    facts
}

fn machine(machine: &Machine) -> String {
    let Machine { version, processors, dir, file_system, sync_method, .. } = machine;
    let device = machine.device.as_ref().map(|name| format!(" on {name}")).unwrap_or_default();
    format!(
        "{processors} processors; {dir} is {file_system}{device}; Strandline {version} syncs with \
         {sync_method}"
    )
}

fn disk(disk: &DiskLimit) -> String {
    format!(
        "{} syncs/s one at a time, {} with {CONCURRENT_WRITES} at once, {} MiB/s in large writes",
        count(disk.serial.ops_per_s),
        count(disk.concurrent.ops_per_s),
        count(disk.bytes_per_s / f64::from(1 << 20)),
    )
}

fn recovery(recovery: &Recovery) -> String {
    let time = duration(1000.0 * recovery.open_ms);
    let writes = HumanCount(recovery.unflushed);
    format!("{time} to replay {writes} writes after kill -9; {} lost", recovery.lost)
}

/// Returns the cells of the table, starting with its header.
pub(super) fn table(results: &Results) -> Vec<Vec<String>> {
    let header = "level,writers,value,writes/s,p50,p99,p99.9,writes/sync,disk limit,vs baseline";
    let mut table = vec![header.split(',').map(String::from).collect::<Vec<_>>()];
    table.extend(results.rows.iter().map(|row| {
        vec![
            row.level.name().into(),
            row.writers.to_string(),
            size(row.value_bytes),
            count(row.speed.ops_per_s),
            duration(row.speed.p50_us),
            duration(row.speed.p99_us),
            duration(row.speed.p99_9_us),
            row.writes_per_sync.map_or("-".into(), |writes| format!("{writes:.1}")),
            percent(row.share_of_disk),
            row.ratio_to_baseline.map_or("-".into(), change),
        ]
    }));
    without_unused_baseline(table, results)
}

/// Returns the cells of the table of threads, starting with its header.
pub(super) fn scaling_table(results: &Results) -> Vec<Vec<String>> {
    let header =
        "work,threads,keys/s,speedup,slowest,cores,disk,serial,throttled,limit,vs baseline";
    let mut table = vec![header.split(',').map(String::from).collect::<Vec<_>>()];
    table.extend(results.scaling.iter().map(|step| {
        vec![
            step.work.name().into(),
            step.threads.to_string(),
            count(step.keys_per_s),
            format!("{:.1}", step.speedup),
            duration(step.slowest_us),
            format!("{:.1}", step.busy_processors),
            percent(step.share_of_disk),
            percent(step.time.serial),
            percent(step.time.throttled()),
            step.limit.name().into(),
            step.ratio_to_baseline.map_or("-".into(), change),
        ]
    }));
    without_unused_baseline(table, results)
}

/// Removes the last column of a table, unless there is a baseline to compare with.
fn without_unused_baseline(mut table: Vec<Vec<String>>, results: &Results) -> Vec<Vec<String>> {
    if results.baseline.is_none() {
        for row in &mut table {
            row.pop();
        }
    }
    table
}

/// Says for each kind of work what limits it at the highest number of threads.
pub(super) fn limits(results: &Results) -> Vec<String> {
    let last_steps = Work::ALL.into_iter().filter_map(|work| results.steps(work).last());
    let mut sentences: Vec<String> = last_steps
        .map(|step| {
            format!(
                "With {}, {} reach {:.1} times the rate of one thread. {}",
                threads(step.threads),
                step.work.name(),
                step.speedup,
                step.limit.explanation(),
            )
        })
        .collect();

    if results.scaling.iter().all(|step| step.compactions == 0) {
        sentences.push(
            "No step was long enough for a compaction. To see the rates that the store sustains, \
             add --step-seconds 60."
                .into(),
        );
    }
    sentences
}

pub(super) fn threads(count: usize) -> String {
    format!("{count} thread{}", if count == 1 { "" } else { "s" })
}

fn percent(share: f64) -> String {
    format!("{:.0}%", 100.0 * share)
}

/// Formats a ratio to the baseline, such as `+25%` for 1.25.
pub(super) fn change(ratio: f64) -> String {
    format!("{:+.0}%", 100.0 * (ratio - 1.0))
}

pub(super) fn load(writers: u64, value_bytes: u64) -> String {
    format!("{writers} writer{}, {}", if writers == 1 { "" } else { "s" }, size(value_bytes))
}

fn size(bytes: u64) -> String {
    if bytes < 1024 { format!("{bytes} B") } else { format!("{} KiB", bytes >> 10) }
}

/// Wraps `sentences` into lines. The first starts with `label`, and the others are indented.
fn wrap(label: &str, sentences: &str) -> String {
    let mut lines = split_lines(sentences, LINE_LEN - label.len()).into_iter();
    let first = format!("{label}{}\n", lines.next().unwrap_or_default());
    lines.fold(first, |text, line| text + &" ".repeat(label.len()) + &line + "\n")
}

fn split_lines(sentences: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in sentences.split(' ') {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < width => line.extend([" ", word]),
            _ => lines.push(word.into()),
        }
    }
    lines
}
