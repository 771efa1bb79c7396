//! The keys that the latest entries have written, whichever node has proposed them.
//!
//! Each replica's request handler records them, to validate transactions faster. A transaction
//! carries a *proof*: the index of its snapshot, and the ranges that it has read, in *parts* with a
//! hash each. If no later entry has written to a part, its hash must still be the same, and the
//! replica need not compute it. That keeps a long scan from delaying the writes behind it.
//!
//! This is only an optimisation. A replica that has just restarted knows no recent writes, computes
//! all hashes, and reaches the same decision. So a store without transactions records nothing.

use std::collections::VecDeque;

use strandline_disk::canary;
use strandline_engine::Index;

use super::proof::Proof;
use crate::commit::history::WriteSet;

/// The memory for the recorded keys, in bytes. A `WriteSet` holds those of one write.
const SIZE_MAX: usize = 16 << 20;

/// Hashing a part of a proof again usually takes less time than comparing it with this many writes.
const WRITES_PER_PART: usize = 1024;

/// Recording stops once no transaction has asked for this many entries, until the next one does.
const UNUSED_ENTRIES_MAX: u64 = 1 << 14;

#[derive(Default)]
pub(crate) struct RecentWrites {
    /// Every write after this index is in `writes`. It is `None` before the first entry.
    complete_after: Option<Index>,
    last: Index,
    /// The last entry when a transaction last asked.
    used: Index,
    writes: VecDeque<(Index, WriteSet)>,
    size: usize,
}

impl RecentWrites {
    /// Notes that the entry at `index` is about to be applied.
    pub(crate) fn begin_entry(&mut self, index: Index) {
        // If the log is applied again from an earlier index, the recorded writes lie in the future.
        if self.complete_after.is_none() || index <= self.last {
            *self =
                Self { complete_after: Some(Index(index.0 - 1)), used: index, ..Self::default() };
        }
        self.last = index;
    }

    /// Records the keys that the current entry writes.
    pub(crate) fn record(&mut self, write_set: impl FnOnce() -> WriteSet) {
        assert!(self.complete_after.is_some(), "a write belongs to an entry that has begun");
        if self.last.0 > self.used.0 + UNUSED_ENTRIES_MAX {
            self.writes = VecDeque::new();
            self.size = 0;
            self.complete_after = Some(self.last);
            return;
        }

        let write_set = write_set();
        self.size += write_set.size();
        self.writes.push_back((self.last, write_set));

        while self.size > SIZE_MAX
            && let Some((index, write_set)) = self.writes.pop_front()
        {
            self.size -= write_set.size();
            self.complete_after = Some(index);
        }
    }

    /// Returns for each range of a proof whether a later entry has written to it, unless that is
    /// unknown, or reading the ranges again is faster.
    pub(crate) fn written(&mut self, proof: &Proof) -> Option<Vec<bool>> {
        self.used = self.last;
        if proof.at < self.complete_after? && !canary!("library/recent-writes-trusted-too-far") {
            return None;
        }

        // A transaction in a full window has thousands of writes between its snapshot and its entry.
        let first = self.writes.partition_point(|(index, _)| *index <= proof.at);
        let later = self.writes.range(first..).map(|(_, write_set)| write_set);
        if later.len() > proof.part_count() * WRITES_PER_PART {
            return None;
        }

        let mut written = vec![false; proof.reads.ranges().len()];
        let suspects = later.filter(|write_set| proof.reads.may_intersect(write_set));
        for positions in suspects.flat_map(|write_set| proof.reads.changed_by(write_set)) {
            written[positions].fill(true);
        }
        Some(written)
    }
}

#[cfg(test)]
mod tests {
    use strandline_engine::KeyspaceId;

    use super::*;

    #[test]
    fn a_write_that_was_not_recorded_makes_an_earlier_proof_unknown() {
        let mut recent = RecentWrites::default();
        let last = 2 * UNUSED_ENTRIES_MAX;
        let write = |recent: &mut RecentWrites, index| {
            recent.begin_entry(Index(index));
            recent.record(|| WriteSet::of_keyspace(KeyspaceId::DEFAULT));
        };
        for index in 1..=last {
            write(&mut recent, index);
        }
        assert!(recent.writes.is_empty());

        let proof = |at: u64| Proof::decode(&at.to_le_bytes()).unwrap();
        assert!(
            recent.written(&proof(last - 1)).is_none() && recent.written(&proof(last)).is_some()
        );
        write(&mut recent, last + 1);
        assert_eq!(recent.writes.len(), 1);
    }
}
