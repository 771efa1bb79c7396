//! Imports that meet failures, are resumed, or leave something out.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use rustix::process::{Pid, Signal, kill_process};
use strandline_redis::encoding::slot::slot_of;
use strandline_redis::executor::postponed::REVOKED_MS;

use crate::common::client::{Client, encode};
use crate::common::cluster::Cluster;
use crate::common::node::Node;
use crate::common::process::{assert_exit, await_true, binary, strandline};

const MARKER: &str = "strandline-import:unfinished";

/// A running import, which is killed when it is dropped.
struct Import(Child);

impl Import {
    fn start(source: &str, port: u16) -> Import {
        let mut command = binary();
        command
            .arg("import")
            .args(source.split(' '))
            .args(["--node", &format!("127.0.0.1:{port}")]);
        Import(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap())
    }

    /// Starts to follow `source`, and waits until the switch is prepared.
    fn follow(source: &Node, port: u16) -> Import {
        let mut import = Import::start(&format!("{} --follow", url(source)), port);
        let mut lines = BufReader::new(import.0.stderr.as_mut().unwrap()).lines();
        assert!(lines.any(|line| line.unwrap().starts_with("following")));
        import
    }

    fn switch(self) -> (i32, String) {
        kill_process(Pid::from_child(&self.0), Signal::INT).unwrap();
        self.wait()
    }

    fn wait(mut self) -> (i32, String) {
        let mut output = std::io::read_to_string(self.0.stderr.take().unwrap()).unwrap();
        self.0.stdout.take().unwrap().read_to_string(&mut output).unwrap();
        (self.0.wait().unwrap().code().unwrap(), output)
    }
}

impl Drop for Import {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn url(node: &Node) -> String {
    format!("redis://127.0.0.1:{}", node.port)
}

/// Creates the keys `key:1` to `key:COUNT`, each with a value of `len` bytes that cannot be
/// compressed.
fn fill(node: &Node, count: usize, len: usize) {
    let script = format!(
        "local v = '' while #v < {len} do v = v .. redis.sha1hex(v) end \
         for n = 1, {count} do redis.call('set', 'key:' .. n, v) end return 1"
    );
    node.client().await_answer(&format!("eval \"{script}\" 0"), "1");
}

/// Returns the port of a relay to `port` that breaks the connection at the end of each of the first
/// four transactions: alternately before the server gets `EXEC`, and before it has replied.
fn breaking_relay(port: u16, transactions: Arc<AtomicUsize>) -> u16 {
    const EXEC: &[u8] = b"*1\r\n$4\r\nEXEC\r\n";
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let own_port = listener.local_addr().unwrap().port();

    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let mut server = TcpStream::connect(("127.0.0.1", port)).unwrap();
            let [mut from, mut to] = [&server, &client].map(|it| it.try_clone().unwrap());
            std::thread::spawn(move || std::io::copy(&mut from, &mut to));

            let transactions = transactions.clone();
            std::thread::spawn(move || {
                let mut buffer = vec![0; 1 << 16];
                while let Ok(len @ 1..) = client.read(&mut buffer) {
                    let bytes = &buffer[..len];
                    let number =
                        bytes.ends_with(EXEC).then(|| transactions.fetch_add(1, Ordering::Relaxed));
                    if matches!(number, Some(0..4)) {
                        client.shutdown(Shutdown::Both).unwrap();
                    }
                    if !matches!(number, Some(0 | 2)) {
                        server.write_all(bytes).unwrap();
                    }
                }
            });
        }
    });
    own_port
}

/// Regression: the import continued, although the restart can lose keys that it has compared.
#[test]
fn an_import_stops_if_a_destination_at_level_memory_restarts() {
    let (source, mut target) = (Node::standalone(""), Node::standalone("--durability memory"));
    source.run("set early 1");
    let import = Import::follow(&source, target.port);

    target.kill();
    target.restart();
    source.run("set late 1");
    let (code, output) = import.switch();
    assert!(code != 0 && output.contains("has restarted, and may have lost"), "{output}");
}

