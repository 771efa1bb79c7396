//! Forms a cluster from empty nodes with `CLUSTER MEET`.
//!
//! A node with `cluster-enabled yes` and no `cluster` setting starts without a cluster. It only
//! remembers the slots that it is told to claim. It gets the next free node id, unless `node-id` is
//! set, and becomes a member in one of two ways:
//!
//! - It **founds** a cluster of one when it has claimed all slots, or when another such node asks it
//!   for admission.
//! - It **joins** by asking a member to add it, with its slots, to the cluster map.
//!
//! Either way it saves its place in a file first, and then opens its [`Node`]. Two clusters are
//! never merged, so no data can be lost by meeting.

mod handshake;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use strandline_client::Login;
use strandline_node::clock::Randomness;
use strandline_node::{Node, NodeId, NodeInfo, NodeList, NodeOptions, Secret};
use strandline_redis::commands::table;
use strandline_redis::resp::{Args, Reply};
use strandline_redis::session::OwnedArgs;
use strandline_replication::cluster::{
    ClusterMap, DEFAULT_DATABASE, MapChange, NodeEntry, RoleChange, SlotSet,
};

use self::handshake::{Request, Response};
use super::credentials;
use crate::config::{ClusterRole, Config, split_address};
use crate::error;
use crate::net::{self, is_public};
use crate::state::client::Client;
use crate::state::cluster::Forming;
use crate::state::cluster::membership_file::{Member, Membership, NAME_LEN};
use crate::state::{Server, auth};

pub(crate) use self::handshake::Challenge;

/// As in Redis, the peer port is this much higher than the client port by default.
const PEER_PORT_OFFSET: u32 = 10_000;
/// How long `CLUSTER MEET` keeps trying while one of the nodes is busy with another one.
const BUSY_MAX: Duration = Duration::from_secs(30);

const NEEDS_SECRET: &str = "nodes on different machines must authenticate each other; give all of \
     them the same --cluster-secret-file";
const NEEDS_LOGIN: &str = "it requires a password; log in as a user who may run CLUSTER MEET on \
     both nodes, or give all nodes the same --cluster-secret-file";
const NEEDS_CERTIFICATES: &str =
    "only one of the nodes has a cluster-tls-cert; give a certificate to both or to neither";

/// The reason for a failure, without an error code.
type Result<T = ()> = std::result::Result<T, String>;

/// Opens the node of a server that has founded or joined a cluster. It does nothing otherwise.
pub(crate) fn resume(server: &Arc<Server>) -> error::Result<()> {
    let Some(forming) = server.forming() else { return Ok(()) };
    let membership = forming.get();
    let Some(member) = &membership.member else { return Ok(()) };
    let config = server.config().clone();
    if fixed_id(&config).is_some_and(|id| id != member.node) {
        let reason = format!("this directory has joined its cluster as node {}", member.node);
        return Err(config.invalid("node-id", reason).into());
    }
    let joined = NodeList::parse(member.node, &member.nodes).map_err(error::Error::Cluster)?;

    // The settings may give the node another address than the one with which it has joined.
    let host = split_address(&joined.own().address).map_or("", |(host, _)| host);
    let announced = own_entry(server, host).map_err(|reason| config.invalid("port", reason))?;
    let own = NodeInfo { is_witness: joined.own().is_witness, ..announced.info(joined.own) };
    let list = joined.all().map(|node| if node.id == own.id { &own } else { node }.to_string());
    let list = list.collect::<Vec<_>>().join(",");
    let mut nodes = NodeList::parse(member.node, &list).map_err(error::Error::Cluster)?;
    nodes.cluster.0 = member.cluster;

    let mut options =
        NodeOptions::with_nodes(nodes.clone()).join(!member.is_founder).mode(config.mode());
    if member.is_founder {
        options = options.founding(founding_map(&config, &nodes, &membership));
    }
    let options = credentials::add(options, &config)?;
    let listen = peer_listen(&config, &own.peer_address)?;
    let node = Node::open(&config.dir, options.listen(listen.to_string()))?;
    let known = node.map().and_then(|map| Some(map.nodes.get(&own.id)?.info(own.id)));
    if let Some(known) = known.filter(|known| *known != own) {
        tracing::warn!(
            "the cluster knows this node as {known}; to record its new address, run `strandline \
             cluster add {own}` on another node"
        );
    }
    (forming.attach)(server, node)
}

