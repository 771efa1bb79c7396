//! Plain clients on `forward-port`. The keys `b`, `c` and `a` belong to three different nodes.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::time::Duration;

use strandline_redis::encoding::slot::slot_of;

use super::harness::three_nodes;
use crate::common::client::Client;
use crate::common::node::Node;
use crate::common::process::{assert_has, await_answer, own_port};

/// Three nodes with data, and a fourth that owns no slots and runs the proxy.
struct Proxied {
    nodes: [Node; 3],
    proxy: Node,
    port: u16,
}

impl Proxied {
    fn start() -> Self {
        let (nodes, port) = (three_nodes(), own_port());
        let proxy = Node::sharded(&format!("--forward-port {port} --enable-debug-command local"));
        assert_eq!(proxy.meet(&nodes[0]), "OK");
        proxy.client().await_word("cluster info", "cluster_state:ok");
        Self { nodes, proxy, port }
    }

    fn client(&self) -> Client {
        Client::connect(self.port).unwrap()
    }
}

fn commands_are_routed_split_and_gathered(cluster: &Proxied) {
    let mut client = cluster.client();
    client.pipeline(&[
        ("set a 1", "OK"),
        ("set b 2", "OK"),
        ("ping", "PONG"),
        ("incrby c 3", "3"),
        ("mget c missing a b", "3 (nil) 1 2"),
        ("exists a b a missing", "3"),
        ("dbsize", "3"),
        ("get", "-ERR wrong number"),
        ("rename a b", "-CROSSSLOT"),
        ("mset a 4 b 5", "-CROSSSLOT"),
        ("config set forward-split-mset yes", "OK"),
        ("mset a 4 b 5", "OK"),
        ("mget a b", "4 5"),
        ("keys b*", "b"),
        ("del a b missing", "2"),
        ("randomkey", "c"),
        ("wait 2 0", "2"),
        ("wait 2 -1", "-ERR timeout is negative"),
        ("flushall", "OK"),
        ("dbsize", "0"),
        ("randomkey", "(nil)"),
        ("scan x", "-ERR invalid cursor"),
    ]);
    let keys: BTreeSet<String> = (0..100).map(|number| format!("key{number}")).collect();
    let pairs: String = keys.iter().map(|key| format!(" {key} 1")).collect();
    assert_eq!(client.ask(&format!("mset{pairs}")), "OK");
    let mut scanned = client.scan();
    scanned.sort();
    assert!(scanned.iter().eq(&keys), "{scanned:?}");
}

fn transactions_and_scripts_run_on_one_shard(cluster: &Proxied) {
    let (mut client, mut other) = (cluster.client(), cluster.client());
    client.pipeline(&[
        ("multi", "OK"),
        ("incr {a}1", "QUEUED"),
        ("incr {a}1", "QUEUED"),
        ("exec", "1 2"),
        ("multi", "OK"),
        ("incr {a}1", "QUEUED"),
        ("incr b", "QUEUED"),
        ("exec", "-CROSSSLOT"),
        ("watch a", "OK"),
        ("multi", "OK"),
        ("incr b", "QUEUED"),
        ("exec", "-CROSSSLOT"),
        ("multi", "OK"),
        ("flushall", "-ERR a transaction runs on one shard"),
        ("exec", "-EXECABORT"),
        ("multi", "OK"),
        ("incr {a}1", "QUEUED"),
        ("nonsense", "-ERR"),
        ("exec", "-EXECABORT"),
        ("multi", "OK"),
        ("set {a}1 x ex never", "QUEUED"),
        ("exec", "-ERR value is not an integer"),
        ("watch a b", "-CROSSSLOT"),
        ("watch {a}1", "OK"),
        ("get {a}1", "2"),
    ]);
    assert_eq!(other.ask("incr {a}1"), "3");
    let attempt = |result| [("multi", "OK"), ("set {a}1 x", "QUEUED"), ("exec", result)];
    client.pipeline(&attempt("(nil)"));
    client.pipeline(&attempt("OK"));

    // Transactions without a watch share their entry, like the other commands of a pipeline.
    let entries = || cluster.nodes[2].client().info("applied_index");
    let before = entries();
    let discarded = [("multi", "OK"), ("del {a}1", "QUEUED"), ("discard", "OK"), ("get {a}1", "x")];
    client.pipeline(&[&attempt("OK")[..], &discarded].concat().repeat(20));
    assert!((1..10).contains(&(entries() - before)), "{} entries", entries() - before);

    if cfg!(feature = "lua") {
        let sha = client.ask("script load \"return redis.call('incr', KEYS[1])\"");
        for key in ["{a}2", "{b}2", "{c}2"] {
            assert_eq!(client.ask(&format!("evalsha {sha} 1 {key}")), "1");
        }

        for call in ["'dbsize'", "'keys', '*'", "'scan', 0", "'randomkey'", "'flushall'"] {
            let script = format!("eval \"return redis.call({call})\" 1 a");
            assert_has(client.ask(&script), "a script runs on one shard");
        }
        let count = cluster.nodes[2].ask("eval \"return redis.call('dbsize')\" 1 a");
        assert_eq!(count, cluster.nodes[2].ask("dbsize"), "a cluster client expects one shard");

        // Regression: the proxy followed a script's own `MOVED`, and repeated its writes.
        let moved = format!("MOVED 1 127.0.0.1:{}", cluster.nodes[2].port);
        for end in ["return {err = ARGV[1]}", "error({err = ARGV[1]})"] {
            let script = format!("redis.call('incr', KEYS[1]) {end}");
            assert_has(client.ask(&format!("eval \"{script}\" 1 {{a}}3 '{moved}'")), &moved);
            assert_eq!(client.ask("getdel {a}3"), "1");
        }
    }
}

