//! `strandline bench` without a subcommand: what does durability cost on this machine?
//!
//! It measures the [`disk`] alone, then puts into [`strandline::Db`] at each durability level under
//! several loads, then the [`scaling`] with threads, and then the time to recover from a kill.
//! Every measurement of writes starts with an empty store. The [`results`] are printed as [`text`]
//! or JSON, and can be written as an [`html`] page.

mod html;
#[cfg(feature = "replicated")]
mod replicas;
mod results;
mod text;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use strandline::{Db, Durability};
use strandline_disk::probe;
use strandline_toolkit::error::{Error, Result};
use strandline_toolkit::report::ReportFile;
use strandline_toolkit::{out, outln, progress_bar};

use super::disk::{self, DiskLimit, Speed};
use super::measure::Plan;
use super::recovery::{self, RecoveryArgs};
use super::scaling::{self, Scaling};
use super::{CommonArgs, SECONDS_MAX, TIMED_DATA_BYTES, kv, noise, to_usize};
use results::{Level, Machine, Recovery, Results, Row};

/// The size of the values, except where that is varied.
const SMALL_VALUE: u64 = 256;
/// The numbers of writers and the sizes of their values.
const LOADS: [(u64, u64); 5] =
    [(1, SMALL_VALUE), (8, SMALL_VALUE), (64, SMALL_VALUE), (8, 4 << 10), (8, 64 << 10)];
/// The number of timed measurements: three of the disk, and each load at each level.
const MEASUREMENTS: u32 = 3 + (LOADS.len() * Level::MEASURED.len()) as u32;
/// The measurements of scaling get `seconds / TIME_PARTS`, which is 8 of the default 24 s.
const TIME_PARTS: u32 = 3;
/// A measurement ends early once the values of all replicas together reach
/// `min(WRITTEN_MAX, free space / FREE_PER_WRITTEN)` bytes. With 2 GiB free, that is 256 MiB.
const WRITTEN_MAX: u64 = 512 << 20;
const FREE_PER_WRITTEN: u64 = 8;
/// Recovery replays `min(UNFLUSHED_PER_SECOND * seconds, UNFLUSHED_MAX)` writes: 48,000 by default.
const UNFLUSHED_PER_SECOND: u64 = 2000;
const UNFLUSHED_MAX: u64 = 100_000;
/// The machine is busy if other programs use this share of its processors during the sample.
const BUSY_SHARE: f64 = 0.25;
const BUSY_SAMPLE: Duration = Duration::from_millis(250);

