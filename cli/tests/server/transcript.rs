//! Runs transcripts, which are text files of commands and their expected replies.
//!
//! A transcript suits a test that is a fixed series of steps. It has no loops or conditions, so a
//! test that needs those, or threads, is written in Rust.
//!
//! `== TITLE` begins a scenario, and `#` a comment. The lines before the first title are run at the
//! start of every scenario.
//!
//! | line | meaning |
//! |---|---|
//! | `WHO> COMMAND -> REPLY` | Sends a command and compares its reply. |
//! | `WHO> COMMAND ~> REPLY` | Repeats a command until its reply matches. |
//! | `WHO> COMMAND` | Sends a command without waiting for the reply. |
//! | `WHO\| COMMAND [-> REPLY]` | Consecutive lines of this form are sent at once, as a pipeline. |
//! | `WHO< REPLY` | Reads the next reply or message, and compares it. |
//! | `$ COMMAND` | Runs a shell command that must succeed. |
//! | `$ COMMAND -> REPLY` | Compares `exit CODE: OUTPUT` instead. With `~>`, it is repeated. |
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
//! Replies have the form of [`Client::ask`]. In `REPLY`, `...` stands for any text, `\r` for the
//! end of a line of `INFO`, and `(empty)` for no text. `not REPLY` inverts the comparison, and
//! `keep NAME` stores the reply in a variable.
//!
//! `${NAME}` is replaced with a variable. A server defines `NAME` as its address, and
//! `NAME.port`. A process adds its directory `NAME.data`, and the arguments of `CLUSTER MEET` as
//! `NAME.meet`. `shard` adds the reply to `CLUSTER MYID` as `NAME.name`. Shell commands run in the
//! directory `${dir}`, and so does the first server of `start` or `shard`.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use crate::cluster::harness::Cluster;
use crate::common::client::Client;
use crate::common::directory::Directory;
use crate::common::node::Node;
use crate::common::process::{await_answer, is_available, own_port, shell};
use crate::sharding::harness::three_nodes;

/// The number and the text of a line.
type Line<'a> = (usize, &'a str);

/// Runs the scenarios of `MODULE/transcripts/NAME.txt`, which start their own servers.
pub(crate) fn run(module: &str, name: &str) {
    run_on(module, name, &[]);
}

/// Like [`run`], for scenarios that share the running servers with these names and ports.
pub(crate) fn run_on(module: &str, name: &str, servers: &[(&str, u16)]) {
    let path = format!("tests/server/{module}/transcripts/{name}.txt");
    let text = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(&path)).unwrap();
    let is_step = |(_, line): &Line| !line.is_empty() && !line.starts_with('#');
    let lines: Vec<Line> = (1..).zip(text.lines().map(str::trim)).filter(is_step).collect();

    let is_title = |(_, line): &&Line| line.starts_with("== ");
    let mut parts = lines.split(|line| is_title(&line));
    let preamble = parts.next().unwrap();
    assert!(preamble.len() < lines.len(), "{path} has no scenario");

    let mut failures = Vec::new();
    for ((_, title), steps) in lines.iter().filter(is_title).zip(parts) {
        let mut scenario = Scenario::new(servers);
        if catch_unwind(AssertUnwindSafe(|| scenario.play(&[preamble, steps].concat()))).is_err() {
            failures.push(format!("{path}:{} {title}", scenario.line_number));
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

    fn play(&mut self, lines: &[Line]) {
        let is_one_pipeline = |(_, one): &Line, (_, next): &Line| {
            first_word(one).0.ends_with('|') && first_word(one).0 == first_word(next).0
        };

        for step in lines.chunk_by(is_one_pipeline) {
            self.line_number = step[0].0;
            let line = self.expand(step[0].1);
            let (word, rest) = first_word(&line);

            match word.split_at(word.len() - 1) {
                ("", "$") => self.exchange(word, rest),
                (who, ">") => self.exchange(who, rest),
                (who, "<") => self.receive(who, rest),
                (who, "|") => self.pipeline(who, step),
                _ if line == "needs lua" && cfg!(feature = "lua") => {}
                _ if word == "needs" && rest != "lua" && is_available(rest) => {}
                _ if word == "needs" => return,
                _ => self.direct(word, rest),
            }
        }
    }

    fn exchange(&mut self, who: &str, line: &str) {
        if let Some((command, expected)) = split_at_arrow(line, " ~> ") {
            let is_wanted = |reply: &str| matches(reply, expected);
            self.last_reply = await_answer(line, || self.ask(who, command), is_wanted);
        } else if let Some((command, expected)) = split_at_arrow(line, " -> ") {
            self.last_reply = self.ask(who, command).expect("the server is down");
            self.compare(expected);
        } else if who == "$" {
            self.exchange(who, &format!("{line} -> exit 0:..."));
        } else {
            self.client(who).send(line);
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

    fn pipeline(&mut self, who: &str, lines: &[Line]) {
        let texts: Vec<_> = lines.iter().map(|(_, line)| self.expand(first_word(line).1)).collect();
        let commands = texts.iter().map(|text| text.split(" -> ").next().unwrap().trim_end());
        self.client(who).send(&commands.collect::<Vec<_>>().join("\r\n"));

        for ((number, _), text) in lines.iter().zip(&texts) {
            if let Some((_, expected)) = split_at_arrow(text, " -> ") {
                self.line_number = *number;
                self.receive(who, expected);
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
            "kill" => names.for_each(|name| self.node(name).kill()),
            "terminate" => names.for_each(|name| self.node(name).terminate()),
            "restart" => names.for_each(|name| self.node(name).restart()),
            "wipe" => names.for_each(|name| self.node(name).wipe()),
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

fn split_at_arrow<'a>(line: &'a str, arrow: &str) -> Option<(&'a str, &'a str)> {
    line.split_once(arrow).map(|(command, expected)| (command.trim_end(), expected))
}

fn matches(reply: &str, expected: &str) -> bool {
    match expected.strip_prefix("not ") {
        Some(unexpected) => !matches(reply, unexpected),
        None => fits(reply, &expected.replace("\\r", "\r").replace("(empty)", "")),
    }
}

/// Returns whether `text` equals `pattern`, in which `...` stands for any text.
fn fits(text: &str, pattern: &str) -> bool {
    let Some((start, rest)) = pattern.split_once("...") else { return text == pattern };
    let Some(text) = text.strip_prefix(start) else { return false };
    (0..=text.len()).filter_map(|at| text.get(at..)).any(|end| fits(end, rest))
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
