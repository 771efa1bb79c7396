//! `MEMBER MODE`: shows and changes the replication mode. `strandline cluster set` uses it.
//!
//! ```text
//! MEMBER MODE                                  one line per group
//! MEMBER MODE [ROUTE star|chain] [COMMIT majority|all] [MIN-IN-SYNC count] [DATABASE name]
//! ```
//!
//! Any node accepts a change, and replies once it is in the cluster map.

use std::fmt::{Display, Write};
use std::str::FromStr;

use strandline_node::cluster::{GroupPlan, MapChange};
use strandline_node::{GroupId, Hop, Mode, ModeChange, ModeStatus, Node, NodeId};
use strandline_redis::error::CommandError;
use strandline_redis::resp::{Args, Reply};

use crate::clients::{Next, Result, error};

pub(crate) fn mode(node: &Node, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    if args.len() > 2 {
        return Ok(super::propose(node, MapChange::SetMode(parse_change(args)?)));
    }
    let map = node.map().ok_or(CommandError::other("CLUSTERDOWN this node is fenced"))?;
    reply.bulks(map.groups.iter().map(|(id, plan)| line(*id, plan)));
    Ok(Next::Continue)
}

fn parse_change(args: Args<'_>) -> Result<ModeChange> {
    let mut change = ModeChange::default();
    for at in (2..args.len()).step_by(2) {
        match args.at(at).to_ascii_lowercase().as_slice() {
            _ if at + 1 == args.len() => return Err(CommandError::Syntax.into()),
            b"route" => change.route = Some(value(args, at)?),
            b"commit" => change.commit = Some(value(args, at)?),
            b"min-in-sync" => change.min_in_sync = Some(value(args, at)?),
            b"database" => change.database = Some(value(args, at)?),
            _ => return Err(CommandError::Syntax.into()),
        }
    }
    Ok(change)
}

/// Parses the value of the option at `at`.
pub(crate) fn value<T: FromStr<Err: Display>>(args: Args<'_>, at: usize) -> Result<T> {
    let [name, text] = [at, at + 1].map(|at| String::from_utf8_lossy(args.at(at)));
    text.parse().map_err(|reason| error(format!("invalid {name}: {reason}")))
}

fn line(group: GroupId, plan: &GroupPlan) -> String {
    let Mode { route, commit, min_in_sync } = plan.mode();
    let in_sync = join(plan.in_sync.iter().copied().map(NodeId::hosting), " ");
    let database = &plan.database;
    let is_pending = u8::from(plan.commit_changed_in.is_some());
    format!(
        "group={group},database={database},route={route},commit={commit},\
         min_in_sync={min_in_sync},commit_pending={is_pending},in_sync={in_sync}"
    )
}

/// Writes the mode and the hops for `INFO replication`.
pub(crate) fn info(status: &ModeStatus, out: &mut String) -> std::fmt::Result {
    let Mode { route, commit, min_in_sync } = status.mode;
    write!(out, "route:{route}\r\ncommit:{commit}\r\nmin_in_sync:{min_in_sync}\r\n")?;
    write!(out, "commit_pending:{}\r\n", u8::from(status.is_commit_pending))?;
    write!(out, "in_sync:{}\r\n", join(&status.in_sync, ","))?;
    write!(out, "upstream:{}\r\n", join(status.upstream, ","))?;
    write!(out, "downstream:{}\r\n", join(&status.downstream, ","))?;
    for (number, Hop { from, to, lag_entries, lag_bytes, lag_ms }) in status.hops.iter().enumerate()
    {
        write!(out, "hop{number}:from={from},to={to},lag_entries={lag_entries},")?;
        write!(out, "lag_bytes={lag_bytes},lag_ms={lag_ms}\r\n")?;
    }
    write!(out, "peer_bytes_sent:{}\r\n", status.bytes_sent)
}

pub(crate) fn join(nodes: impl IntoIterator<Item: Display>, separator: &str) -> String {
    nodes.into_iter().map(|node| node.to_string()).collect::<Vec<_>>().join(separator)
}
