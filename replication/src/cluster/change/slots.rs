//! Starts, cancels and ends slot moves. The logs of the two groups decide a move's outcome, and the
//! map only records it.
//!
//! The planner or an operator queues a move in the cluster map. The leader of the source group
//! carries out its moves one at a time, and reports each outcome with `MapChange::EndMove`. A move
//! with the intent `Once` is dropped if it fails. A `Promised` move is queued again, because a
//! client has already been told that the slots will move.

use strandline_disk::canary;

use super::databases::database_mut;
use super::{MapError, invalid};
use crate::cluster::{ClusterMap, Database, MoveIntent, RuleStage, SlotMove, SlotSet};
use crate::ids::GroupId;

/// The most moves that one database can have in the map.
const MOVES_MAX: usize = 1024;

/// Queues a move with the intent `Once` or `Promised`, unless the map already has it.
pub(super) fn start(
    map: &mut ClusterMap,
    slots: &SlotSet,
    from: GroupId,
    to: GroupId,
    intent: MoveIntent,
) -> Result<(), MapError> {
    let order = SlotMove { id: map.version, slots: slots.clone(), from, to, intent };
    let database = database_of(map, &order)?;
    let is_promise = intent == MoveIntent::Promised;
    database.is_balanced &= !is_promise;

    let is_alike = |other: &SlotMove| (other.from, other.to, other.intent) == (from, to, intent);
    let is_repeated = |other: &SlotMove| match intent {
        MoveIntent::Promised => is_alike(other) && slots.is_subset(&other.slots),
        _ => (&other.slots, other.from, other.to) == (slots, from, to),
    };
    if database.moves.iter().any(is_repeated) || !is_needed(database, &order)? {
        return Ok(());
    }

    // Try to add promised slots to a waiting move between the same groups. The source's first move
    // is skipped, because it may have begun, and a move copies only the slots with which it began.
    // A move that is not first now has not been first in any version, so it has not begun.
    let begun = usize::from(!canary!("cluster/running-move-extended"));
    let mut waiting = database.moves.iter_mut().filter(|other| other.from == from).skip(begun);
    if let Some(batch) = waiting.find(|other| is_promise && is_alike(other)) {
        batch.slots = batch.slots.union(slots);
        return Ok(());
    }

    if database.moves.len() >= MOVES_MAX {
        return invalid(format!("the database already has {MOVES_MAX} moves; wait for them"));
    }
    debug_assert!(database.moves.iter().all(|other| other.id <= order.id), "moves are in order");
    database.moves.push(order);
    Ok(())
}

/// Returns the database that has both groups of `order`, provided that it lets those slots move.
fn database_of<'a>(
    map: &'a mut ClusterMap,
    order: &SlotMove,
) -> Result<&'a mut Database, MapError> {
    let SlotMove { from, to, .. } = *order;
    let name = map.plan_mut(from)?.database.clone();
    if map.plan_mut(to)?.database != name {
        return invalid(format!("groups {from} and {to} belong to different databases"));
    }

    let database = database_mut(map, &name)?;
    if !database.is_divided() {
        return invalid(format!("database {name} is not sharded"));
    }

    let may_move = database.is_sharded
        || database.home() == Some(to)
        || order.slots.is_subset(&database.rules.slots_in(RuleStage::Apart));
    if !may_move {
        return invalid(format!("slots {} do not all belong to spread prefixes", order.slots));
    }
    Ok(database)
}

/// Checks that `order` is possible. Returns false if its target has the slots already.
fn is_needed(database: &Database, order: &SlotMove) -> Result<bool, MapError> {
    let SlotMove { slots, from, to, .. } = order;
    if let Some(other) = database.moves.iter().find(|other| !other.slots.is_disjoint(slots)) {
        let busy = other.slots.intersection(slots);
        let id = other.id;
        return invalid(format!("slots {busy} are part of move {id}; wait for it, or cancel it"));
    }
    if slots.is_subset(&database.slots.slots_of(*to)) {
        return Ok(false);
    }

    let foreign = slots.difference(&database.slots.slots_of(*from));
    if !foreign.is_empty() {
        return invalid(format!("slots {foreign} do not belong to group {from}"));
    }
    Ok(true)
}

