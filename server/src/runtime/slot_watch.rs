//! Reports a group that serves slots which the cluster map gives to another.
//!
//! That happens if `cluster recover` has lost the entries in which the group handed them over.
//! Clients then get other answers from its nodes than from those of the owner.

use std::time::Duration;

use strandline_node::GroupId;
use strandline_node::platform::clock::Instant;
use strandline_replication::cluster::{SlotMove, SlotSet, SlotTable};

use crate::core::{Core, Store};

/// A difference is logged each time that it has lasted this long. A node's copy of the map can be
/// behind its groups for a moment.
const PERIOD: Duration = Duration::from_secs(30);

/// Compares the slots of one group with the map.
#[derive(Default)]
pub(super) struct SlotWatch {
    /// When the difference began, or was last logged.
    since: Option<Instant>,
}

impl SlotWatch {
    pub(super) fn check(&mut self, core: &Core, store: &Store) {
        let routing = core.routing();
        // A follower may only be behind.
        let database = routing.database(store.database()).filter(|_| store.is_leader());
        let stray = database.zip(store.redis().slots.ownership()).map(|(database, ownership)| {
            stray_slots(store.id(), &ownership.open, &database.slots, &database.moves)
        });

        let Some(stray) = stray.filter(|stray| !stray.is_empty()) else {
            self.since = None;
            return;
        };
        if self.since.get_or_insert_with(Instant::now).elapsed() >= PERIOD {
            self.since = None;
            tracing::error!(
                group = %store.id(),
                slots = ?stray.ranges().collect::<Vec<_>>(),
                "this group serves slots that belong to another, so their keys have two copies that \
                 can differ; `cluster recover` has probably lost a slot move, so stop the writes to \
                 them, and restore a backup or copy the data to a new cluster"
            );
        }
    }
}

/// Returns the `open` slots of `group` that belong to another one and are not moving.
fn stray_slots(group: GroupId, open: &SlotSet, table: &SlotTable, moves: &[SlotMove]) -> SlotSet {
    let foreign = open.intersection(&table.assigned()).difference(&table.slots_of(group));
    moves.iter().fold(foreign, |stray, order| stray.difference(&order.slots))
}

#[cfg(test)]
mod tests {
    use strandline_replication::cluster::MoveIntent;

    use super::*;

    #[test]
    fn an_open_slot_is_stray_if_another_group_owns_it_and_it_is_not_moving() {
        let [own, other] = [1, 2].map(GroupId);
        let mut table = SlotTable::single(own);
        table.assign(&SlotSet::range(10..=29), other);
        let slots = SlotSet::range(10..=14);
        let order = SlotMove { id: 1, slots, from: other, to: own, intent: MoveIntent::Cancelled };

        let stray = stray_slots(own, &SlotSet::range(0..=19), &table, &[order]);
        assert_eq!(stray, SlotSet::range(15..=19));
    }
}
