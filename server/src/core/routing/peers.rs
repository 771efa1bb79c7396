//! Asks the other nodes about their clients, so that a cluster can look like one server.
//!
//! The lists of clients and the figures of `INFO` are fetched when a command needs them, and
//! `CLIENT PAUSE` is passed on. The client ports, which redirections need, arrive with the
//! [subscriptions](super::subscriptions).
//!
//! Nothing here is durable or decides where data is. See `docs/format/peer-protocol.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use strandline_node::{GroupHandle, GroupId, Index, Node, NodeId};
use strandline_redis::encoding::databases::DATABASE_COUNT;
use strandline_replication::cluster::{ClusterMap, Health};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::config::split_address;
use crate::core::Core;
use crate::core::stats::figures::{self, Figures};
use crate::peers::{ANSWER_MAX, Answers, Request, call, call_within, requests, serve, serve_async};
use crate::sync::lock;

/// The ports on which a node listens for clients. A port that it does not have is 0.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Ports {
    plain: u16,
    tls: u16,
}

requests! {
    /// Asks for the lines of `CLIENT LIST`, each with whether the client is a subscriber.
    struct ListClients {} -> Vec<(String, bool)>;
    /// Asks for the keys of each group of a database that the node leads, and for its figures.
    struct Totals { database: String } -> (Vec<(u64, KeyCounts)>, Figures);
    /// Pauses writes, or with 0 ends the pause. Asks for the groups that the node leads, once their
    /// earlier writes are complete.
    struct PauseWrites { timeout_ms: u64 } -> Vec<u64>;
    /// Asks for the commit index of a group, if the node leads it.
    struct Committed { group: u64 } -> Option<u64>;
    /// Asks whether a client is still connected.
    struct HasClient { id: u64 } -> bool;
    /// Asks about those of these clients that are still connected.
    struct ClientNames { ids: BTreeSet<u64> } -> Names;
    /// Asks for the disk space that moves may use beyond `need` bytes, if there is any.
    struct Room { need: u64 } -> Option<u64>;
}

/// The addresses and the names of clients, by their ids.
type Names = BTreeMap<u64, (String, String)>;

/// The number of keys, and of keys that expire, in each numbered database.
pub(crate) type KeyCounts = Vec<(u64, u64)>;

/// This node's knowledge of the others.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    ports: Mutex<BTreeMap<NodeId, Ports>>,
    /// Changes when the slow log gets a command that another node has forwarded.
    unnamed: watch::Sender<()>,
}

impl Peers {
    pub(super) fn set_ports(&self, node: NodeId, ports: Ports) {
        lock(&self.ports).insert(node, ports);
    }

    /// Starts to ask the other nodes who has sent the new commands in the slow log. A forwarded
    /// request has only the id of its client, because few requests are slow.
    pub(crate) fn name_slow_clients(&self) {
        self.unnamed.send_replace(());
    }

    /// Returns whether [`address`](Self::address) knows the ports of a node.
    pub(crate) fn knows(&self, node: NodeId) -> bool {
        lock(&self.ports).contains_key(&node)
    }

    /// Returns the address of a node for a client that uses TLS or does not. An `announced` port on
    /// which the node does not listen is translated by the network, and is left as it is.
    pub(crate) fn address(&self, node: NodeId, announced: &str, is_tls: bool) -> String {
        let Ports { plain, tls } = lock(&self.ports).get(&node).copied().unwrap_or_default();
        let (other, wanted) = if is_tls { (plain, tls) } else { (tls, plain) };
        let fits_other = split_address(announced).is_some_and(|(_, port)| port == other);
        match announced.rsplit_once(':') {
            Some((host, _)) if fits_other && wanted != 0 => format!("{host}:{wanted}"),
            _ => announced.to_owned(),
        }
    }

    /// Finds a node by its address for clients with or without TLS. `MOVED` omits the brackets of
    /// an IPv6 address.
    pub(crate) fn node_at(&self, map: &ClusterMap, address: &str) -> Option<NodeId> {
        let is_same = |own: String| own == address || own.replace(['[', ']'], "") == address;
        let mut nodes = map.nodes.iter();
        let found = nodes.find(|(id, entry)| {
            [false, true].into_iter().any(|tls| is_same(self.address(**id, &entry.address, tls)))
        });
        found.map(|(id, _)| *id)
    }
}

