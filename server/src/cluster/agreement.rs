//! Makes the nodes agree on the replicated users and settings before clients rely on them.
//!
//! The first group or the cluster map stores a change. This module does what surrounds that:
//!
//! - Before a change, it asks the other nodes whether their own files would defeat it.
//! - A node without a replica of the first group passes the change to a node that has one.
//! - After a change, it waits until all running nodes have applied it.
//! - After a start, it finds out whether the node has missed a change.
//!
//! See `docs/format/peer-protocol.md` for the messages.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use strandline_engine::{EntryHeader, EntryKind};
use strandline_node::{Failure, GroupId, Node, NodeId, RequestError, service};
use strandline_redis::acl::{self, DEFAULT_USER, REQUIREPASS};
use strandline_redis::executor::Stop;
use strandline_redis::request::{self, Envelope};
use tokio::time::{sleep, timeout};

use super::users::{catch_up, copy_for_map, stores_users, take_users, user_store};
use crate::core::routing::peers::running_peers;
use crate::core::routing::{UNKNOWN, refusal_text};
use crate::core::{Core, WOULD_BE_OPEN};

/// The longest wait for the other nodes. One that lags or hangs must not keep an operator from
/// taking a permission away.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// The longest wait for them to apply settings, after which the client gets an error.
const SETTINGS_WAIT_MAX: Duration = Duration::from_secs(5);
/// The longest pause before a node is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// A poll is first repeated after this long without an answer. One can be lost while a node that
/// has restarted is being linked again, and clients would give up before its request does.
const FIRST_POLL_MAX: Duration = Duration::from_millis(250);

/// The reply to a change of settings that some node may not have applied.
pub(crate) const NOT_EVERYWHERE: &str = "UNKNOWN the settings are stored, but a running node has \
     not applied them yet; repeat the command";

const NO_HOLDER: &str =
    "CLUSTERDOWN no node with the users and settings can be reached; the command was not executed";

/// A request that changes the table of users and settings.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Change {
    pub(crate) opcode: u16,
    pub(crate) arguments: Vec<String>,
}

impl Change {
    /// Returns whether it comes from `CONFIG`, and not from `ACL`.
    pub(crate) fn is_of_settings(&self) -> bool {
        matches!(self.opcode, acl::OPCODE_SET_SETTINGS | acl::OPCODE_UNSET_SETTINGS)
    }

    /// Returns whether it is `CONFIG SET requirepass ""`.
    pub(crate) fn removes_password(&self) -> bool {
        self.opcode == acl::OPCODE_SET_SETTINGS
            && self.arguments.chunks(2).any(|pair| pair == [REQUIREPASS, ""])
    }
}

#[derive(Debug, Serialize, Deserialize)]
enum Request {
    /// Asks for the version of the node's map.
    MapVersion,
    /// Asks for a digest of the table that the node has applied, or none if it serves nothing.
    Digest,
    /// Asks for the reason why the node would not follow a change, if there is one.
    Check(Change),
    /// Asks the node to make a change through its replica of the first group, for an [`Outcome`].
    Execute(Change),
    /// Resets the node's statistics.
    ResetStatistics,
}

#[derive(Debug, Serialize, Deserialize)]
enum Outcome {
    /// The encoded reply of the executor.
    Executed(Vec<u8>),
    /// The error for the client.
    Failed(String),
    /// The same, but the change was not made, and may succeed in a moment.
    Unavailable(String),
}

/// Applies the cluster's settings to the whole server.
type ApplySettings = Arc<dyn Fn() + Send + Sync>;

/// Starts to answer the other nodes, and to confirm this node's map.
pub(crate) fn attach(core: &Arc<Core>, node: &Node, apply: impl Fn() + Send + Sync + 'static) {
    apply();

    let apply: ApplySettings = Arc::new(apply);
    let weak = Arc::downgrade(core);
    node.spawn(confirm_map(weak.clone(), node.clone(), apply.clone()));
    node.serve(service::USERS, move |_, request| answer(weak.clone(), apply.clone(), request));
}

async fn answer(
    core: Weak<Core>,
    apply: ApplySettings,
    request: Vec<u8>,
) -> Result<Vec<u8>, String> {
    let core = core.upgrade().ok_or("the server has stopped")?;
    let node = core.node().expect("the service belongs to the node");
    let map = node.map().ok_or("this node has no map")?;

    let encoded = match postcard::from_bytes(&request).map_err(|error| error.to_string())? {
        Request::MapVersion => postcard::to_stdvec(&map.version),
        Request::Digest => {
            // The digest comes first, so the applied settings are at least as new as it says.
            take_users(&core, node, &map);
            let digest = core.absence().is_none().then(|| core.users.digest());
            apply();
            postcard::to_stdvec(&digest)
        }
        Request::Check(change) => postcard::to_stdvec(&objection(&core, &change)),
        Request::Execute(change) => {
            let outcome = execute(&core, &change).await;
            apply();
            postcard::to_stdvec(&outcome)
        }
        Request::ResetStatistics => {
            core.stats.reset();
            Ok(Vec::new())
        }
    };

    encoded.map_err(|error| error.to_string())
}

