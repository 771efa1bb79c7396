//! Runs a workload on a real store.
//!
//! A [`Load`] holds the state and the measurements of one workload across its rounds. In the end it
//! becomes a [`Row`], which names the [`limit`] of its throughput.

pub(crate) mod limit;
#[cfg(feature = "replicated")]
mod replicas;
mod row;
pub(crate) mod syncs;

use std::path::{Path, PathBuf};
use std::time::Duration;

use strandline::{Db, Durability, Options};
use strandline_cli_common::error::{Error, Result};

use crate::disk::allocated_bytes;
use crate::measure::{Kind, Plan, Run};
use crate::session::Session;
use crate::workload::{Executor, Level, Pair, Target, Visitor, Workload};
pub(crate) use row::{Counts, Row, Space};
use syncs::SyncLog;

/// The approximate size of a batch that loads the records.
const PRELOAD_BATCH_BYTES: u64 = 256 << 10;
/// The most data that is read before the first round. It fits in the block cache.
const WARM_BYTES_MAX: u64 = 128 << 20;
/// The writes that let the WAL grow beyond its first, small segments.
const GROWTH_WRITES: usize = 32;
const GROWTH_WRITE_BYTES: u64 = 256 << 10;
/// How many records are read between two checks for an interrupt.
const READS_PER_CHECK: u64 = 1000;
const COMPACTION_POLL: Duration = Duration::from_millis(50);

/// An open store in the directory of a session.
pub(crate) struct Store<'a> {
    session: &'a Session,
    options: Options,
    /// The directories that this value has created, and may reopen or remove.
    dirs: Vec<PathBuf>,
    /// The leader comes first.
    replicas: Vec<Db>,
}

impl<'a> Store<'a> {
    /// Creates an empty store. No other open store may have its name.
    pub(crate) fn create(
        session: &'a Session,
        options: &Options,
        level: Level,
        name: &str,
    ) -> Result<Store<'a>> {
        let durability = if level == Level::Memory { Durability::Memory } else { Durability::Disk };
        let options = options.clone().durability(durability);
        let dir = |copy| session.dir().join(format!("{name}-{copy}"));
        let dirs: Vec<_> = (1..=level.copies()).map(dir).collect();

        let replicas = match level {
            Level::Memory | Level::Disk => vec![options.open(&dirs[0])?],
            #[cfg(feature = "replicated")]
            Level::Replicated => replicas::open(&options, &dirs)?,
            #[cfg(not(feature = "replicated"))]
            Level::Replicated => unreachable!("this build does not measure replicas"),
        };
        Ok(Store { session, options, dirs, replicas })
    }

    /// Wraps this process's replica of a store whose other replicas are elsewhere.
    #[cfg(feature = "replicated")]
    pub(crate) fn of_replica(session: &'a Session, db: Db) -> Store<'a> {
        Store { session, options: Db::options(), dirs: Vec::new(), replicas: vec![db] }
    }

    /// Returns the directory of the first replica that [`Store::create`] has made.
    pub(crate) fn dir(&self) -> &Path {
        &self.dirs[0]
    }

    fn blocking(&self) -> Calls<'_> {
        Calls { db: self.leader(), is_async: false }
    }

    fn leader(&self) -> &Db {
        &self.replicas[0]
    }

    /// Writes 8 MiB to one key. The first segments of a WAL are so small that a short round would
    /// mostly measure their creation. A store that is read must not get this key.
    pub(crate) fn grow_wal(&self) -> Result<()> {
        let value = crate::noise(GROWTH_WRITE_BYTES);
        for _ in 0..GROWTH_WRITES {
            self.session.check()?;
            let mut batch = self.leader().batch();
            batch.put(self.leader(), "filler", &value[..])?;
            batch.set_durability(Durability::Memory);
            batch.commit()?;
        }
        Ok(self.leader().sync()?)
    }

    /// Writes the records that exist before the workload starts, and lets the store settle.
    pub(crate) fn preload(&mut self, workload: &Workload) -> Result<()> {
        self.preload_reporting(workload, || {})
    }

    /// Like [`Store::preload`], and calls `on_progress` whenever the work has advanced.
    pub(crate) fn preload_reporting(
        &mut self,
        workload: &Workload,
        on_progress: impl Fn(),
    ) -> Result<()> {
        if workload.keys == 0 {
            return Ok(());
        }

        let executor = Executor::new(workload);
        let batch_len = (PRELOAD_BATCH_BYTES / workload.record_bytes()).max(1);
        for first in (0..workload.keys).step_by(batch_len as usize) {
            self.session.describe(format!("loading keys, {}%", 100 * first / workload.keys));
            self.session.check()?;
            let numbers = first..workload.keys.min(first + batch_len);
            executor.preload(&self.blocking(), numbers)?;
            on_progress();
        }
        self.settle(&on_progress)?;

        // Fill the block cache, or the first round would pay for all misses.
        let warm = if workload.has_reads() { WARM_BYTES_MAX / workload.record_bytes() } else { 0 };
        for number in 0..workload.keys.min(warm) {
            if number.is_multiple_of(READS_PER_CHECK) {
                on_progress();
                self.session.check()?;
            }
            executor.warm(&self.blocking(), number)?;
        }
        Ok(())
    }

    /// Finishes the background work of the preload, so that the first round does not pay for it.
    fn settle(&mut self, on_progress: impl Fn()) -> Result<()> {
        // Closing writes the memtable to a table. Replicas stay open, to keep their leader.
        if let [dir] = &self.dirs[..] {
            self.replicas.remove(0).close()?;
            self.replicas.push(self.options.open(dir)?);
        }

        self.session.describe("waiting for compactions".into());
        let mut last_debt = 0;
        loop {
            std::thread::sleep(COMPACTION_POLL);
            self.session.check()?;
            let debt = self.leader().statistics()?.debt_bytes;
            if debt == 0 {
                return Ok(());
            }
            if debt != last_debt {
                on_progress();
            }
            last_debt = debt;
        }
    }

    /// Closes the store and deletes its files.
    pub(crate) fn remove(self) -> Result<()> {
        for replica in self.replicas {
            replica.close()?;
        }
        for dir in &self.dirs {
            std::fs::remove_dir_all(dir).map_err(Error::path("remove", dir))?;
        }
        Ok(())
    }
}

