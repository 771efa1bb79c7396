//! `strandline cluster remove`: removes a node from any kind of cluster, or cancels its removal.
//!
//! The command sends `MEMBER REMOVE` to one node, which marks the leaving node in the cluster map.
//! From then on the cluster completes the removal by itself, and the command only watches. Repeating
//! the request is harmless, so the command can be interrupted and run again, and it turns to another
//! node after a failure.

use std::time::{Duration, Instant};

use clap::Args;
use serde_json::json;
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::{outln, output};
use strandline_client::Reply;
use strandline_server::monitor::status::{GroupStatus, Snapshot};

use super::Target;
use super::query::{has_planned_groups, refusal};

/// How often to poll the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The least time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Remove a node. A leader transfers its leadership first.
#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    #[command(flatten)]
    target: Target,
    /// The ID of the node, as `cluster status` shows it.
    #[arg(value_name = "ID")]
    id: u64,
    /// Remove it even if that leaves two nodes, or costs a group its running majority or its last
    /// spare copy.
    #[arg(long)]
    force: bool,
    /// Cancel the pending removal of the node instead.
    #[arg(long, conflicts_with_all = ["force", "seconds"])]
    cancel: bool,
    /// How long to wait, in seconds. The default is 60, or 3600 if data has to move.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=super::SECONDS_MAX))]
    seconds: Option<u64>,
}

/// A removal that is being watched.
struct Removal<'a> {
    args: &'a RemoveArgs,
    /// Whether the node that is being asked has accepted the request.
    is_requested: bool,
    /// Whether a cluster map has shown the node as leaving.
    is_pending: bool,
}

enum Progress {
    Removed,
    Cancelled,
    /// The reason for waiting.
    Waiting(String),
}

/// Returns whether the node is removed, or with `--cancel`, whether it stays.
pub(super) fn run(args: &RemoveArgs) -> Result<bool> {
    let target = &args.target;
    let id = args.id;
    let snapshot = target.member_snapshot()?;
    if args.cancel {
        return cancel(target, id);
    }
    if !args.force && leaves_two_of_three(&snapshot, id) {
        let reason = format!(
            "without node {id}, the failure of either other node would stop writes; add a node \
             first, or use --force"
        );
        return Err(Error::Usage { reason });
    }

    let default_seconds = if has_planned_groups(&snapshot) { 3600 } else { 60 };
    let seconds = args.seconds.unwrap_or(default_seconds);
    let began = Instant::now();
    let mut removal = Removal { args, is_requested: false, is_pending: false };

    match removal.watch(addresses(args, &snapshot), Duration::from_secs(seconds))? {
        Progress::Removed if target.json => {
            let ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
            outln!("{}", json!({ "id": id, "done": true, "ms": ms }));
            Ok(true)
        }
        Progress::Removed => {
            // Only that node can compare its entries with the cluster's, and it may be down.
            outln!("node {id} is removed; keep its directory until its own status releases it");
            Ok(true)
        }
        Progress::Cancelled => {
            Err(Error::Wrong { reason: format!("the removal of node {id} has been cancelled") })
        }
        Progress::Waiting(reason) => {
            removal.print_timeout(seconds, &reason);
            Ok(false)
        }
    }
}

/// Whether a cluster that now survives the failure of any node would no longer do so without `id`.
fn leaves_two_of_three(snapshot: &Snapshot, id: u64) -> bool {
    let staying = || snapshot.nodes.iter().filter(|node| !node.is_proxy && !node.is_draining);
    staying().count() == 3
        && staying().all(|node| node.is_up)
        && staying().any(|node| node.id == id)
        && snapshot
            .groups
            .iter()
            .any(|group| group.members.len() >= 3 && group.member(id).is_some())
}

fn cancel(target: &Target, id: u64) -> Result<bool> {
    target.order("MEMBER KEEP", &[&id.to_string()])?;

    if target.json {
        outln!("{}", json!({ "id": id, "cancelled": true }));
    } else {
        outln!("node {id} stays in the cluster");
    }
    Ok(true)
}

