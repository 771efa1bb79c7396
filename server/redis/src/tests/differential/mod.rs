//! Sends seeded random commands to the state machine and to `redis-server`, and compares the
//! replies, the keyspace events and the final contents.
//!
//! The commands of Redis 7.0 are compared with the `redis-server` on the path. The later ones are
//! compared with the programs that `STRANDLINE_TEST_REDIS_8` and `STRANDLINE_TEST_VALKEY` name.
//!
//! `STRANDLINE_DIFF_COMMANDS` sets the number of commands and `STRANDLINE_SEED` the seed.

mod relocation;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use strandline_disk::random::Random;

use super::fixture::Fixture;
use super::runner::expand;
use crate::commands::{CATEGORIES, categories, table};
use crate::encoding::ELEMENTS;
use crate::rdb::{self, Family};
use crate::resp::{Protocol, encode_strings};

/// The commands to generate. Groups of words are separated by commas. A group that ends in `?` is
/// optional, one that ends in `+` repeats a few times, and one that ends in `*` repeats many times.
/// `a/b` is a choice, and [`Generator::word`] expands `$x`. Arguments are sometimes corrupted,
/// unless the line starts with `=`. That protects keys and times whose results Redis leaves
/// unspecified.
const TEMPLATES: &str = include_str!("redis_7.txt");

/// Commands that Redis 8.8 and Valkey 9.1 have and Redis 7.0 lacks, with their set-up.
const CURRENT_TEMPLATES: &str = include_str!("current.txt");

/// Commands that only Redis 8.8 has, or whose replies or events differ in Valkey.
const REDIS_TEMPLATES: &str = include_str!("redis_8.txt");

/// Commands that only Valkey 9.1 has.
const VALKEY_TEMPLATES: &str = include_str!("valkey_9.txt");

/// The server that gives the expected replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Oracle {
    Redis7,
    Redis8,
    Valkey9,
}

impl Oracle {
    /// Returns the program, if it is installed.
    fn program(self) -> Option<OsString> {
        match self {
            Self::Redis7 => {
                let version = Command::new("redis-server").arg("--version").output().ok()?;
                String::from_utf8_lossy(&version.stdout).find("v=7.0.")?;
                Some("redis-server".into())
            }
            Self::Redis8 => std::env::var_os("STRANDLINE_TEST_REDIS_8"),
            Self::Valkey9 => std::env::var_os("STRANDLINE_TEST_VALKEY"),
        }
    }

    /// Returns whether a field of `XINFO` is left out, because Redis 7.4 differs from this server.
    fn ignores_field(self, name: &str) -> bool {
        let prefixes: &[&str] = match self {
            Self::Redis7 => &["inactive", "active-time"],
            _ => &["idmp-", "pids-", "iids-", "nacked-count", "entries-read", "lag"],
        };
        prefixes.iter().any(|prefix| name.starts_with(prefix))
    }

    /// Returns whether this server is too old to give our reply to a command, which has then
    /// changed nothing.
    fn predates(self, words: &[&str], ours: &Frame) -> bool {
        let errors = ["Unbalanced", "current max_deleted_entry_id"];
        let is_new = |line: &str| errors.iter().any(|text| line.contains(text));
        self == Self::Redis7
            && (matches!(words, ["zrank" | "zrevrank", _, _, _])
                || matches!(ours, Frame::Line(line) if is_new(line)))
    }
}

/// A choice of arguments that replace or follow valid ones. The first is empty.
const JUNK: &str =
    "/x/0/-1/1.5/nan/1e999/(/count/withscores/9223372036854775807/-9223372036854775807";

struct Generator(Random);

impl Generator {
    fn below(&mut self, bound: usize) -> usize {
        self.0.below(bound as u64) as usize
    }

