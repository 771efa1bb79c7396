//! Runs transcripts, which are text files of commands and their expected replies.
//!
//! A transcript suits a test that is a fixed series of steps. A test that needs conditions or
//! threads is written in Rust. The syntax is described in `docs/internals/testing.md`.
//!
//! | line | meaning |
//! |---|---|
//! | `WHO> COMMAND => REPLY` | Sends a command and compares its reply. |
//! | `WHO> COMMAND => eventually REPLY` | Repeats a command until its reply matches. |
//! | `WHO> COMMAND` | Sends a command without waiting for the reply. |
//! | `WHO\| COMMAND [=> REPLY]` | Consecutive lines of this form are sent at once, as a pipeline. |
//! | `WHO< REPLY` | Reads the next reply or message, and compares it. |
//! | `$ COMMAND` | Runs a shell command that must succeed. |
//! | `$ COMMAND => [eventually] REPLY` | Compares `exit CODE: OUTPUT` instead. |
//! | `and REPLY` | Compares the last reply again. |
//! | `start NAME FLAGS` | Starts a standalone server. |
//! | `shard NAME FLAGS` | Starts a node with `cluster-enabled yes` that has no cluster yet. |
//! | `three-shards A B C` | Starts the cluster of [`three_nodes`]. |
//! | `cluster NAMES` | Starts a [`Cluster`], and names its nodes in the order of their IDs. |
//! | `cluster-led-by NAMES` | The same, but the first name goes to the leader. |
//! | `port NAME` | Reserves a port, which then counts as a server. |
//! | `kill`, `terminate`, `restart` or `wipe NAMES` | Calls that method of each [`Node`]. |
//! | `exited NAME` | Waits until a server has stopped without an error. |
//! | `close WHO` | Closes a connection. |
//! | `let NAME TEXT` | Defines a variable. |
//! | `needs lua`, `needs COMMAND` | Skips the rest without that feature, or if the command fails. |
//!
//! If `WHO` is the name of a server, each command gets a new connection. Any other name is a
//! connection that stays open: `ann@replica` to that server, and `ann` to the first server.
//!
//! Replies have the form of [`Client::ask`]. In `REPLY`, `\r` stands for the end of a line of
//! `INFO`, and `(empty)` for no text. `not REPLY` inverts the comparison, and `keep NAME` stores
//! the reply in a variable.
//!
//! `${NAME}` is replaced with a variable. A server defines `NAME` as its address, and
//! `NAME.port`. A process adds its directory `NAME.data`, and the arguments of `CLUSTER MEET` as
//! `NAME.meet`. `shard` adds the reply to `CLUSTER MYID` as `NAME.name`. Shell commands run in the
//! directory `${dir}`, and so does the first server of `start` or `shard`.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use strandline_test_script::{Step, Test, fits, parse};

use crate::cluster::harness::Cluster;
use crate::common::client::Client;
use crate::common::directory::Directory;
use crate::common::node::Node;
use crate::common::process::{await_answer, is_available, own_port, shell};
use crate::sharding::harness::three_nodes;

/// Runs the scenarios of `MODULE/transcripts/NAME.txt`, which start their own servers.
pub(crate) fn run(module: &str, name: &str) {
    run_on(module, name, &[]);
}

