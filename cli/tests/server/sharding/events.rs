//! Keyspace events and messages on `forward-port`. The keys `b`, `c` and `a` belong to the first,
//! second and third node. The fourth has no replica.

use std::fs;
use std::io::ErrorKind;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::common::client::{Client, encode};
use crate::common::node::Node;
use crate::common::process::{await_true, own_port};

/// A feed bears two seconds of silence, of which half a second may have passed already.
const FEED_SILENCE_MIN: Duration = Duration::from_millis(1500);

struct Shards {
    nodes: [Node; 4],
    ports: [u16; 4],
}

impl Shards {
    fn start() -> Self {
        let ports = [(); 4].map(|()| own_port());
        let flags = |port| format!("--forward-port {port} --notify-keyspace-events E$");
        let nodes = ports.map(|port| Node::sharded(&flags(port)));
        for (node, slots) in nodes.iter().zip(["0 5460", "5461 10922", "10923 16383"]) {
            node.run(&format!("cluster addslotsrange {slots}"));
        }
        for node in &nodes[1..3] {
            assert_eq!(node.meet(&nodes[0]), "OK");
        }
        for (node, key) in nodes.iter().zip(["b", "c", "a"]) {
            node.client().await_answer(&format!("del {key}"), "0");
        }

        assert_eq!(nodes[3].meet(&nodes[0]), "OK");
        for node in &nodes {
            node.client().await_word("cluster info", "cluster_known_nodes:4");
        }
        Self { nodes, ports }
    }

    fn client(&self, index: usize) -> Client {
        Client::connect(self.ports[index]).unwrap()
    }

    /// Returns a subscriber on a node with replicas, and one on the node without.
    fn subscribers(&self, database: &str, command: &str) -> [Client; 2] {
        [0, 3].map(|index| {
            let mut client = self.client(index);
            client.await_answer(&format!("select {database}"), "OK");
            client.await_answer(command, &format!("{command} 1"));
            client
        })
    }
}

