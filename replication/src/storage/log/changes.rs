//! What the log says about changes of membership that are not known to be applied.

use super::Log;
use crate::state::membership::MembershipEntry;
use crate::{HardState, Membership, MembershipChange, ReplicaId};

impl Log {
    /// Whether this entry changes the membership and is not known to be applied.
    pub(crate) fn is_membership(&self, index: u64) -> bool {
        self.memberships.contains_key(&index)
    }

    /// Whether entries that are not known to be applied change the members.
    pub(crate) fn has_membership_entries(&self) -> bool {
        !self.memberships.is_empty()
    }

    /// Whether members change by an entry that is not known to be applied; that the first ones are named changes nothing.
    pub(crate) fn has_unapplied_change(&self) -> bool {
        self.memberships.values().any(|entry| matches!(entry, MembershipEntry::Change(_)))
    }

    /// The newest entry up to this one that changes the members and is not known to be applied.
    pub(crate) fn newest_change(&self, last: u64) -> Option<u64> {
        let mut changes = self.memberships.range(..=last).rev();
        changes
            .find(|(_, entry)| matches!(entry, MembershipEntry::Change(_)))
            .map(|(index, _)| *index)
    }

    /// The first members, if the log still says who they were.
    pub(crate) fn initial_members(&self) -> Option<Membership> {
        self.memberships.values().find_map(|entry| match entry {
            MembershipEntry::Initial(members) => Some(Membership::new(members)),
            MembershipEntry::Change(_) => None,
        })
    }

    /// The members when all of the log is applied.
    pub(crate) fn latest_membership(&self, applied: &Membership) -> Membership {
        let mut members = applied.clone();
        for entry in self.memberships.values() {
            match entry {
                MembershipEntry::Initial(first) if members.members.is_empty() => {
                    members = Membership::new(first);
                }
                MembershipEntry::Initial(_) => {}
                MembershipEntry::Change(changes) => members.apply(changes),
            }
        }
        members
    }

    /// Whom changes make voters that are not known to be applied.
    pub(crate) fn future_voters(&self) -> impl Iterator<Item = ReplicaId> {
        let changes = self.memberships.values().filter_map(|entry| match entry {
            MembershipEntry::Change(changes) => Some(changes),
            MembershipEntry::Initial(_) => None,
        });
        changes.flatten().filter_map(|change| match change {
            MembershipChange::Set(member) if member.role.votes() => Some(member.id),
            _ => None,
        })
    }

    /// Up to here entries are known to be committed: by what was saved when members changed, and by the log itself,
    /// for nothing but the first entry of a term is proposed behind a change of membership that is not applied.
    pub(crate) fn proven_committed(&self, hard: &HardState) -> Option<u64> {
        if self.has_holes {
            return None;
        }
        let is_there = |term| HardState::truncate_term(term) == hard.committed_in;
        let saved = self.term(hard.committed.0).is_some_and(is_there).then_some(hard.committed.0);
        let is_change = |entry: &MembershipEntry| matches!(entry, MembershipEntry::Change(_));
        let changes = self.memberships.iter().rev().filter(|(_, entry)| is_change(entry));
        let is_followed = |index: &u64| self.terms.has_pair_from(*index, self.last);
        saved.max(changes.map(|(index, _)| *index).find(is_followed))
    }
}
