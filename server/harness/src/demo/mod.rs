//! `strandline demo`: shows in a few seconds that a crash loses no acknowledged write.
//!
//! ```text
//! start on an empty directory -> write at full speed -> kill -9 under load -> restart
//!   -> writes resume -> read back and compare every acknowledged write -> report
//! ```
//!
//! With several nodes, the demo kills the leader. Writes resume after an election, and the reads
//! are spread over all nodes, including the restarted one.
//!
//! Each demo is a preset for the nodes of `fuzz cluster`, which are real `strandline serve`
//! processes, and one fixed fault. The directory and the processes are removed however the demo
//! ends. A write that was not acknowledged before the kill has an unknown outcome and is not
//! counted.
//!
//! The load is not the fuzzer's. That one pauses between requests and keeps every operation in
//! memory for its checks, whereas a demo must saturate the nodes and report their throughput.

mod backup;
mod chain;
mod cluster;
mod grow;
mod overload;
mod paxos;
mod reshard;
mod sentinel;

use std::process::ExitCode;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use indicatif::ProgressBar;
use strandline_cli_common::error::{self, Error, Result};
use strandline_cli_common::{interrupt, out, outln, progress_bar};

use crate::full_speed::unique_keys::{self, Client, Load, TICK};
use crate::nodes::Nodes;
use crate::report::demo::Report;
use cluster::{wait_for_leader, wait_until_readable, with_nodes};

/// The number of clients. Together they saturate a small machine.
const CLIENTS: u64 = 64;
/// The timeout for connecting to a node.
const CONNECT_MAX: Duration = Duration::from_secs(2);
/// How long to keep writing after writes resume, so that the restarted node is also loaded.
const AFTERWARDS: Duration = Duration::from_secs(1);
/// How long any one step may take.
const STEP_MAX: Duration = Duration::from_secs(180);
/// The longest demo. An hour of writes fits on most disks.
const SECONDS_MAX: u64 = 3600;

/// Write at full speed, kill the server, restart it and verify every acknowledged write.
#[derive(Debug, Args)]
pub struct DemoArgs {
    /// The fault to inject.
    #[arg(value_enum, default_value_t)]
    pub(crate) scenario: Scenario,
    /// The number of nodes, or for `grow` their final number.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=7))]
    pub(crate) nodes: u32,
    /// How many seconds to write before the kill.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=SECONDS_MAX))]
    pub(crate) seconds: u64,
    /// Print one JSON object instead of the table.
    #[arg(long)]
    pub(crate) json: bool,
}

/// The demonstrations.
#[derive(Clone, Copy, Debug, Default, ValueEnum)]
pub(crate) enum Scenario {
    /// Kill the server, or the leader, under full load.
    #[default]
    Crash,
    /// Kill the leader of a cluster, of at least three nodes, under full load.
    Failover,
    /// Kill the leader, and show how a Sentinel client learns of its successor.
    Sentinel,
    /// Kill a node in the middle of a chain, of five nodes by default.
    Chain,
    /// Grow from one node to six by default, while clients keep their connections.
    Grow,
    /// Add a node to a sharded cluster, and kill a leader while slots move.
    Reshard,
    /// Kill acceptors while all nodes, five by default, compete to change the cluster map.
    Paxos,
    /// Take backups under load, delete every node, and restore.
    Backup,
    /// Send twice the load that saturates the server.
    Overload,
}

/// Runs the demo. Exits with 0 if every write was intact, 1 if not, and 3 if it could not run.
pub fn run(args: DemoArgs) -> ExitCode {
    if let Err(error) = interrupt::watch() {
        return error::exit("demo", Err(error));
    }

    let report = match args.scenario {
        Scenario::Backup => return error::exit("demo", backup::run(&args)),
        Scenario::Overload => return error::exit("demo", overload::run(&args)),
        Scenario::Chain => chain::show(&args),
        Scenario::Grow => grow::show(&args),
        Scenario::Reshard => reshard::show(&args),
        Scenario::Paxos => paxos::show(&args),
        Scenario::Sentinel => sentinel::show(&args),
        Scenario::Crash | Scenario::Failover => show(&args),
    };
    let outcome = report.map(|report| {
        if args.json {
            outln!("{}", report.json())
        } else {
            out!("{}", report.table())
        }
        report.is_good()
    });
    error::exit("demo", outcome)
}

