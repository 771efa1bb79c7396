//! `export --follow` when nodes fail or signals arrive, and the expiry times of an import.

use std::io::{BufRead, BufReader, Lines};
use std::process::{Child, ChildStderr, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::cluster::harness::{Cluster, strandline};
use crate::common::process::{await_answer, clean_command};
use crate::sharding::harness::{Node, three_nodes};

fn standalone() -> Node {
    Node::start_with(|_, port, _| format!("--port {port}"))
}

/// A running `export --follow`, which is killed when it is dropped.
struct Export {
    child: Child,
    messages: Lines<BufReader<ChildStderr>>,
}

impl Export {
    /// Starts the export through `wrapper`, and waits until it follows the node at `port`.
    fn start(wrapper: &str, port: u16, target: &Node) -> Export {
        let mut child = clean_command("env")
            .args([wrapper, env!("CARGO_BIN_EXE_strandline"), "export", "--follow", "--node"])
            .args([format!("127.0.0.1:{port}"), format!("redis://127.0.0.1:{}", target.port)])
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

    fn await_following(&mut self) {
        let mut seen = Vec::new();
        while !seen.last().is_some_and(|line: &String| line.starts_with("following")) {
            seen.push(self.messages.next().unwrap_or_else(|| panic!("{seen:?}")).unwrap());
        }
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    #[track_caller]
    fn end(mut self, signal: Signal, code: i32) {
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
const WITH_HANGUP: &str = "--default-signal=HUP";

#[test]
fn an_export_continues_through_another_node() {
    let (mut cluster, target) = (Cluster::start(3), standalone());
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
fn a_sharded_export_is_compared_through_another_node() {
    let (nodes, mut given, target) = (three_nodes(), Node::start(""), standalone());
    assert_eq!(given.meet(&nodes[0]), "OK");
    given.client().await_word("cluster info", "cluster_state:ok");
    let export = Export::start(WITH_HANGUP, given.port, &target);

    given.kill();
    nodes[0].client().await_answer("set b 2", "OK");
    target.client().await_answer("get b", "2");
    export.end(Signal::INT, 0);
}

/// Regression: both commands waited for a minute and then failed.
#[test]
fn a_named_database_is_copied_through_a_node_that_does_not_hold_it() {
    let (cluster, file) = (Cluster::start(3), tempfile::NamedTempFile::new().unwrap());
    cluster.leader();
    let mut client = cluster.client(0);
    client.await_answer("database create orders copies 1 nodes 1", "OK");
    client.await_answer("select orders", "OK");
    client.await_answer("set a 1", "OK");
    cluster.client(1).await_answer("select orders", "OK");

    let (path, node) = (file.path().to_str().unwrap(), format!("127.0.0.1:{}", cluster.ports[1]));
    let run = |subcommand| {
        strandline(&[subcommand, path, "--node", &node, "--user", "default@orders"]).status.code()
    };
    assert_eq!(run("export"), Some(0));
    assert_eq!(run("import"), Some(3), "the keys are on another node");
    assert_eq!(client.ask("del a"), "1");
    assert_eq!(run("import"), Some(0));
    assert_eq!(client.ask("get a"), "1");
}

/// Regression: the default database was exported.
#[test]
fn the_database_in_a_backup_cannot_be_named_by_a_user() {
    let output = strandline(&["export", "x.rdb", "--backup", "x", "--user", "default@orders"]);
    assert_eq!(output.status.code(), Some(2), "{output:?}");
}

#[test]
fn a_hangup_does_not_switch_over_and_nohup_ignores_it() {
    let (source, target) = (standalone(), standalone());
    Export::start(WITH_HANGUP, source.port, &target).end(Signal::HUP, 3);

    let export = Export::start("nohup", source.port, &target);
    export.signal(Signal::HUP);
    source.run("set a 1");
    target.client().await_answer("get a", "1");
    export.end(Signal::INT, 0);
}

/// Returns an append-only file with these commands.
fn encode(commands: &[String]) -> String {
    let command = |line: &String| {
        let words: Vec<_> =
            line.split(' ').map(|it| format!("${}\r\n{it}\r\n", it.len())).collect();
        format!("*{}\r\n{}", words.len(), words.concat())
    };
    commands.iter().map(command).collect()
}

/// Regression: the switch scanned one node after another. The keys of a slot that moved meanwhile
/// kept their postponed times, and never expired.
#[test]
fn an_import_sets_the_expiry_times_of_slots_that_move() {
    const TIME: &str = "4102444800000";
    let mut nodes = [Node::start(""), Node::start("")];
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
    std::fs::write(&file, encode(&commands)).unwrap();
    let (path, node) = (file.path().to_str().unwrap(), format!("127.0.0.1:{}", nodes[0].port));
    nodes[1].client().await_answer("del 3560", "1");

    std::thread::scope(|scope| {
        let import = scope.spawn(|| strandline(&["import", path, "--node", &node]));
        // `b` is in an earlier slot than the many keys, so the scan has only begun at this point.
        let is_ready = |time: &str| time == TIME || import.is_finished();
        await_answer("pexpiretime b", || Some(nodes[0].ask("pexpiretime b")), is_ready);
        nodes[0].client().await_answer(&step(&nodes[0]), "OK");

        let output = import.join().unwrap();
        assert!(output.status.success(), "{output:?}");
    });
    let is_time = |reply: &str| !reply.starts_with('-');
    for key in ["3560", "b", "{a}0", "{a}9999"] {
        let line = format!("pexpiretime {key}");
        assert_eq!(await_answer(&line, || Some(nodes[0].ask(&line)), is_time), TIME, "{key}");
    }
}

#[test]
fn an_import_keeps_distant_expiry_times() {
    let (target, file) = (standalone(), tempfile::NamedTempFile::new().unwrap());
    let times = [4_102_444_800_000, 100_000_000_000_000, 1 << 62, i64::MAX];
    let mut commands = Vec::new();
    for time in times {
        target.run(&format!("set merged:{time} v pxat {time}"));
        commands.push(format!("set set:{time} v pxat {time}"));
        commands.push(format!("set raised:{time} v pxat 4000000000000"));
        commands.push(format!("pexpireat raised:{time} {time} gt"));
    }
    std::fs::write(&file, encode(&commands)).unwrap();

    let (path, node) = (file.path().to_str().unwrap(), format!("127.0.0.1:{}", target.port));
    let output = strandline(&["import", path, "--merge", "--node", &node]);
    assert!(output.status.success(), "{output:?}");
    for time in times {
        for name in ["merged", "set", "raised"] {
            assert_eq!(
                target.ask(&format!("pexpiretime {name}:{time}")),
                time.to_string(),
                "{name}"
            );
        }
    }
}
