//! The Redis Sentinel protocol, so that Sentinel-aware clients follow a failover.
//!
//! Redis Sentinel is a separate set of processes that watch a primary and choose its successor. Here
//! Raft has already made that choice, so only discovery remains, and every node provides it:
//!
//! | Sentinel | Strandline |
//! |---|---|
//! | master name | an unsharded database; `sentinel-name` stands for the default one |
//! | master | the leader of its group |
//! | replica | any other data node of the group |
//! | sentinel | any node of the cluster |
//! | `config-epoch` | the Raft term |
//! | `s_down`, `o_down` | suspected by this node; down for a majority of the acceptors |
//!
//! Only `sentinel-port` describes itself as a Sentinel. The client port answers `SENTINEL`, but is
//! a data server in `INFO`, `HELLO` and `ROLE`, because clients such as Ray ask the master what it
//! is. The forward port is a standalone server, and has neither the command nor the events.
//!
//! An outdated answer does no harm, because a former leader forwards requests to the new one.

mod commands;
mod events;

use std::collections::BTreeMap;
use std::sync::Arc;

use strandline_node::{AdminCommand, GroupId, Node, NodeId};
use strandline_replication::cluster::{ClusterMap, DEFAULT_DATABASE, Health, Liveness, NodeEntry};

use crate::core::Core;
use crate::peers::{call, requests, serve_async};

pub(crate) use commands::{COMMANDS_OF_THE_PORT, info, role, sentinel, shows_section};

/// An unsharded database, as this node sees it now.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Master {
    name: String,
    group: GroupId,
    /// The leader, unless an election is in progress or this node cannot reach it.
    leader: Option<NodeId>,
    term: u64,
    /// The nodes that hold its data, including the leader.
    data_nodes: Vec<NodeId>,
    /// The nodes that vote in its elections.
    voters: Vec<NodeId>,
}

impl Master {
    fn quorum(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    fn replicas(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.data_nodes.iter().copied().filter(|node| Some(*node) != self.leader)
    }
}

/// This node's view of the cluster.
struct View {
    own: NodeId,
    map: Arc<ClusterMap>,
    liveness: Arc<Liveness>,
    masters: Vec<Master>,
    /// The address of each node for the kind of connection that the client has.
    addresses: BTreeMap<NodeId, String>,
}

impl View {
    /// Returns `None` on a standalone server, until the cluster has formed, and on a removed node.
    fn of(core: &Core, is_tls: bool) -> Option<Self> {
        let node = core.node()?;
        let map = node.map()?;
        let liveness = node.liveness();
        map.nodes.get(&node.id())?;

        let homes = map.groups.iter().filter(|(group, plan)| {
            map.databases.get(&plan.database).and_then(|database| database.home()) == Some(**group)
        });
        let masters = homes.map(|(group, plan)| {
            let name = match plan.database.as_str() {
                DEFAULT_DATABASE => core.config().sentinel_name.clone(),
                name => name.to_owned(),
            };

            let (leader, term) = leader_of(node, &liveness, *group);
            let voters = plan.replicas.iter().map(|one| one.node()).collect();
            let with_data = plan.replicas.iter().filter(|one| !one.is_witness);
            let data_nodes: Vec<_> = with_data.map(|one| one.node()).collect();
            let leader = leader.filter(|leader| data_nodes.contains(leader));
            Master { name, group: *group, leader, term, data_nodes, voters }
        });
        let masters = masters.collect();

        let addresses = (map.nodes.iter())
            .map(|(id, entry)| (*id, core.peers.address(*id, &entry.address, is_tls)))
            .collect();
        Some(Self { own: node.id(), map, liveness, masters, addresses })
    }

    fn entry(&self, node: NodeId) -> &NodeEntry {
        self.map.nodes.get(&node).expect("the map lists every node that has a replica")
    }

    /// Returns the host and the port at which clients reach a node.
    fn address(&self, node: NodeId) -> (&str, &str) {
        let (host, port) = self.addresses[&node].rsplit_once(':').unwrap_or_default();
        (host.trim_matches(['[', ']']), port)
    }

    fn health(&self, node: NodeId) -> Health {
        self.liveness.health(node)
    }

    fn other_sentinels(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.map.nodes.keys().copied().filter(|node| *node != self.own)
    }
}

/// Returns a group's leader and term. A local replica learns of an election before heartbeats do.
fn leader_of(node: &Node, liveness: &Liveness, group: GroupId) -> (Option<NodeId>, u64) {
    let announced = liveness.leaders.get(&group).map(|leader| (Some(leader.node), leader.term.0));
    let local = node.hosted(group).and_then(|group| {
        let status = group.status();
        let cluster = status.cluster.filter(|cluster| !cluster.has_stopped)?;
        // Until an entry of the new term is in the log, the leader may not be able to commit.
        let is_established = cluster.replica.last_term == cluster.replica.term;
        Some((status.leader.filter(|_| is_established), cluster.replica.term.0))
    });
    let newest = announced.into_iter().chain(local).max_by_key(|(_, term)| *term);
    let (leader, term) = newest.unwrap_or_default();
    (leader.filter(|leader| liveness.health(*leader) == Health::Up), term)
}

requests! {
    /// Makes the leader of a group start a transfer.
    struct StepDown { group: u64 } -> ();
}

/// Starts publishing Sentinel's events, and accepts requests for a failover from other nodes.
pub(crate) fn attach(core: &Arc<Core>, node: &Node) {
    node.spawn(events::publish(Arc::downgrade(core)));
    serve_async(node, core, |core, _, StepDown { group }| async move {
        let store = core.store(GroupId(group)).ok_or("this node has no replica of the group")?;
        store.group().admin(AdminCommand::StepDown).await.map_err(|refusal| refusal.to_string())
    });
}

/// Asks a group's leader to hand over to another node. Returns once the transfer has started.
///
/// # Errors
///
/// The text of the error reply.
async fn fail_over(core: &Core, group: GroupId, leader: NodeId) -> Result<(), String> {
    let node = core.node().expect("only a cluster node knows a leader");
    let started = call(node, leader, &StepDown { group: group.0 }).await;
    started.map_err(|error| format!("NOGOODSLAVE the leader cannot hand over: {error}"))
}
