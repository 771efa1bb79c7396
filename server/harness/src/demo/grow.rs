//! `strandline demo grow`: grows a cluster of one node under load, and shows that clients notice
//! nothing and that the added nodes add room.
//!
//! ```text
//! one node -> five nodes -> `cluster spread demo:` -> six nodes -> read back
//! ```
//!
//! All clients stay connected to the first node. Most write keys with the prefix. One runs a job
//! queue, whose transactions combine keys that have nothing in common.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use strandline_cli_common::error::Result;
use strandline_client::{Connection, Reply};

use super::cluster::administer;
use super::{CONNECT_MAX, DemoArgs, TICK, under_load, wait_for};
use crate::full_speed::unique_keys::Load;
use crate::nodes::Nodes;
use crate::nodes::status::Snapshot;
use crate::report::demo::{Report, grouped, milliseconds};

pub(super) const CLIENTS: u64 = 4;
/// The number of hash tags. There are enough to use most slots of a prefix.
pub(super) const TAGS: u64 = 4096;
/// The clients rest, because all nodes share one machine and must copy the data several times.
pub(super) const PAUSE: Duration = Duration::from_millis(20);

/// The final number of nodes, unless `--nodes` is given.
const NODES: u64 = 6;
/// The default of `cluster-copies`.
const COPIES: u64 = 3;
/// A node must hold less than its even share of the keys plus this percentage of all keys.
const EXCESS_PERCENT: u64 = 10;

const VERDICT: &str = "grown under load: lost: 0, no client saw an error or a new address";

pub(super) fn show(args: &DemoArgs) -> Result<Report> {
    let report = under_load(args, |nodes, load, bar| {
        let address = nodes.address(1);
        let is_stopped = AtomicBool::new(false);
        let (grown, jobs) = std::thread::scope(|scope| {
            let queue = scope.spawn(|| run_queue(address, &is_stopped));
            let grown = grow(args, nodes, load, bar);
            is_stopped.store(true, Relaxed);
            (grown, queue.join().expect("the queue does not panic"))
        });

        let mut report = grown?;
        match jobs {
            Ok(jobs) => report.details.push(("queue_transactions", grouped(jobs))),
            Err(problem) => report.failure = Some(format!("the job queue has FAILED: {problem}")),
        }
        if let Some(refusal) = load.refusal.get() {
            report.failure = Some(format!("a client saw an ERROR: {refusal}"));
        }
        Ok(report)
    })?;

    let errors = report.refused + report.disconnected;
    let failure = (errors > 0).then(|| format!("clients saw {errors} ERRORS or lost connections"));
    Ok(Report { verdict: Some(VERDICT), failure: report.failure.or(failure), ..report })
}

/// Adds nodes and spreads the prefix of the load, and waits for the balance.
fn grow(args: &DemoArgs, nodes: &mut Nodes<'_>, load: &Load, bar: &ProgressBar) -> Result<Report> {
    let count = if args.nodes == 1 { NODES } else { args.nodes.into() };
    let writes_per_s = load.watch(args.seconds, bar)?;
    load.longest_ms.store(0, Relaxed);
    let began = Instant::now();

    add_nodes(nodes, count - 1, bar)?;
    let show = |line| bar.set_message(format!("cluster spread demo: - {line}"));
    administer(nodes, "spread demo: --trial 1", show)?;
    add_nodes(nodes, count, bar)?;

    let shares = wait_for("not every node has reported", || shares(&nodes.snapshot(1).ok()?))?;
    let limit = 100 * COPIES / count + EXCESS_PERCENT;
    let failure = shares.iter().find(|share| **share >= limit);
    let failure = failure.map(|share| format!("NOT balanced: a node holds {share}% of the keys"));

    let shares: Vec<String> = shares.iter().map(|share| format!("{share}%")).collect();
    let details = vec![
        ("grown", format!("from 1 to {count} nodes")),
        ("grown_after", format!("{} ms", milliseconds(began.elapsed()))),
        ("keys_on_each_node", shares.join(" ")),
    ];
    let resumed_after = Duration::from_millis(load.longest_ms.load(Relaxed));
    Ok(Report { writes_per_s, resumed_after, details, failure, ..Report::default() })
}

/// Starts nodes until there are `count`, and waits until each has its share of the data.
fn add_nodes(nodes: &mut Nodes<'_>, count: u64, bar: &ProgressBar) -> Result<()> {
    bar.set_message(format!("growing to {count} nodes"));

    // The cluster numbers the nodes in the order in which they join.
    for _ in nodes.ids().len() as u64..count {
        let id = nodes.create(false)?;
        nodes.start(id)?;
        let has_id = || nodes.snapshot(id).ok().filter(|snapshot| snapshot.node_id == id);
        wait_for(&format!("node {id} did not join"), has_id)?;
    }

    wait_for("the new nodes did not get their data", || {
        std::thread::sleep(TICK);
        nodes.check_joined(count).ok()
    })
}

/// Returns the percentage of all keys that each node holds, if all nodes have reported.
fn shares(snapshot: &Snapshot) -> Option<Vec<u64>> {
    let total: u64 = snapshot.groups.iter().map(|group| group.keys).sum::<Option<_>>()?;
    let reports = snapshot.nodes.iter().map(|node| node.report.as_ref());
    let held = reports.map(|report| Some(report?.replicas.iter().map(|one| one.keys).sum::<u64>()));
    held.map(|keys| (100 * keys?).checked_div(total)).collect()
}

/// Numbers and queues one job after another. Returns their number, or the first wrong reply.
fn run_queue(address: SocketAddr, is_stopped: &AtomicBool) -> std::result::Result<u64, String> {
    let mut connection =
        Connection::open(address, CONNECT_MAX).map_err(|error| error.to_string())?;
    let mut jobs = 0;

    while !is_stopped.load(Relaxed) {
        connection.queue(&[b"MULTI"]);
        connection.queue(&[b"INCR", b"last-job"]);
        connection.queue(&[b"RPUSH", b"waiting", b"job"]);
        connection.queue(&[b"EXEC"]);
        let last = connection
            .send()
            .and_then(|()| (0..4).try_fold(Reply::Null, |_, _| connection.reply()));

        jobs += 1;
        let reply = last.map_err(|error| error.to_string())?;
        if reply.items() != [Reply::Integer(jobs), Reply::Integer(jobs)] {
            return Err(format!("the transaction of job {jobs} got {reply:?}"));
        }
        std::thread::sleep(TICK);
    }
    Ok(jobs.unsigned_abs())
}
