//! Derives every write from a seed, so that one counter for each writer says what the store holds.
//!
//! A *writer* is a thread with keys of its own. Its write number `n` depends only on the seed, the
//! writer and `n`. Each write is one commit, and a writer makes one at a time. Any state of the
//! store must therefore hold exactly the first `count` writes of each writer.
//!
//! The keys of a writer form a ring of *blocks*. A *round* is a fixed number of consecutive writes,
//! which all go to one block. Three rounds form a *step*:
//!
//! | Round in step `s` | Block | Purpose |
//! |---|---|---|
//! | 0 | `s` | clears the block and starts to fill it |
//! | 1 | `s - 1` | changes keys that are in a memtable or in a recent table |
//! | 2 | `s - max(2, blocks / 4)` | changes keys that compaction has moved down |
//!
//! The contents of a block thus follow from at most three rounds, however long the run is. The
//! store grows until the writers have gone round their rings, and then keeps its size.

use std::ops::Range;
use std::sync::LazyLock;

use serde::{Deserialize, Serialize};
use strandline_disk::random::Random;

/// The number of writers.
pub(super) const WRITERS: usize = 32;
/// The first writers are *bulk writers*, which use every kind of write and produce most of the
/// data. The others make only small single puts and small transactions.
pub(super) const BULK_WRITERS: usize = 8;
/// The number of keys in a block.
pub(super) const SLOTS: usize = 1024;
/// The number of accounts, between which the transactions of all writers move amounts.
pub(super) const ACCOUNTS: usize = 64;

const ROUNDS_PER_STEP: u64 = 3;
/// The approximate size of the keys and values in one block of each writer together.
const BYTES_PER_BLOCKS: u64 = 8 << 20;
/// The three rounds of a step need three different blocks.
const BLOCKS_MIN: u64 = 3;
const VALUE_LEN_MAX: usize = 2 << 20;

/// A number of writes for each writer.
pub(super) type Counts = [u64; WRITERS];

/// All writes of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Workload {
    seed: u64,
    blocks: u64,
    /// A hash of the first writes. A version of this program that derives other writes would
    /// otherwise take the store for corrupt.
    fingerprint: u64,
}

impl Workload {
    /// Returns a workload whose keys and values grow to about `bytes`.
    pub(super) fn new(seed: u64, bytes: u64) -> Workload {
        let blocks = (bytes / BYTES_PER_BLOCKS).max(BLOCKS_MIN);
        let workload = Workload { seed, blocks, fingerprint: 0 };
        Workload { fingerprint: workload.hash_first_writes(), ..workload }
    }

    pub(super) fn seed(&self) -> u64 {
        self.seed
    }

    /// Returns the size to which the keys and values grow.
    pub(super) fn bytes(&self) -> u64 {
        self.blocks * BYTES_PER_BLOCKS
    }

    /// Returns whether this program derives the same writes as the one that made the workload.
    pub(super) fn is_of_this_version(&self) -> bool {
        self.blocks >= BLOCKS_MIN && self.fingerprint == self.hash_first_writes()
    }

    fn hash_first_writes(&self) -> u64 {
        let mut hash = 0;
        for writer in [self.writer(0), self.writer(WRITERS - 1)] {
            for number in 0..ROUNDS_PER_STEP * writer.round_len() {
                let Write { block, edits, .. } = writer.write(number);
                let last = match edits.last() {
                    Some(Edit::Put(slot, filler)) => filler.tag ^ (slot + filler.len) as u64,
                    _ => 0,
                };
                hash = Random::new(hash ^ block ^ last).next_u64();
            }
        }
        hash
    }

    pub(super) fn writer(&self, id: usize) -> Writer {
        let seed = Random::new(Random::new(self.seed).next_u64() ^ id as u64).next_u64();
        Writer { id, seed, blocks: self.blocks }
    }

    pub(super) fn writers(&self) -> impl Iterator<Item = Writer> {
        (0..WRITERS).map(|id| self.writer(id))
    }
}

/// The call with which a write is made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Call {
    /// A put, a deletion or a range deletion of the keyspace. All other calls also set the writer's
    /// *head*, a key that holds its count.
    Single,
    Batch,
    /// It also moves an amount from one account to another.
    Transaction,
    Ingestion,
}

