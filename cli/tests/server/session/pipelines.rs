//! Pipelines that mix reads, writes, transactions and scripts, and their statistics.

use super::{Ports, everywhere};
use crate::cluster::harness::Cluster;
use crate::common::client::Client;
use crate::common::node::{Node, primary_and_replica};

const INCREMENT: &str = r#"eval "return redis.call('incr', 'n')" 0"#;
/// It takes hours to reach the limit on instructions.
const ENDLESS: &str = r#"eval "local s = ('x'):rep(1e4) while true do redis.sha1hex(s) end" 0"#;

fn mixed(client: &mut Client) {
    let exchanges = [
        ("set n 1", "OK"),
        ("get n", "1"),
        ("ping", "PONG"),
        ("multi", "OK"),
        ("incr n", "QUEUED"),
        (INCREMENT, "QUEUED"),
        ("exec", "2 3"),
        ("get", "-ERR wrong number"),
        (INCREMENT, "4"),
        ("evalsha 0000000000000000000000000000000000000000 0", "-NOSCRIPT"),
        ("rpush list a b", "2"),
        ("blpop list 0", "list a"),
        ("publish channel message", "0"),
        ("rpop list", "b"),
        ("lpush n x", "-WRONGTYPE"),
    ];
    client.pipeline(&exchanges.repeat(5));
}

