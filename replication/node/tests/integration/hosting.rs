//! Replicas that follow the cluster map: opening, reopening, rebuilding and deleting them.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use pollster::block_on;
use strandline_node::cluster::{DatabaseChange, MapChange};
use strandline_node::{Application, GroupHandle, GroupId, Hosted, Node, NodeId, StorageError};

use crate::cluster::{Cluster, Counter, Stub, Writes, get, wait_for, wait_until};

fn hosted(machine: impl Application + 'static) -> Hosted {
    Hosted { machine: Box::new(machine), on_change: Box::new(|_| {}) }
}

/// Makes a node host the groups of the map and take part in repairs.
fn host(cluster: &Cluster, node: Node) -> Node {
    node.host_groups(cluster.options.clone(), |_, _| hosted(Counter)).unwrap();
    node.start_planner(String::new(), |_| Vec::new()).unwrap();
    node
}

fn create_database(node: &Node, name: &str, copies: u8) -> GroupId {
    let (nodes, avoid) = (BTreeSet::new(), BTreeSet::new());
    let create =
        DatabaseChange::Create { name: name.into(), is_sharded: false, copies, nodes, avoid };
    let map = wait_for(|| block_on(node.change_map(MapChange::Database(create.clone()))).ok());
    map.groups_of(name).next().unwrap().0
}

/// Waits until `group` has three voters, none of them on `absent`, and returns their nodes.
fn wait_for_voters(group: &GroupHandle, absent: NodeId) -> Vec<NodeId> {
    wait_for(|| {
        let status = group.status().cluster?.replica;
        let nodes: Vec<_> = status.membership.voters().into_iter().map(NodeId::hosting).collect();
        (nodes.len() == 3 && !nodes.contains(&absent) && !status.is_changing).then_some(nodes)
    })
}

#[test]
#[ignore = "slow"]
fn a_dead_nodes_replica_is_rebuilt_elsewhere_and_deleted_when_it_returns() {
    let mut cluster = Cluster::new(4);
    for node in &mut cluster.nodes {
        node.settings.balancing.rebuild_after_ms = 1000;
    }
    let mut nodes: Vec<_> =
        cluster.open_nodes().into_iter().map(|node| host(&cluster, node)).collect();
    let id = create_database(&nodes[0], "orders", 3);
    let group = wait_for(|| nodes[1].hosted(id));
    group.put("key", b"value").unwrap();
    assert_eq!(wait_for_voters(&group, NodeId(4)), [1, 2, 3].map(NodeId));
    assert_eq!(get(&wait_for(|| nodes[2].hosted(id)), "key"), Some(b"value".to_vec()));

    // The first node also runs the planner, so another must take that over.
    nodes[0].close().unwrap();
    wait_for_voters(&group, NodeId(1));
    assert_eq!(get(&wait_for(|| nodes[3].hosted(id)), "key"), Some(b"value".to_vec()));
    let ordinary = nodes[1].map().unwrap().groups[&GroupId::FIRST].replicas.len();
    assert_eq!(ordinary, 4, "the default database of an ordinary cluster is left alone");

    let dir = id.dir(nodes[0].dir());
    assert!(dir.exists());
    nodes[0] = host(&cluster, cluster.open(1));
    wait_until(|| !dir.exists() && nodes[0].hosted(id).is_none());

    // A drained node hands its replica on, leaves the cluster and keeps its files.
    block_on(nodes[0].change_map(MapChange::Drain { node: NodeId(4), is_draining: true })).unwrap();
    wait_for(|| (!nodes[1].map()?.nodes.contains_key(&NodeId(4))).then_some(()));
    wait_for_voters(&group, NodeId(4));
    assert_eq!(get(&wait_for(|| nodes[0].hosted(id)), "key"), Some(b"value".to_vec()));
    assert!(id.dir(nodes[3].dir()).exists());
    for node in &nodes {
        node.close().unwrap();
    }
}

#[test]
fn a_failed_deletion_is_retried_without_a_new_map() {
    let cluster = Cluster::new(1);
    let node = cluster.open(1);
    let group = node.named_group("orders", cluster.options.clone(), Counter).unwrap();
    // A new replica changes the map to bind its id to its directory. It has done so once it accepts
    // writes.
    for group in [&cluster.group(&node), &group] {
        group.put("key", b"value").unwrap();
    }
    group.close().unwrap();
    let change = DatabaseChange::Drop { name: "orders".into(), last_group: group.id().0 };
    let map = block_on(node.change_map(MapChange::Database(change))).unwrap();

    // A plain file with the name that the directory must get makes the first attempt fail.
    let dir = group.id().dir(node.dir());
    drop(group);
    let obstacle = dir.with_extension("deleted");
    std::fs::write(&obstacle, b"").unwrap();
    node.host_groups(cluster.options.clone(), |_, _| hosted(Counter)).unwrap();
    assert!(dir.exists());

    std::fs::remove_file(&obstacle).unwrap();
    wait_until(|| !dir.exists() && !obstacle.exists());
    assert_eq!(node.map().unwrap().version, map.version);
    assert_eq!(node.groups().len(), 1, "the node keeps no file of the deleted group open");
    node.close().unwrap();
}

