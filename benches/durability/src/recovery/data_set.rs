//! A data set whose values can be computed from their keys, for benchmarks that read everything
//! back.
//!
//! Keys are numbers scattered over the key space, so writing them in order gives compaction work
//! everywhere. Values are incompressible. Each starts with its key's number and a version, which
//! exposes a stale value or the value of another key.

use strandline_cli_common::error::Result;
use strandline_cli_common::interrupt;
use strandline_disk::simulated::Random;
use strandline_engine::{Batch, Durability, Engine, KeyspaceId};

use crate::measure::in_parallel;
use crate::to_usize;

/// An odd multiplier, so that distinct numbers give distinct keys.
const SCATTER: u64 = 0x9e37_79b9_7f4a_7c15;
/// The length of a key in bytes.
pub(crate) const KEY_LEN: u64 = 8;
/// The length of the key's number and the version, with which each value starts.
pub(crate) const VALUE_HEADER_LEN: u64 = 16;
/// The approximate size of the values in one batch, in bytes.
const BATCH_LEN: u64 = 64 << 10;

/// The dimensions of a data set.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DataSet {
    /// The number of keys.
    pub(crate) count: u64,
    /// The length of a value in bytes.
    pub(crate) value_len: u64,
}

/// The result of reading back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Found {
    /// Keys with the expected value.
    pub(crate) right: u64,
    /// Keys that are missing.
    pub(crate) missing: u64,
    /// Keys with a different value.
    pub(crate) wrong: u64,
}

impl Found {
    /// Adds the counts of another thread.
    pub(crate) fn add(&mut self, other: Found) {
        self.right += other.right;
        self.missing += other.missing;
        self.wrong += other.wrong;
    }

    /// Counts the result of one read.
    pub(crate) fn take(&mut self, value: Option<&[u8]>, expected: &[u8]) {
        match value {
            None => self.missing += 1,
            Some(value) if value == expected => self.right += 1,
            Some(_) => self.wrong += 1,
        }
    }
}

impl DataSet {
    /// Returns a data set of about `bytes` bytes.
    pub(crate) fn of_bytes(bytes: u64, value_len: u64) -> DataSet {
        let value_len = value_len.max(VALUE_HEADER_LEN);
        DataSet { count: (bytes / (value_len + KEY_LEN)).max(1), value_len }
    }

    /// Returns the key for `number`.
    pub(crate) fn key(number: u64) -> [u8; 8] {
        number.wrapping_mul(SCATTER).to_le_bytes()
    }

    /// Returns the given version of the value for `number`.
    pub(crate) fn value(&self, number: u64, version: u64) -> Vec<u8> {
        let mut value = vec![0; to_usize(self.value_len)];
        Random::new(number.wrapping_mul(SCATTER) ^ version).fill(&mut value);
        value[..8].copy_from_slice(&number.to_le_bytes());
        value[8..16].copy_from_slice(&version.to_le_bytes());
        value
    }

    /// Writes version 1 of all keys durably, in batches, from several threads. Fails on a store
    /// error or an interrupt.
    pub(crate) fn write(&self, db: &Engine, threads: usize) -> Result<()> {
        let batch_count = to_usize((BATCH_LEN / self.value_len).clamp(1, 256));
        let written = in_parallel(threads, |thread| {
            let mut numbers = (0..self.count).skip(thread).step_by(threads).peekable();
            while numbers.peek().is_some() {
                interrupt::check()?;
                let mut batch = Batch::new();
                for number in numbers.by_ref().take(batch_count) {
                    let value = self.value(number, 1);
                    batch.put(KeyspaceId::DEFAULT, &DataSet::key(number), &value)?;
                }
                db.write(&batch, Durability::Disk)?;
            }
            Ok(())
        });
        written.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_distinct() {
        let set = DataSet::of_bytes(1 << 20, 100);
        assert_eq!(set.count, 9709);
        for number in [0, 1, 2, 77, set.count - 1] {
            assert_eq!(set.value(number, 1).len(), 100);
            assert_ne!(set.value(number, 1)[16..], set.value(number, 2)[16..]);
            assert_ne!(set.value(number, 1)[16..], set.value(number + 1, 1)[16..]);
        }
    }
}
