//! `strandline demo backup`: shows that a backup survives the loss of every disk.
//!
//! ```text
//! write -> full backup under load -> write on -> stop writing -> incremental backup
//!   -> kill -9 and delete all nodes -> restore -> read back every acknowledged write
//! ```

use std::time::Instant;

use strandline_node::backup::{Point, Progress, Target};
use strandline_server::backup::restore;

use super::DemoArgs;
use super::cluster::with_nodes;
use super::load::{self, Client, Load};
use super::report::grouped;
use crate::backup::take;
use crate::error::Result;
use crate::harness::access::Access;
use crate::harness::process::ServerProcess;
use crate::harness::{progress_bar, temp_dir};

const CLIENTS: u64 = 16;

#[derive(Debug, serde::Serialize)]
struct Report {
    nodes: u32,
    acknowledged: u64,
    lost: u64,
    wrong: u64,
    full_backup_bytes: u64,
    incremental_backup_bytes: u64,
    /// The time from the loss of the nodes until the restored server was ready.
    writes_resumed_after_ms: u128,
}

/// Runs the demo. Returns whether every acknowledged write was restored.
pub(super) fn run(args: &DemoArgs) -> Result<bool> {
    let report = show(args)?;
    let is_good = report.acknowledged > 0 && report.lost + report.wrong == 0;
    if args.json {
        outln!("{}", serde_json::json!(report));
        return Ok(is_good);
    }
    for (name, value) in [
        ("acknowledged", grouped(report.acknowledged)),
        ("full backup", format!("{} KiB", grouped(report.full_backup_bytes >> 10))),
        ("incremental backup", format!("{} KiB", grouped(report.incremental_backup_bytes >> 10))),
        ("restored and ready after", format!("{} ms", report.writes_resumed_after_ms)),
        ("lost", grouped(report.lost)),
        ("wrong", grouped(report.wrong)),
    ] {
        outln!("  {name:<25} {value:>12}");
    }
    if is_good {
        outln!("all directories deleted: lost: 0, every acknowledged write was restored")
    } else {
        outln!("NOT every acknowledged write was restored: this is a bug, please report it")
    }
    Ok(is_good)
}

fn show(args: &DemoArgs) -> Result<Report> {
    let elsewhere = temp_dir(None, "demo")?;
    let url = elsewhere.path().join("backups").display().to_string();
    let bar = progress_bar(args.json).with_message("starting the nodes");
    let load = Load::default();
    let (mut clients, full_backup_bytes, incremental_backup_bytes) = with_nodes(args, |nodes| {
        let address = nodes.address(1).to_string();
        let back_up = || -> Result<u64> {
            let groups = take(&address, &Access::default(), Some(&url), &bar)?;
            Ok(groups.iter().map(|group| group.uploaded_bytes).sum())
        };

        let mut clients = Client::many(CLIENTS, 1, &nodes.addresses());
        let full_bytes =
            load.during(&mut clients, || load.watch(args.seconds, &bar).and_then(|_| back_up()))?;
        let incremental_bytes = back_up()?;
        bar.set_message("deleting all nodes, and restoring");
        Ok((clients, full_bytes, incremental_bytes))
    })?;

    let lost_at = Instant::now();
    let dir = elsewhere.path().join("restored");
    restore::run(&Target::open(&url)?.only_store()?, &dir, &Point::Latest, &Progress::default())?;
    let any_port = (std::net::Ipv4Addr::LOCALHOST, 0).into();
    let server = ServerProcess::start(&dir, any_port, &[], &elsewhere.path().join("log"))?;
    let writes_resumed_after_ms = lost_at.elapsed().as_millis();

    let check = load::read_back(&mut clients, &[server.address()], &bar)?;
    Ok(Report {
        nodes: args.nodes,
        acknowledged: load.acknowledged.into_inner(),
        lost: check.lost,
        wrong: check.wrong,
        full_backup_bytes,
        incremental_backup_bytes,
        writes_resumed_after_ms,
    })
}
