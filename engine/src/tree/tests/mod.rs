//! Tests of the whole engine: against a model, with crashes, with corruption and with concurrent
//! readers.
//!
//! A list of entries stands in for the WAL. It never loses anything, so after a crash the entries
//! after `flushed` are replayed from it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_disk::simulated::{Random, SimulatedDisk};
use strandline_disk::{Disk, OpenMode};

use crate::{
    Batch, Changes, Checkpoint, Engine, Entry, Error, Index, KeyspaceId, OpKind, Options, Range,
    Read, Result, StateMachine,
};

mod corruption;
mod crash;
mod model;
mod range_deletions;
mod readers;
mod scans;
mod unreadable;
mod values;

const DIR: &str = "/engine";

/// The contents of one keyspace.
type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

/// The expected state: each keyspace by number, with its pairs or `None` if it was dropped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Model {
    keyspaces: Vec<(String, Option<Pairs>)>,
}

/// An entry of the log.
#[derive(Clone, Debug)]
enum Logged {
    Batch(Batch),
    Create(String),
    Drop(KeyspaceId),
}

impl Model {
    fn new() -> Self {
        Model { keyspaces: vec![("default".into(), Some(Pairs::new()))] }
    }

    fn pairs(&self, keyspace: KeyspaceId) -> Option<&Pairs> {
        self.keyspaces.get(usize::try_from(keyspace.0).unwrap())?.1.as_ref()
    }

    fn apply(&mut self, entry: &Logged) {
        match entry {
            Logged::Batch(batch) => {
                for op in batch.ops() {
                    let keyspace = usize::try_from(op.keyspace.0).unwrap();
                    let Some((_, Some(pairs))) = self.keyspaces.get_mut(keyspace) else { continue };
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
                let is_there =
                    self.keyspaces.iter().any(|(own, pairs)| own == name && pairs.is_some());
                if !is_there {
                    self.keyspaces.push((name.clone(), Some(Pairs::new())));
                }
            }
            Logged::Drop(id) => {
                if let Some(keyspace) = self.keyspaces.get_mut(usize::try_from(id.0).unwrap()) {
                    keyspace.1 = None;
                }
            }
        }
    }

    /// Asserts that `read` shows exactly this state, in both directions.
    fn check(&self, read: &dyn Read, context: &str) {
        for (number, (_, pairs)) in (0..).zip(&self.keyspaces) {
            let empty = Pairs::new();
            let pairs = pairs.as_ref().unwrap_or(&empty);
            let expected: Vec<_> =
                pairs.iter().map(|(key, value)| (key.clone(), value.clone())).collect();
            let id = KeyspaceId(number);
            assert_eq!(collect(read, id, Range::all()), expected, "{context}: keyspace {number}");
            let mut backward = collect(read, id, Range::all().backward());
            backward.reverse();
            assert_eq!(backward, expected, "{context}: keyspace {number}, backward");
        }
    }
}

fn collect(read: &dyn Read, keyspace: KeyspaceId, range: Range) -> Vec<(Vec<u8>, Vec<u8>)> {
    let pairs = read.range(keyspace, range);
    pairs.map(|pair| pair.map(|(key, value)| (key, value.to_vec())).unwrap()).collect()
}

/// Applies an entry to the engine, as a store does.
fn apply(engine: &Engine, index: Index, entry: &Logged) {
    match entry {
        Logged::Batch(batch) => engine.apply(index, batch),
        Logged::Create(name) => {
            engine.create_keyspace(index, name).unwrap();
            engine.apply(index, &Batch::new());
        }
        Logged::Drop(id) => {
            let _ = engine.drop_keyspace(index, *id);
            engine.apply(index, &Batch::new());
        }
    }
}

/// A state machine that rejects all commands.
pub(crate) struct BatchesOnly;

impl StateMachine for BatchesOnly {
    fn apply(&mut self, _: &Entry<'_>, _: &mut Changes<'_>) -> Result<()> {
        Err(Error::InvalidOption { reason: "there are only batches".into() })
    }
}

/// Runs `call` on another thread and fails the test if it hangs.
pub(crate) fn returns<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> T {
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(call()));
    receiver.recv_timeout(std::time::Duration::from_secs(60)).expect("it returns")
}

