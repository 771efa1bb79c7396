//! The commands `CLUSTER` and `DATABASE`, which may wait for other nodes.
//!
//! Redis Cluster's terms correspond to the cluster map as follows:
//!
//! | Redis Cluster | here |
//! |---|---|
//! | a master and its slots | a node, and the slots of the groups that it leads |
//! | a replica | a node that was told to `REPLICATE`; other copies are not shown |
//! | the node id | [`NodeEntry::name`](strandline_replication::cluster::NodeEntry::name) |
//! | the configuration epoch | the node's number, which is unique |
//! | the current epoch | the version of the map |

mod change;
mod database;
mod describe;
mod set_slot;
mod transfer;

use std::sync::Arc;

use strandline_node::platform::clock::Instant;
use strandline_node::{Node, NodeId};
use strandline_redis::commands::object::{help, subcommand_arity, unknown_subcommand};
use strandline_redis::encoding::slot::slot_of;
use strandline_redis::error::Failure;
use strandline_redis::resp::{Args, Reply, parse_integer};
use strandline_replication::cluster::{
    ChangeError, ClusterMap, MapChange, SLOT_COUNT, USERS_HEADER,
};
use tokio::sync::oneshot;

use crate::clients::{Context, coded_error, error};
use crate::cluster::state::ClusterState;
use crate::cluster::users::{self, Change, Outcome};
use crate::core::Core;
use crate::core::routing::UNKNOWN;
use crate::sync::lock;

type Result<T = ()> = std::result::Result<T, Failure>;

/// Clients recognize the start of this text.
const DISABLED: &str = "ERR This instance has cluster support disabled: there are no hash slots; \
     for the nodes' roles see INFO replication or `strandline cluster status`";

fn text(args: Args<'_>, at: usize) -> String {
    let argument = args.at(at);
    String::from_utf8_lossy(&argument[..argument.len().min(256)]).into_owned()
}

fn slot(argument: &[u8]) -> Result<u16> {
    let slot = parse_integer(argument).and_then(|slot| u16::try_from(slot).ok());
    slot.filter(|slot| *slot < SLOT_COUNT).ok_or_else(|| error("Invalid or out of range slot"))
}

/// Returns this server's node and its map.
fn member(core: &Core) -> Result<(&Node, Arc<ClusterMap>)> {
    let found = core.node().and_then(|node| Some((node, node.map()?)));
    found.ok_or_else(|| {
        let absence = core.absence().map(|absence| absence.to_string());
        error(absence.unwrap_or("this node does not belong to a cluster".into()))
    })
}

/// Finds the node whose name is argument `at`.
fn named_node(core: &Core, args: Args<'_>, at: usize) -> Result<NodeId> {
    let name = text(args, at);
    let routing = core.routing();
    let found = routing.map().and_then(|map| map.node_named(&name));
    found.ok_or_else(|| error(format!("Unknown node {name}")))
}

/// Changes the cluster map, and returns a version that contains the change.
async fn change_map(node: &Node, change: MapChange) -> Result<Arc<ClusterMap>> {
    node.change_map(change).await.map_err(map_failure)
}

/// Returns the reply for a change of the map that has failed.
fn map_failure(failure: strandline_node::Error) -> Failure {
    match failure {
        strandline_node::Error::Map(ChangeError::Refused(reason)) => error(reason),
        strandline_node::Error::Map(ChangeError::Unknown) => {
            coded_error(format!("UNKNOWN {failure}"))
        }
        _ => coded_error(format!("CLUSTERDOWN {failure}")),
    }
}

/// Applies requests of `ACL` or `CONFIG` to the table in the cluster map, in order, and returns
/// their outcomes.
///
/// The requests that arrive during one change of the map share the next. Many clients send
/// `CONFIG SET` when they start, and would otherwise keep a revocation waiting.
pub(crate) async fn change_users(
    cluster: &Arc<ClusterState>,
    changes: Vec<Change>,
) -> Vec<Outcome> {
    let node = match member(&cluster.core) {
        Ok((node, _)) => node,
        Err(failure) => {
            return vec![Err(cluster.core.error_of(failure).to_string()); changes.len()];
        }
    };
    let (responders, replies): (Vec<_>, Vec<_>) =
        changes.iter().map(|_| oneshot::channel()).unzip();
    lock(&cluster.user_changes).extend(changes.into_iter().zip(responders));

    // This is a task of its own, so that the other requests survive the end of this connection.
    let cluster = cluster.clone();
    node.spawn(async move {
        let _turn = cluster.users_turn.lock().await;
        let waiting = std::mem::take(&mut *lock(&cluster.user_changes));
        let (changes, responders): (Vec<_>, Vec<_>) = waiting.into_iter().unzip();
        if changes.is_empty() {
            return;
        }

        let replies = store_users(&cluster.core, &changes).await.unwrap_or_else(|failure| {
            vec![Err(cluster.core.error_of(failure).to_string()); changes.len()]
        });
        for (responder, reply) in responders.into_iter().zip(replies) {
            let _ = responder.send(reply);
        }
    });

    let mut outcomes = Vec::new();
    for reply in replies {
        outcomes.push(reply.await.unwrap_or_else(|_| Err(UNKNOWN.into())));
    }
    outcomes
}

