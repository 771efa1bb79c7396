//! Formats the results of `strandline bench` as sentences and tables, for the terminal and for the
//! HTML page.
//!
//! The survey has two tables: the puts at each level of durability, and the steps with more and
//! more threads. A workload has one, with a column for each kind of operation.

use indicatif::HumanCount;
use strandline_cli_common::report::{count, duration};

use super::baseline::{Change, Comparison};
use super::results::{Machine, P50, P99, Recovery, Results, Step, THROUGHPUT};
use crate::disk::DiskLimit;
use crate::measure::{Speed, median};
use crate::store::{Row, Space};
use crate::workload::{Distribution, Level, Preset, ReadKind, Workload, WriteKind};

/// The width at which sentences are wrapped.
const LINE_LEN: usize = 96;

/// The cells of a table, starting with its header.
pub(super) type Table = Vec<Vec<String>>;

/// Returns the output for a terminal.
pub(super) fn summary(results: &Results) -> String {
    let facts = facts(results).into_iter();
    let mut text: String = facts.map(|(name, fact)| wrap(&format!("{name:<10}"), &fact)).collect();

    let tables = match results.own_row() {
        Some(row) => vec![workload_table(results, row)],
        None => vec![table(results), scaling_table(results)],
    };
    text.extend(
        tables.iter().chain(&results.appendix.tables).map(|table| format!("\n{}", aligned(table))),
    );

    text.push('\n');
    text.extend(results.advice.iter().map(|advice| wrap("- ", advice)));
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

/// Returns the results that are not in a table, each with a label.
pub(super) fn facts(results: &Results) -> Vec<(&'static str, String)> {
    let mut facts = vec![
        ("Machine", machine(&results.machine)),
        ("Disk", disk(&results.measured.disk)),
        ("Verdict", results.verdict.sentence.clone()),
    ];
    facts.extend(results.measured.recovery.map(|found| ("Recovery", recovery(&found))));
    facts.extend(results.settings.store.describe().map(|options| ("Options", options)));
    if let Some(row) = results.own_row() {
        facts.extend([("Load", workload(&row.workload)), ("Store", store(row))]);
        facts.extend(written(row).map(|written| ("Written", written)));
        facts.extend(row.space.map(|found| ("Space", space(&found))));
    }
    facts.extend(results.appendix.facts.iter().cloned());

    if let Some(comparison) = &results.baseline {
        facts.push(("Baseline", machine(&comparison.earlier.machine)));
        facts.extend(comparison.earlier.recovery.map(|found| ("", recovery(&found))));
        facts.push(("Changes", changes(comparison)));
    }
    facts
}

fn machine(machine: &Machine) -> String {
    let Machine { version, processors, dir, file_system, sync_method, .. } = machine;
    let device = machine.device.as_ref().map(|name| format!(" on {name}")).unwrap_or_default();
    format!(
        "{}; {dir} is {file_system}{device}; Strandline {version} syncs with {sync_method}",
        plural(*processors as u64, "processor"),
    )
}

fn disk(disk: &DiskLimit) -> String {
    let rate = |speed: &Speed| with_range(speed.ops_per_s, &speed.rounds.ops_per_s, count);
    let mut parts = vec![format!("{} syncs/s one at a time", rate(&disk.serial))];
    if disk.depth > 1 {
        parts.push(format!("{} with {} at once", rate(&disk.concurrent), disk.depth));
    }

    // A large write has 1 MiB.
    parts.push(format!("{} MiB/s in large writes", rate(&disk.large)));
    parts.join(", ")
}

fn recovery(recovery: &Recovery) -> String {
    let ends = [recovery.open_min_ms, recovery.open_max_ms];
    let time = with_range(recovery.open_ms, &ends, |millis| duration(1000.0 * millis));
    let writes = HumanCount(recovery.unflushed);
    format!("{time} to replay {writes} writes after kill -9; {} lost", recovery.lost)
}

fn workload(workload: &Workload) -> String {
    let reads = match workload.read_kind {
        ReadKind::Get => "reads",
        ReadKind::Scan => "scans",
    };
    let writes = match workload.write_kind {
        WriteKind::Insert => "inserts",
        WriteKind::Update => "updates",
        WriteKind::ReadModifyWrite => "read-modify-writes",
    };
    let shares = [(workload.read_percent, reads), (100 - workload.read_percent, writes)];
    let shares = shares.into_iter().filter(|(share, _)| *share > 0);
    let mix: Vec<_> = shares.map(|(share, kind)| format!("{share}% {kind}")).collect();

    let mut parts = vec![mix.join(" and "), threads(workload.threads)];
    parts.extend(workload.in_flight.map(|count| format!("{} in flight", HumanCount(count as u64))));
    parts.extend((workload.batch > 1).then(|| format!("batches of {}", workload.batch)));
    parts.extend(workload.rate.map(|rate| format!("{} per second", HumanCount(rate))));
    parts.push(match workload.level {
        Level::Replicated => "replicated".into(),
        level => format!("level {}", level.name()),
    });
    parts.push(format!("keys of {}", size(workload.key_bytes)));
    parts.push(format!("values of {}", size(workload.value_bytes)));
    let compressible = workload.compressible_percent;
    parts.extend((compressible > 0).then(|| format!("{compressible}% compressible")));

    let distribution = match workload.distribution {
        Distribution::Uniform => "uniform",
        Distribution::Zipfian => "zipfian",
        Distribution::Latest => "latest",
    };
    parts.push(match workload.keys {
        0 => "an empty store".into(),
        keys => format!("{} ({distribution})", plural(keys, "key")),
    });
    parts.join(", ")
}

fn store(row: &Row) -> String {
    let mut parts = Vec::new();
    parts.extend((row.workload.batch > 1).then(|| format!("{} keys/s", count(row.keys_per_s))));
    parts.extend(row.writes_per_sync.map(|writes| format!("{writes:.1} writes/sync")));
    parts.push(format!("{} of the disk limit", percent(row.share_of_disk)));
    parts.push(format!("{:.1} cores", row.busy_processors));
    parts.push(format!("flushes: {}, compactions: {}", row.flushes, row.compactions));
    parts.join(", ")
}

fn written(row: &Row) -> Option<String> {
    let written = &row.written;
    Some(format!(
        "write amplification {:.1}: {} to the WAL, {} by flushes and {} by compactions, for {} of \
         keys and values; also {} of zeros for new WAL segments",
        row.write_amplification?,
        bytes(written.wal_bytes),
        bytes(written.flush_bytes),
        bytes(written.compaction_bytes),
        bytes(written.data_bytes),
        bytes(written.preallocated_bytes),
    ))
}

fn space(space: &Space) -> String {
    format!(
        "{} on disk, of which {} are tables, for {} of live data",
        bytes(space.store_bytes),
        bytes(space.table_bytes),
        bytes(space.data_bytes),
    )
}

/// Formats an amount of data with at least two digits, such as `1.5 MiB`.
pub(super) fn bytes(bytes: u64) -> String {
    match bytes {
        ..0x10_0000 => format!("{} KiB", count(bytes as f64 / 1024.0)),
        0x10_0000..0xa0_0000 => format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20)),
        _ => format!("{} MiB", mib(bytes as f64)),
    }
}

