//! The periodic tasks that keep a node's addresses current and detect misuse of its directory.
//!
//! | task | purpose |
//! |---|---|
//! | `report` | Records new addresses in the map, and sends the map's version and the committed log indexes to the peers. Closes the groups once the node is fenced. |
//! | `save_positions` | Saves those reports of the peers, which later reveal a peer whose disk was rolled back. |
//! | `sync_commit_points` | Syncs the files in which the replicas record their last committed entry. |
//! | `compare_removed` | Compares the open replicas that have been removed with their groups. |
//! | `call_listed_nodes` | Contacts the addresses in the setting `join` that are not in the map. |
//!
//! `Node::start` spawns them on the `services` thread. The versions and indexes in a report are
//! called *positions*. A node that restarts behind a position that it has reported was rolled back
//! (see `group::network::positions`).

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use strandline_replication::cluster::joining::{Position, Purpose};
use strandline_replication::cluster::{ClusterMap, ControlInput, MapChange};
use strandline_replication::{stored_commit_point, sync_commit_point};
use tokio::time::{sleep, timeout};

use super::histories::Comparisons;
use super::{Inner, Node};
use crate::group::network::positions;
use crate::group::network::services::service;
use crate::introduction::LOOK_TIMEOUT;
use crate::platform::task::{self, JoinSet};
use crate::platform::{disk, thread};
use crate::sync::lock;
use crate::{GroupId, NodeId};

/// The interval at which positions are reported. A rollback over less time can go unnoticed.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// Unchanged positions are repeated after this many intervals, because a report can be lost.
const REPEAT_INTERVALS: u32 = 10;

/// The pause between syncs of the replicas' commit points. A power failure can make a replica forget
/// that the entries of this last period were committed.
const COMMIT_POINT_INTERVAL: Duration = Duration::from_secs(1);

/// The pause between calls to the listed nodes that are not in the map.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

/// Ends the periodic work when it is dropped. No task then holds the node, so dropping the node's
/// last handle releases its port and its directory at once.
#[derive(Debug)]
pub(super) struct Upkeep(Access);

impl Drop for Upkeep {
    fn drop(&mut self) {
        *lock(&self.0.0) = Weak::new();
    }
}

/// Gives the tasks temporary access to the node. `with` holds the lock while it uses the node, so
/// dropping `Upkeep` waits for that use to end and prevents any later one.
#[derive(Clone, Debug)]
struct Access(Arc<Mutex<Weak<Inner>>>);

impl Access {
    fn with<T>(&self, work: impl FnOnce(&Node) -> Option<T>) -> Option<T> {
        let weak = lock(&self.0);
        Node::upgrade(&weak).and_then(|node| work(&node))
    }
}

pub(super) fn start(node: &Node) -> Upkeep {
    let access = Access(Arc::new(Mutex::new(node.downgrade())));
    let receiver = access.clone();
    node.serve(service::POSITIONS, move |peer, report| {
        receiver.with(|node| receive_positions(node, peer, &report));
        std::future::ready(Ok(Vec::new()))
    });

    node.spawn(report(access.clone()));
    node.spawn(save_positions(access.clone()));
    node.spawn(sync_commit_points(access.clone()));
    node.spawn(compare_removed(access.clone()));
    node.spawn(call_listed_nodes(access.clone()));
    Upkeep(access)
}

fn receive_positions(node: &Node, peer: NodeId, report: &[u8]) -> Option<()> {
    let (run_id, reached): (u64, Vec<Position>) = postcard::from_bytes(report).ok()?;
    node.inner.network.calls.positions.record(peer, run_id, &reached, &*node.map()?);
    Some(())
}

/// Reports the node's addresses and positions until it is fenced, and then closes its groups.
async fn report(access: Access) {
    let Some(mut maps) = access.with(|node| Some(node.watch_map())) else { return };
    let mut reported = Vec::new();
    for interval in (0..REPEAT_INTERVALS).cycle() {
        // In the first interval of each cycle, send the positions even if they have not changed.
        let known = (interval != 0).then_some(&reported[..]);
        let Some(positions) = access.with(|node| report_once(node, known)) else { return };
        reported = positions;

        let _ = timeout(REPORT_INTERVAL, maps.changed()).await;
    }
}

/// Returns the positions, and sends them unless they are `known`. Returns `None` on a fenced node.
fn report_once(node: &Node, known: Option<&[Position]>) -> Option<Vec<Position>> {
    let Some(map) = node.map() else {
        close_groups(node.clone());
        return None;
    };
    announce_addresses(node, &map);

    let positions = positions(node, &map);
    let calls = &node.inner.network.calls;
    if known != Some(&positions) && calls.positions.may_report() {
        let run_id = calls.caller.run_id();
        let body = postcard::to_vec(&(run_id, &positions)).expect("a vector can grow");
        for peer in map.nodes.keys().filter(|peer| **peer != node.id()) {
            node.notify(*peer, service::POSITIONS, body.clone());
        }
    }
    Some(positions)
}

