//! Several groups on one node, and requests between nodes.

use std::sync::mpsc;

use pollster::block_on;
use strandline_engine::EntryKind;
use strandline_node::{
    EntryHeader, Error, Failure, GroupHandle, GroupId, Node, NodeId, Refusal, RequestError,
};

use crate::cluster::{Cluster, Counter, PATIENCE, Writes, get, term, wait_for, wait_until};

const ECHO: u8 = 128;

/// Opens the group with this name on all nodes, and waits until each replica has taken part in it.
fn open_group(cluster: &Cluster, nodes: &[Node], name: &str) -> Vec<GroupHandle> {
    let open = |node: &Node| node.named_group(name, cluster.options.clone(), Counter).unwrap();
    let groups: Vec<GroupHandle> = nodes.iter().map(open).collect();
    for group in &groups {
        get(group, "key");
    }
    groups
}

fn command(text: &[u8]) -> Vec<u8> {
    [&EntryHeader::of_kind(EntryKind::COMMAND).encode()[..], text].concat()
}

#[test]
#[ignore = "slow"]
fn groups_on_the_same_nodes_are_independent() {
    let cluster = Cluster::new(3);
    let nodes = cluster.open_nodes();
    let [first, second] = ["default", "second"].map(|name| open_group(&cluster, &nodes, name));
    first[0].put("key", b"first").unwrap();
    second[1].put("key", b"second").unwrap();
    assert_eq!(get(&second[2], "key"), Some(b"second".to_vec()));
    assert_eq!(nodes[0].groups().keys().collect::<Vec<_>>(), [&GroupId(1), &GroupId(2)]);

    // The second group loses its majority.
    let before = term(&first[0]);
    for group in &second[..2] {
        group.close().unwrap();
    }
    assert_eq!(get(&first[0], "key"), Some(b"first".to_vec()));
    assert_eq!(term(&first[0]), before);
    let reopened = open_group(&cluster, &nodes[..1], "second");
    assert_eq!(get(&reopened[0], "key"), Some(b"second".to_vec()));
}

#[test]
#[ignore = "slow"]
fn named_groups_have_their_own_directories_and_reopen_without_a_majority() {
    let cluster = Cluster::new(2);
    let nodes = cluster.open_nodes();
    let named = |node: &Node, name| node.named_group(name, cluster.options.clone(), Counter);
    let [orders, users] = ["orders", "users"].map(|name| open_group(&cluster, &nodes, name));
    orders[0].put("key", b"order").unwrap();
    users[1].put("key", b"user").unwrap();
    assert_eq!(get(&orders[1], "key"), Some(b"order".to_vec()));
    assert!(matches!(named(&nodes[0], "no spaces"), Err(Error::Map(_))));
    for node in &nodes {
        node.close().unwrap();
    }

    let groups = cluster.dir(1).join("groups");
    assert!(["log", "state", "hard-state"].iter().all(|name| groups.join("2").join(name).exists()));
    assert!(!groups.join("1").exists());

    let reopened = [1, 2].map(|id| named(&cluster.open(id), "users").unwrap());
    assert_eq!(get(&reopened[0], "key"), Some(b"user".to_vec()));
}

#[test]
#[ignore = "slow"]
fn a_node_without_a_replica_proposes_through_its_peers() {
    let cluster = Cluster::new(3);
    let nodes = cluster.open_nodes();
    open_group(&cluster, &nodes, "default")[2].close().unwrap();
    let reply =
        wait_for(|| match block_on(nodes[2].propose_to(GroupId(1), &command(b"count"), true)) {
            Err(Failure::Refused(refusal)) if refusal.is_transient() => None,
            outcome => Some(outcome),
        });
    assert_eq!(reply, Ok(vec![1]));
    let refused = block_on(nodes[2].propose_to(GroupId(9), &command(b"count"), false));
    assert_eq!(refused, Err(Failure::Refused(Refusal::NoLeader)));
}

#[test]
fn requests_are_answered_and_notifications_arrive_in_order() {
    let cluster = Cluster::new(2);
    let nodes = cluster.open_nodes();
    let (peer, (sender, seen)) = (NodeId(2), mpsc::channel());
    let ask = |body: &[u8]| block_on(nodes[0].request(peer, ECHO, body.to_vec()));
    wait_until(|| ask(b"") == Err(RequestError::NoService(peer)));
    nodes[1].serve(ECHO, move |from, body| {
        sender.send((from, body.len())).unwrap();
        async move {
            match &body[..] {
                b"fail" => Err("no".to_owned()),
                b"hang" => std::future::pending().await,
                _ => Ok(body),
            }
        }
    });
    assert!((0..100).all(|len| nodes[0].notify(peer, ECHO, vec![0; len])));
    for len in 0..100 {
        assert_eq!(seen.recv_timeout(PATIENCE), Ok((NodeId(1), len)));
    }
    assert_eq!(ask(&vec![7; 1 << 20]), Ok(vec![7; 1 << 20]));
    assert_eq!(ask(b"fail"), Err(RequestError::Failed("no".into())));
    assert_eq!(seen.try_iter().count(), 2);

    std::thread::scope(|scope| {
        let hanging = scope.spawn(|| ask(b"hang"));
        seen.recv_timeout(PATIENCE).unwrap();
        nodes[1].close().unwrap();
        assert_eq!(hanging.join().unwrap(), Err(RequestError::Unknown(peer)));
    });
    wait_until(|| ask(b"") == Err(RequestError::Unreachable(peer)));
}
