//! `strandline bench` without a subcommand: what does durability cost on this machine?
//!
//! It runs either the [`survey`] of fixed loads, or the one workload that the flags describe. Both
//! also measure the disk alone, and repeat every measurement in rounds. The [`results`] get their
//! [`advice`], are compared with a [`baseline`], are printed as [`text`] or JSON, and can be
//! written as an [`html`] page. The module `cluster` runs a workload on nodes in other processes.

mod advice;
mod baseline;
#[cfg(feature = "replicated")]
pub(crate) mod cluster;
mod flags;
mod html;
mod results;
mod survey;
mod text;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, value_parser};
use strandline::Options;
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::report::ReportFile;
use strandline_cli_common::{interrupt, out, outln};
use strandline_disk::{SyncMethod, probe};

use crate::disk::DiskTest;
use crate::session::{Data, Session};
use crate::store::{Load, Row, Store};
use crate::workload::Workload;
use crate::workload::flags::WorkloadArgs;
use crate::{CommonArgs, SECONDS_MAX};
use baseline::Baseline;
use flags::{NodeArgs, StoreArgs};
use results::{Machine, Measured, Results, Settings};

const ROUNDS_MAX: i64 = 100;
/// The data for which a run needs room if it writes for a time, and not a known amount.
const TIMED_DATA_BYTES: u64 = 128 << 20;
/// With fewer operations in a round, rounding would decide whether a fixed rate was reached.
const OPERATIONS_PER_ROUND_MIN: u64 = 20;

/// Flags of `bench` without a subcommand.
#[derive(Debug, Args)]
pub(super) struct DurabilityArgs {
    /// The total time of all rounds, in whole seconds from 1 to 3600.
    #[arg(long, default_value_t = 15, value_parser = value_parser!(u64).range(1..=SECONDS_MAX))]
    seconds: u64,
    /// How often each figure is measured. The rounds share the time, and give the figure its range.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u32).range(1..=ROUNDS_MAX))]
    rounds: u32,
    /// Also write the results to this new file, as a self-contained page with charts.
    #[arg(long, value_name = "FILE.html")]
    report: Option<PathBuf>,
    /// Compare with the output of an earlier run of the same load with `--json`.
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    #[command(flatten)]
    pub(super) common: CommonArgs,
    #[command(flatten)]
    workload: WorkloadArgs,
    #[command(flatten)]
    store: StoreArgs,
    #[command(flatten)]
    nodes: NodeArgs,
}

/// What all measurements of a run need.
struct Bench<'a> {
    session: &'a Session,
    common: &'a CommonArgs,
    settings: Settings,
    processors: usize,
    options: Options,
    disk: DiskTest,
}

/// Runs the benchmark. Returns false if a killed store has lost a write.
pub(super) fn run(args: &DurabilityArgs) -> Result<bool> {
    // Mistakes in the arguments should show now, and not after the measurements.
    let settings = settings(args)?;
    let baseline =
        args.baseline.as_ref().map(|path| Baseline::read(path, &settings)).transpose()?;

    // Until here a signal must end the process, because reading from a pipe can block for ever.
    interrupt::watch()?;
    // Its temporary file is not kept during the run, because a kill would leave it behind.
    let page = || args.report.as_deref().map(ReportFile::prepare).transpose();
    page()?;

    // Warn about a directory that is not durable even if the run fails. A tmpfs is often too small,
    // and the user should know that enlarging it would not make the results useful.
    let common = &args.common;
    let work = |session: &Session| {
        #[cfg(feature = "replicated")]
        if args.nodes.are_given() {
            return cluster::run(session, args, settings, baseline);
        }
        measure(session, common, settings, baseline).map(Some)
    };
    let results = Session::run(common, data(&settings, &args.nodes), work);
    let Some(results) = results.inspect_err(|_| common.warn_if_not_durable())? else {
        let first = &args.nodes.join[0];
        if common.json {
            outln!("{}", serde_json::json!({ "results_on": first }))
        } else {
            outln!("The run is complete. The first node, {first}, prints the results.")
        }
        return Ok(true);
    };

    // Print the results even if the page cannot be written.
    let written = page().and_then(|page| page.map_or(Ok(()), |page| html::write(page, &results)));
    if common.json {
        outln!("{}", serde_json::to_string(&results).expect("the results are plain data"))
    } else {
        out!("{}", text::summary(&results))
    }

    if results.lost_writes() > 0 { Ok(false) } else { written.map(|()| true) }
}