#[test]
fn an_import_names_a_stream_whose_consumers_lose_their_idle_times() {
    let [source, target] = [""; 2].map(Node::standalone);
    for (key, count) in [("small", 1), ("large", 1100)] {
        let mut client = source.client();
        for _ in 0..count {
            client.ask(&format!("xadd {key} * f v"));
        }
        client.ask(&format!("xgroup create {key} g 0"));
        client.ask(&format!("xgroup createconsumer {key} g c"));
    }

    let (code, output) = Import::start(&url(&source), target.port).wait();
    assert!(code == 0 && output.contains("consumers of 'large' start again"), "{output}");
    assert!(!output.contains("small"), "{output}");
}

#[test]
#[ignore = "slow"]
fn a_write_with_an_unknown_outcome_takes_effect_once() {
    let target = Node::standalone("");
    let lines = ["incr n", "rpush l a", "select 1", "incr n", "select 0", "incr n"];
    std::fs::write(target.dir.sibling("in.aof"), lines.map(encode).concat()).unwrap();
    let transactions = Arc::new(AtomicUsize::new(0));
    let port = breaking_relay(target.port, transactions.clone());

    assert_exit(strandline(&target.dir, &format!("import in.aof --node 127.0.0.1:{port}")), 0, "");
    assert_eq!(transactions.load(Ordering::Relaxed), 5);
    target.client().check(&[
        ("get n", "2"),
        ("lrange l 0 -1", "a"),
        ("dbsize", "2"),
        ("select 1", "OK"),
        ("get n", "1"),
        ("dbsize", "1"),
    ]);
}

#[test]
#[ignore = "slow"]
fn an_import_continues_through_another_node_of_the_destination() {
    let mut cluster = Cluster::start(3);
    let source = Node::standalone("");
    let given = cluster.leader();
    let import = Import::follow(&source, cluster.ports[given]);

    // This list is written with several commands.
    let elements: String = (0..3000).map(|number| format!(" {number}")).collect();
    assert_eq!(source.ask(&format!("rpush list{elements}")), "3000");
    cluster.kill(given);
    assert_eq!(source.ask("rpush list last"), "3001");

    assert_exit(import.switch(), 0, "compared 1 keys with the source: all are equal");
    cluster.client(cluster.leader()).check(&[("llen list", "3001"), ("keys *", "list")]);
}

#[test]
#[ignore = "slow"]
fn a_killed_import_resumes_only_from_its_own_source_and_writes_only_what_differs() {
    let [source, other, target] = [""; 3].map(Node::standalone);
    fill(&source, 100, 1);
    drop(Import::follow(&source, target.port));
    assert_eq!(source.ask("del key:1"), "1");
    source.run("set key:2 changed");

    assert_exit(target.admin(&format!("import {}", url(&other))), 3, "last copy");
    assert_exit(target.admin(&format!("import {}", url(&source))), 0, "98 of the keys were there");
    target.client().check(&[("dbsize", "99"), ("get key:2", "changed")]);

    // A finished import is never resumed, because clients may have written since.
    assert_exit(target.admin(&format!("import {}", url(&source))), 3, "already has keys");
}

#[test]
#[ignore = "slow"]
fn a_failed_import_of_commands_is_repeated_without_running_them_twice() {
    for flags in ["", "--merge"] {
        let target = Node::standalone("");
        let import = |lines: &[&str]| {
            let commands: String = lines.iter().map(|line| encode(line)).collect();
            std::fs::write(target.dir.sibling("in.aof"), commands).unwrap();
            target.admin(format!("import in.aof {flags}").trim())
        };
        assert_exit(import(&["incr n", "rpush n a"]), 3, "run it again to resume");

        if flags.is_empty() {
            assert_exit(import(&["incr n"]), 0, "resuming");
            assert_eq!(target.ask("keys *"), "n");
        } else {
            assert_exit(import(&["incr n"]), 3, "must not run twice");
        }
        assert_eq!(target.ask("get n"), "1");
    }
}

