//! A workload that keeps several compactions of one engine in progress at once.

use std::path::Path;

use strandline_disk::simulated::{Random, SimulatedDisk};
use strandline_engine::{Batch, Engine, Index, Options, Result, Worked};

use super::{KEYSPACE, Pairs, contents};

/// Writes faster than it compacts, so that several levels and the value files are due together.
/// Returns the first difference from a sorted map, or the first inconsistency.
pub(crate) fn run(seed: u64) -> std::result::Result<u64, String> {
    let options = Options {
        table_size: 1 << 10,
        level_0_trigger: 2,
        level_1_size: 2 << 10,
        large_value_len_min: 40,
        garbage_percent_max: 20,
        ..Options::default()
    };
    let text = |error: strandline_engine::Error| error.to_string();
    let engine =
        Engine::open(SimulatedDisk::new(seed), Path::new("/tree"), options).map_err(text)?;
    let mut random = Random::new(seed);
    let mut expected = Pairs::new();

    for round in 1..=80 {
        write(&engine, &mut random, &mut expected).map_err(text)?;
        for _ in 0..random.below(16) {
            engine.compact_work().map_err(text)?;
        }
        if round % 10 != 0 {
            continue;
        }

        if let Some(error) = engine.verify().corruption.first() {
            return Err(format!("verify: {error}"));
        }
        if contents(&engine.view()).map_err(text)? != expected {
            return Err(format!("a scan shows another state in round {round}"));
        }
    }
    Ok(engine.stats().compactions)
}

/// Flushes one table of puts and deletes.
fn write(engine: &Engine, random: &mut Random, expected: &mut Pairs) -> Result<()> {
    let mut batch = Batch::new();
    for _ in 0..30 {
        let key = format!("key{:03}", random.below(600)).into_bytes();
        if random.chance(200) {
            batch.delete(KEYSPACE, &key)?;
            expected.remove(&key);
        } else {
            let mut value = vec![0; random.index(100)];
            random.fill(&mut value);
            batch.put(KEYSPACE, &key, &value)?;
            expected.insert(key, value);
        }
    }

    engine.apply(Index(engine.applied().0 + 1), &batch);
    engine.seal(Vec::new());
    while engine.flush_work(engine.applied())? == Worked::Done {}
    Ok(())
}
