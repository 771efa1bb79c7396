//! Drives Strandline, Redis, Valkey and Kvrocks for `compare server`, each set to sync every write
//! before it replies.
//!
//! Single commands use redis-benchmark. It takes a number of requests instead of a duration, so a
//! warm-up first estimates how many requests fill a *turn*, which is one server's measurement in
//! one round of the comparison.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::process::Server;
use crate::measure::rounds::{Contestant, Turn};
use crate::measure::tally::f64_of;

/// The number of distinct keys.
const KEYS: u64 = 100_000;
/// The requests per connection and pipeline slot in the first warm-up run. They are few, because
/// some peers sync each write of a pipeline.
const WARM_UP_REQUESTS: u64 = 10;
/// The limit on requests per turn.
const REQUESTS_MAX: u64 = 50_000_000;

/// The number of BullMQ jobs in one turn.
const JOBS: u64 = 5_000;
/// The longest wait for the replies to one pipeline.
const REPLY_WITHIN: Duration = Duration::from_secs(60);

/// The programs to compare with.
pub const PEERS: [&str; 3] = ["redis-server", "valkey-server", "kvrocks"];

/// The work to measure. In a command, `#` stands for a random number and `*` for a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// A write.
    Write(&'static str),
    /// A read, and the write with which the warm-up creates most of the keys.
    Read(&'static str, &'static str),
    /// A removal, and the command that adds enough elements before each turn.
    Pop(&'static str, &'static str),
    /// These commands, repeated to fill the pipeline of one connection.
    Mixed(&'static [&'static str]),
    /// BullMQ jobs, which are added while a worker processes them.
    Jobs,
}

/// The parameters of the load.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// The command.
    pub request: Request,
    /// The number of connections.
    pub connections: u64,
    /// The number of requests in flight on each connection.
    pub pipeline: u64,
    /// The length of a value in bytes.
    pub value_len: usize,
    /// The intended length of a turn.
    pub duration: Duration,
}

/// A running server and the load to apply to it.
#[derive(Debug)]
pub struct Benchmark {
    name: &'static str,
    server: Server,
    shape: Shape,
    durable_by: String,
    /// The number of requests per turn, or 0 before the warm-up.
    requests: u64,
}

/// Starts one of the [`PEERS`].
///
/// # Errors
///
/// Fails if it is not installed or does not become ready.
pub fn peer(name: &'static str, parent: &Path, shape: Shape) -> Result<Benchmark> {
    let server = Server::start(name, parent, |dir, port| peer_command(name, dir, port))?;
    Ok(Benchmark { name, server, shape, durable_by: "fdatasync".into(), requests: 0 })
}

/// Returns the command line with which one of the [`PEERS`] syncs every write.
pub(super) fn peer_command(name: &str, dir: &Path, port: u16) -> Command {
    let mut command = Command::new(name);
    command.args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--dir"]).arg(dir);
    if name == "kvrocks" {
        command.args(["--rocksdb.write_options.sync", "yes"]);
    } else {
        command.args(["--appendonly", "yes", "--appendfsync", "always", "--save", ""]);
    }
    command
}

/// Returns whether Node.js finds BullMQ, for example through `NODE_PATH`.
pub fn has_bullmq() -> bool {
    let output = Command::new("node").args(["-e", "require.resolve('bullmq')"]).output();
    output.is_ok_and(|output| output.status.success())
}

/// Starts the Strandline server at `program`.
///
/// # Errors
///
/// Fails if it does not become ready.
pub fn strandline(program: &Path, parent: &Path, shape: Shape) -> Result<Benchmark> {
    let server = Server::start("strandline", parent, |dir, port| {
        let mut command = Command::new(program);
        command.arg("serve").arg("--dir").arg(dir.join("store"));
        command.args(["--listen", &format!("127.0.0.1:{port}")]);
        command
    })?;
    let durable_by = crate::peers::strandline::durable_by(server.dir())?;
    Ok(Benchmark { name: "strandline", server, shape, durable_by, requests: 0 })
}