async fn ask<T: DeserializeOwned>(
    node: &Node,
    peer: NodeId,
    request: &Request,
) -> Result<T, RequestError> {
    let request = postcard::to_stdvec(request).expect("a request is plain data");
    let response = node.request(peer, service::USERS, request).await?;
    postcard::from_bytes(&response).map_err(|_| RequestError::Unknown(peer))
}

/// Asks `peer` until its answer `is_wanted`.
async fn poll<T: DeserializeOwned>(
    node: &Node,
    peer: NodeId,
    request: &Request,
    is_wanted: impl Fn(T) -> bool,
) {
    let mut pause = Duration::from_millis(1);
    let mut patience = FIRST_POLL_MAX;
    loop {
        match timeout(patience, ask(node, peer, request)).await {
            Ok(answer) => {
                if answer.is_ok_and(&is_wanted) {
                    return;
                }
            }
            Err(_) => patience *= 2,
        }

        sleep(pause).await;
        pause = RETRY_PAUSE.min(2 * pause);
    }
}

/// Runs `work` for each of the other running nodes, and returns the results. It gives up on a node
/// as soon as that is no longer running.
async fn for_running_peers<F: Future>(core: &Core, work: impl Fn(NodeId) -> F) -> Vec<F::Output> {
    let tasks = running_peers(core).into_iter().map(|peer| {
        let working = work(peer);
        let failing = async move {
            while running_peers(core).contains(&peer) {
                sleep(RETRY_PAUSE).await;
            }
        };
        async move {
            tokio::select! {
                output = working => Some(output),
                () = failing => None,
            }
        }
    });
    join_all(tasks).await.into_iter().flatten().collect()
}

/// Lets the node serve data once a majority of the map's acceptors have no newer map than it has.
/// An acknowledged change has reached a majority of them, so the node then knows of it too.
async fn confirm_map(core: Weak<Core>, node: Node, apply: ApplySettings) {
    let mut maps = node.watch_map();
    while core.upgrade().is_some_and(|core| core.users.is_map_unconfirmed()) {
        let Some(map) = maps.borrow_and_update().clone() else { return };
        let is_not_newer = |version: u64| version <= map.version;
        let polls = map
            .acceptors
            .keys()
            .map(|acceptor| poll(&node, *acceptor, &Request::MapVersion, is_not_newer));
        let majority = FuturesUnordered::from_iter(polls).take(map.acceptors.len() / 2 + 1);

        tokio::select! {
            _ = majority.count() => {
                let Some(core) = core.upgrade() else { return };
                take_users(&core, &node, &map);
                apply();
                core.users.set_map_unconfirmed(false);
            }
            changed = maps.changed() => if changed.is_err() { return },
        }
    }
}

/// Returns why this node's own settings would defeat a change.
fn objection(core: &Core, change: &Change) -> Option<String> {
    let (names, rules) = match change.opcode {
        acl::OPCODE_SET_USER => change.arguments.split_at_checked(1)?,
        acl::OPCODE_DELETE_USERS => (&change.arguments[..], &[][..]),
        _ => {
            let would_open =
                change.removes_password() && core.depends_on_requirepass(&core.config());
            return would_open.then(|| WOULD_BE_OPEN.to_owned());
        }
    };

    if let Some(name) = names.iter().find(|name| core.users.is_from_file(name)) {
        return Some(format!("user '{name}' is defined in aclfile or the settings: edit it there"));
    }
    let keeps_password = names == [DEFAULT_USER]
        && rules.iter().any(|rule| rule.eq_ignore_ascii_case("nopass"))
        && core.users.requirepass_rule().is_some();
    keeps_password.then(|| "requirepass would still apply: clear that setting first".to_owned())
}

/// Fails with the error for the client if a running node would not follow a change.
pub(crate) async fn check(core: &Core, change: &Change) -> Result<(), String> {
    let Some(node) = core.node() else { return Ok(()) };
    let request = &Request::Check(change.clone());
    let ask_peer = |peer| async move {
        let answer = timeout(ANSWER_MAX, ask::<Option<String>>(node, peer, request)).await;
        Some((peer, answer.ok()?.ok()??))
    };

    let own = objection(core, change).map(|reason| (node.id(), reason));
    let others = for_running_peers(core, ask_peer).await;
    let first = own.or_else(|| others.into_iter().flatten().next());
    first.map_or(Ok(()), |(id, reason)| Err(format!("ERR on node {id}, {reason}")))
}

