//! Ingests a key into a range that scans have learned to skip.
//!
//! Scans remember ranges in which all keys are deleted (see `tree/dead_ranges.rs`). A put corrects
//! that memory, but an ingestion adds whole tables, and so must clear it.

use strandline_disk::SimulatedDisk;
use strandline_engine::{Batch, Durability, Range};

use super::{KEYSPACE, contents, open, options};

pub(crate) fn run(seed: u64) -> Result<u64, String> {
    let engine = open(&SimulatedDisk::new(seed), &options()).unwrap();
    let [mut puts, mut deletions, mut ingested, mut ranges] = [(); 4].map(|()| Batch::new());
    for key in 0..200 {
        puts.put(KEYSPACE, &[key], b"").unwrap();
        deletions.delete(KEYSPACE, &[key]).unwrap();
    }
    engine.write(&puts, Durability::Disk).and_then(|_| engine.flush()).unwrap();
    engine.write(&deletions, Durability::Disk).unwrap();
    // This scan passes all the tombstones, and remembers their range as empty.
    assert!(contents(&engine.view()).unwrap().is_empty());

    ingested.put(KEYSPACE, &[100], b"").unwrap();
    // This deletes nothing. It only declares the range that the ingestion may change.
    ranges.delete_range(KEYSPACE, &Range::all()).unwrap();
    let mut tables = engine.begin_ingestion();
    let entry = tables.add(&ingested).and_then(|()| tables.finish(&ranges)).unwrap();
    tables.keep();
    engine.append(&[&entry], Durability::Disk).and_then(|index| engine.wait(index)).unwrap();

    assert!(engine.verify().unwrap().is_clean());
    match contents(&engine.view()).unwrap().len() {
        1 => Ok(0),
        count => Err(format!("a scan finds {count} keys after the ingestion of one")),
    }
}
