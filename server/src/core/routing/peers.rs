//! Tracks the clients of the other nodes, so that a cluster can look like one
//! server.
//!
//! Each node follows every other one with a long poll, which is answered as soon as the peer's
//! subscriptions have changed. The answer also has the peer's client ports. `PUBLISH` and `PUBSUB`
//! therefore count all subscribers without a round trip, and redirections name the right port.
//! The lists of clients and the figures of `INFO` are fetched when a command needs them, and
//! `CLIENT PAUSE` is passed on.
//!
//! Nothing here is durable or decides where data is. See `docs/format/peer-protocol.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use strandline_node::{GroupHandle, GroupId, Index, Node, NodeId, service};
use strandline_redis::clients::{Broker, Counts};
use strandline_redis::encoding::databases::DATABASE_COUNT;
use strandline_replication::cluster::{ClusterMap, Health};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::config::split_address;
use crate::core::Core;
use crate::core::stats::figures::{self, Figures};
use crate::sync::lock;

/// A long poll is answered after this time at the latest, well within the limit of a request.
const POLL_MAX: Duration = Duration::from_secs(5);
/// The pause before a peer that has not answered is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// A node pauses this long for each name that it has received, which bounds the cost of following
/// a peer whose many subscriptions keep changing.
const PAUSE_PER_NAME: Duration = Duration::from_micros(20);
/// How long a command waits for the other nodes. A frozen node is suspected by then.
pub(crate) const ANSWER_MAX: Duration = Duration::from_secs(2);

/// The ports on which a node listens for clients. A port that it does not have is 0.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Ports {
    plain: u16,
    tls: u16,
}

/// The process of a node, and the number of changes to its subscriptions.
type Version = (String, u64);

#[derive(Debug, Serialize, Deserialize)]
enum Request {
    /// Asks for an [`Update`] once it differs from `known`.
    Follow { known: Version },
    /// Asks for the lines of `CLIENT LIST`, each with whether the client is a subscriber.
    Clients,
    /// Asks for the [`KeyCounts`] of each group of this database that the node leads, and for the
    /// node's [`Figures`].
    Totals(String),
    /// Pauses writes for this many milliseconds, or ends the pause. Asks for the groups that the
    /// node leads, once their earlier writes are complete.
    Pause(u64),
    /// Asks for the commit index of this group, if the node leads it.
    Committed(u64),
    /// Asks whether the client with this id is still connected.
    HasClient(u64),
    /// Asks for the [`Names`] of those of these clients that are still connected.
    Names(BTreeSet<u64>),
    /// Asks for the disk space that moves may use beyond this many bytes, if there is any.
    Room(u64),
}

#[derive(Debug, Serialize, Deserialize)]
struct Update {
    version: Version,
    ports: Ports,
    /// The subscriptions in each database, unless they have not changed.
    subscriptions: Option<BTreeMap<String, Counts>>,
}

/// The addresses and the names of clients, by their ids.
type Names = BTreeMap<u64, (String, String)>;

/// The number of keys, and of keys that expire, in each numbered database.
pub(crate) type KeyCounts = Vec<(u64, u64)>;

/// This node's knowledge of the others.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    ports: Mutex<BTreeMap<NodeId, Ports>>,
    /// Counts the changes to the subscriptions of this node's clients.
    changes: watch::Sender<u64>,
    /// Changes when the slow log gets a command that another node has forwarded.
    unnamed: watch::Sender<()>,
}

