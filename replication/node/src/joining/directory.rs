//! [`Directory`]: a node's directory before it has a cluster map, and the saving of its first one.
//!
//! | contents | the node |
//! |---|---|
//! | nothing | founds or joins a cluster |
//! | a standalone store or a restored backup | founds a cluster with that data, and joins none |
//! | a part of a restored backup | founds a cluster together with the other parts |
//! | replicas, but no readable map | joins the cluster of those replicas, and founds none |
//! | only the remnants of a store, backups, or another database | does not start |
//! | an unfinished repair: a restored layout beside an unreadable map | does not start |
//!
//! A *founder* is one of the nodes that create a cluster together. A founder with data does this:
//!
//! 1. It converts a standalone store, so that the directory looks like a restored backup.
//! 2. It makes each stored group a Raft group with itself as the only member. The other founders
//!    later receive snapshots.
//! 3. It saves the first map.
//! 4. It removes the file that marks the directory as restored.
//!
//! After a crash before step 3, the directory is still marked, and the steps can be repeated.
//!
//! A restore can divide the groups of a backup among several directories, each of which is a
//! *part*. At startup, `Joining::start` calls `open` and `resume`. If there is no map, it calls
//! `examine`, and later `save_map` when the node has founded or joined a cluster.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_backup::RESTORED_FILE;
use strandline_disk::{Disk, Lock, remove_durably, replace_file};
use strandline_engine::{Engine, check_node_directory, check_path, with_reserve};
use strandline_replication::cluster::joining::Part;
use strandline_replication::cluster::{
    ClusterMap, ClusterVersion, ControlConfig, Controller, DEFAULT_DATABASE, Database, DirectoryId,
    Formats, GroupPlan, MAP_FILE, MAP_LOCK_FILE, MapChange, Placement, Rules, USERS_HEADER,
};
use strandline_replication::{ReplicaId, found_group, restored_directory, stored_replica};

use super::waiting::Outcome;
use crate::group::network::control::{CONTROL_TICK, FENCED_FILE};
use crate::node::layout::{Layout, Share};
use crate::options::LocalData;
use crate::platform::clock::Randomness;
use crate::platform::disk;
use crate::{ClusterId, Error, GroupId, NodeId, Result};

/// Holds the id of a waiting node's directory. The first map names the founders by their ids, so a
/// founder that restarts before it has received that map must still have the same one.
const ID_FILE: &str = "directory-id";

/// A node's directory.
#[derive(Debug)]
pub(super) struct Directory {
    path: PathBuf,
    disk: Arc<dyn Disk>,
}

/// The contents of a directory without a map. It is locked for as long as this value lives.
#[derive(Debug)]
pub(super) struct Contents {
    pub(super) id: DirectoryId,
    pub(super) has_data: bool,
    pub(super) part: Option<Part>,
    /// The cluster and the node id of the replicas in the directory, if it has lost only its map.
    pub(super) former: Option<(ClusterId, NodeId)>,
    lock: Box<dyn Lock>,
}

