//! `strandline cluster status`: prints a node's snapshot of the cluster.
//!
//! A cluster whose default database is not sharded is described by that group, with one line for
//! each member. Any other is described by one line for each node and each group.

use clap::Args;
use indicatif::HumanBytes;
use strandline_client::Reply;
use strandline_redis::moves::Progress;
use strandline_replication::cluster::SlotSet;
use strandline_server::monitor::status::{
    Backlog, GroupStatus, Member, MoveStatus, NodeStatus, Snapshot,
};

use super::Target;
use super::query::{decode_snapshot, slot_set, slots_of, unsharded_group};
use crate::error::Result;

/// More ranges than this are left out of a line.
const RANGES_SHOWN_MAX: usize = 6;
/// Younger backlogs are part of normal operation, and appear only in the JSON.
const BACKLOG_SHOWN_FROM_MS: u64 = 30_000;

/// Show the leader, the followers and their replication lag.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    target: Target,
}

/// Prints the status. Returns whether every group has a leader.
pub(super) fn run(args: &StatusArgs) -> Result<bool> {
    let reply = args.target.ask(&["STATUS"])?;
    let snapshot = decode_snapshot(&reply)?;

    // The original text also has the fields that only a newer server knows.
    if let (true, Reply::Bulk(json)) = (args.target.json, &reply) {
        outln!("{}", String::from_utf8_lossy(json));
        return Ok(snapshot.has_leader);
    }

    match unsharded_group(&snapshot) {
        Some(group) => print_members(&snapshot, group, &args.target.node),
        None => print_nodes(&snapshot),
    }
    print_backlogs(&snapshot);
    Ok(snapshot.has_leader)
}

/// Prints the backlogs that have waited for a while.
fn print_backlogs(snapshot: &Snapshot) {
    for node in &snapshot.nodes {
        let backlogs = node.report.iter().flat_map(|report| &report.backlogs);
        for backlog in backlogs.filter(|backlog| backlog.age_ms >= BACKLOG_SHOWN_FROM_MS) {
            let Backlog { name, group, size, unit, .. } = backlog;
            let state = if backlog.is_stalled { ", stalled" } else { "" };
            let (node, age_s) = (node.id, backlog.age_ms / 1000);
            let place = format!("{name} of group {group} on node {node}");
            outln!("backlog     {place}: {size} {unit}, {age_s} s{state}");
        }
    }
}

/// Prints the status of a sharded cluster, or of a server that is in no cluster.
fn print_nodes(snapshot: &Snapshot) {
    outln!("{}", snapshot.summary);
    if snapshot.cluster_id.is_none() {
        let keys: u64 = snapshot.groups.iter().filter_map(|group| group.keys).sum();
        for NodeStatus { address, .. } in &snapshot.nodes {
            outln!("{address} belongs to no cluster, and has {keys} keys");
        }
        return;
    }

    for NodeStatus { id, address, is_up, is_draining, .. } in &snapshot.nodes {
        let state = if *is_up { "up" } else { "down" };
        outln!("node {id:<4} {address} {state}{}", if *is_draining { ", leaving" } else { "" });
    }
    print_groups(snapshot);
}

/// Prints the status of a cluster whose default database is `group`, as the node `asked` sees it.
fn print_members(snapshot: &Snapshot, group: &GroupStatus, asked: &str) {
    let known = |number: Option<u64>| number.map_or("unknown".into(), |number| number.to_string());
    let leadership = &group.leadership;
    if let Some(leader) = leadership.leader_id {
        outln!("cluster     {}", known(snapshot.cluster_id));
        outln!("leader      node {leader} in term {}", known(leadership.term));
        outln!("committed   {}", known(leadership.committed));
        outln!("on all nodes {}", known(leadership.min_match_index));
        outln!("mode        {}", describe_mode(group));
        // In a star, the hops would repeat the lines of the nodes.
        if group.route == "chain" {
            hop_lines(group).iter().for_each(|line| outln!("hop         {line}"));
        }
    } else {
        outln!("{asked} knows no leader: is a majority of the nodes running?");
    }

    let acceptors = join(snapshot.acceptors.iter().copied(), ",");
    outln!("map         version {}, acceptors {acceptors}", known(snapshot.map_version));
    let print_health = |health: &str, has_it: fn(&&NodeStatus) -> bool| {
        let ids = join(snapshot.nodes.iter().filter(has_it).map(|node| node.id), ",");
        if !ids.is_empty() {
            outln!("{health:<11} {ids}");
        }
    };
    print_health("suspected", |node| node.is_up && node.is_suspected);
    print_health("down", |node| !node.is_up);
    if !snapshot.summary.starts_with("All is well") {
        outln!("attention   {}", snapshot.summary);
    }

    snapshot.nodes.iter().for_each(|node| outln!("{}", member_line(group, node)));
    if snapshot.groups.len() > 1 {
        print_groups(snapshot);
    }
    if leadership.leader_id.is_none() {
        outln!("see \"No leader is elected\" in docs/guides/cluster.md");
    }
}

fn print_groups(snapshot: &Snapshot) {
    snapshot.groups.iter().for_each(|group| outln!("{}", group_line(group)));
    snapshot.moves.iter().for_each(|one| outln!("{}", move_line(one)));
}

