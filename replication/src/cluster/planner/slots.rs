//! Decides which slots move between the groups of a database. `next_step` calls `balance`, which
//! returns at most one move.
//!
//! Each slot has a weight, and slots go from groups above the mean weight to groups below it. A new
//! node therefore receives its share and nothing else moves, as with consistent hashing.
//!
//! ```text
//! weight of a slot = its bytes + 4 KiB
//! source and target are out of balance if  source - target > 5 % of the mean
//! weight to move   = max(min(source - mean, mean - target), 1 % of the mean)
//! ```
//!
//! For example, with groups of 400, 400, 400 and 0 MiB, the mean is 300 MiB, and each of the first
//! three gives 100 MiB to the last.
//!
//! In a *spread* database, only the keys with certain prefixes have slots that can move, and all
//! others stay in the *home* group. Each prefix is balanced by itself. Prefixes differ in their
//! load, so every group must get a part of each.
//!
//! A *surplus* group is no longer needed, and gives up all its slots. A node's *cost* is higher the
//! smaller its disk is (`Scope::cost`).

use std::cmp::Reverse;

use super::{COST_MIN, Scope, Step, holders};
use crate::cluster::{Rule, RuleStage, SLOT_COUNT, SlotSet};
use crate::ids::GroupId;

/// A slot weighs this much more than its data. A small database is thus balanced by the number of
/// slots, which predicts its future load better than its first few keys do.
const EMPTY_SLOT_WEIGHT: u64 = 4 << 10;

/// The most data in one move of several slots. A cancelled move starts again from the beginning.
const MOVE_BYTES_MAX: u64 = 1 << 30;

/// A slot with keys weighs this much more if its rule hashes only one field of the key (see
/// `Rule::until`). Such a slot typically holds a whole job queue, which can be small and busy.
const FIELD_WEIGHT: u64 = 8 << 20;

/// A move of a prefix's slots takes at most this many bytes:
///
/// ```text
/// clamp(bytes of the prefix / PREFIX_MOVES, SMALL_MOVE_BYTES, MOVE_BYTES_MAX)
/// ```
///
/// That is 32 MiB for a prefix of 1 GiB ([`SMALL_MOVE_BYTES`] is 2 MiB). The source and the target
/// can share a disk that is nearly full, and both hold the data for a while.
const PREFIX_MOVES: u64 = 32;
const SMALL_MOVE_BYTES: u64 = 2 << 20;

/// Two groups are in balance if they differ by at most this percentage of the mean weight.
const TOLERANCE_PERCENT: u64 = 5;

/// A move is not made smaller than this percentage of the mean weight.
const MOVE_PERCENT_MIN: u64 = 1;

/// Starts the next move that the database needs.
pub(super) fn balance(scope: &Scope<'_>) -> Option<Step> {
    let reports = &scope.cluster.seen.groups;
    if !scope.all_groups().all(|(id, _)| reports.contains_key(&id)) {
        return None;
    }

    let has_work = scope.is_balanced() || !scope.surplus.is_empty();
    let Some(home) = scope.home else {
        return has_work.then(|| even_out(scope, &Weights::new(scope, None)))?;
    };
    scope.database.rules.list.iter().find_map(|rule| match rule.stage {
        RuleStage::Apart if has_work => even_out(scope, &Weights::new(scope, Some(rule))),
        RuleStage::Returning => bring_home(scope, &Weights::new(scope, Some(rule)), home),
        _ => None,
    })
}

/// Starts a move of some slots of a returning prefix to the home. Requests that combine its keys
/// fail until all slots are back, so this does not wait for a node that is down.
fn bring_home(scope: &Scope<'_>, weights: &Weights<'_>, home: GroupId) -> Option<Step> {
    let sources = scope.groups.keys().filter(|id| !scope.is_moving(**id) && scope.is_idle(home));
    let (_, from) = sources.map(|id| (weights.of_group(*id), *id)).max()?;
    let slots = weights.choose(from, u64::MAX, u64::MAX)?;
    Some(Step::MoveSlots { slots, from, to: home })
}

/// Starts a move out of the home or a surplus group, or from a heavy group to a light one.
fn even_out(scope: &Scope<'_>, weights: &Weights<'_>) -> Option<Step> {
    let shares = shares(scope);
    let mean = weights.mean(shares.iter().map(|(_, percent)| percent).sum())?;

    // Add the part of a full share that a group should not take to its weight, so that all groups
    // can be compared with the same mean. A group with a share of 60 % starts at 0.4 * mean.
    let padded = |(id, percent)| (weights.of_group(id) + mean * (100 - percent) / 100, id);
    let mut staying: Vec<(u64, GroupId)> = shares.into_iter().map(padded).collect();
    staying.sort_unstable();

    let (target_weight, to) = *staying.iter().find(|(_, id)| is_ready(scope, *id))?;
    let deficit = mean.saturating_sub(target_weight);
    let least = mean * MOVE_PERCENT_MIN / 100;
    let tolerance = mean * TOLERANCE_PERCENT / 100;
    let is_lightest = to == staying[0].1;

    // Groups that must be emptied come before any balancing between the others.
    let emptied = scope.surplus.iter().chain(scope.home.iter().filter(|_| scope.is_balanced()));
    let mut surplus = emptied.filter(|id| !weights.slots_of(**id).is_empty());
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

        // The heaviest single slot that may move. Up to half of the gap, the target stays the
        // lighter group. Two queues in one group must be separated even if the target then becomes
        // the heavier one, so they get 3/4. Any slot that weighs less than the gap narrows it, so
        // the moves still come to an end.
        let single_max = if weights.key_weight > 0 { gap / 4 * 3 } else { gap / 2 };
        let slots = weights.choose(*from, amount.max(least), single_max)?;
        Some(Step::MoveSlots { slots, from: *from, to })
    })
}

