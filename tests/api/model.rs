//! Random workloads compared with a sorted map, with and without a power cut at every operation.
//!
//! Set `STRANDLINE_SEED` to run one seed. All chances are per mille.

use std::collections::BTreeMap;
use std::path::PathBuf;

use strandline::testing::{TestDisk, crash_test};
use strandline::{Db, Durability, Iter, Keyspace, Options, Result, Snapshot};
use strandline_disk::simulated::Random;

const KEYSPACES: [&str; 2] = ["default", "other"];

type Map = BTreeMap<Vec<u8>, Vec<u8>>;
/// The contents of each keyspace.
type Model = [Map; 2];

pub(crate) fn seeds(count: u64) -> impl Iterator<Item = u64> {
    let chosen = std::env::var("STRANDLINE_SEED").ok().map(|seed| seed.parse().unwrap());
    chosen.map_or(0..count, |seed| seed..seed + 1).inspect(|seed| println!("seed {seed}"))
}

fn keyspaces(db: &Db) -> Result<[Keyspace; 2]> {
    Ok([db.keyspace(KEYSPACES[0])?, db.keyspace(KEYSPACES[1])?])
}

fn contents(db: &Db) -> Result<Model> {
    let read = |keyspace: Keyspace| -> Result<Map> {
        keyspace.iter().map(|pair| pair.map(|(key, value)| (key, value.to_vec()))).collect()
    };
    let [first, second] = keyspaces(db)?;
    Ok([read(first)?, read(second)?])
}

/// Runs random steps and notes which states a crash may leave behind.
struct Workload {
    random: Random,
    model: Model,
    /// The last durable state, followed by every later state that was attempted.
    possible: Vec<Model>,
    /// The state of each checkpoint that was started, and whether it was completed.
    checkpoints: Vec<(Model, bool)>,
    checkpoint_root: PathBuf,
    /// The length of the first value and of every seventh after it.
    large_len: usize,
    /// The number of values so far.
    values: u64,
}

impl Default for Workload {
    fn default() -> Self {
        Self::new(0, 0)
    }
}

impl Workload {
    fn new(seed: u64, large_len: usize) -> Self {
        let (model, possible) = (Model::default(), vec![Model::default()]);
        Self {
            random: Random::new(seed),
            model,
            possible,
            checkpoints: Vec::new(),
            checkpoint_root: "/".into(),
            values: 0,
            large_len,
        }
    }

    /// Returns one of a few short keys, so that operations often meet.
    fn key(&mut self) -> Vec<u8> {
        (0..=self.random.below(2)).map(|_| [0, 1, 7, 8, 9, 255][self.random.index(6)]).collect()
    }

    fn value(&mut self) -> Vec<u8> {
        let is_large = self.values.is_multiple_of(7);
        self.values += 1;
        let len = if is_large { self.large_len } else { self.random.index(40) };
        let mut value = vec![0; len];
        self.random.fill(&mut value);
        value
    }

    /// Commits the change that was just made to the model.
    fn commit<T>(&mut self, is_durable: bool, write: impl FnOnce() -> Result<T>) -> Result<()> {
        self.possible.push(self.model.clone());
        write()?;
        if is_durable {
            self.possible = vec![self.model.clone()];
        }
        Ok(())
    }

    fn step(&mut self, db: &Db) -> Result<()> {
        let keyspaces = keyspaces(db)?;
        let which = self.random.index(2);
        let (keyspace, key) = (&keyspaces[which], self.key());
        match self.random.below(12) {
            0..6 => self.transaction(db, &keyspaces),
            6 | 7 => {
                let range = key..=self.key();
                self.model[which].retain(|key, _| !range.contains(key));
                self.commit(!range.is_empty(), || keyspace.delete_range(range.clone()))
            }
            8 => {
                self.model[which].retain(|other, _| !other.starts_with(&key));
                self.commit(true, || keyspace.delete_prefix(&key))
            }
            9 => {
                let value = self.value();
                let old = self.model[which].insert(key.clone(), value.clone());
                let swap = || keyspace.compare_and_swap(&key, old.as_deref(), Some(&value));
                self.commit(true, || swap().map(|is_swapped| assert!(is_swapped)))
            }
            10 => keyspace.compact_range(key..),
            _ => {
                let number = self.checkpoints.len();
                self.checkpoints.push((self.model.clone(), false));
                db.checkpoint(self.checkpoint_root.join(format!("checkpoint-{number}")))?;
                self.checkpoints[number].1 = true;
                Ok(())
            }
        }
    }

    fn transaction(&mut self, db: &Db, keyspaces: &[Keyspace; 2]) -> Result<()> {
        let mut tx = db.transaction();
        for _ in 0..=self.random.below(12) {
            let (which, key) = (self.random.index(2), self.key());
            let keyspace = &keyspaces[which];
            let read = tx.get(keyspace, &key)?;
            assert_eq!(read.as_deref(), self.model[which].get(&key).map(Vec::as_slice));
            if self.random.chance(200) {
                tx.delete(keyspace, &key)?;
                self.model[which].remove(&key);
            } else {
                let value = self.value();
                tx.put(keyspace, &key, &value)?;
                self.model[which].insert(key, value);
            }
        }
        let (range, mut expected) = (self.key()..self.key(), self.model[0].clone());
        expected.retain(|key, _| range.contains(key));
        self.compare(tx.range(&keyspaces[0], range), expected)?;
        let is_durable = self.random.chance(700);
        tx.set_durability(if is_durable { Durability::Disk } else { Durability::Memory });
        self.commit(is_durable, || tx.commit())
    }

