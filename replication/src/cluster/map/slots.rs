//! Sets of hash slots, and the table that gives each slot to a group. Both store sorted ranges.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::group_ids;
use crate::ids::GroupId;

/// The number of hash slots, as in Redis Cluster.
pub const SLOT_COUNT: u16 = 1 << 14;

/// A set of slots. Numbers from [`SLOT_COUNT`] upwards are never members.
///
/// ```
/// use strandline_replication::cluster::SlotSet;
///
/// let slots = SlotSet::range(0..=99).difference(&SlotSet::from_iter([7, 99]));
/// assert_eq!((slots.len(), slots.to_string()), (98, "0-6,8-98".to_owned()));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(from = "Vec<(u16, u16)>")]
pub struct SlotSet(
    /// The first and last slot of each range, in order. Ranges neither overlap nor touch.
    Vec<(u16, u16)>,
);

impl SlotSet {
    /// Returns the set of all slots.
    pub fn all() -> SlotSet {
        Self::range(0..=SLOT_COUNT - 1)
    }

    /// Returns the set of the slots in `range`.
    pub fn range(range: RangeInclusive<u16>) -> SlotSet {
        Self::from_ranges([range])
    }

    /// Returns the union of `ranges`, which may overlap and be in any order.
    pub fn from_ranges(ranges: impl IntoIterator<Item = RangeInclusive<u16>>) -> SlotSet {
        Self::from(ranges.into_iter().map(RangeInclusive::into_inner).collect::<Vec<_>>())
    }

    /// Whether `slot` is in the set.
    pub fn contains(&self, slot: u16) -> bool {
        let at = self.0.partition_point(|(_, last)| *last < slot);
        self.0.get(at).is_some_and(|(first, _)| *first <= slot)
    }

    /// The number of slots.
    pub fn len(&self) -> usize {
        self.0.iter().map(|(first, last)| usize::from(last - first) + 1).sum()
    }

    /// Whether the set has no slots.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the maximal ranges, in order.
    pub fn ranges(&self) -> impl DoubleEndedIterator<Item = RangeInclusive<u16>> + '_ {
        self.0.iter().map(|(first, last)| *first..=*last)
    }

    /// Returns the slots, in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = u16> + '_ {
        self.ranges().flatten()
    }

    /// Returns the slots that are in either set.
    #[must_use]
    pub fn union(&self, other: &SlotSet) -> SlotSet {
        Self::from_ranges(self.ranges().chain(other.ranges()))
    }

    /// Returns the slots that are not in this set.
    #[must_use]
    pub fn complement(&self) -> SlotSet {
        let starts = [0].into_iter().chain(self.0.iter().map(|(_, last)| last + 1));
        let ends = self.0.iter().map(|(first, _)| *first).chain([SLOT_COUNT]);
        let gaps = starts.zip(ends).filter(|(start, end)| start < end);
        SlotSet(gaps.map(|(start, end)| (start, end - 1)).collect())
    }

    /// Returns the slots that are in this set and not in `other`.
    #[must_use]
    pub fn difference(&self, other: &SlotSet) -> SlotSet {
        self.complement().union(other).complement()
    }

    /// Returns the slots that are in both sets.
    #[must_use]
    pub fn intersection(&self, other: &SlotSet) -> SlotSet {
        self.difference(&other.complement())
    }

    /// Whether every slot of this set is in `other`.
    pub fn is_subset(&self, other: &SlotSet) -> bool {
        self.difference(other).is_empty()
    }

    /// Whether the sets have no slot in common.
    pub fn is_disjoint(&self, other: &SlotSet) -> bool {
        self.intersection(other).is_empty()
    }
}

impl From<Vec<(u16, u16)>> for SlotSet {
    /// Takes the first and last slot of each range.
    fn from(mut ranges: Vec<(u16, u16)>) -> SlotSet {
        for (_, last) in &mut ranges {
            *last = (*last).min(SLOT_COUNT - 1);
        }
        ranges.retain(|(first, last)| first <= last);
        ranges.sort_unstable();
        ranges.dedup_by(|next, kept| {
            let touches = next.0 <= kept.1 + 1;
            if touches {
                kept.1 = kept.1.max(next.1);
            }
            touches
        });
        SlotSet(ranges)
    }
}

impl FromIterator<u16> for SlotSet {
    fn from_iter<I: IntoIterator<Item = u16>>(slots: I) -> SlotSet {
        Self::from_ranges(slots.into_iter().map(|slot| slot..=slot))
    }
}