fn waiting_clients_delay_nobody_else(cluster: &Proxied) {
    let [mut waiter, mut leaver, mut subscriber, mut client] = [(); 4].map(|()| cluster.client());
    let owner = &cluster.nodes[2];
    leaver.send("blpop {a}list 0");
    owner.client().await_word("info clients", "blocked_clients:1");
    drop(leaver);
    owner.client().await_word("info clients", "blocked_clients:0");
    waiter.send("blpop {a}list 0");
    assert_eq!(subscriber.ask("subscribe news"), "subscribe news 1");
    client.pipeline(&[("rpush {a}list job", "1"), ("publish news hello", "1")]);
    assert_eq!(waiter.take().unwrap(), "{a}list job");
    assert_eq!(subscriber.take().unwrap(), "message news hello");

    owner.run("client pause 600000 write");
    waiter.send("set a slow");
    client.pipeline(&[("set b fast", "OK"), ("get a", "(nil)")]);
    owner.run("client unpause");
    assert_eq!(waiter.take().unwrap(), "OK");
}

fn a_pause_holds_back_the_clients_of_the_proxy(cluster: &Proxied) {
    let [mut writer, mut committer, mut client] = [(); 3].map(|()| cluster.client());
    client.pipeline(&[("client pause 600000 write", "OK")]);
    // Earlier replies are sent when a command begins to wait.
    writer.send("ping\r\nset {c}paused 1");
    committer.send("multi\r\nset {c}paused 2\r\nexec");
    assert_eq!(writer.take().unwrap(), "PONG");
    assert_eq!([committer.take().unwrap(), committer.take().unwrap()], ["OK", "QUEUED"]);
    client.pipeline(&[("get {c}paused", "(nil)"), ("client unpause", "OK")]);
    assert_eq!([writer.take().unwrap(), committer.take().unwrap()], ["OK", "OK"]);
}

fn a_waiter_that_closes_its_end_gets_no_error(cluster: &Proxied) {
    let mut waiter = TcpStream::connect(("127.0.0.1", cluster.port)).unwrap();
    waiter.write_all(b"bzpopmin {a}marker 0\r\n").unwrap();
    cluster.nodes[2].client().await_word("info clients", "blocked_clients:1");
    waiter.shutdown(Shutdown::Write).unwrap();

    let mut reply = String::new();
    waiter.read_to_string(&mut reply).unwrap();
    assert_eq!(reply, "");
    cluster.nodes[2].client().await_word("info clients", "blocked_clients:0");
}