    fn pick<'a>(&mut self, choices: &[&'a str]) -> &'a str {
        choices[self.below(choices.len())]
    }

    /// Picks one of the words of `a/b`.
    fn choose<'a>(&mut self, choice: &'a str) -> &'a str {
        self.pick(&choice.split('/').collect::<Vec<_>>())
    }

    fn word(&mut self, template: &str) -> String {
        let template = self.choose(template);
        // Small numbers are more likely, so that commands often hit the same elements.
        let scale = [4, 20, 400][self.below(3)];
        let number = self.below(scale);
        match template {
            // A key of any type.
            "$a" => format!("{}{}", self.pick(&["s", "h", "l", "e", "z", "r"]), self.below(4)),
            // A key that usually holds a string, hash, list, set or sorted set.
            "$s" | "$h" | "$l" | "$e" | "$z" if self.below(50) == 0 => self.word("$a"),
            "$s" | "$h" | "$l" | "$e" | "$z" => format!("{}{}", &template[1..], self.below(4)),
            // A key that usually holds a stream, and the names of a group and a consumer.
            "$r" => self.word(if number == 19 { "$a" } else { "r0/r0/r1" }),
            "$g" => self.word("g0/g0/g1"),
            "$u" => self.word("u0/u1/$m"),
            // A stream ID, the ID of a new entry, and a bound of a range of IDs.
            "$d" if self.below(8) == 0 => self.word("0/1/2/3/1-x"),
            "$d" => format!("1-{}", number % 60),
            "$n" => self.word("1-*"),
            "$y" if self.below(2) == 0 => self.word("-/+"),
            "$y" => format!("{}{}", self.pick(&["", "("]), self.word("$d")),
            // The type, the offset and a value of a bit field.
            "$w" => self.word("u1/u8/u13/u63/u64/i1/i5/i16/i63/i64"),
            "$o" => self.word("$c/$c/#0/#3"),
            "$j" => self.word("$i/$i/$i/4611686018427387904/-4611686018427387904"),
            // The key of a string that is often chunked, and a byte and a bit near a chunk's edge.
            "$S" => self.word("long0/long1/long2"),
            "$F" => (1000 * self.below(13) + 990 + number % 20).to_string(),
            "$T" => (8000 * self.below(13) + 7930 + self.below(140)).to_string(),
            // The keys of HyperLogLogs and of geospatial indexes.
            "$p" => self.word("p0/p1/p2/p0/p1/p2/float/numbers"),
            "$G" => self.word("geo0/geo0/geo0/geo1/float"),
            // A longitude, a latitude and a distance.
            "$L" => format!("{}.{}", self.below(359) as i64 - 179, self.below(1_000_000)),
            "$B" => format!("{}.{}", self.below(140) as i64 - 70, self.below(1_000_000)),
            "$D" => self.word("0/300/900/1500"),
            // A member. Long ones with a common prefix make deep trees.
            "$m" if number % 7 == 3 => format!("{}{number}", "long".repeat(80)),
            "$m" => format!("m{number}"),
            "$v" => self.word("$m/$i"),
            "$N" => self.below(4_000).to_string(),
            "$c" => number.to_string(),
            "$i" => format!("{}{}", self.pick(&["", "-"]), number + 1).replace("400", "0"),
            "$f" => self.word("$i/$i/$i/$i/$q/0/0.1/1e20/1.5e-7/inf/-inf"),
            "$q" => format!("{}.{}", self.word("$i"), self.pick(&["5", "25", "0"])),
            // A bound of a range by score, and of a lexicographical range.
            "$b" => format!("{}{}", self.pick(&["", "("]), self.word("$f")),
            "$x" if self.below(4) == 0 => self.word("-/+/-/+/x/["),
            "$x" => format!("{}{}", self.pick(&["[", "("]), self.word("$m")),
            // An absolute time that is in the future on both clocks.
            "$t" => self.word("9000000000000/9000000000001/9000000000002"),
            literal => literal.to_owned(),
        }
    }

    fn command(&mut self, templates: &[&str]) -> Vec<String> {
        let template = self.pick(templates);
        let mut words = Vec::new();
        for group in template.trim_start_matches('=').split(", ") {
            let (group, repeats) = match group.split_at(group.len() - 1) {
                (group, "?") => (group, self.below(2)),
                (group, "+") => (group, 1 + self.below(3)),
                (group, "*") => (group, 1 + self.below(200)),
                _ => (group, 1),
            };
            for _ in 0..repeats {
                words.extend(group.split(' ').map(|word| self.word(word)));
            }
        }
        if !template.starts_with('=') && words.len() > 1 && self.below(12) == 0 {
            let at = 1 + self.below(words.len() - 1);
            let junk = self.choose(JUNK).to_owned();
            match self.below(3) {
                0 => words[at] = junk,
                1 => words.push(junk),
                _ => drop(words.remove(at)),
            }
        }
        words
    }
}

