//! The forward ports of a cluster behind a round-robin balancer, which must look like one Redis.
//!
//! The scenarios run against `redis-server` too, which shows that they expect what Redis does.

use std::collections::BTreeSet;

use rustix::process::Signal;

use super::differential::{compare_through, start_redis};
use crate::common::balancer::Balancer;
use crate::common::client::Client;
use crate::common::cluster::{Cluster, three_nodes_with};
use crate::common::node::Node;
use crate::common::process::{assert_has, own_port};

const SCENARIOS: &[fn(&Balancer)] = &[
    clients_are_listed_and_killed,
    invalidations_are_redirected,
    a_pause_holds_back_reads,
    a_monitor_sees_each_command_once,
    slow_commands_are_merged,
    a_slow_write_names_its_client,
    denials_are_merged,
    figures_are_added_up,
    a_request_of_peers_is_no_command_of_a_transaction,
];

const INCREMENT: &str = "\"return redis.call('incr', KEYS[1])\"";
const INCREMENT_SHA: &str = "2bab3b661081db58bd2341920e0ba7cf5dc77b25";

fn clients_are_listed_and_killed(balancer: &Balancer) {
    let mut clients = [(); 3].map(|()| balancer.client());
    let ids = clients.each_mut().map(|client| client.ask("client id"));
    assert_eq!(BTreeSet::from_iter(&ids).len(), 3);
    assert!(ids.iter().all(|id| id.parse::<u64>().unwrap() < 1 << 53), "{ids:?}");

    let list = balancer.ask(&format!("client list id {}", ids.join(" ")));
    assert_eq!(list.lines().count(), 3, "{list}");
    let address = clients[2].0.get_ref().local_addr().unwrap();
    balancer.check(&[
        (&format!("client kill id {}", ids[0]), "1"),
        ("ping", "PONG"),
        (&format!("client kill {address}"), "OK"),
    ]);
    clients[1].check(&[(&format!("client kill id {} skipme no", ids[1]), "1")]);
    for client in &mut clients {
        assert_eq!(client.rest(), "");
    }

    let mut subscribers = [(); 3].map(|()| balancer.client());
    for client in &mut subscribers {
        client.run(&["subscribe news"]);
    }
    balancer.check(&[("client kill type pubsub", "3")]);
    for client in &mut subscribers {
        assert_eq!(client.rest(), "");
    }
}

fn a_client_of_another_node_is_unblocked(mut waiter: Client, mut admin: Client) {
    let id = waiter.ask("client id");
    admin.check(&[(&format!("client unblock {id}"), "0")]);

    waiter.send("blpop nothing 0");
    admin.await_answer(&format!("client unblock {id} error"), "1");
    assert_has(waiter.reply(), "UNBLOCKED");
}

fn invalidations_are_redirected(balancer: &Balancer) {
    let [mut listener, mut reader] = [(); 2].map(|()| balancer.client());
    let id = listener.ask("client id");
    listener.run(&["subscribe __redis__:invalidate"]);
    reader.check(&[(&format!("client tracking on redirect {id}"), "OK"), ("client getredir", &id)]);

    reader.ask("get cached");
    balancer.check(&[("set cached 1", "OK")]);

    // A loaded machine can invalidate everything instead. In virtual time, it must be the key.
    let message = listener.reply();
    let keys = message.strip_prefix("message __redis__:invalidate ");
    assert!(matches!(keys, Some("cached" | "(nil)")), "{message}");
}

fn a_pause_holds_back_reads(balancer: &Balancer) {
    let [mut admin, mut reader] = [(); 2].map(|()| balancer.client());
    let now_us = |client: &mut Client| {
        let time = client.ask("time");
        let (seconds, micros) = time.split_once(' ').unwrap();
        seconds.parse::<u64>().unwrap() * 1_000_000 + micros.parse::<u64>().unwrap()
    };

    let before_us = now_us(&mut admin);
    admin.await_answer("client pause 300 all", "OK");
    assert!(now_us(&mut reader) > before_us + 250_000);
    balancer.check(&[("client unpause", "OK")]);
}

