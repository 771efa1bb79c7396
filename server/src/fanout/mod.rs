//! Executes server commands on all nodes, so that every forward port shows the same server.
//!
//! Each node keeps its own clients, logs and cache of scripts. The node that gets a command asks
//! the others over the peer links, and merges their answers. [`scope`] says for every server
//! command whether that is needed.
//!
//! A command that only reads leaves out the nodes that do not answer. A command that changes
//! something replies `UNKNOWN` unless every node has confirmed it, because a node that seems to be
//! down may only be cut off. See `docs/format/peer-protocol.md` for the messages.

pub(crate) mod clients;
pub(crate) mod logs;
pub(crate) mod monitors;
pub(crate) mod saving;
pub(crate) mod scope;
pub(crate) mod scripts;

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use strandline_node::{Node, NodeId, service};
use tokio::time::{sleep, timeout};

use crate::backup::state::Backups;
use crate::clients::{Result, coded_error};
use crate::core::Core;
use crate::core::routing::peers::{ANSWER_MAX, running_peers};

/// How long a command waits for a node that is up, which may have to sync its disk.
const SLOW_ANSWER_MAX: Duration = Duration::from_secs(10);
/// The interval at which it checks whether that node is still up.
const HEALTH_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Serialize, Deserialize)]
enum Request {
    Scripts(scripts::Request),
    Clients(clients::Request),
    Logs(logs::Request),
    Monitors(monitors::Request),
    Saving(saving::Request),
}

/// The encoded answer to a [`Request`], or the reason why there is none.
type Answer = Result<Vec<u8>, String>;

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_stdvec(value).expect("a message is plain data")
}

/// Starts to answer the other nodes, and to share scripts with them.
pub(crate) fn attach(backups: &Arc<Backups>, node: &Node) {
    scripts::attach(&backups.core, node);

    let outlets = monitors::Outlets::start(node);
    let backups = Arc::downgrade(backups);
    node.serve(service::COMMANDS, move |_, bytes| answer(backups.clone(), outlets.clone(), bytes));
}

async fn answer(backups: Weak<Backups>, outlets: Arc<monitors::Outlets>, bytes: Vec<u8>) -> Answer {
    let backups = backups.upgrade().ok_or("the server has stopped")?;
    let core = &backups.core;

    match postcard::from_bytes(&bytes).map_err(|error| error.to_string())? {
        Request::Scripts(request) => scripts::answer(core, request).await,
        Request::Clients(request) => clients::answer(core, request),
        Request::Logs(request) => Ok(logs::answer(core, request)),
        Request::Monitors(request) => outlets.answer(core, request).await,
        Request::Saving(request) => saving::answer(&backups, request).await,
    }
}

/// Asks one node, and returns its answer if that arrives within `limit`.
async fn ask<T: DeserializeOwned>(
    core: &Core,
    peer: NodeId,
    request: &Request,
    limit: Duration,
) -> Option<T> {
    let answer = core.node()?.request(peer, service::COMMANDS, encode(request));
    postcard::from_bytes(&timeout(limit, answer).await.ok()?.ok()?).ok()
}

/// Like [`ask`], but waits longer than [`ANSWER_MAX`] for a node that is up and merely slow.
async fn ask_while_up<T: DeserializeOwned>(
    core: &Core,
    peer: NodeId,
    request: &Request,
) -> Option<T> {
    let is_gone = async {
        sleep(ANSWER_MAX).await;
        while running_peers(core).contains(&peer) {
            sleep(HEALTH_INTERVAL).await;
        }
    };

    tokio::select! {
        biased;
        answer = ask(core, peer, request, SLOW_ANSWER_MAX) => answer,
        () = is_gone => None,
    }
}

/// Sends a request to these nodes without waiting. Any of them may miss it.
fn notify(core: &Core, peers: &[NodeId], request: &Request) {
    let Some(node) = core.node() else { return };
    let bytes = encode(request);
    for peer in peers {
        node.notify(*peer, service::COMMANDS, bytes.clone());
    }
}

/// Returns all other nodes, whatever their health is.
fn all_peers(core: &Core) -> Vec<NodeId> {
    let Some(node) = core.node() else { return Vec::new() };
    let map = node.map();
    map.iter().flat_map(|map| map.nodes.keys().copied()).filter(|id| *id != node.id()).collect()
}

/// The answers of the other nodes to one request.
struct Answers<T> {
    received: Vec<(NodeId, T)>,
    /// A node that was asked and has not answered.
    silent: Option<NodeId>,
}

impl<T: DeserializeOwned> Answers<T> {
    async fn of(core: &Core, peers: Vec<NodeId>, request: &Request) -> Self {
        let all = join_all(peers.iter().map(|peer| ask_while_up::<T>(core, *peer, request)));
        let mut answers = Self { received: Vec::new(), silent: None };

        for (peer, answer) in peers.iter().zip(all.await) {
            match answer {
                Some(answer) => answers.received.push((*peer, answer)),
                None => answers.silent = Some(*peer),
            }
        }
        answers
    }

    fn into_values(self) -> Vec<T> {
        self.received.into_iter().map(|(_, answer)| answer).collect()
    }

    /// Returns the answers, or the error for the client if a node has not answered.
    fn complete(self) -> Result<Vec<T>> {
        let Some(peer) = self.silent else { return Ok(self.into_values()) };
        Err(coded_error(format!(
            "UNKNOWN node {peer} has not confirmed the command, which has run on the nodes that \
             answer; repeat it when that node is back or has been removed"
        )))
    }
}

/// Returns the answers of the other nodes that are up and answer in time.
async fn read_all<T: DeserializeOwned>(core: &Core, request: &Request) -> Vec<T> {
    Answers::of(core, running_peers(core), request).await.into_values()
}

/// Returns the answers of all other nodes, or the error for the client.
async fn change_all<T: DeserializeOwned>(core: &Core, request: &Request) -> Result<Vec<T>> {
    Answers::of(core, all_peers(core), request).await.complete()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_have_a_fixed_encoding() {
        let requests = [
            Request::Scripts(scripts::Request::Keep {
                time_us: 7,
                source: b"s".to_vec(),
                is_loaded: true,
            }),
            Request::Scripts(scripts::Request::Flush(9)),
            Request::Clients(clients::Request::Pause { timeout_ms: 5, includes_reads: true }),
            Request::Logs(logs::Request::Denials),
            Request::Monitors(monitors::Request::Poll(6)),
            Request::Saving(saving::Request::Job(8)),
        ];
        let expected =
            b"\0\0\x07\x01s\x01\0\x04\x09\x01\x02\x05\x01\x02\x04\x03\x01\x06\x04\x01\x08";
        assert_eq!(encode(&requests), expected);
    }
}
