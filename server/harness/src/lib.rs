//! `strandline fuzz cluster`: checks the history of real server processes under faults.
//!
//! ```text
//! nemesis --faults--> nodes <--requests-- load --> history --> check --> report
//!                       ^                   |
//!                       +---- balancer <----+
//! ```
//!
//! The load runs on one thread per client, and the nemesis on the main thread. At the end
//! the cluster must heal, and everything is read once more. The seed decides the faults and each
//! client's requests, but not their timing, so a repeated run is similar and not identical.
//!
//! The nodes are children of the running program, which must be `strandline`. This crate knows them
//! only as a client does. Each [`demo`] runs one fixed fault on the same nodes. The process tests
//! start their servers with the same [`Cluster`] and [`Server`].

#![deny(clippy::print_stdout)]

mod check;
pub mod demo;
mod full_speed;
mod history;
mod keys;
mod load;
mod nemesis;
mod nodes;
mod report;
pub mod soak;
pub mod workload;

use std::collections::BTreeSet;
use std::fs::File;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use clap::{Args, ValueEnum};
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::report::ReportFile;
use strandline_cli_common::{out, outln, progress_bar, require_free_space};
use strandline_disk::simulated::Random;

use check::Anomaly;
use check::serving::{Outage, check_unknowns};
use history::History;
use load::Load;
use nemesis::{Event, Fault, Nemesis, Stalls, Step, Stop};
pub use nodes::cluster::{Cluster, Server};
pub use nodes::launcher::Launcher;
pub use nodes::process::{ServerProcess, clean_command};
use nodes::{Balancer, Endpoints, Nodes, Preset, Sandbox, Topology, check_tracing, watch_usage};
use report::Report;
use soak::SoakArgs;

/// The environment variable with which `fuzz cluster` switches on a deliberate bug. Only a build
/// with the feature `canary` reads it. It is not a setting, so it lacks their prefix.
pub const CANARY_VARIABLE: &str = "CANARY_OF_STRANDLINE";

/// The history is kept in memory, at about 300 kB for each second, or 1 MB for one server.
const SECONDS_MAX: u64 = 3600;
/// The disk space for one node, most of which is its reserve and its preallocated log.
const NODE_BYTES: u64 = 512 << 20;
/// Limits the ids, of which each membership change uses one.
const NODE_ID_MAX: u16 = 999;
/// One server also gets this many records, so that kills hit flushes and compactions.
const SINGLE_RECORDS: u32 = 1024;
/// How long to try the final reads on a cluster that has already failed.
const PATIENCE_AFTER_FAILURE: Duration = Duration::from_secs(10);
/// A soak test measures the nodes this many times, but at most ten times a second.
const SAMPLES: u32 = 720;
const SAMPLE_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The speed of a run.
#[derive(Clone, Copy, Debug)]
struct Pace {
    /// The longest pause of a client between two operations.
    pause_max_ms: u64,
    /// The time without faults before each fault.
    calm: Duration,
    /// The time limit for healing and for each administrative command.
    patience: Duration,
}

impl Pace {
    /// The pace of a run with little data.
    const BRISK: Pace = Pace {
        pause_max_ms: 20,
        calm: Duration::from_millis(300),
        patience: Duration::from_secs(60),
    };
    /// One server has no elections that a heavier load could disturb.
    const SINGLE: Pace = Pace { pause_max_ms: 6, ..Pace::BRISK };
}

/// Flags of `fuzz cluster`.
#[derive(Debug, Args)]
pub struct ClusterArgs {
    /// The kind of cluster.
    #[arg(long, value_enum, default_value = "raft")]
    topology: Topology,
    /// Start no further fault after this many seconds.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=SECONDS_MAX))]
    seconds: u64,
    #[command(flatten)]
    common: CommonArgs,
    /// Switch on the deliberate bug with this name in the nodes.
    #[cfg(feature = "canary")]
    #[arg(long, value_name = "NAME")]
    canary: Option<String>,
}