fn show(args: &DemoArgs) -> Result<Report> {
    under_load(args, |nodes, load, bar| {
        kill_and_restart(args, nodes, load, bar, wait_for_leader, |_| Ok(()))
    })
}

/// Starts the nodes, runs `fault` while they are under load, and reads back every acknowledged
/// write.
fn under_load(
    args: &DemoArgs,
    fault: impl FnOnce(&mut Nodes<'_>, &Load, &ProgressBar) -> Result<Report>,
) -> Result<Report> {
    let bar = progress_bar(args.json).with_message("starting the nodes");
    let (clients, tags, pause) = match args.scenario {
        Scenario::Reshard => (reshard::CLIENTS, reshard::TAGS, Duration::ZERO),
        Scenario::Grow => (grow::CLIENTS, grow::TAGS, grow::PAUSE),
        _ => (CLIENTS, 1, Duration::ZERO),
    };

    with_nodes(args, |nodes| {
        let mut clients = Client::many(clients, tags, &nodes.addresses());
        let load = Load::with_pause(pause);
        let mut report = load.during(&mut clients, || fault(nodes, &load, &bar))?;

        wait_until_readable(nodes)?;
        let check = unique_keys::read_back(&mut clients, &nodes.addresses(), &bar)?;
        for text in nodes.terms_with_two_leaders() {
            report.details.push(("two_leaders", text));
            report.check.wrong += 1;
        }

        Ok(Report {
            nodes: u32::try_from(nodes.ids().len()).expect("there are few nodes"),
            seconds: args.seconds,
            acknowledged: load.acknowledged.load(Relaxed),
            refused: load.refused.load(Relaxed),
            disconnected: load.disconnected.load(Relaxed),
            check: report.check.plus(check),
            ..report
        })
    })
}

/// Waits while the clients write, kills the node that `choose` returns, and restarts it. In a
/// cluster, `observe` runs after writes have resumed and before the restart.
fn kill_and_restart(
    args: &DemoArgs,
    nodes: &mut Nodes<'_>,
    load: &Load,
    bar: &ProgressBar,
    choose: impl FnOnce(&Nodes<'_>) -> Result<u64>,
    observe: impl FnOnce(&Nodes<'_>) -> Result<()>,
) -> Result<Report> {
    let writes_per_s = load.watch(args.seconds, bar)?;

    bar.set_message("kill -9");
    let victim = choose(nodes)?;
    let killed = load.kill();
    nodes.kill(victim)?;

    // A single node must restart before writes can resume. In a cluster, another node takes over.
    if nodes.ids().len() > 1 {
        wait_for_writes(load)?;
        std::thread::sleep(AFTERWARDS);
        observe(nodes)?;
    }
    nodes.start(victim)?;
    let ready_after = killed.elapsed();
    let resumed_after = wait_for_writes(load)?.duration_since(killed);

    bar.set_message("writing again");
    std::thread::sleep(AFTERWARDS);
    Ok(Report { writes_per_s, ready_after, resumed_after, ..Report::default() })
}

/// Waits until writes have resumed after the kill, and returns when they did.
fn wait_for_writes(load: &Load) -> Result<Instant> {
    let resumed = wait_for("no write was acknowledged", || load.resumed.get().copied());
    resumed.map_err(|error| match (error, load.refusal.get()) {
        (Error::NotReady { reason, .. }, Some(log)) => Error::NotReady { reason, log: log.clone() },
        (error, _) => error,
    })
}

/// Polls until `find` succeeds. `failure` describes the opposite.
fn wait_for<T>(failure: &str, mut find: impl FnMut() -> Option<T>) -> Result<T> {
    let began = Instant::now();
    while began.elapsed() < STEP_MAX {
        if let Some(found) = find() {
            return Ok(found);
        }
        interrupt::check()?;
        std::thread::sleep(TICK / 5);
    }
    let reason = format!("{failure} within {} s", STEP_MAX.as_secs());
    Err(Error::NotReady { reason, log: String::new() })
}
