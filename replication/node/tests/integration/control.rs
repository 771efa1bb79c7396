//! The cluster map and the heartbeats, over real sockets.

use std::net::UdpSocket;

use pollster::block_on;
use strandline_node::cluster::{ChangeError, Health, MapChange};
use strandline_node::{Error, GroupId, Node, NodeId, NodeInfo, NodeOptions};

use crate::cluster::{Cluster, get, open_node, wait_for, wait_until};
use crate::slow_link::start_slow_proxy;

fn start(size: usize) -> (Cluster, Vec<Node>) {
    let mut cluster = Cluster::new(size);
    cluster.set_secrets(true);
    let nodes = cluster.open_nodes();
    (cluster, nodes)
}

fn add(id: u64, address: &str) -> MapChange {
    MapChange::add_node(&NodeInfo::parse_peer(&format!("{id}={address}")).unwrap())
}

#[test]
fn a_joining_node_and_a_wiped_node_learn_the_map_from_their_peers() {
    let (cluster, mut nodes) = start(3);
    let _joined = cluster.open(4);
    wait_for(|| nodes[0].map()?.nodes.get(&NodeId(4))?.directory);

    // A wiped node gets a new directory id. The map must stop counting the old one as an acceptor,
    // because its Paxos promises are gone.
    let lost = nodes[2].map().unwrap().nodes[&NodeId(3)].directory;
    nodes[2].close().unwrap();
    let dir = nodes.remove(2).dir().to_owned();
    std::fs::remove_dir_all(dir).unwrap();
    let wiped = cluster.open(3);
    let map = wait_for(|| wiped.map().filter(|map| map.nodes[&NodeId(3)].directory != lost));
    assert_eq!((map.nodes.len(), map.acceptors.len()), (4, 3));
    assert!(map.acceptors.values().all(|directory| Some(*directory) != lost));
}

#[test]
fn a_removed_node_learns_of_its_removal() {
    let (cluster, nodes) = start(1);
    let joining = cluster.open(2);
    wait_for(|| joining.map()?.nodes[&NodeId(2)].directory);
    let group = GroupId::FIRST;
    let node = joining.id();
    let replica = joining.map().unwrap().groups[&group].placement_on(node).unwrap().replica;
    // A node must have no replica before it leaves. No group is open, so the test itself confirms
    // that the replica has left, as the group's leader would.
    block_on(nodes[0].change_map(MapChange::RemoveReplica { group, node })).unwrap();
    block_on(nodes[0].change_map(MapChange::ReplicaLeft { group, replica })).unwrap();
    block_on(nodes[0].change_map(MapChange::RemoveNode(node))).unwrap();
    wait_for(|| joining.map().filter(|map| map.nodes.len() == 1));
}

/// Regression: the node called itself at the other's address, and took itself for a clone.
#[test]
fn a_node_moves_to_the_address_of_a_node_that_is_down() {
    let (cluster, nodes) = start(3);
    for node in &nodes[1..] {
        node.close().unwrap();
    }

    let moved = open_node(cluster.dir(3), cluster.nodes[1].clone()).unwrap();
    wait_for(|| {
        assert_eq!(moved.fenced(), None);
        (nodes[0].map()?.nodes[&NodeId(3)].peer_address == cluster.address(2)).then_some(())
    });
}

#[test]
fn the_map_survives_a_restart_and_its_directory_is_locked() {
    let (cluster, nodes) = start(1);
    let map = block_on(nodes[0].change_map(add(2, cluster.address(2)))).unwrap();
    let second = NodeOptions { listen: Some("127.0.0.1:0".into()), ..cluster.nodes[0].clone() };
    assert!(open_node(cluster.dir(1), second).unwrap_err().to_string().contains("is locked"));
    nodes[0].close().unwrap();
    assert_eq!(cluster.open(1).map(), Some(map));
}

#[test]
fn a_node_on_another_machine_cannot_be_added_without_authentication() {
    let cluster = Cluster::new(1);
    let node = cluster.open(1);
    let error = block_on(node.change_map(add(2, "10.0.0.2:7101"))).unwrap_err();
    assert!(matches!(error, Error::Map(ChangeError::Refused(_))), "{error}");
}

#[test]
#[ignore = "slow"]
fn every_node_learns_the_leader_and_that_a_closed_node_is_down() {
    let (cluster, nodes) = start(3);
    let groups = [0, 1, 2].map(|at| cluster.group(&nodes[at]));
    get(&groups[2], "key");
    // Without a replica, the last node can learn the leader only from heartbeats.
    groups[2].close().unwrap();
    wait_for(|| {
        let leader = nodes[2].liveness().leaders.get(&GroupId::FIRST)?.node;
        groups[..2].iter().all(|group| group.status().leader == Some(leader)).then_some(())
    });
    nodes[2].close().unwrap();
    wait_until(|| nodes[0].liveness().health(NodeId(3)) == Health::Down);
}

/// Node 2 listens behind a TCP proxy, so the datagrams for it arrive at the test's socket.
#[test]
fn forged_replayed_and_malformed_datagrams_are_counted_and_have_no_effect() {
    let mut cluster = Cluster::new(2);
    let hidden = start_slow_proxy(cluster.address(2)).unwrap();
    let socket = UdpSocket::bind(cluster.address(2)).unwrap();
    cluster.nodes[1].listen = Some(hidden.to_string());
    cluster.set_secrets(true);
    let nodes = cluster.open_nodes();

    let [one, two] = &nodes[..] else { panic!("there are two founders") };
    let mut buffer = [0; 2000];
    socket.set_read_timeout(Some(crate::cluster::PATIENCE)).unwrap();
    let len = socket.recv(&mut buffer).unwrap();
    let genuine = &buffer[..len];
    let send = |bytes: &[u8]| assert_eq!(socket.send_to(bytes, hidden).unwrap(), bytes.len());

    send(genuine);
    wait_until(|| two.datagram_stats().received == 1);
    one.close().unwrap();
    wait_until(|| two.liveness().health(NodeId(1)) != Health::Up);

    // Byte 12 starts the counter. Send one replay, two datagrams whose tags no longer match, and
    // three malformed ones. None may make the closed node look alive.
    let mut later = genuine.to_vec();
    later[12] += 1;
    for bytes in [genuine, &later, &genuine[..len - 1], b"", b"PING\r\n", &[0; 1500]] {
        send(bytes);
    }
    let stats = wait_for(|| Some(two.datagram_stats()).filter(|stats| stats.malformed == 3));
    assert_eq!((stats.received, stats.replayed, stats.forged), (1, 1, 2));
    assert_ne!(two.liveness().health(NodeId(1)), Health::Up);
}
