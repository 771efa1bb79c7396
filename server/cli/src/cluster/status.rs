//! `strandline cluster status`: prints a node's snapshot of the cluster.
//!
//! Every kind of node has the same layout: the summary, the problems, the cluster, one line for each
//! node, and each group with its members. A part that a node lacks is left out.

use std::time::{Duration, Instant};

use clap::Args;
use indicatif::HumanBytes;
use serde::Deserialize;
use strandline_cli_common::error::Result;
use strandline_cli_common::outln;
use strandline_client::Reply;
use strandline_disk::text::escaped;
use strandline_redis::moves::Progress;
use strandline_replication::cluster::{DEFAULT_DATABASE, RuleStage, SlotSet};
use strandline_server::monitor::status::{
    Backlog, GroupStatus, LoadReport, Member, MoveStatus, NodeStatus, PrefixStatus, PrefixUsage,
    Snapshot, VersionStatus, quoted_prefix,
};

use super::Target;
use super::query::{decode_snapshot, is_transient, slot_set, slots_of};

/// More ranges than this are left out of a line.
const RANGES_SHOWN_MAX: usize = 6;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The most prefixes without a rule that are shown. `cluster spread` lists more.
const PREFIXES_SHOWN_MAX: usize = 5;
/// Younger backlogs are part of normal operation, and appear only in the JSON.
const BACKLOG_SHOWN_FROM_MS: u64 = 30_000;

/// Show whether all is well, the nodes, the leaders and the replication lag.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    target: Target,
    /// Wait until the node is running and all is well.
    #[arg(long)]
    wait: bool,
    /// How long to wait, in seconds.
    #[arg(long, default_value_t = 300, requires = "wait",
          value_parser = clap::value_parser!(u64).range(1..=super::SECONDS_MAX))]
    seconds: u64,
}