fn a_monitor_sees_each_command_once(balancer: &Balancer) {
    let mut monitor = balancer.client();
    monitor.run(&["monitor"]);
    for key in ["a", "b", "c"] {
        balancer.check(&[(&format!("set {key} monitored"), "OK")]);
    }
    for _ in 0..3 {
        balancer.check(&[("echo end", "end")]);
    }

    // The lines of each node are in order, so nothing follows its `end`.
    let mut lines = Vec::new();
    while lines.iter().filter(|line: &&String| line.ends_with("\"end\"")).count() < 3 {
        lines.push(monitor.take().unwrap());
    }
    assert_eq!(lines.iter().filter(|line| line.contains("monitored")).count(), 3, "{lines:?}");
}

fn slow_commands_are_merged(balancer: &Balancer) {
    let set_threshold = |micros| {
        let line = format!("config set slowlog-log-slower-than {micros}");
        for _ in 0..3 {
            balancer.check(&[(&line, "OK")]);
        }
    };
    set_threshold(0);
    for word in ["first", "second", "third"] {
        balancer.check(&[(&format!("echo {word}"), word)]);
    }
    set_threshold(-1);

    let log = balancer.ask("slowlog get -1");
    let words = log.split(" echo ").skip(1).filter_map(|rest| rest.split(' ').next());
    assert_eq!(words.collect::<Vec<_>>(), ["third", "second", "first"], "{log}");
    balancer.check(&[("slowlog reset", "OK"), ("slowlog len", "0")]);
}

fn a_slow_write_names_its_client(balancer: &Balancer) {
    balancer.check(&[("config set slowlog-log-slower-than 0", "OK")]);
    let mut clients = [(); 3].map(|()| balancer.client());
    for (number, client) in clients.iter_mut().enumerate() {
        client.run(&[&format!("client setname writer-{number}"), "set a slow"]);
    }

    // The leader learns the names later. Logged polls would push the writes out of the log.
    balancer.check(&[("config set slowlog-log-slower-than -1", "OK")]);
    for (number, client) in clients.iter_mut().enumerate() {
        let address = client.0.get_ref().local_addr().unwrap();
        client.await_word("slowlog get -1", &format!("set a slow {address} writer-{number}"));
    }
    balancer.check(&[("slowlog reset", "OK")]);
}

fn denials_are_merged(balancer: &Balancer) {
    for _ in 0..3 {
        balancer.check(&[("auth nobody wrong", "-WRONGPASS")]);
    }
    let log = balancer.ask("acl log");
    assert!(log.starts_with("count 3 reason auth") && log.matches("reason").count() == 1, "{log}");
    balancer.check(&[("acl log reset", "OK"), ("acl log", "")]);
}

fn figures_are_added_up(balancer: &Balancer) {
    for count in ["1", "2", "3"] {
        balancer.check(&[("hincrby counted field 1", count)]);
    }

    let _subscribers = ["a*", "b*", "c*"].map(|pattern| {
        let mut client = balancer.client();
        client.run(&[&format!("psubscribe {pattern}")]);
        client
    });

    let mut run_ids = BTreeSet::new();
    for _ in 0..3 {
        let mut client = balancer.client();
        let info = client.ask("info all");
        assert_has(info.clone(), "cmdstat_hincrby:calls=3,");
        assert_has(info.clone(), "pubsub_patterns:3\r");
        assert_has(info.clone(), "errorstat_WRONGPASS:count=3\r");
        run_ids.insert(info.lines().find(|line| line.starts_with("run_id")).unwrap().to_owned());
        assert_has(client.ask("latency histogram hincrby"), "hincrby calls 3 ");
    }
    assert_eq!(run_ids.len(), 1);
}

fn a_request_of_peers_is_no_command_of_a_transaction(balancer: &Balancer) {
    let cases = [("multi", "OK"), ("isnode 1 1", "-ERR unknown command"), ("exec", "-EXECABORT")];
    balancer.client().check(&cases);
}

/// Runs the comparison and the scenarios against the forward ports of an empty cluster.
fn behaves_like_redis(balancer: &Balancer, is_sharded: bool) {
    for key in ["a", "b", "c"].repeat(3) {
        balancer.client().await_answer(&format!("del {key} {key}"), "0");
    }
    for _ in 0..3 {
        balancer.client().await_word("status", "\"problems\":[]");
    }

    if let Some((_redis, port)) = start_redis() {
        compare_through(balancer, port, is_sharded);
        for scenario in SCENARIOS {
            scenario(&Balancer::new(&[port]));
        }
    }
    for scenario in SCENARIOS {
        scenario(balancer);
    }

    balancer.check(&[("save", "OK"), ("backup status 1", "-ERR")]);
    for line in [
        "shutdown",
        "failover",
        "replicaof no one",
        "member transfer",
        "member list",
        "debug digest",
    ] {
        balancer.check(&[(line, "-ERR the forward port stands for the whole cluster")]);
    }
}