fn announce_addresses(node: &Node, map: &ClusterMap) {
    let own = node.inner.network.calls.caller.entry().info(node.id());
    if map.nodes.get(&own.id).is_some_and(|known| known.info(own.id) != own) {
        let change = MapChange::MoveNode {
            id: own.id,
            address: own.address,
            peer_address: own.peer_address,
        };
        node.inner.network.control.step(ControlInput::Suggest(change));
    }
}

fn positions(node: &Node, map: &ClusterMap) -> Vec<Position> {
    let directory = node.inner.network.control.directory();
    let groups = node.groups();
    let logs = groups.iter().filter_map(|(id, group)| {
        let status = group.status().cluster.filter(|status| !status.has_stopped)?;
        positions::reached(*id, &status.replica)
    });
    logs.chain([Position { group: Position::MAP, directory, index: map.version }]).collect()
}

/// Closes the groups on a new thread. Closing blocks, and the `services` thread, on which this
/// runs, must keep answering requests.
fn close_groups(node: Node) {
    let closing = thread::spawn("fencing", move || {
        if let Err(error) = node.close_groups() {
            tracing::warn!(%error, "the groups of the fenced node were not closed cleanly");
        }
    });
    if let Err(error) = closing {
        tracing::error!(%error, "cannot close the groups of the fenced node; stop it");
    }
}

async fn save_positions(access: Access) {
    while let Some(calls) = access.with(|node| Some(node.inner.network.calls.clone())) {
        if calls.positions.is_unsaved() {
            // The disk may hang. The task cannot fail, except by being cancelled at shutdown.
            let _ = task::spawn_blocking(move || calls.positions.save()).await;
        }
        sleep(REPORT_INTERVAL).await;
    }
}

/// Syncs the commit point of each replica that has applied entries since its last sync.
async fn sync_commit_points(access: Access) {
    let applied = |node: &Node| {
        let groups = node.groups();
        let all = groups.iter().map(|(id, group)| (*id, group.status().applied));
        Some((node.dir().to_owned(), all.collect::<BTreeMap<_, _>>()))
    };

    let mut synced = BTreeMap::new();
    while let Some((dir, current)) = access.with(applied) {
        // A replica records its commit point only with its next tick.
        sleep(REPORT_INTERVAL).await;
        let changed = current.iter().filter(|(id, index)| synced.get(*id) != Some(*index));
        let due: Vec<_> = changed.map(|(id, _)| *id).collect();
        synced = current;

        if !due.is_empty() {
            let _ = task::spawn_blocking(move || sync_groups(&dir, &due)).await;
        }
        sleep(COMMIT_POINT_INTERVAL - REPORT_INTERVAL).await;
    }
}

fn sync_groups(dir: &Path, groups: &[GroupId]) {
    let Ok(disk) = disk::open_plain(dir) else { return };
    for group in groups {
        if let Err(error) = sync_commit_point(&*disk, dir, *group) {
            tracing::debug!(group = group.0, %error, "cannot sync the commit point");
        }
    }
}

/// Fences the node if a replica that has been removed, but is still open, holds another history.
/// The `host` thread closes its replicas and compares them itself, but the library has none.
async fn compare_removed(access: Access) {
    let removed = |node: &Node| {
        let groups = node.groups();
        let removed = groups.iter().filter(|(_, group)| group.is_removed());
        Some((node.dir().to_owned(), removed.map(|(id, _)| *id).collect::<Vec<_>>()))
    };

    let mut comparisons = Comparisons::default();
    while let Some((dir, groups)) = access.with(removed) {
        for group in groups {
            let dir = dir.clone();
            let read = move || stored_commit_point(&*disk::open_plain(&dir)?, &dir, group);
            let Ok(Ok(point)) = task::spawn_blocking(read).await else { continue };
            access.with(|node| {
                comparisons.poll(node);
                Some(comparisons.compare(node, &*node.map()?, group, point))
            });
        }
        sleep(REPORT_INTERVAL).await;
    }
}

/// Finds members that have moved to a listed address, and clusters that were founded beside this one.
async fn call_listed_nodes(access: Access) {
    while let Some((map, calls)) =
        access.with(|node| Some((node.map()?, node.inner.network.calls.clone())))
    {
        let mut looks = JoinSet::new();
        let own = calls.caller.entry().peer_address;
        let is_peer =
            |address: &String| map.nodes.values().any(|node| node.peer_address == *address);
        for address in calls.caller.join().iter().filter(|one| **one != own && !is_peer(one)) {
            let calls = calls.clone();
            let address = address.clone();
            // Nothing may listen there any more, which is no fault.
            looks
                .spawn(async move { calls.call(&address, Purpose::Look, LOOK_TIMEOUT).await.ok() });
        }
        for answer in looks.join_all().await.into_iter().flatten() {
            calls.locate_silent_member(&answer.from);
        }
        sleep(LOOK_INTERVAL).await;
    }
}
