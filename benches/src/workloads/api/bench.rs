//! The stores and the clock for the rows of one [`Variant`], in one turn of one store.

use std::cell::{Cell, OnceCell};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Result;
use durability_bench::measure::median;

use super::calls::{ApiOpener, Calls, Chore, Setup};
use super::data::{self, Data};
use super::{Size, Variant};
use crate::measure::tally::f64_of;
use crate::workloads::{check, sync_file_system};

/// The values of a variant with large values add up to this many bytes.
const LARGE_VALUES_SIZE: usize = 64 << 20;
/// From this length on, the peers keep values in files of their own.
const LARGE_VALUE_LEN: usize = 1 << 10;
/// A store is filled in batches of at most this many pairs and bytes.
const FILL_LEN_MAX: usize = 1000;
const FILL_SIZE_MAX: usize = 4 << 20;
/// A call that takes long is timed this many times.
const TRIALS: u64 = 3;

/// An open store.
pub(super) type Store = Box<dyn Calls>;

pub(super) struct Bench<'a> {
    pub(super) data: Data,
    pub(super) opener: ApiOpener,
    pub(super) setup: Setup,
    threads: u64,
    is_compacted: bool,
    duration: Duration,
    dir: &'a Path,
    dirs_made: Cell<u32>,
    loaded: OnceCell<Store>,
}

impl<'a> Bench<'a> {
    pub(super) fn new(variant: &Variant, size: Size, opener: ApiOpener, dir: &'a Path) -> Self {
        let value_len = variant.value_len.unwrap_or(size.value_len);
        let pairs = match variant.value_len {
            Some(len) => size.pairs.min((LARGE_VALUES_SIZE / len) as u64),
            None => size.pairs / variant.pairs_divisor,
        };

        let mut setup = Setup { has_large_values: value_len >= LARGE_VALUE_LEN, ..variant.setup };
        if variant.exceeds_cache {
            setup.cache_size = (pairs as usize * (size.key_len + value_len) / 10).max(1 << 20);
        }

        Bench {
            data: Data::new(pairs, size.key_len, value_len),
            opener,
            setup,
            threads: variant.threads,
            is_compacted: variant.is_compacted,
            duration: size.duration,
            dir,
            dirs_made: Cell::new(0),
            loaded: OnceCell::new(),
        }
    }

    /// Returns a path at which nothing exists yet.
    pub(super) fn new_dir(&self) -> PathBuf {
        self.dir.join(self.dirs_made.replace(self.dirs_made.get() + 1).to_string())
    }

    pub(super) fn open(&self, dir: &Path) -> Result<Store> {
        (self.opener.open)(dir, self.setup)
    }

    pub(super) fn empty(&self) -> Result<Store> {
        self.open(&self.new_dir())
    }

    /// Opens a store in `dir` and writes all pairs. Unless the variant is about the memtable, they
    /// are then in compacted tables.
    pub(super) fn filled_in(&self, dir: &Path, setup: Setup) -> Result<Store> {
        let store = (self.opener.open)(dir, setup)?;
        let pairs = self.data.pairs;
        self.write(&*store, (0..pairs).map(|turn| data::scattered(turn, pairs)))?;
        if self.is_compacted {
            store.run(Chore::Compact)?;
        }
        Ok(store)
    }

    pub(super) fn filled(&self) -> Result<Store> {
        self.filled_in(&self.new_dir(), self.setup)
    }

    /// Returns a filled store that the rows share, and so must not change. Its cache is warm.
    pub(super) fn loaded(&self) -> Result<&dyn Calls> {
        if let Some(store) = self.loaded.get() {
            return Ok(&**store);
        }

        let dir = self.new_dir();
        let mut store = self.filled_in(&dir, Setup { is_read_only: false, ..self.setup })?;
        if self.setup.is_read_only {
            drop(store);
            store = self.open(&dir)?;
        }
        self.verify(&*store, 0..self.data.pairs)?;
        Ok(&**self.loaded.get_or_init(|| store))
    }