fn a_push_waits_for_the_earlier_writes_of_its_pipeline(cluster: &Proxied) {
    let [mut producer, mut client] = [(); 2].map(|()| cluster.client());
    let list = format!("client list id {}", producer.ask("client id"));
    cluster.nodes[2].run("client pause 600000 write");
    producer.send("set {a}job data\r\nrpush {b}ids job");

    // The proxy has not begun the push while the write is held back.
    let line = await_answer(&list, || Some(client.ask(&list)), |line| !line.contains("cmd=client"));
    assert_has(line, "cmd=set");
    client.pipeline(&[("llen {b}ids", "0")]);

    cluster.nodes[2].run("client unpause");
    assert_eq!([producer.take().unwrap(), producer.take().unwrap()], ["OK", "1"]);
    client.pipeline(&[("del {a}job {b}ids", "2")]);
    assert_has(client.ask("info commandstats"), "cmdstat_llen:calls=");
}

fn a_watch_that_fails_makes_its_transaction_fail(cluster: &Proxied) {
    let (mut client, mut admin) = (cluster.client(), cluster.nodes[1].client());
    assert_eq!(admin.ask("config set requirepass word"), "OK");
    assert_has(client.ask("watch c"), "-NOAUTH");
    assert_eq!(admin.ask("config set requirepass ''"), "OK");
    let attempt = |result| [("multi", "OK"), ("set c 1", "QUEUED"), ("exec", result)];
    client.pipeline(&[attempt("(nil)"), attempt("OK")].concat());
}

fn a_node_without_a_replica_publishes_but_refuses_subscriptions(cluster: &Proxied) {
    let (mut client, mut subscriber) = (cluster.client(), cluster.nodes[0].client());
    assert_has(client.ask("psubscribe __keyevent@0__:*"), "cannot report the keyspace events");
    assert_has(client.ask("ssubscribe a"), "-ERR this node has no replica");

    cluster.proxy.client().await_answer("database create jobs nodes 1 2 3", "OK");
    subscriber.await_answer("select jobs", "OK");
    subscriber.await_answer("subscribe done", "subscribe done 1");
    client.pipeline(&[("select jobs", "OK"), ("subscribe done", "-ERR this node has no")]);
    client.await_answer("publish done 7", "1");
    assert_eq!(subscriber.take().unwrap(), "message done 7");
    client.await_answer("wait 2 0", "2");

    cluster.proxy.run("database drop jobs");
    client.await_answer("get a", "-ERR database jobs has been dropped");
}

fn a_blocked_client_follows_its_slot_however_long_it_waits(cluster: &Proxied) {
    let mut client = cluster.client();
    let move_to = |node: &Node| {
        let order = format!("cluster setslot {} node {}", slot_of(b"c"), node.name());
        node.client().await_answer(&order, "OK");
    };
    cluster.proxy.run("config set write-timeout-ms 150");
    // The short timeout can fail an attempt on a loaded machine.
    let attempt = || {
        client.send("blpop {c}list 0");
        move_to(&cluster.nodes[0]);
        // The proxy repeats a command for ten write timeouts.
        std::thread::sleep(Duration::from_millis(1600));
        move_to(&cluster.nodes[1]);
        cluster.nodes[1].client().await_answer("rpush {c}list job", "1");
        let reply = client.take().ok();
        cluster.nodes[1].ask("del {c}list");
        reply
    };
    await_answer("blpop", attempt, |reply| reply == "{c}list job");
    cluster.proxy.run("config set write-timeout-ms 20000");
}

fn a_proxy_without_a_map_does_not_take_one_shard_for_all(cluster: &Proxied) {
    let port = own_port();
    let new = Node::sharded(&format!("--forward-port {port} --proxy-only yes"));
    let mut client = Client::connect(port).unwrap();
    client.send("dbsize");
    new.client().await_word("client list", "cmd=dbsize");
    assert_eq!(new.meet(&cluster.nodes[0]), "OK");
    assert_eq!(client.take().unwrap(), cluster.client().ask("dbsize"));

    cluster.nodes[0].client().pipeline(&[
        ("proxied", "OK"),
        ("dbsize", "-ERR the proxy"),
        ("wait 0 0", "-ERR the proxy"),
    ]);
}

fn a_stream_reader_follows_its_slot_and_misses_no_entry(cluster: &Proxied) {
    let [target, _, owner] = &cluster.nodes;
    let mut reader = cluster.client();
    reader.send("xread block 0 streams {a}stream $");
    owner.client().await_word("info clients", "blocked_clients:1");
    owner.run(&format!("cluster setslot {} node {}", slot_of(b"a"), target.name()));
    target.client().await_answer("xadd {a}stream 1-1 field value", "1-1");
    assert_eq!(reader.take().unwrap(), "{a}stream 1-1 field value");
}

