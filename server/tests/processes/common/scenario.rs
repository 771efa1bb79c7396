//! Plays transcripts, which are commands and their expected replies, on real or simulated servers.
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
//! | `WHO< eventually REPLY` | Skips replies and messages until one matches. |
//! | `and REPLY` | Compares the last reply again. |
//! | `close WHO` | Closes a connection. |
//! | `use SERVER` | Lets this server take the place of the first. |
//! | `let NAME TEXT` | Defines a variable. |
//! | `needs lua` | Skips the rest without that feature. |
//!
//! If `WHO` is the name of a server, each command gets a new connection. Any other name is a
//! connection that stays open: `ann@replica` to that server, and `ann` to the first server.
//!
//! Replies have the form of [`replies`]. In `REPLY`, `\r` stands for the end of a line of
//! `INFO`, and `(empty)` for no text. `not REPLY` inverts the comparison, and `keep NAME` stores
//! the reply in a variable. `either A | B` accepts both, and `between MIN MAX` a number, where a
//! bound can be a sum such as `${before}+9`.
//!
//! With `>`, `COMMAND | FIELD` selects a field of `INFO`, and `COMMAND | /nodes/0/id` a part of a
//! reply in JSON. A `*` in that path selects all items of an array.
//!
//! `${NAME}` is replaced with a variable. A server defines `NAME` as its address, and
//! `NAME.port`.

use std::collections::BTreeMap;
use std::io::{BufReader, Read, Write};
use std::net::SocketAddr;

use serde_json::Value;
use strandline_test_script::{Step, fits};

use super::replies;

/// The servers of a scenario, and the keywords that act on them.
pub(crate) trait Servers {
    type Socket: Read + Write;

    /// Connects, or returns `None` if the server is down.
    fn connect(address: SocketAddr) -> Option<BufReader<Self::Socket>>;

    /// Repeats `ask` until its answer is wanted, and returns that.
    fn await_answer(
        what: &str,
        ask: impl FnMut() -> Option<String>,
        is_wanted: impl Fn(&str) -> bool,
    ) -> String;

    /// Notes the line that a failure would belong to.
    fn begin_line(&mut self, number: usize);

    /// Runs a line that begins with a keyword.
    fn direct(&mut self, names: &mut Names, keyword: &str, rest: &str);

    /// Runs a shell command, and returns `exit CODE: OUTPUT`.
    fn shell(&self, command: &str) -> String {
        panic!("there is no shell for {command}")
    }

    /// Returns whether a command that the test needs works.
    fn is_available(&self, command: &str) -> bool {
        panic!("there is no shell for {command}")
    }
}

/// The servers and the variables that a scenario can name.
#[derive(Clone, Default)]
pub(crate) struct Names {
    first_server: Option<String>,
    servers: BTreeMap<String, SocketAddr>,
    variables: BTreeMap<String, String>,
}

impl Names {
    pub(crate) fn add_server(&mut self, name: &str, address: SocketAddr) {
        self.first_server.get_or_insert(name.to_owned());
        self.servers.insert(name.to_owned(), address);
        self.define(name, address);
        self.define(&format!("{name}.port"), address.port());
    }

    pub(crate) fn address(&self, server: &str) -> Option<SocketAddr> {
        self.servers.get(server).copied()
    }

    pub(crate) fn define(&mut self, name: &str, value: impl ToString) {
        self.variables.insert(format!("${{{name}}}"), value.to_string());
    }

    pub(crate) fn expand(&self, line: &str) -> String {
        let replace = |line: String, (name, value): (&String, &String)| line.replace(name, value);
        let line = self.variables.iter().fold(line.to_owned(), replace);
        assert!(!line.contains("${"), "unknown variable in {line}");
        line
    }
}

pub(crate) struct Scenario<S: Servers> {
    pub(crate) servers: S,
    pub(crate) names: Names,
    clients: BTreeMap<String, BufReader<S::Socket>>,
    last_reply: String,
}

impl<S: Servers> Scenario<S> {
    pub(crate) fn new(servers: S, names: Names) -> Self {
        Self { servers, names, clients: BTreeMap::new(), last_reply: String::new() }
    }

    pub(crate) fn play(&mut self, steps: &[Step]) {
        let is_one_pipeline = |one: &Step, next: &Step| {
            let who = first_word(&one.command).0;
            who.ends_with('|') && who == first_word(&next.command).0
        };

        for steps in steps.chunk_by(is_one_pipeline) {
            self.servers.begin_line(steps[0].line);
            let line = self.names.expand(&steps[0].command);
            let expected = steps[0].expected.as_ref().map(|expected| self.names.expand(expected));
            let (word, rest) = first_word(&line);

            match word.split_at(word.len() - 1) {
                ("", "$") => self.exchange(word, rest, expected.as_deref().unwrap_or("exit 0:...")),
                (who, ">") => match &expected {
                    Some(expected) => self.exchange(who, rest, expected),
                    None => replies::send(self.client(who).get_mut(), rest),
                },
                (who, "|") => self.pipeline(who, steps),
                _ if expected.is_some() => panic!("{word} takes no arrow"),
                (who, "<") => self.receive(who, rest),
                _ if line == "needs lua" && cfg!(feature = "lua") => {}
                _ if word == "needs" && rest != "lua" && self.servers.is_available(rest) => {}
                _ if word == "needs" => return,
                _ => self.direct(word, rest),
            }
        }
    }

