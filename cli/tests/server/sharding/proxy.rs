//! Plain clients on `forward-port`. The keys `b`, `c` and `a` belong to three different nodes.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener};

use strandline_redis::encoding::slot::slot_of;

use super::harness::three_nodes;
use crate::common::client::Client;
use crate::common::node::Node;
use crate::common::process::{assert_has, await_answer, own_port};
use crate::session::tracking::invalidates;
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

fn transactions_without_a_watch_share_their_entry(cluster: &Proxied) {
    let entries = || cluster.nodes[1].client().info("applied_index");
    let before = entries();
    let executed = [("multi", "OK"), ("set {c}1 x", "QUEUED"), ("exec", "OK")];
    let discarded = [("multi", "OK"), ("del {c}1", "QUEUED"), ("discard", "OK"), ("get {c}1", "x")];
    cluster.client().pipeline(&[&executed[..], &discarded].concat().repeat(20));
    assert!((1..10).contains(&(entries() - before)), "{} entries", entries() - before);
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

fn a_proxy_without_a_map_does_not_take_one_shard_for_all(cluster: &Proxied) {
    let port = own_port();
    let new = Node::sharded(&format!("--forward-port {port} --proxy-only yes"));
    let mut client = Client::connect(port).unwrap();
    client.send("dbsize");
    new.client().await_word("client list", "cmd=dbsize");
    assert_eq!(new.meet(&cluster.nodes[0]), "OK");
    assert_eq!(client.take().unwrap(), cluster.client().ask("dbsize"));
}

fn the_proxy_serves_its_own_slots_without_a_socket(cluster: &Proxied) {
    let move_to = |node: &Node| node.take_slot_of("own");
    move_to(&cluster.proxy);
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

    // The proxy takes over the writes that are waiting when their slot leaves.
    std::thread::scope(|scope| {
        let moves = scope.spawn(|| {
            for node in [&cluster.nodes[0], &cluster.proxy].repeat(2) {
                move_to(node);
            }
        });
        let mut count = 0;
        while !moves.is_finished() {
            other.send(&["incr own\r\nget own"; 8].join("\r\n"));
            for reply in 0..16 {
                count += 1 - reply % 2;
                assert_eq!(other.take().unwrap(), count.to_string());
            }
        }
    });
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

    transactions_without_a_watch_share_their_entry(&cluster);
    a_scan_covers_all_shards(&cluster);
    a_waiter_that_closes_its_end_gets_no_error(&cluster);
    the_memory_of_all_four_nodes_is_added_up(&cluster);
    a_proxy_without_a_map_does_not_take_one_shard_for_all(&cluster);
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

#[test]
#[ignore = "slow"]
fn clients_of_the_proxy_do_not_notice_planned_changes_of_leader() {
    let mut cluster = Proxied::start();
    let (mut writer, mut waiter) = (cluster.client(), cluster.client());
    // A group with few entries would return to its preferred leader at once.
    for count in 1..=40 {
        assert_eq!(writer.ask("incr a"), count.to_string());
    }

    let leaving = &mut cluster.nodes[2];
    waiter.send("blpop {a}list 0");
    leaving.client().await_word("info clients", "blocked_lanes:1");
    leaving.terminate();
    let mut count = 40;
    while !leaving.has_stopped() {
        count += 1;
        assert_eq!(writer.ask("incr a"), count.to_string());
    }
    assert_eq!(writer.ask("rpush {a}list job"), "1");
    assert_eq!(waiter.take().unwrap(), "{a}list job");

    // A transfer moves all groups of a node, also while another node is down.
    let [giver, taker, _] = &cluster.nodes;
    let transfer = format!("member transfer 127.0.0.1:{}", taker.port);
    await_answer(&transfer, || Some(giver.ask(&transfer)), |reply| !reply.starts_with("-TRYAGAIN"));
    taker.client().await_answer("mget b", "(nil)");

    // A script must also reach a node that leads nothing, because it may be the next leader.
    if cfg!(feature = "lua") {
        writer.await_answer("mget b", "(nil)");
        let sha = writer.ask("script load 'return 7'");
        assert_eq!(giver.ask(&format!("script exists {sha}")), "1", "{sha}");
    }
}

#[test]
#[ignore = "slow"]
fn tracking_on_a_proxy_without_data_survives_a_slot_move_and_a_dead_leader() {
    let mut cluster = Proxied::start();
    let (mut client, mut all) = (cluster.client().tracking(""), cluster.client().tracking("bcast"));
    // A loaded machine can add invalidations of everything at any time.
    let mut read_and_change = |key: &str, change: &mut dyn FnMut()| {
        client.read_tracked(key);
        change();
        client.await_invalidation(key);
    };
    for (node, key) in cluster.nodes.iter().zip(["b", "c", "a"]) {
        read_and_change(key, &mut || node.run(&format!("set {key} 1")));
        all.await_invalidation(key);
    }

    let mut quiet = cluster.client().tracking("bcast prefix {a} noloop");
    quiet.send("set {a}own 1");
    quiet.skip_to("OK");
    cluster.nodes[2].run("set {a}other 1");
    let heard = quiet.take().unwrap();
    assert!(invalidates(&heard, "{a}other") && !heard.contains("{a}own"), "{heard}");

    if cfg!(feature = "lua") {
        let mut client = cluster.client().tracking("");
        client.send(r#"eval "return redis.call('get', '{a}other')" 1 a"#);
        client.skip_to("1");
        cluster.nodes[2].run("set {a}other 2");
        client.await_invalidation("{a}other");
    }

    let order = format!("cluster setslot {} node {}", slot_of(b"b"), cluster.nodes[1].name());
    read_and_change("b", &mut || cluster.nodes[0].client().await_answer(&order, "OK"));
    read_and_change("b", &mut || cluster.nodes[1].client().await_answer("set b 2", "OK"));
    read_and_change("b", &mut || cluster.nodes[1].kill());
}
