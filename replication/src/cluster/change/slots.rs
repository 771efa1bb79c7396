//! Starts, cancels and ends slot moves. The logs of the two groups decide a move's outcome, and the
//! map only records it.

use super::MapError;
use super::databases::database_mut;
use crate::cluster::{ClusterMap, SlotMove, SlotSet};
use crate::group::GroupId;

/// The most moves that one database can have in the map.
const MOVES_MAX: usize = 1024;

pub(super) fn start(
    map: &mut ClusterMap,
    slots: &SlotSet,
    from: GroupId,
    to: GroupId,
) -> Result<(), MapError> {
    let invalid = |reason: String| Err(MapError::Invalid(reason));
    let (name, id) = (map.plan_mut(from)?.database.clone(), map.version);
    if map.plan_mut(to)?.database != name {
        return invalid(format!("groups {from} and {to} belong to different databases"));
    }
    let database = database_mut(map, &name)?;
    if !database.is_sharded {
        return invalid(format!("database {name} is not sharded"));
    }
    if let Some(other) = database.moves.iter().find(|other| !other.slots.is_disjoint(slots)) {
        if (&other.slots, other.from, other.to) == (slots, from, to) {
            return Ok(());
        }
        let (busy, id) = (other.slots.intersection(slots), other.id);
        return invalid(format!("slots {busy} are part of move {id}; wait for it, or cancel it"));
    }
    if slots.is_subset(&database.slots.slots_of(to)) {
        return Ok(());
    }
    let foreign = slots.difference(&database.slots.slots_of(from));
    if !foreign.is_empty() {
        return invalid(format!("slots {foreign} do not belong to group {from}"));
    }
    if database.moves.len() >= MOVES_MAX {
        return invalid(format!("database {name} already has {MOVES_MAX} moves; wait for them"));
    }
    database.moves.push(SlotMove { id, slots: slots.clone(), from, to, is_cancelled: false });
    Ok(())
}

pub(super) fn cancel(map: &mut ClusterMap, id: u64) {
    let moves = map.databases.values_mut().flat_map(|database| &mut database.moves);
    moves.filter(|one| one.id == id).for_each(|one| one.is_cancelled = true);
}

pub(super) fn end(map: &mut ClusterMap, id: u64, has_moved: bool) {
    for database in map.databases.values_mut() {
        let Some(at) = database.moves.iter().position(|one| one.id == id) else { continue };
        let ended = database.moves.remove(at);
        if has_moved {
            database.slots.assign(&ended.slots, ended.to);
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
    use crate::cluster::{DEFAULT_DATABASE, MapChange};
    use crate::group::NodeList;

    #[test]
    fn slots_change_their_group_only_when_a_move_has_succeeded() {
        let nodes = NodeList::parse_peers(1, "1=a:1,2=b:1,3=c:1").unwrap();
        let first = ClusterMap::founding_sharded(&nodes, 3);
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
}
