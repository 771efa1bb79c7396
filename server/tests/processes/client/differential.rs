//! Sends the same pipelines of random commands to a server and to `redis-server`, and compares the
//! replies.
//!
//! The comparison in `strandline-redis` covers all data types, but calls the state machine with a
//! clock that stands still. This one has what needs a server: pipelines, the commands of a
//! connection, and relative times. Its arguments are edge cases, such as empty keys and extreme
//! integers. The documented differences are either not generated or allowed by [`is_alike`].
//!
//! [`compare_through`] makes the same comparison for the forward ports of a cluster, with a new
//! connection to the next node for each command, and with the server commands.
//!
//! `STRANDLINE_DIFF_COMMANDS` sets the number of commands and `STRANDLINE_SEED` the seed.

use std::process::Stdio;
use std::time::{Duration, Instant};

use strandline_client::{Connection, Options, Reply};
use strandline_disk::simulated::Random;
use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::table;
use strandline_redis::encoding::slot::slot_of;

use crate::common::balancer::Balancer;
use crate::common::client::Client;
use crate::common::cluster::Cluster;
use crate::common::directory::Directory;
use crate::common::node::Node;
use crate::common::process::{PATIENCE, await_true, clean_command, is_available, own_port};

/// The commands to generate. Groups of words are separated by commas, and their alternatives by
/// `|`. A group that ends in `?` is optional, and one that ends in `*` occurs up to three times.
/// `a/b` is a choice of words, and [`Generator::word`] expands `$name`. A line that starts with `~`
/// is rare.
const TEMPLATES: &str = include_str!("differential.txt");

/// Server commands and scripts, in the same syntax. Commands that are separated by ` ; ` need one
/// connection.
const SERVER_TEMPLATES: &str = include_str!("differential_server.txt");

/// The scripts of `$script`, whose digests are those of `$sha`.
const SCRIPTS: [&str; 3] = [
    "return ARGV[1]",
    "return redis.call('append', KEYS[1], ARGV[1])",
    "return redis.call('getdel', KEYS[1])",
];

const PIPELINE_LEN: usize = 40;

struct Generator {
    random: Random,
    /// The number of distinct times to live that have been generated.
    distinct: u64,
}

impl Generator {
    fn pick<'a>(&mut self, choices: impl Iterator<Item = &'a str>) -> &'a str {
        let choices: Vec<_> = choices.collect();
        choices[self.random.index(choices.len())]
    }

    fn word(&mut self, template: &str) -> Vec<u8> {
        let choices = match self.pick(template.split('/')) {
            "$key" => "/a/b/c/count/long key/$binary",
            "$value" => {
                "/0/1/-1/10/$max/$min/3.5/1e3/-0/ 1/abc/007/\0\u{1}/$44_bytes/$45_bytes/$long"
            }
            "$integer" => {
                "0/1/-1/2/3/7/8/10/-10/100/2147483648/4294967296/$max/$min/$overflow/1.5// 1/+1/01/\
                 -0/abc"
            }
            "$index" => {
                "0/1/2/3/5/44/-1/-2/-3/-50/2000/2147483648/-2147483648/x/$max/$min/$overflow"
            }
            "$bit" => "0/1/2/7/8/9/100/1000/20000/-1/x",
            // These have a key of their own, because our sums are more precise than those of Redis.
            "$float" => "1/-3/1e2/3.0/abc//-0/100000000000/ 1/1 ",
            // Nothing may expire during the run, because the servers would disagree for a moment.
            "$seconds" => "1000/5000/100000/$no_time/$no_time/$no_time",
            "$ms" => "1000000/5000000/$no_time/$no_time",
            "$no_time" => "0/-1/abc//$max/1.5",
            "$date" => "0/5000/1000000000/4000000000/x",
            "$date_ms" => "0/5000/1000000000000/4000000000000/x",
            "$pattern" => "*/?/[ab]/c*/[^a]/\\a/count/[a-c]/*n*/long key/",
            "$name" => "name/two words/",
            "$sha" => {
                "098e0f0d1448c0a81dafe820f66d460eb09263da/\
                 b2f9e208649373dfbe8c03d7e2bb80f97e1b210a/\
                 b48abff3b314c458dd2a76a19a5bed571a3154e8"
            }
            "$script" => return self.pick(SCRIPTS.into_iter()).into(),
            "$max" => "9223372036854775807",
            "$min" => "-9223372036854775808",
            "$overflow" => "9223372036854775808",
            "$binary" => return vec![0, 0xff],
            "$44_bytes" => return vec![b'a'; 44],
            "$45_bytes" => return vec![b'b'; 45],
            "$long" => return vec![b'c'; 2000],
            "$distinct" => return self.distinct_seconds().to_string().into(),
            "$distinct_ms" => return (1000 * self.distinct_seconds()).to_string().into(),
            literal => {
                assert!(!literal.starts_with('$'), "{literal} is not defined");
                return literal.into();
            }
        };
        self.word(choices)
    }

    /// Returns a time to live that is far from all others. With an equal one, `GT` and `LT` would
    /// depend on whether a millisecond has passed.
    fn distinct_seconds(&mut self) -> u64 {
        self.distinct += 1;
        self.distinct * 7919 % 100_003 * 10_000 + 2500
    }

    fn template<'a>(&mut self, templates: &'a str) -> &'a str {
        let mut template = self.pick(templates.lines());
        while template.starts_with('~') && self.random.chance(900) {
            template = self.pick(templates.lines());
        }
        template.trim_start_matches('~')
    }

    fn expand(&mut self, template: &str) -> Vec<Vec<u8>> {
        let mut words = Vec::new();
        for group in template.split(", ") {
            let (group, repeats) = match group.split_at(group.len() - 1) {
                (group, "?") => (group, u64::from(self.random.chance(250))),
                (group, "*") => (group, self.random.below(4)),
                _ => (group, 1),
            };
            for _ in 0..repeats {
                let alternative = self.pick(group.split('|'));
                words.extend(alternative.split(' ').map(|word| self.word(word)));
            }
        }
        words
    }

    /// Returns the commands for one connection.
    fn session(&mut self) -> Vec<Vec<Vec<u8>>> {
        if self.random.chance(600) {
            return vec![self.command()];
        }
        let template = self.template(SERVER_TEMPLATES);
        template.split(" ; ").map(|command| self.expand(command)).collect()
    }

    fn command(&mut self) -> Vec<Vec<u8>> {
        let template = self.template(TEMPLATES);
        let mut words = self.expand(template);

        if self.random.chance(20) {
            words.truncate(1 + self.random.index(words.len()));
        } else if self.random.chance(10) {
            words.push(b"more".to_vec());
        }
        words
    }
}

