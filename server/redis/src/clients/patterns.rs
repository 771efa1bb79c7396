//! Matches messages against the patterns of `PSUBSCRIBE`, within a bound on the work.
//!
//! Matching a glob pattern can be slow, and messages are delivered while log entries are applied,
//! where no client can be given an error. The work is therefore limited earlier, by refusing the
//! client that would cause it:
//!
//! - A subscription is refused if its node's patterns could then need too many comparisons for a
//!   channel name of [`ORDINARY_LEN`] bytes.
//! - A publisher's command matches its channel against the same patterns. It is refused if the name
//!   is longer than that and needs too many comparisons. Otherwise the message counts as *paid*:
//!   its delivery is known to be cheap enough.
//!
//! Some messages have no publisher that could be refused, such as the events of keys that expire.
//! The unpaid messages of one delivery share a budget of comparisons. Once that is used up, each
//! pattern that has used more than `budget / number of patterns` is dropped. The broker disconnects
//! its subscribers, like those that read too slowly.

use crate::error::{CommandError, refuse_if};
use crate::parse::pattern;

/// The most comparisons for one message on one node. They take about 100 ms.
pub(super) const MESSAGE_COMPARISONS: usize = 1 << 25;
/// A channel name of up to this many bytes is never too expensive.
pub(super) const ORDINARY_LEN: usize = 256;
/// The largest allowance for the messages that nobody has paid for.
const UNPAID_COMPARISONS_MAX: usize = 1 << 29;

const TOO_EXPENSIVE: &str = "ERR matching this long channel name or key against the patterns of \
     the subscribers needs too much work; use a shorter one";

/// Returns the most comparisons that a pattern takes for a name of [`ORDINARY_LEN`] bytes.
pub(super) fn cost_of(pattern: &[u8]) -> usize {
    pattern::comparisons_max(pattern, ORDINARY_LEN)
}

/// Adds up the subscribers of those of one node's patterns that match `channel`, and reports the
/// comparisons to `charge`.
///
/// # Errors
///
/// If the name is too expensive, or `charge` fails.
pub(super) fn count_matches<'a>(
    patterns: impl Iterator<Item = (&'a Vec<u8>, usize)>,
    channel: &[u8],
    mut charge: impl FnMut(usize) -> Result<(), CommandError>,
) -> Result<usize, CommandError> {
    let mut comparisons = 0;
    let mut charge = |more: usize| {
        comparisons += more;
        refuse_if(
            comparisons > MESSAGE_COMPARISONS && channel.len() > ORDINARY_LEN,
            TOO_EXPENSIVE,
        )?;
        charge(more)
    };

    let mut count = 0;
    for (name, subscribers) in patterns {
        if pattern::matches_at_any_cost(name, channel, &mut charge)? {
            count += subscribers;
        }
    }
    Ok(count)
}

/// The patterns that take part in one delivery. `T` stands for the subscribers of one.
pub(super) struct Patterns<'a, T> {
    /// Those that have not been given up, each with its comparisons so far.
    left: Vec<(&'a [u8], &'a T, usize)>,
    /// Their number at the start.
    count: usize,
    comparisons: usize,
    /// The comparisons that publishers have paid for.
    paid: usize,
    allowance: usize,
}

impl<'a, T> Patterns<'a, T> {
    pub(super) fn new(patterns: impl IntoIterator<Item = (&'a Vec<u8>, &'a T)>) -> Self {
        let left: Vec<_> = patterns.into_iter().map(|(name, one)| (&name[..], one, 0)).collect();
        Self { count: left.len(), left, comparisons: 0, paid: 0, allowance: 0 }
    }

    /// Calls `visit` for each pattern that matches `channel`, and `give_up` for each that no longer
    /// takes part. `is_paid` says that the message has passed [`count_matches`].
    pub(super) fn visit(
        &mut self,
        (channel, is_paid): (&[u8], bool),
        mut visit: impl FnMut(&[u8], &T),
        mut give_up: impl FnMut(&T),
    ) {
        let Self { left, count, comparisons, paid, allowance } = self;
        if !is_paid {
            *allowance = UNPAID_COMPARISONS_MAX.min(*allowance + MESSAGE_COMPARISONS);
        }
        let limit = *allowance + *paid + if is_paid { MESSAGE_COMPARISONS } else { 0 };
        let share = limit / (*count).max(1);
        let before = *comparisons;

        left.retain_mut(|(name, subscribers, own)| {
            let charge = |more: usize| {
                *own += more;
                *comparisons += more;
                refuse_if(*comparisons > limit && *own > share, CommandError::NotBrief)
            };
            let is_match = pattern::matches_at_any_cost(name, channel, charge);
            match is_match {
                Ok(false) => {}
                Ok(true) => visit(name, subscribers),
                Err(_) => give_up(subscribers),
            }
            is_match.is_ok()
        });

        if is_paid {
            *paid += MESSAGE_COMPARISONS.min(*comparisons - before);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn only_the_expensive_patterns_are_given_up_when_the_allowance_ends() {
        let expensive = format!("*{}b*", "a".repeat(100)).into_bytes();
        let all = BTreeMap::from([(expensive, "expensive"), (b"other:*".to_vec(), "cheap")]);

        for is_paid in [true, false] {
            // Earlier messages have used up the allowance.
            let mut patterns = Patterns::new(&all);
            patterns.allowance = UNPAID_COMPARISONS_MAX;
            patterns.comparisons = UNPAID_COMPARISONS_MAX;
            patterns.left[0].2 = UNPAID_COMPARISONS_MAX;

            let give_up = |kind: &&str| assert_eq!(*kind, "expensive");
            patterns.visit((&[b'a'; 1000], is_paid), |_, _| {}, give_up);
            assert_eq!(patterns.left.len(), 1 + usize::from(is_paid));
        }
    }
}
