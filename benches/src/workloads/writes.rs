//! Closed-loop durable writes: each thread waits for its write to be durable before starting the
//! next.
//!
//! The suites of `compare` create one `DurableWrites` for each store. A *turn* is that store's
//! measurement in one round. It may be split into *slices* that alternate with those of the other
//! stores (see `measure::rounds`).
//!
//! Before a turn, the file system is synced and the threads warm up. Only the load generator for
//! servers can also keep a fixed rate.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use durability_bench::measure::{self, Kind, Plan};
use tempfile::TempDir;

use super::{store_dir, sync_file_system};
use crate::measure::device::Counters;
use crate::measure::rounds::{Contestant, Turn};
use crate::measure::tally::Tally;
use crate::random::Random;

/// The length of a key in bytes.
pub const KEY_LEN: usize = 16;
/// The number of distinct keys.
const KEYS: u64 = 1_000_000;
/// The minimum length of the random data from which values are taken. It exceeds the window of
/// common compressors.
const NOISE_LEN_MIN: usize = 64 << 10;
/// The warm-up lasts for the measured duration divided by this.
pub(crate) const WARM_UP_DIVISOR: u32 = 5;
/// The approximate length of a slice. It covers hundreds of writes even on a slow disk.
const SLICE: Duration = Duration::from_millis(100);

/// An open store.
pub trait Store: Sync {
    /// Returns the system call that makes a write durable.
    fn durable_by(&self) -> String {
        "fdatasync".into()
    }

    /// Returns the number of sync calls or synchronous writes so far, if the store counts them.
    fn syncs(&self) -> Option<u64> {
        None
    }

    /// Returns the writer for one thread. Stores that implement `own_load` do not need one.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot create a writer.
    fn writer(&self, _thread: usize) -> Result<Writer<'_>> {
        anyhow::bail!("the store generates its own load")
    }

    /// Runs one slice with the store's own load generator. Returns `None` if it uses writer
    /// threads.
    fn own_load(&self, _shape: Shape, _slice: u64) -> Option<Result<Tally>> {
        None
    }
}

/// One thread's function that writes a pair and waits until it is durable. A log ignores the key.
/// It fails if the write was rejected or its outcome is unknown.
pub type Writer<'a> = Box<dyn FnMut(&[u8], &[u8]) -> Result<()> + Send + 'a>;

/// A named way to open a [`Store`].
#[derive(Clone, Copy, Debug)]
pub struct Opener {
    /// The name in the report.
    pub name: &'static str,
    /// Creates the store in an empty directory.
    pub open: fn(&Path) -> Result<Box<dyn Store>>,
}

/// The parameters of the load.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// The number of threads or connections.
    pub threads: usize,
    /// The length of a value in bytes.
    pub value_len: usize,
    /// The measured duration, excluding the warm-up.
    pub duration: Duration,
    /// The writes per second of all connections to a server, or `None` for as many as possible.
    pub rate: Option<u32>,
}

/// One store's part in a comparison of durable writes. By default the store stays open between
/// turns, so that it creates and preallocates its files only once.
pub struct DurableWrites {
    opener: Opener,
    shape: Shape,
    parent: PathBuf,
    /// The open store and its directory; dropped in this order.
    open: Option<(Box<dyn Store>, TempDir)>,
    /// The number of slices per turn.
    slices: u32,
    /// The number of slices that have run, in all turns. It also seeds the next one.
    taken: u64,
    /// The totals of the current turn's slices.
    tally: Tally,
    /// True if the store is recreated for each turn.
    has_new_files_each_turn: bool,
}

impl DurableWrites {
    /// Prepares a store that is opened, at its first turn, in a new directory under `parent`.
    pub fn new(opener: Opener, shape: Shape, parent: &Path) -> DurableWrites {
        let parent = parent.to_path_buf();
        let tally = Tally::default();
        DurableWrites {
            opener,
            shape,
            parent,
            open: None,
            slices: 1,
            taken: 0,
            tally,
            has_new_files_each_turn: false,
        }
    }

    /// Splits each turn into slices. Do not use this for stores with background work, which would
    /// run during other stores' slices.
    #[must_use]
    pub fn sliced(self) -> DurableWrites {
        let slices = self.shape.duration.as_millis() / SLICE.as_millis();
        DurableWrites { slices: u32::try_from(slices).unwrap_or(u32::MAX).max(1), ..self }
    }

    /// Recreates the store in each round, because some regions of a virtual disk are permanently up
    /// to 20% slower than others.
    #[must_use]
    pub fn with_new_files_each_turn(self) -> DurableWrites {
        DurableWrites { has_new_files_each_turn: true, ..self }
    }

    fn store(&mut self) -> Result<&dyn Store> {
        if self.open.is_none() {
            let dir = store_dir(self.opener.name, &self.parent)?;
            self.open = Some(((self.opener.open)(dir.path())?, dir));
        }
        let (store, _) = self.open.as_ref().expect("opened just now");
        Ok(store.as_ref())
    }
}

