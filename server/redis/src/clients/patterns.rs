//! Matches messages against the patterns of `PSUBSCRIBE`, within a bound on the work.
//!
//! Messages are delivered while entries are installed, where no client can be given an error. A
//! pattern that is too expensive is therefore given up. The broker disconnects its subscribers, as
//! it does with those that read too slowly.
//!
//! The messages of one delivery share an allowance. Once that is used up, the patterns that have
//! used more than an equal share are given up. A delivery thus takes at most twice its allowance.

use crate::error::{CommandError, refuse_if};
use crate::parse::pattern;

/// The comparisons that each message adds to the allowance. They take about 50 ms.
const MESSAGE_COMPARISONS: usize = 1 << 24;
/// The largest allowance.
const COMPARISONS_MAX: usize = 1 << 29;
/// A message is copied for each pattern that matches. This many bytes count as one comparison.
const COPIED_PER_COMPARISON: usize = 32;

/// The patterns that take part in one delivery. `T` stands for the subscribers of one.
pub(super) struct Patterns<'a, T> {
    /// Those that have not been given up, each with its comparisons so far.
    left: Vec<(&'a [u8], &'a T, usize)>,
    /// Their number at the start.
    count: usize,
    comparisons: usize,
    allowance: usize,
}

impl<'a, T> Patterns<'a, T> {
    pub(super) fn new(patterns: impl IntoIterator<Item = (&'a Vec<u8>, &'a T)>) -> Self {
        let left: Vec<_> = patterns.into_iter().map(|(name, one)| (&name[..], one, 0)).collect();
        Self { count: left.len(), left, comparisons: 0, allowance: 0 }
    }

    /// Returns the work so far.
    pub(super) fn comparisons(&self) -> usize {
        self.comparisons
    }

    /// Calls `visit` for each pattern that matches a message of `len` bytes to `channel`, and
    /// `give_up` for each that no longer takes part.
    pub(super) fn visit(
        &mut self,
        (channel, len): (&[u8], usize),
        mut visit: impl FnMut(&[u8], &T),
        mut give_up: impl FnMut(&T),
    ) {
        let Self { left, count, comparisons, allowance } = self;
        *allowance = COMPARISONS_MAX.min(*allowance + MESSAGE_COMPARISONS);
        let share = *allowance / (*count).max(1);

        left.retain_mut(|(name, subscribers, own)| {
            let mut charge = |more: usize| {
                *own += more;
                *comparisons += more;
                refuse_if(*comparisons > *allowance && *own > share, CommandError::NotBrief)
            };
            let is_match = pattern::try_matches(name, channel, false, &mut charge);
            match is_match {
                Ok(false) => {}
                Ok(true) if charge(len / COPIED_PER_COMPARISON).is_ok() => visit(name, subscribers),
                _ => {
                    give_up(subscribers);
                    return false;
                }
            }
            true
        });
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn only_the_expensive_patterns_are_given_up_when_the_allowance_ends() {
        // Each of these would need its own copy of a large message.
        let mut all: BTreeMap<_, _> = (1..100).map(|len| (vec![b'*'; len], "expensive")).collect();
        all.insert(b"other:*".to_vec(), "cheap");

        let mut patterns = Patterns::new(&all);
        let mut copies = 0;
        let give_up = |kind: &&str| assert_eq!(*kind, "expensive");
        patterns.visit((b"channel", 32 << 20), |_, _| copies += 1, give_up);
        assert!((1..=16).contains(&copies), "{copies}");
        assert_eq!(patterns.left.len(), copies + 1);
    }
}
