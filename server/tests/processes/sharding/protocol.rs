//! Redirections, and the commands that span slots or nodes.

use std::collections::BTreeSet;

use redis::cluster::ClusterClient;

use crate::common::cluster::three_nodes;
use crate::common::node::Node;
use crate::common::process::await_answer;
use crate::transcript;

/// Starting three nodes takes most of the time, so the parts share one cluster.
#[test]
#[ignore = "slow"]
fn a_cluster_of_three_speaks_the_redis_cluster_protocol() {
    let mut nodes = three_nodes();
    let [first, second, third] = nodes.each_ref().map(|node| node.port);
    let servers = [("first", first), ("second", second), ("third", third)];
    transcript::run_on("sharding", "protocol", &servers);
    survives_a_kill(&mut nodes);
}

/// After the kill, one node leads two groups, and must list the keys of both.
fn survives_a_kill(nodes: &mut [Node; 3]) {
    let urls = nodes.iter().map(|node| format!("redis://127.0.0.1:{}", node.port));
    // By default, this client retries a dead node for many minutes before it reports an error.
    let builder = ClusterClient::builder(urls).retries(3).min_retry_wait(10).max_retry_wait(50);
    let cluster = builder.build().unwrap();
    let mut connection = cluster.get_connection().ok();
    let mut ask = |command: &redis::Cmd| {
        let reply = connection.as_mut().and_then(|it| command.query::<String>(it).ok());
        if reply.is_none() {
            connection = cluster.get_connection().ok();
        }
        reply
    };
    let keys: BTreeSet<String> = (0..60).map(|number| format!("key{number}")).collect();
    for (number, key) in keys.iter().enumerate() {
        if number == keys.len() / 2 {
            nodes[1].kill();
        }
        await_answer(key, || ask(redis::cmd("set").arg(key).arg(key)), |reply| reply == "OK");
    }
    for key in &keys {
        await_answer(key, || ask(redis::cmd("get").arg(key)), |value| value == key);
    }
    let survivors = [&nodes[0], &nodes[2]];
    let mut scanned = survivors.map(|node| node.client().scan()).concat();
    scanned.sort();
    assert!(scanned.iter().eq(&keys), "{scanned:?}");
    let listed = survivors.map(|node| node.ask("keys *")).join(" ");
    assert_eq!(listed.split_whitespace().map(str::to_owned).collect::<BTreeSet<_>>(), keys);
    let sizes = survivors.map(|node| node.ask("dbsize").parse::<usize>().unwrap());
    assert_eq!(sizes[0] + sizes[1], keys.len());
}
