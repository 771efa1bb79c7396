//! A node that cannot serve says so and lets its clients go, and the status is what clients see.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::harness::{Cluster, node_list};
use super::joining::give_data;
use super::planned_work::await_readiness;
use crate::common::client::Client;
use crate::common::node::Node;
use crate::common::process::{assert_exit, assert_has, own_port};
use crate::common::relay::{pass_through, relay};

#[test]
#[ignore = "slow"]
fn a_node_that_is_cut_off_lets_its_waiting_clients_go_and_loses_no_job() {
    let [http, forward] = [own_port(), own_port()];
    let cluster = Cluster::prepare(node_list(3));
    let hidden = format!("127.0.0.1:{}", own_port());
    let settings = format!("http = '127.0.0.1:{http}'\nforward-port = {forward}");
    cluster.configure(0, &format!("{settings}\npeer-listen = '{hidden}'"));

    // The others still hear this node while it is cut off, so the leader serves its client.
    let is_cut = Arc::new(AtomicBool::new(false));
    let drops = is_cut.clone();
    let inward = move |mut dialer: &TcpStream, mut node: &TcpStream| {
        let mut bytes = [0; 4096];
        while let len @ 1.. = dialer.read(&mut bytes)? {
            if !drops.load(Ordering::SeqCst) {
                node.write_all(&bytes[..len])?;
            }
        }
        Ok(())
    };
    let listener = TcpListener::bind(cluster.peer_address(0)).unwrap();
    relay(listener, hidden.parse().unwrap(), inward, pass_through);

    let cluster = cluster.found();
    cluster.await_well(0);
    await_readiness(http, "200 OK");
    if cluster.leader() == 0 {
        cluster.run(0, "transfer");
    }

    let waits = ["subscribe news", "monitor", "client tracking on", "xread block 0 streams s $"];
    let mut clients = Vec::new();
    for (port, line) in waits.map(|line| (cluster.ports[0], line)).into_iter().chain([
        (forward, "subscribe news"),
        (cluster.ports[0], "wait 5 0"),
        (cluster.ports[0], "blpop jobs 0"),
    ]) {
        let mut client = Client::connect(port).unwrap();
        // A subscription needs the leader, so it must be confirmed before the cut.
        if matches!(line, "subscribe news" | "monitor" | "client tracking on") {
            client.run(&[line]);
        } else {
            client.send(line);
        }
        clients.push(client);
    }
    cluster.client(0).await_word("info clients", "blocked_clients:2");

    is_cut.store(true, Ordering::SeqCst);
    assert_eq!(cluster.client(1).ask("rpush jobs one"), "1");
    await_readiness(http, "leader: this node knows no leader");
    for client in &mut clients {
        client.rest();
    }

    let mut late = cluster.client(0);
    late.send("blpop jobs 0");
    assert_eq!(late.rest(), "");
    assert_has(cluster.client(0).ask("monitor"), "-CLUSTERDOWN this node cannot serve");

    is_cut.store(false, Ordering::SeqCst);
    await_readiness(http, "200 OK");
    cluster.await_answer(0, "lrange jobs 0 -1", "one");
}

#[test]
fn init_is_neither_advised_nor_allowed_beside_a_running_server() {
    let single = Node::standalone("");
    let node = Node::start_with(|_, port, peer| {
        let list = format!("127.0.0.1:{}@{},127.0.0.1:{port}@{peer}", single.port, own_port());
        format!("--port {port} --join {list}")
    });

    let status = node.await_word("status", "a server that may have data is running");
    assert!(!status.contains("cluster init"), "{status}");
    assert_exit(node.admin("cluster init"), 2, "may have data");

    drop(single);
    let status = node.await_word("status", "has been running");
    assert!(!status.contains("cluster init"), "{status}");
}

#[test]
fn init_is_not_advised_while_a_waiting_node_has_data() {
    let mut cluster = Cluster::prepare(node_list(3));
    give_data(&cluster, 1, "tide");
    for index in 0..2 {
        cluster.restart(index);
    }

    let status = cluster.await_summary(0, "has data, and founds the cluster");
    assert!(!status.to_string().contains("cluster init"), "{status}");
}

#[test]
fn the_status_says_why_a_node_with_another_cluster_name_is_down() {
    let mut cluster = Cluster::prepare(node_list(3)).found();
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
