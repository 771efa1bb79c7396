//! A node that has evidence of being wrong stops serving, and the rightful nodes go on.

use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::common::cluster::Cluster;
use crate::common::process::{assert_has, await_true, copy_directory};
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
    let problems = status["problems"].to_string();
    assert_has(problems.clone(), "node-fenced");
    assert!(problems.contains("Keep its directory") && !problems.contains("away"), "{problems}");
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