fn the_port_describes_one_standalone_master(cluster: &Proxied) {
    let (mut client, mut elsewhere) = (cluster.client(), cluster.nodes[0].client());
    let keys = client.ask("dbsize");
    client.await_word("info", &format!("db0:keys={keys},"));
    for field in ["redis_mode:standalone", "role:master", "cluster_enabled:0"] {
        assert_has(client.ask("info"), field);
    }
    assert_has(client.ask("hello 2"), "mode standalone role master");

    // The proxy is the fourth node.
    let whole = 4 * elsewhere.info("maxmemory");
    client.await_word("info memory", &format!("\nmaxmemory:{whole}\r"));
    assert_has(client.ask("cluster slots"), "cluster support disabled");

    elsewhere.ask("client setname elsewhere");
    elsewhere.ask("subscribe peers");
    client.await_answer("pubsub numsub peers", "peers 1");
    client.await_answer("publish peers hello", "1");
    client.await_word("client list", "name=elsewhere");
    // A Redis Cluster counts the subscribers of one node.
    assert_eq!(cluster.proxy.ask("pubsub numsub peers"), "peers 0");
}

fn select_leaves_the_database_of_the_login(cluster: &Proxied) {
    cluster.proxy.client().await_answer("database create orders", "OK");
    let mut client = cluster.client();
    assert_eq!(client.ask("auth default@orders any"), "OK");
    client.await_answer("set b other", "OK");
    client.pipeline(&[("select default", "OK"), ("get b", "fast")]);
}

fn permissions_apply_on_every_node(cluster: &Proxied) {
    cluster.proxy.run("acl setuser reader on >secret ~b* +get +dbsize");
    cluster.nodes.iter().for_each(|node| node.client().await_answer("auth reader secret", "OK"));
    cluster.client().pipeline(&[
        ("auth reader secret", "OK"),
        ("get b", "fast"),
        ("get a", "-NOPERM"),
        ("dbsize", "1"),
        ("inslot 0 flushall", "-NOPERM"),
        ("inslot 0 wait 0 0", "-NOPERM"),
    ]);
}

