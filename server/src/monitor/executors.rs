//! Stops the requests that hold up an executor, and reports an executor that is stuck.

use std::collections::BTreeMap;
use std::sync::Arc;

use strandline_node::platform::task;
use strandline_redis::state::kill_switch::Cause;
use tokio::task::JoinHandle;

use super::TICK;
use crate::core::routing::peers;
use crate::core::stores::{Sighting, Situation};
use crate::core::{Core, Store};

/// Looks at all executors once in each tick. It never returns, and waits for no other thread.
pub(super) async fn watch(core: Arc<Core>) {
    let mut questions = BTreeMap::new();
    loop {
        tokio::time::sleep(TICK).await;
        questions.retain(|_, task: &mut JoinHandle<()>| !task.is_finished());

        for store in core.stores() {
            let Some(seen) = store.look_at_executor() else { continue };
            let situation = situation_of(&core, &store, &seen);
            if let Some(cause) = seen.cause(situation) {
                stop(&store, &seen, cause);
            }

            if seen.running.origin.is_some() && seen.is_past_grace_time() {
                let ask = || task::spawn(stop_if_abandoned(core.clone(), store.clone(), seen));
                questions.entry(store.id()).or_insert_with(ask);
            }

            if seen.needs_hand_over(situation) {
                store.group().report_stuck_executor();
            }
        }
    }
}

fn situation_of(core: &Core, store: &Store, seen: &Sighting) -> Situation {
    // A connection waits for its writes even if the client has closed it, so it has been killed.
    let own_client = seen.running.client.filter(|_| seen.running.origin.is_none());
    let is_killed = own_client.is_some_and(|id| core.clients.sender(id).is_none());
    let is_leader = store.is_leader();
    Situation {
        is_abandoned: is_killed || !is_leader,
        may_hand_over: is_leader && store.voters() > 1 && core.config().stall_max_ms > 0,
    }
}

/// Stops a forwarded request if the node of its client says that the client is gone.
///
/// The leader asks, because a notice from that node could be lost, or arrive while the request is
/// still queued.
async fn stop_if_abandoned(core: Arc<Core>, store: Arc<Store>, seen: Sighting) {
    if let Some((node, client)) = seen.running.origin.zip(seen.running.client)
        && peers::has_client(&core, node, client).await == Some(false)
    {
        stop(&store, &seen, Cause::Abandoned);
    }
}

fn stop(store: &Store, seen: &Sighting, cause: Cause) {
    let switch = &store.redis().kill_switch;
    if switch.cause().is_none() {
        tracing::warn!(group = store.id().0, ?cause, age = ?seen.age, "stopping a slow request");
        switch.stop(seen.running.request, cause);
    }
}
