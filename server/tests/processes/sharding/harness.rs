//! Forming sharded clusters with the commands of Redis Cluster.

use strandline_redis::encoding::slot::slot_of;

use crate::common::node::Node;
use crate::common::process::assert_exit;

impl Node {
    /// Starts a node that has all slots.
    pub(crate) fn sole_master(flags: &str) -> Node {
        let node = Node::sharded(flags);
        node.run("cluster addslotsrange 0 16383");
        node
    }

    pub(crate) fn meet(&self, other: &Node) -> String {
        self.ask(&format!("cluster meet {} {}", other.address(), other.peer_port))
    }

    /// Founds a cluster of one on a node with `join`.
    #[track_caller]
    pub(crate) fn init(&self) {
        assert_exit(self.admin("cluster init"), 0, "");
    }

    pub(crate) fn name(&self) -> String {
        self.ask("cluster myid")
    }

    /// Orders the move of the slot of `key` to this node.
    pub(crate) fn take_slot_of(&self, key: &str) {
        let order = format!("cluster setslot {} node {}", slot_of(key.as_bytes()), self.name());
        self.client().await_answer(&order, "OK");
    }
}

/// Forms a cluster as `redis-cli --cluster create` does. The keys `b`, `c` and `a` belong to the
/// first, second and third node.
pub(crate) fn three_nodes() -> [Node; 3] {
    three_nodes_with(["", "", ""])
}

/// Like [`three_nodes`], with flags for each node.
pub(crate) fn three_nodes_with(flags: [&str; 3]) -> [Node; 3] {
    let mut flags = flags.into_iter();
    let nodes = ["0 5460", "5461 10922", "10923 16383"].map(|slots| {
        let node = Node::sharded(flags.next().unwrap());
        node.run(&format!("cluster addslotsrange {slots}"));
        node
    });
    for node in &nodes[1..] {
        assert_eq!(node.meet(&nodes[0]), "OK");
    }
    for (node, key) in nodes.iter().zip(["b", "c", "a"]) {
        node.client().await_answer(&format!("del {key}"), "0");
    }
    for node in &nodes {
        node.client().await_word("cluster info", "cluster_state:ok");
        node.client().await_word("cluster info", "cluster_size:3");
    }
    nodes
}