/// Flags of both `fuzz cluster` and `fuzz soak`.
#[derive(Clone, Debug, Args)]
struct CommonArgs {
    /// The seed of the faults and the requests. The default is taken from the clock.
    #[arg(long)]
    seed: Option<u64>,
    /// The faults to inject, separated by commas. The default is those up to `misconfigure` that
    /// the topology and this machine allow; a soak test leaves out `hang`, and only the topology
    /// `spread` has `spread`.
    #[arg(long, value_enum, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// Where to create the nodes' temporary directory. The default is the system's, or the current
    /// directory for a soak test.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Write a page that draws latency and faults on one timeline.
    #[arg(long, value_name = "FILE.html")]
    report: Option<PathBuf>,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

impl ClusterArgs {
    fn faults(&self) -> Result<Vec<Fault>> {
        let applies = |fault: &&Fault| fault.applies_to(self.topology);
        let faults = &self.common.faults;
        if let Some(fault) = faults.iter().find(|fault| !applies(fault)) {
            let fault = name(fault);
            let topology = name(&self.topology);
            let reason = format!("the topology {topology} has no fault {fault}; leave it out");
            return Err(Error::Usage { reason });
        }

        let usual = Fault::value_variants().iter().filter(|one| one.is_usual_in(self.topology));
        Ok(if faults.is_empty() { usual.copied().collect() } else { faults.clone() })
    }

    /// Removes hung disks from the default faults if they cannot be injected, and says why.
    fn leave_out_impossible(&self, faults: &mut Vec<Fault>) -> Result<Option<String>> {
        let traced = faults.iter().find(|fault| matches!(fault, Fault::Hang | Fault::FailingSync));
        let Some((fault, Err(reason))) = traced.map(|fault| (name(fault), check_tracing())) else {
            return Ok(None);
        };
        if !self.common.faults.is_empty() {
            let reason =
                format!("{reason}; the fault {fault} needs strace and the right to use it");
            return Err(Error::Refused { reason });
        }

        faults.retain(|fault| *fault != Fault::Hang);
        Ok(Some(format!("the fault hang was left out: {reason}")))
    }

    fn preset(&self, faults: &[Fault]) -> Preset {
        let mut flags: BTreeSet<&str> = faults.iter().map(|fault| fault.flags()).collect();
        // The replicas are compared with `DEBUG DIGEST`.
        flags.insert("--enable-debug-command local");
        Preset {
            topology: self.topology,
            node_count: self.topology.node_count(),
            flags,
            has_relays: true,
            has_probes: true,
            has_hanging_disks: faults.contains(&Fault::Hang),
            canary: self.canary(),
        }
    }

    fn canary(&self) -> Option<String> {
        #[cfg(feature = "canary")]
        return self.canary.clone();
        #[cfg(not(feature = "canary"))]
        None
    }

