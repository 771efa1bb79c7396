//! `strandline cluster add` and `remove`: change the membership one step at a time.
//!
//! The next step is derived from the membership that the cluster reports, and every step is
//! idempotent. The commands can therefore be interrupted and run again, and they tolerate leader
//! changes.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use clap::Args;
use strandline_client::{Failure, Reply};
use strandline_node::NodeInfo;

use super::rebalance::{self, Change, Outline};
use super::view::{self, Member, members};
use super::{Target, leader_address, leader_fields};
use crate::error::{Error, Result};
use crate::output;

/// How often to poll the cluster.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often to print progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The reason for waiting when the queried node knows no leader.
const NO_LEADER: &str = "the cluster has no leader";
/// The longest timeout: one day.
const SECONDS_MAX: u64 = 86_400;
/// The reason for waiting when the change is in the cluster map.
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

/// The next step of a membership change.
enum Step {
    /// The change is complete. Holds the message to print.
    Done(String),
    /// Send this command to the leader.
    Ask(Vec<String>),
    /// Wait, for the given reason.
    Wait(String),
}

pub(super) fn add(args: &AddArgs) -> Result<bool> {
    let node =
        NodeInfo::parse(&args.new).map_err(|error| Error::Usage { reason: error.to_string() })?;
    let step = |members: &[Member]| add_step(&node, members);
    let outline = Outline::of_cluster(&args.target)?;
    let cluster = outline.cluster_id();
    let hint = format!(
        "is it running, as: strandline serve --node-id {} --cluster '{node}' --cluster-id \
         {cluster} --join? Run the same command again to resume",
        node.id
    );
    let (id, timeout) = (node.id.0, Duration::from_secs(args.seconds));
    let words = ["ADD", &args.new, "PROXY"];
    let (request, done) = match args.proxy {
        true => (&words[..], format!("node {id} is a proxy")),
        false if outline.is_sharded() => (&words[..2], format!("node {id} has joined")),
        false => {
            // A listed member needs this too: it cancels a removal, and updates the map's addresses.
            let request = vec!["ADD".into(), node.to_string()];
            return change(&args.target, timeout, id, &hint, Some(request), step);
        }
    };
    let change = Change { id, request, done, is_balancing: !args.proxy, hint: &hint, timeout };
    rebalance::run(&args.target, &outline, &change)
}

fn add_step(node: &NodeInfo, members: &[Member]) -> Step {
    let id = node.id.to_string();
    let Some(member) = members.iter().find(|member| member.get("id") == id) else {
        return Step::Ask(vec!["ADD".into(), node.to_string()]);
    };
    let is_there =
        member.get("address") == node.address && member.get("peer_address") == node.peer_address;
    match member.get("role") {
        // A witness votes immediately, but it cannot replace a failed node until it has received
        // the log.
        "witness" if is_there && member.number("matched").is_none_or(|matched| matched == 0) => {
            Step::Wait(member.to_string())
        }
        "voter" | "witness" if is_there => {
            Step::Done(format!("node {id} is a {}", member.get("role")))
        }
        "learner" if is_there => Step::Wait(member.to_string()),
        _ => Step::Ask(vec!["ADD".into(), node.to_string()]),
    }
}

pub(super) fn remove(args: &RemoveArgs) -> Result<bool> {
    let id = args.id.to_string();
    let done = format!("node {id} is removed: stop it; its directory is no longer needed");
    let hint = "run the same command again to resume";
    let outline = Outline::of_cluster(&args.target)?;
    if outline.is_sharded() || outline.has_several_groups() {
        let (request, timeout) =
            (&["REMOVE", &id], Duration::from_secs(args.seconds.unwrap_or(3600)));
        let change = Change { id: args.id, request, done, is_balancing: false, hint, timeout };
        return rebalance::run(&args.target, &outline, &change);
    }
    if members(&args.target)?.iter().all(|member| member.get("id") != id) {
        // Let the leader decide whether the node was already removed or never existed.
        ask(&args.target, &["REMOVE".into(), id.clone()])?;
    }
    let step = |members: &[Member]| {
        if members.iter().any(|member| member.get("id") == id) {
            return Step::Ask(vec!["REMOVE".into(), id.clone()]);
        }
        Step::Done(done.clone())
    };
    change(&args.target, Duration::from_secs(args.seconds.unwrap_or(60)), args.id, hint, None, step)
}

