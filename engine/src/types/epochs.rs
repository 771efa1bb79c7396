//! Translates between log indexes and *positions*, the numbers by which programs know commits.
//!
//! An index is used again whenever a log loses its end or starts afresh: after a crash, a repair, a
//! restore, or when a copy of the files is put back. Not all of these can be detected. So every
//! writer that *might* follow such a loss begins an *epoch*, whose positions start after a random
//! jump:
//!
//! ```text
//! index       1     2     3     4     5
//! original    7001  7002  7003  9501  9502    opened again after index 3
//! its copy    7001  7002  7003  8201  8202    taken at index 3, and opened later
//! ```
//!
//! The two share the positions of the commits that they share, and neither knows the other's later
//! ones. The first position of an epoch is:
//!
//! ```text
//! max(previous position, 4,096 * milliseconds since 2026) + 2^24 + random number below 2^32
//! ```
//!
//! By the clock, a new epoch starts above all lost positions, unless their epoch began within about
//! 17 minutes or has run ahead of the clock. The random number covers the rest: a lost position
//! falls among `n` new commits with a chance of `n / 2^32`. Positions stay below 2^53, and so exact
//! as floats, for 60 years and four million epochs.
//!
//! Before the first epoch, a position equals its index. The encoding is:
//!
//! ```text
//! | first known index (8) | first index (8) and its position (8) of each epoch |
//! ```

use crate::Index;

/// The start of the year 2026, in milliseconds since the Unix epoch.
const CLOCK_ORIGIN_MS: u64 = 1_767_225_600_000;
/// More than the commits that a store can make in a millisecond.
const POSITIONS_PER_MS: u64 = 4096;
/// Keeps a clock that is absurdly far ahead from using up all positions.
const CLOCK_POSITION_MAX: u64 = 1 << 60;
/// More than the unsynced commits that a crash can lose.
const JUMP_MIN: u64 = 1 << 24;
const JUMP_SPREAD: u64 = 1 << 32;

/// The positions of one history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Epochs {
    /// The positions of the indexes before this one are forgotten.
    known_from: Index,
    /// The indexes and the positions ascend.
    starts: Vec<Start>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Start {
    index: Index,
    position: u64,
}

impl Epochs {
    /// The most epochs that a file keeps, which take 1 MiB.
    pub const COUNT_MAX: usize = 1 << 16;

    /// Returns the epochs of a copy that has only the state at `index`, whose position is
    /// `position`.
    pub fn of_copy(index: Index, position: u64) -> Self {
        let start = (index > Index(0)).then_some(Start { index, position });
        Self { known_from: index, starts: Vec::from_iter(start) }
    }

    /// Returns whether no epoch has begun.
    pub fn is_empty(&self) -> bool {
        self.starts.is_empty()
    }

    /// Returns the first index whose position is known.
    pub fn known_from(&self) -> Index {
        self.known_from
    }

    /// Begins an epoch with the entry `first`. It replaces the epochs from there on, whose entries
    /// are lost. `time_ms` is the time since the Unix epoch, or 0 if it is unknown.
    pub fn begin(&mut self, first: Index, time_ms: u64, random: u64) {
        let previous = Index(first.0 - 1);
        let by_clock = time_ms.saturating_sub(CLOCK_ORIGIN_MS).saturating_mul(POSITIONS_PER_MS);
        let floor = self.position(previous).max(by_clock.min(CLOCK_POSITION_MAX));
        self.begin_at(first, floor + JUMP_MIN + random % JUMP_SPREAD);
        self.known_from = self.known_from.min(previous);
    }

    /// Like [`begin`](Self::begin), with the position of `first`.
    pub fn begin_at(&mut self, first: Index, position: u64) {
        assert!(first > Index(0), "the empty state has the position 0");
        self.starts.truncate(self.starts.partition_point(|start| start.index < first));
        self.starts.push(Start { index: first, position });
    }

    /// Returns the position of the state after the entry `index`.
    #[inline]
    pub fn position(&self, index: Index) -> u64 {
        // Nearly all calls are for the latest epoch.
        let start = self.starts.iter().rfind(|start| start.index <= index);
        start.map_or(index.0, |start| start.position + (index.0 - start.index.0))
    }

    /// Reverses [`position`](Self::position). Returns `None` for a position that is forgotten or of
    /// another history. The latest epoch has no end, so the log may not have reached the result.
    ///
    /// The number just before an epoch stands for the state before it, so that a consumer can read
    /// any commit again from `its position - 1`.
    pub fn index(&self, position: u64) -> Option<Index> {
        let later = self.starts.partition_point(|start| start.position <= position);
        let index = match self.starts[..later].last() {
            Some(start) => Index(start.index.0.checked_add(position - start.position)?),
            None => Index(position),
        };
        let index = match self.starts.get(later) {
            Some(next) if position == next.position - 1 => Index(next.index.0 - 1),
            Some(next) if index >= next.index => return None,
            _ => index,
        };
        (index >= self.known_from).then_some(index)
    }

