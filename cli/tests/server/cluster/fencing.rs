//! A node that has evidence of being wrong stops serving, and the rightful nodes go on.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::harness::{Cluster, await_member, node_list};
use crate::common::process::{assert_has, await_true, copy_directory, own_port};
use crate::common::relay::{pass_through, relay};

fn start() -> Cluster {
    let cluster = Cluster::start(3);
    cluster.await_answer(0, "set a 1", "OK");
    cluster.await_well(0);
    cluster
}

/// Checks that a node refuses clients, says why, and does not start again.
fn assert_fenced(cluster: &mut Cluster, index: usize) {
    let status = cluster.await_summary(index, "This node is fenced: ");
    assert_has(status["problems"].to_string(), "node-fenced");
    for command in ["get a", "set a 0"] {
        assert_has(cluster.client(index).ask(command), "-CLUSTERDOWN");
    }
    let (code, text) = cluster.admin(index, "status");
    assert!(code == 1 && text.starts_with("This node is fenced: "), "{text}");

    cluster.kill(index);
    assert_has(cluster.refused_start(index), "FENCED");
}

/// Checks that the three founders work at their own addresses.
fn assert_undisturbed(cluster: &Cluster) {
    cluster.await_well(0);
    let status = cluster.status(0);
    for index in 0..3 {
        cluster.await_answer(index, "set b 1", "OK");
        let address = format!("127.0.0.1:{}", cluster.ports[index]);
        assert_eq!(status["nodes"][index]["address"], address);
    }
}

#[test]
#[ignore = "slow"]
fn a_directory_that_was_rolled_back_is_fenced_until_it_is_emptied() {
    let mut cluster = start();
    let earlier = cluster.dir.0.join("earlier");
    cluster.kill(2);
    copy_directory(&cluster.data(2), &earlier);
    cluster.restart(2);
    cluster.await_well(0);

    // Each round that reaches a peer's file takes longer than the nodes need to exchange positions.
    let positions = cluster.data(0).join("peer-positions");
    for _ in 0..3 {
        let before = fs::read(&positions).ok();
        await_true("newer positions", || {
            cluster.await_answer(2, "set a 2", "OK");
            fs::read(&positions).ok() != before
        });
    }

    cluster.kill(2);
    fs::remove_dir_all(cluster.data(2)).unwrap();
    fs::rename(&earlier, cluster.data(2)).unwrap();
    cluster.restart(2);
    assert_fenced(&mut cluster, 2);

    cluster.wipe(2);
    cluster.await_answer(2, "get a", "2");
    assert_undisturbed(&cluster);
}

#[test]
#[ignore = "slow"]
fn a_clone_of_a_running_node_is_fenced() {
    let mut cluster = start();
    let clone = cluster.prepare_another();
    cluster.kill(2);
    copy_directory(&cluster.data(2), &cluster.data(clone));
    cluster.restart(2);
    cluster.await_well(0);

    cluster.restart(clone);
    assert_fenced(&mut cluster, clone);
    assert_undisturbed(&cluster);
}

/// A cluster of one has no peer either, and a peer that starts later would know neither process.
#[test]
#[ignore = "slow"]
fn a_clone_finds_its_original_without_the_help_of_a_peer() {
    let mut cluster = start();
    let clone = cluster.prepare_another();
    for index in 0..3 {
        cluster.kill(index);
    }
    copy_directory(&cluster.data(2), &cluster.data(clone));
    cluster.restart(2);

    cluster.restart(clone);
    assert_fenced(&mut cluster, clone);
    for index in 0..2 {
        cluster.restart(index);
    }
    assert_undisturbed(&cluster);
}

#[test]
#[ignore = "slow"]
fn a_directory_that_has_been_replaced_is_fenced_when_it_returns() {
    let mut cluster = start();
    let old = cluster.prepare_another();
    cluster.kill(2);
    fs::rename(cluster.data(2), cluster.data(old)).unwrap();
    cluster.restart(2);
    await_member(cluster.ports[2]);
    cluster.await_well(2);

    cluster.restart(old);
    assert_fenced(&mut cluster, old);
    assert_undisturbed(&cluster);
}

