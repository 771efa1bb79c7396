//! A node that cannot serve says so, and the status is what clients see.

use std::net::TcpListener;

use super::joining::give_data;
use crate::common::cluster::Cluster;
use crate::common::node::Node;
use crate::common::process::{assert_exit, own_port};
use crate::common::relay::{pass_through, relay};

#[test]
fn init_is_neither_advised_nor_allowed_beside_a_running_server() {
    let single = Node::standalone("");
    let node = Node::start_with(|_, port, peer| {
        let list = format!("127.0.0.1:{}@{},127.0.0.1:{port}@{peer}", single.port, own_port());
        format!("--port {port} --join {list}")
    });

    let status = node.await_word("status", "a server that may have data is running");
    assert!(!status.contains("cluster init"), "{status}");
    assert_exit(node.admin("cluster init"), 3, "may have data");

    drop(single);
    let status = node.await_word("status", "has been running");
    assert!(!status.contains("cluster init"), "{status}");
}

#[test]
fn init_is_not_advised_while_a_waiting_node_has_data() {
    let mut cluster = Cluster::prepare(3);
    give_data(&cluster, 1, "tide");
    for index in 0..2 {
        cluster.restart(index);
    }

    let status = cluster.await_summary(0, "has data, and founds the cluster");
    assert!(!status.to_string().contains("cluster init"), "{status}");
}

#[test]
fn the_status_says_why_a_node_with_another_cluster_name_is_down() {
    let mut cluster = Cluster::prepare(3).found();
    cluster.configure(2, "cluster-name = 'other'");
    cluster.restart(2);

    cluster.await_summary(0, "different cluster-name");
}

#[test]
#[ignore = "slow"]
fn all_is_well_only_if_the_announced_address_leads_to_its_node() {
    let announced = own_port();
    let owner = Node::sharded(&format!("--cluster-announce-port {announced}"));
    let checking = Node::sharded("--proxy-only yes");
    let trusting = Node::sharded("--proxy-only yes --cluster-check-addresses no");
    owner.run("cluster addslotsrange 0 16383");
    for node in [&checking, &trusting] {
        node.run(&format!("cluster meet 127.0.0.1 {} {}", owner.port, owner.peer_port));
    }

    let problem = format!("sent to 127.0.0.1:{announced}, but node 2 fails there: ");
    checking.await_word("status", &format!("{problem}Connection refused"));
    let listener = TcpListener::bind(("127.0.0.1", announced)).unwrap();
    relay(listener, ([127, 0, 0, 1], checking.port).into(), pass_through, pass_through);
    checking.await_word("status", &format!("{problem}another node answers there"));
    assert!(!trusting.ask("status").contains("node 3 fails there"));
}
