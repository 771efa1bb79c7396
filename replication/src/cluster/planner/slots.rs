//! Decides which slots move between the groups of a sharded database.
//!
//! Each slot has a weight, and slots go from groups above the mean weight to groups below it. A new
//! node therefore receives its share and nothing else moves, as with consistent hashing.

use std::cmp::Reverse;

use super::{Scope, Step};
use crate::cluster::{SLOT_COUNT, SlotSet};
use crate::ids::GroupId;

/// A slot weighs this much more than its data. A small database is thus balanced by the number of
/// slots, which predicts its future load better than its first few keys do.
const EMPTY_SLOT_WEIGHT: u64 = 4 << 10;

/// The most data in one move of several slots. A cancelled move starts again from the beginning.
const MOVE_BYTES_MAX: u64 = 1 << 30;

/// Two groups are in balance if they differ by at most this percentage of the mean weight.
const TOLERANCE_PERCENT: u64 = 5;

/// A move is not made smaller than this percentage of the mean weight.
const MOVE_PERCENT_MIN: u64 = 1;

/// Starts a move out of a surplus group, or from a heavy group to a light one.
pub(super) fn balance(scope: &Scope<'_>) -> Option<Step> {
    let reports = &scope.cluster.seen.groups;
    let has_work = scope.is_balanced() || !scope.surplus.is_empty();
    if !has_work || !scope.groups.keys().all(|id| reports.contains_key(id)) {
        return None;
    }
    let weights = Weights::new(scope);
    let mut staying: Vec<(u64, GroupId)> =
        receivers(scope).map(|id| (weights.of_group(id), id)).collect();
    staying.sort_unstable();
    let total = weights.of(&scope.database.slots.assigned());
    let mean = total.checked_div(staying.len() as u64)?;
    let (target_weight, to) = *staying.iter().find(|(_, id)| is_ready(scope, *id))?;
    let deficit = mean.saturating_sub(target_weight);
    let least = mean * MOVE_PERCENT_MIN / 100;
    let tolerance = mean * TOLERANCE_PERCENT / 100;
    let is_lightest = to == staying[0].1;

    let mut surplus = scope.surplus.iter().filter(|id| scope.occupied.contains(id));
    if surplus.clone().next().is_some() {
        let from = *surplus.find(|id| !scope.is_moving(**id))?;
        // A small remainder is not worth another move.
        let is_last = weights.of_group(from) <= deficit + least;
        let amount = if is_last { deficit + least } else { deficit.max(least) };
        let slots = weights.choose(from, amount, u64::MAX)?;
        let step = Step::MoveSlots { slots, from, to };
        return (is_lightest || deficit > tolerance / 2).then_some(step);
    }

    // While some groups are busy, a move between two others may have to be undone later, unless one
    // is clearly above the mean and the other clearly below.
    let is_quiet = staying.iter().all(|(_, id)| is_ready(scope, *id));
    staying.iter().rev().filter(|_| scope.is_balanced()).find_map(|(weight, from)| {
        let gap = weight.saturating_sub(target_weight);
        let amount = weight.saturating_sub(mean).min(deficit);
        if gap <= tolerance || !scope.is_idle(*from) || !is_quiet && amount <= tolerance / 2 {
            return None;
        }
        let slots = weights.choose(*from, amount.max(least), gap / 2)?;
        Some(Step::MoveSlots { slots, from: *from, to })
    })
}

/// The groups that share the slots. Where the operator assigns them, an empty group stays empty if
/// there is another choice.
fn receivers<'a>(scope: &'a Scope<'_>) -> impl Iterator<Item = GroupId> + 'a {
    let staying = scope.groups.keys().copied().filter(|id| !scope.surplus.contains(id));
    let takes_all = scope.is_balanced() || !staying.clone().any(|id| scope.occupied.contains(&id));
    staying.filter(move |id| takes_all || scope.occupied.contains(id))
}

/// Whether slots can move to the group without losing a copy.
fn is_ready(scope: &Scope<'_>, group: GroupId) -> bool {
    let is_missing = |node| !scope.cluster.is_running(node) && !scope.cluster.is_lost(node);
    scope.is_idle(group) && !super::holders(scope.groups[&group]).any(is_missing)
}

/// The weights of a database's slots.
struct Weights<'a> {
    scope: &'a Scope<'a>,
    /// The size of each slot's data.
    bytes: Vec<u64>,
}

impl<'a> Weights<'a> {
    fn new(scope: &'a Scope<'a>) -> Self {
        let mut bytes = vec![0; usize::from(SLOT_COUNT)];
        let reports = scope.groups.keys().filter_map(|id| scope.cluster.seen.groups.get(id));
        // Two groups report a slot that is moving, or that moved between their reports.
        for (slot, size) in reports.flat_map(|report| &report.slot_bytes) {
            if let Some(known) = bytes.get_mut(usize::from(*slot)) {
                // The limit of a tebibyte keeps the sums far from overflowing.
                *known = (*size).clamp(*known, 1 << 40);
            }
        }
        Weights { scope, bytes }
    }

    fn of_slot(&self, slot: u16) -> u64 {
        EMPTY_SLOT_WEIGHT + self.bytes[usize::from(slot)]
    }

    fn of(&self, slots: &SlotSet) -> u64 {
        slots.iter().map(|slot| self.of_slot(slot)).sum()
    }

    /// The weight that the group will have when the current moves have ended.
    fn of_group(&self, group: GroupId) -> u64 {
        let database = self.scope.database;
        let mut slots = database.slots.slots_of(group);
        for moving in &database.moves {
            if moving.to == group {
                slots = slots.union(&moving.slots);
            } else if moving.from == group {
                slots = slots.difference(&moving.slots);
            }
        }
        self.of(&slots)
    }

    /// Chooses slots of `group` that weigh up to `amount`, or else a single slot that weighs up to
    /// `single_max`. Short ranges go first, which keeps the slot table small.
    fn choose(&self, group: GroupId, amount: u64, single_max: u64) -> Option<SlotSet> {
        let mut ranges: Vec<_> = self.scope.database.slots.slots_of(group).ranges().collect();
        ranges.sort_by_key(|range| (range.len(), Reverse(*range.start())));
        let candidates = ranges.into_iter().flat_map(Iterator::rev);
        let mut chosen = Vec::new();
        let mut weight = 0;
        let mut bytes = 0;
        for slot in candidates.clone() {
            let size = self.bytes[usize::from(slot)];
            if weight + self.of_slot(slot) <= amount && bytes + size <= MOVE_BYTES_MAX {
                weight += self.of_slot(slot);
                bytes += size;
                chosen.push(slot);
            } else if 2 * weight > amount || 2 * bytes > MOVE_BYTES_MAX {
                // Filling the rest with scattered small slots would fragment the table.
                break;
            }
        }
        if chosen.is_empty() {
            let lightest = candidates.min_by_key(|slot| self.of_slot(*slot));
            chosen.push(lightest.filter(|slot| self.of_slot(*slot) <= single_max)?);
        }
        Some(chosen.into_iter().collect())
    }
}
