//! Runs the YCSB workloads A to F on any store, with the generator of `strandline bench`.
//!
//! `compare engine` runs them one after another on the same store. Every write is synced.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use durability_bench::workload::{Client, Operation, Preset, Records, Workload};

use super::check;
use super::embedded::{CACHE_SIZE, Change, LOAD_BATCH, MapOpener, OrderedMap, Settings};
use super::writes::record;
use crate::measure::rounds::Turn;
use crate::measure::tally::Tally;

/// The rows, in the order in which they are measured. The second has only the updates of A.
pub(super) const WORKLOADS: &[&str] =
    &["ycsb-a", "ycsb-a-updates", "ycsb-b", "ycsb-c", "ycsb-f", "ycsb-d", "ycsb-e"];
/// The presets in the order of [`WORKLOADS`]. As YCSB recommends, those that insert come last.
const PRESETS: [Preset; 6] =
    [Preset::YcsbA, Preset::YcsbB, Preset::YcsbC, Preset::YcsbF, Preset::YcsbD, Preset::YcsbE];

/// All presets have the threads and the records of this one.
const FIRST: Workload = PRESETS[0].workload();
pub(super) const THREADS: usize = FIRST.threads;
pub(super) const RECORD_LEN: usize = FIRST.value_bytes;

/// The store holds one record for this many of [`Settings::pairs`], which have smaller values.
const PAIRS_PER_RECORD: u64 = 5;

/// A store with the records that it holds.
struct Target<'a> {
    map: &'a dyn OrderedMap,
    records: Records,
}

impl Target<'_> {
    /// Runs one client for `time`. Returns the measurements of all operations, and of the puts.
    fn run(&self, client: &mut Client, workload: &Workload, time: Duration) -> Result<[Tally; 2]> {
        let mut all = Tally { device: None, syncs: None, ..Tally::default() };
        let mut puts = Tally { device: None, syncs: None, ..Tally::default() };

        let start = Instant::now();
        while start.elapsed() < time {
            let began = Instant::now();
            let operation = client.next(workload);
            self.perform(operation)?;
            let latency = began.elapsed();

            record(&mut all.latencies, latency);
            if matches!(operation, Operation::Put(_)) {
                record(&mut puts.latencies, latency);
            }
        }
        Ok([all, puts])
    }

    fn perform(&self, operation: Operation<'_>) -> Result<()> {
        match operation {
            Operation::Get(number) => self.get(number),
            Operation::Put(numbers) => self.put(numbers),
            Operation::ReadModifyWrite(numbers) => {
                for &number in numbers {
                    self.get(number)?;
                }
                self.put(numbers)
            }
            Operation::Scan { first, limit } => {
                let mut count = 0;
                self.map.scan(&self.records.key(first), limit, &mut |_, _| count += 1)?;
                check(count > 0, "a scan that starts at a record is empty")
            }
        }
    }

    fn get(&self, number: u64) -> Result<()> {
        check(self.map.get(&self.records.key(number))? == Some(RECORD_LEN), "a record is missing")
    }

    fn put(&self, numbers: &[u64]) -> Result<()> {
        let keys: Vec<_> = numbers.iter().map(|number| self.records.key(*number)).collect();
        let values = numbers.iter().map(|number| Some(self.records.value(*number)));
        let changes: Vec<Change<'_>> = keys.iter().map(Vec::as_slice).zip(values).collect();
        self.map.write(&changes, true)
    }
}

/// Loads the records and runs each workload on them.
pub(super) fn run(opener: MapOpener, dir: &Path, settings: Settings) -> Result<Vec<Turn>> {
    let map = (opener.open)(dir, CACHE_SIZE)?;
    let target = &Target { map: &*map, records: Records::new(FIRST.key_bytes, RECORD_LEN) };
    let keys = settings.pairs / PAIRS_PER_RECORD;
    for first in (0..keys).step_by(usize::try_from(LOAD_BATCH)?) {
        target.put(&(first..keys.min(first + LOAD_BATCH)).collect::<Vec<_>>())?;
    }

    let mut clients = Client::all(&FIRST);
    let mut turns = Vec::new();
    for preset in PRESETS {
        if turns.len() >= settings.workloads {
            break;
        }

        let workload = &Workload { keys, ..preset.workload() };
        let start = Instant::now();
        let tallies = std::thread::scope(|scope| {
            let threads: Vec<_> = (clients.iter_mut())
                .map(|client| scope.spawn(move || target.run(client, workload, settings.duration)))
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
