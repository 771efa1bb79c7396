//! A workload in which several batches have an index at once, and are finished in any order.
//!
//! One thread plays all writers, so a seed decides the order. Between the steps, memtables are
//! sealed and flushed, keyspaces are dropped, and the process is killed.
//!
//! To *finish* a batch is to insert its rows into a memtable. Whatever the order of that, each view
//! must show the state that the batches up to its index give in log order.

use std::collections::BTreeMap;

use strandline_disk::simulated::{Random, SimulatedDisk};
use strandline_engine::{
    Batch, Durability, Engine, EngineOptions, Index, MemoryBudget, OpKind, Range, Read, View,
    keyspace_drop_entry,
};

use super::{KEYSPACE, Pairs, contents, defaults, open, work};

const KEYS: u64 = 40;
/// The rows in the keyspace that is dropped are larger than all other data together.
const DOOMED_LEN: usize = 200_000;

/// Returns the first difference from a sorted map, or the last index.
pub(crate) fn run(seed: u64) -> std::result::Result<u64, String> {
    let mut options = defaults();
    options.engine.memtable_size = 4 << 10;
    // Neither the backlog nor the WAL may block an append while another batch is unfinished.
    options.engine.sealed_max = 1000;
    options.wal.segment_size = 4 << 20;
    options.wal.segment_size_min = 4 << 20;

    let disk = SimulatedDisk::new(seed);
    let mut workload =
        Workload { random: Random::new(seed), states: BTreeMap::new(), seal_chance: 50 };
    workload.run(&disk, &options).map_err(|error| error.to_string())
}

type Outcome<T> = std::result::Result<T, Box<dyn std::error::Error>>;

struct Workload {
    random: Random,
    /// The expected state after each batch.
    states: BTreeMap<Index, Pairs>,
    /// How often a memtable is sealed under unfinished batches, in thousandths.
    seal_chance: u32,
}

impl Workload {
    fn run(&mut self, disk: &SimulatedDisk, options: &EngineOptions) -> Outcome<u64> {
        let mut engine = open(disk, options)?;
        let mut old_view = engine.view();

        for _ in 0..60 {
            self.write_together(&engine)?;
            match self.random.below(12) {
                0 | 1 => engine.request_flush(),
                2 | 3 => work(&engine)?,
                4 | 5 => engine.log().sync()?,
                6 => old_view = engine.view(),
                7 if self.random.chance(200) => {
                    disk.kill();
                    drop(engine);
                    engine = open(disk, options)?;
                    old_view = engine.view();
                    // Forget the batches that the crash has lost. Their indexes are used again.
                    self.states.split_off(&Index(engine.applied().0 + 1));
                }
                _ => {}
            }
            self.check(&engine.view())?;
            self.check(&old_view)?;
        }

        drop(old_view);
        self.write_to_dropped_keyspace(&engine)?;
        self.check(&engine.view())?;
        drop(engine);
        self.write_while_budget_shrinks(disk, options.clone())
    }

    /// Makes the active memtable full without any entry after which it could be sealed.
    fn write_while_budget_shrinks(
        &mut self,
        disk: &SimulatedDisk,
        mut options: EngineOptions,
    ) -> Outcome<u64> {
        let budget = MemoryBudget::new(1 << 30);
        options.engine.memtable_size = 1 << 20;
        options.engine.memory_budget = Some(budget.clone());
        let engine = open(disk, &options)?;

        self.seal_chance = 0;
        while engine.stats().0.active_bytes < 100 << 10 {
            self.write_together(&engine)?;
        }
        engine.log().sync()?;
        // The budget is divided among 1,001 memtables, so this lowers their size to 64 KiB.
        budget.set_limit(64 << 20);

        self.write_together(&engine)?;
        engine.log().sync()?;
        self.check(&engine.view())?;
        Ok(engine.applied().0)
    }

    /// Appends a few batches, and then finishes or abandons them in a random order.
    fn write_together(&mut self, engine: &Engine) -> Outcome<()> {
        let batches: Vec<_> = (0..=self.random.below(4)).map(|_| self.batch()).collect();
        let mut pending = Vec::new();
        for batch in &batches {
            // A writer at level `Memory` would wait for the earlier ones, so it has to be the first.
            let is_early = pending.is_empty() && self.random.chance(500);
            let durability = if is_early { Durability::Memory } else { Durability::Disk };
            pending
                .push(engine.append_batch(batch, durability, |index| self.expect(index, batch))?);
        }

        while !pending.is_empty() {
            let next = pending.swap_remove(self.random.index(pending.len()));
            // One batch in ten is dropped unfinished, and must be applied from the WAL.
            if self.random.chance(900) {
                next.finish()?;
            }
            if self.random.chance(self.seal_chance) {
                engine.request_flush();
            }
            self.check(&engine.view())?;
        }
        Ok(())
    }

    /// Checks that the rows of a batch take no space if an earlier entry drops their keyspace.
    fn write_to_dropped_keyspace(&mut self, engine: &Engine) -> Outcome<()> {
        let doomed = engine.create_keyspace("doomed")?;
        let mut value = vec![0; DOOMED_LEN];
        self.random.fill(&mut value);
        let mut batch = Batch::new();
        batch.put(doomed, b"key", &value)?;

        engine.append(&[&keyspace_drop_entry(doomed)], Durability::Disk)?;
        engine.append_batch(&batch, Durability::Disk, |_| ())?.finish()?;
        engine.flush()?;
        if engine.stats().0.values.bytes >= DOOMED_LEN as u64 {
            return Err("a dropped keyspace has rows".into());
        }
        Ok(())
    }

    fn batch(&mut self) -> Batch {
        let mut batch = Batch::new();
        for _ in 0..=self.random.below(6) {
            let key = [self.random.below(KEYS) as u8];
            let mut value = vec![0; self.random.index(200)];
            self.random.fill(&mut value);

            let added = match self.random.below(40) {
                0 => batch.delete_range(KEYSPACE, &Range::half_open(&key, Some(&[key[0] + 3]))),
                1..8 => batch.delete(KEYSPACE, &key),
                _ => batch.put(KEYSPACE, &key, &value),
            };
            added.unwrap();
        }
        batch
    }

    /// Records the state that `batch` must give at `index`.
    fn expect(&mut self, index: Index, batch: &Batch) {
        let mut pairs = self.expected(index);
        for op in batch.ops() {
            match op.kind {
                OpKind::Put(value) => drop(pairs.insert(op.key.to_vec(), value.to_vec())),
                OpKind::Delete => drop(pairs.remove(op.key)),
                OpKind::DeleteRange { end } => {
                    pairs.retain(|key, _| !(op.key..end.unwrap()).contains(&&key[..]));
                }
            }
        }
        self.states.insert(index, pairs);
    }

    fn expected(&self, at: Index) -> Pairs {
        self.states.range(..=at).next_back().map(|(_, pairs)| pairs.clone()).unwrap_or_default()
    }

    fn check(&self, view: &View) -> Outcome<()> {
        let expected = self.expected(view.index());
        for key in (0..KEYS as u8).map(|key| vec![key]) {
            if view.get(KEYSPACE, &key)?.as_deref() != expected.get(&key).map(Vec::as_slice) {
                return Err(format!("a lookup shows another value at {}", view.index()).into());
            }
        }
        if contents(view)? != expected {
            return Err(format!("a scan shows another state at {}", view.index()).into());
        }
        Ok(())
    }
}
