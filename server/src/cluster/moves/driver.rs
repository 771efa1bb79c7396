//! Runs a [`SlotManager`] for each sharded group that this node leads.
//!
//! The tasks run on the node's `services` thread, and read the store on its blocking pool.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use strandline_node::clock::Randomness;
use strandline_node::{GroupId, Node};
use strandline_redis::moves::{Action, SlotManager};
use strandline_replication::cluster::{Liveness, MapChange, MoveIntent};
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{sleep, timeout};

use crate::cluster::state::ClusterState;
use crate::core::Store;

/// The interval at which the groups are examined although neither the map nor a leader has changed.
const IDLE_PERIOD: Duration = Duration::from_millis(200);

/// The pause after a promised move of less than [`SMALL_MOVE_BYTES`]. More slots gather for a later
/// move meanwhile, and the end of each move competes with new promises for a version of the map.
const GATHER_PAUSE: Duration = Duration::from_millis(200);
const SMALL_MOVE_BYTES: u64 = 1 << 20;

/// Starts the driver. It ends when the node is closed.
pub(crate) fn start(cluster: &Arc<ClusterState>, node: &Node) {
    node.spawn(supervise(Arc::downgrade(cluster), node.watch_liveness()));
}

fn is_responsible(store: &Store) -> bool {
    store.is_sharded() && !store.group().is_closed() && store.is_leader()
}

async fn supervise(weak: Weak<ClusterState>, mut leaders: watch::Receiver<Arc<Liveness>>) {
    let mut tasks: BTreeMap<GroupId, JoinHandle<()>> = BTreeMap::new();
    while let Some(stores) = weak.upgrade().map(|cluster| cluster.core.stores()) {
        tasks.retain(|_, task| !task.is_finished());
        for store in stores.into_iter().filter(|store| is_responsible(store)) {
            tasks.entry(store.id()).or_insert_with(|| tokio::spawn(manage(weak.clone(), store)));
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

    while is_responsible(&store)
        && let Some(map) = node.map()
        && let Some(rate) = weak.upgrade().map(|cluster| cluster.core.config().slot_move_rate)
    {
        let own = store.clone();
        let stepped = spawn_blocking(move || {
            let action = manager.next(&map, own.db(), own.now_ms(), rate);
            (manager, action)
        });
        let Ok((returned, action)) = stepped.await else { break };
        manager = returned;
        weak.upgrade().inspect(|cluster| cluster.report_move(store.id(), manager.progress()));

        match action {
            Ok(Action::Propose(group, entry)) => {
                // Only the copying of rows is throttled. Clients wait while the slots are sealed.
                let is_copying = group != store.id()
                    && manager.progress().is_some_and(|(_, progress)| !progress.is_sealed);
                manager.answered(node.propose_to(group, &entry, is_copying).await.ok().as_deref());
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

    weak.upgrade().inspect(|cluster| cluster.report_move(store.id(), None));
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
