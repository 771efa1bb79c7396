//! The core workloads A to F of Cooper et al., *Benchmarking Cloud Serving Systems with YCSB*, 2010.
//!
//! | workload | operations | keys |
//! |---|---|---|
//! | A | 50% reads, 50% updates | Zipfian |
//! | B | 95% reads, 5% updates | Zipfian |
//! | C | reads | Zipfian |
//! | D | 95% reads, 5% inserts | the latest are the most popular |
//! | E | 95% scans of up to 100 records, 5% inserts | Zipfian |
//! | F | 50% reads, 50% reads followed by an update | Zipfian |
//!
//! `compare engine` runs them one after another on the same store. Every write is synced. In D, a
//! thread reads the loaded records and its own inserts, but not those of other threads.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::check;
use super::embedded::{CACHE_SIZE, MapOpener, OrderedMap, Settings, load_pairs, random_key};
use super::writes::{Load, record};
use crate::measure::rounds::Turn;
use crate::measure::tally::Tally;
use crate::random::Random;

/// The rows, in the order in which they are measured. The second has only the updates of A.
pub(super) const WORKLOADS: &[&str] =
    &["ycsb-a", "ycsb-a-updates", "ycsb-b", "ycsb-c", "ycsb-f", "ycsb-d", "ycsb-e"];
pub(super) const THREADS: usize = 8;
pub(super) const RECORD_LEN: usize = 1000;

/// The store holds one record for this many of [`Settings::pairs`], which have smaller values.
const PAIRS_PER_RECORD: u64 = 5;
const SKEW: f64 = 0.99;
const SCAN_LEN_MAX: u64 = 100;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Read,
    ReadLatest,
    Scan,
    Update,
    Insert,
    ReadAndUpdate,
}

/// An operation with its share in percent, and the operation that makes up the rest.
type Mix = (Operation, u64, Operation);

/// The mixes in the order of [`WORKLOADS`]. As YCSB recommends, those that insert come last.
const MIXES: [Mix; 6] = [
    (Operation::Read, 50, Operation::Update),
    (Operation::Read, 95, Operation::Update),
    (Operation::Read, 100, Operation::Update),
    (Operation::Read, 50, Operation::ReadAndUpdate),
    (Operation::ReadLatest, 95, Operation::Insert),
    (Operation::Scan, 95, Operation::Insert),
];

/// One thread of the load.
struct Client {
    random: Random,
    values: Load,
    /// The number of records that were loaded.
    loaded: u64,
    /// The number of the first record that this client inserts.
    first_inserted: u64,
    /// The number of records that this client has inserted.
    inserted: u64,
}

impl Client {
    /// Runs `mix` for `duration`. Returns the measurements of all operations, and of the updates.
    fn run(&mut self, map: &dyn OrderedMap, mix: Mix, duration: Duration) -> Result<[Tally; 2]> {
        let (usual, percent, other) = mix;
        let mut all = Tally { device: None, syncs: None, ..Tally::default() };
        let mut updates = Tally { device: None, syncs: None, ..Tally::default() };

        let start = Instant::now();
        while start.elapsed() < duration {
            let operation = if self.random.below(100) < percent { usual } else { other };
            let began = Instant::now();
            self.perform(map, operation)?;
            let latency = began.elapsed();
            record(&mut all.latencies, latency);
            if operation == Operation::Update {
                record(&mut updates.latencies, latency);
            }
        }
        Ok([all, updates])
    }

    fn perform(&mut self, map: &dyn OrderedMap, operation: Operation) -> Result<()> {
        let key = random_key(match operation {
            Operation::Insert => self.first_inserted + self.inserted,
            // Age 0 is this client's newest insert. Ages beyond its inserts continue backwards
            // through the loaded records.
            Operation::ReadLatest => match self.random.zipf(self.loaded + self.inserted, SKEW) {
                age if age < self.inserted => self.first_inserted + self.inserted - 1 - age,
                age => self.loaded + self.inserted - 1 - age,
            },
            _ => self.random.zipf(self.loaded, SKEW),
        });

        let read = || check(map.get(&key)? == Some(RECORD_LEN), "a record is missing");
        let mut write = || map.write(&[(&key, Some(self.values.next_pair().1))], true);
        match operation {
            Operation::Read | Operation::ReadLatest => read(),
            Operation::Update => write(),
            Operation::ReadAndUpdate => read().and_then(|()| write()),
            Operation::Insert => write().map(|()| self.inserted += 1),
            Operation::Scan => {
                let mut count = 0;
                let limit = usize::try_from(1 + self.random.below(SCAN_LEN_MAX))?;
                map.scan(&key, limit, &mut |_, _| count += 1)?;
                check(count > 0, "a scan that starts at a record is empty")
            }
        }
    }
}

/// Loads the records and runs each workload on them.
pub(super) fn run(opener: MapOpener, dir: &Path, settings: Settings) -> Result<Vec<Turn>> {
    let map = (opener.open)(dir, CACHE_SIZE)?;
    let loaded = settings.pairs / PAIRS_PER_RECORD;
    load_pairs(&*map, loaded, RECORD_LEN)?;

    let client = |number| Client {
        random: Random::new(number),
        values: Load::new(number, RECORD_LEN),
        loaded,
        // Each client inserts into its own range of numbers, far above the loaded records.
        first_inserted: number << 40,
        inserted: 0,
    };
    let mut clients: Vec<_> = (1..).take(THREADS).map(client).collect();

    let mut turns = Vec::new();
    for mix in MIXES {
        if turns.len() >= settings.workloads {
            break;
        }

        let start = Instant::now();
        let tallies = std::thread::scope(|scope| {
            let map = &*map;
            let threads: Vec<_> = (clients.iter_mut())
                .map(|client| scope.spawn(move || client.run(map, mix, settings.duration)))
                .collect();
            let results =
                threads.into_iter().map(|thread| thread.join().expect("a client panicked"));
            results.collect::<Result<Vec<_>, _>>()
        })?;

        let elapsed = start.elapsed();

        // Only workload A, which runs first, has a second row for its updates.
        let rows = if turns.is_empty() { 2 } else { 1 };
        for row in 0..rows {
            let mut total = Tally { elapsed, ..Tally::default() };
            for tally in &tallies {
                total.add(&tally[row]);
            }
            turns.push(total.turn(RECORD_LEN, String::new()));
        }
    }
    map.close()?;
    Ok(turns)
}
