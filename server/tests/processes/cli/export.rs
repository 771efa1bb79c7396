//! `export --follow` when nodes fail or signals arrive, and the expiry times of an import.

use std::io::{BufRead, BufReader, Lines};

use std::process::{Child, ChildStderr, Stdio};

use rustix::process::Signal;

use crate::common::client::encode;
use crate::common::cluster::{Cluster, three_nodes};
use crate::common::directory::Directory;
use crate::common::node::Node;
use crate::common::process::{
    assert_exit, await_answer, await_true, binary_path, clean_command, copy_directory, send_signal,
};

/// A running `export --follow`, which is killed when it is dropped.
pub(super) struct Export {
    child: Child,
    messages: Lines<BufReader<ChildStderr>>,
}

impl Export {
    /// Starts the export through `wrapper`, and waits until it follows the node at `port`.
    pub(super) fn start(wrapper: &str, port: u16, target: &Node) -> Export {
        Export::start_to(wrapper, port, &format!("redis://127.0.0.1:{}", target.port))
    }

    fn start_to(wrapper: &str, port: u16, url: &str) -> Export {
        let mut child = clean_command("env")
            .args([wrapper, binary_path(), "export", "--follow", "--node"])
            .args([&format!("127.0.0.1:{port}"), url])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let messages = BufReader::new(child.stderr.take().unwrap()).lines();
        let mut export = Export { child, messages };
        export.await_following();
        export
    }

    /// Waits for the export to fail by itself, and returns its messages.
    fn await_failure(mut self) -> String {
        let mut seen = String::new();
        for line in self.messages.by_ref() {
            seen += &line.unwrap();
            assert!(!seen.contains("following"), "{seen}");
        }
        assert_eq!(self.child.wait().unwrap().code(), Some(3), "{seen}");
        seen
    }

    fn await_following(&mut self) {
        let mut seen = Vec::new();
        while !seen.last().is_some_and(|line: &String| line.starts_with("following")) {
            seen.push(self.messages.next().unwrap_or_else(|| panic!("{seen:?}")).unwrap());
        }
    }

    fn signal(&self, signal: Signal) {
        send_signal(self.child.id(), signal);
    }

    #[track_caller]
    pub(super) fn end(mut self, signal: Signal, code: i32) {
        self.signal(signal);
        let messages: Vec<_> = self.messages.by_ref().collect();
        assert_eq!(self.child.wait().unwrap().code(), Some(code), "{messages:?}");
    }
}

