//! The comparisons: which workloads run, at which concurrency, and against which peers.
//!
//! Each subcommand of `compare` is a *suite*, and `Plan::run` runs it. A *peer* is a store that
//! Strandline is compared with. In each *round*, every store is measured once, which is its *turn*.

mod api;
mod engine;
mod machine;
mod servers;
mod sustained;
mod wal;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, Subcommand, value_parser};

use crate::measure::rounds::{Contestant, Probe, Rounds};
use crate::peers::Peer;
use crate::peers::servers::strandline_binary;
use crate::report::{self, Entry, Filter, Row, Subject};
use crate::workloads::writes::{DurableWrites, Opener, Shape};

/// The length of a value in most rows.
const VALUE_LEN: usize = 256;

/// A callback that receives each row as soon as it is measured.
type Output<'a> = &'a mut dyn FnMut(Row);

/// The part of Strandline to compare.
#[derive(Clone, Debug, Subcommand)]
enum Suite {
    /// Time every call of the library, beside RocksDB and fjall.
    Api(api::Args),
    /// Compare the embedded store with fjall, redb, LMDB and RocksDB.
    Engine,
    /// Compare one server with Redis, Valkey and Kvrocks.
    Server,
    /// Compare three nodes with the floor, Valkey with replicas, etcd and a single node.
    Cluster {
        /// Add this many milliseconds to each round trip between the nodes. Clients stay near.
        #[arg(long, value_parser = value_parser!(u32).range(1..=1000))]
        delay_ms: Option<u32>,
    },
    /// Compare a replicated state machine with the same on openraft, and with plain puts.
    Machine,
    /// Compare the write-ahead log with raft-engine and the raw disk.
    Wal,
    /// Compare the automatically chosen sync method with each fixed one.
    SyncMethods,
    /// Load the embedded store, RocksDB and fjall with far more data than their caches hold.
    Sustained(sustained::StoreArgs),
    /// Load one server, three nodes and Kvrocks at full speed, beside a light client.
    SustainedServer(sustained::ServerArgs),
}

/// The parameters of a comparison.
#[derive(Clone, Debug, Args)]
pub struct Plan {
    #[command(subcommand)]
    suite: Suite,
    /// The number of rounds [default: 3, or 5 for server and cluster].
    #[arg(long, global = true, value_parser = value_parser!(u32).range(1..=65535))]
    rounds: Option<u32>,
    /// The length of one store's turn [default: 1, 0.3 for api, 2 for server and cluster, or 120
    /// for sustained-server]. sustained: the time limit of each step [default: 3600].
    #[arg(long, global = true, value_parser = parse_seconds)]
    seconds: Option<Duration>,
    #[command(flatten)]
    filter: Filter,
    /// A directory on the disk to measure.
    #[arg(long, global = true, default_value = "target/compare")]
    dir: PathBuf,
    /// The seed for the order of turns.
    #[arg(long, global = true, default_value_t = 1)]
    seed: u64,
    /// api, engine, sustained: the number of pairs to load [default: 1000000, 500000, 12000000].
    #[arg(long, global = true, value_parser = value_parser!(u64).range(1000..1 << 32))]
    pairs: Option<u64>,
    /// server, cluster, sustained-server: the Strandline binary [default: build it with cargo].
    #[arg(long, global = true)]
    binary: Option<PathBuf>,
}

/// Parses the length of a turn. A turn below 50 ms would mostly measure its own start.
fn parse_seconds(text: &str) -> Result<Duration, &'static str> {
    let seconds = text.parse().ok().filter(|seconds| (0.05..=3600.0).contains(seconds));
    seconds.map(Duration::from_secs_f64).ok_or("expected a number between 0.05 and 3600")
}

impl Plan {
    /// Runs the suite and passes each result to `output`.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be used, or a flag cannot be honoured. The failure of a store
    /// is reported in its result.
    pub fn run(&self, output: &mut dyn FnMut(&dyn Entry)) -> Result<()> {
        std::fs::create_dir_all(&self.dir)
            .with_context(|| format!("cannot create {}", self.dir.display()))?;

        let rows = &mut |row: Row| output(&row);
        match &self.suite {
            Suite::Api(args) => api::run(self, args, output),
            Suite::Wal => wal::run(self, rows),
            Suite::SyncMethods => wal::sync_methods(self, rows),
            Suite::Engine => engine::run(self, rows),
            Suite::Machine => machine::run(self, rows),
            Suite::Server => servers::single_node(self, rows),
            Suite::Cluster { delay_ms } => servers::cluster(self, *delay_ms, rows),
            Suite::Sustained(args) => sustained::embedded(self, args, output),
            Suite::SustainedServer(args) => sustained::servers(self, args, output),
        }
    }

    /// Returns the heading of the table, if the suite prints one.
    pub fn heading(&self) -> Option<&'static str> {
        match self.suite {
            Suite::Api(_) => Some(report::api::HEADING),
            Suite::Sustained(_) | Suite::SustainedServer(_) => None,
            _ => Some(report::HEADING),
        }
    }

    /// Returns the path of the Strandline server, which may have to be built first.
    fn binary(&self) -> Result<PathBuf> {
        self.binary.clone().map_or_else(strandline_binary, Ok)
    }

    /// With the default rounds and turns, a suite takes about three minutes. With all their peers,
    /// `cluster` takes about six and `server` about twenty.
    fn rounds(&self) -> u32 {
        self.rounds.unwrap_or(if self.has_servers() { 5 } else { 3 })
    }

    /// Returns the length of a turn.
    fn duration(&self) -> Duration {
        self.seconds.unwrap_or(Duration::from_secs(if self.has_servers() { 2 } else { 1 }))
    }

    fn has_servers(&self) -> bool {
        matches!(self.suite, Suite::Server | Suite::Cluster { .. })
    }

    /// Runs interleaved rounds. Strandline must be the first contestant.
    fn interleave<T>(&self, contestants: &mut [impl Contestant<T>]) -> Result<Rounds<T>> {
        Rounds::run(contestants, self.rounds() as usize, self.seed, &mut Probe::open(&self.dir)?)
    }

    /// Measures closed-loop durable writes against each selected peer. `configure` adjusts how the
    /// stores take their turns.
    fn durable_writes(
        &self,
        subject: Subject,
        ours: Opener,
        peers: &[Peer],
        configure: fn(DurableWrites) -> DurableWrites,
        output: Output<'_>,
    ) -> Result<()> {
        let Subject { concurrency: threads, value_bytes: value_len, .. } = subject;
        let mut openers = vec![ours];
        for peer in peers.iter().filter(|peer| self.filter.selects(&subject, peer.name)) {
            match peer.opener {
                Ok(opener) => openers.push(opener),
                Err(reason) => output(Row::skipped(subject, peer.name, reason)),
            }
        }
        if openers.len() == 1 {
            return Ok(());
        }
        let shape = Shape { threads, value_len, duration: self.duration(), rate: subject.rate };
        let contestant = |opener| configure(DurableWrites::new(opener, shape, &self.dir));
        let mut contestants: Vec<_> = openers.into_iter().map(contestant).collect();
        let rounds = self.interleave(&mut contestants)?;
        for score in &rounds.scores[1..] {
            output(Row::timed(subject, &rounds, score));
        }
        Ok(())
    }
}