/// Regression: the next process knew nothing of the group, and deleted its replica.
#[test]
fn a_replica_whose_group_has_ended_just_before_a_crash_is_set_aside() {
    let cluster = Cluster::new(1);
    let node = cluster.open(1);
    let group = node.named_group("orders", cluster.options.clone(), Counter).unwrap();
    group.put("key", b"value").unwrap();
    group.close().unwrap();

    // The node saves the map without the group, but does not act on it.
    let change = DatabaseChange::Drop { name: "orders".into(), last_group: group.id().0 };
    block_on(node.change_map(MapChange::Database(change))).unwrap();
    let dir = group.id().dir(node.dir());
    drop(group);
    node.close().unwrap();
    drop(node);

    let node = cluster.open(1);
    node.host_groups(cluster.options.clone(), |_, _| hosted(Counter)).unwrap();
    wait_until(|| !dir.exists());
    assert!(dir.with_extension("aside-1").exists());
    node.close().unwrap();
}

/// Regression: after a restart, a leaving node took such a replica for redundant.
#[test]
fn a_leaving_node_gives_up_the_replica_of_a_deleted_group_only_if_it_has_seen_the_end() {
    for restarts in [false, true] {
        let cluster = Cluster::new(2);
        let mut nodes = cluster.open_nodes();
        let open = |node: &Node| node.named_group("orders", cluster.options.clone(), Counter);
        let groups: Vec<_> = nodes.iter().map(|node| open(node).unwrap()).collect();
        groups[1].put("key", b"value").unwrap();
        let id = groups[1].id();
        for group in groups {
            group.close().unwrap();
        }

        let mut leaving = nodes.pop().unwrap();
        let drain = MapChange::Drain { node: leaving.id(), is_draining: true };
        let end = DatabaseChange::Drop { name: "orders".into(), last_group: id.0 };
        for change in [drain, MapChange::Database(end)] {
            block_on(leaving.change_map(change)).unwrap();
        }
        if restarts {
            leaving.close().unwrap();
            leaving = cluster.open(2);
        }

        let dir = id.dir(leaving.dir());
        leaving.host_groups(cluster.options.clone(), |_, _| hosted(Counter)).unwrap();
        wait_until(|| !dir.exists());
        assert_eq!(dir.with_extension("aside-1").exists(), restarts);
        for node in [&leaving, &nodes[0]] {
            node.close().unwrap();
        }
    }
}

/// Fails on every command: with a panic if the command says so, and otherwise with an error.
fn fail(command: &[u8]) -> Result<(), StorageError> {
    assert_ne!(command, b"panic");
    Err(StorageError::Stopped { reason: "a temporary fault".into() })
}

#[test]
#[ignore = "slow"]
fn a_failed_replica_is_reopened_alone_unless_it_has_panicked() {
    let cluster = Cluster::new(1);
    let (node, opened) = (cluster.open(1), Arc::new(Mutex::new(Vec::new())));
    let log = opened.clone();
    let factory = move |id, _: &_| {
        let mut log = log.lock().unwrap();
        let is_first = !log.contains(&id);
        log.push(id);
        let failing = Stub { keyspaces: Vec::new(), apply: fail };
        if is_first { hosted(failing) } else { hosted(Counter) }
    };
    node.host_groups(cluster.options.clone(), factory).unwrap();
    let [panics, fails] = ["panics", "fails"].map(|name| create_database(&node, name, 1));
    for (id, command) in [(panics, &b"panic"[..]), (fails, b"count")] {
        let group = wait_for(|| node.hosted(id));
        group.execute(command).unwrap_err();
        wait_for(|| group.status().cluster.filter(|status| status.has_stopped));
    }
    // The reopened replica runs `Counter`. It first replays the command that failed, so this is the
    // second. The factory must have been called twice for this group only.
    assert_eq!(wait_for(|| node.hosted(fails)?.execute(b"count").ok()), [2]);
    assert_eq!(*opened.lock().unwrap(), [GroupId::FIRST, panics, fails, fails]);
    assert!(node.hosted(panics).unwrap().status().cluster.unwrap().has_panicked);
    // The groups that failed report their errors again here.
    let _ = node.close();
}
