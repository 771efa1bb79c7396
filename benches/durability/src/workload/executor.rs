//! Runs workloads on a store, and verifies every value that they read.

use std::borrow::Cow;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};

use strandline_cli_common::error::Error;
use strandline_disk::simulated::Random;

use super::choice::Numbers;
use super::versions::Versions;
use super::{ReadKind, Records, Workload, WriteKind};
use crate::measure::{self, Kind, Plan, Run};

/// The longest scan, as in YCSB.
const SCAN_LEN_MAX: usize = 100;

/// A key and its value.
pub type Pair<'a> = (Vec<u8>, Cow<'a, [u8]>);
/// A callback that receives a key and its value.
pub type Visitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]);

/// The calls that a workload makes. A store with blocking calls does its work in the first poll.
pub trait Target: Sync {
    /// The errors of the store. A wrong read is converted from [`Error::Wrong`].
    type Error: From<Error> + Send;

    /// Visits a key and its value, if it exists.
    fn get(&self, key: &[u8], visit: Visitor<'_>) -> impl Future<Output = Result<(), Self::Error>>;

    /// Visits up to `limit` pairs in key order, starting at `from`.
    fn scan(
        &self,
        from: &[u8],
        limit: usize,
        visit: Visitor<'_>,
    ) -> impl Future<Output = Result<(), Self::Error>>;

    /// Writes the pairs atomically.
    fn put(&self, pairs: &[Pair<'_>]) -> impl Future<Output = Result<(), Self::Error>>;
}

/// The records of one store, and what has been written to them.
#[derive(Debug)]
pub struct Executor {
    records: Records,
    numbers: Numbers,
    versions: Versions,
    /// The seed of the next thread, so that no run repeats the choices of an earlier one.
    seed: AtomicU64,
}

impl Executor {
    /// Prepares for `workload`, and for later ones with the same records. Updates get new values
    /// only if this workload has updates.
    pub fn new(workload: &Workload) -> Executor {
        Executor {
            records: Records::new(workload),
            numbers: Numbers::new(workload.keys),
            versions: Versions::new(workload),
            seed: AtomicU64::new(1),
        }
    }

    /// Writes some of the records that exist before the workload starts, in one batch.
    ///
    /// # Errors
    ///
    /// Those of the target.
    ///
    /// # Panics
    ///
    /// If the calls of the target are not blocking.
    pub fn preload<T: Target>(
        &self,
        target: &T,
        numbers: impl Iterator<Item = u64>,
    ) -> Result<(), T::Error> {
        let pairs: Vec<_> = numbers.map(|number| self.pair(number, 0)).collect();
        at_once(target.put(&pairs))
    }

    /// Reads a record into the cache of a target with blocking calls.
    pub(crate) fn warm<T: Target>(&self, target: &T, number: u64) -> Result<(), T::Error> {
        at_once(self.get(target, number))
    }

    /// Runs a workload with its threads, and calls `watch` every 50 ms. The rate and the operations
    /// in flight are those of `plan`.
    ///
    /// # Errors
    ///
    /// Those of the target and of `watch`, or [`Error::Wrong`] at the first read that returns
    /// something else than what was written.
    ///
    /// # Panics
    ///
    /// If the workload reads or updates, but has no keys.
    pub fn run<T: Target>(
        &self,
        target: &T,
        workload: &Workload,
        plan: &Plan,
        watch: impl FnMut() -> Result<(), T::Error>,
    ) -> Result<Run, T::Error> {
        let worker = |_| {
            let mut random = Random::new(self.seed.fetch_add(1, Relaxed));
            move || self.perform(target, workload, random.split())
        };
        measure::run_async(plan, (0..workload.threads).map(worker).collect(), watch)
    }

    /// Chooses one operation and performs it.
    async fn perform<T: Target>(
        &self,
        target: &T,
        workload: &Workload,
        mut random: Random,
    ) -> Result<Kind, T::Error> {
        let choose = |random: &mut Random| self.numbers.choose(workload.distribution, random);
        if random.below(100) < workload.read_percent {
            let number = choose(&mut random);
            match workload.read_kind {
                ReadKind::Get => self.get(target, number).await?,
                ReadKind::Scan => self.scan(target, number, 1 + random.index(SCAN_LEN_MAX)).await?,
            }
            return Ok(Kind::Read);
        }

        if workload.write_kind == WriteKind::Insert {
            let numbers = self.numbers.reserve(workload.batch as u64);
            let pairs: Vec<_> = numbers.clone().map(|number| self.pair(number, 0)).collect();
            target.put(&pairs).await?;
            // This takes a lock, which a load that never chooses a record can do without.
            if workload.has_reads() {
                self.numbers.acknowledge(numbers);
            }
            return Ok(Kind::Write);
        }

        let mut updates = Vec::with_capacity(workload.batch);
        for _ in 0..workload.batch {
            let number = choose(&mut random);
            if workload.write_kind == WriteKind::ReadModifyWrite {
                self.get(target, number).await?;
            }
            updates.push(self.versions.start(number));
        }

        let pairs: Vec<_> = updates.iter().map(|new| self.pair(new.number, new.version)).collect();
        target.put(&pairs).await?;
        for update in updates {
            self.versions.acknowledge(update);
        }
        Ok(Kind::Write)
    }

    fn pair(&self, number: u64, version: u32) -> Pair<'_> {
        (self.records.key(number), self.records.value(number, version))
    }

    async fn get<T: Target>(&self, target: &T, number: u64) -> Result<(), T::Error> {
        let key = self.records.key(number);
        let floor = self.versions.floor(number);
        let mut problem = Some("is missing");
        target.get(&key, &mut |_, value| problem = self.problem_of(&key, value, floor)).await?;
        problem.map_or(Ok(()), |problem| Err(wrong(&key, problem).into()))
    }

    async fn scan<T: Target>(&self, target: &T, first: u64, limit: usize) -> Result<(), T::Error> {
        let from = self.records.key(first);
        let floor = self.versions.floor(first);
        let mut previous = Vec::new();
        let mut failure = None;

        let mut visit = |key: &[u8], value: &[u8]| {
            let problem = if !previous.is_empty() {
                let disorder = (*previous >= *key).then_some("is out of order in a scan");
                disorder.or_else(|| self.problem_of(key, value, 0))
            } else if key == from {
                self.problem_of(key, value, floor)
            } else {
                Some("starts a scan whose first key is missing")
            };
            failure = failure.take().or_else(|| problem.map(|problem| wrong(key, problem)));
            key.clone_into(&mut previous);
        };
        target.scan(&from, limit, &mut visit).await?;

        let missing = || previous.is_empty().then(|| wrong(&from, "is missing in a scan"));
        failure.or_else(missing).map_or(Ok(()), |failure| Err(failure.into()))
    }

    fn problem_of(&self, key: &[u8], value: &[u8], floor: u32) -> Option<&'static str> {
        match self.records.version_of(key, value) {
            None => Some("has a wrong value"),
            Some(version) => (version < floor).then_some("has a value that was overwritten"),
        }
    }
}

/// Returns the result of a blocking call.
fn at_once<T>(call: impl Future<Output = T>) -> T {
    match pin!(call).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => panic!("the target must have blocking calls"),
    }
}