impl Benchmark {
    /// Runs redis-benchmark once. Returns requests per second and the 99th percentile in
    /// microseconds.
    fn benchmark(&self, line: &str, requests: u64, pipeline: u64) -> Result<(f64, f64)> {
        let address = self.server.address();
        let mut command = Command::new("redis-benchmark");
        command.args(["-h", "127.0.0.1", "-p", &address.port().to_string(), "--csv"]);
        command.args(["-r", &KEYS.to_string()]);
        command.args(["-c", &self.shape.connections.to_string(), "-P", &pipeline.to_string()]);
        command.args(["-n", &requests.to_string()]);
        command.args(self.fill(line, "__rand_int__").split(' '));
        result_of(command, parse)
    }

    /// Replaces each `#` in a command by `number`, and a final `*` by a value.
    fn fill(&self, line: &str, number: &str) -> String {
        // The id of a stream entry is also `*`, so only the last word can be a value.
        let value =
            line.strip_suffix('*').map(|rest| rest.to_owned() + &"x".repeat(self.shape.value_len));
        value.as_deref().unwrap_or(line).replace('#', number)
    }

    /// Measures `requests` commands. If they remove elements, it first adds that many.
    fn measure(&self, line: &str, requests: u64) -> Result<(f64, f64)> {
        if let Request::Pop(_, add) = self.shape.request {
            self.benchmark(add, requests, 16)?;
        }
        self.benchmark(line, requests, self.shape.pipeline)
    }

    /// Loads the keys for reads and calibrates the number of requests per turn.
    fn warm_up(&mut self, line: &str) -> Result<()> {
        if let Request::Read(_, write) = self.shape.request {
            // Keys are random, so twice their number covers 86% of them.
            self.benchmark(write, 2 * KEYS, 16)?;
        }
        let shape = self.shape;
        let batch = shape.connections * shape.pipeline;
        let mut requests = WARM_UP_REQUESTS * batch;
        // The first estimate includes startup costs, so refine it once.
        for _ in 0..2 {
            let (per_second, _) = self.measure(line, requests)?;
            let seconds = shape.duration.as_secs_f64();
            requests = requests_for(per_second * seconds, batch);
        }
        self.requests = requests;
        Ok(())
    }

    /// Sends pipelines on one connection. Returns commands per second, and the 99th percentile of a
    /// whole pipeline in microseconds.
    fn mixed(&self, lines: &[&str]) -> std::io::Result<(f64, f64)> {
        let mut stream = TcpStream::connect(self.server.address())?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(REPLY_WITHIN))?;
        let (started, mut latencies, mut count) = (Instant::now(), Vec::new(), 0);
        while latencies.is_empty() || started.elapsed() < self.shape.duration {
            let (mut pipeline, end) = (String::new(), count + self.shape.pipeline);
            while count < end {
                let number = (count % KEYS).to_string();
                for line in lines {
                    let line = self.fill(line, &number);
                    pipeline += &format!("*{}\r\n", line.split(' ').count());
                    for word in line.split(' ') {
                        pipeline += &format!("${}\r\n{word}\r\n", word.len());
                    }
                    count += 1;
                }
            }

            let sent = Instant::now();
            stream.write_all((pipeline + "PING\r\n").as_bytes())?;
            read_until_pong(&mut stream)?;
            latencies.push(sent.elapsed());
        }
        latencies.sort();
        let p99 = latencies[latencies.len() * 99 / 100];
        Ok((f64_of(count) / started.elapsed().as_secs_f64(), p99.as_secs_f64() * 1e6))
    }

    /// Returns BullMQ's jobs per second.
    fn jobs(&self) -> Result<f64> {
        let mut command = Command::new("node");
        // A script that is given with `-e` has no name among its arguments.
        command.args(["-e", include_str!("../../../scripts/jobs.js"), "jobs.js"]);
        command.args([JOBS.to_string(), format!("redis://{}", self.server.address())]);
        result_of(command, |text| text.lines().last()?.parse().ok())
    }
}