fn founding_map(config: &Config, nodes: &NodeList, membership: &Membership) -> ClusterMap {
    let mut map = ClusterMap::founding_without_slots(nodes, config.cluster_copies);
    let entry = map.nodes.get_mut(&nodes.own).expect("the founder is listed");
    (entry.name, entry.is_proxy) =
        (membership.name.clone(), config.cluster_role == ClusterRole::Proxy);
    if membership.slots.is_empty() {
        return map;
    }
    let (database, slots) = (DEFAULT_DATABASE.to_owned(), membership.slots.clone());
    let add = RoleChange::AddSlots { database, node: nodes.own, slots, avoid: BTreeSet::new() };
    // This is refused only if the role has been changed to one without slots.
    let with_slots = map.apply(&MapChange::Role(add)).ok().flatten();
    ClusterMap { version: map.version, ..with_slots.unwrap_or(map) }
}

/// Returns the address on which the node listens for peers. Its port can differ from the announced
/// one, for example in a container.
fn peer_listen(config: &Config, announced: &str) -> error::Result<SocketAddr> {
    let mut address = net::peer_address(config, announced)?;
    if config.peer_listen.is_none() && config.cluster_announce_bus_port != 0 {
        address.set_port(u16::try_from(peer_port(config, config.port)).unwrap_or(0));
    }
    Ok(address)
}

/// Returns the peer port that goes with a client port. The default can be too high for a port.
fn peer_port(config: &Config, port: u16) -> u32 {
    match config.cluster_port {
        0 => u32::from(port) + PEER_PORT_OFFSET,
        given => given.into(),
    }
}

/// Returns the entry under which this node announces itself. `host` is the address at which others
/// reach it, unless the settings name one.
pub(crate) fn own_entry(server: &Server, host: &str) -> Result<NodeEntry> {
    let config = server.config();
    let announced = |given: u16, otherwise: u32| if given == 0 { otherwise } else { given.into() };
    let host = config.cluster_announce_ip.as_deref().unwrap_or(host);
    let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
    let bound = server.addresses().first().map_or(0, |address| address.port());
    let port = announced(config.cluster_announce_port, bound.into());
    let peer_port = announced(config.cluster_announce_bus_port, peer_port(&config, bound));
    let info = NodeInfo::parse(&format!("1={host}:{port}@{peer_port}")).map_err(|_| {
        format!(
            "{host}:{port} with the peer port {peer_port} is not an address; set --cluster-port"
        )
    })?;
    Ok(NodeEntry {
        address: info.address,
        peer_address: info.peer_address,
        is_witness: config.cluster_role == ClusterRole::Witness,
        is_proxy: config.cluster_role == ClusterRole::Proxy,
        name: server.forming().map(|forming| forming.get().name).unwrap_or_default(),
        ..NodeEntry::default()
    })
}

/// Like [`own_entry`], and checks that the node could open with that entry.
fn usable_entry(server: &Server, ip: IpAddr) -> Result<NodeEntry> {
    let entry = own_entry(server, &ip.to_canonical().to_string())?;
    if secret(server)?.is_none() && !entry.info(NodeId(1)).is_loopback() {
        return Err(NEEDS_SECRET.into());
    }
    let listen = peer_listen(&server.config(), &entry.peer_address).map_err(|it| it.to_string())?;
    TcpListener::bind(listen).map_err(|error| {
        format!("cannot listen on {listen} for peers: {error}; choose a free --cluster-port")
    })?;
    Ok(entry)
}

fn secret(server: &Server) -> Result<Option<Secret>> {
    server.config().cluster_secret().map_err(|error| error.to_string())
}

/// Returns the setting `node-id`. A node with a certificate needs it, because that names an id.
fn fixed_id(config: &Config) -> Option<u64> {
    Some(config.node_id).filter(|id| *id != 0)
}

fn has_certificate(config: &Config) -> bool {
    config.cluster_tls_cert.is_some()
}

