//! The comparisons: which workloads, at which concurrency, beside whom.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::peers::redis::{self, Clients, Request};
use crate::peers::{self, Peer};
use crate::probe::Probe;
use crate::report::{Row, Subject};
use crate::rounds::{Contestant, Rounds, Score};
use crate::workload::{Durable, Opener, Shape};
use crate::{Error, Result, held, holder};

/// Bytes of a value in most rows.
const VALUE_LEN: usize = 256;
/// Bytes of a record that fills one block, with what frames it.
const BLOCK_LEN: usize = 4000;
/// Bytes of a large record.
const LARGE_LEN: usize = 1 << 20;

/// Bytes of a record where a log is opened again: large ones are few, which is good for whoever reads all of them.
const REOPEN_LEN: usize = 4096;
/// Bytes of a small record, of which there are many.
const SMALL_LEN: usize = 32;

/// In the rows of sync methods, the best one of those that were forced.
pub const BEST_FORCED: &str = "best-forced";

/// What is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum What {
    /// The log: durable appends.
    Wal,
    /// The log on the sync method it chose, beside itself on each sync method that can be forced.
    SyncMethods,
    /// The embedded store: durable puts.
    Engine,
    /// The server: SET and GET over sockets.
    Server,
    /// Three replicas on this machine: SET through their leader.
    Cluster,
}

/// How it is compared.
#[derive(Clone, Debug)]
pub struct Plan {
    /// How often everybody takes a turn, at the least.
    pub rounds: usize,
    /// How long a turn lasts.
    pub duration: Duration,
    /// Where the files are made.
    pub dir: PathBuf,
    /// Decides the order of turns.
    pub seed: u64,
    /// Only these peers; all if empty.
    pub peers: Vec<String>,
    /// Only these numbers of threads or connections; all if empty.
    pub concurrency: Vec<usize>,
    /// Only these workloads, named as their rows are; all if empty.
    pub workloads: Vec<String>,
    /// Mebibytes of the log that is opened again after a kill.
    pub reopen_mib: u32,
    /// Records of the log whose index is looked at.
    pub index_records: u32,
    /// Our server; found or built if none is given.
    pub binary: Option<PathBuf>,
}

impl Plan {
    fn wants(&self, workload: &str, peer: &str, concurrency: usize) -> bool {
        let names =
            |wanted: &[String], name| wanted.is_empty() || wanted.iter().any(|one| one == name);
        names(&self.workloads, workload)
            && names(&self.peers, peer)
            && (self.concurrency.is_empty() || self.concurrency.contains(&concurrency))
    }

    /// How many rounds a subject gets: more where one round differs from the next by more than the row is above its floor.
    fn rounds_of(&self, subject: &Subject) -> usize {
        match (subject.workload, subject.concurrency) {
            // A single writer is a fifth faster on the processor that the disk interrupts, and comes to run on either.
            ("large" | "block", 1) => self.rounds * 4,
            // A turn is one opening of some 15 ms, not a mean: one slow sync doubles it.
            ("reopen", _) => self.rounds * 8,
            _ => self.rounds,
        }
    }

    /// Runs a comparison and hands each row to `show` as soon as it is there.
    ///
    /// # Errors
    ///
    /// If the directory cannot be used. What fails in a store is a row of its own.
    pub fn run(&self, what: What, show: &mut dyn FnMut(&Row)) -> Result<()> {
        std::fs::create_dir_all(&self.dir).map_err(Error::io("create", &self.dir))?;
        match what {
            What::Wal => {
                let ours = peers::strandline::LOG;
                self.stores("append", &[1, 8, 64, 256], VALUE_LEN, ours, &peers::logs(), show)?;
                let disks = peers::disks();
                self.stores("block", &[1, 4, 16], BLOCK_LEN, ours, &disks, show)?;
                self.stores("large", &[1, 4], LARGE_LEN, ours, &disks, show)?;
                self.sync_methods(show)?;
                self.held(show)
            }
            What::SyncMethods => self.sync_methods(show),
            What::Engine => {
                let ours = peers::strandline::ENGINE;
                self.stores("put", &[1, 8, 64], VALUE_LEN, ours, &peers::engines(), show)
            }
            What::Server => self.servers(show),
            What::Cluster => {
                let program = self.binary.clone().map_or_else(redis::our_binary, Ok);
                match program {
                    Ok(program) => {
                        // Set once for all: a comparison is run once in a process.
                        let _ = peers::cluster::PROGRAM.set(program);
                        let ours = peers::cluster::OURS;
                        self.stores("set", &[64, 512], VALUE_LEN, ours, &peers::replicated(), show)
                    }
                    Err(reason) => {
                        show(&Row::skipped(&subject("set", 64, None), "etcd", reason));
                        Ok(())
                    }
                }
            }
        }
    }