    /// Consumes `pairs` from both ends in a random order.
    fn compare(&mut self, mut pairs: Iter, mut expected: Map) -> Result<()> {
        loop {
            let (found, expected) = match self.random.chance(500) {
                true => (pairs.next(), expected.pop_first()),
                false => (pairs.next_back(), expected.pop_last()),
            };
            assert_eq!(found.transpose()?.map(|(key, value)| (key, value.to_vec())), expected);
            if expected.is_none() {
                assert!(pairs.next().is_none() && pairs.next_back().is_none());
                return Ok(());
            }
        }
    }

    fn check_after_crash(&self, disk: &TestDisk) -> Result<()> {
        let db = disk.open("/store")?;
        let recovered = contents(&db)?;
        assert!(self.possible.contains(&recovered), "a write was lost or is incomplete");
        db.compact_range(..)?;
        assert!(contents(&db)? == recovered, "compaction changed the data");
        for (number, (model, is_complete)) in self.checkpoints.iter().enumerate() {
            match disk.open(format!("/checkpoint-{number}")) {
                Ok(copy) if !is_complete && copy.position().0 == 0 => {}
                Ok(copy) => assert!(contents(&copy)? == *model, "checkpoint {number} differs"),
                Err(error) => assert!(!is_complete, "checkpoint {number}: {error}"),
            }
        }
        Ok(())
    }
}

#[test]
#[ignore = "slow"]
fn the_store_and_its_snapshots_match_a_sorted_map() {
    for seed in seeds(4) {
        let dir = tempfile::tempdir().unwrap();
        let options = Db::options().memtable_size(8 << 10 << (seed % 4 * 2));
        let mut db = options.open(&dir).unwrap();
        let mut workload = Workload::new(seed, 1500);
        workload.checkpoint_root = dir.path().to_owned();
        let mut snapshots: Vec<(Snapshot, Model)> = Vec::new();
        for step in 1..=240 {
            workload.step(&db).unwrap();
            if step % 80 == 0 {
                snapshots.clear();
                db.close().unwrap();
                db = options.open(&dir).unwrap();
            }
            snapshots.push((db.snapshot(), workload.model.clone()));
            for (snapshot, model) in &snapshots {
                for (keyspace, map) in keyspaces(&db).unwrap().iter().zip(model) {
                    workload.compare(snapshot.iter(keyspace), map.clone()).unwrap();
                }
            }
            snapshots.retain(|_| workload.random.chance(700));
        }
    }
}

fn crash_at_every_operation(seed: u64, steps: usize, large_len: usize, options: &Options) {
    // `crash_test` tolerates a panic after a power cut. This counts the workloads that never
    // returned.
    let mut unfinished = 0;
    let runs = crash_test(
        |disk, workload: &mut Workload| {
            *workload = Workload::new(seed, large_len);
            unfinished += 1;
            let opened = disk.open_with("/store", options);
            let ended = opened.and_then(|db| (0..steps).try_for_each(|_| workload.step(&db)));
            unfinished -= 1;
            ended
        },
        |disk, workload| workload.check_after_crash(disk),
    );
    assert!(runs > steps as u64);
    assert_eq!(unfinished, 0, "the store panicked after a power cut");
}

#[test]
#[ignore = "slow"]
fn a_power_cut_at_any_operation_loses_nothing() {
    for seed in seeds(2) {
        crash_at_every_operation(seed, 16, 1500, &Db::options().memtable_size(4 << 10));
    }
}

/// The first value is already larger than the first WAL segment.
#[test]
#[ignore = "slow"]
fn a_power_cut_while_wal_segments_grow_loses_nothing() {
    for seed in seeds(1) {
        crash_at_every_operation(seed, 6, 300_000, &Db::options());
    }
}

#[test]
#[ignore = "slow"]
fn many_overlapping_range_deletions_are_flushed_correctly() {
    for seed in seeds(2) {
        let (_dir, db) = crate::open();
        let (mut random, mut model) = (Random::new(seed), Map::new());
        let key = |number: u64| format!("{number:0100}").into_bytes();
        for round in 0..400_u64 {
            let mut batch = db.batch();
            for _ in 0..if round % 150 == 0 { 8000 } else { 10 } {
                let (key, value) = (key(random.below(20_000)), round.to_le_bytes());
                batch.put(&db, &key, value).unwrap();
                model.insert(key, value.to_vec());
            }
            let start = random.below(20_000);
            let range = key(start)..key(start + random.below(200));
            let mut deleted = model.split_off(&range.start);
            model.append(&mut deleted.split_off(&range.end));
            batch.delete_range(&db, range.clone()).unwrap();
            batch.put(&db, &range.start, "after").unwrap();
            model.insert(range.start, b"after".to_vec());
            batch.set_durability(Durability::Memory);
            batch.commit().unwrap();
            if round % 128 == 127 {
                db.compact_range(key(0)..key(1)).unwrap();
            }
        }
        assert!(contents(&db).unwrap()[0] == model);
        db.compact_range(..).unwrap();
        assert!(contents(&db).unwrap()[0] == model);
    }
}
