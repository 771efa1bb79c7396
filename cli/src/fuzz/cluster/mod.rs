//! `strandline fuzz cluster`: checks the history of real server processes under faults.
//!
//! ```text
//! nemesis --faults--> nodes <--requests-- load --> history --> check --> report
//! ```
//!
//! The [`load`] runs on one thread per client, and the [`nemesis`] on the main thread. At the end
//! the cluster must heal, and everything is read once more. The seed decides the faults and each
//! client's requests, but not their timing, so a repeated run is similar and not identical.

mod check;
mod history;
mod load;
mod nemesis;
mod nodes;
mod report;

use std::fs::File;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use clap::{Args, ValueEnum};
use strandline_wal::disk::simulated::Random;

use crate::error::{Error, Result};
use crate::harness::{progress_bar, require_free_space};
use crate::report::ReportFile;
use check::Anomaly;
use history::History;
use load::{Load, ROLES};
use nemesis::{Fault, Nemesis, PATIENCE, Stalls, Stop};
use nodes::{Endpoints, Nodes, Sandbox, Topology};
use report::Report;

/// The history is kept in memory, at up to about 300 kB for each second.
const SECONDS_MAX: u64 = 3600;
/// The disk space for one node, most of which is its reserve and its preallocated log.
const NODE_BYTES: u64 = 512 << 20;
/// How long to try the final reads on a cluster that has already failed.
const PATIENCE_AFTER_FAILURE: Duration = Duration::from_secs(10);

/// Flags of `fuzz cluster`.
#[derive(Debug, Args)]
pub(crate) struct ClusterArgs {
    /// The kind of cluster.
    #[arg(long, value_enum, default_value = "raft")]
    topology: Topology,
    /// Start no further fault after this many seconds.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=SECONDS_MAX))]
    seconds: u64,
    /// The seed of the faults and the requests. The default is taken from the clock.
    #[arg(long)]
    seed: Option<u64>,
    /// The faults to inject, separated by commas. The default is all that the topology allows.
    #[arg(long, value_enum, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// Where to create the nodes' temporary directory. The default is the system's.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Write a page that draws latency and faults on one timeline.
    #[arg(long, value_name = "FILE.html")]
    report: Option<PathBuf>,
    /// Switch on the deliberate bug with this number in the nodes.
    #[cfg(feature = "canary")]
    #[arg(long, value_name = "NUMBER")]
    canary: Option<u8>,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

impl ClusterArgs {
    fn faults(&self) -> Result<Vec<Fault>> {
        let applies = |fault: &&Fault| fault.applies_to(self.topology);
        if let Some(fault) = self.faults.iter().find(|fault| !applies(fault)) {
            let (fault, topology) = (name(fault), name(&self.topology));
            let reason = format!("the topology {topology} has no fault {fault}; leave it out");
            return Err(Error::Usage { reason });
        }
        let chosen = if self.faults.is_empty() { Fault::value_variants() } else { &self.faults };
        Ok(chosen.iter().filter(applies).copied().collect())
    }

    fn canary(&self) -> Option<u8> {
        #[cfg(feature = "canary")]
        return self.canary;
        #[cfg(not(feature = "canary"))]
        None
    }