impl Directory {
    /// Creates the directory if necessary, and refuses one that must not be used.
    pub(super) fn open(path: &Path) -> Result<Directory> {
        check_path(path)?;
        // Groups are opened later, when the working directory may be another.
        let path = std::path::absolute(path).map_err(Error::System)?;
        let disk = disk::open_plain(&path).map_err(storage)?;
        let disk = with_reserve(disk, &path);
        Engine::refuse_incomplete_restore(&*disk, &path)?;
        check_node_directory(&*disk, &path)?;

        let marker = path.join(FENCED_FILE);
        if disk.exists(&marker).map_err(storage)? {
            let reason = disk::read_to_string(&marker).unwrap_or_default();
            return Err(crate::Fence::decode(&reason, &marker).into());
        }
        Ok(Directory { path, disk })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the controller, if the directory has a map.
    pub(super) fn resume(&self) -> Result<Option<Controller>> {
        let opened = Controller::open(self.disk.clone(), &self.path, control_config());
        let controller = opened.map_err(|error| Error::of_opening(&self.path, error))?;

        // A crash between saving the first map and removing the markers leaves them behind.
        if controller.is_some() {
            self.remove_markers()?;
        }
        Ok(controller)
    }

    /// Locks and examines a directory without a map. `may_be_founder` is whether another node may
    /// list this directory as a founder in the first map of a cluster.
    pub(super) fn examine(&self, has_local_data: bool, may_be_founder: bool) -> Result<Contents> {
        let lock = self.disk.lock(&self.path.join(MAP_LOCK_FILE)).map_err(storage)?;
        let layout = Layout::of_restored(&self.path)?;
        // A repair keeps an unreadable map until it has converted all groups. Founding never leaves
        // one, because it creates the file atomically.
        if layout.is_some() && self.disk.exists(&self.path.join(MAP_FILE)).map_err(storage)? {
            let reason = "its repair is unfinished; run `strandline repair DIR --without-peers \
                          --apply` again";
            return Err(Error::WrongDirectory { dir: self.path.clone(), reason: reason.into() });
        }

        let has_data = has_local_data || layout.is_some();
        let part = layout.and_then(|layout| layout.share).map(|share| share.part);
        let former = if has_data { None } else { self.former_member()? };

        let path = self.path.join(ID_FILE);
        let saved = disk::read_to_string(&path).ok();
        let saved = saved.and_then(|text| u64::from_str_radix(text.trim(), 16).ok());
        let id = DirectoryId(saved.unwrap_or_else(|| Randomness::new().draw()));
        // Save the id before any other node learns it. A node with a whole store need not do so,
        // because it writes the first map itself.
        if saved.is_none() && may_be_founder && (!has_data || part.is_some()) {
            replace_file(&*self.disk, &path, format!("{id}\n").as_bytes()).map_err(storage)?;
        }
        Ok(Contents { id, has_data, part, former, lock })
    }

    fn former_member(&self) -> Result<Option<(ClusterId, NodeId)>> {
        let mut first_error = None;
        for group in disk::stored_groups(&*self.disk, &self.path).map_err(storage)? {
            match stored_replica(&*self.disk, &self.path, group) {
                Ok(Some((cluster, id))) => {
                    return Ok(Some((ClusterId(cluster), NodeId::hosting(id))));
                }
                Ok(None) => {}
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        // An unreadable replica must not pass for an empty directory, which may found a new
        // cluster.
        first_error.map_or(Ok(None), |error| Err(error.into()))
    }

    /// Saves the first map, which makes this the directory of its node for good.
    pub(super) fn save_map(
        &self,
        contents: Contents,
        outcome: Outcome,
        local: Option<&LocalData>,
    ) -> Result<Controller> {
        if let Outcome::Founded(own, map, _) = &outcome {
            assert!(map.nodes.contains_key(own), "a founder is a member of its cluster");
        }

        // Convert the data before saving the map. A start that finds a map converts nothing.
        let (own, map, verb) = match outcome {
            Outcome::Founded(own, map, holders) if contents.has_data => {
                (own, self.bring_data(map, own, &holders, local)?, "founded")
            }
            Outcome::Founded(own, map, _) => {
                let formats = Formats::of(ClusterVersion::NEWEST);
                (own, ClusterMap { formats, users: USERS_HEADER.to_vec(), ..map }, "founded")
            }
            Outcome::Admitted(own, map) if contents.part.is_some() => {
                self.bring_part(&map, own)?;
                (own, map, "joined")
            }
            Outcome::Admitted(own, map) => (own, map, "joined"),
        };

        // The controller takes the same lock.
        drop(contents.lock);
        let cluster = map.cluster;
        let disk = self.disk.clone();
        let controller =
            Controller::create(disk, &self.path, control_config(), own, contents.id, map)?;

        // The markers go last. After a crash, data with neither a marker nor a map could not found
        // its cluster.
        self.remove_markers()?;
        tracing::info!("this node has {verb} cluster {cluster} as node {own}");
        Ok(controller)
    }

    /// Removes the files that were needed only until the first map was saved. If they stayed and
    /// the node lost its map, it would found its cluster again from the restored data. Or it would
    /// reuse its directory id, although it has forgotten the Paxos promises made under that id.
    fn remove_markers(&self) -> Result<()> {
        for path in [ID_FILE, RESTORED_FILE].map(|name| self.path.join(name)) {
            if self.disk.exists(&path).map_err(storage)? {
                remove_durably(&*self.disk, &path).map_err(storage)?;
            }
        }
        Ok(())
    }

    fn layout(&self) -> Result<Layout> {
        Layout::of_restored(&self.path)?.ok_or_else(|| {
            let reason = "its data has disappeared while the node was waiting".into();
            Error::WrongDirectory { dir: self.path.clone(), reason }
        })
    }

    /// Turns the groups in this directory, which is one part of a restored backup, into the
    /// replicas that the first map places on this node.
    fn bring_part(&self, map: &ClusterMap, own: NodeId) -> Result<()> {
        for group in self.layout()?.share.iter().flat_map(Share::own_groups) {
            let replica = ReplicaId::new(own, 0);
            let directory = found_group(&self.disk, &self.path, group, map.cluster.0, replica)?;
            if directory != Some(restored_directory(group)) {
                let reason = format!("it has lost group {group}; restore all parts again");
                return Err(Error::WrongDirectory { dir: self.path.clone(), reason });
            }
        }
        Ok(())
    }

    /// Replaces the empty groups of a first map by the groups of the restored data. If the backup
    /// was restored in parts, `holders` has the founder with each of the other parts, by part
    /// number.
    fn bring_data(
        &self,
        mut map: ClusterMap,
        own: NodeId,
        holders: &BTreeMap<u16, NodeId>,
        local: Option<&LocalData>,
    ) -> Result<ClusterMap> {
        if let Some(local) = local {
            local.0(&self.path)?;
        }
        let layout = self.layout()?;
        let parts = layout.share.map(|share| share.groups).unwrap_or_default();

        map.formats = Formats::of(layout.cluster_version);
        map.last_group = layout.last_group;
        map.users = layout.users;
        map.groups.clear();
        map.databases.clear();

        for (name, restored) in layout.databases {
            let is_divided = restored.is_sharded || restored.is_spread();
            let home = restored.home();
            let mut database = Database {
                is_sharded: restored.is_sharded,
                is_balanced: restored.is_balanced || is_divided && map.nodes.len() > 1,
                copies: restored.copies,
                rules: Rules { list: restored.rules, version: 0 },
                ..Database::default()
            };
            for (id, initial_slots) in restored.groups {
                let group = GroupId(id);
                let node = parts.get(&id).and_then(|part| holders.get(part)).map_or(own, |id| *id);
                let replica = ReplicaId::new(node, 0);
                let directory = if node == own {
                    found_group(&self.disk, &self.path, group, map.cluster.0, replica)?
                } else {
                    Some(restored_directory(group))
                };
                database.slots.assign(&initial_slots, group);

                let plan = GroupPlan {
                    database: name.clone(),
                    initial_slots,
                    preferred_leader: (home != Some(id)).then_some(node),
                    ..GroupPlan::new(vec![Placement { replica, is_witness: false, directory }])
                };
                map.groups.insert(group, plan.with_mode(map.default_mode));
            }
            map.databases.insert(name, database);
        }
        add_other_founders(map, own)
    }
}

/// Gives the other founders their replicas of a default database that is one group. The planner
/// places all other replicas.
fn add_other_founders(mut map: ClusterMap, own: NodeId) -> Result<ClusterMap> {
    assert!(map.databases.contains_key(DEFAULT_DATABASE), "every layout has the default database");

    let others: Vec<NodeId> = map.nodes.keys().copied().filter(|id| *id != own).collect();
    for node in others {
        let next =
            map.apply(&MapChange::KeepMember(node)).map_err(|error| Error::Map(error.into()))?;
        // No other node has seen this map yet, so it is still the first version.
        map = ClusterMap { version: map.version, ..next.unwrap_or(map) };
    }
    Ok(map)
}

fn control_config() -> ControlConfig {
    let tick_us = u64::from(CONTROL_TICK.subsec_micros());
    let config = ControlConfig::new(tick_us, Randomness::new().draw());
    ControlConfig { baseline: ClusterVersion::BASELINE, ..config }
}

fn storage(error: strandline_wal::Error) -> Error {
    Error::Storage(error.into())
}
