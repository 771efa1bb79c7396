//! Clusters whose nodes are listed in their settings, and named databases.

use crate::common::cluster::{Cluster, three_nodes};
use crate::common::node::Node;
use crate::common::process::{assert_has, await_answer, await_true};

#[test]
fn listed_nodes_share_the_slots_evenly() {
    let cluster =
        Cluster::launch(2, |_| "cluster-enabled = true\nelection-ms = 500\nstall-max-ms = 0");
    let [first, second] = [cluster.ports[0], cluster.ports[1]];
    let mut client = cluster.client(0);
    client.await_word("cluster slots", &format!("0 8191 127.0.0.1 {first}"));
    client.await_answer("get a", &format!("-MOVED 15495 127.0.0.1:{second}"));
    client.await_answer("set b 1", "OK");
}

#[test]
#[ignore = "slow"]
fn other_nodes_count_all_the_subscriptions_that_a_node_accepts() {
    let nodes = [Node::sole_master(""), Node::sharded("")];
    assert_eq!(nodes[1].meet(&nodes[0]), "OK");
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
    for _ in 0..2300 {
        assert_has(subscriber.take().unwrap(), "subscribe");
    }
    publisher.await_answer(&format!("publish {} hello", name(7)), "1");
    assert_has(nodes[0].ask(&subscribe(2300..16_500)), "too many different channels");
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "slow"]
fn idle_groups_give_up_their_threads_and_still_serve_and_elect() {
    const DATABASES: usize = 6;
    let mut nodes = three_nodes();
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