/// Runs `work` on a thread that may block. It finishes even if the client disconnects.
async fn blocking<T: Send + 'static>(
    server: &Arc<Server>,
    work: impl FnOnce(&Arc<Server>) -> Result<T> + Send + 'static,
) -> Result<T> {
    let server = server.clone();
    tokio::task::spawn_blocking(move || work(&server)).await.map_err(|error| error.to_string())?
}

/// Saves the node's place in a cluster and opens it. The caller holds the turn.
fn become_member(server: &Arc<Server>, forming: &Forming, member: Member) -> Result {
    tracing::info!(node = member.node, cluster = member.cluster, "this node is now a member");
    forming.change(|membership| membership.member = Some(member))?;
    resume(server).map_err(|error| format!("{error}; correct that, and restart this node"))
}

/// Makes the node the only member of a new cluster. The caller holds the turn.
fn become_founder(server: &Arc<Server>, forming: &Forming, ip: IpAddr) -> Result {
    let node = fixed_id(&server.config()).unwrap_or(1);
    let nodes = usable_entry(server, ip)?.info(NodeId(node)).to_string();
    NodeList::parse(node, &nodes).map_err(|error| error.to_string())?;

    // The id fits a JSON number and a TOML integer.
    let cluster = (Randomness::new().draw() >> 11).max(2);
    become_member(server, forming, Member { node, cluster, nodes, is_founder: true })
}

/// Founds a cluster of one, unless the node is a member already. `ip` is an address of this node.
/// Returns false if another change of its membership is in progress.
pub(crate) async fn found(server: &Arc<Server>, ip: IpAddr) -> Result<bool> {
    let Some(forming) = server.forming().filter(|_| server.node().is_none()) else {
        return Ok(true);
    };
    if forming.turn.try_lock().is_err() {
        return Ok(false);
    }
    blocking(server, move |server| {
        let forming = server.forming().expect("it was found above");
        let Ok(_turn) = forming.turn.try_lock() else { return Ok(false) };
        if forming.get().member.is_none() {
            become_founder(server, forming, ip)?;
        }
        Ok(true)
    })
    .await
}

/// `CLUSTER MEET`: puts this node and the one at the client address `address` into one cluster.
/// Returns the name of that node. Without a cluster secret, `login` is presented to it.
pub(crate) async fn meet(
    server: &Arc<Server>,
    address: String,
    login: Option<Login>,
) -> Result<String> {
    let met = blocking(server, move |server| {
        let started = Instant::now();
        while started.elapsed() < BUSY_MAX && !server.shutdown.is_asked() {
            let met = try_to_meet(server, &address, login.as_ref());
            if let Some(name) = met.map_err(|reason| format!("cannot meet {address}: {reason}"))? {
                return Ok(name);
            }
            // Two nodes that meet each other at the same time must not keep colliding.
            std::thread::sleep(Duration::from_millis(10 + Randomness::new().draw() % 100));
        }
        Err(format!("{address} or this node is busy with another CLUSTER MEET; try again"))
    });
    met.await
}

