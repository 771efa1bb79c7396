//! Checks the files that a node of a cluster has beside its logs and tables.
//!
//! | file | findings |
//! |---|---|
//! | `FENCED` | it exists, so the node refuses to start |
//! | `RESTORED` | corrupt, or it lists a group whose directory is gone |
//! | `cluster-map` | missing, corrupt or outdated, or it lists a replica whose directory is gone |
//! | `hard-state` | missing, corrupt or outdated, or it belongs to another node |
//! | the log | it does not reach the entry in `commit-point` |
//!
//! The map and the hard state have two copies each. A crash can tear one, and a start rewrites it,
//! so that is no finding. The node's other files are hints, without which it starts.

use std::path::Path;

use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::quoted;
use strandline_engine::{Changes, EngineOptions, Entry, GroupId, StateMachine};
use strandline_node::backup::Layout;
use strandline_node::{check_forgotten_groups, with_placement};
use strandline_replication::cluster::{
    ControlConfig, Controller, MAP_FILE, Placement, check_cluster_version,
};
use strandline_replication::{self as replication, Options, RaftReplica, ReplicaId};

use crate::corruption::Corruption;
use crate::store::{FENCED_FILE, HARD_STATE_FILE, OfflineStore, RESTORED_FILE, stored_groups};

/// The remedy for a lost cluster map.
const FETCH_MAP: &str = "put the current cluster-map back, or start the node while the other nodes \
    run, so that it fetches the map from them";

/// The remedy for an outdated cluster map.
const REPLACE_MAP: &str = "put the current cluster-map back, or delete this one and start the node \
    while the other nodes run, so that it fetches the map from them";

/// The remedy for a lost hard state.
const PUT_BACK: &str = "put the current hard-state back";

/// Refuses the directory of a later release. This program could take a newer format for
/// corruption, and repair it away.
pub(crate) fn check_version(store: &OfflineStore) -> Result<()> {
    check_cluster_version(&**store.disk(), store.dir())
        .map_err(|error| Error::Refused { reason: error.to_string() })
}

/// Returns the findings in the files that all groups share.
pub(crate) fn check_shared(store: &OfflineStore) -> Result<Vec<Corruption>> {
    let dir = store.dir();
    let stored = stored_groups(dir)?;
    let missing = |expected: Vec<GroupId>, list: &str| {
        let text = format!("{list} lists this replica, but its directory is missing or empty");
        let missing = expected.into_iter().filter(|group| !stored.contains(group));
        missing.map(|group| Corruption::in_file(&group.dir(dir), &text)).collect::<Vec<_>>()
    };

    let mut found = match Layout::of_restored(dir) {
        Ok(layout) => missing(layout.map_or(Vec::new(), restored_groups), "the file RESTORED"),
        Err(error) => vec![Corruption::of_store(error, &dir.join(RESTORED_FILE))?],
    };
    if let Some(fence) = store.fence() {
        found.push(Corruption::in_file(&dir.join(FENCED_FILE), &fence).with_remedy(fence));
    }
    if !store.is_of_node() {
        return Ok(found);
    }

    let path = dir.join(MAP_FILE);
    match open_map(store) {
        Ok(Some(controller)) => found.extend(missing(bound_groups(&controller), "the cluster map")),
        // A node turns restored data into replicas before it saves its first map.
        Ok(None) if store.is_restored() && !path.exists() => {}
        Ok(None) => {
            let fault = if path.exists() { "has no valid copy" } else { "is missing" };
            let text = format!("the file {fault}, and the node serves nothing without it");
            found.push(irreplaceable(store, Corruption::in_file(&path, text), FETCH_MAP));
        }
        Err(replication::Error::Outdated { .. }) if store.has_server_keyspaces() => {
            let text = "outdated: it is older than the node's other files";
            found.push(irreplaceable(store, Corruption::in_file(&path, text), REPLACE_MAP));
        }
        Err(error) => found.push(corruption_of(error, &path)?),
    }
    Ok(found)
}