/// Mixes writes with commands that the connection answers, and transactions with messages.
fn mixed_with_connection_commands(client: &mut Client) {
    let exchanges = [
        ("set n 1", "OK"),
        ("select 1", "OK"),
        ("set n 7", "OK"),
        ("client setname worker", "OK"),
        ("get n", "7"),
        ("select 0", "OK"),
        ("nonsense", "-ERR unknown command"),
        (r#"script load "return 1""#, "e0e1f9fabfc9d4800c877a703b823ac0578ff8db"),
        ("evalsha e0e1f9fabfc9d4800c877a703b823ac0578ff8db 0", "1"),
        ("watch n", "OK"),
        ("incr n", "2"),
        ("multi", "OK"),
        ("incr n", "QUEUED"),
        ("exec", "(nil)"),
        ("watch n", "OK"),
        ("multi", "OK"),
        ("incr n", "QUEUED"),
        ("discard", "OK"),
        ("watch n", "OK"),
        ("incr n", "3"),
        ("unwatch", "OK"),
        ("watch n", "OK"),
        ("multi", "OK"),
        ("echo first", "QUEUED"),
        ("incr n", "QUEUED"),
        ("publish channel message", "QUEUED"),
        ("ping", "QUEUED"),
        ("exec", "first 4 0 PONG"),
    ];
    client.pipeline(&exchanges.repeat(4));
}

#[test]
fn pipelines_keep_their_order_on_any_node() {
    everywhere(&[
        |ports| mixed(&mut ports.near()),
        |ports| mixed_with_connection_commands(&mut ports.near()),
        messages_count_the_subscribers_of_their_time,
        requests_behind_a_blocked_command_wait_for_it,
        large_replies_split_a_pipeline,
        the_leader_gets_a_script_that_only_a_follower_has,
    ]);
}

fn requests_behind_a_blocked_command_wait_for_it(ports: Ports) {
    let (mut client, mut other) = (ports.near(), ports.far());
    client.send("incr n\r\nping\r\nblpop q 0\r\necho later\r\nincr n");
    client.receives(&["1", "PONG"]);
    // The waiter is served before the next command of the pipeline that has pushed.
    other.pipeline(&[("get n", "1"), ("rpush q job", "1"), ("lpop q", "(nil)")]);
    client.receives(&["q job", "later", "2"]);
}

fn messages_count_the_subscribers_of_their_time(ports: Ports) {
    let (mut client, mut subscriber) = (ports.near(), ports.near());
    client.send("blpop q 0\r\npublish news 1");
    subscriber.await_word("info clients", "blocked_clients:1");
    subscriber.ask("subscribe news");
    assert_eq!(ports.near().transact(&["incr n", "publish news 0", "publish other 0"]), "1 1 0");

    // The leader counts the second message, so it must have heard of the subscriber.
    let count = r#"eval "return redis.call('pubsub', 'numsub', 'news')[2]" 0"#;
    ports.far().await_answer(count, "1");
    ports.far().check(&[("rpush q job", "1")]);
    client.receives(&["q job", "1"]);
}

fn large_replies_split_a_pipeline(ports: Ports) {
    let set = format!("setrange large {} x", 400 << 10);
    let mut exchanges = vec![(&set[..], "409601")];
    exchanges.extend([("getrange large -400000 -1", ""), ("strlen large", "409601")].repeat(8));
    ports.near().pipeline(&exchanges);
}

fn the_leader_gets_a_script_that_only_a_follower_has(ports: Ports) {
    let mut client = ports.near();
    let sha = client.ask(r#"script load "return redis.call('incrby', 'n', 10)""#);
    client.pipeline(&[("incr n", "1"), (&format!("evalsha {sha} 0"), "11"), ("incr n", "12")]);
}

#[test]
fn a_mixed_pipeline_is_a_few_entries_and_one_without_changes_is_none() {
    let node = Node::standalone("");
    let mut client = node.client();
    let writes = || node.client().info("applied_index");
    client.check(&[("set n 0", "OK")]);
    let before = writes();
    mixed(&mut client);
    assert!(writes() - before <= 3, "{} entries", writes() - before);
    let before = writes();
    mixed_with_connection_commands(&mut client);
    let after = writes();
    assert!(after - before <= 3, "{} entries", after - before);
    client.pipeline(&[("rpop list", "(nil)"), ("setnx n 1", "0")].repeat(20));
    assert_eq!(writes(), after);
}

#[test]
fn writes_and_scripts_are_timed_and_their_errors_counted() {
    let node = Node::standalone("");
    let mut client = node.client();
    client.check(&[("config set slowlog-log-slower-than 0 latency-monitor-threshold 1", "OK")]);
    client.check(&[("set n x", "OK"), ("lpush n x", "-WRONGTYPE")]);
    client.check(&[(r#"eval "for i = 1, 5e6 do end return redis.call('del', 'n')" 0"#, "1")]);

    let slow = client.ask("slowlog get 10");
    assert!(slow.contains("set n x") && slow.contains("eval for"), "{slow}");
    assert!(client.ask("latency latest").contains("command"));
    assert!(client.ask("latency histogram set").starts_with("set calls 1 histogram_usec"));
    let info = client.ask("info everything");
    for text in ["cmdstat_del:calls=1", "failed_calls=1", "errorstat_WRONGTYPE:count=1"] {
        assert!(info.contains(text), "{text} is missing in {info}");
    }
}

#[test]
fn a_slow_script_makes_other_writes_wait_and_not_fail() {
    let node = Node::standalone("");
    let (mut slow, mut other) = (node.client(), node.client());
    slow.send(ENDLESS);
    let error = std::iter::repeat_with(|| other.ask("incr n")).find(|reply| reply.starts_with('-'));
    assert!(error.as_ref().unwrap().starts_with("-BUSY"), "{error:?}");
    assert_eq!(node.ask("script kill"), "OK");
    assert!(slow.take().unwrap().starts_with("-ERR"));
    assert!(node.ask("incr n").parse::<u64>().is_ok());
}

#[test]
fn a_client_that_leaves_during_a_slow_script_takes_no_element() {
    let cluster = Cluster::start_with(3, |_| "election-ms = 2000\nstall-max-ms = 0");
    let (leader, follower) = (cluster.leader(), (cluster.leader() + 1) % 3);
    let [mut waiter, mut other] = [(); 2].map(|()| cluster.client(follower));
    waiter.send("blpop q 0");
    other.await_word("info clients", "blocked_clients:1");

    let mut slow = cluster.client(leader);
    slow.send(ENDLESS);
    other.await_word("incr n", "-BUSY");
    drop(waiter);
    other.await_word("info clients", "blocked_clients:0");
    other.check(&[("incr n", "-BUSY")]);

    cluster.client(leader).check(&[("script kill", "OK")]);
    assert!(slow.take().unwrap().starts_with("-ERR"));
    other.check(&[("rpush q job", "1"), ("llen q", "1")]);
}

#[test]
fn a_shutdown_stops_an_endless_script_and_discards_its_writes() {
    let mut node = Node::standalone("");
    let mut slow = node.client();
    slow.send(&ENDLESS.replace("local", "redis.call('set', 'k', 1) local"));
    node.await_word("info commandstats", "cmdstat_set:calls=1");
    node.client().send("shutdown");
    assert!(slow.take().unwrap().contains("shutting down"));

    node.restart();
    assert_eq!(node.ask("exists k"), "0");
}

#[test]
fn a_transaction_is_timed_with_its_server_commands() {
    let node = Node::standalone("");
    let mut client = node.client();
    client.check(&[("config set slowlog-log-slower-than 0", "OK")]);
    client.transact(&["incr n"]);
    assert!(client.ask("latency histogram exec").starts_with("exec calls 1 histogram_usec"));
    client.check(&[("slowlog reset", "OK")]);

    client.transact(&["incr n", "select 99"]);
    let slow = client.ask("slowlog get 20");
    assert!(slow.contains("select 99") && !slow.contains("exec"), "{slow}");
}

#[test]
fn a_blocked_command_is_timed_when_it_is_served() {
    let node = Node::standalone("");
    let (mut waiter, mut other) = (node.client(), node.client());
    waiter.send("blpop q 0");
    node.await_word("info clients", "blocked_clients:1");
    other.check(&[("config set slowlog-log-slower-than 0", "OK"), ("rpush q job", "1")]);
    waiter.receives(&["q job"]);
    assert!(other.ask("slowlog get 10").contains("blpop q 0"));
    assert!(other.ask("info commandstats").contains("cmdstat_blpop:calls=1,"));
}

#[test]
fn a_watch_on_a_replica_fails_only_if_the_primary_changes_its_key() {
    let (primary, replica) = primary_and_replica();
    let mut client = replica.client();
    let cases = [("other", "first", "1"), ("watched", "second", "(nil)"), ("other", "third", "1")];
    for (key, value, expected) in cases {
        client.check(&[("watch watched", "OK")]);
        primary.ask(&format!("set {key} {value}"));
        replica.await_word(&format!("get {key}"), value);
        assert_eq!(client.transact(&["exists other"]), expected, "{key}");
    }
}

#[test]
fn reading_a_part_of_a_long_string_divides_it_once() {
    let node = Node::standalone("");
    let mut client = node.client();
    let applied = || node.client().info("applied_index");
    let set = r#"eval "return redis.call('set', 's', ('ab'):rep(1e6), 'ex', 1000)" 0"#;
    client.check(&[(set, "OK"), ("watch s", "OK")]);
    let whole = applied();
    client.check(&[("getrange s 1001 1003", "bab")]);
    let divided = applied();
    assert_ne!(divided, whole);

    client.check(&[("getbit s 7", "1"), ("getrange s -2 -1", "ab"), ("strlen s", "2000000")]);
    assert_eq!(applied(), divided);
    assert_eq!(client.transact(&["persist s"]), "1");
}