impl fmt::Display for SlotSet {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (first, last)) in self.0.iter().enumerate() {
            write!(out, "{}{first}", if at == 0 { "" } else { "," })?;
            if first != last {
                write!(out, "-{last}")?;
            }
        }
        Ok(())
    }
}

/// Gives each slot to at most one group.
///
/// ```
/// use strandline_replication::cluster::{SlotSet, SlotTable};
/// use strandline_replication::group::GroupId;
///
/// let mut table = SlotTable::single(GroupId(1));
/// table.assign(&SlotSet::range(100..=199), GroupId(2));
/// assert_eq!(table.owner(150), Some(GroupId(2)));
/// assert_eq!(table.slots_of(GroupId(1)).to_string(), "0-99,200-16383");
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotTable(
    /// Sorted, without overlaps. Runs of the same group do not touch.
    Vec<Run>,
);

/// A range of slots of one group, including `last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Run {
    first: u16,
    last: u16,
    #[serde(with = "group_ids::GroupIdField")]
    group: GroupId,
}

impl SlotTable {
    /// Returns the table that gives all slots to `group`.
    pub fn single(group: GroupId) -> SlotTable {
        SlotTable(vec![Run { first: 0, last: SLOT_COUNT - 1, group }])
    }

    /// Returns the group that has `slot`.
    pub fn owner(&self, slot: u16) -> Option<GroupId> {
        let run = self.0.get(self.0.partition_point(|run| run.last < slot))?;
        (run.first <= slot).then_some(run.group)
    }

    /// Returns the maximal ranges with their groups, in order.
    pub fn ranges(&self) -> impl Iterator<Item = (RangeInclusive<u16>, GroupId)> + '_ {
        self.0.iter().map(|run| (run.first..=run.last, run.group))
    }

    /// Returns the slots of `group`.
    pub fn slots_of(&self, group: GroupId) -> SlotSet {
        let own = self.ranges().filter(|(_, owner)| *owner == group);
        SlotSet::from_ranges(own.map(|(range, _)| range))
    }

    /// Returns the slots that have a group.
    pub fn assigned(&self) -> SlotSet {
        SlotSet::from_ranges(self.ranges().map(|(range, _)| range))
    }

    /// Returns the groups that have slots.
    pub fn groups(&self) -> BTreeSet<GroupId> {
        self.0.iter().map(|run| run.group).collect()
    }

    /// Gives `slots` to `owner`, whichever groups had them before.
    pub fn assign(&mut self, slots: &SlotSet, owner: GroupId) {
        let mut groups = self.groups();
        groups.insert(owner);
        let mut runs = Vec::new();
        for group in groups {
            let before = self.slots_of(group);
            let after = if group == owner { before.union(slots) } else { before.difference(slots) };
            runs.extend(after.0.into_iter().map(|(first, last)| Run { first, last, group }));
        }
        runs.sort_unstable_by_key(|run| run.first);
        self.0 = runs;
    }
}

#[cfg(test)]
mod tests {
    use strandline_disk::simulated::Random;

    use super::*;

    fn random_set(random: &mut Random) -> SlotSet {
        // The slots cluster at both ends, where mistakes by one would show.
        let mut slot = || [0, SLOT_COUNT - 8][random.index(2)] + random.below(10) as u16;
        (0..8).map(|_| slot()).collect()
    }

    #[test]
    fn sets_and_tables_agree_with_a_plain_model() {
        let mut random = Random::new(1);
        let (mut table, mut owners) = (SlotTable::default(), std::collections::BTreeMap::new());
        for _ in 0..200 {
            let (one, other) = (random_set(&mut random), random_set(&mut random));
            let (left, right): (BTreeSet<u16>, BTreeSet<u16>) =
                (one.iter().collect(), other.iter().collect());
            assert_eq!(one.union(&other), (&left | &right).into_iter().collect());
            assert_eq!(one.difference(&other), (&left - &right).into_iter().collect());
            assert_eq!(one.intersection(&other), (&left & &right).into_iter().collect());
            assert_eq!(one.len() + one.complement().len(), usize::from(SLOT_COUNT));

            let owner = GroupId(1 + random.below(3));
            table.assign(&one, owner);
            owners.extend(one.iter().map(|slot| (slot, owner)));
            for slot in (0..12).chain(SLOT_COUNT - 12..SLOT_COUNT + 2) {
                assert_eq!(one.contains(slot), left.contains(&slot));
                assert_eq!(table.owner(slot), owners.get(&slot).copied());
            }
        }
    }
}
