//! Runs a workload on a real store, and verifies every read.
//!
//! A [`Load`] holds the state and the measurements of one workload across its rounds. In the end it
//! becomes a [`Row`], which names the [`limit`] of its throughput.

pub(crate) mod limit;
#[cfg(feature = "replicated")]
mod replicas;
mod row;

use std::path::PathBuf;
use std::time::Duration;

use strandline::{Db, Durability, Options};
use strandline_cli_common::error::{Error, Result};

use crate::measure::{self, Kind, Plan, Round};
use crate::session::Session;
use crate::workload::{Client, Level, Operation, Records, Workload};
use row::Counts;
pub(crate) use row::Row;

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
        if workload.keys == 0 {
            return Ok(());
        }

        let records = Records::new(workload.key_bytes, workload.value_bytes);
        let batch_len = (PRELOAD_BATCH_BYTES / workload.record_bytes()).max(1);
        for first in (0..workload.keys).step_by(batch_len as usize) {
            self.session.describe(format!("loading keys, {}%", 100 * first / workload.keys));
            self.session.check()?;
            let numbers = first..workload.keys.min(first + batch_len);
            batch(self.leader(), &records, numbers)?.commit()?;
        }
        self.settle()?;

        // Fill the block cache, or the first round would pay for all misses.
        let warm = if workload.has_reads() { WARM_BYTES_MAX / workload.record_bytes() } else { 0 };
        for number in 0..workload.keys.min(warm) {
            if number.is_multiple_of(READS_PER_CHECK) {
                self.session.check()?;
            }
            get(self.leader(), &records, number)?;
        }
        Ok(())
    }

    /// Finishes the background work of the preload, so that the first round does not pay for it.
    fn settle(&mut self) -> Result<()> {
        // Closing writes the memtable to a table. Replicas stay open, to keep their leader.
        if let [dir] = &self.dirs[..] {
            self.replicas.remove(0).close()?;
            self.replicas.push(self.options.open(dir)?);
        }

        self.session.describe("waiting for compactions".into());
        loop {
            std::thread::sleep(COMPACTION_POLL);
            self.session.check()?;
            if self.leader().statistics()?.debt_bytes == 0 {
                return Ok(());
            }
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

/// A workload, and what its rounds have measured so far.
pub(crate) struct Load {
    workload: Workload,
    clients: Vec<Client>,
    rounds: Vec<Round>,
    counts: Counts,
}

impl Load {
    pub(crate) fn new(workload: Workload) -> Load {
        let clients = Client::all(&workload);
        Load { workload, clients, rounds: Vec::new(), counts: Counts::default() }
    }

    pub(crate) fn workload(&self) -> &Workload {
        &self.workload
    }

    /// Runs one round, which ends early if it has written `written_max` bytes to all replicas. A
    /// workload that reads must get the same store in every round.
    ///
    /// # Errors
    ///
    /// [`Error::Wrong`] at the first read that does not return what was written.
    pub(crate) fn run(&mut self, store: &Store, time: Duration, written_max: u64) -> Result<()> {
        let workload = &self.workload;
        let records = &Records::new(workload.key_bytes, workload.value_bytes);
        let bytes_per_turn = workload.write_bytes() * workload.level.copies();
        let operations_max = written_max / bytes_per_turn / workload.threads as u64;
        let plan = Plan { time, operations_max, rate: workload.rate };

        let db = store.leader();
        let workers = self.clients.iter_mut();
        let workers = workers.map(|client| move || perform(db, records, client.next(workload)));
        let round = self.counts.during(&store.replicas, || {
            measure::run(&plan, workers.collect(), || store.session.check())
        })?;

        self.rounds.push(round);
        Ok(())
    }
}

fn perform(db: &Db, records: &Records, operation: Operation<'_>) -> Result<Kind> {
    match operation {
        Operation::Get(number) => get(db, records, number).map(|()| Kind::Read),
        Operation::Scan { first, limit } => scan(db, records, first, limit).map(|()| Kind::Read),
        Operation::Put(numbers) => put(db, records, numbers).map(|()| Kind::Write),
        Operation::ReadModifyWrite(numbers) => {
            for &number in numbers {
                get(db, records, number)?;
            }
            put(db, records, numbers).map(|()| Kind::Write)
        }
    }
}

fn put(db: &Db, records: &Records, numbers: &[u64]) -> Result<()> {
    if let [number] = *numbers {
        db.put(records.key(number), records.value(number))?;
    } else {
        batch(db, records, numbers.iter().copied())?.commit()?;
    }
    Ok(())
}

fn batch(
    db: &Db,
    records: &Records,
    numbers: impl Iterator<Item = u64>,
) -> Result<strandline::Batch> {
    let mut batch = db.batch();
    for number in numbers {
        batch.put(db, records.key(number), records.value(number))?;
    }
    Ok(batch)
}

fn get(db: &Db, records: &Records, number: u64) -> Result<()> {
    let key = records.key(number);
    match db.get(&key)? {
        Some(value) if *value == *records.value(number) => Ok(()),
        Some(_) => Err(wrong(&key, "has a wrong value")),
        None => Err(wrong(&key, "is missing")),
    }
}

fn scan(db: &Db, records: &Records, first: u64, limit: usize) -> Result<()> {
    let first = records.key(first);
    let mut previous = None;
    for pair in db.range(&first[..]..).take(limit) {
        let (key, value) = pair?;
        if previous.is_none() && key != first {
            break;
        }
        if previous.is_some_and(|previous| previous >= key) || !records.is_intact(&key, &value) {
            return Err(wrong(&key, "is out of order in a scan, or has a wrong value"));
        }
        previous = Some(key);
    }
    previous.map(drop).ok_or_else(|| wrong(&first, "is missing in a scan"))
}

fn wrong(key: &[u8], problem: &str) -> Error {
    let start: String = key.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
    let reason = format!(
        "the key that starts with the bytes {start} {problem}; this is a fault of the disk, of the \
         memory or of Strandline, so please report it"
    );
    Error::Wrong { reason }
}

#[cfg(test)]
mod tests {
    use strandline_cli_common::error::EXIT_BAD;

    use super::*;
    use crate::CommonArgs;
    use crate::session::Data;
    use crate::workload::Preset;

    #[test]
    fn a_missing_or_changed_record_is_a_bad_result_and_keeps_the_store() {
        let records = Records::new(24, 1000);
        for preset in [Preset::YcsbC, Preset::YcsbE] {
            for value in [None, Some(records.value(1))] {
                let workload = Workload { keys: 1, read_percent: 100, ..preset.workload() };
                let parent = tempfile::tempdir().unwrap();
                let result =
                    Session::run(&CommonArgs::in_dir(parent.path()), Data::default(), |session| {
                        let store = Store::create(session, &Db::options(), Level::Memory, "store")?;
                        if let Some(value) = value {
                            store.leader().put(records.key(0), value)?;
                        }
                        Load::new(workload).run(&store, Duration::from_secs(3600), u64::MAX)
                    });

                assert_eq!(result.unwrap_err().exit_code(), EXIT_BAD);
                let kept = parent.path().read_dir().unwrap().next().unwrap().unwrap();
                assert!(kept.path().join("store-1").is_dir());
            }
        }
    }
}