pub(super) fn own_ports(core: &Core) -> Ports {
    let config = core.config();
    Ports { plain: config.port, tls: config.tls_port }
}

/// Starts to answer the other nodes.
pub(crate) fn attach(core: &Arc<Core>, node: &Node) {
    core.peers.set_ports(node.id(), own_ports(core));
    node.spawn(complete_slow_log(Arc::downgrade(core), core.peers.unnamed.subscribe()));

    serve(node, core, |core, _, ListClients {}| {
        let clients = core.clients.all();
        let lines = clients.iter().map(|client| {
            let is_subscribed = client.activity().is_subscribed();
            (client.line(None), is_subscribed)
        });
        lines.collect()
    });
    serve(node, core, |core, _, HasClient { id }| core.clients.sender(id).is_some());
    serve(node, core, |core, _, ClientNames { ids }| {
        let names = ids.into_iter().filter_map(|id| {
            let client = core.clients.sender(id)?;
            let name = client.identity().name.clone();
            Some((id, (client.address.to_string(), name)))
        });
        names.collect()
    });

    serve(node, core, |core, _, Totals { database }| {
        (led_keys(core, &database), figures::all(core))
    });
    serve(node, core, |core, _, Room { need }| core.room_beyond(need));
    serve(node, core, |core, _, Committed { group }| {
        let led = core.store(GroupId(group)).filter(|store| store.is_leader())?;
        Some(led.group().status().cluster?.replica.committed.0)
    });

    serve_async(node, core, |core, _, PauseWrites { timeout_ms }| async move {
        core.pause.set(timeout_ms, false);
        let led = if timeout_ms == 0 { Some(Vec::new()) } else { finish_writes(&core).await };
        Ok(led.ok_or("the writes in progress have not finished")?)
    });
}

fn led_keys(core: &Core, database: &str) -> Vec<(u64, KeyCounts)> {
    let stores = core.stores();
    let led = stores.iter().filter(|store| store.database() == database && store.is_leader());
    led.map(|store| {
        let numbered = (0..DATABASE_COUNT).map(|number| store.redis().directory.get(number));
        (store.id().0, numbered.map(|one| (one.keys, one.expires)).collect())
    })
    .collect()
}

/// Adds the addresses and the names of the other nodes' clients to the slow log.
async fn complete_slow_log(core: Weak<Core>, mut unnamed: watch::Receiver<()>) {
    let mut first_id = 0;
    while unnamed.changed().await.is_ok()
        && let Some(core) = core.upgrade()
    {
        let since = first_id;
        let mut wanted = BTreeMap::<NodeId, BTreeSet<u64>>::new();
        for command in core.stats.slow().entries.iter().take_while(|one| one.id >= since) {
            first_id = first_id.max(command.id + 1);
            if let Some((peer, id)) = command.origin {
                wanted.entry(peer).or_default().insert(id);
            }
        }

        let node = core.node().expect("the task belongs to the node");
        let answers = wanted.into_iter().map(|(peer, ids)| async move {
            Some((peer, call_within(node, peer, &ClientNames { ids }, ANSWER_MAX).await?))
        });
        let names: BTreeMap<_, _> = join_all(answers).await.into_iter().flatten().collect();

        for command in core.stats.slow().entries.iter_mut().take_while(|one| one.id >= since) {
            let found = command.origin.and_then(|(peer, id)| names.get(&peer)?.get(&id));
            if let Some((address, name)) = found {
                command.address.clone_from(address);
                command.name.clone_from(name);
            }
        }
    }
}

/// Returns the response of a node, if it arrives in time for a command.
pub(crate) async fn ask<R: Request>(core: &Core, peer: NodeId, request: &R) -> Option<R::Response> {
    call_within(core.node()?, peer, request, ANSWER_MAX).await
}

/// Returns the other nodes that are up.
pub(crate) fn running_peers(core: &Core) -> Vec<NodeId> {
    let own = core.node().map(Node::id);
    let routing = core.routing();
    let peers = routing.map().into_iter().flat_map(|map| map.nodes.keys().copied());
    peers.filter(|id| Some(*id) != own && routing.liveness().health(*id) == Health::Up).collect()
}

