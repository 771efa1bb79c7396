//! `CLUSTER SETSLOT`, which moves a slot with its keys.
//!
//! `redis-cli` moves one slot at a time: it sends `IMPORTING` to the target, `MIGRATING` to the
//! source, and then `NODE` to the target, the source and all other masters. A complete move for
//! each slot would be slow. After `IMPORTING`, the target therefore only records a
//! [promised](strandline_replication::cluster::MoveIntent::Promised) move in the cluster map, and
//! the slots that are promised while one move runs travel together in the next.

use std::sync::Arc;
use std::time::Duration;

use strandline_disk::canary;
use strandline_node::platform::clock::Instant;
use strandline_node::{Error, GroupId, Node, NodeId};
use strandline_redis::resp::Args;
use strandline_replication::cluster::{
    ChangeError, ClusterMap, DatabaseChange, MapChange, SlotSet,
};
use tokio::time::timeout;

use super::change::{give_slots, settle, wait_until};
use super::{Result, change_map, error, map_failure, member, named_node, slot, text};
use crate::cluster::moves::{is_overcommitted, move_slots, promised};
use crate::cluster::state::ClusterState;

/// How long a node waits for the map with a promise that the target may just have made. Asking the
/// acceptors instead would cost each of them an fsync.
const PROMISE_LAG_MAX: Duration = Duration::from_millis(50);

/// For this long after a node has confirmed a promise, `CLUSTER NODES` waits for promised moves. A
/// move that is stuck therefore does not delay it for ever.
const PROMISE_WAIT_MAX: Duration = Duration::from_secs(3);

pub(super) async fn execute(cluster: &ClusterState, database: &str, args: Args<'_>) -> Result {
    let number = slot(args.at(2))?;
    let slots = SlotSet::range(number..=number);
    let clear_hints = || {
        let mut hints = cluster.hints();
        hints.importing = hints.importing.difference(&slots);
        hints.migrating = hints.migrating.difference(&slots);
    };

    match (text(args, 3).to_ascii_lowercase().as_str(), args.len()) {
        ("stable", 4) => clear_hints(),
        (action @ ("importing" | "migrating"), 5) => {
            named_node(&cluster.core, args, 4)?;
            let hints = &mut *cluster.hints();
            let set =
                if action == "importing" { &mut hints.importing } else { &mut hints.migrating };
            *set = set.union(&slots);
        }
        ("node", 5) => {
            let to = named_node(&cluster.core, args, 4)?;
            Assignment { cluster, database, slot: number, to }.carry_out().await?;
            clear_hints();
        }
        _ => {
            let reason = "Invalid CLUSTER SETSLOT action or number of arguments. Try CLUSTER HELP";
            return Err(error(reason));
        }
    }
    Ok(())
}

/// Waits a while for the moves that are promised now, so that a tool sees the slots where it has
/// just put them.
pub(super) async fn await_promised(cluster: &ClusterState, database: &str) {
    let Some(promised_at) = cluster.hints().promised_at else { return };
    let unmoved = |map: &ClusterMap| {
        SlotSet::from_ranges(promised(map, database).flat_map(|one| one.slots.ranges()))
    };
    let Ok((_, before)) = member(&cluster.core) else { return };
    let slots = unmoved(&before);

    // The reply is made from the routing table, which follows the node's map.
    let have_moved = || {
        let is_done =
            |map: &ClusterMap| map.version >= before.version && unmoved(map).is_disjoint(&slots);
        cluster.core.routing().map().is_some_and(|map| is_done(map))
    };
    wait_until(&cluster.core, PROMISE_WAIT_MAX.saturating_sub(promised_at.elapsed()), have_moved)
        .await;
}

/// A request to give a slot to a node.
struct Assignment<'a> {
    cluster: &'a ClusterState,
    database: &'a str,
    slot: u16,
    to: NodeId,
}

