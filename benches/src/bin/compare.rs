//! The command line of the comparisons. `docs/benchmarks/README.md` describes the workloads.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser, Subcommand, value_parser};
use strandline_benches::Result;
use strandline_benches::report::{self, Filter};
use strandline_benches::suites::{Plan, Suite};
use strandline_benches::workloads::log_process;

/// The exit code for a comparison that could not run.
const COULD_NOT_RUN: u8 = 3;

/// Measures Strandline and other stores on this machine, at equal durability. Each comparison takes
/// about three minutes by default, and `engine` ends with ten minutes of overwrites for each store.
#[derive(Debug, Parser)]
#[command(name = "compare")]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// The number of rounds [default: 3, or 5 for server and cluster].
    #[arg(long, global = true, value_parser = value_parser!(u16).range(1..))]
    rounds: Option<u16>,
    /// The length of one store's turn [default: 1, or 2 for server and cluster].
    #[arg(long, global = true, value_parser = parse_seconds)]
    seconds: Option<Duration>,
    #[command(flatten)]
    filter: Filter,
    /// Print one JSON object per row instead of a table.
    #[arg(long, global = true)]
    json: bool,
    /// A directory on the disk to measure.
    #[arg(long, global = true, default_value = "target/compare")]
    dir: PathBuf,
    /// The seed for the order of turns.
    #[arg(long, global = true, default_value_t = 1)]
    seed: u64,
    /// engine: the number of pairs to load.
    #[arg(long, global = true, default_value_t = 500_000)]
    #[arg(value_parser = value_parser!(u32).range(1000..))]
    pairs: u32,
    /// wal: the size of the log that is reopened after a kill.
    #[arg(long, global = true, default_value_t = 1024)]
    #[arg(value_parser = value_parser!(u32).range(1..=65536))]
    reopen_mib: u32,
    /// wal: the number of records in the log whose memory use is measured.
    #[arg(long, global = true, default_value_t = 1_000_000)]
    #[arg(value_parser = value_parser!(u32).range(64..))]
    index_records: u32,
    /// server, cluster: the Strandline binary [default: build it with cargo].
    #[arg(long, global = true)]
    binary: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Compare the embedded store with fjall, redb, LMDB and RocksDB.
    Engine,
    /// Compare one server with Redis.
    Server,
    /// Compare three nodes with the floor, Valkey with replicas, etcd and a single node.
    Cluster,
    /// Compare the write-ahead log with raft-engine and the raw disk.
    Wal,
    /// Compare the automatically chosen sync method with each fixed one.
    SyncMethods,
}

/// Parses the length of a turn. A turn below 50 ms would mostly measure its own start.
fn parse_seconds(text: &str) -> Result<Duration, &'static str> {
    let seconds = text.parse().ok().filter(|seconds| (0.05..=3600.0).contains(seconds));
    seconds.map(Duration::from_secs_f64).ok_or("expected a number between 0.05 and 3600")
}

fn main() -> ExitCode {
    let result = match log_process::run_if_requested() {
        Some(error) => Err(error),
        None => run(&Cli::parse()),
    };
    result.unwrap_or_else(|error| {
        eprintln!("compare: {error}");
        ExitCode::from(COULD_NOT_RUN)
    })
}

fn run(cli: &Cli) -> Result<ExitCode> {
    let suite = match &cli.command {
        Command::Engine => Suite::Engine,
        Command::Server => Suite::Server,
        Command::Cluster => Suite::Cluster,
        Command::Wal => Suite::Wal,
        Command::SyncMethods => Suite::SyncMethods,
    };
    if !cli.json {
        println!("{}", report::HEADING);
    }
    let mut rows = Vec::new();
    plan(cli, suite).run(suite, &mut |row| {
        println!("{}", if cli.json { row.json() } else { row.line() });
        rows.push(row);
    })?;
    if rows.is_empty() {
        usage_error("no row matches --workload, --peer and --concurrency");
    }
    if rows.iter().all(report::Row::is_skipped) {
        eprintln!("compare: nothing could be measured; each skipped row gives the reason");
        return Ok(ExitCode::from(COULD_NOT_RUN));
    }
    Ok(ExitCode::SUCCESS)
}

fn plan(cli: &Cli, suite: Suite) -> Plan {
    let (rounds, duration) = suite.default_length();
    Plan {
        rounds: cli.rounds.map_or(rounds, usize::from),
        duration: cli.seconds.unwrap_or(duration),
        dir: cli.dir.clone(),
        seed: cli.seed,
        filter: cli.filter.clone(),
        pairs: cli.pairs.into(),
        reopen_mib: cli.reopen_mib,
        index_records: cli.index_records,
        binary: cli.binary.clone(),
    }
}

fn usage_error(message: &str) -> ! {
    Cli::command().error(ErrorKind::InvalidValue, message).exit()
}