fn wrong(key: &[u8], problem: &str) -> Error {
    let start: String = key.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
    let reason = format!(
        "the key that starts with the bytes {start} {problem}; this is a fault of the disk, of the \
         memory or of the store, so please report it"
    );
    Error::Wrong { reason }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Mutex;
    use std::time::Duration;

    use clap::ValueEnum;

    use super::*;
    use crate::workload::Preset;

    /// Stores a value, given the earlier one.
    type Write = fn(Option<Vec<u8>>, &[u8]) -> Option<Vec<u8>>;

    struct Map(Mutex<BTreeMap<Vec<u8>, Vec<u8>>>, Write);

    impl Target for Map {
        type Error = Error;

        async fn get(&self, key: &[u8], visit: Visitor<'_>) -> Result<(), Error> {
            if let Some(value) = self.0.lock().unwrap().get(key) {
                visit(key, value);
            }
            Ok(())
        }

        async fn scan(&self, from: &[u8], limit: usize, visit: Visitor<'_>) -> Result<(), Error> {
            for (key, value) in self.0.lock().unwrap().range(from.to_vec()..).take(limit) {
                visit(key, value);
            }
            Ok(())
        }

        async fn put(&self, pairs: &[Pair<'_>]) -> Result<(), Error> {
            let mut map = self.0.lock().unwrap();
            for (key, value) in pairs {
                let stored = self.1(map.remove(key), value);
                map.extend(stored.map(|value| (key.clone(), value)));
            }
            Ok(())
        }
    }

    /// Runs 500 operations on each thread.
    fn run(workload: &Workload, write: Write) -> Result<Run, Error> {
        let map = Map(Mutex::default(), write);
        let executor = Executor::new(workload);
        executor.preload(&map, 0..workload.keys)?;
        let plan = Plan { operations_max: 500, ..Plan::lasting(Duration::MAX) };
        executor.run(&map, workload, &plan, || Ok(()))
    }

    #[test]
    fn each_preset_has_its_share_of_reads_and_passes_on_a_correct_store() {
        for preset in Preset::value_variants() {
            let usual = preset.workload();
            let workload = Workload { keys: usual.keys.min(10), batch: 2, ..usual };
            let run = run(&workload, |_, new| Some(new.into())).unwrap();
            assert!(run.count(Kind::Read).abs_diff(40 * workload.read_percent) < 150, "{preset:?}");
        }
    }

    /// Regression: an update wrote the same value again, so a store could drop it unnoticed.
    #[test]
    fn lost_updates_lost_keys_and_changed_values_are_found() {
        let faults: [(Preset, Write, &str); 5] = [
            (Preset::YcsbA, |old, new| old.or(Some(new.into())), "was overwritten"),
            (Preset::YcsbC, |_, _| None, "is missing"),
            (Preset::YcsbE, |_, _| None, "is missing"),
            (Preset::YcsbC, |_, new| Some([&new[1..], &[0]].concat()), "wrong value"),
            (Preset::YcsbE, |_, new| Some([&new[1..], &[0]].concat()), "wrong value"),
        ];
        for (preset, write, expected) in faults {
            let workload = Workload { keys: 10, threads: 1, ..preset.workload() };
            let error = run(&workload, write).unwrap_err();
            assert!(error.to_string().contains(expected), "{preset:?}: {error}");
        }
    }
}