/// Makes one attempt. Returns `None` if one of the nodes is busy.
fn try_to_meet(server: &Arc<Server>, given: &str, login: Option<&Login>) -> Result<Option<String>> {
    let secret = secret(server)?;
    let address = handshake::resolve(given).map_err(|error| error.to_string())?;
    if secret.is_none() && is_public(address.ip()) {
        return Err(NEEDS_SECRET.into());
    }
    // Without a secret, only the address that was just checked may be used. With one, the name is
    // kept, because a certificate may have to match it.
    let target = if secret.is_some() { given.to_owned() } else { address.to_string() };
    let config = server.config().clone();
    let call = |request| match handshake::call(&config, &target, secret.as_ref(), login, &request) {
        Ok(Response::Refused(reason)) => Err(reason),
        response => response.map_err(|error| error.to_string()),
    };
    let Response::Described { name, is_member, id: other_id, has_certificate: uses_tls } =
        call(Request::Describe)?
    else {
        return Ok(None);
    };
    if uses_tls != has_certificate(&config) {
        return Err(NEEDS_CERTIFICATES.into());
    }

    if let Some(node) = server.node() {
        // A node that has just joined gets the map a moment later.
        let Some(map) = node.map() else { return Ok(None) };
        if map.node_named(&name).is_some() {
            return Ok(Some(name));
        }
        if is_member {
            return Err(format!(
                "it belongs to another cluster, and clusters are never merged; to discard its data, \
                 restart it with an empty directory (node {name})"
            ));
        }

        let ip = local_ip(server, address)?;
        tokio::runtime::Handle::current().block_on(leave_loopback(server, ip))?;
        let map = node.map().unwrap_or(map);
        let own = map.nodes.get(&node.id()).ok_or("this node has been removed from its cluster")?;
        let joined = call(Request::Invite { address: own.address.clone() })?;
        return Ok(matches!(joined, Response::Joined).then_some(name));
    }
    let forming = server.forming().expect("a node without a cluster is forming");
    let Ok(_turn) = forming.turn.try_lock() else { return Ok(None) };
    let membership = forming.get();
    if membership.name == name || membership.member.is_some() {
        return Ok(Some(name).filter(|name| *name == membership.name));
    }

    // Nodes join in the order of their ids, so the lower one founds. The next attempt invites.
    let (id, ip) = (fixed_id(&config), local_ip(server, address)?);
    if !is_member && id.is_some() && id == other_id {
        return Err("both nodes have the same node-id".into());
    }
    if !is_member && id.is_some_and(|id| other_id.is_none_or(|other| id < other)) {
        return become_founder(server, forming, ip).map(|()| None);
    }

    let entry = Box::new(usable_entry(server, ip)?);
    let Response::Admitted(member) = call(Request::Admit { id, entry, slots: membership.slots })?
    else {
        return Ok(None);
    };
    become_member(server, forming, member).map(|()| Some(name))
}

/// Returns an address at which the node at `other` can reach this one.
fn local_ip(server: &Server, other: SocketAddr) -> Result<IpAddr> {
    let any = if other.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    // Connecting a UDP socket only consults the routing table.
    let routed = UdpSocket::bind(any)
        .and_then(|socket| socket.connect(other).and_then(|()| socket.local_addr()))
        .map_err(|error| error.to_string())?
        .ip();
    let bound: Vec<IpAddr> = server.addresses().iter().map(SocketAddr::ip).collect();
    let is_bound = bound.iter().any(|ip| ip.is_unspecified() || *ip == routed);
    let similar = bound.into_iter().find(|ip| is_public(*ip) == is_public(routed));
    Ok(similar.filter(|_| !is_bound).unwrap_or(routed))
}

/// The connection on which another node has sent `HANDSHAKE`.
pub(crate) struct Caller<'a> {
    pub(crate) client: &'a Client,
    pub(crate) login: &'a auth::Login,
    /// The arguments of its `AUTH`.
    pub(crate) credentials: Option<Login>,
    /// Set between its two `HANDSHAKE` commands.
    pub(crate) challenge: &'a mut Option<Challenge>,
}

/// `HANDSHAKE`, which another node sends while it executes `CLUSTER MEET`.
pub(crate) async fn handshake(
    server: &Arc<Server>,
    caller: Caller<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    if !server.is_sharded(DEFAULT_DATABASE) {
        return Err("it has cluster support disabled; start it with --cluster-enabled yes".into());
    }
    let Some(challenge) = caller.challenge.take() else {
        *caller.challenge = Some(Challenge::begin(args, reply)?);
        return Ok(());
    };
    let secret = secret(server)?;
    if secret.is_none() && is_public(caller.client.address.ip()) {
        return Err(NEEDS_SECRET.into());
    }
    if secret.is_none() && !may_meet(caller.login) {
        return Err(NEEDS_LOGIN.into());
    }
    let response = match challenge.open(secret.as_ref(), args)? {
        Request::Describe => describe(server),
        Request::Admit { id, entry, slots } => {
            admit(server, caller.client.local_address.ip(), id.map(NodeId), *entry, slots).await
        }
        // If it has joined another cluster meanwhile, meeting reports that.
        Request::Invite { address } => {
            meet(server, address, caller.credentials).await.map(|_| Response::Joined)
        }
    };
    challenge.answer(secret.as_ref(), &response.unwrap_or_else(Response::Refused), reply);
    Ok(())
}

