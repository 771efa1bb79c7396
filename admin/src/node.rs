//! Checks the files that a node of a cluster has beside its logs and tables.
//!
//! | file | findings |
//! |---|---|
//! | `FENCED` | it exists, so the node refuses to start |
//! | `RESTORED` | corrupt |
//! | `cluster-map` | missing, corrupt or outdated, or it lists a replica whose directory is gone |
//! | `hard-state` | missing, corrupt or outdated, or it belongs to another node |
//! | the log | it does not reach the entry in `commit-point` |
//!
//! The map and the hard state have two copies each. A crash can tear one, and a start rewrites it,
//! so that is no finding. The node's other files are hints, without which it starts.

use std::path::Path;
use std::sync::Arc;

use strandline_cli_common::error::{Error, Result};
use strandline_disk::Disk;
use strandline_engine::{Changes, EngineOptions, Entry, StateMachine};
use strandline_node::backup::Layout;
use strandline_node::with_placement;
use strandline_replication::cluster::{ControlConfig, Controller, MAP_FILE, check_cluster_version};
use strandline_replication::{self as replication, Options, RaftReplica, ReplicaId};

use crate::corruption::Corruption;
use crate::store::{FENCED_FILE, HARD_STATE_FILE, OfflineStore, RESTORED_FILE};

/// The remedy for a lost cluster map.
const FETCH_MAP: &str = "put the current cluster-map back, or start the node while the other nodes \
    run, so that it fetches the map from them; without either, restore a backup and keep this \
    directory";

/// Refuses the directory of a later release. This program could take a newer format for
/// corruption, and repair it away.
pub(crate) fn check_version(store: &OfflineStore) -> Result<()> {
    check_cluster_version(&**store.disk(), store.dir())
        .map_err(|error| Error::Refused { reason: error.to_string() })
}

/// Returns the findings for the node as a whole, and for its replica of the selected group.
/// `may_start` is whether the log and the tables permit a trial start.
pub(crate) fn check(
    store: &OfflineStore,
    has_data: bool,
    may_start: bool,
) -> Result<Vec<Corruption>> {
    let dir = store.dir();
    let mut found = Vec::new();
    if let Err(error) = Layout::of_restored(dir) {
        found.push(Corruption::in_file(&dir.join(RESTORED_FILE), error));
    }
    if !store.is_of_node() {
        return Ok(found);
    }

    if let Some(fence) = store.fence() {
        found.push(Corruption::in_file(&dir.join(FENCED_FILE), &fence).with_remedy(fence));
    }
    let hard_state = check_hard_state(store, has_data)?;
    let may_start = may_start && hard_state.is_none();
    found.extend(hard_state);

    let disk = strandline::copy_on_write(Arc::clone(store.disk()));
    let path = dir.join(MAP_FILE);
    // The controller is never stepped, so its tick and its seed do not matter.
    match Controller::open(Arc::clone(&disk), dir, ControlConfig::new(1000, 1)) {
        Ok(Some(controller)) => {
            found.extend(missing_replicas(dir, &controller));
            if may_start {
                found.extend(try_start(store, disk, &controller)?);
            }
        }
        // A node turns restored data into replicas before it saves its first map.
        Ok(None) if store.is_restored() => {}
        Ok(None) => {
            let fault = if path.exists() { "has no valid copy" } else { "is missing" };
            let text = format!("the file {fault}, and the node serves nothing without it");
            found.push(Corruption::in_file(&path, text).with_remedy(FETCH_MAP));
        }
        Err(error) => found.push(corruption_of(error, &path)?),
    }
    Ok(found)
}

fn check_hard_state(store: &OfflineStore, has_data: bool) -> Result<Option<Corruption>> {
    let path = store.file(HARD_STATE_FILE);
    match replication::stored_replica(&**store.disk(), store.dir(), store.group()) {
        // A new replica creates its log first, and restored data gets the file at its first start.
        Ok(None) if has_data && !store.is_restored() => {
            let text = "the file is missing, and the replica does not start without it";
            Ok(Some(Corruption::in_file(&path, text)))
        }
        Ok(_) => Ok(None),
        Err(error) => corruption_of(error, &path).map(Some),
    }
}

/// Finds the replicas that the map has bound to a directory on this node which no longer exists.
fn missing_replicas(dir: &Path, controller: &Controller) -> Vec<Corruption> {
    let mut found = Vec::new();
    for (group, plan) in &controller.map().groups {
        let mut own = plan.replicas.iter().filter(|placement| placement.node() == controller.own());
        let path = group.dir(dir);
        if own.any(|placement| placement.directory.is_some()) && !path.exists() {
            let text = "the cluster map lists this replica, but its directory is missing";
            found.push(Corruption::in_file(&path, text));
        }
    }
    found
}

/// Opens the replica as its node would, on a `disk` that keeps all changes in memory.
fn try_start(
    store: &OfflineStore,
    disk: Arc<dyn Disk>,
    controller: &Controller,
) -> Result<Vec<Corruption>> {
    let map = controller.map();
    let own = controller.own();
    let mut db = EngineOptions { group: store.group(), background: false, ..Default::default() };
    db.engine.is_reader = true;
    let options = Options {
        id: ReplicaId::new(own, 0),
        cluster: map.cluster.0,
        is_witness: map.nodes.get(&own).is_some_and(|node| node.is_witness),
        starts_dormant: true,
        db,
        ..Options::default()
    };

    let options = with_placement(options, map, own);
    match RaftReplica::open(disk, store.dir(), options, Box::new(Unused)) {
        Ok(replica) => {
            let outdated = replica.repairs().outdated.iter().map(|path| {
                Corruption::in_file(path, "it is older than the other files of its replica")
                    .with_remedy("start the node, which repairs its outdated files")
            });
            Ok(outdated.collect())
        }
        Err(error) => Ok(vec![corruption_of(error, &store.group().dir(store.dir()))?]),
    }
}

/// The state machine of a trial start. A replica applies nothing until its group tells it to.
struct Unused;

impl StateMachine for Unused {
    fn apply(&mut self, _: &Entry<'_>, _: &mut Changes<'_>) -> strandline_engine::Result<()> {
        Ok(())
    }
}

/// Converts the reason why `path` cannot be opened. An error that says nothing about its contents
/// stays an error.
fn corruption_of(error: replication::Error, path: &Path) -> Result<Corruption> {
    match error {
        replication::Error::Wal(error) => Corruption::of(error),
        replication::Error::Engine(error) => Corruption::of_store(error, path),
        replication::Error::Corruption { path, reason } => Ok(Corruption::in_file(&path, reason)),
        replication::Error::Outdated { path, reason } => {
            let remedy = format!("{} is outdated: {reason}", path.display());
            Ok(Corruption::in_file(&path, format!("outdated: {reason}")).with_remedy(remedy))
        }
        other => Ok(Corruption::in_file(path, other)),
    }
}