fn the_proxy_serves_its_own_slots_without_a_socket(cluster: &Proxied) {
    let move_to = |node: &Node| {
        let order = format!("cluster setslot {} node {}", slot_of(b"own"), node.name());
        node.client().await_answer(&order, "OK");
    };
    move_to(&cluster.proxy);
    cluster.client().await_answer("set own 0", "OK");

    // Only the client's own connection sees a simple command, and a pipe carries the others.
    for (line, wanted) in [("strlen own", 0), ("blpop {own}list 0.01", 1)] {
        let attempt = || {
            let mut client = cluster.client();
            client.ask(line);
            let list = cluster.proxy.ask("client list");
            let name = format!("cmd={}", line.split(' ').next()?);
            let seen = list.lines().filter(|line| line.contains(&name)).count();
            Some(format!("{} {}", seen - 1, list.matches("laddr=proxy:0").count()))
        };
        await_answer(line, attempt, |counts| counts == format!("{wanted} {wanted}"));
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
        let moves = scope
            .spawn(|| [&cluster.nodes[0], &cluster.proxy].repeat(2).into_iter().for_each(move_to));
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
fn the_rules_for_debug_and_byte_limits_cover_the_proxys_own_slots(cluster: &Proxied) {
    let mut client = cluster.client();
    client.await_answer("set own 0", "OK");
    assert_has(client.transact(&["get own", "debug sleep 0"]), "DEBUG command not allowed");

    cluster.proxy.run("config set user-rate-limits default=0/10");
    let mut client = cluster.client();
    client.check(&[(&format!("set own {}", "x".repeat(10_000)), "OK"), ("get own", "-THROTTLED")]);
}

#[test]
fn a_plain_client_uses_all_shards() {
    let cluster = Proxied::start();
    commands_are_routed_split_and_gathered(&cluster);
    transactions_and_scripts_run_on_one_shard(&cluster);
    waiting_clients_delay_nobody_else(&cluster);
    a_pause_holds_back_the_clients_of_the_proxy(&cluster);
    a_waiter_that_closes_its_end_gets_no_error(&cluster);
    a_push_waits_for_the_earlier_writes_of_its_pipeline(&cluster);
    a_watch_that_fails_makes_its_transaction_fail(&cluster);
    the_port_describes_one_standalone_master(&cluster);
    permissions_apply_on_every_node(&cluster);
    select_leaves_the_database_of_the_login(&cluster);
    a_node_without_a_replica_publishes_but_refuses_subscriptions(&cluster);
    a_stream_reader_follows_its_slot_and_misses_no_entry(&cluster);
    a_blocked_client_follows_its_slot_however_long_it_waits(&cluster);
    a_proxy_without_a_map_does_not_take_one_shard_for_all(&cluster);
    the_proxy_serves_its_own_slots_without_a_socket(&cluster);
    the_rules_for_debug_and_byte_limits_cover_the_proxys_own_slots(&cluster);
}

#[test]
fn the_status_reports_a_client_port_that_the_proxy_cannot_reach() {
    let announced = own_port();
    let owner = Node::sharded(&format!("--cluster-announce-port {announced}"));
    let node = Node::sharded(&format!("--forward-port {} --proxy-only yes", own_port()));
    owner.run("cluster addslotsrange 0 16383");
    assert_eq!(node.meet(&owner), "OK");
    node.client().await_word("status", &format!("on node 2 cannot reach 127.0.0.1:{announced}"));

    let listener = TcpListener::bind(("127.0.0.1", announced)).unwrap();
    let (mut stream, _) = listener.accept().unwrap();
    stream.read_exact(&mut [0; b"PROXIED\r\n".len()]).unwrap();
    stream.write_all(b"+OK\r\n").unwrap();
    node.client().await_word("status", "\"problems\":[]");
}

#[test]
fn the_proxy_follows_a_failover_and_loses_a_watch_with_its_node() {
    let mut cluster = Proxied::start();
    let mut client = cluster.client();
    let mut waiter = cluster.client();
    waiter.pipeline(&[("set a 1", "OK"), ("wait 2 0", "2")]);
    client.pipeline(&[("watch a", "OK")]);
    cluster.nodes[2].kill();

    // A read is repeated until another node leads, so the client sees no error. `WAIT` is too,
    // because it must not leave out the group that has no leader.
    waiter.send("wait 1 0");
    client.pipeline(&[("get a", "1")]);
    assert_eq!(waiter.take().unwrap(), "1");
    waiter.pipeline(&[("waitaof 1 2 1000", "1 1")]);
    client.pipeline(&[("multi", "OK"), ("incr a", "QUEUED"), ("exec", "(nil)"), ("incr a", "2")]);
    assert_has(client.ask("keys *"), "a");

    // The new leader has two groups, and the dead node lacks a write of only the second. `UNWATCH`
    // closes the connection that made this write, but `WAIT` must still count its copies.
    client.pipeline(&[("watch a", "OK"), ("unwatch", "OK"), ("wait 1 0", "1")]);
}

#[test]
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

    let (mut piped, mut reply) = (TcpStream::connect(("127.0.0.1", port)).unwrap(), String::new());
    piped.set_read_timeout(Some(Duration::from_secs(120))).unwrap();
    piped.write_all(b"wait 1 50\r\n").unwrap();
    piped.shutdown(Shutdown::Write).unwrap();
    piped.read_to_string(&mut reply).unwrap();
    assert_eq!(reply, ":0\r\n");

    // A client that has left is forgotten after the write timeout.
    node.run("config set write-timeout-ms 300");
    let list = format!("client list id {}", client.ask("client id"));
    client.send("wait 1 0");
    node.client().await_word(&list, "cmd=wait");
    drop(client);
    node.client().await_answer(&list, "");
}

#[test]
fn a_stopping_leader_lets_the_proxy_repeat_wait() {
    let node = Node::sole_master("");
    let mut waiter = node.client();
    waiter.await_answer("set a 1", "OK");
    let list = format!("client list id {}", waiter.ask("client id"));
    assert_eq!(waiter.ask("proxied"), "OK");

    // The proxy would pass a count on to its client, which has asked to wait without a limit.
    waiter.send("inslot 0 wait 1 0");
    node.client().await_word(&list, "cmd=inslot");
    node.terminate();
    assert_has(waiter.take().unwrap(), "-CLUSTERDOWN");
}

#[test]
fn a_waiter_of_the_proxy_outlasts_a_restart_of_its_node() {
    let (port, mut owner) = (own_port(), Node::sharded(""));
    let proxy = Node::sharded(&format!("--forward-port {port} --proxy-only yes"));
    owner.run("cluster addslotsrange 0 16383");
    assert_eq!(proxy.meet(&owner), "OK");
    let [mut waiter, mut client] = [(); 2].map(|()| Client::connect(port).unwrap());
    client.await_answer("set a 1", "OK");
    waiter.send("blpop jobs 0");
    owner.client().await_word("info clients", "blocked_clients:1");

    owner.terminate();
    owner.await_exit();
    owner.restart();
    assert_eq!(client.ask("rpush jobs one"), "1");
    assert_eq!(waiter.take().unwrap(), "jobs one");
}

#[test]
fn a_stopping_proxy_answers_instead_of_waiting_for_a_leader() {
    let mut cluster = Proxied::start();
    let (mut client, mut observer) = (cluster.client(), cluster.proxy.client());
    client.pipeline(&[("set a 1", "OK")]);
    cluster.nodes.iter_mut().for_each(Node::kill);

    client.send("get a");
    observer.await_word("client list", "cmd=get");
    cluster.proxy.terminate();
    assert_has(client.take().unwrap(), "-CLUSTERDOWN");
}

#[test]
fn clients_of_the_proxy_do_not_notice_planned_changes_of_leader() {
    let mut cluster = Proxied::start();
    let (mut writer, mut waiter) = (cluster.client(), cluster.client());
    // A group with few entries would return to its preferred leader at once.
    for count in 1..=40 {
        assert_eq!(writer.ask("incr a"), count.to_string());
    }

    let leaving = &mut cluster.nodes[2];
    waiter.send("blpop {a}list 0");
    leaving.client().await_word("info clients", "blocked_clients:1");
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
        let exists = || {
            let sha = writer.ask("script load 'return 7'");
            Some(giver.ask(&format!("script exists {sha}")))
        };
        await_answer("script exists", exists, |reply| reply == "1");
    }
}

