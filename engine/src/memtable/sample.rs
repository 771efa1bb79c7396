//! A bounded sample of a memtable's writes, for estimating how much older data they replace.
//!
//! `tree/reclaim.rs` looks up the sampled keys to decide whether an early flush would free much
//! space. Estimates of the size of a key range use the sample too.
//!
//! A write is sampled if a hash of its sequence number has at least `zeros_min` leading zero bits,
//! which selects one write in `2^zeros_min`. When the sample exceeds 128 writes, `zeros_min` rises
//! by one, and about half of them are dropped. A sum over the sample, times `2^zeros_min`,
//! estimates the sum over all writes.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::types::key::{excess_len, full_key};
use crate::{Index, Op};

/// The maximum number of writes in one sample.
const SAMPLE_LEN_MAX: usize = 128;

/// Separate samples of puts and deletes, so that a few deletes among many puts are not missed.
pub(crate) struct WriteSamples {
    pub puts: Sample,
    pub deletes: Sample,
}

/// Builds a [`Sample`] from the writes of many threads. Only a write that is sampled takes the
/// lock.
#[derive(Default)]
pub(super) struct Sampler {
    count: AtomicU64,
    /// The highest index of an entry that has added several writes.
    last_batch: AtomicU64,
    /// A copy of the sample's threshold.
    zeros_min: AtomicU32,
    sample: Mutex<Sample>,
}

impl Sampler {
    /// Counts the writes of one entry and perhaps samples some. Returns the bytes to charge for the
    /// long keys that it has copied.
    pub(super) fn add<'a>(
        &self,
        index: Index,
        ops: impl Iterator<Item = &'a Op<'a>> + Clone,
    ) -> usize {
        let count = ops.clone().count() as u64;
        if count == 0 {
            return 0;
        }

        if count > 1 {
            self.last_batch.fetch_max(index.0, Ordering::Relaxed);
        }

        let mut copied_len = 0;
        let before = self.count.fetch_add(count, Ordering::Relaxed);
        for (number, op) in (before + 1..).zip(ops) {
            // Fibonacci hashing, unlike a fixed stride, is not biased by a periodic workload.
            let zeros = number.wrapping_mul(0x9E37_79B9_7F4A_7C15).leading_zeros();
            if zeros >= self.zeros_min.load(Ordering::Relaxed) {
                let mut sample = self.lock();
                sample.add(zeros, full_key(op.keyspace, op.key), index);
                self.zeros_min.store(sample.zeros_min, Ordering::Relaxed);
                copied_len += excess_len(op.key);
            }
        }
        copied_len
    }

    pub(super) fn last_batch(&self) -> Index {
        Index(self.last_batch.load(Ordering::Relaxed))
    }

    /// Returns a copy of the sample so far.
    pub(super) fn sample(&self) -> Sample {
        Sample { count: self.count.load(Ordering::Relaxed), ..self.lock().clone() }
    }

    fn lock(&self) -> MutexGuard<'_, Sample> {
        self.sample.lock().unwrap_or_else(PoisonError::into_inner)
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
    fn add(&mut self, zeros: u32, key: Vec<u8>, index: Index) {
        if zeros < self.zeros_min {
            return;
        }
        self.writes.push((zeros, key, index));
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
