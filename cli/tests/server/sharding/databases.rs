//! Clusters whose nodes are listed in their settings, and named databases.

use std::io::ErrorKind;

use crate::cluster::harness::{Cluster, node_list};
use crate::common::node::Node;
use crate::common::process::{assert_has, await_answer, await_true};

#[test]
fn listed_nodes_share_the_slots_evenly() {
    let cluster =
        Cluster::launch(2, &[], |_| "cluster-enabled = true\nelection-ms = 500\nstall-max-ms = 0");
    let [first, second] = [cluster.ports[0], cluster.ports[1]];
    let mut client = cluster.client(0);
    client.await_word("cluster slots", &format!("0 8191 127.0.0.1 {first}"));
    client.await_answer("get a", &format!("-MOVED 15495 127.0.0.1:{second}"));
    client.await_answer("set b 1", "OK");
}

#[test]
fn a_node_without_a_map_does_not_claim_to_be_empty() {
    let (_, other) = node_list(1);
    let node = Node::start_with(|dir, port, peer_port| {
        // Only the users of the file may administer a node without a map.
        let users = dir.sibling("users");
        std::fs::write(&users, "user default on nopass ~* +@all").unwrap();
        let users = users.display();
        let list = format!("127.0.0.1:{port}@{peer_port},{other}");
        format!("--port {port} --cluster-enabled yes --join {list} --aclfile {users}")
    });
    node.run("config set write-timeout-ms 100");
    for command in ["dbsize", "keys *", "flushall"] {
        assert_has(node.ask(command), "-CLUSTERDOWN");
    }
}

#[test]
fn a_database_without_a_majority_does_not_affect_another() {
    let mut cluster = Cluster::start_with(3, |_| "election-ms = 500\nstall-max-ms = 0");
    let mut admin = cluster.client(0);
    assert_has(admin.ask("cluster info"), "ERR This instance has cluster support disabled");
    assert_has(admin.ask("select orders"), "does not exist");
    assert_has(admin.ask("database create orders copies 3 nodes 1 2"), "cannot keep 3 copies");
    // A node that is suspected for a moment gets no replica, so the command can be refused.
    admin.await_answer("database create orders nodes 1 2", "OK");
    admin.await_answer("database create carts sharded copies 1 nodes 1 3", "OK");
    assert_has(admin.ask("database create orders"), "already exists");
    assert_has(admin.ask("database list"), "name orders sharded no balanced no copies 2 groups 2");

    let (mut orders, mut carts) = (cluster.client(0), cluster.client(0));
    assert_eq!(orders.ask("select orders"), "OK");
    assert_eq!(carts.ask("auth default@carts any"), "OK");
    for (client, value) in [(&mut admin, "0"), (&mut orders, "1"), (&mut carts, "2")] {
        assert_eq!(client.ask("get b"), "(nil)");
        client.await_answer(&format!("set b {value}"), "OK");
    }
    carts.await_answer("get a", &format!("-MOVED 15495 127.0.0.1:{}", cluster.ports[2]));
    let mut elsewhere = cluster.client(2);
    elsewhere.await_answer("select orders", "OK");
    elsewhere.await_word("get b", "-MOVED");

    cluster.kill(1);
    let mut script = cluster.client(0);
    assert_eq!(script.ask("select orders"), "OK");
    script.send("eval \"return redis.call('get', 'b')\" 0");
    orders.send("get b");
    admin.await_answer("incr b", "1");
    assert_eq!(carts.ask("eval \"return redis.call('incr', KEYS[1])\" 1 b"), "3");

    cluster.restart(1);
    assert_eq!(orders.take().unwrap(), "1");
    assert_has(admin.ask("database nodes orders 3"), "cannot keep the 2 copies");
    assert_eq!(admin.ask("database nodes orders 1 3"), "OK");
    elsewhere.await_answer("get b", "1");
    assert_eq!(admin.ask("database drop orders"), "OK");
    orders.await_word("get b", "has been dropped");
    assert_has(admin.ask("database drop default"), "cannot be dropped");

    // The status fails for the only copy of a shard, although the default database has a leader.
    cluster.kill(2);
    await_true("a failing status", || {
        let (code, text) = cluster.admin(0, "status");
        code == 1 && text.contains("default: led by node ")
    });
}

