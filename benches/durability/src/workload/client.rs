//! Chooses the operations of one thread.
//!
//! The loaded records have the numbers `0..keys`. The threads interleave the numbers of their
//! inserts after those. A thread chooses among the loaded records and its own inserts, but not
//! those of other threads. It thus needs no shared state, and every record that it chooses exists.

use strandline_disk::simulated::Random;

use super::{Distribution, ReadKind, Workload, WriteKind};

/// The exponent of the Zipfian distribution, and the longest scan. Both are those of YCSB.
const SKEW: f64 = 0.99;
const SCAN_LEN_MAX: usize = 100;

/// An operation on the [`Records`](super::Records) with these numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation<'a> {
    /// Read a record, which must exist.
    Get(u64),
    /// Read records in key order.
    Scan {
        /// The first record, which must exist.
        first: u64,
        /// The most records to read.
        limit: usize,
    },
    /// Write the records in one batch.
    Put(&'a [u64]),
    /// Read the records, which must exist, and then write them in one batch.
    ReadModifyWrite(&'a [u64]),
}

/// The state of one thread. It can run several workloads in turn, if they have the same numbers of
/// keys and threads.
#[derive(Debug)]
pub struct Client {
    random: Random,
    thread: u64,
    /// The number of records that this client has inserted.
    inserted: u64,
    /// The records of the last write.
    batch: Vec<u64>,
}

impl Client {
    /// Returns a client for each thread of the workload.
    pub fn all(workload: &Workload) -> Vec<Client> {
        let mut seeds = Random::new(1);
        let client = |thread| Client { random: seeds.split(), thread, inserted: 0, batch: vec![] };
        (0..workload.threads as u64).map(client).collect()
    }

    /// Returns the next operation. The caller must complete it before it asks for another.
    ///
    /// # Panics
    ///
    /// If the workload reads or updates, but has no keys.
    pub fn next(&mut self, workload: &Workload) -> Operation<'_> {
        if self.random.below(100) < workload.read_percent {
            let first = self.existing(workload);
            return match workload.read_kind {
                ReadKind::Get => Operation::Get(first),
                ReadKind::Scan => {
                    Operation::Scan { first, limit: 1 + self.random.index(SCAN_LEN_MAX) }
                }
            };
        }

        self.batch.clear();
        for _ in 0..workload.batch {
            let number = match workload.write_kind {
                WriteKind::Insert => self.insert(workload),
                WriteKind::Update | WriteKind::ReadModifyWrite => self.existing(workload),
            };
            self.batch.push(number);
        }

        match workload.write_kind {
            WriteKind::Insert | WriteKind::Update => Operation::Put(&self.batch),
            WriteKind::ReadModifyWrite => Operation::ReadModifyWrite(&self.batch),
        }
    }

    fn insert(&mut self, workload: &Workload) -> u64 {
        self.inserted += 1;
        self.number_at(workload, workload.keys + self.inserted - 1)
    }

    fn existing(&mut self, workload: &Workload) -> u64 {
        let known = workload.keys + self.inserted;
        let index = match workload.distribution {
            Distribution::Uniform => self.random.below(known),
            Distribution::Zipfian => zipf(&mut self.random, known),
            Distribution::Latest => known - 1 - zipf(&mut self.random, known),
        };
        self.number_at(workload, index)
    }

    /// Returns the number of a record among those that this client knows, from old to new.
    fn number_at(&self, workload: &Workload, index: u64) -> u64 {
        match index.checked_sub(workload.keys) {
            None => index,
            Some(insert) => workload.keys + insert * workload.threads as u64 + self.thread,
        }
    }
}

/// Returns a number below `bound`. The probability of `n` is proportional to `(n + 1)^-SKEW`.
///
/// This is rejection sampling. The curve `min(1, x^-SKEW)` lies above that probability for all `x`
/// from `n` to `n + 1`, and its integral can be inverted. Few points are rejected.
fn zipf(random: &mut Random, bound: u64) -> u64 {
    assert!(bound > 0, "there is no record to choose");
    let mut fraction = || (random.next_u64() >> 11) as f64 / (1_u64 << 53) as f64;
    let rise = 1.0 - SKEW;
    let whole_area = ((bound as f64).powf(rise) - SKEW) / rise;

    loop {
        let area = fraction() * whole_area;
        let x = if area < 1.0 { area } else { (area * rise + SKEW).powf(1.0 / rise) };
        if fraction() < (x.max(1.0) / (x.floor() + 1.0)).powf(SKEW) {
            return (x as u64).min(bound - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use clap::ValueEnum;

    use super::*;
    use crate::workload::Preset;

    #[test]
    fn zipf_follows_its_law() {
        let mut random = Random::new(1);
        let mut counts = [0.0; 20];
        for _ in 0..100_000 {
            counts[zipf(&mut random, 20) as usize] += 1.0;
        }

        let weight = |rank: i32| f64::from(rank).powf(-SKEW);
        let total: f64 = (1..=20).map(weight).sum();
        for (rank, count) in (1..).zip(counts) {
            let expected = 100_000.0 * weight(rank) / total;
            assert!((count - expected).abs() < 4.0 * expected.sqrt(), "{counts:?}");
        }
    }

    #[test]
    fn each_preset_has_its_share_of_reads_and_reads_only_what_exists() {
        for preset in Preset::value_variants() {
            let usual = preset.workload();
            let workload = Workload { keys: usual.keys.min(10), batch: 2, ..usual };
            let mut stored: HashSet<u64> = (0..workload.keys).collect();
            let mut clients = Client::all(&workload);
            let mut reads = 0_u64;

            for turn in 0..10_000 {
                match clients[turn % workload.threads].next(&workload) {
                    Operation::Get(first) | Operation::Scan { first, .. } => {
                        assert!(stored.contains(&first), "{preset:?}");
                        reads += 1;
                    }
                    Operation::Put(numbers) | Operation::ReadModifyWrite(numbers) => {
                        assert_eq!(numbers.len(), 2);
                        for number in numbers {
                            assert_eq!(stored.insert(*number), workload.has_inserts());
                        }
                    }
                }
            }
            assert!(reads.abs_diff(100 * workload.read_percent) < 200, "{preset:?}: {reads}");
        }
    }

    #[test]
    fn latest_prefers_the_newest_record() {
        let workload = Workload { keys: 1000, read_percent: 100, ..Preset::YcsbD.workload() };
        let mut client = Client::all(&workload).remove(0);
        let newest = (0..1000).filter(|_| client.next(&workload) == Operation::Get(999)).count();
        assert!(newest > 100, "{newest}");
    }
}
