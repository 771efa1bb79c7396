//! Prepares the directory of a node that cannot start to found a new cluster with its keys.
//!
//! A node that has lost its cluster map or a hard state depends on its peers. Without them,
//! `strandline repair` makes its directory look like a [restored](super::restore) backup:
//!
//! 1. It replays each group on a disk that keeps all changes in memory, and derives the layout. The
//!    logs say which slots and rules a group has. Only the map has the users, the settings and the
//!    names of the databases, so these are lost with it. An outdated map counts as lost, because it
//!    could bring back revoked passwords.
//! 2. It saves the layout, and replaces the map by an empty file.
//! 3. It removes the Raft files of each group, and moves the whole log into the tables. Entries
//!    that were not committed take effect too, as after `cluster recover`.
//! 4. It removes the empty map.
//!
//! The empty file counts as a lost map. After a crash, `verify` therefore reports it, and the next
//! repair repeats the steps with the saved layout. Until then, a node refuses the directory.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use strandline_backup::RESTORED_FILE;
use strandline_disk::{Disk, remove_durably, replace_file};
use strandline_engine::{
    Changes, Durability, Engine, EngineOptions, Entry, EntryKind, GroupId, Index, StateMachine,
    discard_entry,
};
use strandline_node::backup::{DatabaseLayout, Layout};
use strandline_node::check_forgotten_groups;
use strandline_node::platform::clock;
use strandline_redis::executor::machine::Shared;
use strandline_redis::slots::Ownership;
use strandline_replication::cluster::{
    ControlConfig, Controller, DEFAULT_DATABASE, MAP_FILE, SlotSet, USERS_HEADER,
};
use strandline_replication::{
    COMMIT_POINT_FILE, HARD_STATE_FILE, discard_diverged_log, replication_state_len, set_aside,
    stored_commit_point,
};

use super::restore::{self, Owners};

/// Stored sessions can name removed groups, whose ids only the map has recorded. Without it, new
/// groups skip this many ids.
const GROUP_IDS_SKIPPED: u64 = 1000;

/// The reason why no keys can be read from the directory of a witness.
pub(super) const WITNESS: &str = "this node is a witness and holds no data";

