//! A bounded sample of a memtable's writes, for estimating how much older data they replace.

use crate::Index;
use crate::types::key::CellKind;

/// The maximum number of writes in one sample.
const SAMPLE_LEN_MAX: usize = 128;

/// Separate samples of puts and deletes, so that a few deletes among many puts are not missed.
#[derive(Clone, Default)]
pub(crate) struct WriteSamples {
    pub puts: Sample,
    pub deletes: Sample,
}

impl WriteSamples {
    /// Counts a write and perhaps samples it.
    pub(super) fn add(&mut self, key: &[u8], index: Index, kind: CellKind) {
        let sample = if kind == CellKind::Delete { &mut self.deletes } else { &mut self.puts };
        sample.add(key, index);
    }
}

/// An evenly spread sample of a sequence of writes.
#[derive(Clone, Default)]
pub(crate) struct Sample {
    count: u64,
    /// A write is sampled if its hash has at least this many leading zeros.
    zeros_min: u32,
    /// The leading zeros, full key and index of each sampled write.
    writes: Vec<(u32, Vec<u8>, Index)>,
}

impl Sample {
    fn add(&mut self, key: &[u8], index: Index) {
        self.count += 1;
        // Fibonacci hashing, unlike a fixed stride, does not resonate with periodic workloads.
        let zeros = self.count.wrapping_mul(0x9E37_79B9_7F4A_7C15).leading_zeros();
        if zeros < self.zeros_min {
            return;
        }
        self.writes.push((zeros, key.to_vec(), index));
        while self.writes.len() > SAMPLE_LEN_MAX {
            self.zeros_min += 1;
            self.writes.retain(|(zeros, ..)| *zeros >= self.zeros_min);
        }
    }

    /// Returns the number of writes, sampled or not.
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// Estimates the sum of `measure` over all writes.
    pub(crate) fn estimate(&self, measure: impl Fn(&[u8], Index) -> u64) -> u64 {
        let sum: u64 = self.writes.iter().map(|(_, key, index)| measure(key, *index)).sum();
        sum.saturating_mul(1 << self.zeros_min)
    }
}