/// Runs a load generator and parses its output.
fn result_of<T>(mut command: Command, parse: fn(&str) -> Option<T>) -> Result<T> {
    let program = command.get_program().display().to_string();
    let output = command.output().with_context(|| format!("cannot start {program}"))?;
    let [text, errors] =
        [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    parse(&text).with_context(|| format!("{program} printed no results: {text}{errors}"))
}

/// Reads the replies to a pipeline that ends with `PING`, and fails if one is an error.
fn read_until_pong(stream: &mut TcpStream) -> std::io::Result<()> {
    let (mut replies, mut buffer) = (String::new(), [0; 16 << 10]);
    while !replies.ends_with("+PONG\r\n") {
        match stream.read(&mut buffer)? {
            0 => return Err(std::io::ErrorKind::UnexpectedEof.into()),
            len => replies += &String::from_utf8_lossy(&buffer[..len]),
        }
    }
    let error = replies.lines().find(|line| line.starts_with('-'));
    error.map_or(Ok(()), |line| Err(std::io::Error::other(line.to_owned())))
}

/// Rounds `wanted` up to a multiple of `batch`, within the limit.
fn requests_for(wanted: f64, batch: u64) -> u64 {
    (wanted.ceil() as u64).clamp(1, REQUESTS_MAX).next_multiple_of(batch)
}

impl Contestant for Benchmark {
    fn name(&self) -> &'static str {
        self.name
    }

    fn turn(&mut self) -> Result<Turn> {
        let (ops_per_s, p99_us) = match self.shape.request {
            Request::Write(line) | Request::Read(line, _) | Request::Pop(line, _) => {
                if self.requests == 0 {
                    self.warm_up(line)?;
                }
                self.measure(line, self.requests)?
            }
            Request::Mixed(lines) => self.mixed(lines)?,
            // The script measures no latencies.
            Request::Jobs => (self.jobs()?, 0.0),
        };
        let durable_by = match self.shape.request {
            Request::Read(..) => "read only".into(),
            _ => self.durable_by.clone(),
        };
        Ok(Turn { ops_per_s, p99_us, durable_by, ..Turn::default() })
    }
}

/// Parses the throughput and p99 latency (in microseconds) from redis-benchmark's CSV output.
fn parse(text: &str) -> Option<(f64, f64)> {
    let mut lines = text.lines().skip_while(|line| !line.starts_with("\"test\""));
    let (names, values) = (lines.next()?, lines.next()?);
    let column = |wanted: &str| -> Option<f64> {
        let place = names.split(',').position(|name| name.trim_matches('"') == wanted)?;
        values.split(',').nth(place)?.trim_matches('"').parse().ok()
    };
    Some((column("rps")?, column("p99_latency_ms")? * 1e3))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn csv_columns_are_found_by_name() {
        let text = "WARNING: Could not fetch server CONFIG\n\
            \"test\",\"rps\",\"avg_latency_ms\",\"p99_latency_ms\",\"max_latency_ms\"\n\
            \"SET\",\"12500.00\",\"0.310\",\"1.500\",\"2.000\"\n";
        let (per_second, p99_us) = parse(text).unwrap();
        assert_eq!(per_second.total_cmp(&12_500.0), std::cmp::Ordering::Equal);
        assert_eq!(p99_us.total_cmp(&1_500.0), std::cmp::Ordering::Equal);
        assert!(parse("Could not connect").is_none());
        assert!(parse("\"test\",\"rps\"\n\"SET\",\"1\"\n").is_none());
    }

    #[test]
    fn the_request_count_is_a_multiple_of_the_batch_size() {
        assert_eq!(requests_for(1000.0, 64), 1024);
        assert_eq!(requests_for(0.0, 64), 64);
        assert!(requests_for(f64::INFINITY, 64) >= REQUESTS_MAX);
    }
}
