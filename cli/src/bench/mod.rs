//! `strandline bench`: measures this build on this machine.
//!
//! `wal`, `kv` and `server` measure the throughput and latency of durable writes. `large` and
//! `recovery` check that a store larger than memory reads back correctly and measure how fast it
//! opens after a crash.
//!
//! Threads either write as fast as they get replies (closed loop) or at the rate given by `--rate`
//! (open loop). With a rate, latency is measured from the scheduled start of a write, so a stall
//! counts against every write that it delayed.
//!
//! Each run uses a new temporary directory under `--dir`. Compare only results from the same
//! machine, directory and minute. `strandline doctor` shows what the disk can do.

mod data_set;
mod facts;
mod kv;
mod large;
mod measure;
mod recovery;
mod server;
mod wal;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use strandline_wal::disk::SyncMethod;

use super::error::{self, Error, Result};
use super::harness::access::Access;
use super::harness::interrupt;
use measure::Plan;

/// The maximum number of threads.
const THREADS_MAX: u64 = 1024;
/// The maximum number of connections, which fits the usual limit on open files.
const CONNECTIONS_MAX: u64 = 10_000;
/// The maximum duration of a run.
const SECONDS_MAX: u64 = 3600;
/// The maximum value size. Larger values would mostly measure memory bandwidth.
const VALUE_BYTES_MAX: u64 = 16 << 20;

/// The sync methods that can be selected, best first.
const PREFERENCE_ORDER: [SyncMethod; 5] = [
    SyncMethod::IoUring,
    SyncMethod::Pwritev2,
    SyncMethod::DirectFdatasync,
    SyncMethod::BufferedFdatasync,
    SyncMethod::PortableFsync,
];

/// Measure throughput and latency on this machine.
#[derive(Debug, Args)]
pub(crate) struct BenchArgs {
    /// The benchmark to run.
    #[command(subcommand)]
    pub(crate) target: Target,
}

/// The available benchmarks.
#[derive(Debug, Subcommand)]
pub(crate) enum Target {
    /// Append to the write-ahead log and wait for durability.
    Wal(LoadArgs),
    /// Put keys into the embedded store.
    Kv(LoadArgs),
    /// Send SET commands to a server.
    Server(ServerArgs),
    /// Write more data than fits in memory, read it all back, and reopen the store.
    Large(large::LargeArgs),
    /// Measure how long opening takes after a crash.
    Recovery(recovery::RecoveryArgs),
    /// The child process that `recovery` kills.
    #[command(hide = true)]
    RecoveryWriter(recovery::WriterArgs),
}

/// When a write is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Level {
    /// When it is on disk.
    Disk,
    /// When it is in memory.
    Memory,
}

impl Level {
    /// Returns the name used on the command line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Level::Disk => "disk",
            Level::Memory => "memory",
        }
    }
}

/// Flags that describe the write load.
#[derive(Clone, Debug, Args)]
pub(crate) struct LoadArgs {
    /// The number of writer threads.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=THREADS_MAX))]
    pub(crate) threads: u64,
    /// The size of a value in bytes.
    #[arg(long, default_value_t = 256,
          value_parser = clap::value_parser!(u64).range(1..=VALUE_BYTES_MAX))]
    pub(crate) value_bytes: u64,
    /// The duration of the run in seconds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=SECONDS_MAX))]
    pub(crate) seconds: u64,
    /// The total writes per second. The default is as fast as possible.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) rate: Option<u64>,
    /// When a write is acknowledged.
    #[arg(long, value_enum, default_value_t = Level::Disk)]
    pub(crate) durability: Level,
    /// Where to create the temporary directory. The default is the system's temporary directory.
    #[arg(long)]
    pub(crate) dir: Option<PathBuf>,
    /// The sync method: io_uring, pwritev2, direct-fdatasync, buffered-fdatasync or fsync. The
    /// default is to probe the disk.
    #[arg(long = "wal-sync-method", value_parser = parse_sync_method)]
    pub(crate) sync_method: Option<SyncMethod>,
    /// Print one JSON object.
    #[arg(long)]
    pub(crate) json: bool,
}

/// Flags of `bench server`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ServerArgs {
    /// The write load.
    #[command(flatten)]
    pub(crate) load: LoadArgs,
    /// The total number of connections.
    #[arg(long, default_value_t = 64,
          value_parser = clap::value_parser!(u64).range(1..=CONNECTIONS_MAX))]
    pub(crate) connections: u64,
    /// The number of requests in flight per connection.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub(crate) pipeline: u64,
    /// Measure a running server instead of starting one. The written keys stay on it.
    #[arg(long, value_name = "HOST:PORT", conflicts_with_all = ["dir", "sync_method", "durability"])]
    pub(crate) connect: Option<String>,
    /// The access to that server.
    #[command(flatten)]
    pub(crate) access: Access,
}

impl LoadArgs {
    fn plan(&self) -> Plan {
        Plan {
            threads: to_usize(self.threads),
            time: Duration::from_secs(self.seconds),
            rate: self.rate,
        }
    }

    /// Returns an incompressible value.
    fn value(&self) -> Vec<u8> {
        let mut state: u64 = 0x5eed;
        let mut value = Vec::with_capacity(to_usize(self.value_bytes) + 8);
        while value.len() < to_usize(self.value_bytes) {
            // Xorshift defeats compression and gives the same bytes in every run.
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            value.extend_from_slice(&state.to_le_bytes());
        }
        value.truncate(to_usize(self.value_bytes));
        value
    }
}

/// Converts a number that the argument parser has already bounded.
fn to_usize(number: u64) -> usize {
    usize::try_from(number).expect("bounded by the parser of arguments")
}

/// Parses the name of a sync method.
fn parse_sync_method(name: &str) -> std::result::Result<SyncMethod, Error> {
    let found = PREFERENCE_ORDER.into_iter().find(|sync_method| sync_method.name() == name);
    found.ok_or_else(|| {
        let names: Vec<&str> =
            PREFERENCE_ORDER.iter().map(|sync_method| sync_method.name()).collect();
        Error::Usage { reason: format!("unknown sync method; choose one of {}", names.join(", ")) }
    })
}

/// Runs a benchmark. Exits with 0 on success, 1 if data read back was wrong, and 3 if it could not
/// run.
pub(crate) fn run(args: BenchArgs) -> ExitCode {
    let outcome = interrupt::watch().and_then(|()| match &args.target {
        Target::Wal(load) => wal::run(load).map(|report| (report.facts(), load.json)),
        Target::Kv(load) => kv::run(load).map(|report| (report.facts(), load.json)),
        Target::Server(args) => server::run(args).map(|report| (report.facts(), args.load.json)),
        Target::Large(args) => large::run(args).map(|facts| (facts, args.json)),
        Target::Recovery(args) => recovery::run(args).map(|facts| (facts, args.json)),
        Target::RecoveryWriter(args) => Err(recovery::write_and_wait(args)),
    });
    let printed: Result<bool> = outcome.map(|(facts, json)| {
        match json {
            true => outln!("{}", facts.json()),
            false => out!("{}", facts.table()),
        }
        facts.good
    });
    error::exit("bench", printed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sync_methods_are_found_by_name() {
        assert_eq!(parse_sync_method("pwritev2").unwrap(), SyncMethod::Pwritev2);
        let error = parse_sync_method("simulated").expect_err("only for tests");
        assert!(error.to_string().contains("io_uring"), "{error}");
    }
}
