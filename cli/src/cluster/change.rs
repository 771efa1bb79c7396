//! `strandline cluster add` and `remove`: change the nodes of any kind of cluster.
//!
//! A command sends `MEMBER ADD` or `MEMBER REMOVE` to one node, which changes the cluster map, and
//! then watches that node's snapshot until the data has followed. Repeating a request is harmless,
//! so the commands can be interrupted and run again, and they turn to another node after a failure.

use std::ops::ControlFlow::{self, Break, Continue};
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::json;
use strandline_client::Reply;
use strandline_node::NodeInfo;
use strandline_server::monitor::status::{GroupStatus, Member, NodeStatus, Snapshot};

use super::Target;
use super::query::{has_planned_groups, refusal, unsharded_group};
use super::status::member_line;
use crate::error::{Error, Result};
use crate::output;

/// How often to poll the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The least time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The longest timeout: one day.
const SECONDS_MAX: u64 = 86_400;
/// The reason for waiting when the change is in the cluster map, but not in the group.
const NOT_FOLLOWED: &str = "the leader has not made the change yet; it waits until a majority of \
                            the resulting voters is running";

/// Add a node: it catches up as a learner and then becomes a voter.
#[derive(Debug, Args)]
pub(crate) struct AddArgs {
    #[command(flatten)]
    target: Target,
    /// The new node, as ID=HOST:PORT@PEERPORT[+witness]. It must be running with --join.
    #[arg(value_name = "ID=HOST:PORT@PEERPORT")]
    new: String,
    /// Give the node no replicas, so that it only passes requests on.
    #[arg(long)]
    proxy: bool,
    /// The timeout in seconds. Catching up can take a long time.
    #[arg(long, default_value_t = 3600, value_parser = clap::value_parser!(u64).range(1..=SECONDS_MAX))]
    seconds: u64,
}

/// Remove a node. A leader transfers its leadership first.
#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    #[command(flatten)]
    target: Target,
    /// The ID of the node.
    #[arg(value_name = "ID")]
    id: u64,
    /// The timeout in seconds. The default is 60, or 3600 if data has to move.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=SECONDS_MAX))]
    seconds: Option<u64>,
}

/// A change of the cluster's nodes.
struct Change<'a> {
    /// The node that joins or leaves.
    id: u64,
    is_removal: bool,
    /// The command that asks for the change.
    request: &'a [&'a str],
    /// The advice that is printed after a timeout.
    hint: &'a str,
    timeout: Duration,
}

/// The final message of a change that is complete, or else the reason for waiting.
type Progress = ControlFlow<String, String>;

pub(super) fn add(args: &AddArgs) -> Result<bool> {
    let node =
        NodeInfo::parse(&args.new).map_err(|error| Error::Usage { reason: error.to_string() })?;
    let snapshot = args.target.cluster_snapshot()?;

    let hint = format!(
        "is it running, as: strandline serve --node-id {} --cluster '{node}' --cluster-id {} \
         --join? Run the same command again to resume",
        node.id,
        snapshot.cluster_id.unwrap_or(1)
    );
    let words = ["MEMBER", "ADD", &args.new, "PROXY"];
    let change = Change {
        id: node.id.0,
        is_removal: false,
        request: if args.proxy { &words } else { &words[..3] },
        hint: &hint,
        timeout: Duration::from_secs(args.seconds),
    };
    change.run(&args.target, &snapshot)
}

pub(super) fn remove(args: &RemoveArgs) -> Result<bool> {
    let snapshot = args.target.cluster_snapshot()?;

    let default_seconds = if has_planned_groups(&snapshot) { 3600 } else { 60 };
    let change = Change {
        id: args.id,
        is_removal: true,
        request: &["MEMBER", "REMOVE", &args.id.to_string()],
        hint: "run the same command again to resume",
        timeout: Duration::from_secs(args.seconds.unwrap_or(default_seconds)),
    };
    change.run(&args.target, &snapshot)
}