/// Returns whether the replies to the command `name` match, if times may differ by `skew`.
fn is_alike(name: &[u8], ours: &Reply, theirs: &Reply, skew: Duration) -> bool {
    match (name, ours, theirs) {
        (b"TTL" | b"EXPIRETIME", Reply::Integer(ours), Reply::Integer(theirs @ 1..)) => {
            Duration::from_secs(ours.abs_diff(*theirs)) <= skew
        }
        (b"PTTL" | b"PEXPIRETIME", Reply::Integer(ours), Reply::Integer(theirs @ 1..)) => {
            Duration::from_millis(ours.abs_diff(*theirs)) <= skew
        }
        // Redis counts a key that was set with a past expiry time until it is accessed.
        (b"DBSIZE", Reply::Integer(ours), Reply::Integer(theirs)) => ours <= theirs,
        (b"KEYS", Reply::Array(ours), Reply::Array(theirs)) => {
            ours.len() == theirs.len() && theirs.iter().all(|key| ours.contains(key))
        }
        _ => ours == theirs,
    }
}

/// Starts `redis-server` if the right version is installed, and returns it with its port.
pub(super) fn start_redis() -> Option<(Node, u16)> {
    if !is_available("redis-server --version | grep -F v=7.0.") {
        return None;
    }

    let dir = Directory::new();
    let port = own_port();
    let mut redis = clean_command("redis-server");
    redis.args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", ""]);
    redis.current_dir(dir.sibling("")).stdout(Stdio::null());

    let node = Node::adopt(dir, &mut redis);
    await_true("redis-server listens", || Client::connect(port).is_some());
    Some((node, port))
}

fn connect(port: u16) -> Connection {
    let options = Options { timeout: PATIENCE, ..Options::default() };
    Connection::connect(&format!("127.0.0.1:{port}"), &options).unwrap()
}

fn ask_all(connection: &mut Connection, commands: &[Vec<Vec<u8>>]) -> Vec<Reply> {
    for words in commands {
        connection.queue(&words.iter().map(Vec::as_slice).collect::<Vec<_>>());
    }
    connection.send().unwrap();
    commands.iter().map(|_| connection.reply().unwrap()).collect()
}

fn text(words: &[Vec<u8>]) -> String {
    let quoted = |word: &Vec<u8>| format!("\"{:.60}\"", word.escape_ascii().to_string());
    words.iter().map(quoted).collect::<Vec<_>>().join(" ")
}

fn number(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).map_or(otherwise, |text| text.parse().unwrap())
}

/// Returns whether a command needs neither another numbered database nor two slots at once.
fn suits_groups(words: &[Vec<u8>], slot_of: impl Fn(&[u8]) -> u16) -> bool {
    let args = OwnedArgs::new(words.iter().map(Vec::as_slice));
    let args = args.args();
    let command = table::find(args.at(0)).unwrap();
    let slots: Vec<_> = command.key_positions(args).map(|at| slot_of(args.at(at))).collect();

    match command.name {
        "select" | "swapdb" | "move" => false,
        "copy" if words.iter().any(|word| word == b"DB") => false,
        "mget" | "del" | "unlink" | "exists" | "touch" => true,
        _ => slots.iter().all(|slot| *slot == slots[0]),
    }
}