/// The reason why a directory cannot found a new cluster.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The groups lack data, or do not fit together.
    #[error("{0}")]
    Incomplete(String),
    /// A store cannot be read or changed.
    #[error(transparent)]
    Store(#[from] strandline_engine::Error),
    /// The disk has failed.
    #[error(transparent)]
    Disk(#[from] strandline_disk::Error),
    /// A file of Raft or the map cannot be read or changed.
    #[error(transparent)]
    Replica(#[from] strandline_replication::Error),
}

type Result<T> = std::result::Result<T, Error>;

/// The new cluster that a directory can found.
#[derive(Debug)]
pub struct Plan {
    /// Its databases and users.
    pub layout: Layout,
    stored: Vec<GroupId>,
}

impl Plan {
    /// Examines the `stored` groups in `dir`. `scratch` must keep all changes in memory.
    ///
    /// # Errors
    ///
    /// [`Error::Incomplete`] if keys or committed writes would be missing. Also fails if a store
    /// cannot be opened.
    pub fn new(scratch: &Arc<dyn Disk>, dir: &Path, stored: Vec<GroupId>) -> Result<Plan> {
        let of_map = open_map(scratch, dir)?.map(|controller| Layout::of_map(controller.map()));
        let replay = |group, layout: &Layout| replay(scratch, dir, group, layout);
        let layout = derive_layout(dir, of_map, &stored, replay)?;
        Ok(Plan { layout, stored })
    }

    /// Changes the directory for good. No node may have it open.
    ///
    /// # Errors
    ///
    /// If the disk fails. A new plan can then complete the work.
    pub fn apply(&self, disk: &Arc<dyn Disk>, dir: &Path) -> Result<()> {
        // The layout must never stand beside no map at all, which would look like a finished
        // repair. An intact map stays until the layout has its users and names.
        let map = dir.join(MAP_FILE);
        if !disk.exists(&map)? {
            replace_file(&**disk, &map, &[])?;
        }
        replace_file(&**disk, &dir.join(RESTORED_FILE), &self.layout.encode())?;
        replace_file(&**disk, &map, &[])?;

        for group in self.stored.iter().copied() {
            match restore::database_of(&self.layout, group) {
                Some(database) => self.convert(disk, dir, group, database)?,
                // It has no slots.
                None => drop(set_aside(&**disk, dir, group)?),
            }
        }
        Ok(remove_durably(&**disk, &map)?)
    }

    /// Leaves `group` with all its data in tables, and with nothing of the old cluster.
    fn convert(
        &self,
        disk: &Arc<dyn Disk>,
        dir: &Path,
        group: GroupId,
        database: &DatabaseLayout,
    ) -> Result<()> {
        for name in [HARD_STATE_FILE, COMMIT_POINT_FILE] {
            remove_durably(&**disk, &group.dir(dir).join(name))?;
        }

        let options = EngineOptions { group, ..EngineOptions::default() };
        let (db, state) = open(disk, dir, options, Some(database))?;
        if db.applied() > Index(0) {
            let append = |entry: &[u8]| db.wait(db.append(&[entry], Durability::Disk)?);
            let time_ms = clock::now_ms();

            // The log may end within the fragments of a large entry.
            append(&discard_entry())?;
            if let Some(entry) = restore::users_entry(&self.layout, &state, time_ms) {
                append(&entry)?;
            }
            if let Some(entry) = restore::restart_entry(database, group, &state, time_ms)? {
                append(&entry)?;
            }

            db.flush()?;
            db.reset_log(Index(db.applied().0 + 1))?;
        }
        Ok(db.close()?)
    }
}

/// Opens the map in `dir`, unless it is lost or outdated.
pub(super) fn open_map(scratch: &Arc<dyn Disk>, dir: &Path) -> Result<Option<Controller>> {
    // The controller is never stepped, so its tick and its seed do not matter.
    let opened = Controller::open(scratch.clone(), dir, ControlConfig::new(1000, 1));
    let checked = opened.and_then(|controller| {
        if let Some(controller) = &controller {
            check_forgotten_groups(&**scratch, dir, controller.map())?;
        }
        Ok(controller)
    });
    match checked {
        Err(strandline_replication::Error::Outdated { .. }) => Ok(None),
        controller => Ok(controller?),
    }
}

/// Returns the layout that the logs of the `stored` groups describe. `replay` returns the slots and
/// the rules that a group has at the end of its log.
pub(super) fn derive_layout(
    dir: &Path,
    of_map: Option<Layout>,
    stored: &[GroupId],
    replay: impl Fn(GroupId, &Layout) -> Result<Arc<Ownership>>,
) -> Result<Layout> {
    let mut layout = of_map.or(Layout::of_restored(dir)?).unwrap_or_else(|| Layout {
        databases: Default::default(),
        last_group: stored.iter().map(|group| group.0).max().unwrap_or(0) + GROUP_IDS_SKIPPED,
        users: USERS_HEADER.to_vec(),
        ..Layout::standalone()
    });

    let mut owners = Owners::new();
    for group in stored {
        owners.insert(group.0, replay(*group, &layout)?);
        layout.last_group = layout.last_group.max(group.0);
    }
    add_unlisted(&mut layout, &owners)?;

    restore::settle(&mut layout, &owners).map_err(|slots| {
        Error::Incomplete(format!("no single group on this node has the slots {slots}"))
    })?;
    Ok(layout)
}

/// Opens a replica as a standalone store, which applies its whole log unless a snapshot has
/// replaced it.
fn open(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    options: EngineOptions,
    database: Option<&DatabaseLayout>,
) -> Result<(Engine, Arc<Shared>)> {
    discard_diverged_log(disk, dir, &options)?;

    let (machine, state) = restore::machine(options.group, database);
    let db = Engine::open_with(disk.clone(), dir, options, Box::new(WithoutRaft(machine)))?;
    db.check_running()?;
    Ok((db, state))
}

/// Returns the slots and the rules that `group` has at the end of its log.
fn replay(
    scratch: &Arc<dyn Disk>,
    dir: &Path,
    group: GroupId,
    layout: &Layout,
) -> Result<Arc<Ownership>> {
    let mut options = EngineOptions { group, background: false, ..EngineOptions::default() };
    options.engine.is_reader = true;
    let (db, state) = open(scratch, dir, options, restore::database_of(layout, group))?;

    let last = db.applied().0;
    let committed = stored_commit_point(&**scratch, dir, group)?.map_or(0, |point| point.index);
    if last < committed {
        return Err(Error::Incomplete(format!(
            "the log of group {group} ends at entry {last}, but entry {committed} was committed; \
             to give up the missing writes, delete {}",
            group.dir(dir).join(COMMIT_POINT_FILE).display()
        )));
    }
    Ok(state.slots.owned())
}

/// Gives a database to each group that has slots and that `layout` does not list. No log says to
/// which database a shard belongs. Shards that do not overlap are taken to be one database, which is
/// a guess that the user must be told about.
fn add_unlisted(layout: &mut Layout, owners: &Owners) -> Result<()> {
    let listed: BTreeSet<u64> = layout.groups().map(|(id, _)| id.0).collect();
    let unlisted =
        owners.iter().filter(|(id, owner)| !listed.contains(id) && !owner.held().is_empty());

    let mut databases = Vec::new();
    let mut shards = Vec::new();
    let mut spread = Vec::new();
    for (id, owner) in unlisted {
        if owner.is_home() || owner.open == SlotSet::all() {
            databases.push(vec![*id]);
        } else if owner.is_sharded() {
            shards.push(*id);
        } else {
            spread.push(*id);
        }
    }

    // Shards that overlap come from several databases, and nothing says which belong together.
    let open = shards.iter().map(|id| &owners[id].open);
    let all = SlotSet::from_ranges(open.clone().flat_map(SlotSet::ranges));
    if open.map(SlotSet::len).sum::<usize>() > all.len() {
        databases.extend(shards.into_iter().map(|id| vec![id]));
    } else if !shards.is_empty() {
        databases.push(shards);
    }

    databases.sort();
    for ids in databases {
        add_database(layout, &ids, owners[&ids[0]].is_sharded());
    }
    if !layout.databases.contains_key(DEFAULT_DATABASE) {
        let reason = format!("this node has no replica of group {}", GroupId::FIRST);
        return Err(Error::Incomplete(reason));
    }
    for id in spread {
        add_to_home(layout, owners, id)?;
    }
    Ok(())
}

/// Adds a database with the groups `ids`, which ascend.
fn add_database(layout: &mut Layout, ids: &[u64], is_sharded: bool) {
    // Only a sharded default database can have given up the first group.
    let may_be_default = ids[0] == GroupId::FIRST.0 || is_sharded;
    let name = if may_be_default && !layout.databases.contains_key(DEFAULT_DATABASE) {
        DEFAULT_DATABASE.to_owned()
    } else {
        format!("recovered-{}", ids[0])
    };

    // Settling replaces these slots, and checks that some group has each of them. A sharded database
    // need not have had all slots, so the user is only told which ones it lacks.
    let slots = if is_sharded { SlotSet::default() } else { SlotSet::all() };
    let groups = ids.iter().map(|id| (*id, slots.clone())).collect();
    let database = DatabaseLayout { is_sharded, copies: 1, groups, ..DatabaseLayout::default() };
    layout.databases.insert(name, database);
}

/// Adds the group `id`, which has spread keys, to the database whose home has given them away.
fn add_to_home(layout: &mut Layout, owners: &Owners, id: u64) -> Result<()> {
    let own = &owners[&id];
    let is_origin = |home: &Arc<Ownership>| {
        let knows = |rule| home.rules.iter().flatten().any(|(known, _)| known.places_like(rule));
        home.open.is_disjoint(&own.open) && own.rules.iter().flatten().all(|(rule, _)| knows(rule))
    };

    let mut origins = layout.databases.values_mut().filter(|database| {
        database.home().and_then(|home| owners.get(&home)).is_some_and(is_origin)
    });
    let (Some(database), None) = (origins.next(), origins.next()) else {
        let reason = format!("nothing says which database has spread its keys to group {id}");
        return Err(Error::Incomplete(reason));
    };
    database.groups.insert(id, SlotSet::default());
    Ok(())
}

/// Hides the entries and the saved state of Raft from a machine.
pub(super) struct WithoutRaft(pub(super) Box<dyn StateMachine>);

impl StateMachine for WithoutRaft {
    fn observe(&mut self, entry: &Entry<'_>) {
        self.0.observe(entry);
    }

    fn apply(
        &mut self,
        entry: &Entry<'_>,
        changes: &mut Changes<'_>,
    ) -> strandline_engine::Result<()> {
        if entry.header.kind == EntryKind::MEMBERSHIP {
            return Ok(());
        }
        self.0.apply(entry, changes)
    }

    fn published(&mut self, index: Index) {
        self.0.published(index);
    }

    fn state(&self) -> Vec<u8> {
        self.0.state()
    }

    fn restore(&mut self, state: &[u8]) -> strandline_engine::Result<()> {
        // A witness saves only the state of Raft.
        let len = replication_state_len(state);
        if len == Some(state.len()) {
            return Err(strandline_engine::Error::WrongDirectory { reason: WITNESS.into() });
        }
        self.0.restore(&state[len.unwrap_or(0)..])
    }
}

#[cfg(test)]
mod tests {
    use strandline_engine::{Commit, EntryHeader};
    use strandline_node::platform::disk;
    use strandline_replication::{ReplicaId, found_group};

    use super::*;

    /// Regression: the uncommitted entries of a deposed leader were applied on top of a snapshot.
    #[test]
    fn only_a_log_that_continues_the_tables_is_replayed() {
        // The tables end with entry 1, and say that it has term 1. The log also has entry 2.
        for (term, applied) in [(1, 2), (2, 1)] {
            let temporary = tempfile::tempdir().unwrap();
            let dir = temporary.path();
            let disk = disk::open(dir, None).unwrap();
            let entry = EntryHeader { term, ..EntryHeader::of_kind(EntryKind::NOOP) }.encode();

            let (db, _) = open(&disk, dir, EngineOptions::default(), None).unwrap();
            db.wait(db.append(&[&entry[..]], Durability::Disk).unwrap()).unwrap();
            db.flush().unwrap();
            db.close().unwrap();
            found_group(&disk, dir, GroupId::FIRST, 1, ReplicaId(1)).unwrap();

            let options = EngineOptions { commit: Commit::External, ..EngineOptions::default() };
            let db = Engine::open_on_disk(disk.clone(), dir, options).unwrap();
            db.log().wait(db.log().append(&entry).unwrap()).unwrap();
            db.close().unwrap();

            let (db, _) = open(&disk, dir, EngineOptions::default(), None).unwrap();
            assert_eq!(db.applied(), Index(applied), "term {term}");
        }
    }
}