#[test]
#[ignore = "slow"]
fn a_failed_import_leaves_the_real_expiry_times() {
    let target = Node::standalone("");
    let lines = [
        "set key 1 pxat 4102444800000",
        "hset hash field 1",
        "hpexpireat hash 4102444800000 fields 1 field",
        "rpush key a",
    ];
    std::fs::write(target.dir.sibling("in.aof"), lines.map(encode).concat()).unwrap();

    assert_exit(target.admin("import in.aof"), 3, "run it again to resume");
    assert_eq!(target.ask("pexpiretime key"), "4102444800000");
    assert_eq!(target.ask("hpexpiretime hash fields 1 field"), "4102444800000");
}

/// Returns the port of a relay to `port`. A connection gets no replies once it has sent `word`.
fn muting_relay(port: u16, word: &'static [u8]) -> u16 {
    watching_relay(port, word, |_| true)
}

/// Returns the port of a relay to `port`, which is passed to `notice` before `word` is sent there.
/// If that returns true, the connection gets no more replies.
fn watching_relay(port: u16, word: &'static [u8], notice: fn(u16) -> bool) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let own = listener.local_addr().unwrap().port();
    let relay = move |mut client: TcpStream| {
        let mut server = TcpStream::connect(("127.0.0.1", port)).unwrap();
        let is_muted = Arc::new(AtomicBool::new(false));
        let mut back = (server.try_clone().unwrap(), client.try_clone().unwrap(), is_muted.clone());
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(len @ 1..) = back.0.read(&mut bytes) {
                if !back.2.load(Ordering::SeqCst) {
                    let _ = back.1.write_all(&bytes[..len]);
                }
            }
        });

        let mut bytes = [0; 4096];
        while let Ok(len @ 1..) = client.read(&mut bytes) {
            let has_word = bytes[..len].windows(word.len()).any(|window| window == word);
            is_muted.fetch_or(has_word && notice(port), Ordering::SeqCst);
            let _ = server.write_all(&bytes[..len]);
        }
    };
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            std::thread::spawn(move || relay(client));
        }
    });
    own
}

#[test]
#[ignore = "slow"]
fn a_killed_import_leaves_the_real_expiry_times() {
    let target = Node::standalone("");
    let file = target.dir.sibling("in.aof");
    std::fs::write(&file, encode("set key unanswered pxat 4102444800000")).unwrap();

    let import = Import::start(file.to_str().unwrap(), muting_relay(target.port, b"unanswered"));
    await_true("the time is postponed", || target.ask("pexpiretime key").starts_with("76543"));
    drop(import);
    target.client().await_answer("pexpiretime key", "4102444800000");
}

#[test]
#[ignore = "slow"]
fn an_import_renews_its_lease_and_the_server_restores_the_times_once_that_is_revoked() {
    let target = Node::standalone("");
    let file = target.dir.sibling("in.aof");
    std::fs::write(&file, encode("set key unanswered pxat 4102444800000")).unwrap();
    let lease = || target.ask(&format!("pexpiretime {MARKER}"));

    let _import = Import::start(file.to_str().unwrap(), muting_relay(target.port, b"unanswered"));
    await_true("the time is postponed", || target.ask("pexpiretime key").starts_with("76543"));
    let first = lease();
    assert!(first.starts_with("76545"), "{first}");
    await_true("the lease is renewed", || lease() > first);

    // The server does this after a minute without a renewal.
    assert_eq!(target.ask(&format!("pexpireat {MARKER} {REVOKED_MS}")), "1");
    target.client().await_answer("pexpiretime key", "4102444800000");
    await_true("the lease has ended", || lease() == "-1");
}