/// Compares the servers behind `balancer` with the Redis on `redis_port`. Both must be empty.
pub(super) fn compare_through(balancer: &Balancer, redis_port: u16, is_sharded: bool) {
    let seed = number("STRANDLINE_SEED", 1);
    let mut generator = Generator { random: Random::new(seed), distinct: 0 };
    let mut history = Vec::new();
    let mut slowest = Duration::ZERO;

    // Each command has its own connection and its own sync, so there are fewer of them.
    for _ in 0..number("STRANDLINE_DIFF_COMMANDS", 20_000) / 50 {
        let commands = generator.session();
        let needs_lua = |words: &Vec<Vec<u8>>| table::find(&words[0]).unwrap().is_scripting();
        // In a cluster, this selects a named database.
        if commands == [[&b"SELECT"[..], b"x"]]
            || is_sharded && !commands.iter().all(|words| suits_groups(words, slot_of))
            || !cfg!(feature = "lua") && commands.iter().any(needs_lua)
        {
            continue;
        }

        let began = Instant::now();
        let ports = [balancer.next_port(), redis_port];
        let [ours, theirs] = ports.map(|port| ask_all(&mut connect(port), &commands));
        slowest = slowest.max(began.elapsed());

        let skew = Duration::from_secs(5) + 2 * slowest;
        for (words, (ours, theirs)) in commands.iter().zip(ours.iter().zip(&theirs)) {
            history.push(text(words));
            assert!(
                is_alike(&words[0], ours, theirs, skew),
                "STRANDLINE_SEED={seed}: ours {ours:?}, Redis {theirs:?} for the last of\n{}",
                history[history.len().saturating_sub(PIPELINE_LEN)..].join("\n")
            );
        }
    }
}

#[test]
#[ignore = "slow"]
fn pipelines_of_edge_cases_get_the_replies_of_redis() {
    let Some((_redis, redis_port)) = start_redis() else { return };
    let server = Node::standalone("--durability memory");
    compare_pipelines([server.port, redis_port], 1, |_| true);
}

#[test]
#[ignore = "slow"]
fn the_replies_stay_the_same_while_a_prefix_is_spread() {
    let Some((_redis, redis_port)) = start_redis() else { return };
    let cluster = Cluster::start_with(1, |_| "groups-per-node = 3");
    let ports = [cluster.ports[0], redis_port];

    // The prefix has the keys `c` and `count`.
    for step in ["try", "relocate"] {
        cluster.nodes[0].run(&format!("database spread default c {step}"));
        compare_pipelines(ports, 10, |words| words != [&b"SELECT"[..], b"x"]);
    }

    for client in ports.map(Client::connect).iter_mut().flatten() {
        client.run(&["flushall"]);
    }
    cluster.run(0, "gather c");
    cluster.run(0, "spread c --trial 0");
    let unit = |key: &[u8]| if key.starts_with(b"c") { slot_of(key) } else { 0 };
    compare_pipelines(ports, 10, |words| suits_groups(words, unit));
}

/// Compares the server on the first port with the Redis on the second one. It generates one in
/// `share` of the usual number of commands, and leaves out those that are not `is_wanted`.
fn compare_pipelines(ports: [u16; 2], share: u64, is_wanted: impl Fn(&[Vec<u8>]) -> bool) {
    let mut connections = ports.map(connect);

    let seed = number("STRANDLINE_SEED", 1);
    let mut generator = Generator { random: Random::new(seed), distinct: 0 };
    let mut slowest = Duration::ZERO;
    for _ in 0..number("STRANDLINE_DIFF_COMMANDS", 20_000).div_ceil(share * PIPELINE_LEN as u64) {
        let commands = (0..PIPELINE_LEN).map(|_| generator.command());
        let commands: Vec<_> = commands.filter(|words| is_wanted(words)).collect();
        let began = Instant::now();
        let [ours, theirs] = connections.each_mut().map(|one| ask_all(one, &commands));

        // The servers get a pipeline one after the other, both when a time is set and when it is
        // read.
        slowest = slowest.max(began.elapsed());
        let skew = Duration::from_secs(5) + 2 * slowest;
        for (at, (ours, theirs)) in ours.iter().zip(&theirs).enumerate() {
            assert!(
                is_alike(&commands[at][0], ours, theirs, skew),
                "STRANDLINE_SEED={seed}: ours {ours:?}, Redis {theirs:?} for the last of\n{}",
                commands[..=at].iter().map(|words| text(words)).collect::<Vec<_>>().join("\n")
            );
        }
    }
}