/// The problems in a reply to `STATUS`. [`Snapshot`] skips them, because their kinds may be unknown.
#[derive(Default, Deserialize)]
struct Problems {
    problems: Vec<Problem>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Problem {
    severity: String,
    description: String,
    advice: String,
}

/// Prints the status. Returns whether every group has a leader and no problem is critical, or with
/// `--wait`, whether all is well.
pub(super) fn run(args: &StatusArgs) -> Result<bool> {
    let (reply, snapshot) = if args.wait { wait(args)? } else { ask(&args.target)? };

    // The original text also has the fields that only a newer server knows.
    let json = reply.bytes().unwrap_or_default();
    let Problems { problems } = serde_json::from_slice(json).unwrap_or_default();
    if args.target.json {
        outln!("{}", String::from_utf8_lossy(json));
    } else {
        for line in lines(&snapshot, &problems) {
            outln!("{}", args.target.complete_commands(&line));
        }
    }

    let is_critical = problems.iter().any(|problem| problem.severity == "critical");
    Ok(if args.wait { is_well(&snapshot) } else { snapshot.has_leader && !is_critical })
}

fn ask(target: &Target) -> Result<(Reply, Snapshot)> {
    let reply = target.ask(&["STATUS"])?;
    let snapshot = decode_snapshot(&reply)?;
    Ok((reply, snapshot))
}

/// Returns the first answer in which all is well, or the last one when the time is up.
fn wait(args: &StatusArgs) -> Result<(Reply, Snapshot)> {
    let deadline = Instant::now() + Duration::from_secs(args.seconds);
    loop {
        let answer = ask(&args.target);
        let is_final = match &answer {
            Ok((_, snapshot)) => is_well(snapshot),
            Err(error) => !is_transient(error),
        };
        if is_final || Instant::now() >= deadline {
            return answer;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn is_well(snapshot: &Snapshot) -> bool {
    snapshot.summary.starts_with("All is well")
}

fn lines(snapshot: &Snapshot, problems: &[Problem]) -> Vec<String> {
    let mut lines = vec![snapshot.summary.clone()];
    let mut add = |label: &str, text: &str| lines.push(format!("{label:<11} {text}"));

    for Problem { description, advice, .. } in problems {
        add("problem", description);
        if !advice.is_empty() {
            add("  advice", advice);
        }
    }

    add("cluster", &snapshot.cluster_id.map_or("none".into(), |id| id.to_string()));
    if let Some(version) = snapshot.map_version {
        let acceptors = join(snapshot.acceptors.iter().copied(), ",");
        add("map", &format!("version {version}, acceptors {acceptors}"));
        add("settings", &describe_settings(snapshot));
    }
    if let Some(version) = snapshot.cluster_version {
        add("formats", &describe_version(version));
    }
    for node in &snapshot.nodes {
        add(&format!("node {}", node.id), &describe_node(node));
    }
    if let Some(line) = describe_round_trips(snapshot) {
        add("round trips", &line);
    }

    for group in &snapshot.groups {
        add(&format!("group {}", group.id), &describe_group(group));
        if let Some(line) = describe_load(group) {
            add("  load", &line);
        }
        if !group.members.is_empty() {
            add("  mode", &describe_mode(group));
        }
        for member in &group.members {
            add(&format!("  node {}", member.node), &describe_member(snapshot, group, member));
        }
        // In a star, the hops would repeat the lines of the members.
        if group.route == "chain" {
            for line in &hop_lines(group) {
                add("  hop", line);
            }
        }
    }

    for prefix in &snapshot.prefixes {
        let is_same = |usage: &&PrefixUsage| {
            usage.database == prefix.database && usage.prefix == prefix.prefix
        };
        let load = snapshot.largest_prefixes.iter().find(is_same).map(describe_prefix_load);
        add("prefix", &(describe_prefix(prefix) + &load.unwrap_or_default()));
        if let Some(advice) = &prefix.advice {
            add("  advice", advice);
        }
    }

    let is_plain = |usage: &&PrefixUsage| usage.stage.is_none() && !usage.prefix.is_empty();
    for usage in snapshot.largest_prefixes.iter().filter(is_plain).take(PREFIXES_SHOWN_MAX) {
        add("keys", &describe_usage(usage));
    }

    for node in &snapshot.nodes {
        let backlogs = node.report.iter().flat_map(|report| &report.backlogs);
        for backlog in backlogs.filter(|backlog| backlog.age_ms >= BACKLOG_SHOWN_FROM_MS) {
            add("backlog", &describe_backlog(node.id, backlog));
        }
    }

    lines.extend(snapshot.moves.iter().map(move_line));
    // A line break in a path or a name must not start what looks like another line of the status.
    lines.iter().map(|line| escaped(line).into_owned()).collect()
}

/// Describes the stage of a prefix and where its keys are.
pub(super) fn describe_prefix(status: &PrefixStatus) -> String {
    let mut line = quoted_prefix(&status.prefix);
    if !status.until.is_empty() {
        line += &format!(" until {}", quoted_prefix(&status.until));
    }
    if status.database != DEFAULT_DATABASE {
        line += &format!(" of {}", status.database);
    }

    let percent = status.home.as_ref().map_or(0, |home| home.percent);
    let stage = match status.stage {
        RuleStage::Trial => return format!("{line}: on trial, {} conflicts", status.conflicts),
        RuleStage::Relocating => format!("relocating, {percent}%, {} conflicts", status.conflicts),
        RuleStage::Apart => format!("spread over groups {}", groups_of(status)),
        RuleStage::Returning => format!("being gathered from groups {}", groups_of(status)),
        RuleStage::Together => "gathered".to_owned(),
    };
    let bytes = HumanBytes(status.groups.iter().map(|share| share.bytes).sum());
    format!("{line}: {stage}, {} keys, {bytes}", status.keys())
}

fn describe_usage(usage: &PrefixUsage) -> String {
    let PrefixUsage { prefix, database, keys, bytes, .. } = usage;
    let place =
        if database == DEFAULT_DATABASE { String::new() } else { format!(" of {database}") };
    let load = describe_prefix_load(usage);
    let prefix = quoted_prefix(prefix);
    format!("{prefix}{place}: about {keys} keys, {}{load}", HumanBytes(*bytes))
}

fn describe_prefix_load(usage: &PrefixUsage) -> String {
    let percent = usage.load_percent.unwrap_or_default();
    format!(", {} commands/s, {percent}% of the load", usage.commands_per_s)
}

/// Describes the size and the load of a group, unless its leader has not reported.
fn describe_load(group: &GroupStatus) -> Option<String> {
    let stored = HumanBytes(group.stored_bytes?);
    let LoadReport { commands_per_s, executor_percent, .. } = group.load;
    Some(format!(
        "{stored} on disk, {commands_per_s} commands/s, executor {executor_percent}% busy"
    ))
}

fn groups_of(status: &PrefixStatus) -> String {
    join(status.groups.iter().map(|share| share.group), ",")
}

/// Describes the round trips of the node that has answered. The JSON has those of all nodes.
fn describe_round_trips(snapshot: &Snapshot) -> Option<String> {
    let own = snapshot.node_id;
    let times = &snapshot.node(own)?.report.as_ref()?.round_trips_us;
    let describe = |(peer, us): (&u64, &u64)| format!("{:.1} ms to {peer}", *us as f64 / 1000.0);
    let parts: Vec<String> = times.iter().map(describe).collect();
    (!parts.is_empty()).then(|| format!("from {own}: {}", parts.join(", ")))
}

fn describe_backlog(node: u64, backlog: &Backlog) -> String {
    let Backlog { name, group, size, unit, .. } = backlog;
    let state = if backlog.is_stalled { ", stalled" } else { "" };
    let age_s = backlog.age_ms / 1000;
    format!("{name} of group {group} on node {node}: {size} {unit}, {age_s} s{state}")
}

/// Describes the settings in the cluster map.
pub(super) fn describe_settings(snapshot: &Snapshot) -> String {
    let known = |number: Option<u64>| number.map_or("unknown".into(), |number| number.to_string());
    let groups_per_node = known(snapshot.groups_per_node.map(u64::from));
    let rebuild_after_ms = known(snapshot.rebuild_after_ms);
    format!("groups-per-node {groups_per_node}, rebuild-after-ms {rebuild_after_ms}")
}

fn describe_version(VersionStatus { active, required, supported }: VersionStatus) -> String {
    let mut line = format!("cluster version {active}");
    if required > active {
        line += &format!(", and {required} as soon as every node has saved it");
    } else if supported > active {
        line += &format!(", which `strandline cluster upgrade` raises to {supported}");
    }
    line
}

fn describe_node(node: &NodeStatus) -> String {
    let mut line = format!("{} {}", node.address, if node.is_up { "up" } else { "down" });
    if !node.zone.is_empty() {
        line += &format!(", zone {}", node.zone);
    }
    for (applies, note) in [
        (node.is_up && node.is_suspected, ", suspected"),
        (node.is_proxy, ", proxy only"),
        (node.is_draining, ", being removed"),
    ] {
        if applies {
            line += note;
        }
    }
    line
}

fn describe_group(group: &GroupStatus) -> String {
    let leadership = &group.leadership;
    let mut parts = vec![match leadership.leader_id {
        Some(node) => format!("led by node {node}"),
        None => "no leader".to_owned(),
    }];

    parts.extend(leadership.term.map(|term| format!("term {term}")));
    parts.extend(leadership.committed.map(|index| format!("committed {index}")));
    parts.extend(leadership.min_match_index.map(|index| format!("on all nodes {index}")));
    parts.extend(group.keys.map(|keys| format!("{keys} keys")));
    match group.slots {
        // Most slots of a home are unused, so their number says nothing about its data.
        Some(_) if group.is_home => parts.push("home of the keys that are not spread".to_owned()),
        Some(_) => parts.push(describe_slots(&slots_of(group))),
        None => {}
    }
    format!("{}: {}", group.database, parts.join(", "))
}

/// Describes a member's role in `group`, and how far it is behind.
fn describe_member(snapshot: &Snapshot, group: &GroupStatus, member: &Member) -> String {
    let leads = group.leadership.leader_id == Some(member.node);
    let mut line = if leads { "leader".to_owned() } else { member.role.clone() };

    if member.state != "unknown" {
        line += &format!(", {}", member.state);
        if member.state != "missing" {
            line += &format!(", {}", describe_lag(member, &Member::default()));
        }
        line.extend(member.snapshot_percent.map(|percent| format!(", snapshot {percent}%")));
        if member.is_state_corrupt {
            line += ", its state is corrupt";
        }
    }

    let report = snapshot.node(member.node).and_then(|node| node.report.as_ref());
    let replica = report.and_then(|report| report.replica(group.id));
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

pub(super) fn move_line(status: &MoveStatus) -> String {
    let state = match status.progress {
        _ if status.is_cancelled => "being cancelled".to_owned(),
        None => "waiting".to_owned(),
        Some(Progress { is_sealed: true, .. }) => "handing over".to_owned(),
        Some(Progress { keys, keys_total, bytes, bytes_total, .. }) => {
            let sent = HumanBytes(bytes);
            let all = HumanBytes(bytes_total.max(bytes));
            format!("{keys} of {} keys, {sent} of about {all}", keys_total.max(keys))
        }
    };
    let MoveStatus { id, from, to, slots, .. } = status;
    format!("move {id:<6} group {from} to {to}, {}: {state}", describe_slots(&slot_set(slots)))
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