/// Starts two nodes that have formed a cluster.
fn two_nodes() -> [Node; 2] {
    let [first, second] = ["", ""].map(Node::sharded);
    first.run("cluster addslotsrange 0 16383");
    assert_eq!(second.meet(&first), "OK");
    [first, second]
}

#[test]
fn a_client_waits_for_a_replica_to_open_and_a_subscriber_is_disconnected_when_it_closes() {
    let [first, second] = two_nodes();
    first.run("database create orders nodes 1");
    first.run("database create carts sharded nodes 1");
    let subscribers = ["orders", "carts"].map(|name| {
        let mut client = first.client();
        assert_eq!(client.ask(&format!("select {name}")), "OK");
        client.await_answer("set a 1", "OK");
        assert_eq!(client.ask("subscribe news"), "subscribe news 1");
        client
    });

    let mut client = second.client();
    client.await_answer("select orders", "OK");
    assert_eq!(client.ask("config set write-timeout-ms 200000"), "OK");
    first.run("database nodes orders 2");
    // The nodes of this database are the end of the list.
    await_answer("database list", || Some(client.ask("database list")), |it| it.ends_with(" 2"));
    assert_eq!(client.ask("get a"), "1");

    first.run("database drop carts");
    for mut subscriber in subscribers {
        assert_eq!(subscriber.take().unwrap_err().kind(), ErrorKind::UnexpectedEof);
    }
}

#[test]
fn other_nodes_count_all_the_subscriptions_that_a_node_accepts() {
    let nodes = two_nodes();
    nodes[0].client().await_answer("database create chat", "OK");
    let [mut subscriber, mut publisher] = nodes.each_ref().map(|node| {
        let mut client = node.client();
        client.await_answer("select chat", "OK");
        client.await_answer("get a", "(nil)");
        client
    });
    let name = |number: usize| format!("{number:06}{}", "x".repeat(4090));
    let subscribe = |numbers: std::ops::Range<usize>| {
        let header = format!("*{}\r\n$9\r\nsubscribe", numbers.len() + 1);
        numbers.fold(header, |text, number| text + "\r\n$4096\r\n" + &name(number))
    };

    subscriber.send(&subscribe(0..2300));
    (0..2300).for_each(|_| assert_has(subscriber.take().unwrap(), "subscribe"));
    publisher.await_answer(&format!("publish {} hello", name(7)), "1");
    assert_has(nodes[0].ask(&subscribe(2300..16_500)), "too many different channels");
}

#[cfg(target_os = "linux")]
#[test]
fn idle_groups_give_up_their_threads_and_still_serve_and_elect() {
    const DATABASES: usize = 6;
    let mut nodes = super::harness::three_nodes();
    let threads =
        |node: &Node| std::fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap().count();
    let write_to_all = |nodes: &[Node], value: usize| {
        for number in 0..DATABASES {
            let mut turns = nodes.iter().cycle();
            let write = || {
                let mut client = turns.next()?.client();
                let is_selected = client.ask(&format!("select idle{number}")) == "OK";
                is_selected.then(|| client.ask(&format!("set key {value}")))
            };
            await_answer("a write", write, |reply| reply == "OK");
        }
    };

    let most = threads(&nodes[1]) + DATABASES;
    for number in 0..DATABASES {
        nodes[0].client().await_answer(&format!("database create idle{number}"), "OK");
    }
    write_to_all(&nodes, 1);
    await_true("fewer threads", || threads(&nodes[1]) <= most);

    write_to_all(&nodes, 2);
    await_true("fewer threads", || threads(&nodes[1]) <= most);

    nodes[0].kill();
    write_to_all(&nodes[1..], 3);
}
