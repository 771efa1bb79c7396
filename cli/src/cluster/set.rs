//! `strandline cluster set`: changes the replication mode of a running cluster.

use std::time::{Duration, Instant};

use clap::{ArgGroup, Args};
use strandline_server::monitor::status::GroupStatus;

use super::Target;
use super::status::{describe_mode, in_sync};
use crate::error::Result;

/// How long to wait for all replicas to confirm the commit rule `all`.
const CONFIRM_MAX: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Change the route, the commit rule or the minimum of replicas in sync.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("mode").required(true).multiple(true)))]
pub(crate) struct SetArgs {
    #[command(flatten)]
    target: Target,
    /// Send each write from the leader to every node, or along a chain.
    #[arg(long, group = "mode", value_parser = ["star", "chain"])]
    route: Option<String>,
    /// Acknowledge a write once a majority has it, or also wait for all nodes that are in sync.
    #[arg(long, group = "mode", value_parser = ["majority", "all"])]
    commit: Option<String>,
    /// Under `--commit all`, refuse writes while fewer nodes are in sync.
    #[arg(long, group = "mode", value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    min_in_sync: Option<u8>,
    /// Change only the groups of this database.
    #[arg(long, value_name = "NAME")]
    database: Option<String>,
}

/// Returns whether the new mode is in force.
pub(super) fn set(args: &SetArgs) -> Result<bool> {
    let min_in_sync = args.min_in_sync.map(|count| count.to_string());
    let options = [
        ("ROUTE", &args.route),
        ("COMMIT", &args.commit),
        ("MIN-IN-SYNC", &min_in_sync),
        ("DATABASE", &args.database),
    ];
    let given = options.iter().filter_map(|(name, value)| Some([*name, value.as_deref()?]));
    args.target.order("MEMBER MODE", &Vec::from_iter(given.flatten()))?;

    let began = Instant::now();
    let (groups, is_pending) = loop {
        let mut groups = args.target.snapshot()?.groups;
        groups.retain(|group| args.database.as_ref().is_none_or(|name| *name == group.database));
        let is_pending = groups.iter().any(|group| group.is_commit_pending);
        if !is_pending || began.elapsed() > CONFIRM_MAX {
            break (groups, is_pending);
        }
        std::thread::sleep(POLL_INTERVAL);
    };

    if args.target.json {
        outln!("{}", serde_json::json!({ "groups": Vec::from_iter(groups.iter().map(json)) }));
        return Ok(!is_pending);
    }
    for group in &groups {
        outln!("group {}: {}", group.id, describe_mode(group));
    }
    if is_pending {
        outln!(
            "the change is recorded, and completes by itself once every node has confirmed it; \
             start or remove the nodes that are down"
        );
    }
    Ok(!is_pending)
}

fn json(group: &GroupStatus) -> serde_json::Value {
    serde_json::json!({
        "group": group.id,
        "database": group.database,
        "route": group.route,
        "commit": group.commit,
        "min_in_sync": group.configured_min_in_sync,
        "commit_pending": group.is_commit_pending,
        "in_sync": in_sync(group),
    })
}
