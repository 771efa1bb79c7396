//! Redirections, and the commands that span slots or nodes.

use std::collections::BTreeSet;

use redis::cluster::ClusterClient;

use super::harness::three_nodes;
use crate::common::client::Client;
use crate::common::node::Node;
use crate::common::process::{assert_has, await_answer};

/// Starting three nodes takes most of the time, so the parts share one cluster.
#[test]
fn a_cluster_of_three_speaks_the_redis_cluster_protocol() {
    let mut nodes = three_nodes();
    assert_has(nodes[2].ask("cluster info"), "cluster_copies_placed:3");
    assert_has(nodes[2].ask("info cluster"), "cluster_enabled:1");
    redirects(&nodes);
    flushes_only_its_own_shard(&nodes);
    publishes_to_every_node(&nodes);
    shares_its_users(&nodes);
    moves_a_slot_under_a_blocked_client(&nodes);
    survives_a_kill(&mut nodes);
}

fn redirects([first, _, third]: &[Node; 3]) {
    let mut client = first.client();
    let moved = third.moved("a");
    for (command, expected) in [
        ("set b 1", "OK"),
        ("mset {b}1 1 {b}2 2", "OK"),
        ("get a", &moved),
        ("blpop a 0", &moved),
        ("eval return 1 a", &moved),
        ("spublish a 1", &moved),
        ("mget b f", "-CROSSSLOT"),
        ("eval \"return redis.call('get', 'a')\" 0", "non local key"),
        ("eval \"return redis.call('incr', KEYS[1])\" 1 b", "2"),
        ("select 1", "not allowed in cluster mode"),
        ("cluster countkeysinslot 3300", "3"),
        ("cluster getkeysinslot 3300 9", "{b}1"),
        ("cluster keyslot", "wrong number of arguments"),
        ("multi", "OK"),
        ("set b 5", "QUEUED"),
        ("set f 5", "QUEUED"),
        ("exec", "-CROSSSLOT"),
        ("watch b", "OK"),
        ("multi", "OK"),
        ("incr b", "QUEUED"),
        ("exec", "3"),
        ("wait 2 0", "2"),
        ("dbsize", "3"),
        ("strandline session do 1 1 flushall", "cannot span the slots"),
        ("flushall", "OK"),
        ("randomkey", "(nil)"),
        ("readonly", "OK"),
        ("get a", "(nil)"),
        ("set a 1", &moved),
    ] {
        let reply = client.ask(command);
        assert!(reply.contains(expected), "{command}: {reply}");
    }
}

fn flushes_only_its_own_shard([first, _, third]: &[Node; 3]) {
    first.run("set b 1");
    third.run("set a 1");
    let mut client = first.client();
    client.send("readonly\r\nget a\r\nmulti\r\nflushall\r\nexec");
    let replies: Vec<String> = (0..5).map(|_| client.take().unwrap()).collect();
    assert_eq!(replies[4], "OK", "{replies:?}");
    assert_eq!((first.ask("exists b"), third.ask("del a")), ("0".into(), "1".into()));
}

fn subscriber(node: &Node, command: &str) -> Client {
    let mut client = node.client();
    assert_has(client.ask(command), "subscribe");
    client
}

fn publishes_to_every_node(nodes: &[Node; 3]) {
    let mut subscribers = nodes.each_ref().map(|node| subscriber(node, "subscribe news"));
    let mut expect = |message: &str| {
        for subscriber in &mut subscribers {
            assert_eq!(subscriber.take().unwrap(), format!("message news {message}"));
        }
    };
    assert_eq!(nodes[0].ask("publish news one"), "1");
    expect("one");
    nodes[1].ask("eval \"redis.call('publish', 'news', 'two')\" 1 c");
    expect("two");
    nodes[2].ask("publish news three");
    expect("three");

    let mut shard = subscriber(&nodes[1], "ssubscribe b");
    nodes[0].ask("spublish b four");
    assert_eq!(shard.take().unwrap(), "smessage b four");
}

fn shares_its_users([first, second, _]: &[Node; 3]) {
    first.run("acl setuser app on >word ~* +@all -@admin");
    let mut client = second.client();
    client.await_answer("auth app word", "OK");
    assert_has(client.ask("cluster slots"), "5461 10922");
    assert_has(client.ask("cluster addslots 1"), "NOPERM");
}

fn moves_a_slot_under_a_blocked_client([first, second, _]: &[Node; 3]) {
    first.run("set {b}kept 1");
    let (mut blocked, mut watching) = (first.client(), first.client());
    blocked.send("blpop b 0");
    assert_eq!(watching.ask("watch b"), "OK");
    first.client().await_word("info clients", "blocked_clients:1");
    for (to, from) in [(second, first), (first, second)] {
        from.client().await_answer(&format!("cluster setslot 3300 node {}", to.name()), "OK");
        to.client().await_answer("get {b}kept", "1");
        from.client().await_answer("get b", &to.moved("b"));
        if to.port == second.port {
            assert_eq!(blocked.take().unwrap(), second.moved("b"));
        }
    }
    assert_eq!(["multi", "set b 1", "exec"].map(|line| watching.ask(line))[2], "(nil)");
    first.run("flushdb");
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
