//! A random workload for the whole store on the simulated disk, and the checks on its result.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used)]

pub(crate) mod bit_rot;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use strandline_disk::simulated::{Random, SimulatedDisk};
use strandline_engine::{
    Batch, Changes, Db, DbOptions, Durability, Entry, Error, KeyspaceId, Options, Range, Read,
    Result, StateMachine, Worked,
};

pub(crate) mod compactions;
pub(crate) mod full_disk;

pub(crate) const DIR: &str = "/store";

/// How [`compare`] starts the report of a read that returned an error instead of a result.
const READ_FAILED: &str = "reading";

/// Returns small memtables and segments, so that a short workload flushes and compacts.
pub(crate) fn options() -> DbOptions {
    DbOptions {
        wal: strandline_wal::Options {
            segment_size: 64 << 10,
            preallocated_segments: 1,
            group_size_max: 8 << 10,
            pending_size_max: 32 << 10,
            new_log_id: 7,
            ..strandline_wal::Options::default()
        },
        engine: Options { memtable_size: 64 << 10, ..Options::default() },
        sync_method: None,
        background: false,
        ..DbOptions::default()
    }
}

/// A state machine that ignores all commands.
pub(crate) struct Nothing;

impl StateMachine for Nothing {
    fn apply(&mut self, _: &Entry<'_>, _: &mut Changes<'_>) -> Result<()> {
        Ok(())
    }
}

pub(crate) fn open(disk: &Arc<SimulatedDisk>) -> Result<Db> {
    Db::open_with(disk.clone(), Path::new(DIR), options(), Box::new(Nothing))
}

/// The pairs of a state.
pub(crate) type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

/// The states that the store may be in after a crash.
#[derive(Default)]
pub(crate) struct Model {
    /// The state after each accepted write. The last one is current.
    pub states: Vec<Pairs>,
    /// The position of the last acknowledged state.
    pub acknowledged: usize,
    pub writes: u64,
}

impl Model {
    pub(crate) fn new() -> Self {
        Self { states: vec![Pairs::new()], acknowledged: 0, writes: 0 }
    }

    fn present(&self) -> Pairs {
        self.states.last().cloned().unwrap_or_default()
    }
}

/// Runs `steps` random steps, or returns the error that stopped the store.
pub(crate) fn work(
    disk: &Arc<SimulatedDisk>,
    random: &mut Random,
    model: &mut Model,
    steps: usize,
) -> Result<()> {
    let mut db = open(disk)?;
    for _ in 0..steps {
        match random.below(16) {
            0 => {
                db.close()?;
                model.acknowledged = model.states.len() - 1;
                drop(db);
                db = open(disk)?;
            }
            1 => tolerate(db.flush()).map(|_| ())?,
            2 | 3 => while tolerate(db.work())? == Some(Worked::Done) {},
            4 => disk.set_full(random.below(4) == 0),
            5 => match compare(&db, &model.present()) {
                Ok(()) => {}
                // The injected crash can hit a read like any other operation.
                Err(reason) if reason.starts_with(READ_FAILED) && disk.is_down() => {
                    return Err(Error::Closed);
                }
                Err(reason) => return Err(Error::InvalidOption { reason }),
            },
            _ => write(&db, random, model)?,
        }
    }
    disk.set_full(false);
    db.close()?;
    model.acknowledged = model.states.len() - 1;
    Ok(())
}

fn write(db: &Db, random: &mut Random, model: &mut Model) -> Result<()> {
    let mut batch = Batch::new();
    let mut next = model.present();
    for _ in 0..1 + random.below(4) {
        let key = format!("key{:03}", random.below(60)).into_bytes();
        if random.below(20) == 0 {
            let range = Range::prefix(&key[..key.len() - random.index(2)]);
            batch.delete_range(KeyspaceId::DEFAULT, &range)?;
            next.retain(|key, _| !range.contains(key));
        } else if random.below(4) == 0 {
            batch.delete(KeyspaceId::DEFAULT, &key)?;
            next.remove(&key);
        } else {
            let mut value = vec![0; random.index(2500)];
            random.fill(&mut value);
            batch.put(KeyspaceId::DEFAULT, &key, &value)?;
            next.insert(key, value);
        }
    }
    let durability = if random.below(4) == 0 { Durability::Memory } else { Durability::Disk };
    let index = match db.append(&[batch.as_entry()], durability) {
        Ok(index) => index,
        Err(error) if error.is_full() => return Ok(()),
        Err(Error::Stalled { .. }) => return Ok(()),
        Err(error) => return Err(error),
    };
    model.states.push(next);
    model.writes += 1;
    if durability == Durability::Disk {
        db.wait(index)?;
        model.acknowledged = model.states.len() - 1;
    }
    Ok(())
}

/// Ignores errors caused by a full disk.
fn tolerate<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.is_full() => Ok(None),
        Err(Error::Stalled { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

fn pairs(db: &Db, range: Range) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let view = db.view();
    let pairs = view.range(KeyspaceId::DEFAULT, range);
    pairs.map(|pair| pair.map(|(key, value)| (key, value.to_vec()))).collect()
}

/// Compares the store with `expected`, by scans in both directions and key by key.
fn compare(db: &Db, expected: &Pairs) -> std::result::Result<(), String> {
    let text = |error: Error| format!("{READ_FAILED}: {error}");
    let wanted: Vec<_> = expected.iter().map(|(k, v)| (k.clone(), v.clone())).collect();
    if pairs(db, Range::all()).map_err(text)? != wanted {
        return Err("a scan shows another state".into());
    }
    let mut backward = pairs(db, Range::all().backward()).map_err(text)?;
    backward.reverse();
    if backward != wanted {
        return Err("a backward scan shows another state".into());
    }
    for number in 0..60 {
        let key = format!("key{number:03}").into_bytes();
        let found = db.get(KeyspaceId::DEFAULT, &key).map_err(text)?.map(|value| value.to_vec());
        if found.as_ref() != expected.get(&key) {
            return Err(format!("key{number:03} reads differently than it should"));
        }
    }
    Ok(())
}

/// Opens the store and checks that it shows the last acknowledged state or a later one.
pub(crate) fn check(
    disk: &Arc<SimulatedDisk>,
    model: &mut Model,
) -> std::result::Result<(), String> {
    let db = open(disk).map_err(|error| format!("refused to open: {error}"))?;
    let found: Pairs = pairs(&db, Range::all())
        .map_err(|error| format!("reading: {error}"))?
        .into_iter()
        .collect();
    let candidates = &model.states[model.acknowledged..];
    if !candidates.contains(&found) {
        return Err(format!(
            "{} pairs that match no state since the last acknowledged write",
            found.len()
        ));
    }
    compare(&db, &found)?;
    let report = db.verify().map_err(|error| format!("verify: {error}"))?;
    if let Some(error) = report.corruption.first() {
        return Err(format!("verify: {error}"));
    }
    model.states = vec![found];
    model.acknowledged = 0;
    Ok(())
}