#[cfg(feature = "lua")]
#[test]
fn functions_reach_every_shard_and_follow_slots_to_a_new_node() {
    let cluster = Proxied::start();
    let mut client = cluster.client();
    assert_eq!(client.ask(crate::client::functions::LOAD), "counter");
    assert_has(client.ask("function list"), "library_name counter");
    for key in ["a", "b", "c"] {
        assert_eq!(client.ask(&format!("fcall add 1 {key} 2")), "2");
    }

    let (slot, target) = (slot_of(b"b"), cluster.proxy.name());
    assert_eq!(cluster.proxy.ask("function list"), "");
    cluster.nodes[0].client().await_answer(&format!("cluster setslot {slot} node {target}"), "OK");
    cluster.proxy.client().await_answer("fcall_ro peek 1 b", "2");

    // A deletion that has reached only one shard can be completed.
    cluster.nodes[1].run("function delete counter");
    assert_eq!(client.ask("function delete counter"), "OK");
    assert_eq!(client.ask("function delete counter"), "-ERR Library not found");
    assert_eq!(client.ask("fcall add 1 b 2"), "-ERR Function not found");
}

#[test]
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
    while quiet.take_any() != "OK" {}
    cluster.nodes[2].run("set {a}other 1");
    let heard = quiet.take_any();
    assert!(["invalidate {a}other", "invalidate _"].contains(&heard.as_str()), "{heard}");

    if cfg!(feature = "lua") {
        let mut client = cluster.client().tracking("");
        client.send(r#"eval "return redis.call('get', '{a}other')" 1 a"#);
        while client.take_any() != "1" {}
        cluster.nodes[2].run("set {a}other 2");
        client.await_invalidation("{a}other");
    }

    let order = format!("cluster setslot {} node {}", slot_of(b"b"), cluster.nodes[1].name());
    read_and_change("b", &mut || cluster.nodes[0].client().await_answer(&order, "OK"));
    read_and_change("b", &mut || cluster.nodes[1].client().await_answer("set b 2", "OK"));
    read_and_change("b", &mut || cluster.nodes[1].kill());
}