/// Returns the addresses to ask. The leaving node is left out, because it may not learn of its
/// removal.
fn addresses(args: &RemoveArgs, snapshot: &Snapshot) -> Vec<String> {
    let others = snapshot.nodes.iter().filter(|node| node.id != args.id);
    let mut addresses: Vec<String> = others.map(|node| node.address.clone()).collect();
    addresses.retain(|address| !address.is_empty());

    if snapshot.node_id != args.id || addresses.is_empty() {
        addresses.insert(0, args.target.node.clone());
    }
    addresses
}

impl Removal<'_> {
    /// Requests the removal, and waits until it has ended or the time is up.
    fn watch(&mut self, mut addresses: Vec<String>, timeout: Duration) -> Result<Progress> {
        let target = &self.args.target;
        let began = Instant::now();
        let mut printed = (began, String::new());

        loop {
            let reason = match self.poll(&target.through(&addresses[0])) {
                Ok(Progress::Waiting(reason)) => reason,
                // A node has answered before, so this is not a mistake in `--node`.
                Err(error @ Error::Connection { .. }) => {
                    self.is_requested = false;
                    error.to_string()
                }
                ended => return ended,
            };
            if began.elapsed() >= timeout {
                return Ok(Progress::Waiting(reason));
            }

            // Repeating the request on the next node makes sure that its map contains the change.
            if !self.is_requested {
                addresses.rotate_left(1);
            }
            if !target.json && printed.0.elapsed() >= PROGRESS_INTERVAL && printed.1 != reason {
                output::print_error(format_args!("{reason}"));
                printed = (Instant::now(), reason);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Sends the request unless this node has accepted it, and finds out what is left to do.
    /// Leaves `is_requested` false if another node should be asked.
    fn poll(&mut self, target: &Target) -> Result<Progress> {
        let id = self.args.id;
        let was_watching = self.is_requested && self.is_pending;
        if !self.is_requested {
            let words = ["MEMBER", "REMOVE", &id.to_string(), "FORCE"];
            let reply = target.ask(if self.args.force { &words } else { &words[..3] })?;
            if !reply.is_ok() {
                return refusal(reply).map(Progress::Waiting);
            }
        }

        let snapshot = target.snapshot()?;
        let node = snapshot.node(id);
        self.is_pending |= node.is_some_and(|node| node.is_draining);

        // A node that knows no leader at all may be cut off from the others.
        let is_led = |group: &GroupStatus| group.leadership.leader_id.is_some();
        let is_cut_off = !snapshot.groups.is_empty() && !snapshot.groups.iter().any(is_led);
        self.is_requested = snapshot.map_version.is_some() && !is_cut_off;

        match node {
            _ if !self.is_requested => Ok(Progress::Waiting("the cluster has no leader".into())),
            None => Ok(Progress::Removed),
            Some(node) if was_watching && !node.is_draining => Ok(Progress::Cancelled),
            Some(_) => remaining_work(target, id).map(Progress::Waiting),
        }
    }

    fn print_timeout(&self, seconds: u64, reason: &str) {
        let RemoveArgs { target, id, .. } = self.args;
        if target.json {
            // A request whose reply was lost may have taken effect, so it is never reported as false.
            let pending = self.is_pending.then_some(true);
            outln!("{}", json!({ "id": id, "done": false, "pending": pending, "reason": reason }));
            return;
        }

        let flags = target.flags();
        outln!("not done in {seconds} s: {reason}");
        if self.is_pending {
            outln!("the removal of node {id} is pending, and the cluster completes it by itself");
        } else {
            let status = format!("strandline cluster status{flags}");
            outln!("the removal of node {id} may be pending; `{status}` shows it");
        }
        outln!("to keep the node: strandline cluster remove {id} --cancel{flags}");
    }
}

/// Describes what the cluster has yet to do for a leaving node.
fn remaining_work(target: &Target, id: u64) -> Result<String> {
    match target.ask(&["MEMBER", "PROGRESS", &id.to_string()])? {
        Reply::Bulk(text) if text.is_empty() => Ok(format!("node {id} is leaving")),
        Reply::Bulk(text) => Ok(String::from_utf8_lossy(&text).into()),
        reply => refusal(reply),
    }
}
