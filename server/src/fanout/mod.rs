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

use std::sync::Arc;

use strandline_node::{Node, NodeId};

use crate::backup::state::Backups;
use crate::clients::{Result, coded_error};
use crate::core::Core;
use crate::core::routing::peers::running_peers;
use crate::peers::{ANSWER_MAX, Answers, Request, call, while_up};

/// Starts to answer the other nodes, and to share scripts with them.
pub(crate) fn attach(backups: &Arc<Backups>, node: &Node) {
    clients::attach(&backups.core, node);
    logs::attach(&backups.core, node);
    monitors::attach(&backups.core, node);
    saving::attach(backups, node);
    scripts::attach(&backups.core, node);
}

/// Returns all other nodes, whatever their health is.
fn all_peers(core: &Core) -> Vec<NodeId> {
    let Some(node) = core.node() else { return Vec::new() };
    let map = node.map();
    map.iter().flat_map(|map| map.nodes.keys().copied()).filter(|id| *id != node.id()).collect()
}

/// Sends a request to `peers`. It waits longer than [`ANSWER_MAX`] for a node that is up, which may
/// have to sync its disk.
async fn run_on<R: Request>(core: &Core, peers: Vec<NodeId>, request: &R) -> Answers<R::Response> {
    let ask = |peer| async move {
        let node = core.node()?;
        while_up(node, peer, ANSWER_MAX, async { call(node, peer, request).await.ok() }).await
    };
    Answers::gather(peers, ask).await
}

/// Returns the answers, or the error for the client if a node has not answered.
fn complete<T>(answers: Answers<T>) -> Result<Vec<T>> {
    let Some(peer) = answers.silent else { return Ok(answers.into_values()) };
    Err(coded_error(format!(
        "UNKNOWN node {peer} has not confirmed the command, which has run on the nodes that \
         answer; repeat it when that node is back or has been removed"
    )))
}

/// Returns the answers of the other nodes that are up and answer in time.
async fn read_all<R: Request>(core: &Core, request: &R) -> Vec<R::Response> {
    run_on(core, running_peers(core), request).await.into_values()
}

/// Returns the answers of all other nodes, or the error for the client.
async fn change_all<R: Request>(core: &Core, request: &R) -> Result<Vec<R::Response>> {
    complete(run_on(core, all_peers(core), request).await)
}