impl Drop for Export {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The tests themselves may run under `nohup`.
pub(super) const WITH_HANGUP: &str = "--default-signal=HUP";

#[test]
#[ignore = "slow"]
fn an_export_continues_through_another_node() {
    let (mut cluster, target) = (Cluster::start(3), Node::standalone(""));
    let given = cluster.leader();
    cluster.client(given).await_answer("set a 1", "OK");
    let mut export = Export::start(WITH_HANGUP, cluster.ports[given], &target);

    cluster.kill(given);
    export.await_following();
    await_answer("set", || Some(cluster.client(cluster.leader()).ask("set b 2")), |it| it == "OK");

    export.end(Signal::INT, 0);
    assert_eq!(target.ask("mget a b"), "1 2");
}

#[test]
#[ignore = "slow"]
fn a_sharded_export_is_compared_through_another_node() {
    let (nodes, mut given, target) = (three_nodes(), Node::sharded(""), Node::standalone(""));
    assert_eq!(given.meet(&nodes[0]), "OK");
    given.client().await_word("cluster info", "cluster_state:ok");
    let export = Export::start(WITH_HANGUP, given.port, &target);

    given.kill();
    nodes[0].client().await_answer("set b 2", "OK");
    target.client().await_answer("get b", "2");
    export.end(Signal::INT, 0);
}

/// Regression: the export emptied the target, which was the last copy.
#[test]
#[ignore = "slow"]
fn an_export_leaves_its_copy_alone_if_the_source_has_lost_writes() {
    // Each case says whether the source is a cluster, and whether it is rolled back or emptied.
    for (is_cluster, is_rolled_back) in [(false, false), (false, true), (true, false), (true, true)]
    {
        let mut source = if is_cluster { Node::sole_master("") } else { Node::standalone("") };
        let target = Node::standalone("");
        let old = Directory::new();

        source.client().await_answer("set early 1", "OK");
        source.kill();
        copy_directory(&source.dir.0, &old.0);
        source.restart();

        source.client().await_answer("set early 2", "OK");
        let export = Export::start(WITH_HANGUP, source.port, &target);
        source.run("set late 1");
        target.client().await_answer("get late", "1");

        // The source gets more entries than before, so that their number tells nothing.
        export.signal(Signal::STOP);
        source.kill();
        std::fs::remove_dir_all(&source.dir.0).unwrap();
        if is_rolled_back {
            copy_directory(&old.0, &source.dir.0);
        }
        source.restart();
        if is_cluster && !is_rolled_back {
            source.run("cluster addslotsrange 0 16383");
        }
        for _ in 0..20 {
            source.client().await_answer("set other 1", "OK");
        }
        let connections_before = source.client().info("total_connections_received");
        export.signal(Signal::CONT);

        let messages = export.await_failure();
        assert!(messages.contains("last copy"), "{messages}");
        assert_eq!([target.ask("mget early late"), target.ask("dbsize")], ["2 1", "2"]);

        // A cluster with another id used to be asked again for a minute.
        assert!(source.client().info("total_connections_received") - connections_before < 60);
    }
}

#[test]
fn an_export_continues_after_a_restart_of_the_source() {
    let [mut source, target] = [""; 2].map(Node::standalone);
    source.run("mset kept 1 deleted 1");
    let mut export = Export::start(WITH_HANGUP, source.port, &target);

    export.signal(Signal::STOP);
    source.restart();
    assert_eq!(source.ask("del deleted"), "1");
    export.signal(Signal::CONT);

    export.await_following();
    assert_eq!(target.ask("keys *"), "kept");
    export.end(Signal::INT, 0);
}

/// Regression: the export gave up at the first connection that was refused.
#[test]
#[ignore = "slow"]
fn an_export_waits_for_a_source_that_is_down() {
    let [mut source, target] = [""; 2].map(Node::standalone);
    source.run("set a 1");
    let mut export = Export::start(WITH_HANGUP, source.port, &target);

    source.kill();
    assert!(export.messages.any(|line| line.unwrap().contains("copying all keys again")));
    source.restart();
    source.run("set b 2");

    export.await_following();
    export.end(Signal::INT, 0);
    assert_eq!(target.ask("mget a b"), "1 2");
}

/// The export keeps reading its stream while its target hangs, and another export is healthy.
#[test]
#[ignore = "slow"]
fn an_export_whose_target_hangs_makes_no_progress() {
    let [source, hung, healthy] = [""; 3].map(Node::standalone);
    let _exports = [&hung, &healthy].map(|target| Export::start(WITH_HANGUP, source.port, target));
    source.run("set a 1");
    hung.client().await_answer("get a", "1");
    hung.run("client pause 600000 write");
    source.run("set a 2");

    await_true("the age", || backlog(&source, "exports", "age_ms") > Some(2000));
}

/// Regression: nothing was measured, so even an empty server reported a stall.
#[test]
fn backlogs_are_measured_while_writes_are_paused() {
    let node = Node::standalone("");
    // The transaction keeps the key from expiring before the pause.
    assert_eq!(node.client().transact(&["set a 1 px 500", "client pause 600000 write"]), "OK OK");

    await_true("the size", || backlog(&node, "expiry", "size") == Some(1));
}

/// Returns a figure of one of the server's backlogs.
fn backlog(node: &Node, name: &str, figure: &str) -> Option<u64> {
    let status: serde_json::Value = serde_json::from_str(&node.ask("status")).ok()?;
    let backlogs = status["nodes"][0]["report"]["backlogs"].as_array()?;
    backlogs.iter().find(|backlog| backlog["name"] == name)?[figure].as_u64()
}

/// Returns how often a server has run a command.
fn calls(node: &Node, name: &str) -> String {
    let info = node.ask("info commandstats");
    let after = info.split_once(&format!("cmdstat_{name}:calls=")).map_or("0,", |found| found.1);
    after.split_once(',').unwrap().0.to_owned()
}

/// Regression: each change deleted the key in the target, and built it again.
#[test]
fn a_large_key_is_built_under_another_name_and_then_only_changed() {
    let [source, target] = [""; 2].map(Node::standalone);
    let export = Export::start(WITH_HANGUP, source.port, &target);
    let members: String = (0..2000).map(|number| format!(" {number} m{number}")).collect();
    assert_eq!(source.ask(&format!("zadd scores{members}")), "2000");
    assert_eq!(source.ask("setrange pieces 3000000 x"), "3000001");
    target.client().await_answer("exists scores pieces", "2");
    assert_eq!([target.ask("zcard scores"), calls(&target, "rename")], ["2000", "1"]);

    assert_eq!(source.ask("zincrby scores 5 m1"), "6");
    assert_eq!(source.ask("pexpire scores 100000"), "1");
    await_answer("pttl", || Some(target.ask("pttl scores")), |time| time != "-1");
    assert_eq!([target.ask("zscore scores m1"), calls(&target, "rename")], ["6", "1"]);

    // This is what the target sees if the key expires there just before its time is extended.
    assert_eq!(target.ask("del scores"), "1");
    assert_eq!(source.ask("persist scores"), "1");
    assert_eq!(source.ask("zrem scores m2"), "1");
    export.end(Signal::INT, 0);
    assert_eq!(target.ask("zcard scores"), "1999");
}

/// Regression: they were dropped.
#[test]
fn a_large_stream_keeps_its_pending_entries_above_the_last_id() {
    let [source, target] = [""; 2].map(Node::standalone);
    source.client().run(&[
        "xadd s 3-0 f v",
        "xadd s 9-0 f v",
        "xgroup create s g 0",
        "xreadgroup group g c streams s >",
        "xtrim s maxlen 0",
        "xsetid s 5-0",
        "xadd s 6-0 f v",
        "eval \"redis.call('xadd', 's', '7-0', 'f', string.rep('ab', 600000))\" 0",
    ]);

    Export::start(WITH_HANGUP, source.port, &target).end(Signal::INT, 0);
    assert_eq!(calls(&target, "rename"), "1");
    for line in ["xpending s g", "xlen s", "xadd s 8-0 f v"] {
        assert_eq!(target.ask(line), source.ask(line), "{line}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn the_password_in_a_url_is_not_in_the_list_of_processes() {
    let source = Node::standalone("");
    let target = Node::start_with(|_, port, _| format!("--port {port} --requirepass low-tide"));
    let url = format!("redis://:low-tide@127.0.0.1:{}", target.port);
    let export = Export::start_to(WITH_HANGUP, source.port, &url);

    let arguments =
        std::fs::read_to_string(format!("/proc/{}/cmdline", export.child.id())).unwrap();
    assert!(arguments.contains("--follow") && !arguments.contains("low-tide"), "{arguments}");
}

#[test]
fn a_hangup_does_not_switch_over_and_nohup_ignores_it() {
    let [source, target] = [""; 2].map(Node::standalone);
    Export::start(WITH_HANGUP, source.port, &target).end(Signal::HUP, 3);

    let export = Export::start("nohup", source.port, &target);
    export.signal(Signal::HUP);
    source.run("set a 1");
    target.client().await_answer("get a", "1");
    export.end(Signal::INT, 0);
}

/// Regression: the switch scanned one node after another. The keys of a slot that moved meanwhile
/// kept their postponed times, and never expired.
#[test]
#[ignore = "slow"]
fn an_import_sets_the_expiry_times_of_slots_that_move() {
    const TIME: &str = "4102444800000";
    let mut nodes = [Node::sharded(""), Node::sharded("")];
    // The nodes were scanned in the order of their addresses.
    nodes.sort_by_key(|node| node.port);
    nodes[0].run("cluster addslotsrange 0 16382");
    nodes[1].run("cluster addslots 16383");
    assert_eq!(nodes[1].meet(&nodes[0]), "OK");
    // This key is in slot 0.
    nodes[0].client().await_answer("set 3560 v", "OK");
    let step = |node: &Node| format!("cluster setslot 0 node {}", node.name());
    nodes[0].client().await_answer(&step(&nodes[1]), "OK");

    let file = tempfile::NamedTempFile::new().unwrap();
    let mut commands = vec!["flushall".to_owned(), format!("set 3560 v pxat {TIME}")];
    commands.extend((0..10_000).map(|number| format!("set {{a}}{number} v pxat {TIME}")));
    commands.push(format!("set b v pxat {TIME}"));
    std::fs::write(&file, commands.iter().map(|line| encode(line)).collect::<String>()).unwrap();
    nodes[1].client().await_answer("del 3560", "1");

    std::thread::scope(|scope| {
        let import = scope.spawn(|| nodes[0].admin(&format!("import {}", file.path().display())));
        // `b` is in an earlier slot than the many keys, so the scan has only begun at this point.
        let is_ready = |time: &str| time == TIME || import.is_finished();
        await_answer("pexpiretime b", || Some(nodes[0].ask("pexpiretime b")), is_ready);
        nodes[0].client().await_answer(&step(&nodes[0]), "OK");

        assert_exit(import.join().unwrap(), 0, "");
    });
    let is_time = |reply: &str| !reply.starts_with('-');
    for key in ["3560", "b", "{a}0", "{a}9999"] {
        let line = format!("pexpiretime {key}");
        assert_eq!(await_answer(&line, || Some(nodes[0].ask(&line)), is_time), TIME, "{key}");
    }
}

#[test]
fn an_import_keeps_distant_expiry_times() {
    let (target, file) = (Node::standalone(""), tempfile::NamedTempFile::new().unwrap());
    let times = [4_102_444_800_000, 100_000_000_000_000, 1 << 62, i64::MAX];
    let mut commands = Vec::new();
    for time in times {
        target.run(&format!("set merged:{time} v pxat {time}"));
        commands.push(format!("set set:{time} v pxat {time}"));
        commands.push(format!("set raised:{time} v pxat 4000000000000"));
        commands.push(format!("pexpireat raised:{time} {time} gt"));
    }
    std::fs::write(&file, commands.iter().map(|line| encode(line)).collect::<String>()).unwrap();

    assert_exit(target.admin(&format!("import {} --merge", file.path().display())), 0, "");
    for time in times {
        for name in ["merged", "set", "raised"] {
            target.client().check(&[(&format!("pexpiretime {name}:{time}"), &time.to_string())]);
        }
    }
}
