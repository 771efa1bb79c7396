//! Runs every command of the command table as users who must be refused it, on every path that can
//! execute a command. The requests are derived from the table, so a new command is covered at once.

use strandline_redis::commands::categories::{categories_of, subcommands};
use strandline_redis::commands::table::COMMANDS;
use strandline_redis::commands::{CATEGORIES, Command, Trait};

use crate::common::client::Client;
use crate::common::node::Node;
use crate::common::process::own_port;

/// The commands that every connection may send. `INSLOT` checks the command that it encloses.
const UNRESTRICTED: [&str; 5] = ["auth", "hello", "inslot", "quit", "reset"];

/// The commands with which the user `wrapper` encloses others.
const WRAPPERS: [&str; 4] = ["multi", "discard", "eval", "strandline"];

/// A key or channel of the user `outsider`, and one of somebody else in the same slot.
const OWN: &str = "own:{slot}";
const FOREIGN: &str = "foreign:{slot}";

/// Requests that do not follow from the arity and the fixed key positions. `@` stands for a key or
/// a channel.
const EXAMPLES: &[&str] = &[
    "blmove @ @ left left 0.001",
    "blmpop 0.001 2 @ @ left",
    "blpop @ @ 0.001",
    "brpop @ @ 0.001",
    "brpoplpush @ @ 0.001",
    "bzmpop 0.001 2 @ @ min",
    "bzpopmax @ @ 0.001",
    "bzpopmin @ @ 0.001",
    "eval return 2 @ @",
    "eval_ro return 2 @ @",
    "evalsha digest 2 @ @",
    "evalsha_ro digest 2 @ @",
    "fcall name 2 @ @",
    "fcall_ro name 2 @ @",
    "georadius @ 0 0 1 m store @",
    "georadiusbymember @ member 1 m storedist @",
    "lmpop 2 @ @ left",
    "mset @ 1 @ 1",
    "msetex 2 @ 1 @ 1",
    "psubscribe @",
    "publish @ message",
    "sintercard 2 @ @",
    "sort @ store @",
    "sort_ro @",
    "spublish @ message",
    "ssubscribe @ @",
    "strandline session do 1 1 rename @ @",
    "subscribe @ @",
    "swapdb 0 1",
    "xread streams @ @ 0 0",
    "xreadgroup group g c streams @ @ > >",
    "zdiff 2 @ @",
    "zdiffstore @ 2 @ @",
    "zinter 2 @ @",
    "zintercard 2 @ @",
    "zinterstore @ 2 @ @",
    "zmpop 2 @ @ min",
    "zunion 2 @ @",
    "zunionstore @ 2 @ @",
];

/// A request for one command or subcommand.
struct Example {
    command: &'static Command,
    subcommand: Option<&'static str>,
    words: Vec<&'static str>,
}

impl Example {
    fn all() -> Vec<Self> {
        let mut examples = Vec::new();
        for command in COMMANDS.iter().filter(|command| !UNRESTRICTED.contains(&command.name)) {
            let before = examples.len();
            examples.extend(subcommands(command).map(|name| Self::new(command, Some(name))));
            if examples.len() == before {
                examples.push(Self::new(command, None));
            }
        }
        examples
    }

    fn new(command: &'static Command, subcommand: Option<&'static str>) -> Self {
        let name = command.name;
        if let Some(line) = EXAMPLES.iter().find(|line| line.split(' ').next() == Some(name)) {
            return Self { command, subcommand, words: line.split(' ').collect() };
        }
        assert!(command.keys.movable.is_none(), "{name} needs an example that shows its keys");

        let (first, last, step) = command.keys.fixed;
        let len = command.arity.abs().max(first + 1);
        let last = if last < 0 { len + last } else { last };
        let word = |at: i32| match subcommand {
            _ if at == 0 => name,
            Some(subcommand) if at == 1 => subcommand,
            _ if (first..=last).contains(&at) && (at - first) % step == 0 => "@",
            _ => "1",
        };
        Self { command, subcommand, words: (0..len).map(word).collect() }
    }

    /// Returns the positions of the keys or channels.
    fn names(&self) -> Vec<usize> {
        (0..self.words.len()).filter(|at| self.words[*at] == "@").collect()
    }

    /// Returns the request with a foreign name at one position, and own ones at the others.
    fn line(&self, foreign: Option<usize>) -> String {
        let words = self.words.iter().enumerate().map(|(at, word)| match *word {
            _ if Some(at) == foreign => FOREIGN,
            "@" => OWN,
            word => word,
        });
        words.collect::<Vec<_>>().join(" ")
    }
}

/// The connections of one user to the client port and to the proxy.
struct User {
    name: String,
    clients: [Client; 2],
    /// The requests that were not refused for lack of a permission.
    failures: Vec<String>,
}

