//! Queries about the membership entries in the log that are not yet applied.
//!
//! A membership takes effect only when its entry is applied. The replica uses these queries to hold
//! proposals back during a change, and to find out after a restart which changes it must apply
//! before it may campaign. `raft/membership.rs` explains why that is needed.

use super::Log;
use crate::raft::membership::MembershipEntry;
use crate::{HardState, Membership};

impl Log {
    /// Whether the entry at `index` is an unapplied membership entry.
    pub(crate) fn is_membership(&self, index: u64) -> bool {
        self.memberships.contains_key(&index)
    }

    /// Whether any membership entry is unapplied, including the list of initial members.
    pub(crate) fn has_membership_entries(&self) -> bool {
        !self.memberships.is_empty()
    }

    /// Whether any membership change is unapplied. The list of initial members is not a change.
    pub(crate) fn has_unapplied_change(&self) -> bool {
        self.changes(u64::MAX).next().is_some()
    }

    /// The indexes of the unapplied membership changes up to `last`, newest first.
    pub(crate) fn changes(&self, last: u64) -> impl Iterator<Item = u64> {
        let entries = self.memberships.range(..=last).rev();
        let changes = entries.filter(|(_, entry)| matches!(entry, MembershipEntry::Change(_)));
        changes.map(|(index, _)| *index)
    }

    /// The initial members, if the entry that lists them is unapplied.
    pub(crate) fn initial_members(&self) -> Option<Membership> {
        self.memberships.values().find_map(|entry| match entry {
            MembershipEntry::Initial(members) => Some(Membership::new(members)),
            MembershipEntry::Change(_) | MembershipEntry::Forced(_) => None,
        })
    }

    /// The highest index that is provably committed without asking a leader.
    ///
    /// There are two proofs:
    ///
    /// - The hard state records a committed index, and the log still has that entry.
    /// - Two adjacent entries at or after a membership change have the same term. While a change is
    ///   unapplied, a leader proposes nothing except the first entry of its term. The leader of the
    ///   second entry had therefore applied the change, so the change is committed.
    ///
    /// For example, a change at index 7 in term 2 is proven by an entry 8 of term 2. An entry 8 of
    /// term 3 proves nothing, unless entry 9 has term 3 too.
    pub(crate) fn proven_committed(&self, hard: &HardState) -> Option<u64> {
        if self.has_holes {
            return None;
        }
        let is_there = |term| term == hard.committed_in.0;
        let saved = self.term(hard.committed.0).is_some_and(is_there).then_some(hard.committed.0);
        let is_followed = |index: &u64| self.terms.has_pair_from(*index, self.last);
        saved.max(self.changes(u64::MAX).find(is_followed))
    }
}
