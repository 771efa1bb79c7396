//! Runs the YCSB workloads A to F on any store, with the executor of `strandline bench`.
//!
//! `compare engine` runs them one after another on the same store. Every write is synced.

use std::path::Path;

use anyhow::Result;
use durability_bench::measure::{Kind, Plan};
use durability_bench::workload::{Executor, Pair, Preset, Target, Visitor, Workload};

use super::embedded::{CACHE_SIZE, Change, LOAD_BATCH, MapOpener, OrderedMap, Settings};
use crate::measure::rounds::Turn;
use crate::measure::tally::Tally;

/// The rows, in the order in which they are measured. The second has only the updates of A.
pub(super) const WORKLOADS: &[&str] =
    &["ycsb-a", "ycsb-a-updates", "ycsb-b", "ycsb-c", "ycsb-f", "ycsb-d", "ycsb-e"];
/// The presets in the order of [`WORKLOADS`]. As YCSB recommends, those that insert come last.
const PRESETS: [Preset; 6] =
    [Preset::YcsbA, Preset::YcsbB, Preset::YcsbC, Preset::YcsbF, Preset::YcsbD, Preset::YcsbE];

/// All presets have the threads and the records of this one.
const FIRST: Workload = PRESETS[0].workload();
pub(super) const THREADS: usize = FIRST.threads;
pub(super) const RECORD_LEN: usize = FIRST.value_bytes;

/// The store holds one record for this many of [`Settings::pairs`], which have smaller values.
const PAIRS_PER_RECORD: u64 = 5;

impl Target for &dyn OrderedMap {
    type Error = anyhow::Error;

    async fn get(&self, key: &[u8], visit: Visitor<'_>) -> Result<()> {
        self.read(key, visit)
    }

    async fn scan(&self, from: &[u8], limit: usize, visit: Visitor<'_>) -> Result<()> {
        OrderedMap::scan(*self, from, limit, visit)
    }

    async fn put(&self, pairs: &[Pair<'_>]) -> Result<()> {
        let changes: Vec<Change<'_>> =
            pairs.iter().map(|(key, value)| (&key[..], Some(&value[..]))).collect();
        self.write(&changes, true)
    }
}

/// Loads the records and runs each workload on them.
pub(super) fn run(opener: MapOpener, dir: &Path, settings: Settings) -> Result<Vec<Turn>> {
    let map = (opener.open)(dir, CACHE_SIZE)?;
    let target = &*map;
    let keys = settings.pairs / PAIRS_PER_RECORD;
    let executor = Executor::new(&Workload { keys, ..FIRST });
    for first in (0..keys).step_by(usize::try_from(LOAD_BATCH)?) {
        executor.preload(&target, first..keys.min(first + LOAD_BATCH))?;
    }

    let mut turns = Vec::new();
    for preset in PRESETS {
        if turns.len() >= settings.workloads {
            break;
        }
        let workload = Workload { keys, ..preset.workload() };
        let run = executor.run(&target, &workload, &Plan::lasting(settings.duration), || Ok(()))?;

        let turn = |kind| Tally::of(&run, kind).turn(RECORD_LEN, String::new());
        turns.push(turn(None));
        turns.extend((preset == Preset::YcsbA).then(|| turn(Some(Kind::Write))));
    }
    map.close()?;
    Ok(turns)
}