#[test]
#[ignore = "slow"]
fn an_import_that_has_lost_its_lease_fails_and_can_be_resumed() {
    let target = Node::standalone("");
    let file = target.dir.sibling("in.aof");
    std::fs::write(&file, encode("set key last pxat 4102444800000")).unwrap();

    let port = watching_relay(target.port, b"last", |port| {
        Client::connect(port).unwrap().ask(&format!("pexpireat {MARKER} {REVOKED_MS}"));
        false
    });
    assert_exit(Import::start(file.to_str().unwrap(), port).wait(), 3, "for too long");
    assert_exit(Import::start(file.to_str().unwrap(), target.port).wait(), 0, "resuming");
    assert_eq!(target.ask("pexpiretime key"), "4102444800000");
}

#[test]
#[ignore = "slow"]
fn an_import_stops_when_another_takes_over() {
    let [source, target] = [""; 2].map(Node::standalone);
    let first = Import::follow(&source, target.port);
    let second = Import::follow(&source, target.port);
    source.run("set a 1");

    assert_exit(first.wait(), 3, "taken over");
    assert_exit(second.switch(), 0, "all are equal");
}

#[test]
fn the_switch_reads_only_the_keys_that_have_changed_or_differed() {
    let [source, target] = [""; 2].map(Node::standalone);
    fill(&source, 600, 1);
    let import = Import::follow(&source, target.port);
    source.run("config resetstat");
    source.run("set key:1 changed");

    assert_exit(import.switch(), 0, "compared 600 keys with the source: all are equal");
    let stats = source.ask("info commandstats");
    assert!(stats.contains("cmdstat_dump:calls=1,") && !stats.contains("cmdstat_scan"), "{stats}");
}

#[test]
fn a_difference_that_is_found_ahead_of_the_switch_is_reported() {
    let [source, target] = [""; 2].map(Node::standalone);
    let members: String = (0..2000).map(|number| format!(" {number}")).collect();
    assert_eq!(source.ask(&format!("sadd set{members}")), "2000");
    let import = Import::follow(&source, target.port);

    // Only the new member is sent, so the copy stays wrong.
    assert_eq!(target.ask("srem set 0"), "1");
    assert_eq!(source.ask("sadd set new"), "1");
    assert_exit(import.switch(), 1, "'set' has another value");
}

#[test]
#[ignore = "slow"]
fn a_snapshot_in_the_order_of_the_slots_fills_all_groups_from_the_start() {
    let source = Node::standalone("");
    fill(&source, 400, 10_000);
    // The node that makes the import wait has the first half of the slots, but not the marker.
    let [first, second] = [""; 2].map(Node::sharded);
    let marker = slot_of(MARKER.as_bytes());
    first.run(&format!("cluster addslotsrange 0 {} {} 8191", marker - 1, marker + 1));
    second.run(&format!("cluster addslotsrange {marker} {marker} 8192 16383"));
    assert_eq!(second.meet(&first), "OK");
    first.client().await_answer("del b", "0");
    second.client().await_answer("del a", "0");
    second.client().await_word("cluster info", "cluster_state:ok");

    first.run("client pause 600000 write");
    let _import = Import::start(&url(&source), second.port);
    await_true("keys in the last slots", || second.ask("keys key:*").contains("key:"));
}

#[test]
#[ignore = "slow"]
fn the_named_databases_that_are_left_out_are_named() {
    let source = Node::sole_master("");
    let target = Node::standalone("");
    source.client().await_answer("set a 1", "OK");
    source.client().await_answer("database create orders", "OK");
    let orders = format!("redis://default%40orders:any@127.0.0.1:{}", source.port);

    let left_out = "left out these named databases: orders;";
    assert_exit(source.admin("export out.rdb"), 0, left_out);
    assert_exit(target.admin(&format!("import {}", url(&source))), 0, left_out);
    let report = target.admin(&format!("import {orders} --merge --json"));
    assert_exit(report, 0, r#""other_databases":["default"]"#);
}