impl User {
    fn create(server: &Node, proxy_port: u16, name: &str, rules: &str) -> Self {
        server.run(&format!("acl setuser {name} on nopass {rules}"));
        let mut clients = [server.client(), Client::connect(proxy_port).unwrap()];
        for client in &mut clients {
            client.run(&[&format!("auth {name} any")]);
        }
        Self { name: name.to_owned(), clients, failures: Vec::new() }
    }

    /// Sends `lines` on both ports, and expects `refusal` as the reply to the one at `position`.
    fn expect(&mut self, lines: &[&str], position: usize, refusal: &str) {
        for client in &mut self.clients {
            client.send(&lines.join("\r\n"));
            let replies: Vec<_> = lines.iter().map(|_| client.reply()).collect();
            if !replies[position].starts_with(refusal) {
                self.failures.push(format!("{}: {lines:?}: {replies:.200?}", self.name));
            }
        }
    }

    fn is_refused(&mut self, line: &str) {
        self.expect(&[line], 0, "-NOPERM");
    }

    /// Like `is_refused`, and also inside every command that can enclose this one.
    fn is_refused_on_every_path(&mut self, command: &Command, line: &str) {
        self.is_refused(line);
        if !command.has(Trait::Commits) {
            self.expect(&["multi", line, "discard"], 1, "-NOPERM");
        }
        if command.is_write() && !command.has(Trait::Publishes) && !command.has(Trait::Numbered) {
            self.is_refused(&format!("strandline session do 1 1 {line}"));
        }
        if command.has(Trait::SpansSlots) {
            self.is_refused(&format!("inslot 0 {line}"));
        }
        if cfg!(feature = "lua") && !command.flags.contains(&"noscript") {
            self.is_refused(&format!("eval \"return redis.call(unpack(ARGV))\" 0 {line}"));
        }
    }
}

#[test]
fn only_the_handshake_needs_no_permission() {
    let open = COMMANDS.iter().filter(|command| command.flags.contains(&"no_auth"));
    let mut names: Vec<_> = open.map(|command| command.name).collect();
    names.sort_unstable();
    assert_eq!(names, UNRESTRICTED);
}

#[test]
#[ignore = "slow"]
fn every_command_is_refused_to_users_who_lack_a_permission_for_it() {
    let proxy_port = own_port();
    let server = Node::sole_master(&format!("--forward-port {proxy_port}"));
    server.client().await_answer(&format!("set {FOREIGN} secret"), "OK");

    let user = |name: &str, rules: &str| User::create(&server, proxy_port, name, rules);
    let mut wrapper = user("wrapper", &format!("~* &* +{}", WRAPPERS.join(" +")));
    let mut outsider = user("outsider", &format!("~{OWN} &{OWN} +@all"));
    let mut reader = user("reader", "%R~* &* +@all");
    let mut writer = user("writer", "%W~* &* +@all");
    let mut tenant = user("tenant", "~* &* db=1 +@all");
    let mut lacking = CATEGORIES.map(|name| user(name, &format!("~* &* +@all -@{name}")));
    let mut stranger = user("stranger", "");

    for example in Example::all() {
        let command = example.command;
        let line = example.line(None);
        let names = example.names();

        stranger.is_refused(&line);
        if !WRAPPERS.contains(&command.name) {
            wrapper.is_refused_on_every_path(command, &line);
        }
        let categories = categories_of(command, example.subcommand);
        for user in lacking.iter_mut().filter(|user| categories.contains(&user.name.as_str())) {
            user.is_refused(&line);
        }

        for at in &names {
            outsider.is_refused_on_every_path(command, &example.line(Some(*at)));
        }
        if !command.has_data() || command.has(Trait::Publishes) {
            continue;
        }

        tenant.is_refused_on_every_path(command, &line);
        if names.is_empty() {
            let is_about_all_keys = command.has(Trait::SpansSlots) || command.replaces_databases();
            assert!(
                is_about_all_keys || command.name == "pfselftest",
                "{} has data, but declares no key",
                command.name
            );
            continue;
        }
        let lacks_access = if command.may_write() { &mut reader } else { &mut writer };
        lacks_access.is_refused_on_every_path(command, &line);

        // The refusals above are due to the permissions, and not to the form of the request.
        let reply = outsider.clients[0].ask(&line);
        assert!(!reply.starts_with("-NOPERM"), "{line}: {reply}");
    }

    let users = [wrapper, outsider, reader, writer, tenant, stranger].into_iter().chain(lacking);
    let failures: Vec<_> = users.flat_map(|user| user.failures).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));

    // No command has written to an argument that it does not declare as a key.
    server.ask(&format!("del {OWN}"));
    server.client().check(&[("keys *", FOREIGN), (&format!("get {FOREIGN}"), "secret")]);
}
