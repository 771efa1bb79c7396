//! The comparisons: which workloads run, at which concurrency, and against which peers.

mod engine;
mod servers;
mod wal;

use std::path::PathBuf;
use std::time::Duration;

use crate::measure::probe::Probe;
use crate::measure::rounds::{Contestant, Rounds};
use crate::peers::Peer;
use crate::report::{Filter, Row, Subject};
use crate::workloads::writes::{DurableWrites, Opener, Shape};
use crate::{Error, Result};

/// The length of a value in most rows.
const VALUE_LEN: usize = 256;

/// A callback that receives each row as soon as it is measured.
type Output<'a> = &'a mut dyn FnMut(Row);

/// The part of Strandline to compare.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suite {
    /// The WAL, against raft-engine and the raw disk.
    Wal,
    /// The WAL's automatic choice of sync method, against each fixed method.
    SyncMethods,
    /// The embedded store, against fjall, redb, LMDB and RocksDB.
    Engine,
    /// One server, against Redis, Valkey and Kvrocks.
    Server,
    /// Three nodes, against the floor, Valkey with replicas, etcd and one node.
    Cluster,
}

impl Suite {
    /// Returns the number of rounds and the length of a turn that take about three minutes. With
    /// all their peers, `cluster` takes about six and `server` about twenty.
    pub fn default_length(self) -> (usize, Duration) {
        match self {
            Suite::Wal | Suite::SyncMethods | Suite::Engine => (3, Duration::from_secs(1)),
            Suite::Server | Suite::Cluster => (5, Duration::from_secs(2)),
        }
    }
}

/// The parameters of a comparison.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The number of rounds. Every store takes one turn in each.
    pub rounds: usize,
    /// The length of a turn.
    pub duration: Duration,
    /// The directory for the stores' files.
    pub dir: PathBuf,
    /// The seed for the order of turns.
    pub seed: u64,
    /// The rows to measure.
    pub filter: Filter,
    /// The number of pairs that the `engine` suite loads.
    pub pairs: u64,
    /// The size in MiB of the log that is reopened after a kill.
    pub reopen_mib: u32,
    /// The number of records in the log whose memory use is measured.
    pub index_records: u32,
    /// The Strandline server binary. If `None`, it is built or located automatically.
    pub binary: Option<PathBuf>,
}

impl Plan {
    /// Runs a suite and passes each row to `output`.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be used. The failure of a store is reported as a skipped row.
    pub fn run(&self, suite: Suite, output: Output<'_>) -> Result<()> {
        std::fs::create_dir_all(&self.dir).map_err(Error::io("create", &self.dir))?;
        match suite {
            Suite::Wal => wal::run(self, output),
            Suite::SyncMethods => wal::sync_methods(self, output),
            Suite::Engine => engine::run(self, output),
            Suite::Server => servers::single_node(self, output),
            Suite::Cluster => servers::cluster(self, output),
        }
    }

    /// Runs interleaved rounds. Strandline must be the first contestant.
    fn interleave<T>(&self, contestants: &mut [impl Contestant<T>]) -> Result<Rounds<T>> {
        Rounds::run(contestants, self.rounds, self.seed, &mut Probe::open(&self.dir)?)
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
        let Subject { workload, concurrency: threads, value_bytes: value_len, .. } = subject;
        let mut openers = vec![ours];
        for peer in peers.iter().filter(|peer| self.filter.selects(workload, peer.name, threads)) {
            match peer.opener {
                Ok(opener) => openers.push(opener),
                Err(reason) => output(Row::skipped(subject, peer.name, reason)),
            }
        }
        if openers.len() == 1 {
            return Ok(());
        }
        let shape = Shape { threads, value_len, duration: self.duration, rate: subject.rate };
        let contestant = |opener| configure(DurableWrites::new(opener, shape, &self.dir));
        let mut contestants: Vec<_> = openers.into_iter().map(contestant).collect();
        let rounds = self.interleave(&mut contestants)?;
        for score in &rounds.scores[1..] {
            output(Row::timed(subject, &rounds, score));
        }
        Ok(())
    }
}