impl Assignment<'_> {
    async fn carry_out(&self) -> Result {
        let (node, map) = member(&self.cluster.core)?;
        if !self.is_assigned(&map) {
            let entry = map.nodes.get(&self.to);
            if entry.is_some_and(|to| to.is_witness || to.is_proxy || to.replicates.is_some()) {
                return Err(error("Target node is not a master"));
            }

            let is_importing = self.cluster.hints().importing.contains(self.slot);
            let is_assigned = if is_importing {
                self.promise(node, &map).await?
            } else {
                let learned = await_map(node, |map| self.is_assigned(map));
                matches!(timeout(PROMISE_LAG_MAX, learned).await, Ok(Ok(_)))
            };
            if !is_assigned {
                self.move_now(node).await?;
            }
        } else if self.promised_group(&map).is_none() && !canary!("server/setslot-trusts-old-map") {
            // This node's map may still lack a move that has taken the slot away.
            self.move_now(node).await?;
        }

        let has_room =
            |map: &ClusterMap| !is_overcommitted(&self.cluster.core, map, self.database, self.slot);
        let map = await_map(node, has_room).await?;
        if !self.is_assigned(&map) {
            let reason = "the move was cancelled or overtaken by another; repeat the command";
            return Err(error(reason));
        }
        if self.promised_group(&map).is_some() {
            self.cluster.hints().promised_at = Some(Instant::now());
        }
        Ok(())
    }

    /// Tries to record a promised move. Returns false if the move needs more preparation, or if
    /// `map` was out of date.
    async fn promise(&self, node: &Node, map: &ClusterMap) -> Result<bool> {
        let groups = self.owner(map).zip(map.own_group(self.database, self.to));
        let Some((from, to)) = groups else { return Ok(false) };

        match node.change_map(MapChange::PromiseMove { slots: self.slots(), from, to }).await {
            Ok(_) => Ok(true),
            Err(Error::Map(ChangeError::Refused(_))) => Ok(false),
            Err(failure) => Err(map_failure(failure)),
        }
    }

    /// Moves the slot and waits until that is done, unless the newest map has it assigned already.
    async fn move_now(&self, node: &Node) -> Result {
        let Assignment { cluster, database, to, .. } = *self;

        // The change itself does not matter. It returns the newest map.
        let newest = change_map(node, MapChange::ReviewAcceptors).await?;
        if self.is_assigned(&newest) {
            return Ok(());
        }

        // The planner would undo the move.
        let manual = DatabaseChange::SetBalanced { name: database.to_owned(), is_balanced: false };
        change_map(node, MapChange::Database(manual)).await?;

        // An earlier promise to another node is kept first.
        let is_free =
            |map: &ClusterMap| self.is_assigned(map) || self.promised_group(map).is_none();
        let mut map = await_map(node, is_free).await?;
        if self.owner(&map).is_none() {
            return give_slots(node, database, to, self.slots()).await.map(drop);
        }
        if self.is_assigned(&map) {
            return Ok(());
        }

        if map.own_group(database, to).is_none() {
            map = give_slots(node, database, to, SlotSet::default()).await?;
            settle(&cluster.core, database).await;
        }
        let group = map.own_group(database, to);
        let group = group.ok_or_else(|| error("the target has no group; try again"))?;
        move_slots(node, database, self.slots(), group).await.map_err(error)
    }

    /// Whether the slot is promised to the node, or is there and not promised to another.
    fn is_assigned(&self, map: &ClusterMap) -> bool {
        let group = self.promised_group(map).or_else(|| self.owner(map));
        let plan = group.and_then(|group| map.groups.get(&group));
        plan.is_some_and(|plan| plan.preferred_leader == Some(self.to))
    }

    fn promised_group(&self, map: &ClusterMap) -> Option<GroupId> {
        promised(map, self.database).find(|one| one.slots.contains(self.slot)).map(|one| one.to)
    }

    fn owner(&self, map: &ClusterMap) -> Option<GroupId> {
        map.databases.get(self.database)?.slots.owner(self.slot)
    }

    fn slots(&self) -> SlotSet {
        SlotSet::range(self.slot..=self.slot)
    }
}

/// Waits until the node's map satisfies a condition, and returns it.
async fn await_map(
    node: &Node,
    is_wanted: impl Fn(&ClusterMap) -> bool,
) -> Result<Arc<ClusterMap>> {
    let mut maps = node.watch_map();
    loop {
        if let Some(map) = node.map().filter(|map| is_wanted(map)) {
            return Ok(map);
        }
        maps.changed().await.map_err(|_| error("the node is shutting down"))?;
    }
}