/// A reply: its first line, and the payload or the elements that follow.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Frame {
    Line(String),
    Bulk(String),
    Aggregate(char, Vec<Frame>),
}

impl Frame {
    fn read(input: &mut impl BufRead) -> Self {
        let mut line = String::new();
        input.read_line(&mut line).unwrap();
        let kind = line.chars().next().unwrap();
        let len = line[1..].trim_end().parse::<usize>();
        match (kind, len) {
            ('$', Ok(len)) => {
                let mut bytes = vec![0; len + 2];
                input.read_exact(&mut bytes).unwrap();
                if bytes.starts_with(b"HYLL") && len >= 16 {
                    // Only Redis caches the count in the header of a HyperLogLog.
                    bytes[8..16].fill(0);
                }
                Self::Bulk(bytes[..len].escape_ascii().to_string())
            }
            ('*' | '~' | '%', Ok(len)) => {
                let len = if kind == '%' { 2 * len } else { len };
                Self::Aggregate(kind, (0..len).map(|_| Self::read(input)).collect())
            }
            _ => Self::Line(line.trim_end().to_owned()),
        }
    }

    /// Returns all bulk strings in the reply.
    fn strings(&self) -> Vec<String> {
        match self {
            Self::Line(_) => Vec::new(),
            Self::Bulk(text) => vec![text.clone()],
            Self::Aggregate(_, frames) => frames.iter().flat_map(Self::strings).collect(),
        }
    }

    /// Hides the times and the storage statistics in one level of a description of a stream.
    fn hide_stream_details(frames: &mut Vec<Frame>, oracle: Oracle) {
        let is_ignored = |one: &Self| matches!(one, Self::Bulk(name) if oracle.ignores_field(name));
        while let Some(at) = frames.iter().position(is_ignored) {
            frames.drain(at..at + 2);
        }

        let hidden = Self::Line(String::new());
        // A pending entry starts with an ID, and ends with a time and a delivery count.
        if let [Self::Bulk(id), .., time @ Self::Line(_), Self::Line(_)] = &mut frames[..]
            && id.starts_with(|first: char| first.is_ascii_digit())
        {
            *time = hidden.clone();
        }
        let names =
            ["idle", "inactive", "seen-time", "active-time", "radix-tree-keys", "radix-tree-nodes"];
        for [name, value] in frames.as_chunks_mut().0 {
            if matches!(name, Self::Bulk(name) if names.contains(&name.as_str())) {
                *value = hidden.clone();
            }
        }
    }

