//! Overwrites small and large values far faster than the limit on compaction allows for.
//!
//! The limit must give way before the store stalls or takes more space than it would without one.

use strandline_disk::simulated::{Random, SimulatedDisk};
use strandline_engine::{Batch, Durability};

use super::{KEYSPACE, open, options, work};

const KEYS: u64 = 500;
const LARGE_LEN: usize = 4000;

/// Returns the most bytes that the tables and value files take under the load.
fn peak_size(seed: u64, compaction_rate: Option<u64>) -> Result<u64, String> {
    let mut options = options();
    options.engine.compaction_rate = compaction_rate;
    let engine = open(&SimulatedDisk::new(seed), &options).unwrap();
    let mut random = Random::new(seed);
    let mut value = [0; LARGE_LEN];
    let mut peak = 0;

    for _ in 0..400 {
        let mut batch = Batch::new();
        for len in [100, LARGE_LEN].repeat(10) {
            random.fill(&mut value[..len]);
            let key = format!("{len} {}", random.below(KEYS));
            batch.put(KEYSPACE, key.as_bytes(), &value[..len]).unwrap();
        }
        engine.write(&batch, Durability::Disk).and_then(|_| work(&engine)).unwrap();

        // The work has come to rest, so only the limit can have left a backlog.
        if let Some(cause) = engine.stats().0.throttle.cause {
            return Err(format!("the limit slows writers down: {cause:?}"));
        }
        peak = engine.stats().0.stored_bytes().max(peak);
    }
    Ok(peak)
}

pub(crate) fn run(seed: u64) -> Result<u64, String> {
    let paced = peak_size(seed, Some(1 << 10))?;
    let unpaced = peak_size(seed, None)?;
    if paced > unpaced + unpaced / 10 {
        return Err(format!("the store takes {paced} bytes, and {unpaced} without the limit"));
    }
    Ok(paced)
}
