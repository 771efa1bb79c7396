//! `strandline cluster transfer`: hands leadership to another node.

use std::time::{Duration, Instant};

use clap::Args;
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::outln;
use strandline_client::Reply;
use strandline_server::monitor::status::Snapshot;

use super::Target;
use super::query::{has_planned_groups, refusal, unexpected};

/// How long to wait for a leadership transfer.
const TRANSFER_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Transfer leadership to another node without losing writes.
#[derive(Debug, Args)]
pub(crate) struct TransferArgs {
    #[command(flatten)]
    target: Target,
    /// The client address of the new leader. The default is the most up-to-date follower. With
    /// shards or named databases, it gets the groups that --node leads.
    #[arg(long, value_name = "HOST:PORT")]
    to: Option<String>,
}

/// Returns whether leadership has moved.
pub(super) fn run(args: &TransferArgs) -> Result<bool> {
    let snapshot = args.target.member_snapshot()?;
    if has_planned_groups(&snapshot) {
        transfer_groups(args)
    } else {
        transfer_only_group(args, &snapshot)
    }
}

/// Makes the leader of the cluster's only group hand it over, whichever node the target is.
fn transfer_only_group(args: &TransferArgs, before: &Snapshot) -> Result<bool> {
    let mut request = vec!["FAILOVER"];
    if let Some(to) = &args.to {
        let (host, port) = to.rsplit_once(':').ok_or_else(|| Error::Usage {
            reason: format!("--to {to}: an address is HOST:PORT"),
        })?;
        request.extend(["TO", host, port]);
    }

    // The announced address may not be reachable from here, so prefer the one in `--node`.
    let old = before.first_group.leader_id;
    let leader = old.filter(|id| *id != before.node_id).and_then(|id| before.node(id));
    let leader = args.target.through(leader.map_or(&args.target.node, |node| &node.address));

    // A leader that has not just heard from its followers has no successor until they answer.
    let began = Instant::now();
    let reply = loop {
        match leader.ask(&request)? {
            Reply::Error(text)
                if text.starts_with("NOREPLICAS") && began.elapsed() < TRANSFER_MAX =>
            {
                std::thread::sleep(POLL_INTERVAL);
            }
            reply => break reply,
        }
    };
    if !reply.is_ok() {
        return Err(unexpected("FAILOVER", reply));
    }

    let began = Instant::now();
    while began.elapsed() < TRANSFER_MAX {
        // Only the leader itself reports the committed index.
        let now = args.target.snapshot()?.first_group;
        if let Some(new) = now.leader_id.filter(|new| Some(*new) != old && now.committed.is_some())
        {
            if args.target.json {
                outln!("{}", serde_json::json!({ "leader_id": new.to_string() }));
            } else {
                outln!("node {new} leads");
            }
            return Ok(true);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    let reason = format!(
        "leadership did not move within {} s; see `strandline cluster status`",
        TRANSFER_MAX.as_secs()
    );
    Err(Error::Wrong { reason })
}

/// Makes the target node hand over all groups that it leads.
fn transfer_groups(args: &TransferArgs) -> Result<bool> {
    let words: Vec<&str> = ["MEMBER", "TRANSFER"].into_iter().chain(args.to.as_deref()).collect();
    let reply = args.target.ask(&words)?;
    let Reply::Array(groups) = reply else { return Err(Error::Wrong { reason: refusal(reply)? }) };

    let leaders = groups.iter().filter_map(|pair| match pair.items() {
        [Reply::Integer(group), Reply::Integer(node)] => Some((group, node)),
        _ => None,
    });
    if args.target.json {
        let groups = leaders.map(|(id, node)| serde_json::json!({ "id": id, "leader_id": node }));
        outln!("{}", serde_json::json!({ "groups": groups.collect::<Vec<_>>() }));
    } else if groups.is_empty() {
        outln!("{} leads no group", args.target.node);
    } else {
        for (group, node) in leaders {
            outln!("node {node} leads group {group}");
        }
    }
    Ok(true)
}
