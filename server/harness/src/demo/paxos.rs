//! `strandline demo paxos`: all nodes compete to change the cluster map while acceptors are killed.
//!
//! ```text
//! every node keeps proposing changes -> kill -9 a minority of the acceptors -> changes continue
//!   -> restart them -> all nodes reach the same version -> no version ever had two values
//! ```
//!
//! Each change sets `rebuild-after-ms` to another value. After each change, the proposer's version
//! and checksum are compared with all that were seen before.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use indicatif::ProgressBar;
use strandline_cli_common::error::Result;
use strandline_client::{Connection, Reply};

use super::cluster::wait_for_leader;
use super::{CONNECT_MAX, DemoArgs, TICK, under_load, wait_for, wait_for_writes};
use crate::full_speed::unique_keys::Load;
use crate::nodes::Nodes;
use crate::report::demo::Report;

/// The changes that must succeed while the acceptors are down.
const CHANGES_WHILE_DOWN: u64 = 10;

/// The least value that is proposed: one day, so that no replica is ever rebuilt.
const REBUILD_AFTER_MS_MIN: usize = 86_400_000;

/// The results of the proposers.
#[derive(Debug, Default)]
struct Contest {
    is_over: AtomicBool,
    changes: AtomicU64,
    /// The checksum of each version that any node has shown.
    versions: Mutex<BTreeMap<u64, String>>,
    conflicts: AtomicU64,
}

/// One node's map, as `INFO` shows it.
struct Shown {
    version: u64,
    checksum: String,
    acceptors: Vec<u64>,
}

impl Contest {
    /// Proposes changes through the node at `address` until the contest is over.
    fn compete(&self, address: SocketAddr, own: usize) {
        let mut attempt = 0;
        while !self.is_over.load(Ordering::Relaxed) {
            // Each change differs from the one before, and from those of the other nodes.
            attempt = attempt % 1000 + 1;
            let value = (REBUILD_AFTER_MS_MIN + 1000 * own + attempt).to_string();
            let reply = ask(address, &[b"MEMBER", b"SET", b"rebuild-after-ms", value.as_bytes()]);
            if reply.is_some_and(|reply| reply.is_ok()) {
                self.changes.fetch_add(1, Ordering::Relaxed);
            }
            self.observe(address);
            std::thread::sleep(TICK);
        }
    }

    /// Reads a node's map and compares it with the earlier sightings of the same version.
    fn observe(&self, address: SocketAddr) -> Option<Shown> {
        let Reply::Bulk(text) = ask(address, &[b"INFO", b"replication"])? else { return None };
        let text = String::from_utf8_lossy(&text);
        let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name));
        let shown = Shown {
            version: field("map_version:")?.parse().ok()?,
            checksum: field("map_checksum:")?.to_owned(),
            acceptors: field("map_acceptors:")?.split(',').flat_map(str::parse).collect(),
        };
        let mut versions = self.versions.lock().ok()?;
        if *versions.entry(shown.version).or_insert(shown.checksum.clone()) != shown.checksum {
            self.conflicts.fetch_add(1, Ordering::Relaxed);
        }
        Some(shown)
    }

    fn changes(&self) -> u64 {
        self.changes.load(Ordering::Relaxed)
    }
}

pub(super) fn show(args: &DemoArgs) -> Result<Report> {
    under_load(args, |nodes, load, bar| run_contest(args, nodes, load, bar))
}

fn run_contest(
    args: &DemoArgs,
    nodes: &mut Nodes<'_>,
    load: &Load,
    bar: &ProgressBar,
) -> Result<Report> {
    let contest = Contest::default();
    let addresses = nodes.addresses();
    let mut report = std::thread::scope(|scope| {
        for (own, address) in (1..).zip(&addresses) {
            let contest = &contest;
            scope.spawn(move || contest.compete(*address, own));
        }
        let report = kill_acceptors(args, nodes, load, bar, &contest);
        contest.is_over.store(true, Ordering::Relaxed);
        report
    })?;

    bar.set_message("waiting until all nodes have the same map");
    let version = wait_for("the nodes did not reach the same map", || {
        let mut versions = addresses.iter().map(|at| Some(contest.observe(*at)?.version));
        let first = versions.next()??;
        versions.all(|version| version == Some(first)).then_some(first)
    })?;

    let conflicts = contest.conflicts.load(Ordering::Relaxed);
    report.details.extend([
        ("map_changes", contest.changes().to_string()),
        ("map_version", version.to_string()),
        ("conflicting_maps", conflicts.to_string()),
    ]);
    // A version with two values is a wrong answer, and fails the demo.
    report.check.wrong += conflicts;
    Ok(report)
}

fn kill_acceptors(
    args: &DemoArgs,
    nodes: &mut Nodes<'_>,
    load: &Load,
    bar: &ProgressBar,
    contest: &Contest,
) -> Result<Report> {
    let writes_per_s = load.watch(args.seconds, bar)?;

    bar.set_message("kill -9 a minority of the acceptors");
    let leader = wait_for_leader(nodes)?;
    let map = wait_for("no map was decided", || contest.observe(nodes.address(leader)))?;
    let mut victims = map.acceptors.clone();
    victims.sort_by_key(|victim| *victim != leader);
    victims.truncate(map.acceptors.len() / 2);
    let killed = load.kill();
    for victim in &victims {
        nodes.kill(*victim)?;
    }
    let before = contest.changes();
    let resumed = wait_for_writes(load)?;
    wait_for("the map did not change", || {
        contest.changes().checked_sub(before + CHANGES_WHILE_DOWN)
    })?;
    let while_down = contest.changes() - before;

    bar.set_message("restarting the acceptors");
    for victim in &victims {
        nodes.start(*victim)?;
    }
    Ok(Report {
        writes_per_s,
        ready_after: killed.elapsed(),
        resumed_after: resumed.duration_since(killed),
        details: vec![
            ("acceptors_killed", format!("{} of {}", victims.len(), map.acceptors.len())),
            ("changes_meanwhile", while_down.to_string()),
        ],
        ..Report::default()
    })
}

/// Sends one command. Returns `None` if the node does not answer.
fn ask(address: SocketAddr, command: &[&[u8]]) -> Option<Reply> {
    Connection::open(address, CONNECT_MAX).and_then(|mut connection| connection.ask(command)).ok()
}