impl Contestant for DurableWrites {
    fn name(&self) -> &'static str {
        self.opener.name
    }

    fn slices(&self) -> u32 {
        self.slices
    }

    fn turn(&mut self) -> Result<Turn> {
        let shape = Shape { duration: self.shape.duration / self.slices, ..self.shape };
        let (parent, taken) = (self.parent.clone(), self.taken);
        let warm_up = Shape { duration: self.shape.duration / WARM_UP_DIVISOR, ..shape };
        let is_cold = self.open.is_none() && self.slices > 1;
        let store = self.store()?;
        sync_file_system(&parent)?;
        if is_cold {
            // A slice's own warm-up is too short for a newly opened store.
            drive(store, warm_up, taken, &parent)?;
        }
        let (slice, durable_by) = (drive(store, shape, taken, &parent)?, store.durable_by());
        self.tally.add(&slice);
        let turn = self.tally.turn(shape.value_len, durable_by);
        self.taken += 1;
        if self.taken.is_multiple_of(u64::from(self.slices)) {
            self.tally = Tally::default();
            // Free the files now, so that the next round's random order decides their placement.
            self.open.take_if(|_| self.has_new_files_each_turn);
        }
        Ok(turn)
    }
}

/// Runs one slice. `slice` seeds the keys and values, and `dir` identifies the device to monitor.
///
/// # Errors
///
/// Returns the first error of any thread.
///
/// # Panics
///
/// Panics if the store panics.
fn drive(store: &dyn Store, shape: Shape, slice: u64, dir: &Path) -> Result<Tally> {
    if let Some(tally) = store.own_load(shape, slice) {
        return tally;
    }

    let worker = |thread: usize| {
        let mut write = store.writer(thread)?;
        let mut load = Load::new((slice << 32) + thread as u64, shape.value_len);
        Ok(move || {
            let (key, value) = load.next_pair();
            write(&key, value).map(|()| Kind::Write)
        })
    };
    let mut workers = (0..shape.threads).map(worker).collect::<Result<Vec<_>>>()?;
    let mut run =
        |time| measure::run(&Plan::lasting(time), workers.iter_mut().collect(), || Ok(()));

    run(shape.duration / WARM_UP_DIVISOR)?;
    let device_before = Counters::of(dir);
    let syncs_before = store.syncs();
    let measured = run(shape.duration)?;
    Ok(Tally {
        device: Counters::of(dir).zip(device_before).map(|(after, before)| after.since(before)),
        syncs: store.syncs().zip(syncs_before).map(|(after, before)| after - before),
        ..Tally::of(&measured, None)
    })
}

/// A seeded source of keys and values.
#[derive(Debug)]
pub struct Load {
    random: Random,
    noise: Vec<u8>,
    value_len: usize,
}

impl Load {
    /// Creates a source of values with `value_len` bytes.
    pub fn new(seed: u64, value_len: usize) -> Load {
        let mut random = Random::new(seed + 1);
        let noise = random.bytes(NOISE_LEN_MIN.max(value_len * 2));
        Load { random, noise, value_len }
    }

    /// Returns a random key and an incompressible value.
    pub fn next_pair(&mut self) -> ([u8; KEY_LEN], &[u8]) {
        let key = key(self.random.below(KEYS));
        let places = u64::try_from(self.noise.len() - self.value_len).expect("small");
        let at = usize::try_from(self.random.below(places)).expect("the value fits a usize");
        (key, &self.noise[at..at + self.value_len])
    }
}

/// Returns the key with this number. Consecutive numbers are far apart in key order.
pub fn key(number: u64) -> [u8; KEY_LEN] {
    let mut key = [0; KEY_LEN];
    key[..8].copy_from_slice(&number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes());
    key[8..].copy_from_slice(&number.to_le_bytes());
    key
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    /// A store that only counts its writes. The write that finds the count at 10,000,000 fails.
    #[derive(Default)]
    struct Counter(AtomicU64);

    impl Store for Counter {
        fn writer(&self, _: usize) -> Result<Writer<'_>> {
            Ok(Box::new(|_, value| {
                assert_eq!(value.len(), 256);
                anyhow::ensure!(self.0.fetch_add(1, Ordering::Relaxed) != 10_000_000, "full");
                Ok(())
            }))
        }
    }

    #[test]
    fn only_completed_writes_are_counted() {
        let store = Counter::default();
        let duration = Duration::from_millis(20);
        let dir = tempfile::tempdir().unwrap();
        let shape = Shape { threads: 3, value_len: 256, duration, rate: None };
        let turn = drive(&store, shape, 0, dir.path()).unwrap().turn(256, String::new());
        let written = crate::measure::tally::f64_of(store.0.load(Ordering::Relaxed));
        assert!(turn.ops_per_s * duration.as_secs_f64() <= written);
        assert!(turn.p99_us > 0.0);
    }

    #[test]
    fn an_error_of_one_thread_is_the_result() {
        let store = Counter(AtomicU64::new(10_000_000));
        let shape =
            Shape { threads: 2, value_len: 256, duration: Duration::from_millis(1), rate: None };
        assert!(drive(&store, shape, 0, Path::new(".")).is_err());
    }

    #[test]
    fn keys_differ() {
        let keys: std::collections::BTreeSet<_> = (0..1000).map(key).collect();
        assert_eq!(keys.len(), 1000);
    }
}