/// Asks the other nodes that are up, and returns the answers that arrive in time.
pub(crate) async fn ask_all<R: Request>(core: &Core, request: &R) -> Vec<(NodeId, R::Response)> {
    Answers::gather(running_peers(core), |peer| ask(core, peer, request)).await.received
}

/// Asks a node whether one of its clients is still connected. Returns `None` without an answer.
pub(crate) async fn has_client(core: &Core, peer: NodeId, id: u64) -> Option<bool> {
    ask(core, peer, &HasClient { id }).await
}

/// Asks nodes for their [room](Core::room_beyond) beyond the bytes that each needs. Those that are
/// down are left out. One that does not answer is taken to have just what it needs.
pub(crate) async fn rooms_beyond(
    core: &Core,
    needs: Vec<(NodeId, u64)>,
) -> Vec<(NodeId, Option<u64>)> {
    let Some(node) = core.node() else { return Vec::new() };
    let running = &running_peers(core);

    let answers = needs.into_iter().map(|(peer, need)| async move {
        if peer == node.id() {
            return Some((peer, core.room_beyond(need)));
        }
        running.iter().find(|id| **id == peer)?;
        Some((peer, ask(core, peer, &Room { need }).await.unwrap_or(Some(0))))
    });
    join_all(answers).await.into_iter().flatten().collect()
}

/// Asks the leader of a group for its commit index.
pub(crate) async fn committed_by_leader(node: &Node, group: &GroupHandle) -> Option<Index> {
    call(node, group.status().leader?, &Committed { group: group.id().0 }).await.ok()?.map(Index)
}

/// Waits for the writes in progress in the groups that this node leads, and returns their ids.
pub(crate) async fn finish_writes(core: &Core) -> Option<Vec<u64>> {
    let mut stores = core.stores();
    stores.retain(|store| store.is_leader());

    let finished = join_all(stores.iter().map(|store| store.finish_writes()));
    let finished = timeout(core.write_timeout(), finished).await.ok()?;
    let ids = stores.iter().map(|store| store.id().0);
    finished.into_iter().all(|is_finished| is_finished).then(|| ids.collect())
}

/// Pauses the writes of the other nodes, or ends their pause if `timeout_ms` is 0. Returns whether
/// all running nodes have confirmed that, and for a pause, the leaders of all groups.
///
/// A leader's executor enforces the pause for the nodes that were not told. The followers are told
/// so that it outlasts a change of leader.
pub(crate) async fn pause_others(core: &Core, timeout_ms: u64) -> bool {
    let answers = ask_all(core, &PauseWrites { timeout_ms }).await;
    let has_answered = |peer: &NodeId| answers.iter().any(|(node, _)| node == peer);
    let is_known_to_all = running_peers(core).iter().all(has_answered);
    if timeout_ms == 0 || !is_known_to_all {
        return is_known_to_all;
    }

    let Some(mut paused) = finish_writes(core).await else { return false };
    paused.extend(answers.into_iter().flat_map(|(_, led)| led));
    core.routing().groups().is_some_and(|groups| groups.iter().all(|id| paused.contains(&id.0)))
}

/// Returns the lines of `CLIENT LIST` from the other nodes, each with whether it is a subscriber's.
pub(crate) async fn clients(core: &Core) -> Vec<(String, bool)> {
    let answers = ask_all(core, &ListClients {}).await;
    answers.into_iter().flat_map(|(_, lines)| lines).collect()
}

/// Adds up the keys of all groups of a database whose leaders answer, and the figures of the other
/// nodes that answer.
pub(crate) async fn totals(core: &Core, database: &str) -> (KeyCounts, Figures) {
    let answers = ask_all(core, &Totals { database: database.to_owned() }).await;

    // A deposed leader may report its group too, so the groups are collected by their ids.
    let mut groups = BTreeMap::new();
    let mut others = Figures::new();
    for (_, (led, figures)) in answers {
        groups.extend(led);
        for (name, value) in figures {
            let sum = others.entry(name).or_default();
            *sum = sum.saturating_add(value);
        }
    }
    groups.extend(led_keys(core, database));
    figures::subtract_forwarded(core, &mut others);

    let mut sums = vec![(0, 0); DATABASE_COUNT];
    for counts in groups.values() {
        for (sum, (keys, expires)) in sums.iter_mut().zip(counts) {
            *sum = (sum.0 + keys, sum.1 + expires);
        }
    }
    (sums, others)
}
