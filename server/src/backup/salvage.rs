//! Opens the directory of a stopped server whose tables may be damaged, to export its intact keys.
//!
//! The log of a node with peers may lack committed writes, and may have others that never took
//! effect. Such a node, and one whose map is lost, is opened only with the user's consent.

use std::path::Path;
use std::sync::Arc;

use strandline_disk::Disk;
use strandline_engine::{Engine, EngineOptions, GroupId, Index};
use strandline_node::backup::{DatabaseLayout, Layout};
use strandline_redis::encoding::EXPIRY;
use strandline_redis::executor::machine::Shared;
use strandline_redis::feed::Feed;
use strandline_replication::cluster::SlotSet;
use strandline_replication::{discard_diverged_log, stored_commit_point};

use super::refound::{self, Error, WITNESS, WithoutRaft};
use super::restore;
use crate::replicaof::store::state_file;

type Result<T> = std::result::Result<T, Error>;

/// Returns the databases of the standalone server in `dir`.
///
/// # Errors
///
/// [`Error::Incomplete`] if the directory alone does not have the server's data.
pub fn standalone_layout(disk: &dyn Disk, dir: &Path) -> Result<Layout> {
    let path = GroupId::FIRST.dir(dir).join(state_file::STATE_FILE);
    if disk.exists(&path)? && state_file::read(disk, &path)?.copy.is_some() {
        return Err(Error::Incomplete("a full sync is replacing its data".into()));
    }
    Ok(Layout::of_restored(dir)?.unwrap_or_else(Layout::standalone))
}

/// Returns the databases of the node in `dir`, which has the groups `stored`. `scratch` must keep
/// all changes in memory. `without_peers` is the user's statement that no other node is left.
///
/// # Errors
///
/// [`Error::Incomplete`] if the directory alone does not have the cluster's data. Without a map,
/// also if the log or the manifest of any group is damaged.
pub fn node_layout(
    scratch: &Arc<dyn Disk>,
    dir: &Path,
    stored: &[GroupId],
    without_peers: bool,
) -> Result<Layout> {
    let controller = refound::open_map(scratch, dir)?;
    let own = controller.as_ref().and_then(|one| one.map().nodes.get(&one.own()));
    if own.is_some_and(|own| own.is_witness) {
        return Err(Error::Incomplete(WITNESS.into()));
    }

    let is_alone = controller.as_ref().is_some_and(|one| one.map().nodes.len() == 1);
    if !is_alone && !without_peers {
        return Err(Error::Incomplete(
            "no current cluster map shows that this node is alone, so other nodes may have newer \
             data; export from one of them with --node, or if no other node is left, use \
             --without-peers"
                .into(),
        ));
    }

    if let Some(controller) = controller {
        return Ok(Layout::of_map(controller.map()));
    }
    refound::derive_layout(dir, None, stored, |group, layout| {
        let (db, shared) = replay(scratch, dir, group, restore::database_of(layout, group), true)?;
        // The snapshot for a witness has the machine's state, but neither tables nor keyspaces.
        if db.flushed() > Index(0) && !db.has_keyspace(EXPIRY) {
            return Err(Error::Incomplete(WITNESS.into()));
        }
        Ok(shared.slots.owned())
    })
}

/// Replays each group of `database`, which is in `layout`. `scratch` must keep all changes in
/// memory.
///
/// # Errors
///
/// If a log or a manifest is damaged, and [`Error::Incomplete`] if a group or a slot is missing.
pub fn open_feeds(
    scratch: &Arc<dyn Disk>,
    dir: &Path,
    layout: &Layout,
    database: &DatabaseLayout,
    is_of_node: bool,
) -> Result<Vec<Feed>> {
    // A sharded database need not have all slots, but only a map can show that it had fewer.
    let expected = if database.is_sharded && layout.cluster.is_some() {
        SlotSet::from_ranges(database.groups.values().flat_map(SlotSet::ranges))
    } else {
        SlotSet::all()
    };

    let mut found = SlotSet::default();
    let mut feeds = Vec::new();
    for (id, assigned) in &database.groups {
        let group = GroupId(*id);
        let (db, shared) = replay(scratch, dir, group, Some(database), is_of_node)?;
        if db.applied() == Index(0) {
            // The group is being created, or is on other nodes. If it has taken slots that the map
            // does not show yet, they are reported as missing below.
            if assigned.is_empty() {
                continue;
            }
            // A directory that is gone must not pass for an empty store.
            return Err(Error::Incomplete(format!(
                "the log of group {group} is missing, so this node lacks the slots {assigned}; if \
                 a volume is not mounted, mount it"
            )));
        }

        // A replica that lags can still have slots that its group has handed over.
        let slots = shared.slots.owned().open.clone();
        let twice = found.intersection(&slots);
        if !twice.is_empty() {
            return Err(Error::Incomplete(format!("two groups have the slots {twice} open")));
        }
        found = found.union(&slots);
        let feed = Feed::open(db, shared, slots);
        feeds.push(feed.map_err(|error| Error::Incomplete(error.to_string()))?);
    }

    let missing = expected.difference(&found);
    if !missing.is_empty() {
        let reason = format!("no group on this node has the slots {missing} open");
        return Err(Error::Incomplete(reason));
    }
    Ok(feeds)
}

/// Opens `group` and applies its whole log, even if its tables are damaged.
fn replay(
    scratch: &Arc<dyn Disk>,
    dir: &Path,
    group: GroupId,
    database: Option<&DatabaseLayout>,
    is_of_node: bool,
) -> Result<(Engine, Arc<Shared>)> {
    let options = EngineOptions { group, ..EngineOptions::default() }.for_salvage();
    let (mut machine, shared) = restore::machine(group, database);
    shared.skip_damage_in_replay();
    if is_of_node {
        discard_diverged_log(scratch, dir, &options)?;
        machine = Box::new(WithoutRaft(machine));
    }
    let db = Engine::open_with(scratch.clone(), dir, options, machine)?;

    let committed = stored_commit_point(&**scratch, dir, group)?.map_or(0, |point| point.index);
    if db.applied() < Index(committed) {
        return Err(Error::Incomplete(format!(
            "the log of group {group} is missing or lacks committed entries; if a volume is not \
             mounted, mount it"
        )));
    }
    Ok((db, shared))
}

#[cfg(test)]
mod tests {
    use strandline_engine::{Durability, EntryHeader, EntryKind};
    use strandline_node::platform::disk;

    use super::*;

    /// Regression: a group that was being created blocked the export of the others.
    #[test]
    fn only_a_group_with_slots_needs_a_log() {
        for (slots, is_exported) in [(SlotSet::default(), true), ([7].into_iter().collect(), false)]
        {
            let temporary = tempfile::tempdir().unwrap();
            let dir = temporary.path();
            let disk = disk::open(dir, None).unwrap();
            let (machine, _) = restore::machine(GroupId::FIRST, None);
            let db = Engine::open_with(disk.clone(), dir, EngineOptions::default(), machine);
            let db = db.unwrap();
            let entry = EntryHeader::of_kind(EntryKind::NOOP).encode();
            db.wait(db.append(&[&entry[..]], Durability::Disk).unwrap()).unwrap();
            db.close().unwrap();

            let groups = [(1, SlotSet::all().difference(&slots)), (2, slots)].into();
            let database = DatabaseLayout { groups, ..DatabaseLayout::default() };
            let feeds = open_feeds(&disk, dir, &Layout::standalone(), &database, true);
            assert_eq!(feeds.as_ref().err().is_none(), is_exported, "{:?}", feeds.as_ref().err());
        }
    }
}