/// Describes a node's role in `group`, and how far it is behind.
pub(super) fn member_line(group: &GroupStatus, node: &NodeStatus) -> String {
    let member = group.member(node.id);
    let role = match member {
        _ if group.leadership.leader_id == Some(node.id) => "leader",
        Some(member) => &member.role,
        None => "non-member",
    };
    let mut line = format!("node {:<6} {role:<10} {}", node.id, node.address);

    if let Some(member) = member.filter(|member| member.state != "unknown") {
        line += &format!(" {}", member.state);
        if member.state != "missing" {
            line += &format!(", {}", describe_lag(member, &Member::default()));
        }
        line.extend(member.snapshot_percent.map(|percent| format!(", snapshot {percent}%")));
        if member.is_state_corrupt {
            line += ", its state is corrupt";
        }
    }

    let replica = node.report.as_ref().and_then(|report| report.replica(group.id));
    if replica.is_some_and(|replica| replica.is_recovering_tail) {
        line += ", recovering_tail";
    }
    line
}

/// Describes the links that carry entries, from the head of the chain to its tail. The members
/// outside the chain come last.
fn hop_lines(group: &GroupStatus) -> Vec<String> {
    let Some(leader) = group.leadership.leader_id.and_then(|id| group.member(id)) else {
        return Vec::new();
    };
    let fed_by = |node: u64| group.members.iter().filter(move |one| one.upstream == Some(node));
    let mut heads: Vec<&Member> = fed_by(leader.node).collect();
    heads.sort_by_key(|head| fed_by(head.node).next().is_none());

    let mut lines = Vec::new();
    for head in heads {
        let first = Some((leader, head));
        let hops =
            std::iter::successors(first, |(_, from)| Some((*from, fed_by(from.node).next()?)));
        for (from, to) in hops.take(group.members.len()) {
            lines.push(format!("{} -> {}: {}", from.node, to.node, describe_lag(to, from)));
        }
    }
    lines
}

/// Describes how far `member` is behind `ahead`. Both lags count from the leader.
fn describe_lag(member: &Member, ahead: &Member) -> String {
    let entries = member.lag_entries.saturating_sub(ahead.lag_entries);
    let bytes = member.lag_bytes.saturating_sub(ahead.lag_bytes);
    let ms = member.lag_ms.saturating_sub(ahead.lag_ms);
    format!("{entries} entries, {bytes} bytes, {ms} ms behind")
}

/// Describes the route and the commit rule of a group.
pub(super) fn describe_mode(group: &GroupStatus) -> String {
    let mode = format!("route {}, commit {}", group.route, group.commit);
    let min = group.configured_min_in_sync;
    if group.is_commit_pending {
        format!("{mode} (not yet confirmed by all nodes)")
    } else if group.commit == "all" {
        format!("{mode}, min-in-sync {min}, in sync: {}", join(in_sync(group), " "))
    } else if min > 1 {
        format!("{mode} (min-in-sync {min} applies only under commit all)")
    } else {
        mode
    }
}

/// Returns the nodes of a group's in-sync set, in ascending order.
pub(super) fn in_sync(group: &GroupStatus) -> Vec<u64> {
    let members = group.members.iter().filter(|member| member.is_in_sync == Some(true));
    let mut nodes: Vec<u64> = members.map(|member| member.node).collect();
    nodes.sort_unstable();
    nodes
}

fn group_line(group: &GroupStatus) -> String {
    let label = |member: &Member| match (member.role.as_str(), member.state.as_str()) {
        ("voter", "online" | "unknown") => member.node.to_string(),
        (role, "online" | "unknown") => format!("{}({role})", member.node),
        (_, state) => format!("{}({state})", member.node),
    };
    let copies: Vec<String> = group.members.iter().map(label).collect();

    let mut parts = vec![match group.leadership.leader_id {
        Some(node) => format!("led by node {node}"),
        None => "no leader".to_owned(),
    }];
    parts.push(format!("copies on {}", copies.join(" ")));
    parts.extend(group.keys.map(|keys| format!("{keys} keys")));
    parts.extend(group.slots.is_some().then(|| describe_slots(&slots_of(group))));
    format!("group {:<3} {}: {}", group.id, group.database, parts.join(", "))
}

pub(super) fn move_line(status: &MoveStatus) -> String {
    let state = match status.progress {
        _ if status.is_cancelled => "being cancelled".to_owned(),
        None => "waiting".to_owned(),
        Some(Progress { is_sealed: true, .. }) => "handing over".to_owned(),
        Some(Progress { keys, keys_total, bytes, bytes_total, .. }) => {
            let (sent, all) = (HumanBytes(bytes), HumanBytes(bytes_total.max(bytes)));
            format!("{keys} of {} keys, {sent} of about {all}", keys_total.max(keys))
        }
    };
    let MoveStatus { id, from, to, slots, .. } = status;
    format!("move {id:<4} group {from} to {to}, {}: {state}", describe_slots(&slot_set(slots)))
}

pub(super) fn describe_slots(slots: &SlotSet) -> String {
    let shown = SlotSet::from_ranges(slots.ranges().take(RANGES_SHOWN_MAX));
    match slots.len() {
        0 => "no slots".to_owned(),
        1 => format!("slot {slots}"),
        len => format!("{len} slots ({shown}{})", if shown == *slots { "" } else { ",..." }),
    }
}

fn join(nodes: impl IntoIterator<Item = u64>, separator: &str) -> String {
    nodes.into_iter().map(|node| node.to_string()).collect::<Vec<_>>().join(separator)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hops_follow_the_chain_and_show_the_lag_of_each_link() {
        let mut group = GroupStatus::default();
        group.leadership.leader_id = Some(2);
        for (node, upstream, lag_entries) in
            [(1, Some(2), 9), (2, None, 0), (3, Some(4), 5), (4, Some(2), 2)]
        {
            group.members.push(Member { node, upstream, lag_entries, ..Member::default() });
        }

        let lines = hop_lines(&group);
        let starts: Vec<&str> = lines.iter().filter_map(|line| line.split(',').next()).collect();
        assert_eq!(starts, ["2 -> 4: 2 entries", "4 -> 3: 3 entries", "2 -> 1: 9 entries"]);
    }
}