    /// Returns the command that repeats this run.
    fn command(&self, seed: u64) -> String {
        let (topology, seconds) = (name(&self.topology), self.seconds);
        let mut command = format!(
            "strandline fuzz cluster --topology {topology} --seconds {seconds} --seed {seed}"
        );
        if !self.faults.is_empty() {
            let faults: Vec<String> = self.faults.iter().map(name).collect();
            command += &format!(" --faults {}", faults.join(","));
        }
        command.extend(self.canary().map(|number| format!(" --canary {number}")));
        command
    }
}

/// Returns whether the cluster has passed.
pub(super) fn run(args: &ClusterArgs) -> Result<bool> {
    let faults = args.faults()?;
    let page = args.report.as_deref().map(ReportFile::prepare).transpose()?;
    let parent = args.dir.clone().unwrap_or_else(std::env::temp_dir);
    // A membership change needs room for one more node.
    require_free_space(&parent, (args.topology.node_count() + 1) * NODE_BYTES)?;

    let report = test(args, faults, &Sandbox::create(&parent)?)?;
    match args.json {
        true => outln!("{}", report.json()),
        false => out!("{}", report.text()),
    }
    if let Some(page) = page {
        report.write_page(page)?;
    }
    Ok(report.findings.is_empty())
}

fn test(args: &ClusterArgs, faults: Vec<Fault>, sandbox: &Sandbox) -> Result<Report> {
    let bar = progress_bar(args.json).with_finish(indicatif::ProgressFinish::AndClear);
    bar.set_length(args.seconds);
    bar.set_message("starting the nodes");
    let endpoints = Endpoints::new(args.topology)?;
    let nodes = Nodes::found(args.topology, sandbox, &endpoints, args.canary())?;
    let path = sandbox.path().join("probe");
    let probe =
        File::create(&path).map_err(|source| Error::Path { operation: "create", path, source })?;

    let seed = args.seed.unwrap_or_else(clock_seed);
    let (history, stalls, mut random) = (History::new(), Stalls::default(), Random::new(seed));
    let (history, stalls, load) = (&history, &stalls, &Load::new(&history, &endpoints));
    let mut nemesis = Nemesis {
        nodes,
        history,
        stalls,
        bar: &bar,
        faults,
        random: random.split(),
        events: vec![],
    };
    let attacked = nemesis.await_health().and_then(|()| {
        std::thread::scope(|scope| {
            let _stop = StopOnDrop(load, stalls);
            scope.spawn(|| stalls.watch(&probe));
            for (role, random) in ROLES.map(|role| (role, random.split())) {
                scope.spawn(move || load.run(role, random));
            }
            nemesis.attack(history.now() + Duration::from_secs(args.seconds))
        })
    });

    bar.set_message("reading everything and checking the history");
    let failure = finish(&mut nemesis, load, attacked, random)?;
    let operations = std::mem::take(&mut *history.operations());
    let mut findings = check::check(&operations);
    if let Some((anomaly, text)) = failure {
        findings.add(anomaly, text, &[]);
    }

    let logged = nemesis.nodes.ids().into_iter().filter(|_| !findings.is_empty());
    Ok(Report {
        topology: args.topology,
        seed,
        command: args.command(seed),
        took: history.now(),
        stalls: stalls.count(),
        logs: logged.map(|id| (id, nemesis.nodes.log(id))).collect(),
        events: nemesis.events,
        operations,
        findings,
    })
}

/// Reads all data and compares the replicas. Returns the first failure of the cluster, if any.
fn finish(
    nemesis: &mut Nemesis<'_>,
    load: &Load<'_>,
    attacked: std::result::Result<(), Stop>,
    random: Random,
) -> Result<Option<(Anomaly, String)>> {
    let finished = match attacked {
        Ok(()) if load.read_everything(PATIENCE, random.clone())? => nemesis.await_agreement(),
        Ok(()) => Err(Stop::Found(Anomaly::NotHealed, "the final reads keep failing".into())),
        // The data shows whether the failure has also lost writes.
        Err(found @ Stop::Found(..)) => {
            nemesis.repair();
            load.read_everything(PATIENCE_AFTER_FAILURE, random)?;
            Err(found)
        }
        failed => failed,
    };
    match finished {
        Ok(()) => Ok(None),
        Err(Stop::Found(anomaly, text)) => Ok(Some((anomaly, text))),
        Err(Stop::Failed(error)) => Err(error),
    }
}

/// Ends the background threads, so that their scope also ends after a panic.
struct StopOnDrop<'a>(&'a Load<'a>, &'a Stalls);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.stop();
        self.1.stop();
    }
}

fn clock_seed() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().subsec_nanos().into()
}

/// Returns the name of a value on the command line.
fn name(value: &impl ValueEnum) -> String {
    value.to_possible_value().expect("no value is hidden").get_name().to_owned()
}
