//! Runs [transcripts](crate::common::scenario) on real processes, with these further lines.
//!
//! | line | meaning |
//! |---|---|
//! | `$ COMMAND` | Runs a shell command that must succeed. |
//! | `$ COMMAND => [eventually] REPLY` | Compares `exit CODE: OUTPUT` instead. |
//! | `start NAME FLAGS` | Starts a standalone server. |
//! | `shard NAME FLAGS` | Starts a node with `cluster-enabled yes` that has no cluster yet. |
//! | `three-shards A B C` | Starts the cluster of [`three_nodes`]. |
//! | `cluster NAMES` | Starts a [`Cluster`], and names its nodes in the order of their IDs. |
//! | `cluster-led-by NAMES` | The same, but the first name goes to the leader. |
//! | `port NAME` | Reserves a port, which then counts as a server. |
//! | `kill`, `terminate`, `restart` or `wipe NAMES` | Calls that method of each [`Node`]. |
//! | `exited NAME` | Waits until a server has stopped without an error. |
//! | `needs COMMAND` | Skips the rest if the command fails. |
//!
//! A process defines its directory `NAME.data`, and the arguments of `CLUSTER MEET` as
//! `NAME.meet`. `shard` adds the reply to `CLUSTER MYID` as `NAME.name`. Shell commands run in the
//! directory `${dir}`, and so does the first server of `start` or `shard`.

use std::collections::BTreeMap;
use std::io::BufReader;
use std::net::{SocketAddr, TcpStream};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use strandline_test_script::{Test, parse};

use crate::common::client::Client;
use crate::common::cluster::{Cluster, three_nodes};
use crate::common::directory::Directory;
use crate::common::node::Node;
use crate::common::process::{await_answer, is_available, own_port, shell};
use crate::common::scenario::{Names, Scenario, Servers, first_word, matches};

/// Runs the scenarios of `MODULE/transcripts/NAME.txt`, which start their own servers.
pub(crate) fn run(module: &str, name: &str) {
    run_on(module, name, &[]);
}

/// Like [`run`], for scenarios that share the running servers with these names and ports.
pub(crate) fn run_on(module: &str, name: &str, servers: &[(&str, u16)]) {
    let path = format!("../tests/processes/{module}/transcripts/{name}.txt");
    let text = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(&path)).unwrap();

    let mut failures = Vec::new();
    for test in parse(&text).iter().flat_map(Test::runs) {
        let mut scenario = Processes::scenario(servers);
        if catch_unwind(AssertUnwindSafe(|| scenario.play(&test.steps))).is_err() {
            failures.push(format!("{path}:{} {}", scenario.servers.line_number, test.title));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

struct Processes {
    /// The servers that the scenario has started.
    nodes: BTreeMap<String, Node>,
    /// The directory of shell commands.
    dir: PathBuf,
    /// Owns that directory until a server takes it.
    unused_dir: Option<Directory>,
    line_number: usize,
}

impl Servers for Processes {
    type Socket = TcpStream;

    fn connect(address: SocketAddr) -> Option<BufReader<TcpStream>> {
        Some(Client::connect(address.port())?.0)
    }

    fn await_answer(
        what: &str,
        ask: impl FnMut() -> Option<String>,
        is_wanted: impl Fn(&str) -> bool,
    ) -> String {
        await_answer(what, ask, is_wanted)
    }

    fn begin_line(&mut self, number: usize) {
        self.line_number = number;
    }

    fn direct(&mut self, known: &mut Names, keyword: &str, rest: &str) {
        let (name, text) = first_word(rest);
        let names = rest.split_whitespace();

        match keyword {
            "port" => known.add_server(name, local(own_port())),
            "start" => {
                let node = Node::standalone_in(self.take_dir(), text, |_| {});
                self.add_nodes(known, [name], [node]);
            }
            "shard" => {
                let node = Node::sharded_in(self.take_dir(), text);
                known.define(&format!("{name}.name"), node.name());
                self.add_nodes(known, [name], [node]);
            }
            "three-shards" => self.add_nodes(known, names, three_nodes()),
            "cluster" | "cluster-led-by" => {
                let mut cluster = Cluster::start(names.clone().count());
                let first = if keyword == "cluster" { 0 } else { cluster.leader() };
                cluster.nodes.rotate_left(first);
                self.add_nodes(known, names, cluster.nodes.drain(..));
            }
            "kill" => self.act(rest, Node::kill),
            "terminate" => self.act(rest, |node| node.terminate()),
            "restart" => self.act(rest, Node::restart),
            "wipe" => self.act(rest, Node::wipe),
            "exited" => self.act(rest, |node| assert!(node.await_exit())),
            _ => panic!("unknown keyword {keyword}"),
        }
    }

    fn shell(&self, command: &str) -> String {
        let (code, output) = shell(&self.dir, command);
        format!("exit {code}: {}", output.trim_end())
    }

    fn is_available(&self, command: &str) -> bool {
        is_available(command)
    }
}

impl Processes {
    fn scenario(servers: &[(&str, u16)]) -> Scenario<Self> {
        let owner = Directory::new();
        let dir = owner.sibling("");
        let mut names = Names::default();
        names.define("dir", dir.display());
        for (name, port) in servers {
            names.add_server(name, local(*port));
        }

        let processes =
            Self { nodes: BTreeMap::new(), dir, unused_dir: Some(owner), line_number: 0 };
        Scenario::new(processes, names)
    }

    fn take_dir(&mut self) -> Directory {
        self.unused_dir.take().unwrap_or_else(Directory::new)
    }

    fn add_nodes<'a>(
        &mut self,
        known: &mut Names,
        names: impl IntoIterator<Item = &'a str>,
        nodes: impl IntoIterator<Item = Node>,
    ) {
        for (name, node) in names.into_iter().zip(nodes) {
            known.add_server(name, local(node.port));
            known.define(&format!("{name}.meet"), format!("{} {}", node.address(), node.peer_port));
            known.define(&format!("{name}.data"), node.dir.0.display());
            self.nodes.insert(name.to_owned(), node);
        }
    }

    fn act(&mut self, names: &str, action: fn(&mut Node)) {
        for name in names.split_whitespace() {
            action(self.nodes.get_mut(name).expect("no such server"));
        }
    }
}

fn local(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

#[test]
fn a_reply_is_compared_exactly_except_at_dots() {
    for (expected, is_match) in [
        ("-ERR no such key", true),
        ("-ERR...", true),
        ("...no...key", true),
        ("not ...OK...", true),
        ("-ERR", false),
        ("...such", false),
        ("...key...no...", false),
        ("not -ERR...", false),
        ("(empty)", false),
        ("either OK | -ERR...", true),
        ("either OK | 1", false),
        ("between 0 9", false),
    ] {
        assert_eq!(matches("-ERR no such key", expected), is_match, "{expected}");
    }
}
