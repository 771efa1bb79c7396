//! A run-length encoding of the terms of log entries.
//!
//! Raft needs the terms of entries that are no longer cached, or even in the log. The log and the
//! applied state each keep a `Terms` for that, and the manifest saves the latter.
//!
//! Of each run of consecutive entries with the same term, only the start is stored. For example,
//! entries 1 to 6 with the terms 1, 1, 1, 4, 4, 5 are stored as `(1, term 1)`, `(4, term 4)` and
//! `(6, term 5)`. Each run also has the *mark* of its term: a random number by which
//! `recovery/history.rs` tells two elections of the same term apart.

use strandline_engine::{EntryHeader, EntryKind, Index};

use crate::raft::message::TermStart;
use crate::{Error, Result, Term};

/// The number of newest runs that are saved with the state. After a restart, older entries have no
/// known term and count as trimmed. In memory all runs are kept, because every unflushed entry
/// needs a term.
pub(crate) const RUNS_MAX: usize = 1024;

/// The mark of a term whose first entry has not been seen. No leader draws this number.
pub(crate) const UNKNOWN_MARK: u64 = 0;

/// The terms of consecutive entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Terms {
    /// The start of each run. The indexes and the terms increase.
    runs: Vec<TermStart>,
}

impl Terms {
    /// Records the term of the next entry, whose header is unknown. If the entry starts a term,
    /// that term gets [`UNKNOWN_MARK`].
    pub(crate) fn push(&mut self, index: u64, term: u64) {
        self.push_marked(index, term, UNKNOWN_MARK);
    }

    /// Records the next entry. The empty entry that starts a term has the mark of that term.
    pub(crate) fn push_entry(&mut self, index: u64, header: &EntryHeader) {
        let mark = if header.kind == EntryKind::NOOP { header.seed } else { UNKNOWN_MARK };
        self.push_marked(index, header.term, mark);
    }

    fn push_marked(&mut self, index: u64, term: u64, mark: u64) {
        if self.last() != Some(term) {
            self.runs.push(TermStart { first: Index(index), term: Term(term), mark });
        }
    }

    /// The term of an entry that is in the log, or `None` if it precedes the known runs.
    pub(crate) fn get(&self, index: u64) -> Option<u64> {
        self.at(Index(index)).map(|start| start.term.0)
    }

    /// Like [`get`](Self::get), but returns the start of that term.
    pub(crate) fn at(&self, index: Index) -> Option<TermStart> {
        TermStart::find(&self.runs, index)
    }

    /// The start of a term, if it has entries here.
    pub(crate) fn start_of(&self, term: Term) -> Option<TermStart> {
        let at = self.runs.binary_search_by_key(&term, |start| start.term).ok()?;
        Some(self.runs[at])
    }

    /// The start of each known term, oldest first.
    pub(crate) fn starts(&self) -> &[TermStart] {
        &self.runs
    }

    /// The oldest index whose term is known.
    pub(crate) fn first(&self) -> Option<u64> {
        self.runs.first().map(|start| start.first.0)
    }

    /// The latest term.
    pub(crate) fn last(&self) -> Option<u64> {
        self.runs.last().map(|start| start.term.0)
    }

    /// Whether any two adjacent entries in `first..=last` have the same term. `last` must be the
    /// last entry of the log. Such a pair proves that a membership change at `first` is committed
    /// (see `Log::proven_committed`).
    pub(crate) fn has_pair_from(&self, first: u64, last: u64) -> bool {
        // Each of the `last - first` entries after `first` either starts a term, or has the same
        // term as its predecessor.
        let begun = self.runs.iter().rev().take_while(|start| start.first.0 > first).count();
        last - first > u64::try_from(begun).expect("a length fits 64 bits")
    }

    /// Forgets the entries after `last`.
    pub(crate) fn truncate(&mut self, last: u64) {
        self.runs.retain(|start| start.first.0 <= last);
    }

    /// Encodes the newest runs. The result is identical on all replicas at the same index.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let newest = &self.runs[self.runs.len().saturating_sub(RUNS_MAX)..];
        out.extend(u32::try_from(newest.len()).expect("the runs are limited").to_le_bytes());
        let words = newest.iter().flat_map(|start| [start.first.0, start.term.0, start.mark]);
        out.extend(words.flat_map(u64::to_le_bytes));
    }

    /// Decodes the runs at the start of `bytes`. Returns them and the remaining bytes.
    pub(crate) fn decode(bytes: &[u8], has_marks: bool) -> Result<(Self, &[u8])> {
        let truncated = || Error::invalid_message("the list of terms is truncated");
        let (count, mut rest) = bytes.split_first_chunk().ok_or_else(truncated)?;
        let mut word = || -> Result<u64> {
            let (word, after) = rest.split_first_chunk().ok_or_else(truncated)?;
            rest = after;
            Ok(u64::from_le_bytes(*word))
        };

        let mut runs = Vec::new();
        for _ in 0..u32::from_le_bytes(*count) {
            let first = Index(word()?);
            let term = Term(word()?);
            let mark = if has_marks { word()? } else { UNKNOWN_MARK };
            runs.push(TermStart { first, term, mark });
        }
        Ok((Terms { runs }, rest))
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
        assert_eq!(Terms::decode(&bytes, true).unwrap(), (terms.clone(), &[][..]));
        assert!(Terms::decode(&bytes[..bytes.len() - 1], true).is_err());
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
        let (mut opened, _) = Terms::decode(&bytes, true).unwrap();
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
