//! Plain clients on `forward-port`. The keys `b`, `c` and `a` belong to three different nodes.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener};

use crate::common::client::Client;
use crate::common::cluster::three_nodes;
use crate::common::node::Node;
use crate::common::process::{assert_has, own_port};
use crate::transcript;

/// Three nodes with data, and a fourth that owns no slots and runs the proxy.
struct Proxied {
    nodes: [Node; 3],
    proxy: Node,
    port: u16,
}

impl Proxied {
    fn start() -> Self {
        let (nodes, port) = (three_nodes(), own_port());
        let proxy = Node::sharded(&format!("--forward-port {port}"));
        assert_eq!(proxy.meet(&nodes[0]), "OK");
        proxy.client().await_word("cluster info", "cluster_state:ok");
        Self { nodes, proxy, port }
    }

    fn client(&self) -> Client {
        Client::connect(self.port).unwrap()
    }
}

fn a_scan_covers_all_shards(cluster: &Proxied) {
    let mut client = cluster.client();
    client.check(&[("flushall", "OK")]);
    let keys: BTreeSet<String> = (0..100).map(|number| format!("key{number}")).collect();
    let pairs: String = keys.iter().map(|key| format!(" {key} 1")).collect();
    assert_eq!(client.ask(&format!("mset{pairs}")), "OK");

    let mut scanned = client.scan();
    scanned.sort();
    assert!(scanned.iter().eq(&keys), "{scanned:?}");
}

fn the_memory_of_all_four_nodes_is_added_up(cluster: &Proxied) {
    let whole = 4 * cluster.nodes[0].client().info("maxmemory");
    cluster.client().await_word("info memory", &format!("\nmaxmemory:{whole}\r"));
}

fn a_waiter_that_closes_its_end_gets_no_error(cluster: &Proxied) {
    let mut waiter = cluster.client();
    waiter.send("bzpopmin {c}marker 0");
    cluster.nodes[1].client().await_word("info clients", "blocked_lanes:1");
    waiter.0.get_ref().shutdown(Shutdown::Write).unwrap();

    assert_eq!(waiter.rest(), "");
    cluster.nodes[1].client().await_word("info clients", "blocked_lanes:0");
}

fn the_proxy_serves_its_own_slots_without_a_socket(cluster: &Proxied) {
    cluster.proxy.take_slot_of("own");
    cluster.client().await_answer("set own 0", "OK");

    // Only the client's own connection sees a simple command, and a lane carries the others.
    let mut admin = cluster.proxy.client();
    admin.await_answer("exists own", "1");
    admin.await_word("info all", "proxy_lanes:0\r");
    for (line, reply, lanes) in [("strlen own", "1", 0), ("blpop {own}list 0.01", "(nil)", 1)] {
        let mut client = cluster.client();
        client.check(&[(line, reply)]);
        assert_eq!(admin.info("proxy_lanes"), lanes, "{line}");
    }

    let [mut client, mut other] = [(); 2].map(|()| cluster.client());
    let mixed = [("set own 1", "OK"), ("set far 2", "OK"), ("incr own", "2"), ("ping", "PONG")];
    client.pipeline(&[&mixed[..], &[("get own", "2"), ("mget far own", "2 2")]].concat());
    client.pipeline(&[("watch own", "OK")]);
    other.pipeline(&[("set own 0", "OK")]);
    client.pipeline(&[("multi", "OK"), ("incr own", "QUEUED"), ("exec", "(nil)")]);
    if cfg!(feature = "lua") {
        assert_has(other.ask("eval \"return redis.call('dbsize')\" 1 own"), "runs on one shard");
    }
}

/// The slot of `own` must be on the proxy's node.
fn byte_limits_cover_the_proxys_own_slots(cluster: &Proxied) {
    let mut client = cluster.client();
    client.await_answer("set own 0", "OK");

    cluster.proxy.run("config set user-rate-limits default=0/10");
    let mut client = cluster.client();
    client.check(&[(&format!("set own {}", "x".repeat(10_000)), "OK"), ("get own", "-THROTTLED")]);
}

#[test]
#[ignore = "slow"]
fn a_plain_client_uses_all_shards() {
    let cluster = Proxied::start();
    let [first, second, third] = cluster.nodes.each_ref().map(|node| node.port);
    let servers = [
        ("forward", cluster.port),
        ("proxy", cluster.proxy.port),
        ("first", first),
        ("second", second),
        ("third", third),
    ];
    transcript::run_on("sharding", "proxy", &servers);

    a_scan_covers_all_shards(&cluster);
    a_waiter_that_closes_its_end_gets_no_error(&cluster);
    the_memory_of_all_four_nodes_is_added_up(&cluster);
    the_proxy_serves_its_own_slots_without_a_socket(&cluster);
    byte_limits_cover_the_proxys_own_slots(&cluster);
}

#[test]
#[ignore = "slow"]
fn the_status_reports_an_announced_port_that_cannot_be_reached() {
    let announced = own_port();
    let owner = Node::sharded(&format!("--cluster-announce-port {announced}"));
    let node = Node::sharded(&format!("--forward-port {} --proxy-only yes", own_port()));
    owner.run("cluster addslotsrange 0 16383");
    assert_eq!(node.meet(&owner), "OK");
    node.client().await_word("status", &format!("127.0.0.1:{announced}, but node 2 fails there"));

    let listener = TcpListener::bind(("127.0.0.1", announced)).unwrap();
    let (mut stream, _) = listener.accept().unwrap();
    stream.read_exact(&mut [0; b"ISNODE".len()]).unwrap();
    stream.write_all(b":1\r\n").unwrap();
    node.client().await_word("status", "\"problems\":[]");
}

#[test]
#[ignore = "slow"]
fn wait_ends_despite_unassigned_slots_and_clients_that_leave() {
    let (port, owner) = (own_port(), Node::sharded("--cluster-require-full-coverage no"));
    let node = Node::sharded(&format!("--forward-port {port} --proxy-only yes"));
    owner.run("cluster addslotsrange 0 8000");
    assert_eq!(node.meet(&owner), "OK");
    let mut client = Client::connect(port).unwrap();
    client.await_answer("set b 1", "OK");
    client.pipeline(&[("wait 0 0", "0")]);
    client.pipeline(&[
        ("multi", "OK"),
        ("incr b", "QUEUED"),
        ("wait 1 0", "QUEUED"),
        ("exec", "2 0"),
    ]);

    let mut piped = Client::connect(port).unwrap();
    piped.send("wait 1 50");
    piped.0.get_ref().shutdown(Shutdown::Write).unwrap();
    assert_eq!(piped.rest(), ":0\r\n");

    // A client that has left is forgotten after the write timeout.
    node.run("config set write-timeout-ms 300");
    let list = format!("client list id {}", client.ask("client id"));
    client.send("wait 1 0");
    node.client().await_word(&list, "cmd=wait");
    drop(client);
    node.client().await_answer(&list, "");
}