/// Flags of `bench` without a subcommand.
#[derive(Debug, Args)]
pub(super) struct DurabilityArgs {
    /// The total time of all measurements in seconds.
    #[arg(long, default_value_t = 24, value_parser = clap::value_parser!(u64).range(1..=SECONDS_MAX))]
    seconds: u64,
    /// Run each number of threads for this many seconds instead, so that flushes and compactions
    /// count. There are 13 such steps on 2 processors, and 26 on 32.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=SECONDS_MAX))]
    step_seconds: Option<u64>,
    /// Also write the results to this new file, as a self-contained page with charts.
    #[arg(long, value_name = "FILE.html")]
    report: Option<PathBuf>,
    /// Compare with the output of an earlier run with `--json`.
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the benchmark. Returns false if a store has lost a write or returned a wrong value.
pub(super) fn run(args: &DurabilityArgs) -> Result<bool> {
    // Mistakes in the arguments should show now, and not after the measurements.
    let baseline = args.baseline.as_deref().map(read_baseline).transpose()?;
    let page = args.report.as_deref().map(ReportFile::prepare).transpose()?;
    let busy = busy_warning();

    // Warn about a directory that is not durable even if the run fails. A tmpfs is often too small,
    // and the user should know that enlarging it would not make the results useful.
    let mut results = measure(args).inspect_err(|_| args.common.warn_if_not_durable())?;
    if let Some(baseline) = &baseline {
        results.compare_with(baseline);
    }
    results.advise();
    results.warnings.extend(busy);

    // Print the results even if the page cannot be written.
    let written = page.map_or(Ok(()), |page| html::write(page, &results));
    if args.common.json {
        outln!("{}", serde_json::to_string(&results).expect("the results are plain data"))
    } else {
        out!("{}", text::summary(&results))
    }
    written.map(|()| results.recovery.lost == 0 && results.wrong_reads() == 0)
}

/// Returns a warning if other programs keep the processors busy. It takes a sample, because the
/// load average would still count the build of this program.
fn busy_warning() -> Option<String> {
    let (busy_before, all_before) = processor_ticks()?;
    std::thread::sleep(BUSY_SAMPLE);
    let (busy, all) = processor_ticks()?;

    let share = (busy - busy_before) / (all - all_before).max(1.0);
    let percent = 100.0 * share;
    (share >= BUSY_SHARE).then(|| {
        format!(
            "Other programs used {percent:.0}% of the processors at the start. Run the benchmark \
             on an idle machine."
        )
    })
}

/// Returns the busy time and the total time of all processors since the machine started.
fn processor_ticks() -> Option<(f64, f64)> {
    // The first line is: cpu user nice system idle iowait irq softirq steal.
    let stat = std::fs::read_to_string("/proc/stat").ok()?;
    let fields = stat.split_whitespace().skip(1).take(8);
    let ticks: Vec<f64> = fields.filter_map(|field| field.parse::<f64>().ok()).collect();

    let idle: f64 = ticks.get(3..5)?.iter().sum();
    let all: f64 = ticks.iter().sum();
    Some((all - idle, all))
}

fn read_baseline(path: &Path) -> Result<Results> {
    let file =
        std::io::BufReader::new(std::fs::File::open(path).map_err(Error::path("read", path))?);
    serde_json::from_reader(file).map_err(|error| Error::Usage {
        reason: format!("{} is not a baseline ({error}); save one with --json", path.display()),
    })
}

fn measure(args: &DurabilityArgs) -> Result<Results> {
    let common = &args.common;
    let time_of_steps = Duration::from_secs(args.seconds) / TIME_PARTS;
    let time = time_of_steps * (TIME_PARTS - 1) / MEASUREMENTS;
    let bar = progress_bar(common.json).with_finish(indicatif::ProgressFinish::AndClear);

    bar.set_message("the disk alone");
    let (machine, free_bytes) = examine(common)?;
    let processors = machine.processors;
    let steps = scaling::step_count(processors) as u32;
    bar.set_length(u64::from(MEASUREMENTS + steps) + 1);

    let written_max = WRITTEN_MAX.min(free_bytes / FREE_PER_WRITTEN);
    let disk = disk::limit(common, time)?;
    bar.inc(3);

    let mut rows = Vec::new();
    for &level in Level::MEASURED {
        for (writers, value_bytes) in LOADS {
            bar.set_message(format!("{}, {}", level.name(), text::load(writers, value_bytes)));
            let copies = if level == Level::Replicated { 3 } else { 1 };
            let writes_max = written_max / (value_bytes * writers * copies);
            let plan = Plan { threads: to_usize(writers), time, writes_max };
            rows.push(measure_row(common, level, &plan, value_bytes, &disk)?);
            bar.inc(1);
        }
    }

    let time = args.step_seconds.map_or(time_of_steps / steps, Duration::from_secs);
    let conditions = Scaling { common, disk: &disk, processors, free_bytes, time };
    let scaling = conditions.measure(|work, threads| {
        bar.set_message(format!("{}, {}", work.name(), text::threads(threads)));
        bar.inc(1);
    })?;

    bar.set_message("recovery after a kill");
    let recovery = measure_recovery(args)?;
    let (baseline, warnings, advice) = Default::default();
    Ok(Results { machine, disk, rows, scaling, recovery, baseline, warnings, advice })
}

/// Describes the machine, and returns the free bytes of the disk. Fails if they are too few for the
/// benchmark.
fn examine(common: &CommonArgs) -> Result<(Machine, u64)> {
    let temp = common.temp_dir(TIMED_DATA_BYTES)?;
    let found = probe(temp.path())?;

    let machine = Machine {
        version: env!("CARGO_PKG_VERSION").into(),
        is_debug_build: cfg!(debug_assertions),
        processors: std::thread::available_parallelism().map_or(1, usize::from),
        dir: common.dir().display().to_string(),
        file_system: found.file_system.name,
        durability_warning: found.durability_warning,
        device: found.device.map(|device| device.to_string()),
        sync_method: common.sync_method.unwrap_or(found.chosen).name().into(),
    };
    Ok((machine, found.file_system.free_bytes))
}

fn measure_row(
    common: &CommonArgs,
    level: Level,
    plan: &Plan,
    value_bytes: u64,
    disk: &DiskLimit,
) -> Result<Row> {
    let temp = common.temp_dir(0)?;
    let replicas = open(common, level, temp.path())?;
    let writers = plan.threads as u64;

    // Returns the syncs of the leader's log, and the syncs and the bytes of all logs.
    let counters = || -> Result<[u64; 3]> {
        let logs = replicas.iter().map(Db::statistics).collect::<strandline::Result<Vec<_>>>()?;
        let bytes = logs.iter().map(|log| log.wal_written_bytes).sum();
        Ok([logs[0].syncs, logs.iter().map(|log| log.syncs).sum(), bytes])
    };
    let before = counters()?;
    let times = kv::put(&replicas[0], plan, &noise(value_bytes))?;
    let after = counters()?;
    let [own_syncs, syncs, bytes] = [0, 1, 2].map(|at| after[at].saturating_sub(before[at]) as f64);
    for replica in replicas {
        replica.close()?;
    }

    // The replicas share this disk, so all their logs count towards its limit.
    let seconds = times.took.as_secs_f64();
    let is_serial = writers == 1 && level == Level::Disk;
    Ok(Row {
        level,
        writers,
        value_bytes,
        speed: Speed::of(&times),
        writes_per_sync: (level != Level::Memory && own_syncs > 0.0)
            .then(|| times.count() as f64 / own_syncs),
        share_of_disk: disk.share(syncs / seconds, bytes / seconds, is_serial),
        ratio_to_baseline: None,
    })
}

/// Opens the replicas of an empty store, and returns them with the leader first.
fn open(common: &CommonArgs, level: Level, dir: &Path) -> Result<Vec<Db>> {
    let options = common.store_options();
    match level {
        Level::Memory => Ok(vec![options.durability(Durability::Memory).open(dir)?]),
        Level::Disk => Ok(vec![options.open(dir)?]),
        #[cfg(feature = "replicated")]
        Level::Replicated => replicas::open(&options, dir),
        #[cfg(not(feature = "replicated"))]
        Level::Replicated => unreachable!("this build does not measure replicas"),
    }
}

fn measure_recovery(args: &DurabilityArgs) -> Result<Recovery> {
    let unflushed = UNFLUSHED_MAX.min(UNFLUSHED_PER_SECOND * args.seconds);
    let facts = recovery::run(&RecoveryArgs {
        stored_mib: vec![1],
        unflushed: vec![unflushed],
        value_bytes: SMALL_VALUE,
        rounds: 1,
        common: args.common.clone(),
    })?;

    let run = &facts.json()["runs"][0];
    let open_ms = run["open_first_ms"].as_f64();
    let lost = run["lost"].as_u64();
    let (open_ms, lost) = open_ms.zip(lost).expect("every run has these fields");
    Ok(Recovery { unflushed, open_ms, lost })
}
