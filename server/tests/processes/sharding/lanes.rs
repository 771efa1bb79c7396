//! The memory that the proxy needs for the replies of other nodes.

use crate::common::client::Client;
use crate::common::node::Node;
use crate::common::process::own_port;

/// Starts a node that joins the cluster of `member` without slots. Returns it with its forward port.
fn front(member: &Node, flags: &str) -> (Node, u16) {
    let port = own_port();
    let node = Node::sharded(&format!("--forward-port {port} {flags}"));
    assert_eq!(node.meet(member), "OK");
    node.client().await_word("cluster info", "cluster_state:ok");
    (node, port)
}

#[test]
#[ignore = "slow"]
fn long_replies_from_several_shards_are_passed_on_while_they_arrive() {
    const LEN: usize = 1 << 20;
    let owners = ["0 8000", "8001 16383"].map(|slots| {
        let node = Node::sharded("");
        node.run(&format!("cluster addslotsrange {slots}"));
        node
    });
    assert_eq!(owners[1].meet(&owners[0]), "OK");
    let (node, port) = front(&owners[0], "--proxy-only yes --maxmemory-clients 4mb");
    let mut client = Client::connect(port).unwrap();
    for key in ["a", "b"] {
        client.await_answer(&format!("setrange {key} {} x", LEN - 1), &LEN.to_string());
    }

    // Each of these has 40 MiB of replies.
    let before = node.client().info("used_memory_peak");
    let value = format!("${LEN}\r\n{}x\r\n", "\0".repeat(LEN - 1));
    client.send(&format!("mget{}", " a b".repeat(20)));
    client.receives_raw("*40\r\n");
    for _ in 0..40 {
        client.receives_raw(&value);
    }

    client.send(&["get a\r\nget b\r\nincr count"; 20].join("\r\n"));
    for count in 1..=20 {
        client.receives_raw(&format!("{value}{value}:{count}\r\n"));
    }
    assert!(node.client().info("used_memory_peak") < before + (20 << 20));
}