/// Lists the real changes, and says how large one had to be.
fn changes(comparison: &Comparison) -> String {
    let all = &comparison.changes;
    if all.is_empty() {
        return "No figure can be compared.".into();
    }

    let noise = median(&all.iter().map(|change| change.noise).collect::<Vec<_>>());
    let noise = format!("The median noise of the {} figures is a factor of {noise:.2}.", all.len());
    let real = all.iter().filter(|change| change.is_real);
    let real: Vec<_> = real.map(|real| format!("{}: {}", real.name, signed(real.ratio))).collect();

    if real.is_empty() {
        format!("No change is beyond the noise. {noise}")
    } else {
        format!("Real changes: {}. {noise}", real.join("; "))
    }
}

/// Returns the table of the survey's puts.
pub(super) fn table(results: &Results) -> Table {
    let mut table =
        header("level,threads,value,writes/s,range,p50,p99,p99.9,writes/sync,disk limit");
    for row in &results.measured.rows {
        let Row { workload, speed, .. } = row;
        table.push(vec![
            workload.level.name().into(),
            workload.threads.to_string(),
            size(workload.value_bytes),
            count(speed.ops_per_s),
            relative_range(speed),
            duration(speed.p50_us),
            duration(speed.p99_us),
            duration(speed.p99_9_us),
            row.writes_per_sync.map_or("-".into(), |writes| format!("{writes:.1}")),
            percent(row.share_of_disk),
        ]);
    }
    with_changes(table, results, results.measured.rows.iter().map(|row| row_name(&row.workload)))
}

/// Returns the table of the survey's steps.
pub(super) fn scaling_table(results: &Results) -> Table {
    let mut table =
        header("work,threads,keys/s,range,speedup,slowest,cores,disk,serial,throttled,limit");
    for step in &results.measured.scaling {
        let row = &step.row;
        table.push(vec![
            work(step.work).into(),
            row.workload.threads.to_string(),
            count(row.keys_per_s),
            relative_range(&row.speed),
            format!("{:.1}", step.speedup),
            duration(row.speed.slowest_us),
            format!("{:.1}", row.busy_processors),
            percent(row.share_of_disk),
            percent(row.time.serial),
            percent(row.time.throttled()),
            row.limit.name().into(),
        ]);
    }
    with_changes(table, results, results.measured.scaling.iter().map(step_name))
}