fn events_and_shard_messages_follow_their_slot(shards: &Shards) {
    let mut writer = shards.client(1);
    let mut all = shards.subscribers("default", "psubscribe *");
    let mut followers = shards.subscribers("default", "ssubscribe b");
    let mut own = shards.nodes[0].client();
    own.check(&[("subscribe __keyevent@0__:set", "subscribe __keyevent@0__:set 1")]);

    for key in ["a", "c", "b"] {
        writer.check(&[(&format!("set {key} 1"), "OK")]);
        for subscriber in &mut all {
            subscriber.receives(&[&format!("pmessage * __keyevent@0__:set {key}")]);
        }
    }
    own.receives(&["message __keyevent@0__:set b"]);

    let mut count = 0;
    for target in [&shards.nodes[1], &shards.nodes[0]] {
        target.take_slot_of("b");
        let mut has_moved = false;
        while !has_moved {
            has_moved = target.ask("exists b") == "1";
            writer.check(&[(&format!("set {{b}}{count} 1"), "OK")]);
            writer.ask(&format!("spublish b {count}"));
            count += 1;
        }
    }
    for number in 0..count {
        for (events, messages) in all.iter_mut().zip(&mut followers) {
            events.receives(&[&format!("pmessage * __keyevent@0__:set {{b}}{number}")]);
            messages.receives(&[&format!("smessage b {number}")]);
        }
    }

    writer.await_answer("pubsub shardnumsub b", "b 2");
    writer.await_answer("spublish b counted", "2");
    if cfg!(feature = "lua") {
        writer.await_answer(r#"eval "return redis.call('publish', 'news', 'm')" 1 a"#, "2");
    }
}

/// Both feeds have a backlog when the node continues, and neither of them can be delivered first.
fn a_node_that_lags_keeps_the_order_of_a_slot_that_moves_and_returns(shards: &Shards) {
    let [_, mut far] = shards.subscribers("default", "subscribe __keyevent@0__:set");
    let mut writer = shards.client(1);
    let began = Instant::now();
    shards.nodes[3].signal(Signal::STOP);
    for (number, index) in [1, 0, 1, 0].into_iter().enumerate() {
        shards.nodes[index].take_slot_of("b");
        shards.nodes[index].client().await_answer("exists b", "1");
        writer.check(&[(&format!("set {{b}}{number} 1"), "OK")]);
    }
    shards.nodes[3].signal(Signal::CONT);

    // On a slow machine, the node can be frozen for so long that its feeds fail.
    for number in 0..4 {
        match far.take() {
            Ok(event) => assert_eq!(event, format!("message __keyevent@0__:set {{b}}{number}")),
            Err(error) if began.elapsed() < FEED_SILENCE_MIN => panic!("cut off early: {error}"),
            Err(error) => return assert_eq!(error.kind(), ErrorKind::UnexpectedEof),
        }
    }
}

/// The subscription needs the frozen node, and the write does not.
fn a_write_does_not_overtake_an_unconfirmed_subscription(shards: &Shards) {
    let channel = "__keyevent@0__:append";
    let [mut subscriber, mut writer] = [3, 3].map(|index| shards.client(index));
    let listing = format!("client list id {}", subscriber.ask("client id"));
    shards.nodes[2].signal(Signal::STOP);
    subscriber.send(&format!("subscribe {channel}"));
    shards.nodes[3].await_word(&listing, "cmd=subscribe");

    std::thread::scope(|scope| {
        scope.spawn(|| {
            // A write that does not wait has this long to get ahead.
            std::thread::sleep(Duration::from_millis(200));
            shards.nodes[2].signal(Signal::CONT);
        });
        writer.check(&[("append {b}early x", "1")]);
    });
    subscriber.receives(&[&format!("subscribe {channel} 1")]);
    subscriber.receives(&[&format!("message {channel} {{b}}early")]);
}

fn a_burst_reaches_every_subscriber(shards: &Shards, database: &str, kind: &str) {
    let mut subscribers = shards.subscribers(database, &format!("{kind}subscribe b"));
    let mut publisher = shards.client(0);
    publisher.check(&[(&format!("select {database}"), "OK")]);

    let payload = "x".repeat(1 << 20);
    for _ in 0..5 {
        publisher.send_raw(encode(&format!("{kind}publish b {payload}")));
        let reply = publisher.reply();
        assert!(reply.parse::<u64>().is_ok(), "{kind}publish in {database}: {reply}");
    }
    for subscriber in &mut subscribers {
        subscriber.receives(&[&format!("{kind}message b {payload}")[..]; 5]);
    }
}

/// The first node gives up its replica of `jobs`, and the fourth gets one.
fn a_replica_moves_and_its_subscribers_get_everything_once(shards: &Shards) {
    let mut subscribers = shards.subscribers("jobs", "psubscribe *");
    let mut writer = shards.client(1);
    writer.check(&[("select jobs", "OK")]);

    let replicas = || fs::read_dir(shards.nodes[0].dir.0.join("groups")).unwrap().count();
    let before = replicas();
    shards.nodes[0].client().await_answer("database nodes jobs 2 3 4", "OK");

    let mut count = 0;
    await_true("the end of the move", || {
        let has_moved = replicas() < before;
        writer.check(&[(&format!("set {count} 1"), "OK")]);
        assert!(writer.ask(&format!("publish news {count}")).parse::<u64>().is_ok());
        count += 1;
        has_moved
    });
    for number in 0..count {
        for subscriber in &mut subscribers {
            subscriber.receives(&[
                &format!("pmessage * __keyevent@0__:set {number}"),
                &format!("pmessage * news {number}"),
            ]);
        }
    }
}

fn a_frozen_node_ends_only_the_subscriptions_that_depend_on_it(shards: &Shards) {
    let [mut near, mut far] = shards.subscribers("default", "subscribe __keyevent@0__:set");
    shards.nodes[2].signal(Signal::STOP);

    // It does not stop the publishers either.
    a_burst_reaches_every_subscriber(shards, "default", "");
    assert_eq!(far.take().unwrap_err().kind(), ErrorKind::UnexpectedEof);

    shards.client(0).await_answer("set a 2", "OK");
    near.receives(&["message __keyevent@0__:set a"]);
}

#[test]
#[ignore = "slow"]
fn subscribers_on_any_forward_port_hear_of_the_whole_cluster() {
    let shards = Shards::start();
    events_and_shard_messages_follow_their_slot(&shards);
    a_node_that_lags_keeps_the_order_of_a_slot_that_moves_and_returns(&shards);
    a_write_does_not_overtake_an_unconfirmed_subscription(&shards);
    a_burst_reaches_every_subscriber(&shards, "default", "s");

    shards.nodes[0].client().await_answer("database create jobs nodes 1 2 3", "OK");
    a_burst_reaches_every_subscriber(&shards, "jobs", "");
    a_replica_moves_and_its_subscribers_get_everything_once(&shards);
    a_frozen_node_ends_only_the_subscriptions_that_depend_on_it(&shards);
}