/// Sends `request` until it succeeds, and then takes steps until the change is complete. Returns false on timeout.
fn change(
    target: &Target,
    time_max: Duration,
    id: u64,
    hint: &str,
    mut request: Option<Vec<String>>,
    step: impl Fn(&[Member]) -> Step,
) -> Result<bool> {
    let began = Instant::now();
    let mut last_progress = Instant::now();
    let mut why = String::new();
    // An unreachable `--node` is the user's mistake. A node that fails later is not.
    target.access.connect(&target.node)?;
    // A removed node stops hearing from the leader, so keep the other addresses as fallbacks.
    let mut nodes = VecDeque::from([target.node.clone()]);
    let others = members(target)?.into_iter().map(|member| member.get("address").to_owned());
    nodes.extend(others.filter(|address| !address.is_empty() && *address != target.node));
    let mut target = target.clone();
    while began.elapsed() < time_max {
        let attempted = match request.as_deref().map(|words| ask(&target, words)) {
            Some(Ok(Some(reason))) => Ok(ControlFlow::Continue(reason)),
            Some(Err(error)) => Err(error),
            Some(Ok(None)) | None => {
                request = None;
                attempt(&target, &step)
            }
        };
        let is_lost = match &attempted {
            Err(Error::Connection { .. }) => true,
            Ok(ControlFlow::Continue(text)) => text == NO_LEADER || text.starts_with("CLUSTERDOWN"),
            _ => false,
        };
        if is_lost {
            nodes.rotate_left(1);
            target.node.clone_from(&nodes[0]);
        }
        match attempted {
            // Usually the leader has just failed, and another will be elected.
            Err(error @ Error::Connection { .. }) => why = error.to_string(),
            Err(error) => return Err(error),
            Ok(ControlFlow::Break(text)) => {
                let ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
                match target.json {
                    true => {
                        outln!("{}", serde_json::json!({ "id": id, "done": true, "ms": ms }))
                    }
                    false => outln!("{text}"),
                }
                return Ok(true);
            }
            Ok(ControlFlow::Continue(text)) => why = text,
        }
        if last_progress.elapsed() > PROGRESS_INTERVAL && !target.json {
            last_progress = Instant::now();
            output::print_error(format_args!("{why}"));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    match target.json {
        true => outln!("{}", serde_json::json!({ "id": id, "done": false, "reason": why })),
        false => outln!("not done in {} s: {why}; {hint}", time_max.as_secs()),
    }
    Ok(false)
}

/// Takes one step. Breaks with the final message, or continues with the reason for waiting.
fn attempt(
    target: &Target,
    step: impl Fn(&[Member]) -> Step,
) -> Result<ControlFlow<String, String>> {
    let fields = leader_fields(target)?;
    if fields.get("role").is_none_or(|role| role != "master") {
        return Ok(ControlFlow::Continue(NO_LEADER.into()));
    }
    Ok(match step(&members(target)?) {
        Step::Done(text) => ControlFlow::Break(text),
        Step::Wait(text) => ControlFlow::Continue(text),
        Step::Ask(asked) => {
            ControlFlow::Continue(ask(target, &asked)?.unwrap_or_else(|| NOT_FOLLOWED.into()))
        }
    })
}

/// Sends a command to the leader. Returns the error if the command should be retried.
fn ask(target: &Target, words: &[String]) -> Result<Option<String>> {
    let fields = view::fields(&target.node, &target.access)?;
    let address = leader_address(&fields).unwrap_or_else(|| target.node.clone());
    let mut connection = target.access.connect(&address)?;
    let mut arguments: Vec<&[u8]> = vec![b"MEMBER"];
    arguments.extend(words.iter().map(|word| word.as_bytes()));
    let reply = connection.ask(&arguments);
    match reply.map_err(|source| Error::Connection { address, source })? {
        Reply::Error(text) => {
            // Repeating a change of members is harmless, so an unknown outcome is retried too.
            if Failure::of(&text) != Failure::Final {
                return Ok(Some(text));
            }
            Err(match text.strip_prefix("ERR ") {
                Some(text) => Error::Usage { reason: text.to_owned() },
                None => Error::UnexpectedReply { command: "MEMBER", reply: text },
            })
        }
        reply if reply.is_ok() => Ok(None),
        other => Err(Error::UnexpectedReply { command: "MEMBER", reply: format!("{other:?}") }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node() -> NodeInfo {
        NodeInfo::parse("4=h:1@2").expect("a node")
    }

    fn asked(lines: &[&str]) -> String {
        let members: Vec<Member> = lines.iter().map(|line| Member::read(line)).collect();
        match add_step(&node(), &members) {
            Step::Done(text) | Step::Wait(text) => text,
            Step::Ask(words) => words.join(" "),
        }
    }

    #[test]
    fn a_node_is_added_catches_up_and_is_promoted() {
        let place = "id=4,address=h:1,peer_address=h:2";
        let online = format!("{place},role=learner,state=online");
        for (line, expected) in [
            ("id=1,address=h:3".to_owned(), "ADD 4=h:1@2"),
            (format!("{place},role=none"), "ADD 4=h:1@2"),
            (format!("{online},lag_entries=1000000,lag_bytes=1,lag_ms=1"), "behind"),
            (format!("{place},role=learner,state=snapshot,lag_entries=1"), "behind"),
            (format!("{online},lag_entries=3"), "behind"),
            (format!("{place},role=voter"), "node 4 is a voter"),
            ("id=4,address=x:1,peer_address=h:2,role=voter".to_owned(), "ADD 4=h:1@2"),
        ] {
            let found = asked(&[&line]);
            assert!(found.contains(expected), "{line}: {found}");
        }
    }
}
