//! Fills a simulated disk, deletes data and expects writes to resume, with crashes in between.
//!
//! The store has its default settings. In some rounds its own data fills the disk, and in others
//! another program takes the last byte.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use strandline_disk::simulated::{Fault, Random, SimulatedDisk, Survival};
use strandline_disk::{Disk, OpenMode};
use strandline_engine::{Batch, Durability, Engine, Error, Result, with_reserve};

use super::{DIR, KEYSPACE, Pairs, contents, defaults, work};

const CAPACITY: u64 = 16 << 20;
const FILLER: &str = "/filler";
const ROUNDS: usize = 3;
/// The bytes of values in one batch.
const BATCH_LEN: usize = 32 << 10;

struct Run {
    disk: Arc<SimulatedDisk>,
    random: Random,
    engine: Engine,
    /// The acknowledged state.
    pairs: Pairs,
    value_len: usize,
}

fn open(disk: &Arc<SimulatedDisk>) -> Result<Engine> {
    Engine::open_on_disk(with_reserve(disk.mount(), Path::new(DIR)), Path::new(DIR), defaults())
}

impl Run {
    /// Writes batches of new keys. Returns false if the disk was full before the last one.
    fn put(&mut self, batches: Range<usize>) -> Result<bool> {
        for _ in batches {
            let (mut batch, mut added) = (Batch::new(), Pairs::new());
            for _ in 0..BATCH_LEN / self.value_len {
                let (mut key, mut value) = (vec![0; 8], vec![0; self.value_len]);
                self.random.fill(&mut key);
                self.random.fill(&mut value);
                batch.put(KEYSPACE, &key, &value)?;
                added.insert(key, value);
            }

            match self.engine.write(&batch, Durability::Disk) {
                Ok(_) => self.pairs.extend(added),
                Err(error) if error.is_full() => return Ok(false),
                Err(error) => return Err(error),
            }
            self.work()?;
        }
        Ok(true)
    }

    /// Deletes about `percent` of the keys, all over the key range. No deletion may be refused.
    fn delete(&mut self, percent: u64) -> Result<()> {
        let chosen = self.pairs.keys().filter(|_| self.random.below(100) < percent);
        for keys in chosen.cloned().collect::<Vec<_>>().chunks(200) {
            let mut batch = Batch::new();
            for key in keys {
                batch.delete(KEYSPACE, key)?;
            }
            self.engine.write(&batch, Durability::Disk)?;
            for key in keys {
                self.pairs.remove(key);
            }
        }
        Ok(())
    }

    /// Does what the background threads would do now.
    fn work(&self) -> Result<()> {
        work(&self.engine).or_else(|error| if error.is_full() { Ok(()) } else { Err(error) })
    }

    /// Lets a few seconds pass.
    fn idle(&self) -> Result<()> {
        for _ in 0..6 {
            self.disk.advance_clock(Duration::from_secs(1));
            self.engine.reclaim_space()?;
            self.work()?;
        }
        Ok(())
    }

    /// Crashes during background work, or after it, and reopens the store.
    fn crash(&mut self) -> Result<()> {
        let fault = [Fault::Kill, Fault::PowerCut][self.random.index(2)];
        self.disk.set_survival(Survival::draw(&mut self.random));
        self.disk.fail_at(self.disk.operations() + 1 + self.random.below(100), fault);
        let _ = self.idle();
        self.disk.clear_faults();
        if self.disk.restart().is_none() {
            self.disk.kill();
        }

        self.engine = open(&self.disk)?;
        self.compare()
    }

    fn compare(&self) -> Result<()> {
        let found = contents(&self.engine.view())?;
        expect(found == self.pairs, "the store differs from the acknowledged writes")
    }

    /// Takes all free space, as another program would.
    fn take_free_space(&self) -> Result<()> {
        let filler = self.disk.open(Path::new(FILLER), OpenMode::Write)?;
        filler.allocate(filler.len()? + CAPACITY - self.disk.used().min(CAPACITY))?;
        Ok(filler.sync()?)
    }

    /// Fills the disk, deletes half or all of the data, and checks that writes resume. With
    /// `has_filler`, another program's file takes the free space.
    fn round(&mut self, has_filler: bool) -> Result<()> {
        if has_filler {
            self.put(0..150)?;
            self.take_free_space()?;
        }
        expect(!self.put(0..1000)?, "twice the capacity was accepted")?;
        if has_filler {
            self.idle()?;
            self.take_free_space()?;
        } else {
            let stored = self.pairs.len() * self.value_len;
            expect(stored as u64 > CAPACITY / 2, "the disk is full with half of it unused")?;
        }

        if self.random.chance(500) {
            self.crash()?;
        }
        let percent = [50, 100][self.random.index(2)];
        self.delete(percent)?;
        if self.random.chance(500) {
            self.crash()?;
        }
        self.idle()?;
        expect(self.put(0..10)?, "writes have not resumed")?;

        let filler = self.disk.open(Path::new(FILLER), OpenMode::Write)?;
        filler.allocate(0)?;
        filler.sync()?;
        self.compare()
    }
}

/// Turns a failed check into an error. The kind of error has no meaning.
fn expect(holds: bool, reason: &str) -> Result<()> {
    holds.then_some(()).ok_or_else(|| Error::InvalidOption { reason: reason.into() })
}

/// Runs one seed and returns the number of entries that it wrote.
pub(crate) fn run(seed: u64) -> std::result::Result<u64, String> {
    let (disk, mut random) = (SimulatedDisk::new(seed), Random::new(seed));
    disk.set_capacity(Some(CAPACITY));
    disk.open(Path::new(FILLER), OpenMode::Create).unwrap();
    disk.sync_dir(Path::new("/")).unwrap();

    // Values of the second length are stored in value files.
    let value_len = [700, 4000][random.index(2)];
    let engine = open(&disk).unwrap();
    let mut run = Run { disk, random, engine, pairs: Pairs::new(), value_len };
    for round in 0..ROUNDS {
        let has_filler = run.random.chance(500);
        let ended = run.round(has_filler);
        ended.map_err(|error| format!("round {round}, filler {has_filler}: {error}"))?;
    }
    Ok(run.engine.applied().0)
}
