//! Fails one disk operation while a table of several MiB is being flushed, and later cuts the power.
//!
//! The writer starts the kernel's write-back of such a table before its final sync. A failure at
//! that point loses sectors, and the final sync does not report it. The flush must therefore fail
//! at once, or the manifest would name a damaged table.

use strandline_disk::simulated::{Fault, Random, SimulatedDisk, Survival};
use strandline_engine::{Batch, Durability, Result};

use super::{KEYSPACE, Pairs, contents, defaults, open};

/// The first write-backs of the flush are among this many operations.
const OPERATIONS: u64 = 16;

/// Runs one seed, and returns the number of faults that were injected.
pub(crate) fn run(seed: u64) -> std::result::Result<u64, String> {
    let disk = SimulatedDisk::new(seed);
    match survives(&disk, &mut Random::new(seed)) {
        Ok(true) => Ok(disk.counters().faults),
        Ok(false) => Err("acknowledged pairs were lost".into()),
        Err(error) => Err(error.to_string()),
    }
}

fn survives(disk: &SimulatedDisk, random: &mut Random) -> Result<bool> {
    disk.set_survival(Survival::of(500));
    let engine = open(disk, &defaults())?;
    let mut batch = Batch::new();
    let mut pairs = Pairs::new();
    for number in 0..3000_u32 {
        let mut value = vec![0; 900];
        random.fill(&mut value);
        batch.put(KEYSPACE, &number.to_le_bytes(), &value)?;
        pairs.insert(number.to_le_bytes().into(), value);
    }
    engine.write(&batch, Durability::Disk)?;

    disk.fail_at(disk.operations() + 1 + random.below(OPERATIONS), Fault::Eio);
    // The fault occurs only once, so a second attempt must succeed.
    engine.flush().or_else(|_| engine.flush())?;
    disk.power_cut();
    drop(engine);

    Ok(contents(&open(disk, &defaults())?.view())? == pairs)
}