    /// Returns the command that repeats this run.
    fn command(&self, soak: Option<&SoakArgs>, seed: u64) -> String {
        let cluster = || format!("strandline fuzz cluster --topology {}", name(&self.topology));
        let mut command = soak.map_or_else(cluster, SoakArgs::command);
        command += &format!(" --seconds {} --seed {seed}", self.seconds);
        if !self.common.faults.is_empty() {
            let faults: Vec<String> = self.common.faults.iter().map(name).collect();
            command += &format!(" --faults {}", faults.join(","));
        }
        command.extend(self.canary().map(|name| format!(" --canary {name}")));
        command
    }
}

/// Returns whether the cluster has passed.
pub fn run(args: &ClusterArgs) -> Result<bool> {
    run_with(args, None)
}

fn run_with(args: &ClusterArgs, soak: Option<&SoakArgs>) -> Result<bool> {
    let mut faults = args.faults()?;
    if soak.is_some() && args.common.faults.is_empty() {
        // A soak test measures the nodes with their default sync method.
        faults.retain(|fault| *fault != Fault::Hang);
    }
    let left_out = args.leave_out_impossible(&mut faults)?;

    let page = args.common.report.as_deref().map(ReportFile::prepare).transpose()?;
    let parent = args.common.dir.clone().unwrap_or_else(std::env::temp_dir);
    // A membership change or a copy of a directory needs room for one more node.
    let node_bytes = NODE_BYTES * if faults.contains(&Fault::Corrupt) { 2 } else { 1 };
    let bytes = (args.topology.node_count() + 1) * node_bytes;
    require_free_space(&parent, soak.map_or(bytes, |soak| soak.space_needed(&faults)))?;

    let report = test(args, soak, faults, &Sandbox::create(&parent, "fuzz")?)?;
    let report = Report { left_out, ..report };
    if args.common.json {
        outln!("{}", report.json())
    } else {
        out!("{}", report.text())
    }
    if let Some(page) = page {
        report.write_page(page)?;
    }
    if let Some(path) = soak.and_then(SoakArgs::charts) {
        std::fs::write(path, report.charts()).map_err(Error::path("write", path))?;
    }
    Ok(report.findings.is_empty())
}

fn test(
    args: &ClusterArgs,
    soak: Option<&SoakArgs>,
    faults: Vec<Fault>,
    sandbox: &Sandbox,
) -> Result<Report> {
    let bar = progress_bar(args.common.json).with_finish(indicatif::ProgressFinish::AndClear);
    bar.set_length(args.seconds);
    bar.set_message("starting the nodes");
    let endpoints = Endpoints::new(args.topology, NODE_ID_MAX)?;
    let nodes = Nodes::found(&args.preset(&faults), sandbox, &endpoints)?;
    let path = sandbox.path().join("probe");
    let probe = File::create(&path).map_err(Error::path("create", &path))?;

    let seed = args.common.seed.unwrap_or_else(clock_seed);
    let history = &History::new();
    let stalls = &Stalls::default();
    let balancer = args.topology.is_balanced().then(|| Balancer::new(&endpoints));
    let balancer = balancer.as_ref();
    let mut random = Random::new(seed);
    let (pace, records) = match (soak, args.topology) {
        (Some(soak), _) => (soak.pace(), soak.record_count()),
        (None, Topology::Single) => (Pace::SINGLE, SINGLE_RECORDS),
        (None, _) => (Pace::BRISK, 0),
    };
    let load =
        &Load::new(history, &endpoints, pace.pause_max_ms, records, args.topology.is_sharded());
    let mut nemesis = Nemesis {
        nodes,
        history,
        stalls,
        bar: &bar,
        pace,
        faults,
        random: random.split(),
        events: vec![],
    };

    let time = Duration::from_secs(args.seconds);
    let (attacked, samples) = std::thread::scope(|scope| {
        let (running, stop) = std::sync::mpsc::channel();
        let interval = SAMPLE_INTERVAL_MIN.max(soak.map_or(time, SoakArgs::time) / SAMPLES);
        let watch = move || watch_usage(sandbox.path(), history, interval, &stop);
        let watcher = soak.map(|_| scope.spawn(watch));

        let attacked = attack(&mut nemesis, load, balancer, soak, time, &probe, &mut random);
        drop(running);
        (
            attacked,
            watcher.map(|thread| thread.join().expect("it does not panic")).unwrap_or_default(),
        )
    });

    let ids = nemesis.nodes.ids();
    let failure = finish(&mut nemesis, load, attacked, soak.is_some(), random)?;
    let operations = std::mem::take(&mut *history.operations());
    let mut findings = check::check(&operations);
    if let Some((anomaly, text)) = failure {
        findings.add(anomaly, text, &[]);
    }
    if findings.is_empty() && !check::has_acknowledged_write(&operations) {
        let text = "no write was acknowledged, so the history proves nothing".into();
        findings.add(Anomaly::NodeFailed, text, &[]);
    }
    for text in nemesis.nodes.terms_with_two_leaders() {
        findings.add(Anomaly::TwoLeaders, text, &[]);
    }
    let unknowns = balancer.map(|balancer| {
        let outages: Vec<_> = nemesis.events.iter().map(outage).collect();
        let stalls = [stalls.all(), balancer.stalls()].concat();
        let is_divided = args.topology.is_sharded() || nemesis.faults.contains(&Fault::Spread);
        check_unknowns(&operations, &outages, &stalls, is_divided, &mut findings)
    });

    let logged = ids.into_iter().filter(|_| !findings.is_empty());
    Ok(Report {
        topology: args.topology,
        seed,
        command: args.command(soak, seed),
        took: history.now(),
        stalls: stalls.count(),
        logs: logged.map(|id| (id, nemesis.nodes.log(id))).collect(),
        events: nemesis.events,
        operations,
        samples,
        unknowns,
        left_out: None,
        findings,
    })
}

fn outage(event: &Event) -> Outage<'_> {
    let time = event.begin..event.healed.unwrap_or(Duration::MAX);
    Outage { description: &event.description, impact: &event.impact, time }
}