pub(super) fn cancel(map: &mut ClusterMap, id: u64) {
    let moves = map.databases.values_mut().flat_map(|database| &mut database.moves);
    for slot_move in moves.filter(|slot_move| slot_move.id == id) {
        slot_move.intent = MoveIntent::Cancelled;
    }
}

pub(super) fn end(map: &mut ClusterMap, id: u64, has_moved: bool) {
    for database in map.databases.values_mut() {
        let Some(at) = database.moves.iter().position(|one| one.id == id) else { continue };
        let ended = database.moves.remove(at);
        if has_moved {
            database.slots.assign(&ended.slots, ended.to);
        } else if ended.intent == MoveIntent::Promised {
            // Both logs have recorded the outcome under the old id, so the next attempt needs a new
            // one.
            database.moves.push(SlotMove { id: map.version, ..ended });
        }
    }
}

impl ClusterMap {
    /// Returns the slot moves of all databases.
    pub fn moves(&self) -> impl Iterator<Item = &SlotMove> {
        self.databases.values().flat_map(|database| &database.moves)
    }

    /// Returns the move that `group` must carry out next. A group's moves run one at a time, in the
    /// order of their ids.
    pub fn next_move_from(&self, group: GroupId) -> Option<&SlotMove> {
        self.moves().filter(|one| one.from == group).min_by_key(|one| one.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::nodes::numbered;
    use crate::cluster::{DEFAULT_DATABASE, MapChange};

    #[test]
    fn slots_change_their_group_only_when_a_move_has_succeeded() {
        let first = ClusterMap::founding_sharded(&numbered(3), 3);
        let start = |last, from, to| MapChange::StartMove {
            slots: SlotSet::range(0..=last),
            from: GroupId(from),
            to: GroupId(to),
        };
        for bad in [start(9, 2, 3), start(9999, 1, 3), start(9, 1, 4)] {
            assert!(first.apply(&bad).is_err(), "{bad:?}");
        }
        let moving = first.apply(&start(9, 1, 2)).unwrap().unwrap();
        assert_eq!(moving.apply(&start(9, 1, 2)), Ok(None));
        assert!(moving.apply(&start(3, 1, 3)).is_err());
        let id = moving.next_move_from(GroupId(1)).unwrap().id;
        let cancelled = moving.apply(&MapChange::CancelMove(id)).unwrap().unwrap();
        for (has_moved, owner) in [(false, 1), (true, 2)] {
            let ended = cancelled.apply(&MapChange::EndMove { id, has_moved }).unwrap().unwrap();
            assert_eq!(ended.databases[DEFAULT_DATABASE].slots.owner(9), Some(GroupId(owner)));
            assert_eq!(ended.apply(&MapChange::EndMove { id, has_moved }), Ok(None));
        }
    }

    #[test]
    fn promised_slots_join_a_waiting_move_and_stay_queued_until_they_move_or_are_cancelled() {
        let mut map = ClusterMap::founding_sharded(&numbered(3), 3);
        let promise = |slot, to| MapChange::PromiseMove {
            slots: SlotSet::range(slot..=slot),
            from: GroupId(1),
            to: GroupId(to),
        };
        let end = |id, has_moved| MapChange::EndMove { id, has_moved };

        // Each queued move is written as `id:slots`. Its id is the version of the map that queued
        // it.
        for (change, expected) in [
            (promise(0, 2), "2:0"),
            (promise(1, 2), "2:0 3:1"),
            (promise(2, 2), "2:0 3:1-2"),
            (promise(3, 3), "2:0 3:1-2 5:3"),
            (end(2, false), "3:1-2 5:3 6:0"),
            (promise(4, 2), "3:1-2 5:3 6:0,4"),
            (MapChange::CancelMove(6), "3:1-2 5:3 6:0,4"),
            (promise(5, 2), "3:1-2 5:3 6:0,4 9:5"),
            (end(3, true), "5:3 6:0,4 9:5"),
            (end(6, false), "5:3 9:5"),
        ] {
            map = map.apply(&change).unwrap().unwrap();
            let moves: Vec<_> =
                map.moves().map(|one| format!("{}:{}", one.id, one.slots)).collect();
            assert_eq!(moves.join(" "), expected, "{change:?}");
            assert_eq!(map.apply(&change), Ok(None), "{change:?}");
        }
        assert!(map.apply(&promise(5, 3)).is_err());
        assert!(!map.databases[DEFAULT_DATABASE].is_balanced);
    }
}