    /// Writes the pairs with these numbers, in batches.
    pub(super) fn write(&self, store: &dyn Calls, all: impl Iterator<Item = u64>) -> Result<()> {
        let numbers: Vec<u64> = all.collect();
        for part in numbers.chunks((FILL_SIZE_MAX / self.data.value_len).clamp(1, FILL_LEN_MAX)) {
            write_batch(&self.data, store, part.iter().copied())?;
        }
        Ok(())
    }

    /// Gets the pairs with these numbers, and compares every byte.
    pub(super) fn verify(&self, store: &dyn Calls, all: impl Iterator<Item = u64>) -> Result<()> {
        for number in all {
            let mut is_right = false;
            let expected = self.data.value(number);
            store.get(&self.data.key(number), &mut |_, value| is_right = value == expected)?;
            check(is_right, "a key is missing, or has a wrong value")?;
        }
        Ok(())
    }

    /// Calls `call` with different numbers below `count`, on the variant's threads, until the time
    /// of a turn has passed. Returns the calls per second, and the numbers.
    pub(super) fn repeat_up_to(
        &self,
        count: u64,
        call: impl Fn(u64) -> Result<()> + Sync,
    ) -> Result<(f64, impl Iterator<Item = u64> + Clone)> {
        let Bench { threads, duration, .. } = *self;
        let share = move |thread: u64| (thread..count).step_by(threads as usize);

        sync_file_system(self.dir)?;
        let start = Instant::now();
        let work = |thread| -> Result<usize> {
            // Reading the clock would add a tenth to the fastest calls, so the intervals grow.
            let mut next_look = 1;
            let mut done = 0;
            for number in share(thread) {
                call(number)?;
                done += 1;
                if done == next_look {
                    if start.elapsed() >= duration {
                        break;
                    }
                    next_look += 1 + done / 16;
                }
            }
            Ok(done)
        };
        let counts: Vec<usize> = std::thread::scope(|scope| {
            let workers: Vec<_> = (0..threads).map(|at| scope.spawn(move || work(at))).collect();
            let results = workers.into_iter().map(|worker| worker.join());
            results.map(|result| result.expect("a call has panicked")).collect::<Result<_>>()
        })?;

        let rate = counts.iter().sum::<usize>() as f64 / start.elapsed().as_secs_f64();
        Ok((rate, (0..).zip(counts).flat_map(move |(thread, done)| share(thread).take(done))))
    }

    /// Returns the rate of a call that changes nothing.
    pub(super) fn repeat(&self, call: impl Fn(u64) -> Result<()> + Sync) -> Result<f64> {
        Ok(self.repeat_up_to(u64::from(u32::MAX), call)?.0)
    }

    /// Returns the seconds that `call` takes, and its result.
    pub(super) fn time<T>(&self, call: impl FnOnce() -> Result<T>) -> Result<(f64, T)> {
        sync_file_system(self.dir)?;
        let start = Instant::now();
        let result = call()?;
        Ok((start.elapsed().as_secs_f64(), result))
    }

    /// Returns the rate of a long call. `trial` makes it once, and returns its seconds.
    pub(super) fn trials(&self, trial: impl FnMut(u64) -> Result<f64>) -> Result<f64> {
        Ok(1.0 / median(&(0..TRIALS).map(trial).collect::<Result<Vec<_>>>()?))
    }

    /// Converts the rate of a call that handles all pairs to pairs per second.
    pub(super) fn in_pairs(&self, rate: f64) -> f64 {
        rate * f64_of(self.data.pairs)
    }
}

/// Writes the pairs with these numbers in one batch.
pub(super) fn write_batch(
    data: &Data,
    store: &dyn Calls,
    numbers: impl Iterator<Item = u64>,
) -> Result<()> {
    let pairs: Vec<_> = numbers.map(|number| (data.key(number), data.value(number))).collect();
    let changes: Vec<_> = pairs.iter().map(|(key, value)| (&key[..], Some(*value))).collect();
    store.write_batch(&changes)
}
