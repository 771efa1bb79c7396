//! Flips bits in the files of a running store, before or after their bytes were read. The store
//! then compacts, is copied and restarts, and every read must give the right value or an error.

use std::path::Path;

use strandline_disk::simulated::{Random, SimulatedDisk};
use strandline_engine::{Batch, Durability, Engine, EngineOptions, Range, Read};
use strandline_wal::Lsn;

use super::{DIR, KEYSPACE, Pairs, files, open, options, work};

/// The kinds of file, by a part of their names. Tables and value files have the same suffix.
pub(crate) const KINDS: [&str; 4] = [".table", ".segment", "MANIFEST", "CURRENT"];

/// `Ok(true)` if a read has failed, which is allowed after damage, and `Ok(false)` if all were
/// right. `Err` describes a wrong answer.
type Outcome = Result<bool, String>;

/// A store and what it must contain.
struct Store {
    engine: Engine,
    pairs: Pairs,
    /// Every entry that was written, in order.
    entries: Vec<Vec<u8>>,
}

impl Store {
    /// Writes up to `count` values, stopping when the store refuses one.
    fn write(&mut self, random: &mut Random, count: usize) {
        for _ in 0..count {
            let key = format!("key{:03}", random.below(150)).into_bytes();
            let mut value = vec![7; random.index(1500)];
            if random.chance(800) {
                random.fill(&mut value);
            }

            let mut batch = Batch::new();
            batch.put(KEYSPACE, &key, &value).unwrap();
            if self.engine.write(&batch, Durability::Disk).is_err() {
                return;
            }
            self.pairs.insert(key, value);
            self.entries.push(batch.as_entry().to_vec());
            let _ = work(&self.engine);
        }
    }

    /// Reads the WAL, as replication, backups and the change feed do.
    fn read_log(&self) -> Outcome {
        let mut reader = self.engine.log().reader(self.engine.log().first());
        loop {
            let records = match reader.next_records() {
                Ok(Some(records)) => records,
                Ok(None) => return Ok(false),
                Err(_) => return Ok(true),
            };
            for (Lsn(lsn), record) in records.iter().map(Result::unwrap) {
                if record.payload != self.entries[usize::try_from(lsn).unwrap() - 1] {
                    return Err(format!("entry {lsn} has changed"));
                }
            }
        }
    }
}

/// Reads `engine` by key, by several keys and by a scan.
fn read(engine: &Engine, expected: &Pairs) -> Outcome {
    let view = engine.view();
    let mut has_failed = false;
    for (key, value) in expected {
        match view.get(KEYSPACE, key) {
            Ok(Some(found)) if found == *value => {}
            Ok(_) => return Err(format!("{} has a wrong value", key.escape_ascii())),
            Err(_) => has_failed = true,
        }
    }

    let keys: Vec<_> = expected.keys().collect();
    match view.multi_get(KEYSPACE, &keys) {
        Ok(found) if found.iter().flatten().eq(expected.values()) => {}
        Ok(_) => return Err("a multi-get returns wrong values".into()),
        Err(_) => has_failed = true,
    }

    let mut rest = expected.iter();
    for pair in view.range(KEYSPACE, Range::all()) {
        let Ok((key, value)) = pair else { return Ok(true) };
        if rest.next() != Some((&key, &value.to_vec())) {
            return Err(format!("a scan is wrong at {}", key.escape_ascii()));
        }
    }
    if rest.next().is_some() {
        return Err("a scan ends early".into());
    }
    Ok(has_failed)
}

/// Reads the files of a checkpoint in pieces, as backups and snapshot transfers do.
fn read_checkpoint(engine: &Engine) -> Outcome {
    let checkpoint = engine.checkpoint();
    for (position, file) in checkpoint.files().iter().enumerate() {
        let mut checksum = crc32fast::Hasher::new();
        for offset in (0..file.len).step_by(3000) {
            let len = usize::try_from((file.len - offset).min(3000)).unwrap();
            let Ok(bytes) = checkpoint.read(position, offset, len) else { return Ok(true) };
            checksum.update(&bytes.unwrap());
        }
        if checksum.finalize() != file.checksum {
            return Err(format!("{} was copied with wrong bytes", file.name));
        }
    }
    Ok(false)
}

/// Flips a bit in each of a few files whose names contain `kind`.
fn flip(disk: &SimulatedDisk, kind: &str, random: &mut Random) {
    let paths = files(disk, kind);
    for _ in 0..3 {
        let path = &paths[random.index(paths.len())];
        // Most of a segment can be unused.
        let bytes = disk.visible_content(path).unwrap();
        let used = bytes.iter().rposition(|byte| *byte != 0).map_or(1, |last| last + 1);
        disk.flip_bit(path, random.below(8 * used as u64));
    }
}

/// Runs one case, with rot in files of the given kind.
pub(crate) fn run(seed: u64, kind: &str) -> Outcome {
    let mut random = Random::new(seed);
    let mut options = EngineOptions { retained_entries: 100, ..options() };
    options.engine.memtable_size = 32 << 10;
    options.engine.block_cache_size = [0, 20 << 10, 1 << 20][random.index(3)];
    let open = |disk: &SimulatedDisk| open(disk, &options);

    let disk = SimulatedDisk::new(seed);
    let mut store =
        Store { engine: open(&disk).unwrap(), pairs: Pairs::new(), entries: Vec::new() };
    store.write(&mut random, 200);

    // Until the store is opened again, its WAL serves recent entries from memory.
    store.engine.close().unwrap();
    store.engine = open(&disk).unwrap();
    // In most cases, read everything once before the damage, so that it has been verified before.
    if random.chance(700) && (read(&store.engine, &store.pairs)? || store.read_log()?) {
        return Err("an intact store cannot be read".into());
    }

    flip(&disk, kind, &mut random);
    let mut has_failed = read(&store.engine, &store.pairs)?;
    has_failed |= store.read_log()?;
    has_failed |= read_checkpoint(&store.engine)?;
    has_failed |= !store.engine.verify().is_ok_and(|report| report.is_clean());

    // Compaction must not give wrong bytes a valid checksum.
    store.write(&mut random, 30);
    has_failed |= store.engine.compact_range(KEYSPACE, &Range::all()).is_err();
    has_failed |= read(&store.engine, &store.pairs)?;

    let other = SimulatedDisk::new(seed);
    // The copy is on another disk, so linking fails and each table is read and verified.
    if store.engine.checkpoint_to(other.clone(), Path::new(DIR), options.wal.clone(), true).is_ok()
        && open(&other).map_or(Ok(true), |copy| read(&copy, &store.pairs))?
    {
        return Err("a copy that succeeded is corrupt".into());
    }

    let _ = store.engine.close();
    drop(store.engine);
    Ok(open(&disk).map_or(Ok(true), |engine| read(&engine, &store.pairs))? || has_failed)
}