/// Returns whether the caller has logged in as a user that could send `CLUSTER MEET` itself.
fn may_meet(login: &auth::Login) -> bool {
    let cluster = table::COMMANDS.iter().find(|command| command.name == "cluster");
    let cluster = cluster.expect("CLUSTER is in the table");
    let args = OwnedArgs::new([&b"cluster"[..], b"meet"]);
    table::client_name(cluster).is_some()
        && login.is_authenticated()
        && login.check(cluster, args.args(), 0).is_ok()
}

/// Makes the only node of a cluster announce `ip` in place of a loopback address. It has one if
/// its slots were assigned over localhost, before it was known where its peers would be.
async fn leave_loopback(server: &Arc<Server>, ip: IpAddr) -> Result {
    let (Some(forming), Some(node)) = (server.forming(), server.node()) else { return Ok(()) };
    let Some(map) = node.map().filter(|map| map.nodes.len() == 1) else { return Ok(()) };
    let entry = own_entry(server, &ip.to_canonical().to_string())?;
    let info = entry.info(node.id());
    let is_pinned = map.nodes.iter().any(|(id, own)| own.info(*id).is_loopback());
    if !is_pinned || info.is_loopback() {
        return Ok(());
    }

    // The peer port was bound when the cluster was founded, and follows only a wildcard.
    let listen = peer_listen(&server.config(), &map.nodes[&node.id()].peer_address);
    if !is_public(listen.map_err(|error| error.to_string())?.ip()) {
        return Err(format!(
            "node {} listens for peers only on loopback; restart it with --peer-listen",
            entry.address
        ));
    }

    // The file comes first: if the map is not changed, the next MEET repeats both steps.
    let _turn =
        forming.turn.try_lock().map_err(|_| "another CLUSTER MEET is running; try again")?;
    forming.change(|membership| {
        membership.member.iter_mut().for_each(|member| member.nodes = info.to_string());
    })?;
    let change = MapChange::AddNode { id: node.id(), entry };
    node.change_map(change).await.map(drop).map_err(|error| error.to_string())
}

fn describe(server: &Server) -> Result<Response> {
    let Some(name) = own_name(server) else { return Ok(Response::Busy) };
    let (is_member, config) = (server.node().is_some(), server.config());
    let (id, has_certificate) = (fixed_id(&config), has_certificate(&config));
    Ok(Response::Described { name, is_member, id, has_certificate })
}

/// Returns this node's name, unless it is still waiting for its first cluster map.
pub(crate) fn own_name(server: &Server) -> Option<String> {
    let from_map = || {
        let node = server.node()?;
        Some(node.map()?.nodes.get(&node.id())?.name.clone())
    };
    server.forming().map(|forming| forming.get().name).or_else(from_map)
}

async fn admit(
    server: &Arc<Server>,
    ip: IpAddr,
    id: Option<NodeId>,
    entry: NodeEntry,
    slots: SlotSet,
) -> Result<Response> {
    if let Some(forming) = server.forming().filter(|_| server.node().is_none())
        && let Some(slot) = forming.get().slots.intersection(&slots).iter().next()
    {
        return Err(format!("Slot {slot} is already busy"));
    }
    let info = NodeInfo::parse(&entry.info(NodeId(1)).to_string()).map_err(|it| it.to_string())?;
    if info != entry.info(NodeId(1)) || entry.name.len() != NAME_LEN * 2 {
        return Err("the description of the node is malformed".into());
    }
    if secret(server)?.is_none() && !info.is_loopback() {
        return Err(NEEDS_SECRET.into());
    }
    let has_founded = found(server, ip).await?;
    let Some(node) = server.node().filter(|node| has_founded && node.map().is_some()) else {
        return Ok(Response::Busy);
    };
    leave_loopback(server, ip).await?;

    let (name, avoid) = (entry.name.clone(), node.liveness().suspected.clone());
    let change = MapChange::Role(RoleChange::Join { id, entry, slots, avoid });
    let map = node.change_map(change).await.map_err(|error| error.to_string())?;
    let id = map.node_named(&name).ok_or("the node was removed again")?;
    let nodes: Vec<String> = map.nodes.iter().map(|(id, one)| one.info(*id).to_string()).collect();
    let (cluster, nodes) = (map.cluster.0, nodes.join(","));
    Ok(Response::Admitted(Member { node: id.0, cluster, nodes, is_founder: false }))
}
