//! `MEMBER`: lists and changes the cluster's members. `strandline cluster` uses it.
//!
//! ```text
//! MEMBER LIST                              one line per node
//! MEMBER INIT                              founds a cluster on a node that is waiting for one
//! MEMBER REMOVE ID [FORCE]                 starts a removal, which the cluster completes
//! MEMBER KEEP ID                           cancels a removal
//! MEMBER SET [GROUPS-PER-NODE count] [REBUILD-AFTER-MS time]
//! MEMBER MOVE ... and MEMBER CANCEL ID     see the module `moves`
//! MEMBER TRANSFER [HOST:PORT]              hands over the groups that this node leads
//! MEMBER MODE ...                          see the module `mode`
//! MEMBER UPGRADE                           raises the cluster version
//! MEMBER PROGRESS ID                       the data that has yet to move; empty at the end
//! ```
//!
//! Any node accepts a change, and replies once it is in the cluster map. The leader then follows the
//! map, and `LIST` shows its progress. Repeating a change is harmless.

pub(crate) mod mode;
mod recover;

use std::fmt::Write;

use strandline_node::cluster::{ChangeError, MapChange};
use strandline_node::{Node, NodeId, NodeInfo, NodeList, TICK};
use strandline_redis::error::CommandError;
use strandline_redis::resp::{Args, Reply};
use strandline_replication::{PeerStatus, Role, Status, Transfer};

use crate::clients::{Context, Next, Result, coded_error, error};
use crate::cluster::roles::{peer_state, recovery_status, role_name};

/// `MEMBER`
pub(crate) fn member(context: &mut Context<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let core = context.core;
    if (args.is(1, "move") || args.is(1, "cancel"))
        && let Some(node) = core.node()
    {
        return Ok(propose(node, crate::cluster::moves::command::parse(args)?));
    }
    if args.is(1, "transfer") && args.len() <= 3 || args.is(1, "init") && args.len() == 2 {
        return Ok(Next::Cluster(strandline_redis::clients::OwnedArgs::new(args.from(0))));
    }

    if let Some(absence) = core.absence()
        && core.routing().map().is_none()
    {
        return Err(coded_error(format!("CLUSTERDOWN {absence}")));
    }

    let standalone = || error("this node is standalone: it has no cluster");
    if args.is(1, "recover") {
        let lost = recover::parse(args)?;
        return Ok(recover::recover(core.node().ok_or_else(standalone)?.clone(), lost));
    }

    let node = core.node().ok_or_else(standalone)?;
    if args.is(1, "mode") {
        return mode::mode(node, args, reply);
    }
    if args.is(1, "list") && args.len() == 2 {
        let route = &context.state.route;
        let cluster = route.require()?.group().status().cluster.ok_or_else(standalone)?;
        let fit = |node: &NodeInfo| route.address(core, node.id, &node.address);
        let lines = lines(&cluster.nodes, &cluster.replica, fit);
        reply.bulks(&lines);
        return Ok(Next::Continue);
    }

    let change = match args.len() {
        2 if args.is(1, "upgrade") => return Ok(upgrade(node)),
        3 if args.is(1, "progress") => return Ok(progress(node, id(args.at(2))?)),
        3 | 4 if args.is(1, "remove") && (args.len() == 3 || args.is(3, "force")) => {
            MapChange::RemoveMember { node: id(args.at(2))?, is_forced: args.len() == 4 }
        }
        3 if args.is(1, "keep") => MapChange::KeepMember(id(args.at(2))?),
        4 | 6 if args.is(1, "set") => parse_balancing(args)?,
        _ => {
            let reason = "MEMBER LIST | INIT | REMOVE ID [FORCE] | KEEP ID | PROGRESS ID | TRANSFER [HOST:PORT] | MODE | SET | UPGRADE";
            return Err(error(reason));
        }
    };
    Ok(propose(node, change))
}

fn parse_balancing(args: Args<'_>) -> Result<MapChange> {
    let mut groups_per_node = None;
    let mut rebuild_after_ms = None;
    for at in (2..args.len()).step_by(2) {
        if args.is(at, "groups-per-node") {
            groups_per_node = Some(mode::value(args, at)?);
        } else if args.is(at, "rebuild-after-ms") {
            rebuild_after_ms = Some(mode::value(args, at)?);
        } else {
            return Err(CommandError::Syntax.into());
        }
    }
    Ok(MapChange::SetBalancing { groups_per_node, rebuild_after_ms })
}

fn id(argument: &[u8]) -> Result<NodeId> {
    let id = std::str::from_utf8(argument).ok().and_then(|text| text.parse().ok());
    id.filter(|id| *id > 0).map(NodeId).ok_or_else(|| error("a node id must be 1 or more"))
}