/// Like [`run`], for scenarios that share the running servers with these names and ports.
pub(crate) fn run_on(module: &str, name: &str, servers: &[(&str, u16)]) {
    let path = format!("tests/server/{module}/transcripts/{name}.txt");
    let text = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(&path)).unwrap();

    let mut failures = Vec::new();
    for test in parse(&text).iter().flat_map(Test::runs) {
        let mut scenario = Scenario::new(servers);
        if catch_unwind(AssertUnwindSafe(|| scenario.play(&test.steps))).is_err() {
            failures.push(format!("{path}:{} {}", scenario.line_number, test.title));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[derive(Default)]
struct Scenario {
    /// The name and the port of each server.
    servers: Vec<(String, u16)>,
    /// The servers that this scenario has started.
    nodes: BTreeMap<String, Node>,
    clients: BTreeMap<String, Client>,
    variables: BTreeMap<String, String>,
    /// The directory of shell commands.
    dir: PathBuf,
    /// Owns that directory until a server takes it.
    unused_dir: Option<Directory>,
    last_reply: String,
    line_number: usize,
}

impl Scenario {
    fn new(servers: &[(&str, u16)]) -> Self {
        let dir = Directory::new();
        let mut scenario = Self { dir: dir.sibling(""), unused_dir: Some(dir), ..Self::default() };
        scenario.define("dir", scenario.dir.display().to_string());
        for (name, port) in servers {
            scenario.add_server(name, *port);
        }
        scenario
    }

    fn play(&mut self, steps: &[Step]) {
        let is_one_pipeline = |one: &Step, next: &Step| {
            let who = first_word(&one.command).0;
            who.ends_with('|') && who == first_word(&next.command).0
        };

        for steps in steps.chunk_by(is_one_pipeline) {
            self.line_number = steps[0].line;
            let line = self.expand(&steps[0].command);
            let expected = steps[0].expected.as_ref().map(|expected| self.expand(expected));
            let (word, rest) = first_word(&line);

            match word.split_at(word.len() - 1) {
                ("", "$") => self.exchange(word, rest, expected.as_deref().unwrap_or("exit 0:...")),
                (who, ">") => match &expected {
                    Some(expected) => self.exchange(who, rest, expected),
                    None => self.client(who).send(rest),
                },
                (who, "|") => self.pipeline(who, steps),
                _ if expected.is_some() => panic!("{word} takes no arrow"),
                (who, "<") => self.receive(who, rest),
                _ if line == "needs lua" && cfg!(feature = "lua") => {}
                _ if word == "needs" && rest != "lua" && is_available(rest) => {}
                _ if word == "needs" => return,
                _ => self.direct(word, rest),
            }
        }
    }

    fn exchange(&mut self, who: &str, command: &str, expected: &str) {
        if let Some(expected) = expected.strip_prefix("eventually ") {
            let what = format!("{command} => {expected}");
            let is_wanted = |reply: &str| matches(reply, expected);
            self.last_reply = await_answer(&what, || self.ask(who, command), is_wanted);
        } else {
            self.last_reply = self.ask(who, command).expect("the server is down");
            self.compare(expected);
        }
    }

    /// Returns the reply to a command, or `None` if the server is down.
    fn ask(&mut self, who: &str, command: &str) -> Option<String> {
        if who == "$" {
            let (code, output) = shell(&self.dir, command);
            return Some(format!("exit {code}: {}", output.trim_end()));
        }

        match self.port(who) {
            Some(port) => Some(Client::connect(port)?.ask(command)),
            None => Some(self.client(who).ask(command)),
        }
    }

    fn pipeline(&mut self, who: &str, steps: &[Step]) {
        let commands = steps.iter().map(|step| self.expand(first_word(&step.command).1));
        let commands = commands.collect::<Vec<_>>().join("\r\n");
        self.client(who).send(&commands);

        for step in steps {
            if let Some(expected) = &step.expected {
                self.line_number = step.line;
                let expected = self.expand(expected);
                self.receive(who, &expected);
            }
        }
    }

    fn receive(&mut self, who: &str, expected: &str) {
        self.last_reply = self.client(who).reply();
        self.compare(expected);
    }

    fn compare(&mut self, expected: &str) {
        let reply = self.last_reply.clone();
        match expected.strip_prefix("keep ") {
            Some(name) => self.define(name, reply),
            None => assert!(matches(&reply, expected), "expected {expected}, got {reply:?}"),
        }
    }

    /// Runs a line that begins with a keyword.
    fn direct(&mut self, keyword: &str, rest: &str) {
        let (name, text) = first_word(rest);
        let names = rest.split_whitespace();

        match keyword {
            "and" => self.compare(rest),
            "let" => self.define(name, text),
            "close" => drop(self.clients.remove(name).expect("no such connection")),
            "port" => self.add_server(name, own_port()),
            "start" => {
                let node = Node::standalone_in(self.take_dir(), text, |_| {});
                self.add_nodes([name], [node]);
            }
            "shard" => {
                let node = Node::sharded_in(self.take_dir(), text);
                self.define(&format!("{name}.name"), node.name());
                self.add_nodes([name], [node]);
            }
            "three-shards" => self.add_nodes(names, three_nodes()),
            "cluster" | "cluster-led-by" => {
                let mut cluster = Cluster::start(names.clone().count());
                let first = if keyword == "cluster" { 0 } else { cluster.leader() };
                cluster.nodes.rotate_left(first);
                self.add_nodes(names, cluster.nodes);
            }
            "kill" => {
                for name in names {
                    self.node(name).kill();
                }
            }
            "terminate" => {
                for name in names {
                    self.node(name).terminate();
                }
            }
            "restart" => {
                for name in names {
                    self.node(name).restart();
                }
            }
            "wipe" => {
                for name in names {
                    self.node(name).wipe();
                }
            }
            "exited" => assert!(self.node(name).await_exit()),
            _ => panic!("unknown keyword {keyword}"),
        }
    }

    fn take_dir(&mut self) -> Directory {
        self.unused_dir.take().unwrap_or_else(Directory::new)
    }

    fn add_nodes<'a>(
        &mut self,
        names: impl IntoIterator<Item = &'a str>,
        nodes: impl IntoIterator<Item = Node>,
    ) {
        for (name, node) in names.into_iter().zip(nodes) {
            self.add_server(name, node.port);
            self.define(&format!("{name}.meet"), format!("{} {}", node.address(), node.peer_port));
            self.define(&format!("{name}.data"), node.dir.0.display());
            self.nodes.insert(name.to_owned(), node);
        }
    }

    fn add_server(&mut self, name: &str, port: u16) {
        self.servers.push((name.to_owned(), port));
        self.define(name, format!("127.0.0.1:{port}"));
        self.define(&format!("{name}.port"), port);
    }

    fn port(&self, server: &str) -> Option<u16> {
        self.servers.iter().find(|(name, _)| name == server).map(|(_, port)| *port)
    }

    fn node(&mut self, name: &str) -> &mut Node {
        self.nodes.get_mut(name).expect("no such server")
    }

    /// Returns a connection, which is opened at its first use.
    fn client(&mut self, who: &str) -> &mut Client {
        let server = who.split_once('@').map_or(&*self.servers[0].0, |(_, server)| server);
        let port = self.port(server).expect("no such server");
        assert!(self.port(who).is_none(), "{who} is a server, so this line needs a reply");
        self.clients.entry(who.to_owned()).or_insert_with(|| Client::connect(port).unwrap())
    }

    fn define(&mut self, name: &str, value: impl ToString) {
        self.variables.insert(format!("${{{name}}}"), value.to_string());
    }

    fn expand(&self, line: &str) -> String {
        let replace = |line: String, (name, value): (&String, &String)| line.replace(name, value);
        let line = self.variables.iter().fold(line.to_owned(), replace);
        assert!(!line.contains("${"), "unknown variable in {line}");
        line
    }
}

/// Returns the first word of a line, and the rest.
fn first_word(line: &str) -> (&str, &str) {
    line.split_once(' ').map_or((line, ""), |(word, rest)| (word, rest.trim_start()))
}

fn matches(reply: &str, expected: &str) -> bool {
    match expected.strip_prefix("not ") {
        Some(unexpected) => !matches(reply, unexpected),
        None => fits(reply, &expected.replace("\\r", "\r").replace("(empty)", "")),
    }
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
    ] {
        assert_eq!(matches("-ERR no such key", expected), is_match, "{expected}");
    }
}
