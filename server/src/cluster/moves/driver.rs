//! Runs a [`SlotManager`] for each group that this node leads, if that group has slots to move or
//! rules for spread prefixes.
//!
//! The tasks run on the node's `services` thread, and read the store on its blocking pool.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use strandline_engine::Pause;
use strandline_node::platform::clock::Randomness;
use strandline_node::platform::task::{self, spawn_blocking};
use strandline_node::{GroupId, Node};
use strandline_redis::moves::{Action, SlotManager};
use strandline_replication::cluster::{ClusterMap, Liveness, MapChange, MoveIntent};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::libraries;
use super::pacing::{Pacer, PlannedWrite};
use crate::clients::pubsub::feeds::wait_until_followed;
use crate::cluster::state::ClusterState;
use crate::core::Store;

/// The interval at which the groups are examined although neither the map nor a leader has changed.
const IDLE_PERIOD: Duration = Duration::from_millis(200);

/// The pause after a promised move of less than [`SMALL_MOVE_BYTES`]. More slots gather for a later
/// move meanwhile, and the end of each move competes with new promises for a version of the map.
const GATHER_PAUSE: Duration = Duration::from_millis(200);
const SMALL_MOVE_BYTES: u64 = 1 << 20;

/// The pause before a node without disk space is asked again.
const ROOM_PAUSE: Duration = Duration::from_millis(10);
/// A slice of a relocation writes up to about this much.
const SLICE_LEN: u64 = 128 << 10;
/// A relocation pauses for the throttle at most this long, because the manager has other duties.
const THROTTLE_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Starts the driver. It ends when the node is closed.
pub(crate) fn start(cluster: &Arc<ClusterState>, node: &Node) {
    libraries::serve(&cluster.core, node);
    node.spawn(supervise(Arc::downgrade(cluster), node.watch_liveness()));
}

fn is_responsible(store: &Store, map: &ClusterMap) -> bool {
    let ledger = || store.redis().published.ledger();
    let has_work = !store.is_home()
        || map.databases.get(store.database()).is_some_and(|one| !one.rules.list.is_empty())
        || !ledger().held_rules().is_empty()
        || ledger().first_stale().is_some();
    has_work && !store.group().is_closed() && store.is_leader()
}

/// Returns the next move out of a group and its target, if it brings the first spread keys there.
fn first_move(map: &ClusterMap, store: &Store) -> Option<(u64, GroupId)> {
    let database = map.databases.get(store.database()).filter(|one| !one.is_sharded)?;
    let order = map.next_move_from(store.id())?;
    database.slots.slots_of(order.to).is_empty().then_some((order.id, order.to))
}

async fn supervise(weak: Weak<ClusterState>, mut leaders: watch::Receiver<Arc<Liveness>>) {
    let mut tasks: BTreeMap<GroupId, JoinHandle<()>> = BTreeMap::new();
    let mut sharers: BTreeMap<GroupId, JoinHandle<()>> = BTreeMap::new();
    let look = |cluster: Arc<ClusterState>| (cluster.core.stores(), cluster.core.routing());
    while let Some((mut stores, routing)) = weak.upgrade().map(look) {
        tasks.retain(|_, task| !task.is_finished());
        sharers.retain(|_, task| !task.is_finished());
        stores.retain(|store| routing.map().is_some_and(|map| is_responsible(store, map)));
        for store in stores {
            if let Some(core) = weak.upgrade().map(|cluster| cluster.core.clone())
                && core
                    .node()
                    .is_some_and(|node| !libraries::spread_groups(node, &store).is_empty())
            {
                let share = || libraries::keep_shared(Arc::downgrade(&core), store.clone());
                sharers.entry(store.id()).or_insert_with(|| task::spawn(share()));
            }
            tasks.entry(store.id()).or_insert_with(|| task::spawn(manage(weak.clone(), store)));
        }
        if let Ok(Err(_closed)) = timeout(IDLE_PERIOD, leaders.changed()).await {
            return;
        }
    }
}