/// Returns the table of a workload.
pub(super) fn workload_table(results: &Results, row: &Row) -> Table {
    let mut names = vec![THROUGHPUT, P50, P99, "p99.9", "slowest"];
    names.extend(row.speed.call.iter().flat_map(|_| ["p50 of the call", "p99 of the call"]));
    let mut table: Table = [""].iter().chain(&names).map(|name| vec![(*name).into()]).collect();

    let kinds = [("reads", &row.reads), ("writes", &row.writes)];
    let kinds = kinds.into_iter().filter_map(|(kind, speed)| Some((kind, speed.as_ref()?)));
    for (kind, speed) in kinds.chain([("all operations", &row.speed)]) {
        let column = [
            kind.into(),
            with_range(speed.ops_per_s, &speed.rounds.ops_per_s, count),
            with_range(speed.p50_us, &speed.rounds.p50_us, duration),
            with_range(speed.p99_us, &speed.rounds.p99_us, duration),
            with_range(speed.p99_9_us, &speed.rounds.p99_9_us, duration),
            duration(speed.slowest_us),
        ];
        let call = speed.call.iter().flat_map(|call| [call.p50_us, call.p99_us].map(duration));
        for (line, cell) in table.iter_mut().zip(column.into_iter().chain(call)) {
            line.push(cell);
        }
    }
    with_changes(table, results, names.into_iter().map(String::from))
}

pub(super) fn header(names: &str) -> Table {
    vec![names.split(',').map(String::from).collect()]
}

/// Adds a column with the changes of the figures with these names, if there is a baseline.
fn with_changes(mut table: Table, results: &Results, names: impl Iterator<Item = String>) -> Table {
    if let Some(comparison) = &results.baseline {
        table[0].push("vs baseline".into());
        for (line, name) in table[1..].iter_mut().zip(names) {
            line.push(comparison.change(&name).map_or("-".into(), change));
        }
    }
    table
}

/// Formats a change. One within the noise gets no number, so that nobody quotes it.
pub(super) fn change(change: &Change) -> String {
    if change.is_real { signed(change.ratio) } else { "noise".into() }
}

/// Formats a ratio, such as `+25%` for 1.25.
fn signed(ratio: f64) -> String {
    format!("{:+.0}%", 100.0 * (ratio - 1.0))
}

/// Returns the lowest and the highest round, unless there are not two that differ.
pub(super) fn range(rounds: &[f64]) -> Option<(f64, f64)> {
    let lowest = rounds.iter().copied().reduce(f64::min)?;
    let highest = rounds.iter().copied().reduce(f64::max)?;
    (lowest < highest).then_some((lowest, highest))
}

fn with_range(value: f64, rounds: &[f64], show: impl Fn(f64) -> String) -> String {
    match range(rounds) {
        Some((lowest, highest)) => {
            format!("{} ({} to {})", show(value), show(lowest), show(highest))
        }
        None => show(value),
    }
}

/// Formats the lowest and the highest throughput relative to the median, such as `-4% +7%`.
fn relative_range(speed: &Speed) -> String {
    let Some((lowest, highest)) = range(&speed.rounds.ops_per_s) else { return "-".into() };
    let below = percent(1.0 - lowest / speed.ops_per_s);
    format!("-{below} {:>4}", signed(highest / speed.ops_per_s))
}

/// Returns the name of a row. A baseline's row is found by it.
pub(super) fn row_name(workload: &Workload) -> String {
    format!("{}, {}", workload.level.name(), load(workload.threads, workload.value_bytes))
}

/// Returns the name of a step. A baseline's step is found by it.
pub(super) fn step_name(step: &Step) -> String {
    format!("{}, {}", work(step.work), threads(step.row.workload.threads))
}

pub(super) fn work(preset: Preset) -> &'static str {
    match preset {
        Preset::UnsyncedPuts => "unsynced puts",
        Preset::Batches => "batches",
        Preset::SyncedPuts => "synced puts",
        Preset::Reads => "reads",
        _ => "YCSB",
    }
}

pub(super) fn threads(count: usize) -> String {
    plural(count as u64, "thread")
}

fn plural(count: u64, noun: &str) -> String {
    format!("{} {noun}{}", HumanCount(count), if count == 1 { "" } else { "s" })
}

pub(super) fn percent(share: f64) -> String {
    format!("{:.0}%", 100.0 * share)
}

pub(super) fn mib(bytes: f64) -> String {
    count(bytes / f64::from(1 << 20))
}

pub(super) fn load(thread_count: usize, value_bytes: usize) -> String {
    format!("{}, {}", threads(thread_count), size(value_bytes))
}

fn size(bytes: usize) -> String {
    let is_whole = bytes > 0 && bytes.is_multiple_of(1024);
    if is_whole { format!("{} KiB", bytes >> 10) } else { format!("{bytes} B") }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_of_a_kind_is_not_called_several() {
        let one_key = workload(&Workload { keys: 1, ..Preset::Reads.workload() });
        assert!(one_key.ends_with("1 key (uniform)"), "{one_key}");
        assert!(!disk(&DiskLimit { depth: 1, ..DiskLimit::default() }).contains("at once"));
        assert!(disk(&DiskLimit { depth: 8, ..DiskLimit::default() }).contains("with 8 at once"));
    }
}