    /// Threads in this process that write to stores.
    fn stores(
        &self,
        workload: &'static str,
        threads: &[usize],
        value_len: usize,
        ours: Opener,
        peers: &[Peer],
        show: &mut dyn FnMut(&Row),
    ) -> Result<()> {
        for threads in threads.iter().copied() {
            let subject = Subject { value_bytes: value_len, ..subject(workload, threads, None) };
            self.threads(&subject, ours, peers, show)?;
        }
        Ok(())
    }

    /// So many threads: all who are wanted, in turn. No rounds if there is nobody to compare with.
    fn threads(
        &self,
        subject: &Subject,
        ours: Opener,
        peers: &[Peer],
        show: &mut dyn FnMut(&Row),
    ) -> Result<Option<Rounds>> {
        let threads = subject.concurrency;
        let mut openers = vec![ours];
        for peer in peers.iter().filter(|peer| self.wants(subject.workload, peer.name, threads)) {
            match peer.opener {
                Ok(opener) => openers.push(opener),
                Err(reason) => show(&Row::skipped(subject, peer.name, reason)),
            }
        }
        if openers.len() == 1 {
            return Ok(None);
        }
        let mut contestants = self.contestants(subject, &openers);
        let mut probe = Probe::open(&self.dir)?;
        let rounds = Rounds::run(&mut contestants, self.rounds_of(subject), self.seed, &mut probe)?;
        for score in &rounds.scores[1..] {
            let durable = peers.iter().any(|peer| peer.name == score.name && peer.durable);
            show(&Row::new(subject, &rounds, score, durable));
        }
        Ok(Some(rounds))
    }

    /// These stores, ready to take turns at a subject.
    fn contestants(&self, subject: &Subject, openers: &[Opener]) -> Vec<Box<dyn Contestant>> {
        let (threads, value_len) = (subject.concurrency, subject.value_bytes);
        let shape = Shape { threads, value_len, duration: self.duration };
        let contestant = |opener: &Opener| -> Box<dyn Contestant> {
            let store = Durable::new(*opener, shape, &self.dir);
            Box::new(match subject.workload {
                "append" => store.sliced(),
                // Where little is between two, it counts on which place of the disk and of memory one has come to lie.
                "block" | "large" | "sync_method" => store.sliced().renewed(),
                _ => store,
            })
        };
        openers.iter().map(contestant).collect()
    }

    /// The log on the sync method it chose, beside itself on each that is forced. Then, in rounds of their own, beside those that it did not choose
    /// and that may be the best: the many rounds that it takes to tell equals apart are not spent on who is far behind.
    fn sync_methods(&self, show: &mut dyn FnMut(&Row)) -> Result<()> {
        for threads in [1, 8, 64, 256] {
            let subject = subject("sync_method", threads, None);
            let ours = peers::strandline::LOG;
            let heats = self.threads(&subject, ours, &peers::sync_methods(), show)?;
            let Some(heats) = heats else { continue };
            let contenders = heats.contenders();
            if contenders.is_empty() {
                show(&Row::skipped(
                    &subject,
                    BEST_FORCED,
                    "no other sync method could be compared",
                ));
                continue;
            }
            let forced = peers::strandline::LOG_BY_SYNC_METHOD.into_iter();
            let mut openers = vec![ours];
            openers.extend(forced.filter(|sync_method| contenders.contains(&sync_method.name)));
            let mut contestants = self.contestants(&subject, &openers);
            let mut probe = Probe::open(&self.dir)?;
            let finals = Rounds::run_close(&mut contestants, self.rounds, self.seed, &mut probe)?;
            // One that has failed may have been the best: the row says so, and judges nothing.
            let failed = finals.scores.iter().find(|score| score.turns.is_err());
            let Some(best) = failed.or(finals.best_of_others()) else {
                show(&Row::skipped(
                    &subject,
                    BEST_FORCED,
                    "the log chose another sync method this time",
                ));
                continue;
            };
            let best = Score { name: BEST_FORCED, turns: best.turns.clone() };
            show(&Row::new(&subject, &finals, &best, true));
        }
        Ok(())
    }