/// Returns one `name=value,...` line for each member and each other known node. `fit` returns the
/// address at which the client reaches a node.
fn lines(nodes: &NodeList, status: &Status, fit: impl Fn(&NodeInfo) -> String) -> Vec<String> {
    let mut ids: Vec<NodeId> = nodes.all().map(|node| node.id).collect();
    ids.extend(status.membership.members.iter().map(|member| NodeId::hosting(member.id)));
    ids.sort_unstable();
    ids.dedup();
    let line = |id: &NodeId| {
        let member = status.membership.on_node(*id);
        let peer =
            status.peers.iter().find(|peer| member.is_some_and(|member| member.id == peer.id));
        let node = nodes.get(*id);
        line(*id, node, &node.map(&fit).unwrap_or_default(), status, peer)
    };
    ids.iter().map(line).collect()
}

fn line(
    id: NodeId,
    node: Option<&NodeInfo>,
    address: &str,
    status: &Status,
    peer: Option<&PeerStatus>,
) -> String {
    let peer_address = node.map_or("", |node| node.peer_address.as_str());
    let mut outgoing = status.membership.outgoing.iter();
    let is_leaving = outgoing.any(|replica| NodeId::hosting(*replica) == id);
    let role = match status.membership.on_node(id) {
        Some(member) => role_name(member.role),
        None if is_leaving => "leaving",
        None => "none",
    };
    let leads = u8::from(status.leader.map(NodeId::hosting) == Some(id));
    let mut line =
        format!("id={id},address={address},peer_address={peer_address},role={role},leads={leads}");

    // Writing to a string cannot fail.
    if id == NodeId::hosting(status.id) && status.role == Role::Leader {
        let _ = write!(line, ",state=online,matched={},lag_entries=0,lag_bytes=0", status.durable);
        let _ = write!(line, ",lag_ms=0");
    }
    if let Some(peer) = peer {
        let lag_ms = peer.lag_ticks.saturating_mul(u64::try_from(TICK.as_millis()).unwrap_or(1));
        let _ = write!(line, ",state={},matched={}", peer_state(peer), peer.matched);
        let _ = write!(line, ",lag_entries={},lag_bytes={}", peer.lag_entries, peer.lag_bytes);
        let _ = write!(line, ",lag_ms={lag_ms},state_corrupt={}", u8::from(peer.is_corrupt));
        if let Some(Transfer { bytes, bytes_total, .. }) = peer.sending {
            let _ = write!(line, ",snapshot_sent={bytes},snapshot_bytes={bytes_total}");
        }
    }

    if id == NodeId::hosting(status.id) {
        let _ = write!(line, ",recovery_status={}", recovery_status(status.recovery_status));
        let _ = write!(line, ",state_corrupt={}", u8::from(status.state_corruption.is_some()));
        if let Some(Transfer { bytes, bytes_total, bytes_reused, .. }) = status.receiving {
            let _ = write!(line, ",snapshot_received={bytes},snapshot_bytes={bytes_total}");
            let _ = write!(line, ",snapshot_reused={bytes_reused}");
        }
    }
    line
}

/// Makes a change of the cluster map, and replies once it is decided.
pub(crate) fn propose(node: &Node, change: MapChange) -> Next {
    let node = node.clone();
    Next::ok_later(async move { node.change_map(change).await.map(drop).map_err(error_reply) })
}

fn upgrade(node: &Node) -> Next {
    let node = node.clone();
    Next::ok_later(async move { node.raise_cluster_version().await.map(drop).map_err(error_reply) })
}

fn error_reply(error: strandline_node::Error) -> String {
    match error {
        strandline_node::Error::Map(ChangeError::NoQuorum) => format!("CLUSTERDOWN {error}"),
        strandline_node::Error::Map(ChangeError::Overloaded) => format!("TRYAGAIN {error}"),
        strandline_node::Error::Map(ChangeError::Unknown) => format!("UNKNOWN {error}"),
        error => format!("ERR {error}"),
    }
}

/// Replies with the work that is left after `subject` was added or began to leave.
fn progress(node: &Node, subject: NodeId) -> Next {
    let node = node.clone();
    let left = async move { Ok(node.planner_progress(subject).await.unwrap_or_default()) };
    Next::reply_later(left, |reply, left| reply.bulk(left.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_ids_must_be_positive_integers() {
        assert_eq!(id(b"7").ok(), Some(NodeId(7)));
        assert!(id(b"0").is_err() && id(b"x").is_err());
    }
}
