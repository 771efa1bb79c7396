//! `strandline cluster set`: changes the replication mode and the other settings in the cluster map.

use std::time::{Duration, Instant};

use clap::{ArgGroup, Args};
use strandline_cli_common::error::Result;
use strandline_cli_common::outln;
use strandline_server::monitor::status::GroupStatus;

use super::Target;
use super::status::{describe_mode, describe_settings, in_sync};

/// How long to wait for all replicas to confirm the commit rule `all`.
const CONFIRM_MAX: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Change the replication mode, or a setting that all nodes share.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("change").required(true).multiple(true)))]
pub(crate) struct SetArgs {
    #[command(flatten)]
    target: Target,
    /// Send each write from the leader to every node, or along a chain.
    #[arg(long, group = "change", value_parser = ["star", "chain"])]
    route: Option<String>,
    /// Acknowledge a write once a majority has it, or also wait for all nodes that are in sync.
    #[arg(long, group = "change", value_parser = ["majority", "all"])]
    commit: Option<String>,
    /// Under `--commit all`, refuse writes while fewer nodes are in sync.
    #[arg(long, group = "change", value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    min_in_sync: Option<u8>,
    /// Change only the groups of this database.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["groups_per_node", "rebuild_after_ms"])]
    database: Option<String>,
    /// The number of groups of a sharded or spread database that each node leads.
    #[arg(long, group = "change", value_name = "N")]
    groups_per_node: Option<u64>,
    /// How long a node may be down before its replicas are rebuilt on other nodes.
    #[arg(long, group = "change", value_name = "MS")]
    rebuild_after_ms: Option<u64>,
}

/// Returns whether the change is in force.
pub(super) fn set(args: &SetArgs) -> Result<bool> {
    let mode = words([
        ("ROUTE", args.route.clone()),
        ("COMMIT", args.commit.clone()),
        ("MIN-IN-SYNC", args.min_in_sync.map(|count| count.to_string())),
        ("DATABASE", args.database.clone()),
    ]);
    let shared = words([
        ("groups-per-node", args.groups_per_node.map(|count| count.to_string())),
        ("rebuild-after-ms", args.rebuild_after_ms.map(|ms| ms.to_string())),
    ]);
    for (command, words) in [("MEMBER MODE", &mode), ("MEMBER SET", &shared)] {
        if !words.is_empty() {
            args.target.order(command, &Vec::from_iter(words.iter().map(String::as_str)))?;
        }
    }

    let began = Instant::now();
    let (snapshot, is_pending) = loop {
        let mut snapshot = args.target.snapshot()?;
        let groups = &mut snapshot.groups;
        groups.retain(|group| args.database.as_ref().is_none_or(|name| *name == group.database));
        let is_pending = !mode.is_empty() && groups.iter().any(|group| group.is_commit_pending);
        if !is_pending || began.elapsed() > CONFIRM_MAX {
            break (snapshot, is_pending);
        }
        std::thread::sleep(POLL_INTERVAL);
    };

    if args.target.json {
        let result = serde_json::json!({
            "groups": Vec::from_iter(snapshot.groups.iter().map(json)),
            "groups_per_node": snapshot.groups_per_node,
            "rebuild_after_ms": snapshot.rebuild_after_ms,
        });
        outln!("{result}");
        return Ok(!is_pending);
    }

    if !shared.is_empty() {
        outln!("{}", describe_settings(&snapshot));
    }
    if !mode.is_empty() {
        for group in &snapshot.groups {
            outln!("group {}: {}", group.id, describe_mode(group));
        }
    }
    if is_pending {
        outln!(
            "the change is recorded, and completes by itself once every node has confirmed it; \
             start or remove the nodes that are down"
        );
    }
    Ok(!is_pending)
}

/// Returns the name and the value of each option that is given.
fn words<const N: usize>(options: [(&str, Option<String>); N]) -> Vec<String> {
    options.into_iter().filter_map(|(name, value)| Some([name.into(), value?])).flatten().collect()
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