fn a_function_is_seen_and_killed_from_any_node(balancer: &Balancer) {
    let code = "redis.register_function('spin', function() while true do end end)";
    balancer.check(&[(&format!("function load \"#!lua name=endless\\n{code}\""), "endless")]);

    let mut caller = balancer.client();
    caller.send("fcall spin 1 a");
    for _ in 0..3 {
        balancer.client().await_word("function stats", "name spin");
    }
    balancer.check(&[("function kill", "OK")]);
    assert!(caller.reply().starts_with('-'));
}

fn a_script_outlives_every_node(balancer: &Balancer, nodes: &mut [Node]) {
    balancer.check(&[("script flush", "OK"), (&format!("eval {INCREMENT} 1 runs"), "1")]);
    let await_copy = |node: &Node| node.await_word("info memory", "number_of_cached_scripts:1\r");
    for node in nodes.iter() {
        await_copy(node);
    }

    for node in nodes {
        node.restart();
        await_copy(node);
    }
    for key in ["{a}n", "{b}n", "{c}n"] {
        let mut client = balancer.client();
        client.await_answer(&format!("set {key} 1"), "OK");
        let call = format!("evalsha {INCREMENT_SHA} 1 {key}");
        assert_eq!(client.transact(&[&format!("set {key} 5"), &call]), "OK 6");
    }
}

/// `silent` must be a follower, and the second of `ports` its forward port.
fn a_silent_node_prevents_a_complete_result(ports: [u16; 2], silent: &Node) {
    let [mut client, mut other] = ports.map(|port| Client::connect(port).unwrap());
    if cfg!(feature = "lua") {
        client.check(&[(&format!("script load {INCREMENT}"), INCREMENT_SHA)]);
        other.check(&[(&format!("script exists {INCREMENT_SHA}"), "1")]);
    }

    silent.signal(Signal::STOP);
    client.check(&[("client kill type pubsub", "-UNKNOWN node")]);
    if cfg!(feature = "lua") {
        // That node could have a script that no other has.
        let call = format!("evalsha {} 0", "0".repeat(40));
        assert_has(client.transact(&["set half 1", &call]), "EXECABORT");
        client.check(&[("exists half", "0"), ("script flush", "-UNKNOWN node")]);
    }

    silent.signal(Signal::CONT);
    if cfg!(feature = "lua") {
        client.check(&[(&format!("script exists {INCREMENT_SHA}"), "0")]);
        other.await_answer(&format!("script exists {INCREMENT_SHA}"), "0");
    }
}

#[test]
#[ignore = "slow"]
fn three_nodes_behind_a_balancer_are_one_server() {
    let ports = [(); 3].map(|()| own_port());
    let settings = |index: usize| format!("forward-port = {}\nelection-ms = 2000", ports[index]);
    let mut cluster = Cluster::start_with(3, settings);
    behaves_like_redis(&Balancer::new(&ports), false);

    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    let admin = Client::connect(ports[leader]).unwrap();
    a_client_of_another_node_is_unblocked(cluster.client(follower), admin);

    // A monitor that would miss the commands of a node is disconnected.
    let mut monitor = Client::connect(ports[leader]).unwrap();
    monitor.run(&["monitor"]);
    cluster.restart(follower);
    monitor.rest();

    cluster.await_well(leader);
    let ports = [ports[leader], ports[follower]];
    a_silent_node_prevents_a_complete_result(ports, &cluster.nodes[follower]);
}

#[test]
#[ignore = "slow"]
fn shards_behind_a_balancer_are_one_server() {
    let ports = [(); 3].map(|()| own_port());
    let flags = ports.map(|port| format!("--forward-port {port}"));
    let mut nodes = three_nodes_with(flags.each_ref().map(String::as_str));
    let balancer = Balancer::new(&ports);
    behaves_like_redis(&balancer, true);

    if cfg!(feature = "lua") {
        a_function_is_seen_and_killed_from_any_node(&balancer);
        a_script_outlives_every_node(&balancer, &mut nodes);
    }
}