    /// Removes the parts of a reply to the command `name` that Redis leaves unspecified.
    fn normalize(self, name: &str, oracle: Oracle) -> Self {
        let is_random = name.contains("rand") || name == "spop";
        match self {
            Self::Bulk(_) if is_random => Self::Bulk(String::new()),
            Self::Line(line) if is_random && line.starts_with(',') => Self::Line(",".into()),
            // Redis's SORT ALPHA stops comparing at a zero byte, and orders ties arbitrarily.
            Self::Bulk(text) if name.starts_with("sort") && text.contains("\\x00") => {
                Self::Bulk(text.split("\\x00").next().unwrap().to_owned())
            }
            // Redis keeps the sign of a zero score only in large sorted sets.
            Self::Bulk(text) if name.starts_with('z') && text == "-0" => Self::Bulk("0".into()),
            Self::Line(line) if line == ",-0" => Self::Line(",0".into()),
            // Redis 7.0 writes scores with 17 digits.
            Self::Bulk(text) if name.starts_with('z') && oracle == Oracle::Redis7 => {
                Self::Bulk(text.parse().map_or(text, |score: f64| score.to_string()))
            }
            Self::Line(line) if line.starts_with(',') && oracle == Oracle::Redis7 => {
                Self::Line(format!(",{}", line[1..].parse::<f64>().unwrap()))
            }
            // Valkey words many errors differently.
            Self::Line(line) if line.starts_with("-ERR") && oracle == Oracle::Valkey9 => {
                Self::Line("-ERR".into())
            }
            Self::Aggregate(kind, mut frames) => {
                if matches!(name, "xinfo" | "xpending") {
                    Self::hide_stream_details(&mut frames, oracle);
                }
                let mut frames: Vec<_> =
                    frames.into_iter().map(|one| one.normalize(name, oracle)).collect();
                match name {
                    "hgetall" => frames.as_chunks_mut::<2>().0.sort(),
                    "hscan" => frames.sort(),
                    "keys" | "hkeys" | "hvals" | "smembers" | "sunion" | "sinter" | "sdiff" => {
                        frames.sort()
                    }
                    _ => {}
                }
                Self::Aggregate(kind, frames)
            }
            frame => frame,
        }
    }
}

/// Reads a bulk string that may be binary.
fn read_bulk(input: &mut impl BufRead) -> Vec<u8> {
    let mut line = String::new();
    input.read_line(&mut line).unwrap();
    let mut bytes = vec![0; line[1..].trim_end().parse().unwrap()];
    input.read_exact(&mut bytes).unwrap();
    input.read_line(&mut line).unwrap();
    bytes
}

struct Connection(BufReader<UnixStream>);

impl Connection {
    fn call(&mut self, words: &[impl AsRef<[u8]>]) -> Frame {
        self.0.get_mut().write_all(&encode_strings(words)).unwrap();
        Frame::read(&mut self.0)
    }
}

/// A `redis-server` process that is killed when this is dropped.
struct Server(Child, tempfile::TempDir);

impl Server {
    fn start(oracle: Oracle) -> Option<Self> {
        let Some(program) = oracle.program() else {
            println!("skipped: {oracle:?} is not installed");
            return None;
        };
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new(program);
        command.args(["--port", "0", "--save", "", "--notify-keyspace-events", "EA"]);
        command.args(["--sanitize-dump-payload", "yes", "--unixsocket"]);
        // SORT ALPHA follows the locale.
        command.env("LC_ALL", "C");
        command.arg(dir.path().join("socket")).current_dir(&dir).stdout(Stdio::null());
        Some(Self(command.spawn().unwrap(), dir))
    }