impl Change<'_> {
    /// Requests the change and waits until it is complete. Returns false on timeout.
    fn run(&self, target: &Target, before: &Snapshot) -> Result<bool> {
        let began = Instant::now();
        let mut addresses = self.addresses(target, before);
        let mut is_requested = false;
        let mut reason = String::new();
        let mut printed = (began, String::new());

        while began.elapsed() < self.timeout {
            match self.poll(&target.through(&addresses[0]), &mut is_requested) {
                Ok(Break(_)) if target.json => {
                    let ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
                    outln!("{}", json!({ "id": self.id, "done": true, "ms": ms }));
                    return Ok(true);
                }
                Ok(Break(message)) => {
                    outln!("{message}");
                    return Ok(true);
                }
                Ok(Continue(text)) => reason = text,
                // The node has answered before, so this is not a mistake in `--node`.
                Err(error @ Error::Connection { .. }) => {
                    reason = error.to_string();
                    is_requested = false;
                }
                Err(error) => return Err(error),
            }

            // Repeating the request on the next node makes sure that its map contains the change.
            if !is_requested {
                addresses.rotate_left(1);
            }
            if !target.json && printed.0.elapsed() >= PROGRESS_INTERVAL && printed.1 != reason {
                output::print_error(format_args!("{reason}"));
                printed = (Instant::now(), reason.clone());
            }
            std::thread::sleep(POLL_INTERVAL);
        }

        if target.json {
            outln!("{}", json!({ "id": self.id, "done": false, "reason": reason }));
        } else {
            outln!("not done in {} s: {reason}; {}", self.timeout.as_secs(), self.hint);
        }
        Ok(false)
    }

    /// Returns the addresses to ask. The node that changes is left out, because it has no map
    /// before it joins and does not learn of its removal. A member that changes its address can be
    /// asked, and may be the only one whose address is known.
    fn addresses(&self, target: &Target, snapshot: &Snapshot) -> Vec<String> {
        let others = snapshot.nodes.iter().filter(|node| node.id != self.id);
        let mut addresses: Vec<String> = others.map(|node| node.address.clone()).collect();
        addresses.retain(|address| !address.is_empty());

        let is_moving = !self.is_removal && snapshot.map_version.is_some();
        if snapshot.node_id != self.id || addresses.is_empty() || is_moving {
            addresses.insert(0, target.node.clone());
        }
        addresses
    }

    /// Sends the request unless this node has accepted it, and finds out what is left to do.
    /// Leaves `is_requested` false if another node should be asked.
    fn poll(&self, target: &Target, is_requested: &mut bool) -> Result<Progress> {
        if !*is_requested && let Some(reason) = self.request(target)? {
            return Ok(Continue(reason));
        }

        // A node that knows no leader at all may be cut off from the others.
        let snapshot = target.snapshot()?;
        let is_led = |group: &GroupStatus| group.leadership.leader_id.is_some();
        let is_cut_off = !snapshot.groups.is_empty() && !snapshot.groups.iter().any(is_led);
        *is_requested = snapshot.map_version.is_some() && !is_cut_off;
        if !*is_requested {
            return Ok(Continue("the cluster has no leader".into()));
        }

        let id = self.id;
        match (snapshot.node(id), unsharded_group(&snapshot)) {
            (None, _) if self.is_removal => Ok(Break(format!(
                "node {id} is removed: stop it; its directory is no longer needed"
            ))),
            // The planner removes only a node that it has drained. Any other needs a second
            // request, once it has left the unsharded group.
            (Some(node), _) if self.is_removal && !node.is_draining => {
                Ok(Continue(self.request(target)?.unwrap_or_else(|| NOT_FOLLOWED.into())))
            }
            (Some(node), Some(group)) if !self.is_removal && !node.is_proxy => {
                Ok(joining(group, node))
            }
            (Some(node), _) => Ok(match self.planned_work(target)? {
                Some(work) => Continue(work),
                None if self.is_removal => Continue(format!("node {id} is leaving")),
                None if node.is_proxy => Break(format!("node {id} is a proxy")),
                None => Break(format!("node {id} has joined, {}", balance(&target.snapshot()?))),
            }),
            // Somebody has removed it meanwhile, which the next request reports.
            (None, _) => {
                *is_requested = false;
                Ok(Continue(format!("node {id} is not in the cluster map")))
            }
        }
    }

    /// Sends the request. Returns the refusal if it should be sent again.
    fn request(&self, target: &Target) -> Result<Option<String>> {
        let reply = target.ask(self.request)?;
        if reply.is_ok() { Ok(None) } else { refusal(reply).map(Some) }
    }

    /// Describes the work that the planner has yet to do for the node, if there is any.
    fn planned_work(&self, target: &Target) -> Result<Option<String>> {
        match target.ask(&["MEMBER", "PROGRESS", &self.id.to_string()])? {
            Reply::Bulk(text) if text.is_empty() => Ok(None),
            Reply::Bulk(text) => Ok(Some(String::from_utf8_lossy(&text).into())),
            reply => refusal(reply).map(Some),
        }
    }
}

/// Returns how far `node` is from being a full member of the unsharded group.
fn joining(group: &GroupStatus, node: &NodeStatus) -> Progress {
    // Until the leader reports a member, its role is only the one that the map wants.
    let is_known = |member: &&Member| !matches!(member.state.as_str(), "unknown" | "missing");
    let Some(member) = group.member(node.id).filter(is_known) else {
        return Continue(NOT_FOLLOWED.into());
    };

    // A witness votes immediately, but it cannot replace a failed node until it has the log.
    if member.role == "learner" || member.role == "witness" && member.matched == 0 {
        return Continue(member_line(group, node));
    }
    Break(format!("node {} is a {}", node.id, member.role))
}

/// Describes the balance once the planner has nothing left to do.
fn balance(snapshot: &Snapshot) -> String {
    match snapshot.nodes.iter().find(|node| !node.is_up) {
        Some(NodeStatus { id, .. }) => {
            format!(
                "but node {id} is down; balancing continues when it is back or has been removed"
            )
        }
        None => "and the data is balanced".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_has_joined_once_the_leader_reports_that_it_can_replace_another() {
        let node = NodeStatus { id: 4, ..NodeStatus::default() };
        for (role, state, matched, done) in [
            ("voter", "unknown", 0, None),
            ("learner", "online", 7, None),
            ("witness", "offline", 0, None),
            ("witness", "online", 7, Some("node 4 is a witness")),
            ("voter", "online", 7, Some("node 4 is a voter")),
        ] {
            let (role, state) = (role.into(), state.into());
            let member = Member { node: 4, role, state, matched, ..Member::default() };
            let group = GroupStatus { members: vec![member], ..GroupStatus::default() };
            assert_eq!(joining(&group, &node).break_value().as_deref(), done, "{group:?}");
        }
    }
}
