//! `strandline cluster recover`: rebuilds a cluster that has lost a majority for good.
//!
//! Without `--accept-data-loss` it only prints the plan. The confirmation must name the lost nodes,
//! so that a node that merely happens to be down at that moment is not given up.

use std::time::{Duration, Instant};

use clap::Args;
use serde::{Deserialize, Serialize};
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::outln;
use strandline_client::Reply;

use super::Target;
use super::query::unexpected;

/// How long to wait for the rebuilt groups. Each survivor must first apply its whole log.
const RESUME_MAX: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Rebuild a cluster that has lost a majority for good. Acknowledged writes can be lost.
#[derive(Debug, Args)]
pub(crate) struct RecoverArgs {
    #[command(flatten)]
    target: Target,
    /// The nodes that are lost for good. These must be exactly the nodes that do not answer.
    #[arg(long, value_name = "ID,...", value_delimiter = ',', requires = "accept_data_loss")]
    lost: Vec<u32>,
    /// Carry out the recovery. Without this flag, only the plan is printed.
    #[arg(long)]
    accept_data_loss: bool,
}

/// The reply to `MEMBER RECOVER`.
#[derive(Debug, Serialize, Deserialize)]
struct Plan {
    silent_nodes: Vec<u64>,
    forces_map: bool,
    groups: Vec<GroupPlan>,
    groups_without_copy: Vec<u64>,
    #[serde(default)]
    is_recovered: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct GroupPlan {
    group: u64,
    continues_from_node: u64,
    last_index: u64,
    last_term: u64,
    known_committed_index: u64,
    missing_voters: Vec<u64>,
}

pub(super) fn recover(args: &RecoverArgs) -> Result<bool> {
    let mut words = Vec::new();
    if args.accept_data_loss {
        words.push("CONFIRM".to_owned());
        words.extend(args.lost.iter().map(u32::to_string));
    }
    let mut plan = ask(&args.target, &words)?;
    let is_needed = plan.forces_map || !plan.groups.is_empty();
    if !args.target.json {
        print_plan(&plan);
    }
    plan.is_recovered = is_needed && args.accept_data_loss && has_resumed(&args.target, &plan)?;
    if args.target.json {
        outln!("{}", serde_json::json!(plan));
    } else {
        print_outcome(args, &plan, is_needed);
    }
    Ok((plan.is_recovered || !is_needed) && plan.groups_without_copy.is_empty())
}

fn ask(target: &Target, words: &[String]) -> Result<Plan> {
    let request = ["MEMBER", "RECOVER"].into_iter().chain(words.iter().map(String::as_str));
    let reply = target.ask(&Vec::from_iter(request))?;
    let plan = match &reply {
        Reply::Bulk(json) => serde_json::from_slice(json).ok(),
        Reply::Error(text) if text.starts_with("ERR ") => {
            return Err(unexpected("MEMBER RECOVER", reply));
        }
        Reply::Error(text) => {
            return Err(Error::Refused { reason: text.trim_start_matches("REFUSED ").to_owned() });
        }
        _ => None,
    };
    plan.ok_or(Error::UnexpectedReply { command: "MEMBER RECOVER", reply: format!("{reply:?}") })
}

/// Waits until none of the rebuilt groups needs a recovery any more.
fn has_resumed(target: &Target, done: &Plan) -> Result<bool> {
    let began = Instant::now();
    while began.elapsed() < RESUME_MAX {
        let now = match ask(target, &[]) {
            // The map changes several times while the survivors rejoin.
            Err(Error::Refused { .. }) => None,
            other => Some(other?),
        };
        let is_back = |now: &Plan, group: u64| {
            !now.groups_without_copy.contains(&group)
                && now.groups.iter().all(|pending| pending.group != group)
        };
        if now.is_some_and(|now| done.groups.iter().all(|recovered| is_back(&now, recovered.group)))
        {
            return Ok(true);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(false)
}

fn list(ids: &[u64]) -> String {
    match ids {
        [] => "none".to_owned(),
        _ => ids.iter().map(u64::to_string).collect::<Vec<_>>().join(","),
    }
}

fn print_plan(plan: &Plan) {
    outln!("nodes that do not answer: {}", list(&plan.silent_nodes));
    if !plan.silent_nodes.is_empty() {
        outln!("  that includes fenced nodes; `cluster status` says if one holds another history");
    }
    if plan.forces_map {
        outln!("cluster map: its majority is lost; it continues from the newest surviving version");
    }

    for group in &plan.groups {
        let GroupPlan { group: id, continues_from_node: node, last_index, last_term, .. } = group;
        outln!(
            "group {id}: cannot elect a leader; missing voters: {}",
            list(&group.missing_voters)
        );
        outln!(
            "  it continues from node {node}, whose log ends at entry {last_index} of term {last_term}"
        );
        outln!("  any later write is lost, even if it was acknowledged");
        if group.known_committed_index > *last_index {
            let known = group.known_committed_index;
            outln!("  that includes the entries up to {known}, which are known to be committed");
        }
    }

    for id in &plan.groups_without_copy {
        outln!(
            "group {id}: no intact copy is running; start a node that has one, or restore a backup"
        );
    }
}

fn print_outcome(args: &RecoverArgs, plan: &Plan, is_needed: bool) {
    let is_finished = plan.is_recovered || !is_needed;
    if is_finished && !plan.groups_without_copy.is_empty() {
        outln!("a group without a copy is still unavailable; keep the lost nodes' directories");
    } else if !is_needed {
        outln!("there is nothing to recover");
    } else if plan.is_recovered && plan.silent_nodes.is_empty() {
        outln!("recovered");
    } else if plan.is_recovered {
        outln!("recovered; now start each lost node with an empty directory, or remove it");
        outln!("keep their old directories, which can hold the only copy of acknowledged writes");
    } else if args.accept_data_loss {
        outln!("the recovery is recorded, but a group has not resumed yet; check the nodes' logs");
    } else {
        let lost = if plan.silent_nodes.is_empty() {
            String::new()
        } else {
            format!(" --lost {}", list(&plan.silent_nodes))
        };
        outln!("nothing was changed; if the missing data cannot come back, run:");
        outln!("  strandline cluster recover{}{lost} --accept-data-loss", args.target.flags());
    }
}