    /// Forgets the epochs that end before `index`, and all but the newest `count_max`.
    pub fn forget(&mut self, index: Index, count_max: usize) {
        let ended = self.starts.partition_point(|start| start.index <= index).saturating_sub(1);
        let count = ended.max(self.starts.len().saturating_sub(count_max));
        if count > 0 {
            self.starts.drain(..count);
            self.known_from = self.known_from.max(self.starts[0].index);
        }
    }

    /// Adds the epochs of `other`, which is of the same history but may know another part of it.
    pub fn merge(&mut self, other: &Epochs) {
        let newest = |epochs: &Epochs| epochs.starts.last().map(|start| start.index);
        if self.is_empty() {
            self.clone_from(other);
        } else if newest(other) >= newest(self) {
            for start in &other.starts {
                self.begin_at(start.index, start.position);
            }
            self.forget(Index(0), Self::COUNT_MAX);
        }
    }

    /// Returns these epochs with `shift` added to the position of every entry.
    pub fn shifted(&self, shift: u64) -> Epochs {
        let mut shifted = Epochs { known_from: self.known_from, starts: Vec::new() };
        let first = self.known_from.max(Index(1));
        if shift > 0 {
            shifted.begin_at(first, self.position(first) + shift);
        }
        for start in &self.starts {
            shifted.begin_at(start.index, start.position + shift);
        }
        shifted
    }

    /// Returns the numbers that make up the encoding.
    pub fn to_numbers(&self) -> Vec<u64> {
        let starts = self.starts.iter().flat_map(|start| [start.index.0, start.position]);
        [self.known_from.0].into_iter().chain(starts).collect()
    }

    /// Reverses [`to_numbers`](Self::to_numbers). Returns `None` if they are invalid.
    pub fn from_numbers(numbers: &[u64]) -> Option<Self> {
        let (known_from, starts) = numbers.split_first()?;
        let (starts, []) = starts.as_chunks() else { return None };
        let start = |&[index, position]: &[u64; 2]| Start { index: Index(index), position };
        let starts: Vec<_> = starts.iter().map(start).collect();

        let is_valid = starts.is_sorted_by(|a, b| a.index < b.index && a.position < b.position)
            && starts.iter().all(|start| start.index > Index(0) && start.position < 1 << 63);
        is_valid.then_some(Self { known_from: Index(*known_from), starts })
    }

    /// Encodes the epochs.
    pub fn encode(&self) -> Vec<u8> {
        self.to_numbers().into_iter().flat_map(u64::to_le_bytes).collect()
    }

    /// Reverses [`encode`](Self::encode). Returns `None` if the bytes are invalid.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (words, []) = bytes.as_chunks() else { return None };
        Self::from_numbers(&words.iter().copied().map(u64::from_le_bytes).collect::<Vec<_>>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn epochs(numbers: &[u64]) -> Epochs {
        Epochs::from_numbers(numbers).unwrap()
    }

    #[test]
    fn only_the_positions_of_this_history_lead_to_an_index() {
        let mut epochs = epochs(&[0, 3, 700, 5, 900]);
        let positions = [0, 1, 2, 3, 4, 5, 6].map(|index| epochs.position(Index(index)));
        assert_eq!(positions, [0, 1, 2, 700, 701, 900, 901]);
        assert_eq!(positions.map(|at| epochs.index(at).unwrap().0), [0, 1, 2, 3, 4, 5, 6]);
        assert_eq!([3, 698, 702].map(|at| epochs.index(at)), [None; 3]);
        assert_eq!(epochs.index(899), Some(Index(4)));

        epochs.forget(Index(4), 9);
        assert_eq!(epochs.index(0), Some(Index(0)));
        epochs.forget(Index(5), 9);
        assert_eq!([0, 2, 701, 900].map(|at| epochs.index(at)), [None, None, None, Some(Index(5))]);
    }

    #[test]
    fn an_epoch_replaces_those_whose_entries_are_lost() {
        let mut epochs = epochs(&[0, 3, 700, 5, 900]);
        epochs.begin(Index(4), 0, 5);
        assert_eq!(epochs.to_numbers(), [0, 3, 700, 4, 700 + JUMP_MIN + 5]);

        epochs.begin(Index(4), CLOCK_ORIGIN_MS + 1, 0);
        assert_eq!(epochs.position(Index(4)), POSITIONS_PER_MS + JUMP_MIN);
    }

    #[test]
    fn merging_keeps_what_either_side_knows() {
        let mut merged = epochs(&[0, 3, 700, 5, 800]);
        merged.merge(&epochs(&[5, 5, 900, 8, 950]));
        merged.merge(&epochs(&[0, 3, 700]));
        assert_eq!(merged.to_numbers(), [0, 3, 700, 5, 900, 8, 950]);
        assert_eq!(Epochs::decode(&merged.encode()), Some(merged));
    }
}
