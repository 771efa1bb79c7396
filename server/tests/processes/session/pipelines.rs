//! Pipelines that mix reads, writes, transactions and scripts, and their statistics.

use super::{Ports, everywhere, standalone};
use crate::common::client::Client;
use crate::common::cluster::Cluster;
use crate::common::node::Node;

const INCREMENT: &str = r#"eval "return redis.call('incr', 'n')" 0"#;
/// It takes hours to reach the limit on instructions.
const ENDLESS: &str = "eval \"redis.call('strlen', 'n') local s = ('x'):rep(1e4) \
                       while true do redis.sha1hex(s) end\" 0";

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
#[ignore = "slow"]
fn pipelines_keep_their_order_on_any_node() {
    let scenarios: [fn(Ports); _] = [
        |ports| mixed(&mut ports.near()),
        |ports| mixed_with_connection_commands(&mut ports.near()),
        large_replies_split_a_pipeline,
    ];
    standalone("pipelines");
    everywhere(&scenarios);
}

fn large_replies_split_a_pipeline(ports: Ports) {
    let set = format!("setrange large {} x", 400 << 10);
    let mut exchanges = vec![(&set[..], "409601")];
    exchanges.extend([("getrange large -400000 -1", ""), ("strlen large", "409601")].repeat(8));
    ports.near().pipeline(&exchanges);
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
#[ignore = "slow"]
fn a_client_that_leaves_during_a_slow_script_takes_no_element() {
    let cluster = Cluster::start_with(3, |_| "election-ms = 2000\nstall-max-ms = 0");
    let (leader, follower) = (cluster.leader(), (cluster.leader() + 1) % 3);
    let [mut waiter, mut other] = [(); 2].map(|()| cluster.client(follower));
    waiter.send("blpop q 0");
    other.await_word("info clients", "blocked_clients:1");

    // A write that ran before the script in the same round would wait for it, and not be refused.
    let mut slow = cluster.client(leader);
    slow.send(ENDLESS);
    cluster.client(leader).await_word("info commandstats", "cmdstat_strlen");
    other.await_word("incr n", "-BUSY");
    drop(waiter);
    other.await_word("info clients", "blocked_clients:0");
    other.check(&[("incr n", "-BUSY")]);

    cluster.client(leader).check(&[("script kill", "OK")]);
    assert!(slow.take().unwrap().starts_with("-ERR"));
    other.check(&[("rpush q job", "1"), ("llen q", "1")]);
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