#[test]
#[ignore = "slow"]
fn a_second_cluster_is_fenced_when_the_first_returns() {
    let mut cluster = start();
    for index in 1..3 {
        cluster.kill(index);
    }
    cluster.wipe(0);
    cluster.run(0, "init");

    for index in 1..3 {
        cluster.restart(index);
    }
    assert_fenced(&mut cluster, 0);
    cluster.await_answer(1, "get a", "1");

    cluster.wipe(0);
    cluster.await_answer(0, "get a", "1");
    assert_undisturbed(&cluster);
}

/// A relay that counts the connections which have ended.
struct CountingRelay(Arc<AtomicUsize>);

impl CountingRelay {
    fn start(from: &str, to: &str) -> Self {
        let ended = Arc::<AtomicUsize>::default();
        let counter = ended.clone();
        let back = move |node: &TcpStream, dialer: &TcpStream| {
            let result = pass_through(node, dialer);
            counter.fetch_add(1, Ordering::SeqCst);
            result
        };

        relay(TcpListener::bind(from).unwrap(), to.parse().unwrap(), pass_through, back);
        Self(ended)
    }

    /// Puts a relay in front of the peer port of a node that is down.
    fn in_front_of(cluster: &Cluster, index: usize) -> Self {
        let hidden = format!("127.0.0.1:{}", own_port());
        cluster.configure(index, &format!("peer-listen = '{hidden}'"));
        Self::start(&cluster.peer_address(index), &hidden)
    }

    /// Waits for several more calls, and checks that node 0 of `cluster` still takes writes.
    fn assert_harmless(&self, cluster: &Cluster) {
        let before = self.0.load(Ordering::SeqCst);
        await_true("calls through the relay", || self.0.load(Ordering::SeqCst) >= before + 6);
        assert_eq!(cluster.client(0).ask("set b 1"), "OK");
    }
}

/// Regression: a node took the call for another address as proof that it was listed there.
#[test]
#[ignore = "slow"]
fn a_relay_on_the_port_of_another_cluster_neither_fences_nor_adds_a_node() {
    let mut staging = start();
    let production = Cluster::start(1);
    staging.kill(2);
    staging.await_answer(0, "set a 2", "OK");

    let relay = CountingRelay::start(&staging.peer_address(2), &production.peer_address(0));
    relay.assert_harmless(&production);

    staging.kill(1);
    staging.wipe(0);
    staging.await_summary(0, "does not lead to another cluster");
    assert_eq!(production.status(0)["nodes"].as_array().unwrap().len(), 1);
}

/// Regression: the same `join` in a larger cluster fenced all nodes of the listed one.
#[test]
#[ignore = "slow"]
fn a_cluster_with_a_copy_of_the_list_fences_nobody() {
    let (ports, list) = node_list(1);
    let production = Cluster::prepare((ports, list.clone()));
    let relay = CountingRelay::in_front_of(&production, 0);
    let production = production.found();
    production.await_answer(0, "set a 1", "OK");

    let mut staging = start();
    let peer_address = staging.peer_address(0);
    let (_, peer_port) = peer_address.rsplit_once(':').unwrap();
    staging.kill(0);
    staging.configure(0, &format!("join = '{list}'\ncluster-port = {peer_port}"));
    staging.restart(0);
    staging.await_answer(0, "set a 2", "OK");

    relay.assert_harmless(&production);
}

#[test]
#[ignore = "slow"]
fn a_cluster_with_another_name_neither_fences_nor_admits_a_node() {
    let cluster = Cluster::prepare(node_list(3));
    for index in 0..3 {
        cluster.configure(index, "cluster-name = 'staging'");
    }
    let relay = CountingRelay::in_front_of(&cluster, 0);
    let mut cluster = cluster.found();
    cluster.await_well(0);

    cluster.configure(0, "cluster-name = 'production'");
    cluster.wipe(0);
    assert!(cluster.await_summary(0, "different cluster-name")["cluster_id"].is_null());

    // With equal names, this would be a second cluster.
    for index in 1..3 {
        cluster.kill(index);
    }
    cluster.run(0, "init");
    cluster.await_answer(0, "set a 1", "OK");
    for index in 1..3 {
        cluster.restart(index);
    }
    cluster.await_answer(1, "set a 2", "OK");

    relay.assert_harmless(&cluster);
}