/// Returns the findings for the replica of the selected group. `may_start` is whether its log and
/// its tables permit a trial start.
pub(crate) fn check_replica(
    store: &OfflineStore,
    has_data: bool,
    may_start: bool,
) -> Result<Vec<Corruption>> {
    // `check_shared` reports a map that cannot be opened.
    let controller = open_map(store).ok().flatten();
    let is_bound = controller.iter().flat_map(bound_groups).any(|group| group == store.group());

    let path = store.file(HARD_STATE_FILE);
    match (replication::stored_replica(&**store.disk(), store.dir(), store.group()), controller) {
        (Err(error @ replication::Error::Corruption { .. }), _) => {
            Ok(vec![irreplaceable(store, corruption_of(error, &path)?, PUT_BACK)])
        }
        // The file has another format.
        (Err(replication::Error::Identity { reason }), _) => {
            Err(Error::Refused { reason: format!("{reason}; use the program that wrote it") })
        }
        (Err(error), _) => Ok(vec![corruption_of(error, &path)?]),
        // A new replica creates its log first, and restored data gets the file at its first start.
        (Ok(None), _) if is_bound || has_data && !store.is_restored() => {
            let text = "the file is missing, and with it the replica's term and vote";
            Ok(vec![irreplaceable(store, Corruption::in_file(&path, text), PUT_BACK)])
        }
        (Ok(Some(_)), Some(controller)) if may_start => try_start(store, &controller),
        (Ok(_), _) => Ok(Vec::new()),
    }
}

/// Adds the remedies for a lost file that only the node's cluster can replace.
fn irreplaceable(store: &OfflineStore, corruption: Corruption, remedy: &str) -> Corruption {
    // Only a server knows the machine that can replay its logs.
    if !store.has_server_keyspaces() {
        let remedy = format!("{remedy}; otherwise restore a backup and keep this directory");
        return corruption.with_remedy(remedy);
    }

    // An intact map lists all groups, so none of them can be left out.
    let way_out = if corruption.is_in(&store.dir().join(MAP_FILE)) {
        "; to give up a group that cannot be repaired, move its directory out of groups/"
    } else {
        ""
    };
    let mut corruption = corruption.with_remedy(format!(
        "{remedy}; if no other node is left, `strandline repair {} --without-peers` shows how to \
         keep the keys, once nothing else is corrupt{way_out}",
        quoted(store.dir())
    ));
    corruption.needs_new_cluster = true;
    corruption
}

/// Whether the map proves that the node has no peers.
pub(crate) fn is_alone(store: &OfflineStore) -> bool {
    open_map(store).ok().flatten().is_some_and(|controller| controller.map().nodes.len() == 1)
}

fn open_map(store: &OfflineStore) -> replication::Result<Option<Controller>> {
    // The controller is never stepped, so its tick and its seed do not matter.
    let opened = Controller::open(store.scratch_disk(), store.dir(), ControlConfig::new(1000, 1))?;

    // Another application may open groups that its map does not list.
    if let Some(controller) = opened.as_ref().filter(|_| store.has_server_keyspaces()) {
        check_forgotten_groups(&**store.disk(), store.dir(), controller.map())?;
    }
    Ok(opened)
}

/// Returns the groups whose replica the map has bound to a directory on this node. That happens
/// only after the replica has saved its hard state.
fn bound_groups(controller: &Controller) -> Vec<GroupId> {
    let is_bound = |one: &Placement| one.node() == controller.own() && one.directory.is_some();
    let groups = controller.map().groups.iter();
    groups.filter(|(_, plan)| plan.replicas.iter().any(is_bound)).map(|(id, _)| *id).collect()
}

/// Returns the groups that a restore has written.
fn restored_groups(layout: Layout) -> Vec<GroupId> {
    match &layout.share {
        Some(share) => share.own_groups().collect(),
        None => layout.groups().map(|(id, _)| id).collect(),
    }
}

/// Opens the replica as its node would, on a disk that keeps all changes in memory.
fn try_start(store: &OfflineStore, controller: &Controller) -> Result<Vec<Corruption>> {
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
    match RaftReplica::open(store.scratch_disk(), store.dir(), options, Box::new(Unused)) {
        Ok(replica) => {
            let outdated = replica.repairs().outdated.iter().map(|path| {
                Corruption::in_file(path, "it is older than the other files of its replica")
                    .with_remedy("start the node, which repairs its outdated files")
            });
            let mut found = outdated.collect::<Vec<_>>();

            // With peers, a replica also opens if it has to give up its tables or all its files.
            let dir = store.group().dir(store.dir());
            let set_aside = replica.repairs().set_aside.iter();
            found.extend(set_aside.map(|aside| Corruption::in_file(&dir, &aside.reason)));
            found.extend(replica.engine().corruption().map(Corruption::of).transpose()?);
            Ok(found)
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
