//! Tests of the whole tree: against a model, with crashes, with corruption and with concurrent
//! readers. Most of them use a [`Store`].

use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_disk::Disk;
use strandline_disk::simulated::{Fault, Random, SimulatedDisk};
use strandline_wal::Error as WalError;

use crate::table::pointer;
use crate::testing::{
    KEYSPACE, Pairs, batch, collect, key, prepare_install, restart, seeds, select, sweep_stride,
    switch_on_canary, tables,
};
use crate::types::cursor::Cursor;
use crate::{
    Batch, Checkpoint, Direction, Error, Index, KeyspaceId, OpKind, Options, Range, Read, Result,
    Tree, View, Worked,
};

mod corruption;
mod crash;
mod estimates;
mod install;
mod model;
mod range_deletions;
mod readers;
mod scans;
mod values;
mod zstd;

const DIR: &str = "/engine";

/// An entry of the log.
#[derive(Clone, Debug)]
enum Logged {
    Batch(Batch),
    Create(String),
    Drop(KeyspaceId),
}

/// The expected state: each keyspace by number, with its pairs or `None` if it was dropped.
#[derive(Clone)]
struct Model(Vec<(String, Option<Pairs>)>);

impl Model {
    fn apply(&mut self, entry: &Logged) {
        let Model(keyspaces) = self;
        match entry {
            Logged::Batch(batch) => {
                for op in batch.ops() {
                    let keyspace = keyspaces.get_mut(op.keyspace.0 as usize);
                    let Some((_, Some(pairs))) = keyspace else { continue };
                    match op.kind {
                        OpKind::Put(value) => drop(pairs.insert(op.key.to_vec(), value.to_vec())),
                        OpKind::Delete => drop(pairs.remove(op.key)),
                        OpKind::DeleteRange { end } => {
                            let range = Range::half_open(op.key, end);
                            pairs.retain(|key, _| !range.contains(key));
                        }
                    }
                }
            }
            Logged::Create(name) => {
                if !keyspaces.iter().any(|(own, pairs)| own == name && pairs.is_some()) {
                    keyspaces.push((name.clone(), Some(Pairs::new())));
                }
            }
            Logged::Drop(id) => {
                if let Some((_, pairs)) = keyspaces.get_mut(id.0 as usize) {
                    *pairs = None;
                }
            }
        }
    }

    /// Scans `range` of each keyspace, and asserts that it shows this state unless a read fails.
    fn read(&self, view: &View, range: &Range) -> Result<()> {
        for (id, (_, pairs)) in (0..).map(KeyspaceId).zip(&self.0) {
            let expected = pairs.as_ref().map_or(Vec::new(), |pairs| select(pairs, range));
            assert_eq!(collect(view, id, range)?, expected, "{id:?}, {range:?}");
        }
        Ok(())
    }

    /// Asserts that `view` shows exactly this state, in both directions.
    fn check(&self, view: &View) {
        self.read(view, &Range::all()).unwrap();
        self.read(view, &Range::all().backward()).unwrap();

        let live = (0..).map(KeyspaceId).zip(&self.0).filter(|(_, (_, pairs))| pairs.is_some());
        assert!(live.map(|(id, (name, _))| (id, name.clone())).eq(view.keyspaces()));
    }
}

/// A tree and its model. A list of entries stands in for the WAL, and never loses anything.
struct Store {
    disk: Arc<SimulatedDisk>,
    tree: Tree,
    model: Model,
    log: Vec<Logged>,
    random: Random,
}

impl Store {
    /// Returns an empty store with [tiny] files.
    fn new(seed: u64) -> Store {
        let store = Store::open(&SimulatedDisk::new(seed), tiny(), &[]).unwrap();
        Store { random: Random::new(seed), ..store }
    }

    fn with(options: Options) -> Store {
        Store::open(&SimulatedDisk::new(1), options, &[]).unwrap()
    }

    /// Opens the tree, checks that it has the state of `log` at its flushed index, and replays
    /// the rest of the log.
    fn open(disk: &Arc<SimulatedDisk>, options: Options, log: &[Logged]) -> Result<Store> {
        switch_on_canary();
        let tree = Tree::open(disk.mount(), Path::new(DIR), options)?;
        let flushed = tree.flushed();
        assert_eq!(tree.applied(), flushed);
        assert!(flushed == Index(0) || tree.machine_state() == machine_state(flushed));

        let (in_tables, rest) = log.split_at(flushed.0 as usize);
        let mut model = Model(vec![("default".into(), Some(Pairs::new()))]);
        for entry in in_tables {
            model.apply(entry);
        }
        model.check(&tree.view());

        let log = in_tables.to_vec();
        let mut store = Store { disk: disk.clone(), tree, model, log, random: Random::new(1) };
        for entry in rest {
            store.append(entry.clone());
        }
        Ok(store)
    }

    fn reopen(&mut self) {
        *self = Store::open(&self.disk, self.tree.options.clone(), &self.log).unwrap();
    }

