//! `strandline demo backup`: shows that a backup survives the loss of every disk.
//!
//! ```text
//! write -> full backup under load -> write on -> stop writing -> incremental backup
//!   -> kill -9 and delete all nodes -> restore -> read back every acknowledged write
//! ```

use std::time::Instant;

use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::{outln, program, progress_bar, temp_dir};

use super::DemoArgs;
use super::cluster::with_nodes;
use crate::full_speed::unique_keys::{self, Client, Load};
use crate::nodes::process::{self, READY_MAX, ServerProcess, clean_command};
use crate::report::demo::grouped;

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
    let backups = elsewhere.path().join("backups");
    let bar = progress_bar(args.json).with_message("starting the nodes");
    let load = Load::default();
    let (mut clients, full_backup_bytes, incremental_backup_bytes) = with_nodes(args, |nodes| {
        let create = format!("backup create --json --node {} --to", nodes.address(1));
        let back_up = || {
            bar.set_message("backing up");
            uploaded_bytes(&process::run(&create, &[&backups])?)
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
    process::run("restore", &[&backups, &dir])?;
    let log = elsewhere.path().join("log");
    let mut server = ServerProcess::spawn(clean_command(program()?), &log, |command| {
        command.args(["--listen", "127.0.0.1:0", "--dir"]).arg(&dir);
    })?;
    let address = server.await_ready(READY_MAX)?.parse().expect("it listens on a TCP port");
    let writes_resumed_after_ms = lost_at.elapsed().as_millis();

    let check = unique_keys::read_back(&mut clients, &[address], &bar)?;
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

/// Reads the output of `strandline backup create --json`.
fn uploaded_bytes(output: &[u8]) -> Result<u64> {
    let json: serde_json::Value = serde_json::from_slice(output).unwrap_or_default();
    json["uploaded_bytes"].as_u64().ok_or_else(|| Error::UnexpectedReply {
        command: "BACKUP",
        reply: String::from_utf8_lossy(output).into(),
    })
}