/// A workload, and what its runs have measured so far.
pub(crate) struct Load {
    workload: Workload,
    runs: Vec<Run>,
    counts: Counts,
    /// It is kept only if the store is, because it holds several MiB of random data.
    executor: Option<Executor>,
}

impl Load {
    pub(crate) fn new(workload: Workload) -> Load {
        Load { workload, runs: Vec::new(), counts: Counts::default(), executor: None }
    }

    pub(crate) fn workload(&self) -> &Workload {
        &self.workload
    }

    pub(crate) fn syncs(&self) -> &SyncLog {
        self.counts.syncs()
    }

    /// Runs the workload without a pause, and ends early if it has written `written_max` bytes to
    /// all replicas. A workload that has keys must get the same store every time.
    ///
    /// # Errors
    ///
    /// [`Error::Wrong`] at the first read that does not return what was written.
    pub(crate) fn run(
        &mut self,
        store: &Store,
        time: Duration,
        rounds: u32,
        written_max: u64,
    ) -> Result<()> {
        let workload = &self.workload;
        let bytes_per_turn = workload.write_bytes() * workload.level.copies();
        let operations_max = written_max / bytes_per_turn / workload.threads as u64;
        let in_flight = workload.concurrency();
        let plan = Plan { time, rounds, operations_max, rate: workload.rate, in_flight };

        let executor = self.executor.take().unwrap_or_else(|| Executor::new(workload));
        let calls = Calls { db: store.leader(), is_async: workload.in_flight.is_some() };
        let run = self.counts.during(&store.replicas, |take_reading| {
            executor.run(&calls, workload, &plan, || store.session.check().and(take_reading()))
        })?;

        self.runs.push(run);
        self.executor = (workload.keys > 0).then_some(executor);
        Ok(())
    }

    /// Measures the space of the store in `dir`, which has got all runs of this load and no others.
    pub(crate) fn space(&self, store: &Store, dir: &Path) -> Result<Space> {
        let written: u64 = self.runs.iter().map(|run| run.count(Kind::Write)).sum();
        let inserted =
            written * self.workload.batch as u64 * u64::from(self.workload.has_inserts());
        let store_bytes = allocated_bytes(dir).map_err(Error::path("measure", dir))?;
        Ok(Space {
            store_bytes,
            table_bytes: store.leader().statistics()?.table_bytes,
            data_bytes: (self.workload.keys + inserted) * self.workload.pair_bytes(),
        })
    }
}

/// Either the blocking or the async calls of a store. The futures of the async calls are boxed,
/// because they are large, and each blocking operation would otherwise have to copy them.
struct Calls<'a> {
    db: &'a Db,
    is_async: bool,
}

impl Target for Calls<'_> {
    type Error = Error;

    async fn get(&self, key: &[u8], visit: Visitor<'_>) -> Result<()> {
        let db = self.db;
        let value = if self.is_async { Box::pin(db.get_async(key)).await? } else { db.get(key)? };
        if let Some(value) = value {
            visit(key, &value);
        }
        Ok(())
    }

    async fn scan(&self, from: &[u8], limit: usize, visit: Visitor<'_>) -> Result<()> {
        let pairs = if self.is_async {
            Box::pin(self.db.snapshot_async()).await.range(self.db, from..)
        } else {
            self.db.range(from..)
        };
        for pair in pairs.take(limit) {
            let (key, value) = pair?;
            visit(&key, &value);
        }
        Ok(())
    }

    async fn put(&self, pairs: &[Pair<'_>]) -> Result<()> {
        let commit = {
            let mut batch = self.db.batch();
            for (key, value) in pairs {
                batch.put(self.db, &key[..], &value[..])?;
            }
            if !self.is_async {
                return Ok(batch.commit().map(drop)?);
            }
            Box::pin(batch.commit_async())
        };
        Ok(commit.await.map(drop)?)
    }
}

#[cfg(test)]
mod tests {
    use strandline_cli_common::error::EXIT_BAD;

    use super::*;
    use crate::CommonArgs;
    use crate::session::Data;
    use crate::workload::Preset;

    #[test]
    fn a_missing_record_is_a_bad_result_and_keeps_the_store() {
        for (preset, in_flight) in [Preset::YcsbC, Preset::YcsbE]
            .into_iter()
            .flat_map(|preset| [(preset, None), (preset, Some(8))])
        {
            let workload = Workload { keys: 1, read_percent: 100, in_flight, ..preset.workload() };
            let parent = tempfile::tempdir().unwrap();
            let result =
                Session::run(&CommonArgs::in_dir(parent.path()), Data::default(), |session| {
                    let store = Store::create(session, &Db::options(), Level::Memory, "store")?;
                    Load::new(workload).run(&store, Duration::from_secs(3600), 1, u64::MAX)
                });

            assert_eq!(result.unwrap_err().exit_code(), EXIT_BAD);
            let kept = parent.path().read_dir().unwrap().next().unwrap().unwrap();
            assert!(kept.path().join("store-1").is_dir());
        }
    }
}
