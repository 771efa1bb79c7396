//! `strandline restore` and `strandline backup drill`.

use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::Args;
use serde_json::json;
use strandline_backup::format_time;
use strandline_cli_common::error::Result;
use strandline_cli_common::quoted;
use strandline_cli_common::{outln, temp_dir};
use strandline_node::backup::{Point, Restored};
use strandline_replication::cluster::DEFAULT_DATABASE;
use strandline_replication::cluster::joining::Part;
use strandline_server::backup::restore::{Kept, Outcome};
use strandline_server::config::protection::login_of;

use super::{TargetArgs, refuse_nested, restore_store};

/// The arguments that select a state to restore.
#[derive(Debug, Args)]
struct SourceArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// A time in UTC such as 2026-01-31T23:59:00Z, a log index, or the name of a backup.
    #[arg(long, value_name = "TIME|INDEX|BACKUP", default_value = "latest")]
    at: Point,
}

/// Restore a backup into an empty directory.
#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// The new data directory.
    dir: PathBuf,
    /// Keep only a share of the groups, such as 2/3 for the second of three nodes. Restore every
    /// part with the same --at.
    #[arg(long, value_name = "NUMBER/COUNT", value_parser = parse_part)]
    part: Option<Kept>,
}

fn parse_part(text: &str) -> std::result::Result<Kept, &'static str> {
    let parse = |(number, count): (&str, &str)| number.parse::<u16>().ok().zip(count.parse().ok());
    match text.split_once('/').and_then(parse) {
        Some((1, 1)) => Ok(Kept::All),
        Some((number, count)) if (1..=count).contains(&number) => Ok(Kept::Part { number, count }),
        _ => Err("name one of the parts, such as 1/3, 2/3 or 3/3"),
    }
}

/// Restore into a temporary directory and compare the digest.
#[derive(Debug, Args)]
pub(crate) struct DrillArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// The directory in which the temporary one is created. The default is TMPDIR.
    #[arg(long, value_name = "DIR")]
    temp_dir: Option<PathBuf>,
}

pub(super) fn run(args: &RestoreArgs) -> Result<bool> {
    refuse_nested(&args.dir)?;
    let (outcome, seconds) = restore_into(&args.source, &args.dir, args.part.unwrap_or(Kept::All))?;
    if print(&args.source, &outcome, seconds) {
        let Some(layout) = &outcome.layout else { return Ok(true) };
        let is_sharded = layout.databases.get(DEFAULT_DATABASE).is_some_and(|one| one.is_sharded);
        let flags = if is_sharded { " --cluster-enabled yes" } else { "" };
        let mut serve = format!("strandline serve --dir {}{flags}", quoted(&args.dir));
        if let Some(key) = &args.source.target.backup_key_file {
            serve += &format!(" --backup-key-file {}", quoted(key));
        }
        match login_of(layout).map(|login| login.password) {
            Some(Some(_)) => outln!("clients and other nodes need the password of the original"),
            Some(None) => outln!("add the aclfile or the users with which the original ran"),
            None => {}
        }

        if let Some(Part { state, number, count }) = layout.share.as_ref().map(|share| share.part) {
            outln!(
                "this is part {number}/{count} of the state {state:08x}; when all parts are \
                 restored, start their nodes with the same list:\n  {serve} --join \
                 HOST:PORT,HOST:PORT,HOST:PORT"
            );
            return Ok(true);
        }

        if layout.is_single() {
            outln!("to run it as a single server:\n  {serve}");
        }
        outln!(
            "to found a new cluster, start the other nodes with empty directories and the same \
             list:\n  {serve} --join HOST:PORT,HOST:PORT,HOST:PORT"
        );
    }
    Ok(true)
}

pub(super) fn drill(args: &DrillArgs) -> Result<bool> {
    let dir = temp_dir(args.temp_dir.as_deref(), "drill")?;
    let (outcome, seconds) = restore_into(&args.source, dir.path(), Kept::Nothing)?;
    drop(dir);
    if print(&args.source, &outcome, seconds) {
        outln!("the drill passed in {seconds:.1} s: all checksums and digests match");
    }
    Ok(true)
}

fn restore_into(args: &SourceArgs, dir: &Path, kept: Kept) -> Result<(Outcome, f64)> {
    let started = Instant::now();
    let outcome = restore_store(kept, &args.target.open_store()?, dir, &args.at, args.target.json)?;
    Ok((outcome, started.elapsed().as_secs_f64()))
}

/// Prints the restored groups, and returns whether the output is for people.
fn print(args: &SourceArgs, outcome: &Outcome, seconds: f64) -> bool {
    let mut groups = Vec::new();
    for Restored { group, backup, index, time_ms, digest, .. } in &outcome.groups {
        let name = backup.name();
        let time = format_time(*time_ms);
        let digest = format!("{digest:016x}");
        if !args.target.json {
            outln!(
                "group {group}: restored backup {name} to {time}, index {index}, digest {digest}"
            );
        }
        groups.push(
            json!({ "group": group.0, "backup": name, "time": time, "index": index.0, "digest": digest }),
        );
    }
    if args.target.json {
        outln!("{}", json!({ "groups": groups, "seconds": seconds }));
    }
    !args.target.json
}