    /// Applies an entry to the tree, as the apply loop does, and to the model.
    fn append(&mut self, entry: Logged) {
        let index = Index(self.log.len() as u64 + 1);
        let mut writes = &Batch::new();
        match &entry {
            Logged::Batch(batch) => writes = batch,
            Logged::Create(name) => drop(self.tree.create_keyspace(index, name).unwrap()),
            Logged::Drop(id) => drop(self.tree.drop_keyspace(index, *id)),
        }
        self.tree.apply(index, writes);
        assert_eq!(self.tree.applied(), index);

        self.model.apply(&entry);
        self.log.push(entry);
    }

    fn write(&mut self, batch: Batch) {
        self.append(Logged::Batch(batch));
    }

    /// Puts a value of `len` random bytes.
    fn put(&mut self, keyspace: u32, number: u64, len: usize) {
        let mut batch = Batch::new();
        let mut value = vec![0; len];
        self.random.fill(&mut value);
        batch.put(KeyspaceId(keyspace), &key(number), &value).unwrap();
        self.write(batch);
    }

    fn delete_range(&mut self, range: &Range) {
        let mut batch = Batch::new();
        batch.delete_range(KEYSPACE, range).unwrap();
        self.write(batch);
    }

    /// Writes `count` random batches.
    fn write_random(&mut self, count: usize) {
        for _ in 0..count {
            let batch = random_batch(&mut self.random, 1, 5);
            self.write(batch);
        }
    }

    /// Replaces the state with a checkpoint of `source`, which must have flushed everything.
    fn install(&mut self, source: &Store) -> Result<()> {
        self.install_checkpoint(&source.tree.checkpoint())?;
        self.model = source.model.clone();
        self.log = source.log.clone();
        Ok(())
    }

    fn install_checkpoint(&self, checkpoint: &Checkpoint) -> Result<()> {
        self.tree.finish_install(&prepare_install(&self.tree, checkpoint)?)
    }

    /// Flushes without compacting.
    fn flush(&self) {
        seal(&self.tree);
        while self.tree.flush_work(self.tree.applied()).unwrap() == Worked::Done {}
    }

    /// Flushes, and compacts until nothing is left to do.
    fn settle(&self) {
        seal(&self.tree);
        work_all(&self.tree).unwrap();
    }

    /// Compares the tree with the model, and verifies its files and its garbage totals.
    fn check(&self) {
        self.model.check(&self.tree.view());
        let report = self.tree.verify();
        assert!(report.is_clean(), "{report:?}");

        // The bytes that all pointers refer to must equal the live bytes of the value files.
        let mut pointed = 0;
        let everything = crate::types::key::FullRange::everything();
        for mut cursor in self.tree.state().version.cursors(&everything, Default::default()) {
            cursor.first().unwrap();
            while let Some(cell) = cursor.cell() {
                pointed += pointer::pointed(&cell);
                cursor.next().unwrap();
            }
        }
        assert_eq!(self.tree.stats().values.live_bytes, pointed);
    }

    fn digest(&self) -> u64 {
        self.tree.view().digest().unwrap()
    }
}

/// Returns a state machine state that identifies `index`.
fn machine_state(index: Index) -> Vec<u8> {
    format!("state at {index}").into_bytes()
}

fn seal(tree: &Tree) {
    tree.seal(machine_state(tree.applied()));
}

/// Runs background work until there is none left.
fn work_all(tree: &Tree) -> Result<()> {
    while tree.work(tree.applied())? == Worked::Done {}
    Ok(())
}

/// Returns settings with which a few hundred small writes fill several levels, and a third of the
/// values go to value files.
fn tiny() -> Options {
    Options {
        memtable_size: 2 << 10,
        block_cache_size: 64 << 10,
        block_size: 256,
        table_size: 1 << 10,
        level_0_trigger: 2,
        level_0_max: 8,
        large_value_len_min: 40,
        ..Options::default()
    }
}

/// Returns a batch of 1 to `ops_max` operations, often with repeated keys.
fn random_batch(random: &mut Random, keyspaces: u64, ops_max: u64) -> Batch {
    let mut batch = Batch::new();
    for _ in 0..=random.below(ops_max) {
        let keyspace = KeyspaceId(u32::try_from(random.below(keyspaces)).unwrap());
        let key = random_key(random);
        // Chances are in thousandths.
        if random.chance(30) {
            let range = match random.below(10) {
                0 => Range::half_open(&key, None),
                1..4 => Range::half_open(&key, Some(&random_key(random))),
                _ => Range::prefix(&key[..key.len().min(4)]),
            };
            batch.delete_range(keyspace, &range).unwrap();
        } else if random.chance(300) {
            batch.delete(keyspace, &key).unwrap();
        } else {
            let mut value = vec![0; random.index(60)];
            random.fill(&mut value);
            batch.put(keyspace, &key, &value).unwrap();
        }
    }
    batch
}

fn random_key(random: &mut Random) -> Vec<u8> {
    // Include keys that are prefixes of each other, and the extreme byte values.
    let number = random.below(80);
    match number {
        0 => vec![0],
        1 => vec![0, 0],
        2 => vec![0xff],
        3 => vec![0xff, 0xff],
        _ => format!("key{number}").into_bytes(),
    }
}