/// Has a node with a replica of the first group make a change, and returns the encoded reply.
pub(crate) async fn execute_elsewhere(core: &Core, change: &Change) -> Result<Vec<u8>, String> {
    let node = core.node().ok_or(NO_HOLDER)?;
    let request = Request::Execute(change.clone());
    let deadline = Instant::now() + core.job_timeout();
    loop {
        let answer = match core.routing().leader(GroupId::FIRST) {
            Some(leader) => ask(node, leader, &request).await,
            None => Ok(Outcome::Unavailable(NO_HOLDER.into())),
        };
        let text = match answer {
            Ok(Outcome::Executed(reply)) => return Ok(reply),
            Ok(Outcome::Failed(text)) => return Err(text),
            Err(RequestError::Unknown(_) | RequestError::Failed(_)) => return Err(UNKNOWN.into()),
            Ok(Outcome::Unavailable(text)) => text,
            Err(_) => NO_HOLDER.into(),
        };

        if Instant::now() >= deadline || core.shutdown.is_asked() {
            return Err(text);
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Returns whether a change can be proposed to this node's own replica of the first group.
pub(crate) fn has_original(core: &Core) -> bool {
    let found = core.node().and_then(|node| Some((node.id(), node.map()?)));
    found.is_some_and(|(id, map)| stores_users(core, &map, id))
}

/// Makes the change of another node's client.
async fn execute(core: &Core, change: &Change) -> Outcome {
    let Some(store) = user_store(core) else { return Outcome::Unavailable(NO_HOLDER.into()) };
    let mut entry = Vec::new();
    let arguments = change.arguments.iter().map(String::as_bytes);
    let header = EntryHeader::of_kind(EntryKind::COMMAND);
    request::encode(&mut entry, &header, Envelope::internal(change.opcode), arguments);

    let mut reply = match store.group().propose(&entry).outcome().await {
        Ok(reply) => reply,
        Err(Failure::Unknown) => return Outcome::Failed(UNKNOWN.into()),
        Err(Failure::Refused(refusal)) => return Outcome::Unavailable(refusal_text(&refusal)),
    };
    if Stop::take(&mut reply).is_some() {
        let text = "TRYAGAIN writes are paused; the command was not executed";
        return Outcome::Unavailable(text.into());
    }
    if reply.starts_with(b"-") {
        return Outcome::Executed(reply);
    }

    catch_up(core).await;
    spread(core, change).await.map_or_else(Outcome::Failed, |()| Outcome::Executed(reply))
}

/// Waits until the other running nodes have applied a change that this node has applied.
///
/// # Errors
///
/// If that takes too long for a change of settings. A change of users succeeds anyway.
pub(crate) async fn spread(core: &Core, change: &Change) -> Result<(), String> {
    let Some(node) = core.node() else { return Ok(()) };
    let is_same =
        |answer: Option<String>| answer.is_none_or(|digest| digest == core.users.digest());
    let agreed = async {
        copy_to_map(core, node).await;
        for_running_peers(core, |peer| poll(node, peer, &Request::Digest, is_same)).await;
    };

    let limit = if change.is_of_settings() { SETTINGS_WAIT_MAX } else { ANSWER_MAX };
    let is_late = timeout(limit, agreed).await.is_err();
    if is_late && change.is_of_settings() { Err(NOT_EVERYWHERE.into()) } else { Ok(()) }
}

/// Brings the copy in the map up to date, because a node that restarts relies on it.
async fn copy_to_map(core: &Core, node: &Node) {
    let Some(store) = user_store(core) else { return };
    while let Some(map) = node.map() {
        let mut table = Vec::new();
        store.redis().users.table().encode(&mut table);
        if table == map.users {
            return;
        }

        if let Some(change) = copy_for_map(&store, &map).await
            && node.change_map(change).await.is_ok()
        {
            return;
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// `CONFIG RESETSTAT` on the forward port, where `INFO` adds up the counters of all nodes.
pub(crate) async fn reset_statistics(core: Arc<Core>) -> Result<(), String> {
    core.stats.reset();

    let Some(node) = core.node() else { return Ok(()) };
    let reset =
        for_running_peers(&core, |peer| poll(node, peer, &Request::ResetStatistics, |()| true));
    let late = "UNKNOWN a running node has not reset its statistics; repeat the command";
    timeout(SETTINGS_WAIT_MAX, reset).await.map(drop).map_err(|_| late.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_and_outcomes_have_a_fixed_encoding() {
        let change = Change { opcode: 7, arguments: vec!["a".into()] };
        let requests = [
            Request::MapVersion,
            Request::Digest,
            Request::Check(change.clone()),
            Request::Execute(change),
            Request::ResetStatistics,
        ];
        assert_eq!(
            postcard::to_stdvec(&requests).unwrap(),
            b"\0\x01\x02\x07\x01\x01a\x03\x07\x01\x01a\x04"
        );

        let outcomes = [
            Outcome::Executed(vec![9]),
            Outcome::Failed("f".into()),
            Outcome::Unavailable("u".into()),
        ];
        assert_eq!(postcard::to_stdvec(&outcomes).unwrap(), b"\0\x01\x09\x01\x01f\x02\x01u");
    }
}