/// Makes those of the `changes` that are valid in one version of the map.
async fn store_users(core: &Core, changes: &[Change]) -> Result<Vec<Outcome>> {
    let deadline = Instant::now() + core.job_timeout();
    loop {
        // If this map is out of date, the change is refused, and the node learns the newest one.
        let (node, map) = member(core)?;
        let table = users::table_in(&map).ok_or_else(|| coded_error(users::NOT_IMPORTED))?;

        let (mut table, _) = core.users.table().decode_similar(table)?;
        let mut outcomes = Vec::new();
        for change in changes {
            outcomes.push(change.apply(core, &mut table));
            // Many changes take milliseconds, and this thread also serves the links.
            tokio::task::yield_now().await;
        }

        let mut after = USERS_HEADER.to_vec();
        table.encode(&mut after);
        match node.change_map(MapChange::SetUsers { before: map.users.clone(), after }).await {
            // Another node came first.
            Err(strandline_node::Error::Map(ChangeError::Refused(_)))
                if Instant::now() < deadline => {}
            changed => return changed.map(|_| outcomes).map_err(map_failure),
        }
    }
}

/// Executes `CLUSTER`, `DATABASE`, or a form of another command that involves all nodes.
pub(crate) async fn execute(
    cluster: &ClusterState,
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    match strandline_redis::commands::table::own_name(args.at(0)) {
        "member" if args.is(1, "init") => {
            change::init(cluster, context).await?;
            reply.ok();
            return Ok(());
        }
        "member" => return transfer::execute(&cluster.core, args, reply).await,
        "database" => return database::execute(context, args, reply).await,
        _ => {}
    }

    // A client that probes the forward port with `CLUSTER` must not switch to cluster mode.
    if !context.state.shows_shards() {
        return Err(coded_error(DISABLED));
    }

    let topology = || describe::Topology::of(cluster, context);
    let subcommand = text(args, 1).to_ascii_lowercase();
    match (subcommand.as_str(), args.len()) {
        ("help", 2) => help(reply, HELP),
        ("keyslot", 3) => reply.count(slot_of(args.at(2)).into()),
        ("myid", 2) => topology()?.my_id(reply),
        ("info", 2) => topology()?.info(reply),
        ("nodes", 2) => {
            set_slot::await_promised(cluster, context.state.route.database()).await;
            topology()?.nodes(reply);
        }
        ("slots", 2) => topology()?.slots(reply),
        ("shards", 2) => topology()?.shards(reply),
        ("bumpepoch", 2) => topology()?.epoch(reply),
        ("replicas" | "slaves", 3) => topology()?.replicas(&text(args, 2), reply)?,
        ("countkeysinslot", 3) => describe::count_keys(context, slot(args.at(2))?, reply).await?,
        ("getkeysinslot", 4) => describe::keys(cluster, context, args, reply).await?,
        ("links", 2) => {
            return Err(error("there is no cluster bus; see `strandline cluster status`"));
        }
        ("count-failure-reports", 3) => {
            return Err(error("failure reports are not kept; CLUSTER NODES shows fail? and fail"));
        }
        (name, _) => {
            change::execute(cluster, context, name, args).await?;
            reply.ok();
        }
    }
    Ok(())
}

/// Returns the error for a subcommand of `CLUSTER` that matched no handler.
fn unmatched(args: Args<'_>) -> Failure {
    let first_word = |line: &&str| line.split(' ').next().is_some_and(|name| args.is(1, name));
    if HELP[1..].iter().any(first_word) || args.is(1, "slaves") {
        subcommand_arity(args).into()
    } else {
        unknown_subcommand(args).into()
    }
}

const HELP: &[&str] = &[
    "CLUSTER <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "ADDSLOTS <slot> [<slot> ...]",
    "ADDSLOTSRANGE <first> <last> [<first> <last> ...]",
    "    Give unassigned slots to this node.",
    "BUMPEPOCH",
    "    Return this node's configuration epoch, which is always unique.",
    "COUNTKEYSINSLOT <slot>",
    "    Count this node's keys in a slot.",
    "DELSLOTS <slot> [<slot> ...]",
    "DELSLOTSRANGE <first> <last> [<first> <last> ...]",
    "FLUSHSLOTS",
    "    Take back slots, before this node has joined a cluster.",
    "FAILOVER",
    "    Swap the roles of this replica and its master.",
    "FORGET <node-id>",
    "    Rebuild a node's replicas elsewhere, and remove it from the whole cluster.",
    "GETKEYSINSLOT <slot> <count>",
    "    List this node's keys in a slot.",
    "INFO",
    "    Describe the state of the cluster.",
    "KEYSLOT <key>",
    "    Return the slot of a key.",
    "MEET <host> <port> [<bus-port>]",
    "    Put this node and another into one cluster. One of them must be new.",
    "MYID",
    "    Return the id of this node.",
    "NODES",
    "    List the nodes and their slots.",
    "REPLICAS <node-id>",
    "    List the nodes that replicate a master.",
    "REPLICATE <node-id>",
    "    Keep a copy of a master's slots on this node.",
    "RESET [HARD|SOFT]",
    "    Make a node that is alone and empty, or has been removed, a new node.",
    "SAVECONFIG",
    "    Do nothing: every change is on disk before its reply.",
    "SET-CONFIG-EPOCH <epoch>",
    "    Set the epoch that is shown until this node joins a cluster.",
    "SETSLOT <slot> (IMPORTING <node-id>|MIGRATING <node-id>|STABLE|NODE <node-id>)",
    "    NODE moves the slot with its keys. After IMPORTING, it may reply before that is done.",
    "SHARDS",
    "SLOTS",
    "    List the slots and the nodes that serve them.",
    "HELP",
    "    Print this help.",
];
