//! Drives Strandline and redis-server (with `appendfsync always`) using redis-benchmark.
//!
//! redis-benchmark takes a number of requests instead of a duration, so a warm-up first estimates
//! how many requests fill a turn.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::process::Server;
use crate::measure::rounds::{Contestant, Turn};
use crate::workloads::writes::f64_of;
use crate::{Error, Result};

/// The number of distinct keys.
const KEYS: u64 = 100_000;
/// The requests per connection and pipeline slot in the first warm-up run.
const WARM_UP_REQUESTS: u64 = 200;
/// The limit on requests per turn.
const REQUESTS_MAX: u64 = 50_000_000;

/// The command to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// SET of a new value.
    Set,
    /// GET of a key that usually exists.
    Get,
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

/// Starts redis-server.
///
/// # Errors
///
/// Fails if it is not installed or does not become ready.
pub fn redis(parent: &Path, shape: Shape) -> Result<Benchmark> {
    let server = Server::start("redis-server", parent, |dir, port| {
        let mut command = Command::new("redis-server");
        command.args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--dir"]).arg(dir);
        command.args(["--appendonly", "yes", "--appendfsync", "always", "--save", ""]);
        command
    })?;
    let durable_by = "fdatasync".into();
    Ok(Benchmark { name: "redis-server", server, shape, durable_by, requests: 0 })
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
    fn benchmark(&self, request: Request, requests: u64, pipeline: u64) -> Result<(f64, f64)> {
        let address = self.server.address();
        let mut command = Command::new("redis-benchmark");
        command.args(["-h", "127.0.0.1", "-p", &address.port().to_string(), "--csv"]);
        command.args(["-t", if request == Request::Set { "set" } else { "get" }]);
        command.args(["-d", &self.shape.value_len.to_string(), "-r", &KEYS.to_string()]);
        command.args(["-c", &self.shape.connections.to_string(), "-P", &pipeline.to_string()]);
        command.args(["-n", &requests.to_string()]);
        let output = command.output().map_err(Error::io("run", "redis-benchmark"))?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        parse(&text).ok_or_else(|| {
            let errors = String::from_utf8_lossy(&output.stderr);
            Error::Unreadable { output: format!("{text}{errors}") }
        })
    }

    /// Loads the keys for GET and calibrates the number of requests per turn.
    fn warm_up(&mut self) -> Result<()> {
        if self.shape.request == Request::Get {
            // Keys are random, so twice their number covers 86% of them.
            self.benchmark(Request::Set, 2 * KEYS, 16)?;
        }
        let shape = self.shape;
        let batch = shape.connections * shape.pipeline;
        let mut requests = WARM_UP_REQUESTS * batch;
        // The first estimate includes startup costs, so refine it once.
        for _ in 0..2 {
            let (per_second, _) = self.benchmark(shape.request, requests, shape.pipeline)?;
            let seconds = shape.duration.as_secs_f64();
            requests = requests_for(per_second * seconds, batch);
        }
        self.requests = requests;
        Ok(())
    }
}

/// Rounds `wanted` up to a multiple of `batch`, within the limit.
fn requests_for(wanted: f64, batch: u64) -> u64 {
    let mut requests = batch;
    while f64_of(requests) < wanted && requests < REQUESTS_MAX {
        requests += batch;
    }
    requests
}

impl Contestant for Benchmark {
    fn name(&self) -> &'static str {
        self.name
    }

    fn turn(&mut self) -> Result<Turn> {
        if self.requests == 0 {
            self.warm_up()?;
        }
        let shape = self.shape;
        let (ops_per_s, p99_us) = self.benchmark(shape.request, self.requests, shape.pipeline)?;
        let durable_by = match shape.request {
            Request::Set => self.durable_by.clone(),
            Request::Get => "read only".into(),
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
