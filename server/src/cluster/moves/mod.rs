//! Moves slots between the groups of a database that is sharded or has spread prefixes.
//!
//! The cluster map lists the moves, whether the planner or an operator has asked for them. The
//! `driver` runs a [`SlotManager`](strandline_redis::moves::SlotManager) for each group that this
//! node leads, which carries them out.

pub(crate) mod command;
mod driver;
mod libraries;
mod pacing;

use std::sync::Arc;

use strandline_node::{GroupId, Node};
use strandline_replication::cluster::{
    ClusterMap, Database, MapChange, MoveIntent, SlotMove, SlotSet,
};

use crate::core::Core;

pub use command::{InvalidSlots, parse_slots};
pub(crate) use driver::start;

/// The most data that a group may have promised and not yet moved before clients have to wait. A
/// tool that promises one slot after another therefore ends shortly before the last move does.
const PROMISED_BYTES_MAX: u64 = 4 << 20;

/// Moves slots of a database to the group `to`, and waits until that is done. Dropping the future
/// does not cancel the move.
///
/// # Errors
///
/// The reason, without an error code, if the move could not be started or was cancelled.
pub(crate) async fn move_slots(
    node: &Node,
    database: &str,
    slots: SlotSet,
    to: GroupId,
) -> Result<(), String> {
    let ids = start_moves(node, database, &slots, to).await?;
    let mut maps = node.watch_map();
    loop {
        let map = node.map().ok_or(NO_MAP)?;
        if ids.iter().all(|id| *id <= map.version && map.moves().all(|one| one.id != *id)) {
            let left = slots.difference(&database_in(&map, database)?.slots.slots_of(to));
            return if left.is_empty() {
                Ok(())
            } else {
                Err(format!("the move of slots {left} was cancelled; repeat the command"))
            };
        }
        maps.changed().await.map_err(|_| "the node is shutting down")?;
    }
}

/// Makes a node take part in automatic repair and balancing. Its planner gets the server's zone and
/// the sizes of its slots.
pub(crate) fn start_planner(core: &Arc<Core>, node: &Node) -> strandline_node::Result<()> {
    let zone = core.config().zone.clone();
    let core = Arc::downgrade(core);
    node.start_planner(zone, move |group| {
        let store = core.upgrade().and_then(|core| core.store(group));
        let usages = store.map(|store| store.redis().slots.usages()).unwrap_or_default();
        usages.into_iter().map(|(slot, usage)| (slot, usage.bytes)).collect()
    })
}

/// Returns the promised moves of a database.
pub(crate) fn promised<'a>(
    map: &'a ClusterMap,
    database: &str,
) -> impl Iterator<Item = &'a SlotMove> + use<'a> {
    let moves = map.databases.get(database).into_iter().flat_map(|database| &database.moves);
    moves.filter(|one| one.intent == MoveIntent::Promised)
}

/// Whether `slot` is promised by a group that has promised too much data. Only a node with a
/// replica of that group can tell, and `redis-cli` asks the group's leader about every slot.
pub(crate) fn is_overcommitted(core: &Core, map: &ClusterMap, database: &str, slot: u16) -> bool {
    let order = promised(map, database).find(|one| one.slots.contains(slot));
    let Some(source) = order.and_then(|order| core.store(order.from)) else { return false };

    let orders = promised(map, database).filter(|one| one.from == source.id());
    let bytes: u64 = orders.map(|one| source.redis().slots.total(&one.slots).bytes).sum();
    bytes > PROMISED_BYTES_MAX
}

/// Starts one move from each group that has some of `slots`, and returns their ids.
async fn start_moves(
    node: &Node,
    database: &str,
    slots: &SlotSet,
    to: GroupId,
) -> Result<Vec<u64>, String> {
    let map = node.map().ok_or(NO_MAP)?;
    let table = &database_in(&map, database)?.slots;
    let unassigned = slots.difference(&table.assigned());
    if !unassigned.is_empty() {
        return Err(format!("slots {unassigned} belong to no group; use CLUSTER ADDSLOTS"));
    }
    let parts = table.groups().into_iter().filter(|from| *from != to);
    let parts = parts.map(|from| (from, table.slots_of(from).intersection(slots)));
    let starts: Vec<MapChange> = (parts.filter(|(_, slots)| !slots.is_empty()))
        .map(|(from, slots)| MapChange::StartMove { slots, from, to })
        .collect();
    let mut newest = map.clone();
    for start in starts {
        newest = node.change_map(start).await.map_err(|error| error.to_string())?;
    }
    let started = database_in(&newest, database)?.moves.iter();
    Ok(started.filter(|one| !one.slots.is_disjoint(slots)).map(|one| one.id).collect())
}

const NO_MAP: &str = "this node has not received the cluster map yet";

fn database_in<'a>(map: &'a ClusterMap, name: &str) -> Result<&'a Database, String> {
    map.databases.get(name).ok_or_else(|| format!("database {name} does not exist"))
}
