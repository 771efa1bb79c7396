//! A run-length encoding of the terms of log entries.

use crate::{Error, Result};

/// The number of newest runs that are saved with the state. After a restart, the log is treated as
/// starting within these runs. In memory all runs are kept, because every unflushed entry needs a
/// term.
const RUNS_MAX: usize = 1024;

/// The terms of consecutive entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Terms {
    /// The first index and the term of each run. Both increase.
    runs: Vec<(u64, u64)>,
}

impl Terms {
    /// Records the term of the next entry.
    pub(crate) fn push(&mut self, index: u64, term: u64) {
        match self.runs.last() {
            Some((_, last)) if *last == term => {}
            _ => self.runs.push((index, term)),
        }
    }

    /// The term of an entry that is in the log, or `None` if it precedes the known runs.
    pub(crate) fn get(&self, index: u64) -> Option<u64> {
        let after = self.runs.partition_point(|(first, _)| *first <= index);
        after.checked_sub(1).map(|at| self.runs[at].1)
    }

    /// The oldest index whose term is known.
    pub(crate) fn first(&self) -> Option<u64> {
        self.runs.first().map(|(first, _)| *first)
    }

    /// The latest term.
    pub(crate) fn last(&self) -> Option<u64> {
        self.runs.last().map(|(_, term)| *term)
    }

    /// Whether any two adjacent entries in `first..=last` have the same term. `last` must be the
    /// last entry of the log.
    pub(crate) fn has_pair_from(&self, first: u64, last: u64) -> bool {
        let begun = self.runs.iter().rev().take_while(|(begin, _)| *begin > first).count();
        last - first > u64::try_from(begun).expect("a length fits 64 bits")
    }

    /// Forgets the entries after `last`.
    pub(crate) fn truncate(&mut self, last: u64) {
        self.runs.retain(|(first, _)| *first <= last);
    }

    /// Encodes the newest runs. The result is identical on all replicas at the same index.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let newest = &self.runs[self.runs.len().saturating_sub(RUNS_MAX)..];
        let count = u32::try_from(newest.len()).expect("runs are bounded");
        out.extend_from_slice(&count.to_le_bytes());
        for (first, term) in newest {
            out.extend_from_slice(&first.to_le_bytes());
            out.extend_from_slice(&term.to_le_bytes());
        }
    }

    /// Decodes the runs at the start of `bytes`. Returns them and the remaining bytes.
    pub(crate) fn decode(bytes: &[u8]) -> Result<(Self, &[u8])> {
        let short = || Error::Message { offset: 0, reason: "list of terms is truncated".into() };
        let (count, mut rest) = bytes.split_first_chunk::<4>().ok_or_else(short)?;
        let mut terms = Terms::default();
        for _ in 0..u32::from_le_bytes(*count) {
            let (first, after) = rest.split_first_chunk::<8>().ok_or_else(short)?;
            let (term, after) = after.split_first_chunk::<8>().ok_or_else(short)?;
            terms.runs.push((u64::from_le_bytes(*first), u64::from_le_bytes(*term)));
            rest = after;
        }
        Ok((terms, rest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_give_the_term_of_each_entry() {
        let mut terms = Terms::default();
        let all = [1, 1, 1, 3, 3, 7];
        for (index, term) in (5..).zip(all) {
            terms.push(index, term);
        }
        for (index, term) in (5..).zip(all) {
            assert_eq!(terms.get(index), Some(term), "index {index}");
        }
        assert_eq!((terms.get(4), terms.first()), (None, Some(5)));
        let mut bytes = Vec::new();
        terms.encode(&mut bytes);
        assert_eq!(Terms::decode(&bytes).unwrap(), (terms.clone(), &[][..]));
        assert!(Terms::decode(&bytes[..bytes.len() - 1]).is_err());
        terms.truncate(8);
        terms.push(9, 4);
        assert_eq!((terms.get(8), terms.get(9)), (Some(3), Some(4)));
    }

    #[test]
    fn only_the_encoded_runs_are_bounded() {
        let count = 3 * 1024;
        let mut terms = Terms::default();
        for index in 1..=count {
            terms.push(index, index);
        }
        assert_eq!(terms.first(), Some(1));
        let mut bytes = Vec::new();
        terms.encode(&mut bytes);
        let (mut opened, _) = Terms::decode(&bytes).unwrap();
        assert_eq!(opened.first(), Some(count - 1023));
        // A restarted replica must encode the same state as one that kept running.
        for terms in [&mut terms, &mut opened] {
            terms.push(count + 1, count + 1);
        }
        let encoded = [&terms, &opened].map(|terms| {
            let mut bytes = Vec::new();
            terms.encode(&mut bytes);
            bytes
        });
        assert_eq!(encoded[0], encoded[1]);
    }
}
