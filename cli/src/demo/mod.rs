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
//! The servers are real `strandline serve` processes with default settings. A write that was not
//! acknowledged before the kill has an unknown outcome and is not counted. The directory and the
//! processes are removed at the end, even after an interrupt.

mod backup;
mod chain;
mod load;
mod nodes;
mod overload;
mod paxos;
mod report;
mod reshard;
mod sentinel;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use indicatif::ProgressBar;

use super::error::{self, Error, Result};
use super::harness::{interrupt, progress_bar, temp_dir};
use load::{Ledger, Progress};
use nodes::Nodes;
use report::Report;

/// The number of writer threads.
const THREADS: usize = 4;
/// The number of connections per thread. Together they saturate a small machine.
const CONNECTIONS: usize = 16;
/// How long to keep writing after writes resume, so that the restarted node is also loaded.
const AFTERWARDS: Duration = Duration::from_secs(1);
/// How long to wait for writes to resume.
const RESUME_MAX: Duration = Duration::from_secs(60);
/// How often to update the progress bar and check for an interrupt.
const TICK: Duration = Duration::from_millis(50);
/// The longest demo. An hour of writes fits on most disks.
const SECONDS_MAX: u64 = 3600;

/// Write at full speed, kill the server, restart it and verify every acknowledged write.
#[derive(Debug, Args)]
pub(crate) struct DemoArgs {
    /// The fault to inject.
    #[arg(value_enum, default_value_t)]
    pub(crate) scenario: Scenario,
    /// The number of nodes.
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
pub(crate) fn run(args: DemoArgs) -> ExitCode {
    if let Scenario::Backup = args.scenario {
        return error::exit("demo", backup::run(&args));
    }
    if let Scenario::Overload = args.scenario {
        return error::exit("demo", overload::run(&args));
    }
    let report = match args.scenario {
        Scenario::Chain => chain::show(&args),
        Scenario::Reshard => reshard::show(&args),
        Scenario::Paxos => paxos::show(&args),
        Scenario::Sentinel => sentinel::show(&args),
        Scenario::Failover => show(&args, args.nodes.max(3)),
        _ => show(&args, args.nodes),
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

fn show(args: &DemoArgs, count: u32) -> Result<Report> {
    if count == 2 {
        let reason = "one of two nodes is no majority, so writes cannot resume after the kill; \
                      use --nodes 1, or 3 or more";
        return Err(Error::Usage { reason: reason.into() });
    }

    under_load(args, count, &[], |nodes, progress, bar| {
        kill_and_restart(args, nodes, progress, bar, Nodes::leader, |_| Ok(()))
    })
}

/// Starts `count` nodes with `settings`, runs `fault` while they are under load, and reads back
/// every acknowledged write.
fn under_load(
    args: &DemoArgs,
    count: u32,
    settings: &[(&'static str, &str)],
    fault: impl FnOnce(&mut Nodes, &Progress, &ProgressBar) -> Result<Report>,
) -> Result<Report> {
    interrupt::watch()?;
    let temp = temp_dir(None, "demo")?;
    let bar = progress_bar(args.json);

    bar.set_message("starting the nodes");
    let mut nodes = Nodes::start_with(&temp, count, settings)?;
    // A node that joins a cluster under full load may take long to catch up.
    (0..nodes.addresses().len()).try_for_each(|index| nodes.wait_until_readable(index))?;
    let progress = Arc::new(Progress::new(nodes.addresses()));
    let mut writers: Vec<_> = (0..THREADS)
        .map(|thread| {
            let first = thread * CONNECTIONS;
            let ledgers = (first..first + CONNECTIONS).map(Ledger::new).collect();
            let progress = progress.clone();
            std::thread::spawn(move || load::write(&progress, ledgers))
        })
        .collect();
    let report = fault(&mut nodes, &progress, &bar);
    // Stop the writers before the directory is removed, even after an error.
    progress.stop();
    let mut ledgers = Vec::new();
    for writer in writers.drain(..) {
        ledgers.extend(writer.join().expect("writers do not panic"));
    }
    let mut report = Report { nodes: count, ..report? };
    for index in 0..nodes.addresses().len() {
        nodes.wait_until_readable(index)?;
    }

    bar.set_message("reading back every acknowledged write");
    report.take_ledgers(&ledgers);
    bar.set_length(report.acknowledged);
    let shares = distribute(ledgers);
    let addresses = nodes.addresses();
    let readers: Vec<_> = shares
        .into_iter()
        .zip(addresses.into_iter().cycle())
        .map(|(ledgers, address)| {
            let bar = bar.clone();
            std::thread::spawn(move || load::read_back(address, &ledgers, &|count| bar.inc(count)))
        })
        .collect();
    bar.set_position(0);
    for reader in readers {
        report.take_check(&reader.join().expect("readers do not panic")?);
    }
    bar.finish_and_clear();
    drop(nodes);
    Ok(report)
}

/// Waits while the writers run, kills the node that `choose` returns, and restarts it. In a
/// cluster, `observe` runs after writes have resumed and before the restart.
fn kill_and_restart(
    args: &DemoArgs,
    nodes: &mut Nodes,
    progress: &Progress,
    bar: &ProgressBar,
    choose: impl FnOnce(&Nodes) -> Result<usize>,
    observe: impl FnOnce(&Nodes) -> Result<()>,
) -> Result<Report> {
    let ticks_per_second = 1000 / u64::try_from(TICK.as_millis()).expect("a tick is short");
    bar.set_length(args.seconds * ticks_per_second);
    let started = Instant::now();
    let seconds = Duration::from_secs(args.seconds);
    while started.elapsed() < seconds {
        interrupt::check()?;
        std::thread::sleep(TICK);
        bar.set_message(format!("{} writes acknowledged", progress.acknowledged()));
        bar.inc(1);
    }
    let before = progress.acknowledged();
    let wrote_for = started.elapsed();

    bar.set_message("kill -9");
    let victim = choose(nodes)?;
    let killed = progress.kill();
    nodes.kill(victim)?;
    // A single node must restart before writes can resume. In a cluster, another node takes over.
    let mut ready_after = None;
    if nodes.addresses().len() == 1 {
        nodes.restart(victim)?;
        ready_after = Some(killed.elapsed());
    }
    let resumed_after = loop {
        if let Some(resumed) = progress.resumed() {
            break resumed.duration_since(killed);
        }
        if killed.elapsed() > RESUME_MAX {
            let reason = "the nodes are ready, but no write was acknowledged for a minute".into();
            return Err(Error::NotReady { reason, log: progress.refusal().unwrap_or_default() });
        }
        interrupt::check()?;
        std::thread::sleep(Duration::from_millis(1));
    };
    let ready_after = match ready_after {
        Some(ready_after) => ready_after,
        None => {
            std::thread::sleep(AFTERWARDS);
            observe(nodes)?;
            nodes.restart(victim)?;
            killed.elapsed()
        }
    };
    bar.set_message("writing again");
    std::thread::sleep(AFTERWARDS);
    let report = Report {
        seconds: args.seconds,
        writes_per_s: report::per_second(before, wrote_for),
        ready_after,
        resumed_after,
        ..Report::default()
    };
    Ok(report)
}

/// Distributes the ledgers over the reader threads.
fn distribute(ledgers: Vec<Ledger>) -> Vec<Vec<Ledger>> {
    let mut shares: Vec<Vec<Ledger>> = (0..THREADS).map(|_| Vec::new()).collect();
    for (index, ledger) in ledgers.into_iter().enumerate() {
        shares[index % THREADS].push(ledger);
    }
    shares
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_ledger_is_read_by_one_thread() {
        let shares = distribute((0..THREADS * CONNECTIONS).map(Ledger::new).collect());
        assert!(shares.iter().all(|share| share.len() == CONNECTIONS));
    }
}