impl Peers {
    /// Tells the other nodes about the subscriptions in `broker` from now on.
    pub(crate) fn watch(&self, broker: &Broker) {
        let changes = self.changes.clone();
        broker.on_change(move || changes.send_modify(|count| *count += 1));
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

fn own_ports(core: &Core) -> Ports {
    let config = core.config();
    Ports { plain: config.port, tls: config.tls_port }
}

/// Starts to answer the other nodes, and to follow them.
pub(crate) fn attach(core: &Arc<Core>, node: &Node) {
    lock(&core.peers.ports).insert(node.id(), own_ports(core));

    let weak = Arc::downgrade(core);
    node.serve(service::CLIENTS, move |_, request| answer(weak.clone(), request));
    node.spawn(follow_all(Arc::downgrade(core), node.clone()));
    node.spawn(complete_slow_log(Arc::downgrade(core), core.peers.unnamed.subscribe()));
}

async fn answer(core: Weak<Core>, request: Vec<u8>) -> Result<Vec<u8>, String> {
    let upgrade = || core.upgrade().ok_or("the server has stopped");

    let encoded = match postcard::from_bytes(&request).map_err(|error| error.to_string())? {
        Request::Follow { known } => {
            let mut changes = upgrade()?.peers.changes.subscribe();
            if upgrade()?.run_id == known.0 {
                let _ = timeout(POLL_MAX, changes.wait_for(|count| *count != known.1)).await;
            }
            postcard::to_stdvec(&update(&*upgrade()?, &known))
        }
        Request::Clients => {
            let clients = upgrade()?.clients.all();
            let lines = clients.iter().map(|client| {
                let is_subscribed = client.activity().is_subscribed();
                (client.line(None), is_subscribed)
            });
            postcard::to_stdvec(&lines.collect::<Vec<_>>())
        }
        Request::Totals(database) => {
            let core = upgrade()?;
            postcard::to_stdvec(&(led_keys(&core, &database), figures::all(&core)))
        }
        Request::HasClient(id) => postcard::to_stdvec(&upgrade()?.clients.sender(id).is_some()),
        Request::Room(need) => postcard::to_stdvec(&upgrade()?.room_beyond(need)),
        Request::Names(ids) => {
            let core = upgrade()?;
            let names = ids.into_iter().filter_map(|id| {
                let client = core.clients.sender(id)?;
                let name = client.identity().name.clone();
                Some((id, (client.address.to_string(), name)))
            });
            postcard::to_stdvec(&names.collect::<Names>())
        }
        Request::Committed(group) => {
            let led = upgrade()?.store(GroupId(group)).filter(|store| store.is_leader());
            let status = led.and_then(|store| store.group().status().cluster);
            postcard::to_stdvec(&status.map(|status| status.replica.committed.0))
        }
        Request::Pause(timeout_ms) => {
            let core = upgrade()?;
            core.pause.set(timeout_ms, false);
            let led = if timeout_ms == 0 { Some(Vec::new()) } else { finish_writes(&core).await };
            postcard::to_stdvec(&led.ok_or("the writes in progress have not finished")?)
        }
    };

    encoded.map_err(|error| error.to_string())
}

fn update(core: &Core, known: &Version) -> Update {
    // The version is read first, so that a change in between is sent again.
    let version = (core.run_id.clone(), *core.peers.changes.borrow());
    let subscriptions = (version != *known).then(|| {
        core.brokers().into_iter().map(|(name, broker)| (name, broker.counts())).collect()
    });
    Update { version, ports: own_ports(core), subscriptions }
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

/// Follows each node from when it enters the map. Node ids are never used again.
async fn follow_all(core: Weak<Core>, node: Node) {
    let mut maps = node.watch_map();
    let mut followed = BTreeSet::from([node.id()]);
    loop {
        let map = maps.borrow_and_update().clone();
        for peer in map.iter().flat_map(|map| map.nodes.keys()) {
            if followed.insert(*peer) {
                node.spawn(follow(core.clone(), node.clone(), *peer));
            }
        }
        if maps.changed().await.is_err() {
            return;
        }
    }
}

/// Keeps what this node knows about `peer` up to date, until the peer leaves the cluster.
async fn follow(core: Weak<Core>, node: Node, peer: NodeId) {
    let mut known = Version::default();
    // A broker exists only while it is used, and must not forget the peer's subscriptions.
    let mut brokers: Vec<Arc<Broker>> = Vec::new();

    while node.map().is_some_and(|map| map.nodes.contains_key(&peer)) {
        let request = Request::Follow { known: known.clone() };
        let update = ask::<Update>(&node, peer, &request).await;
        let Some(core) = core.upgrade() else { return };

        let mut pause = Duration::ZERO;
        let subscriptions = if let Some(update) = update {
            lock(&core.peers.ports).insert(peer, update.ports);
            known = update.version;
            update.subscriptions
        } else {
            // No message reaches the subscribers of a node that cannot be reached.
            known = Version::default();
            pause = RETRY_PAUSE;
            Some(BTreeMap::new())
        };

        if let Some(subscriptions) = subscriptions {
            let mut current = Vec::new();
            for (database, counts) in subscriptions {
                let names: usize = counts.iter().map(BTreeMap::len).sum();
                pause += PAUSE_PER_NAME * u32::try_from(names).unwrap_or(u32::MAX);
                let broker = core.broker_of(&database);
                broker.set_remote(peer.0, Some(counts));
                current.push(broker);
            }
            brokers.retain(|old| !current.iter().any(|new| Arc::ptr_eq(old, new)));
            brokers.iter().for_each(|old| old.set_remote(peer.0, None));
            brokers = current;
        }

        drop(core);
        sleep(pause).await;
    }
    brokers.iter().for_each(|broker| broker.set_remote(peer.0, None));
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
            let names = timeout(ANSWER_MAX, ask::<Names>(node, peer, &Request::Names(ids))).await;
            Some((peer, names.ok()??))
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

async fn ask<T: DeserializeOwned>(node: &Node, peer: NodeId, request: &Request) -> Option<T> {
    let request = postcard::to_stdvec(request).expect("a request is plain data");
    postcard::from_bytes(&node.request(peer, service::CLIENTS, request).await.ok()?).ok()
}

/// Returns the other nodes that are up.
pub(crate) fn running_peers(core: &Core) -> Vec<NodeId> {
    let own = core.node().map(Node::id);
    let routing = core.routing();
    let peers = routing.map().into_iter().flat_map(|map| map.nodes.keys().copied());
    peers.filter(|id| Some(*id) != own && routing.liveness().health(*id) == Health::Up).collect()
}

/// Asks the other nodes that are up, and returns the answers that arrive in time.
async fn ask_all<T: DeserializeOwned>(core: &Core, request: &Request) -> Vec<(NodeId, T)> {
    let Some(node) = core.node() else { return Vec::new() };
    let answers = running_peers(core).into_iter().map(|peer| async move {
        Some((peer, timeout(ANSWER_MAX, ask::<T>(node, peer, request)).await.ok()??))
    });
    join_all(answers).await.into_iter().flatten().collect()
}

/// Asks a node whether one of its clients is still connected. Returns `None` without an answer.
pub(crate) async fn has_client(core: &Core, peer: NodeId, id: u64) -> Option<bool> {
    timeout(ANSWER_MAX, ask(core.node()?, peer, &Request::HasClient(id))).await.ok()?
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
        let answer = timeout(ANSWER_MAX, ask(node, peer, &Request::Room(need))).await;
        Some((peer, answer.ok().flatten().unwrap_or(Some(0))))
    });
    join_all(answers).await.into_iter().flatten().collect()
}

/// Asks the leader of a group for its commit index.
pub(crate) async fn committed_by_leader(node: &Node, group: &GroupHandle) -> Option<Index> {
    let request = Request::Committed(group.id().0);
    ask::<Option<u64>>(node, group.status().leader?, &request).await?.map(Index)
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
    let answers = ask_all::<Vec<u64>>(core, &Request::Pause(timeout_ms)).await;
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
    let answers = ask_all::<Vec<(String, bool)>>(core, &Request::Clients).await;
    answers.into_iter().flat_map(|(_, lines)| lines).collect()
}

/// Adds up the keys of all groups of a database whose leaders answer, and the figures of the other
/// nodes that answer.
pub(crate) async fn totals(core: &Core, database: &str) -> (KeyCounts, Figures) {
    let request = Request::Totals(database.to_owned());
    let answers = ask_all::<(Vec<(u64, KeyCounts)>, Figures)>(core, &request).await;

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_and_updates_have_a_fixed_encoding() {
        let version = ("p".to_owned(), 7);
        let follow = Request::Follow { known: version.clone() };
        let requests = [
            follow,
            Request::Clients,
            Request::Totals("d".into()),
            Request::Pause(9),
            Request::Committed(6),
            Request::HasClient(8),
            Request::Names([3].into()),
            Request::Room(5),
        ];
        assert_eq!(
            postcard::to_stdvec(&requests).unwrap(),
            b"\0\x01p\x07\x01\x02\x01d\x03\x09\x04\x06\x05\x08\x06\x01\x03\x07\x05"
        );

        let counts = [[(b"c".to_vec(), 3)].into(), BTreeMap::new(), BTreeMap::new()];
        let subscriptions = Some([("d".to_owned(), counts)].into());
        let update = Update { version, ports: Ports { plain: 5, tls: 6 }, subscriptions };
        let expected = b"\x01p\x07\x05\x06\x01\x01\x01d\x01\x01c\x03\0\0";
        assert_eq!(postcard::to_stdvec(&update).unwrap(), expected);
    }
}