    fn exchange(&mut self, who: &str, command: &str, expected: &str) {
        if let Some(expected) = expected.strip_prefix("eventually ") {
            let what = format!("{command} => {expected}");
            let is_wanted = |reply: &str| matches(reply, expected);
            self.last_reply = S::await_answer(&what, || self.ask(who, command), is_wanted);
        } else {
            self.last_reply = self.ask(who, command).expect("no server, or no such part");
            self.compare(expected);
        }
    }

    /// Returns the reply to a command, or `None` if the server is down or the part is missing.
    fn ask(&mut self, who: &str, command: &str) -> Option<String> {
        if who == "$" {
            return Some(self.servers.shell(command));
        }

        let client = match self.names.address(who) {
            Some(address) => &mut S::connect(address)?,
            None => self.client(who),
        };
        let (command, part) = command.rsplit_once(" | ").unwrap_or((command, ""));
        replies::send(client.get_mut(), command);
        let reply = replies::describe(client);
        if part.is_empty() { Some(reply) } else { select(&reply, part) }
    }

    fn pipeline(&mut self, who: &str, steps: &[Step]) {
        let commands = steps.iter().map(|step| self.names.expand(first_word(&step.command).1));
        let commands = commands.collect::<Vec<_>>().join("\r\n");
        replies::send(self.client(who).get_mut(), &commands);

        for step in steps {
            if let Some(expected) = &step.expected {
                self.servers.begin_line(step.line);
                let expected = self.names.expand(expected);
                self.receive(who, &expected);
            }
        }
    }

    fn receive(&mut self, who: &str, expected: &str) {
        self.last_reply = replies::describe(self.client(who));
        let Some(expected) = expected.strip_prefix("eventually ") else {
            return self.compare(expected);
        };

        while !matches(&self.last_reply, expected) && !self.last_reply.starts_with("(no answer") {
            self.last_reply = replies::describe(self.client(who));
        }
        self.compare(expected);
    }

    fn compare(&mut self, expected: &str) {
        let reply = self.last_reply.clone();
        match expected.strip_prefix("keep ") {
            Some(name) => self.names.define(name, reply),
            None => assert!(matches(&reply, expected), "expected {expected}, got {reply:?}"),
        }
    }

    /// Runs a line that begins with a keyword.
    fn direct(&mut self, keyword: &str, rest: &str) {
        let (name, text) = first_word(rest);

        match keyword {
            "and" => self.compare(rest),
            "use" => self.names.first_server = Some(name.to_owned()),
            "let" => self.names.define(name, text),
            "close" => drop(self.clients.remove(name).expect("no such connection")),
            _ => self.servers.direct(&mut self.names, keyword, rest),
        }
    }

    /// Returns a connection, which is opened at its first use.
    fn client(&mut self, who: &str) -> &mut BufReader<S::Socket> {
        let names = &self.names;
        let server =
            who.split_once('@').map(|(_, server)| server).or(names.first_server.as_deref());
        let address = server.and_then(|server| names.address(server)).expect("no such server");
        assert!(names.address(who).is_none(), "{who} is a server, so this line needs a reply");
        self.clients.entry(who.to_owned()).or_insert_with(|| S::connect(address).unwrap())
    }
}

/// Returns the first word of a line, and the rest.
pub(crate) fn first_word(line: &str) -> (&str, &str) {
    line.split_once(' ').map_or((line, ""), |(word, rest)| (word, rest.trim_start()))
}

/// Returns a field of `INFO`, or the values at a path in JSON.
fn select(reply: &str, part: &str) -> Option<String> {
    if part.starts_with('/') {
        return select_json(&serde_json::from_str(reply).ok()?, part);
    }
    reply.lines().find_map(|line| Some(line.strip_prefix(part)?.strip_prefix(':')?.to_owned()))
}

fn select_json(value: &Value, path: &str) -> Option<String> {
    let Some((array, rest)) = path.split_once("/*") else {
        let found = value.pointer(path)?;
        return Some(found.as_str().map_or_else(|| found.to_string(), str::to_owned));
    };
    let items = value.pointer(array)?.as_array()?.iter().map(|item| select_json(item, rest));
    Some(items.collect::<Option<Vec<_>>>()?.join(" "))
}

pub(crate) fn matches(reply: &str, expected: &str) -> bool {
    match first_word(expected) {
        ("not", unexpected) => !matches(reply, unexpected),
        ("either", choices) => choices.split(" | ").any(|choice| matches(reply, choice)),
        ("between", bounds) => {
            let sum = |text: &str| text.split('+').map(|term| term.parse::<u64>().unwrap()).sum();
            let (min, max) = first_word(bounds);
            reply.parse().is_ok_and(|number: u64| number >= sum(min) && number <= sum(max))
        }
        _ => fits(reply, &expected.replace("\\r", "\r").replace("(empty)", "")),
    }
}
