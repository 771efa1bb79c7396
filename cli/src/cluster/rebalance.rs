//! `strandline cluster add` and `remove` where the planner moves the data: on a cluster that is
//! sharded or has named databases, and for a proxy.
//!
//! The command changes the cluster map and then only watches. The cluster finishes the work even if
//! the command is interrupted, and running it again resumes the display.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use strandline_client::{Failure, Reply};

use super::Target;
use super::change::POLL_INTERVAL;
use crate::error::{Error, Result};
use crate::output;

/// The least time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// A change of the cluster's nodes.
pub(super) struct Change<'a> {
    /// The node that joins or leaves.
    pub(super) id: u64,
    /// The arguments of `MEMBER`.
    pub(super) request: &'a [&'a str],
    /// The message that is printed at the end.
    pub(super) done: String,
    /// Whether that message goes on to say if the data is balanced.
    pub(super) is_balancing: bool,
    /// The advice that is printed after a timeout.
    pub(super) hint: &'a str,
    pub(super) timeout: Duration,
}

/// The cluster as the target node describes it.
pub(super) struct Outline(Value);

impl Outline {
    fn of(target: &Target) -> Result<Outline> {
        let reply = ask(target, &target.node, &["STATUS"])?;
        let unexpected =
            || Error::UnexpectedReply { command: "STATUS", reply: format!("{reply:?}") };
        let Reply::Bulk(text) = &reply else { return Err(unexpected()) };
        serde_json::from_slice(text).map(Outline).map_err(|_| unexpected())
    }

    /// Like [`of`](Self::of), for a command that cannot work on a standalone server.
    pub(super) fn of_cluster(target: &Target) -> Result<Outline> {
        let outline = Outline::of(target)?;
        if outline.is_standalone() {
            let reason = format!(
                "{} is a standalone server; restart it with --node-id and --cluster to make it the \
                 first node of a cluster",
                target.node
            );
            return Err(Error::Usage { reason });
        }
        Ok(outline)
    }

    /// Whether the node has data but no cluster. One that waits for `CLUSTER MEET` has neither.
    fn is_standalone(&self) -> bool {
        self.0["cluster_id"].is_null() && self.list("groups").next().is_some()
    }

    pub(super) fn cluster_id(&self) -> u64 {
        self.0["cluster_id"].as_u64().unwrap_or(1)
    }

    /// Whether the cluster has a map without an unsharded default database.
    pub(super) fn is_sharded(&self) -> bool {
        let is_ordinary =
            |group: &Value| group["database"] == "default" && group["slots"].is_null();
        self.0["map_version"].is_u64() && !self.list("groups").any(is_ordinary)
    }

    pub(super) fn has_several_groups(&self) -> bool {
        self.list("groups").count() > 1
    }

    /// Describes the balance once the planner has nothing left to do.
    fn balance(&self) -> String {
        match self.list("nodes").find(|node| node["is_up"] == false) {
            Some(node) => format!(
                "but node {} is down; balancing continues when it is back or has been removed",
                node["id"]
            ),
            None => "and the data is balanced".into(),
        }
    }

    fn list(&self, name: &str) -> impl Iterator<Item = &Value> {
        self.0[name].as_array().into_iter().flatten()
    }

    /// The addresses to ask about node `id`. That node itself is left out, because it has no map
    /// before it joins and does not learn of its removal. A member that changes its address can be
    /// asked, and may be the only one whose address is known.
    fn addresses(&self, target: &Target, change: &Change<'_>) -> Vec<String> {
        let id = change.id;
        let is_moving = change.request[0] == "ADD" && self.0["map_version"].is_u64();
        let others = self.list("nodes").filter(|node| node["id"] != id);
        let others = others.filter_map(|node| node["address"].as_str()).filter(|it| !it.is_empty());
        let mut addresses: Vec<String> = others.map(str::to_owned).collect();
        if self.0["node_id"] != id || addresses.is_empty() || is_moving {
            addresses.insert(0, target.node.clone());
        }
        addresses
    }
}

/// Requests the change and waits until its data has moved. Returns false on timeout.
pub(super) fn run(target: &Target, outline: &Outline, change: &Change<'_>) -> Result<bool> {
    let (began, mut printed) = (Instant::now(), (Instant::now(), String::new()));
    let mut addresses = outline.addresses(target, change);
    let (mut is_requested, mut left) = (false, String::new());
    while began.elapsed() < change.timeout {
        match poll(target, &addresses[0], change, &mut is_requested) {
            Ok(None) => {
                let ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
                match target.json {
                    true => outln!("{}", json!({ "id": change.id, "done": true, "ms": ms })),
                    false if change.is_balancing => {
                        let asked = Target { node: addresses[0].clone(), ..target.clone() };
                        outln!("{}, {}", change.done, Outline::of(&asked)?.balance());
                    }
                    false => outln!("{}", change.done),
                }
                return Ok(true);
            }
            Ok(Some(text)) => left = text,
            Err(error @ Error::Connection { .. }) => {
                (left, is_requested) = (error.to_string(), false)
            }
            Err(error) => return Err(error),
        }
        // Repeating the request on the next node makes sure that its map contains the change.
        if !is_requested {
            addresses.rotate_left(1);
        }
        if !target.json && printed.0.elapsed() >= PROGRESS_INTERVAL && printed.1 != left {
            output::print_error(format_args!("{left}"));
            printed = (Instant::now(), left.clone());
        }
        std::thread::sleep(2 * POLL_INTERVAL);
    }
    match target.json {
        true => outln!("{}", json!({ "id": change.id, "done": false, "reason": left })),
        false => outln!("not done in {} s: {left}; {}", change.timeout.as_secs(), change.hint),
    }
    Ok(false)
}

/// Sends the request if necessary, and returns a description of the work that is left, if any.
fn poll(
    target: &Target,
    address: &str,
    change: &Change<'_>,
    is_requested: &mut bool,
) -> Result<Option<String>> {
    if !*is_requested {
        match ask(target, address, &[&["MEMBER"], change.request].concat())? {
            reply if reply.is_ok() => *is_requested = true,
            reply => return refusal(reply).map(Some),
        }
    }
    match ask(target, address, &["MEMBER", "PROGRESS", &change.id.to_string()])? {
        Reply::Bulk(text) => Ok((!text.is_empty()).then(|| String::from_utf8_lossy(&text).into())),
        reply => refusal(reply).map(Some),
    }
}

/// Returns the text of an error that justifies a retry, and fails for any other reply.
pub(super) fn refusal(reply: Reply) -> Result<String> {
    match reply {
        Reply::Error(text) if Failure::of(&text) != Failure::Final => Ok(text),
        Reply::Error(text) if text.starts_with("ERR ") => {
            Err(Error::Usage { reason: text["ERR ".len()..].to_owned() })
        }
        other => Err(Error::UnexpectedReply { command: "MEMBER", reply: format!("{other:?}") }),
    }
}

pub(super) fn ask(target: &Target, address: &str, words: &[&str]) -> Result<Reply> {
    let words: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
    let reply = target.access.connect(address)?.ask(&words);
    reply.map_err(|source| Error::Connection { address: address.to_owned(), source })
}