    fn connect(&mut self) -> Connection {
        loop {
            if let Ok(stream) = UnixStream::connect(self.1.path().join("socket")) {
                return Connection(BufReader::new(stream));
            }
            assert!(self.0.try_wait().unwrap().is_none(), "redis-server has exited");
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

struct Comparison {
    oracle: Oracle,
    _server: Server,
    fixture: Fixture,
    redis: Connection,
    subscriber: Connection,
    /// The differences found so far. Collecting them shows several in one run.
    differences: Vec<String>,
}

impl Comparison {
    fn start(oracle: Oracle) -> Option<Self> {
        let mut server = Server::start(oracle)?;
        let redis = server.connect();
        let mut subscriber = server.connect();
        subscriber.call(&["psubscribe", "*"]);
        let fixture = Fixture::default();
        let differences = Vec::new();
        Some(Self { oracle, _server: server, fixture, redis, subscriber, differences })
    }

    /// Returns the events that Redis has published since the last call.
    fn redis_events(&mut self) -> Vec<String> {
        let mut events = Vec::new();
        let mut message = self.subscriber.call(&["ping"]).strings();
        while let [_, _, channel, key] = &message[..] {
            events.push(format!("{} {key}", channel.rsplit(':').next().unwrap()));
            message = Frame::read(&mut self.subscriber.0).strings();
        }
        events
    }

    /// Executes a command on both sides, records any difference and returns the reply.
    fn compare(&mut self, words: &[impl AsRef<str>]) -> Frame {
        let words: Vec<_> = words.iter().map(AsRef::as_ref).collect();
        let ours = Frame::read(&mut &self.fixture.call(&words)[..]);
        if self.oracle.predates(&words, &ours) {
            return ours;
        }
        let mut our_events = std::mem::take(&mut self.fixture.events);
        our_events.retain(|event| !event.starts_with("new "));

        let is_spop = words[0] == "spop" && !our_events.is_empty();
        let theirs = if is_spop {
            // Let Redis pop from a copy, and then remove the members that the machine chose.
            self.redis.call(&["copy", words[1], "copy"]);
            let reply = self.redis.call(&[&["spop", "copy"], &words[2..]].concat());
            self.redis.call(&["del", "copy"]);
            self.redis.call(&[vec!["srem".into(), words[1].to_owned()], ours.strings()].concat());
            reply
        } else {
            self.redis.call(&words)
        };

        // Redis 7.0 creates a consumer only when it gets an entry.
        let creates_late = self.oracle == Oracle::Redis7
            && matches!(words[0], "xreadgroup" | "xclaim" | "xautoclaim");
        if creates_late {
            for event in &our_events {
                if let Some(key) = event.strip_prefix("xgroup-createconsumer ") {
                    self.redis.call(&["xgroup", "createconsumer", key, words[2], words[3]]);
                }
            }
        }

        let mut their_events = self.redis_events();
        // Redis reports the expiry time of each key in MSETEX first, and Valkey its value.
        if creates_late || words[0] == "msetex" {
            our_events.sort();
            their_events.sort();
        }
        let ours = ours.normalize(words[0], self.oracle);
        let theirs = theirs.normalize(words[0], self.oracle);
        if ours != theirs {
            self.differences.push(format!("{words:?}: ours {ours:?}, Redis {theirs:?}"));
        } else if !is_spop && our_events != their_events {
            self.differences
                .push(format!("{words:?}: ours {our_events:?}, Redis {their_events:?}"));
        }
        ours
    }

    /// Like [`compare`](Self::compare), for a line that is [expanded](expand) first.
    fn compare_line(&mut self, line: &str) -> Frame {
        self.compare(&expand(line).split(' ').collect::<Vec<_>>())
    }

    fn select(&mut self, database: usize, protocol: Protocol) {
        self.fixture.database = database;
        self.fixture.protocol = protocol;
        self.redis.call(&["select", &database.to_string()]);
        self.redis.call(&["hello", if protocol == Protocol::Resp2 { "2" } else { "3" }]);
    }

    /// Replaces the value of a key on each side with the `DUMP` payload of the other side.
    fn exchange(&mut self, key: &str) {
        let ours = read_bulk(&mut &self.fixture.call(&["dump", key])[..]);
        let family = if self.oracle == Oracle::Valkey9 { Family::Valkey } else { Family::Redis };
        let converted = rdb::Value::from_payload(&ours).unwrap().converted_for(family).unwrap();
        let ours = converted.unwrap_or(ours);
        self.redis.0.get_mut().write_all(&encode_strings(&["dump", key])).unwrap();
        let theirs = read_bulk(&mut self.redis.0);
        let restore = |payload| [b"restore", key.as_bytes(), b"0", payload, b"replace"];
        assert_eq!(self.fixture.call(&restore(&theirs)).escape_ascii().to_string(), "+OK\\r\\n");
        assert_eq!(self.redis.call(&restore(&ours)), Frame::Line("+OK".into()), "{key}");
        assert_eq!(self.redis_events(), self.fixture.events);
    }

    fn compare_value(&mut self, key: &str) {
        for name in ["type", "pexpiretime", "get", "hgetall", "smembers"] {
            self.compare(&[name, key]);
        }
        let fields = self.compare(&["hkeys", key]).strings();
        if self.oracle != Oracle::Redis7 && !fields.is_empty() {
            let start =
                ["hpexpiretime", key, "fields", &fields.len().to_string()].map(String::from);
            self.compare(&[start.to_vec(), fields].concat());
        }
        self.compare(&["xinfo", "stream", key, "full", "count", "0"]);
        self.compare(&["lrange", key, "0", "-1"]);
        self.compare(&["zrange", key, "0", "-1", "withscores"]);
    }

    /// Compares everything that is stored, flushes it, and checks that no rows remain.
    fn compare_and_flush(&mut self) {
        for database in 0..2 {
            self.select(database, Protocol::Resp2);
            for key in self.compare(&["keys", "*"]).strings() {
                self.compare_value(&key);
                self.exchange(&key);
                self.compare_value(&key);
            }
        }
        self.compare(&["flushall"]);
        while self.fixture.reclaim() {}
        assert_eq!((self.fixture.stored(), self.fixture.rows(ELEMENTS)), ((0, 0), 0));
        self.fixture = Fixture::default();
    }
}

#[test]
fn random_commands_behave_as_in_redis() {
    compare_random_commands(Oracle::Redis7, &[TEMPLATES]);
}

#[test]
#[ignore = "slow"]
fn later_commands_behave_as_in_redis_8() {
    compare_random_commands(Oracle::Redis8, &[CURRENT_TEMPLATES, REDIS_TEMPLATES]);
}

#[test]
#[ignore = "slow"]
fn later_commands_behave_as_in_valkey_9() {
    compare_random_commands(Oracle::Valkey9, &[CURRENT_TEMPLATES, VALKEY_TEMPLATES]);
}

#[test]
fn acl_categories_equal_those_of_valkey_9() {
    let Some(mut server) = Server::start(Oracle::Valkey9) else { return };
    let mut valkey = server.connect();
    assert_eq!(valkey.call(&["acl", "cat"]).strings(), CATEGORIES);

    let known = valkey.call(&["command", "list"]).strings();
    let is_shared = |name: &String| {
        let command = name.split('|').next().unwrap();
        table::find(command.as_bytes()).is_some() && known.iter().any(|known| known == command)
    };
    for category in CATEGORIES {
        let theirs = valkey.call(&["acl", "cat", category]).strings();
        let [ours, theirs] = [categories::names_in_category(category), theirs]
            .map(|names| names.into_iter().filter(is_shared).collect::<BTreeSet<_>>());
        let differences: Vec<_> = ours.symmetric_difference(&theirs).collect();
        assert!(!theirs.is_empty() && differences.is_empty(), "@{category}: {differences:?}");
    }
}

fn compare_random_commands(oracle: Oracle, templates: &[&str]) {
    /// The number of commands after which the contents are compared and flushed.
    const ROUND: u64 = 2_000;
    /// A long run continues after a difference, so that it can show several.
    const DIFFERENCES_MAX: usize = 20;
    let Some(mut comparison) = Comparison::start(oracle) else { return };
    let setting = |name| std::env::var(name).ok().map(|value| value.parse::<u64>().unwrap());
    let mut generator = Generator(super::seeded_random());
    // Invalid arguments get the errors of Redis, so Valkey is sent only valid ones.
    let prefix = if oracle == Oracle::Valkey9 { "=" } else { "" };
    let lines = templates.iter().flat_map(|text| text.lines());
    let lines: Vec<_> = lines.map(|line| [prefix, line].concat()).collect();
    let templates: Vec<_> = lines.iter().map(String::as_str).collect();
    for round in 0..setting("STRANDLINE_DIFF_COMMANDS").unwrap_or(4 * ROUND).div_ceil(ROUND) {
        comparison.select(0, if round % 2 == 0 { Protocol::Resp2 } else { Protocol::Resp3 });
        for _ in 0..ROUND {
            comparison.compare(&generator.command(&templates));
        }
        comparison.compare_and_flush();
        if comparison.differences.len() >= DIFFERENCES_MAX {
            break;
        }
    }
    assert!(comparison.differences.is_empty(), "{}", comparison.differences.join("\n"));
}

#[test]
fn large_and_compactly_encoded_values_can_be_exchanged_with_redis() {
    let Some(mut comparison) = Comparison::start(Oracle::Redis7) else { return };
    let integers = [0, 127, 128, -1, -4096, 4096, -40_000, 9_000_000, 3_000_000_000, i64::MIN];
    let strings = [0, 63, 64, 125, 126, 4095, 4096, 16_377, 16_378, 70_000].map(|n| "ab".repeat(n));
    let halves = strings.iter().map(|text| text[..text.len() / 2].to_owned());
    for (at, value) in integers.iter().map(i64::to_string).chain(halves).enumerate() {
        comparison.compare(&["set", &format!("string{at}"), &value]);
        comparison.compare(&["rpush", "list", &value]);
        comparison.compare(&["sadd", &format!("set{}", at / 5), &value]);
        if value.len() != PADDED_LEN {
            let id = format!("{}-{}", at * at * 999, 99 - at);
            comparison.compare_line(&format!("xadd stream {id} f {value}"));
        }
    }
    for score in ["-inf", "-1e30", "-7", "0.5", "1e17", "1e19", "1e30", "inf"] {
        comparison.compare(&["zadd", "not-geohashes", score, "member"]);
        comparison.compare(&["geohash", "not-geohashes", "member"]);
        comparison.compare(&["geopos", "not-geohashes", "member"]);
    }
    // The HyperLogLog starts sparse and becomes dense.
    for round in 0..12 {
        comparison.compare_line(&format!(
            "pfadd hll <for i in 0..{}: {round}:${{i}}:element>",
            1 << round
        ));
        comparison.compare(&["pfcount", "hll"]);
    }
    for number in 0..200 {
        comparison.compare(&["pfadd", "hll", &number.to_string(), &format!("{number}!")]);
    }
    comparison.compare(&["pfmerge", "merged", "hll"]);
    comparison.compare_and_flush();
    assert!(comparison.differences.is_empty(), "{}", comparison.differences.join("\n"));
}

/// A stream with a string of this length has no encoding that all versions of Redis read.
const PADDED_LEN: usize = 16_378;

#[test]
fn a_stream_with_a_padded_size_is_read_from_redis_7_and_does_not_abort_it() {
    let Some(mut comparison) = Comparison::start(Oracle::Redis7) else { return };
    comparison.compare(&["xadd", "stream", "1-1", "f", &"a".repeat(PADDED_LEN), "g", "after"]);
    let ours = read_bulk(&mut &comparison.fixture.call(&["dump", "stream"])[..]);
    comparison.redis.0.get_mut().write_all(&encode_strings(&["dump", "stream"])).unwrap();
    let theirs = read_bulk(&mut comparison.redis.0);

    let restore = |payload| [&b"restore"[..], b"copy", b"0", payload];
    assert_eq!(comparison.fixture.call(&restore(&theirs)), b"+OK\r\n");
    let entries = ["copy", "stream"].map(|key| comparison.fixture.call(&["xrange", key, "-", "+"]));
    assert!(entries[0] == entries[1]);

    let refusal = Frame::Line("-ERR DUMP payload version or checksum are wrong".into());
    assert_eq!(comparison.redis.call(&restore(&ours)), refusal);
}

/// Commands that remove thousands of elements, and others that could see the rows that remain.
const LARGE_TEMPLATES: &str = include_str!("large.txt");

#[test]
#[ignore = "slow"]
fn large_removals_behave_as_in_redis() {
    let Some(mut comparison) = Comparison::start(Oracle::Redis7) else { return };
    let mut generator = Generator(super::seeded_random());
    let templates: Vec<_> = LARGE_TEMPLATES.lines().collect();

    for id in 1..3_000 {
        comparison.compare(&["xadd", "r", &id.to_string(), "f", "v"]);
    }
    for _ in 0..6 {
        comparison.compare_line("zadd z <for i in 0..4000: ${i} ${i}>");
        let elements: String = (0..2_000).map(|half| format!(" 1 {}", 2 * half + 1)).collect();
        comparison.compare_line(&format!("rpush l{elements}"));
        for step in 0..60 {
            comparison.compare(&generator.command(&templates));
            if step % 8 == 0 {
                comparison.fixture.reclaim();
            }
        }
    }
    comparison.compare_and_flush();
    assert!(comparison.differences.is_empty(), "{}", comparison.differences.join("\n"));
}