/// Manages the slots of one group for as long as this node leads it.
async fn manage(weak: Weak<ClusterState>, store: Arc<Store>) {
    let Some(node) = weak.upgrade().and_then(|cluster| cluster.core.node().cloned()) else {
        return;
    };

    let mut maps = node.watch_map();
    let mut manager = SlotManager::new(store.id(), store.redis().clone(), Randomness::new().draw());

    let mut pacer = Pacer::default();
    let mut delayed = None;

    while let Some(map) = node.map()
        && is_responsible(&store, &map)
        && let Some(rate) = weak.upgrade().map(|cluster| cluster.core.config().slot_move_rate)
    {
        if let Some((id, target)) = first_move(&map, &store).filter(|(id, _)| delayed != Some(*id))
        {
            delayed = Some(id);
            wait_until_followed(&node, target).await;
            continue;
        }

        let slices_for = |group| {
            let cluster = weak.upgrade().filter(|_| pacer.has_ample_room());
            cluster.map_or(1, |cluster| cluster.core.slices_per_commit(group))
        };
        let slices = slices_for(store.id());
        manager.set_scale(map.next_move_from(store.id()).map_or(1, |order| slices_for(order.to)));
        manager.set_small_pieces(!pacer.has_ample_room());

        let own = store.clone();
        let current = map.clone();
        let stepped = spawn_blocking(move || {
            let action = manager.next(&current, own.engine(), own.now_ms(), rate);
            (manager, action)
        });
        let Ok((returned, action)) = stepped.await else { break };
        manager = returned;
        if let Some(cluster) = weak.upgrade() {
            cluster.report_move(store.id(), manager.progress());
        }

        // The manager repeats a proposal that has no answer, unless the map has changed its plans.
        let Some(cluster) = weak.upgrade() else { break };
        let piece = action.as_ref().ok().and_then(|one| piece_of(&manager, &store, one, slices));
        let lacking = match piece {
            Some(piece) => pacer.admit(&cluster.core, &map, piece).await.err(),
            None => None,
        };
        cluster.report_room_wait(store.id(), lacking);
        drop(cluster);
        if lacking.is_some() {
            sleep(ROOM_PAUSE).await;
            continue;
        }

        match action {
            Ok(Action::Propose(_, entry)) if manager.is_relocating() => {
                manager.answered(relocate(&node, &store, &entry, slices).await.as_deref());
            }
            Ok(Action::Propose(group, entry)) => {
                // Only the copying of rows is throttled. Clients wait while the slots are sealed.
                let is_copying = group != store.id()
                    && manager.progress().is_some_and(|(_, progress)| !progress.is_sealed);
                manager.answered(node.propose_to(group, &entry, is_copying).await.ok().as_deref());
            }
            Ok(Action::ChangeMap(change @ MapChange::FollowHome { .. })) => {
                if let Err(error) = node.change_map(change).await {
                    tracing::debug!(%error, "cannot record the stage of a prefix yet");
                    sleep(IDLE_PERIOD).await;
                }
            }
            Ok(Action::ChangeMap(change)) => {
                let ended = end_move(&node, change).await;
                let is_small = manager
                    .progress()
                    .is_some_and(|(_, progress)| progress.bytes < SMALL_MOVE_BYTES);
                if is_small && ended == Some(MoveIntent::Promised) {
                    sleep(GATHER_PAUSE).await;
                }
            }
            Ok(Action::Wait(ms)) => sleep(Duration::from_millis(ms)).await,
            Ok(Action::Idle) => drop(timeout(IDLE_PERIOD, maps.changed()).await),
            Err(error) => {
                tracing::error!(%error, group = %store.id(), "cancelling a slot move");
                sleep(IDLE_PERIOD).await;
            }
        }
    }

    if let Some(cluster) = weak.upgrade() {
        cluster.report_move(store.id(), None);
        cluster.report_room_wait(store.id(), None);
    }
}

/// Proposes `slices` copies of a relocation request at once, and returns the last reply. Each one
/// continues where the one before it has ended, so their order does not matter.
async fn relocate(node: &Node, store: &Store, entry: &[u8], slices: u16) -> Option<Vec<u8>> {
    let logged = || store.engine().log().stats().device_bytes;
    let before = logged();
    let mut outcomes =
        join_all((0..slices).map(|_| node.propose_to(store.id(), entry, false))).await;

    // The request is tiny, so only the log tells what it has written. Clients add to that too.
    let written = logged().saturating_sub(before).min(SLICE_LEN * u64::from(slices));
    let mut pause = store.engine().pause_for(usize::try_from(written).expect("it is bounded"));
    let throttled = async {
        while let Some(time) = pause.as_mut().and_then(Pause::next_sleep) {
            sleep(time).await;
        }
    };

    // Clients wait while the slots of a move are sealed.
    if store.redis().slots.ownership().is_none_or(|slots| slots.sealed.is_empty()) {
        let _ = timeout(THROTTLE_PAUSE_MAX, throttled).await;
    }

    outcomes.pop()?.ok()
}

/// Returns the rows that an action writes, if it can wait. Clients wait for a sealed move.
fn piece_of(
    manager: &SlotManager,
    store: &Store,
    action: &Action,
    slices: u16,
) -> Option<PlannedWrite> {
    let Action::Propose(target, entry) = action else { return None };
    if manager.is_relocating() {
        let len = SLICE_LEN * u64::from(slices);
        return Some(PlannedWrite { target: *target, len, order: None });
    }

    let (id, progress) = manager.progress().filter(|(_, progress)| !progress.is_sealed)?;
    let order = Some((id, progress.bytes_total));
    (*target != store.id()).then_some(PlannedWrite {
        target: *target,
        len: entry.len() as u64,
        order,
    })
}

/// Records the end of a move in the map. Returns the intent of that move, if this has succeeded.
async fn end_move(node: &Node, change: MapChange) -> Option<MoveIntent> {
    let (MapChange::EndMove { id, has_moved }, Some(before)) = (change.clone(), node.map()) else {
        return None;
    };
    if let Err(error) = node.change_map(change).await {
        tracing::debug!(%error, id, "cannot record the end of a slot move yet");
        sleep(IDLE_PERIOD).await;
        return None;
    }

    let order = before.moves().find(|order| order.id == id)?;
    let outcome = if has_moved { "moved slots" } else { "cancelled a slot move" };
    tracing::info!(id, slots = %order.slots, from = %order.from, to = %order.to, "{outcome}");
    Some(order.intent)
}