fn settings(args: &DurabilityArgs) -> Result<Settings> {
    let DurabilityArgs { seconds, rounds, .. } = *args;
    let workload = args.workload.workload(args.nodes.are_given())?;
    args.nodes.check(args.report.is_some() || args.baseline.is_some())?;

    let operations_min = OPERATIONS_PER_ROUND_MIN * u64::from(rounds);
    if let Some(rate) = workload.and_then(|workload| workload.rate)
        && rate * seconds < operations_min
    {
        let reason = format!(
            "a round needs {OPERATIONS_PER_ROUND_MIN} operations; raise --rate, lower --rounds, or \
             use --seconds {}",
            operations_min.div_ceil(rate)
        );
        return Err(Error::Usage { reason });
    }
    Ok(Settings { workload, seconds, rounds, store: args.store, nodes: args.nodes.count() })
}

/// Returns the data that the run is known to need.
fn data(settings: &Settings, nodes: &NodeArgs) -> Data {
    let Some(workload) = settings.workload else {
        return Data { bytes: TIMED_DATA_BYTES, flags: None };
    };
    let operations =
        workload.rate.filter(|_| workload.has_inserts()).unwrap_or(0) * settings.seconds;
    let inserts = operations * (100 - workload.read_percent) / 100;

    // Each thread makes at least one write.
    let written = (inserts + workload.concurrency() as u64).saturating_mul(workload.write_bytes());
    let stored = workload.keys.saturating_mul(workload.record_bytes());
    let bytes = stored.saturating_add(written.max(TIMED_DATA_BYTES));

    let flags = if written <= TIMED_DATA_BYTES.max(stored) {
        (stored > 0).then_some("--keys or --value-bytes")
    } else if inserts > 0 {
        Some("--rate or --seconds")
    } else {
        Some("--threads, --in-flight, --batch or --value-bytes")
    };
    let copies = nodes.count_here().map_or(workload.level.copies(), |count| count as u64);
    Data { bytes: bytes.saturating_mul(copies), flags }
}

/// Probes the disk of a session that was created in `parent`. Returns the sync method to use.
fn examine(
    session: &Session,
    parent: &Path,
    chosen: Option<SyncMethod>,
) -> Result<(Machine, SyncMethod)> {
    session.describe("choosing a sync method".into());
    let found = probe(session.dir())?;
    let sync_method = chosen.unwrap_or(found.chosen);
    let machine = Machine {
        version: env!("CARGO_PKG_VERSION").into(),
        is_debug_build: cfg!(debug_assertions),
        processors: std::thread::available_parallelism().map_or(1, usize::from),
        dir: parent.display().to_string(),
        file_system: found.file_system.name,
        durability_warning: found.durability_warning,
        device: found.device.map(|device| device.to_string()),
        sync_method: sync_method.name().into(),
    };
    Ok((machine, sync_method))
}

fn measure(
    session: &Session,
    common: &CommonArgs,
    settings: Settings,
    baseline: Option<Baseline>,
) -> Result<Results> {
    let (machine, sync_method) = examine(session, &common.dir(), common.sync_method)?;
    let mut bench = Bench {
        session,
        common,
        settings,
        processors: machine.processors,
        options: settings.store.options(sync_method),
        disk: DiskTest::new(session.dir(), sync_method)?,
    };
    let measured = match settings.workload {
        Some(workload) => measure_workload(&mut bench, workload)?,
        None => survey::measure(&mut bench)?,
    };
    Ok(Results::new(machine, settings, measured, session.other_load(), baseline))
}

/// Runs a workload on one store without a pause, so that flushes, compactions and stalls count.
fn measure_workload(bench: &mut Bench, workload: Workload) -> Result<Measured> {
    let session = bench.session;
    let rounds = bench.settings.rounds;
    let time = Duration::from_secs(bench.settings.seconds);
    session.expect(rounds as usize * DiskTest::MEASUREMENTS + 1);

    // The disk comes first, because the store's background work would disturb it later.
    let disk = bench.disk.before_load(session, time, rounds)?;

    let mut store = Store::create(session, &bench.options, workload.level, "store")?;
    store.preload(&workload)?;
    let mut load = Load::new(workload);
    session.announce(format!("running the load for {} s", time.as_secs()));
    load.run(&store, time, rounds, u64::MAX)?;
    let space = Some(load.space(&store, store.dir())?);
    store.remove()?;

    let row = Row { space, ..Row::of(&load, &disk, bench.processors, None) };
    Ok(Measured::of_workload(disk, row))
}