/// One commit.
#[derive(Debug)]
pub(super) struct Write {
    pub call: Call,
    pub block: u64,
    pub edits: Vec<Edit>,
}

/// A change to the keys of a block, which are given by their slots.
#[derive(Clone, Debug)]
pub(super) enum Edit {
    Put(usize, Filler),
    Delete(usize),
    DeleteRange(Range<usize>),
}

/// Stands for a value, which consists of the tag and a piece of a fixed pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Filler {
    tag: u64,
    len: usize,
}

/// Half of the pieces repeat, so that compression has an effect.
static PATTERN: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut random = Random::new(1);
    let mut pattern = Vec::new();
    while pattern.len() < 2 * VALUE_LEN_MAX {
        let mut piece = [0; 64];
        random.fill(&mut piece);
        pattern.extend_from_slice(&piece);
        if random.chance(500) {
            pattern.extend_from_slice(&piece);
        }
    }
    pattern
});

impl Filler {
    fn parts(&self) -> ([u8; 8], usize, &'static [u8]) {
        let tag_len = self.len.min(8);
        let start = (self.tag % VALUE_LEN_MAX as u64) as usize;
        (self.tag.to_le_bytes(), tag_len, &PATTERN[start..start + self.len - tag_len])
    }

    pub(super) fn bytes(&self) -> Vec<u8> {
        let (tag, tag_len, rest) = self.parts();
        [&tag[..tag_len], rest].concat()
    }

    pub(super) fn matches(&self, value: &[u8]) -> bool {
        let (tag, tag_len, rest) = self.parts();
        value.split_at_checked(tag_len) == Some((&tag[..tag_len], rest))
    }
}

/// The value in each slot of a block.
pub(super) type Contents = Vec<Option<Filler>>;

impl Write {
    pub(super) fn apply_to(&self, contents: &mut Contents) {
        for edit in &self.edits {
            match edit {
                Edit::Put(slot, filler) => contents[*slot] = Some(*filler),
                Edit::Delete(slot) => contents[*slot] = None,
                Edit::DeleteRange(slots) => contents[slots.clone()].fill(None),
            }
        }
    }
}

/// The writes of one writer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Writer {
    id: usize,
    seed: u64,
    blocks: u64,
}

impl Writer {
    pub(super) fn id(&self) -> usize {
        self.id
    }

    pub(super) fn blocks(&self) -> u64 {
        self.blocks
    }

    pub(super) fn is_bulk(&self) -> bool {
        self.id < BULK_WRITERS
    }

    fn round_len(&self) -> u64 {
        if self.is_bulk() { 32 } else { 256 }
    }

    /// Returns the number of writes with which the writer goes round its ring.
    pub(super) fn ring_len(&self) -> u64 {
        self.blocks * ROUNDS_PER_STEP * self.round_len()
    }

    /// Returns how many blocks each round of a step is behind the first.
    fn lags(&self) -> [u64; ROUNDS_PER_STEP as usize] {
        [0, 1, (self.blocks / 4).max(2)]
    }

    fn block_of_round(&self, round: u64) -> u64 {
        let lag = self.lags()[(round % ROUNDS_PER_STEP) as usize];
        (round / ROUNDS_PER_STEP + self.blocks - lag) % self.blocks
    }

    pub(super) fn block_of(&self, number: u64) -> u64 {
        self.block_of_round(number / self.round_len())
    }

    /// Returns the blocks that the writes with these numbers change, and that of the next round.
    pub(super) fn blocks_of(&self, numbers: Range<u64>) -> Vec<u64> {
        let rounds = numbers.start / self.round_len()..=numbers.end / self.round_len() + 1;
        let rounds = rounds.take((self.blocks * ROUNDS_PER_STEP) as usize);
        let mut blocks: Vec<_> = rounds.map(|round| self.block_of_round(round)).collect();
        blocks.sort_unstable();
        blocks.dedup();
        blocks
    }

    /// Returns what the keys of a block start with. The multiplication scatters consecutive blocks,
    /// so that new tables overlap old ones and compaction has to merge them.
    pub(super) fn prefix(&self, block: u64) -> String {
        format!("{:02}/{:08x}/", self.id, (block as u32).wrapping_mul(0x9e37_79b1))
    }