    /// Logs that are held by processes of their own and killed: opening one again, and what it keeps in memory.
    fn held(&self, show: &mut dyn FnMut(&Row)) -> Result<()> {
        if !self.wants("reopen", "raft-engine", 1) {
            return Ok(());
        }
        let mut probe = Probe::open(&self.dir)?;
        let len = u64::try_from(REOPEN_LEN).expect("small");
        let records = (u64::from(self.reopen_mib) << 20) / len;
        let mut logs = holder::Log::ALL.map(|log| -> Box<dyn Contestant> {
            Box::new(held::Reopened::new(log, records, REOPEN_LEN, &self.dir))
        });
        let subject_of =
            |workload, value_bytes| Subject { value_bytes, ..subject(workload, 1, None) };
        let subject = subject_of("reopen", REOPEN_LEN);
        let rounds = Rounds::run(&mut logs, self.rounds_of(&subject), self.seed, &mut probe)?;
        drop(logs);
        show(&Row::new(&subject, &rounds, &rounds.scores[1], true));
        let subject = subject_of("reopen-bytes", REOPEN_LEN);
        show(&Row::counted(&subject, &rounds, &rounds.scores[1], "bytes read while opening"));

        let records = u64::from(self.index_records);
        let mut logs = holder::Log::ALL.map(|log| -> Box<dyn Contestant> {
            Box::new(held::Indexed::new(log, records, SMALL_LEN, &self.dir))
        });
        let rounds = Rounds::run(&mut logs, self.rounds, self.seed, &mut probe)?;
        let subject = subject_of("index-memory", SMALL_LEN);
        show(&Row::counted(&subject, &rounds, &rounds.scores[1], "bytes of memory for a record"));
        Ok(())
    }

    /// Clients of servers in other processes.
    fn servers(&self, show: &mut dyn FnMut(&Row)) -> Result<()> {
        let rows = [
            (Request::Set, 1, 1),
            (Request::Set, 64, 1),
            (Request::Set, 64, 16),
            (Request::Get, 64, 1),
            (Request::Get, 64, 16),
        ];
        let missing = ["redis-server", "redis-benchmark"]
            .into_iter()
            .find(|program| !redis::installed(program))
            .map(|program| format!("{program} is not installed"));
        let program = match missing {
            Some(reason) => Err(reason),
            None => self.binary.clone().map_or_else(redis::our_binary, Ok),
        };
        let mut probe = Probe::open(&self.dir)?;
        for (request, connections, pipeline) in rows {
            let workload = if request == Request::Set { "set" } else { "get" };
            if !self.wants(workload, "redis-server", connections) {
                continue;
            }
            let subject = subject(workload, connections, Some(pipeline));
            let shape = redis::Shape {
                request,
                connections: u64::try_from(connections).expect("few connections"),
                pipeline: u64::try_from(pipeline).expect("short pipelines"),
                value_len: VALUE_LEN,
                duration: self.duration,
            };
            let started = match &program {
                Ok(program) => self.start(program, shape).map_err(|error| error.to_string()),
                Err(reason) => Err(reason.clone()),
            };
            let mut contestants: Vec<Box<dyn Contestant>> = match started {
                Ok([ours, redis]) => vec![Box::new(ours), Box::new(redis)],
                Err(reason) => {
                    show(&Row::skipped(&subject, "redis-server", reason));
                    continue;
                }
            };
            let rounds = Rounds::run(&mut contestants, self.rounds, self.seed, &mut probe)?;
            show(&Row::new(&subject, &rounds, &rounds.scores[1], true));
        }
        Ok(())
    }

    fn start(&self, program: &Path, shape: redis::Shape) -> Result<[Clients; 2]> {
        Ok([redis::strandline(program, &self.dir, shape)?, redis::redis(&self.dir, shape)?])
    }
}

fn subject(workload: &'static str, concurrency: usize, pipeline: Option<usize>) -> Subject {
    Subject { workload, concurrency, pipeline, value_bytes: VALUE_LEN }
}
