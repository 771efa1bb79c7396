//! Keyspace events and messages on `forward-port`. The keys `b`, `c` and `a` belong to the first,
//! second and third node. The fourth has no replica.

use crate::common::client::{Client, encode};
use crate::common::node::Node;
use crate::common::process::own_port;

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

fn events_of_every_shard_arrive(shards: &Shards) {
    let mut writer = shards.client(1);
    let mut subscribers = shards.subscribers("default", "psubscribe *");
    for key in ["a", "c", "b"] {
        writer.check(&[(&format!("set {key} 1"), "OK")]);
        for subscriber in &mut subscribers {
            subscriber.receives(&[&format!("pmessage * __keyevent@0__:set {key}")]);
        }
    }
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

#[test]
#[ignore = "slow"]
fn subscribers_on_any_forward_port_hear_of_the_whole_cluster() {
    let shards = Shards::start();
    events_of_every_shard_arrive(&shards);
    a_burst_reaches_every_subscriber(&shards, "default", "s");

    shards.nodes[0].client().await_answer("database create jobs nodes 1 2 3", "OK");
    a_burst_reaches_every_subscriber(&shards, "jobs", "");
}