    /// Returns what a block holds after the first `count` writes.
    pub(super) fn contents(&self, block: u64, count: u64) -> Contents {
        // For each of the three kinds of round, find the last one that has gone to this block.
        let rounds_begun = count.div_ceil(self.round_len());
        let mut rounds = Vec::new();
        for (kind, lag) in (0..).zip(self.lags()) {
            let steps = rounds_begun.saturating_sub(kind).div_ceil(ROUNDS_PER_STEP);
            let first = (block + lag) % self.blocks;
            if first < steps {
                let last = first + (steps - 1 - first) / self.blocks * self.blocks;
                rounds.push(last * ROUNDS_PER_STEP + kind);
            }
        }
        rounds.sort_unstable();

        let mut contents = vec![None; SLOTS];
        for round in rounds {
            let start = round * self.round_len();
            for number in start..count.min(start + self.round_len()) {
                self.write(number).apply_to(&mut contents);
            }
        }
        contents
    }

    /// Returns the write with this number, counted from 0.
    pub(super) fn write(&self, number: u64) -> Write {
        let mut random = Random::new(Random::new(self.seed ^ number).next_u64());
        let starts_step = number.is_multiple_of(ROUNDS_PER_STEP * self.round_len());

        // The first write of a round sets the head. The single writes that follow a head are
        // therefore all in the block of that head.
        let starts_round = number.is_multiple_of(self.round_len());
        let call = match (self.is_bulk(), random.below(100)) {
            (true, 0..25) if starts_step => Call::Ingestion,
            (true, 0) => Call::Ingestion,
            (true, 1..45) => Call::Batch,
            (true, 45..60) | (false, 0..20) => Call::Transaction,
            _ if starts_round => Call::Transaction,
            _ => Call::Single,
        };
        let len = match call {
            Call::Ingestion => 1 + random.index(SLOTS),
            Call::Batch => 1 + random.index(48),
            Call::Transaction if self.is_bulk() => 1 + random.index(8),
            Call::Transaction | Call::Single => 1,
        };

        let mut edits = Vec::from_iter(starts_step.then_some(Edit::DeleteRange(0..SLOTS)));
        let is_sorted = call == Call::Ingestion && random.chance(700);
        for index in 0..len {
            let slot = if is_sorted { index * SLOTS / len } else { random.index(SLOTS) };
            edits.push(self.edit(&mut random, call, slot));
        }
        Write { call, block: self.block_of(number), edits }
    }

    fn edit(&self, random: &mut Random, call: Call, slot: usize) -> Edit {
        let tag = random.next_u64();
        if !self.is_bulk() {
            return Edit::Put(slot, Filler { tag, len: 8 + random.index(100) });
        }

        // An ingestion can delete ranges only before it writes keys.
        let len_max = match random.below(4000) {
            0..40 if call != Call::Ingestion => {
                return Edit::DeleteRange(slot..SLOTS.min(slot + 1 + random.index(32)));
            }
            0..400 => return Edit::Delete(slot),
            400 => VALUE_LEN_MAX,
            401..520 => 32 << 10,
            520..1500 => 4 << 10,
            _ => 200,
        };
        Edit::Put(slot, Filler { tag, len: random.index(len_max + 1) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_rounds_give_the_same_contents_as_all_writes() {
        let workload = Workload::new(7, 4 * BYTES_PER_BLOCKS);
        for writer in [workload.writer(0), workload.writer(BULK_WRITERS)] {
            let mut ring = vec![vec![None; SLOTS]; 4];
            for number in 0..writer.ring_len() * 5 / 2 {
                let write = writer.write(number);
                write.apply_to(&mut ring[write.block as usize]);

                if number % (writer.round_len() - 3) == 0 {
                    for (block, contents) in (0..).zip(&ring) {
                        assert_eq!(&writer.contents(block, number + 1), contents, "{number}");
                    }
                }
            }
        }
    }

    #[test]
    fn a_workload_of_another_version_is_recognized() {
        let workload = Workload::new(7, 0);
        assert!(workload.is_of_this_version());
        assert!(!Workload { fingerprint: 1, ..workload }.is_of_this_version());
        assert!(!Workload { blocks: 0, ..workload }.is_of_this_version());
    }
}