/// Returns each receiver with the percentage of a full share that it should have.
///
/// Groups of equal size share the work of leading evenly, so a small disk first gets fewer
/// replicas. It must keep the replicas of the groups that it owns, which are `1 / copies` of a
/// normal node's. Only a disk below `1 / copies` of the largest therefore shrinks its groups:
///
/// ```text
/// cost of a group = max(100 * copies, the highest cost among its nodes)
/// share           = max(100 * lowest cost of any group / cost of this group, 10)
/// ```
///
/// With 3 copies, a group on a disk of a sixth of the largest size gets 100 * 300 / 600 = 50 %.
fn shares(scope: &Scope<'_>) -> Vec<(GroupId, u64)> {
    let affordable = COST_MIN * isize::from(scope.database.copies.max(1));
    let cost_of = |id: GroupId| {
        let costs = holders(scope.groups[&id]).map(|node| scope.cost(node));
        costs.fold(affordable, isize::max).unsigned_abs() as u64
    };

    let lowest = receivers(scope).map(cost_of).min().unwrap_or(0);

    // A group whose share is within the tolerance would never get a slot, and `replicas::balance`
    // waits until every group has one.
    receivers(scope)
        .map(|id| (id, (100 * lowest / cost_of(id)).max(2 * TOLERANCE_PERCENT)))
        .collect()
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
    scope.is_idle(group) && !holders(&scope.cluster.map.groups[&group]).any(is_missing)
}

/// The weights of the slots that are balanced together.
struct Weights<'a> {
    scope: &'a Scope<'a>,
    /// All slots of a sharded database, or the block of one prefix.
    slots: SlotSet,
    /// The size of each slot's data.
    bytes: Vec<u64>,
    /// The weight that a slot gains with its first key.
    key_weight: u64,
    move_bytes_max: u64,
}

impl<'a> Weights<'a> {
    fn new(scope: &'a Scope<'a>, rule: Option<&Rule>) -> Self {
        let mut bytes = vec![0; usize::from(SLOT_COUNT)];
        let reports = scope.all_groups().filter_map(|(id, _)| scope.cluster.seen.groups.get(&id));
        // Two groups report a slot that is moving, or that moved between their reports.
        for (slot, size) in reports.flat_map(|report| &report.slot_bytes) {
            if let Some(known) = bytes.get_mut(usize::from(*slot)) {
                // The limit of a tebibyte keeps the sums far from overflowing.
                *known = (*size).clamp(*known, 1 << 40);
            }
        }

        let slots = rule.map_or_else(|| scope.database.slots.assigned(), Rule::slots);
        let total: u64 = slots.iter().map(|slot| bytes[usize::from(slot)]).sum();
        let share = (total / PREFIX_MOVES).clamp(SMALL_MOVE_BYTES, MOVE_BYTES_MAX);
        let move_bytes_max = rule.map_or(MOVE_BYTES_MAX, |_| share);
        let key_weight = rule.filter(|rule| !rule.until.is_empty()).map_or(0, |_| FIELD_WEIGHT);
        Weights { scope, slots, bytes, key_weight, move_bytes_max }
    }

    fn slots_of(&self, group: GroupId) -> SlotSet {
        self.scope.database.slots.slots_of(group).intersection(&self.slots)
    }

    fn of_slot(&self, slot: u16) -> u64 {
        let bytes = self.bytes[usize::from(slot)];
        EMPTY_SLOT_WEIGHT + bytes + if bytes > 0 { self.key_weight } else { 0 }
    }

    fn of(&self, slots: &SlotSet) -> u64 {
        slots.iter().map(|slot| self.of_slot(slot)).sum()
    }

    /// Returns the weight of a full share, `100 * total weight / percent`, where `percent` is the
    /// sum of all shares.
    ///
    /// In a spread database, a single slot can weigh more than that, as a large queue does. Such a
    /// slot gets a group to itself, and both are left out of the mean. The other groups could not
    /// reach a mean that included it, and would approach each other in the smallest moves.
    fn mean(&self, mut percent: u64) -> Option<u64> {
        let mut weights: Vec<u64> = self.slots.iter().map(|slot| self.of_slot(slot)).collect();
        let mut total: u64 = weights.iter().sum();

        if self.scope.home.is_some() {
            weights.sort_unstable();
            while let Some(heaviest) =
                weights.pop_if(|last| percent > 100 && *last > 100 * total / percent)
            {
                total -= heaviest;
                percent -= 100;
            }
        }
        (100 * total).checked_div(percent)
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
        self.of(&slots.intersection(&self.slots))
    }

    /// Chooses slots of `group` that weigh up to `amount`, or else a single slot that weighs up to
    /// `single_max`. Short ranges go first, which keeps the slot table small.
    fn choose(&self, group: GroupId, amount: u64, single_max: u64) -> Option<SlotSet> {
        let mut ranges: Vec<_> = self.slots_of(group).ranges().collect();
        ranges.sort_by_key(|range| (range.len(), Reverse(*range.start())));
        let candidates = ranges.into_iter().flat_map(Iterator::rev);
        let mut chosen = Vec::new();
        let mut weight = 0;
        let mut bytes = 0;
        for slot in candidates.clone() {
            let size = self.bytes[usize::from(slot)];
            if weight + self.of_slot(slot) <= amount && bytes + size <= self.move_bytes_max {
                weight += self.of_slot(slot);
                bytes += size;
                chosen.push(slot);
            } else if 2 * weight > amount || 2 * bytes > self.move_bytes_max {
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
