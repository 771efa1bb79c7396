//! Clients that send more than a transcript could list.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};

use strandline_node::platform::thread::{self, JoinHandle};

use crate::client::{Client, PATIENCE};
use crate::world;

/// 128 KiB of text without repetitions.
static NOISE: LazyLock<String> = LazyLock::new(|| {
    let word = |at: u32| format!("{:08x}", crc32fast::hash(&at.to_le_bytes()));
    (0..16 << 10).map(word).collect::<Vec<_>>().concat()
});

/// Replaces `#` with `number`, `*N` with `N` equal bytes, and `~N` with `N` bytes that depend on
/// `number` and are hard to compress.
fn expand(word: &str, number: usize) -> String {
    match word.split_at_checked(1) {
        Some(("*", len)) => "v".repeat(len.parse().unwrap()),
        Some(("~", len)) => NOISE[number..][..len.parse().unwrap()].into(),
        _ => word.replace('#', &number.to_string()),
    }
}

/// Encodes a command with [expanded](expand) words.
fn encode(command: &str, number: usize) -> String {
    let mut request = format!("*{}\r\n", command.split_whitespace().count());
    for word in command.split_whitespace() {
        let word = expand(word, number);
        request += &format!("${}\r\n{word}\r\n", word.len());
    }
    request
}

/// Sends `steps` `count` times as one pipeline. Each is `COMMAND -> REPLY`, and `;` separates them.
pub(crate) fn pipeline(address: SocketAddr, count: usize, steps: &str) {
    let steps: Vec<_> = steps.split(';').map(|step| step.split_once("->").unwrap()).collect();
    let all = || (1..=count).flat_map(|number| steps.iter().map(move |step| (number, step)));
    let requests: String = all().map(|(number, (command, _))| encode(command, number)).collect();

    let mut client = Client::connect(address, PATIENCE, "").unwrap();
    client.0.get_mut().write_all(requests.as_bytes()).unwrap();
    for (number, (command, reply)) in all() {
        assert_eq!(client.reply(), expand(reply.trim(), number), "{command}");
    }
}

/// Checks that `KEYS` and small pages of `SCAN` find exactly these keys, and `RANDOMKEY` one of them.
pub(crate) fn check_keys(address: SocketAddr, keys: &[&str]) {
    let keys: BTreeSet<String> = keys.iter().map(|key| (*key).into()).collect();
    let mut client = Client::connect(address, PATIENCE, "").unwrap();
    assert_eq!(BTreeSet::from_iter(client.ask("keys *").split(' ').map(String::from)), keys);
    assert!(keys.contains(&client.ask("randomkey")));

    let mut scanned = BTreeSet::new();
    let mut cursor = "0".to_owned();
    loop {
        let page = client.ask(&format!("scan {cursor} count 7"));
        assert!(!page.starts_with(['-', '(']), "{page}");
        let mut words = page.split_whitespace().map(String::from);
        cursor = words.next().unwrap();
        scanned.extend(words);
        if cursor == "0" {
            break;
        }
    }
    assert_eq!(scanned, keys);
}

/// Clients that pop from the list `jobs` until they are disconnected. Any error fails the test.
#[derive(Default)]
pub(crate) struct Workers {
    threads: Vec<JoinHandle<Vec<String>>>,
    /// Each worker holds a clone while it is connected.
    connected: Arc<()>,
}

impl Workers {
    pub(crate) fn start(&mut self, address: SocketAddr) {
        let connected = self.connected.clone();
        let run = move || {
            let jobs = pop_jobs(address);
            drop(connected);
            jobs
        };
        self.threads.push(thread::spawn("worker", run).unwrap());
    }

    /// Pushes jobs until all workers are disconnected. Each job must then have reached one worker,
    /// or still be in the list.
    pub(crate) fn feed(&mut self, address: SocketAddr) {
        let mut client = Client::connect(address, PATIENCE, "").unwrap();
        let deadline = world::now() + PATIENCE;
        let mut count = 0;
        let mut is_last = false;
        while !is_last {
            // A waiter that has stayed on the leader without its worker would take the last job.
            is_last = Arc::strong_count(&self.connected) == 1;
            let reply = client.ask(&format!("rpush jobs {count}"));
            assert!(reply.parse::<u64>().is_ok(), "{reply}");
            assert!(world::now() < deadline, "a worker is still connected");
            count += 1;
        }

        let waiting = client.ask("lrange jobs 0 -1");
        let popped = self.threads.drain(..).flat_map(|worker| worker.join().unwrap());
        let all = popped.chain(waiting.split_whitespace().map(String::from));
        let mut found: Vec<u64> = all.map(|job| job.parse().unwrap()).collect();
        found.sort_unstable();
        assert_eq!(found, Vec::from_iter(0..count), "a job was lost or repeated");
    }
}

fn pop_jobs(address: SocketAddr) -> Vec<String> {
    let mut client = Client::connect(address, PATIENCE, "").unwrap();
    let mut jobs = Vec::new();
    loop {
        let reply = client.ask("blpop jobs 0");
        if reply.starts_with("(no answer") {
            return jobs;
        }
        jobs.push(reply.strip_prefix("jobs ").unwrap_or_else(|| panic!("{reply}")).into());
    }
}

/// Clients that write in the background. Each returns the errors that it got.
#[derive(Default)]
pub(crate) struct Writers(Vec<JoinHandle<Vec<String>>>);

impl Writers {
    /// Starts `clients` that each write `count` values of `len` bytes, one at a time.
    pub(crate) fn start(&mut self, address: SocketAddr, [clients, count, len]: [usize; 3]) {
        for _ in 0..clients {
            let prefix = format!("load:{}", self.0.len());
            let run = move || write_values(address, &prefix, count, len);
            self.0.push(thread::spawn("writer", run).unwrap());
        }
    }

    /// Waits for all of them, and returns their errors.
    pub(crate) fn finish(&mut self) -> Vec<String> {
        self.0.drain(..).flat_map(|writer| writer.join().unwrap()).collect()
    }
}

fn write_values(address: SocketAddr, prefix: &str, count: usize, len: usize) -> Vec<String> {
    let mut client = Client::connect(address, PATIENCE, "").unwrap();
    let mut errors = Vec::new();
    for number in 0..count {
        let request = encode(&format!("set {prefix}:# *{len}"), number);
        client.0.get_mut().write_all(request.as_bytes()).unwrap();

        let reply = client.reply();
        if reply.starts_with("-THROTTLED") {
            // A write would be executed after the refused one, unlike a read.
            let deleted = client.ask(&format!("del {prefix}:{number}"));
            errors.push(if deleted == "0" {
                reply
            } else {
                format!("DEL after a refusal: {deleted}")
            });
        } else if reply != "OK" {
            errors.push(reply);
        }
    }
    errors
}