/// Prepares the cluster, and then runs the clients and injects faults for `time`.
fn attack(
    nemesis: &mut Nemesis<'_>,
    load: &Load<'_>,
    balancer: Option<&Balancer<'_>>,
    soak: Option<&SoakArgs>,
    time: Duration,
    probe: &File,
    random: &mut Random,
) -> Step {
    nemesis.await_health()?;
    if let Some(soak) = soak {
        soak.fill(nemesis, load, random.split())?;
    }

    let stalls = nemesis.stalls;
    let history = nemesis.history;
    let until = history.now() + time;
    nemesis.bar.set_length(until.as_secs());
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(load, stalls, balancer);
        scope.spawn(|| stalls.watch(probe, history));
        if let Some(balancer) = balancer {
            for position in 0..nemesis.nodes.data_ids().len() {
                scope.spawn(move || balancer.watch(position, history));
            }
        }
        for (number, role) in load.roles().enumerate() {
            let random = random.split();
            scope.spawn(move || load.run(number, role, balancer, random));
        }

        match soak {
            Some(soak) => soak.attack(nemesis, until),
            None => nemesis.attack(until),
        }
    })
}

/// Reads all data, compares the replicas, and reads the data again from the backups if there are
/// any. Returns the first failure of the cluster.
fn finish(
    nemesis: &mut Nemesis<'_>,
    load: &Load<'_>,
    attacked: Step,
    has_backups: bool,
    random: Random,
) -> Result<Option<(Anomaly, String)>> {
    let read = |anomaly| {
        if load.read_everything(Pace::BRISK.patience, random.clone())? {
            Ok(())
        } else {
            Err(Stop::Found(anomaly, "the final reads keep failing".into()))
        }
    };

    nemesis.bar.set_message("reading everything and checking the history");
    let mut finished = match attacked {
        Ok(()) => read(Anomaly::NotHealed).and_then(|()| nemesis.await_agreement()),
        // The data shows whether the failure has also lost writes.
        Err(found @ Stop::Found(..)) => {
            nemesis.repair();
            load.read_everything(PATIENCE_AFTER_FAILURE, random.clone())?;
            Err(found)
        }
        failed => failed,
    };
    if has_backups && finished.is_ok() {
        nemesis.bar.set_message("restoring the backup and reading everything again");
        finished = nemesis.restore_backup().and_then(|()| read(Anomaly::BackupFailed));
    }

    match finished {
        Ok(()) => Ok(None),
        Err(Stop::Found(anomaly, text)) => Ok(Some((anomaly, text))),
        Err(Stop::Failed(error)) => Err(error),
    }
}

/// Ends the background threads, so that their scope also ends after a panic.
struct StopOnDrop<'a>(&'a Load<'a>, &'a Stalls, Option<&'a Balancer<'a>>);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.stop();
        self.1.stop();
        if let Some(balancer) = self.2 {
            balancer.stop();
        }
    }
}

fn clock_seed() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().subsec_nanos().into()
}

/// Returns the name of a value on the command line.
fn name(value: &impl ValueEnum) -> String {
    value.to_possible_value().expect("no value is hidden").get_name().to_owned()
}