/// Writes the files of a checkpoint to the directory `staging`.
pub(crate) fn stage(
    disk: &Arc<SimulatedDisk>,
    staging: &Path,
    checkpoint: &Checkpoint,
) -> Result<()> {
    disk.create_dir_all(staging)?;
    for (place, file) in checkpoint.files().into_iter().enumerate() {
        let path = staging.join(&file.name);
        if disk.exists(&path)? {
            disk.remove(&path)?;
        }
        let len = usize::try_from(file.len).unwrap();
        let bytes = &checkpoint.read(place, 0, len).unwrap().unwrap();
        let file = disk.open(&path, OpenMode::Create)?;
        file.write_at(bytes, 0)?;
        file.sync()?;
    }
    Ok(disk.sync_dir(staging)?)
}

/// Lists all table files in the engine's directory, including obsolete ones.
pub(crate) fn tables(disk: &SimulatedDisk) -> Vec<PathBuf> {
    let paths = disk.files().into_iter().map(|file| file.path);
    paths
        .filter(|path| path.starts_with(DIR) && path.extension().is_some_and(|end| end == "table"))
        .collect()
}

/// Returns a state machine state that identifies `index`.
fn machine_state(index: Index) -> Vec<u8> {
    format!("state at {index}").into_bytes()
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
        level_1_size: 2 << 10,
        large_value_len_min: 40,
        ..Options::default()
    }
}

fn open(disk: &Arc<SimulatedDisk>) -> Result<Engine> {
    switch_on_canary();
    let disk: Arc<dyn Disk> = disk.mount();
    Engine::open(disk, Path::new(DIR), tiny())
}

/// Enables the canary (injected bug) named by an environment variable. The tests must then fail:
/// `STRANDLINE_CANARY=30 cargo test -p strandline-engine`.
#[cfg(any(feature = "canary", debug_assertions))]
pub(crate) fn switch_on_canary() {
    if let Ok(number) = std::env::var("STRANDLINE_CANARY") {
        strandline_disk::canary::switch_on(number.parse().unwrap());
    }
}

#[cfg(not(any(feature = "canary", debug_assertions)))]
pub(crate) fn switch_on_canary() {}

/// Returns the seeds for a random test: `usual`, or the one in `STRANDLINE_SEED`.
fn seeds(usual: std::ops::Range<u64>) -> std::ops::Range<u64> {
    match std::env::var("STRANDLINE_SEED") {
        Ok(seed) => {
            let seed = seed.parse().unwrap();
            seed..seed + 1
        }
        Err(_) => usual,
    }
}

/// Returns the step between the cases that a sweep tries: `full` with `STRANDLINE_EXHAUSTIVE=1`,
/// and otherwise `thinned`.
pub(crate) fn sweep_stride(full: usize, thinned: usize) -> usize {
    if std::env::var("STRANDLINE_EXHAUSTIVE").is_ok_and(|value| value == "1") {
        full
    } else {
        thinned
    }
}

/// Runs background work until there is none left.
fn work_all(engine: &Engine) {
    let synced = engine.applied();
    while engine.work(synced).unwrap() == crate::Worked::Done {}
}

/// Returns a batch of 1 to `ops_max` operations, often with repeated keys.
fn random_batch(random: &mut Random, keyspaces: u64, ops_max: u64) -> Batch {
    let mut batch = Batch::new();
    for _ in 0..=random.below(ops_max) {
        let keyspace = KeyspaceId(u32::try_from(random.below(keyspaces)).unwrap());
        let key = random_key(random);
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
