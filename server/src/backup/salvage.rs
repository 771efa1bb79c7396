//! Opens the directory of a stopped server whose tables may be damaged, to export its intact keys.
//!
//! Only a standalone server and a cluster of one qualify. The log of a node with peers may lack
//! committed writes, and may have others that never took effect.

use std::path::Path;
use std::sync::Arc;

use strandline_disk::Disk;
use strandline_engine::{Engine, EngineOptions, GroupId, Index};
use strandline_node::backup::{DatabaseLayout, Layout};
use strandline_node::check_forgotten_groups;
use strandline_redis::feed::Feed;
use strandline_replication::cluster::{ControlConfig, Controller, SlotSet};
use strandline_replication::{discard_diverged_log, stored_commit_point};

use super::refound::{Error, WithoutRaft};
use super::restore;
use crate::replicaof::store::state_file;

type Result<T> = std::result::Result<T, Error>;

/// Returns the databases in `dir`. `scratch` must keep all changes in memory.
///
/// # Errors
///
/// [`Error::Incomplete`] if the directory alone does not have the server's data.
pub fn layout(scratch: &Arc<dyn Disk>, dir: &Path, is_of_node: bool) -> Result<Layout> {
    if !is_of_node {
        let path = GroupId::FIRST.dir(dir).join(state_file::STATE_FILE);
        if scratch.exists(&path)? && state_file::read(&**scratch, &path)?.copy.is_some() {
            return Err(Error::Incomplete("a full sync is replacing its data".into()));
        }
        return Ok(Layout::of_restored(dir)?.unwrap_or_else(Layout::standalone));
    }

    // The controller is never stepped, so its tick and its seed do not matter.
    match Controller::open(scratch.clone(), dir, ControlConfig::new(1000, 1))? {
        Some(controller) if controller.map().nodes.len() == 1 => {
            check_forgotten_groups(&**scratch, dir, controller.map())?;
            Ok(Layout::of_map(controller.map()))
        }
        _ => Err(Error::Incomplete(
            "no cluster map shows that this node is alone, so other nodes may have newer data; \
             export from one of them with --node"
                .into(),
        )),
    }
}

/// Replays each group of `database` on `scratch`, which must keep all changes in memory.
///
/// # Errors
///
/// If a log or a manifest is damaged, and [`Error::Incomplete`] if a group or a slot is missing.
pub fn open_feeds(
    scratch: &Arc<dyn Disk>,
    dir: &Path,
    database: &DatabaseLayout,
    is_of_node: bool,
) -> Result<Vec<Feed>> {
    let assigned = SlotSet::from_ranges(database.groups.values().flat_map(SlotSet::ranges));
    let mut missing = if database.is_sharded { assigned } else { SlotSet::all() };
    let mut feeds = Vec::new();
    for group in database.groups.keys().copied().map(GroupId) {
        let mut options = EngineOptions { group, background: false, ..EngineOptions::default() };
        options.engine.is_reader = true;
        options.engine.allows_lost_tables = true;

        let (mut machine, shared) = restore::machine(group, Some(database));
        shared.skip_damage_in_replay();
        if is_of_node {
            discard_diverged_log(scratch, dir, &options)?;
            machine = Box::new(WithoutRaft(machine));
        }
        let db = Engine::open_with(scratch.clone(), dir, options, machine)?;

        // A directory that is gone must not pass for an empty store.
        let committed = stored_commit_point(&**scratch, dir, group)?.map_or(0, |point| point.index);
        if db.applied() < Index(committed.max(1)) {
            return Err(Error::Incomplete(format!(
                "the log of group {group} is missing or lacks committed entries; if a volume is \
                 not mounted, mount it"
            )));
        }

        let slots = shared.slots.owned().open.clone();
        missing = missing.difference(&slots);
        let feed = Feed::open(db, shared, slots);
        feeds.push(feed.map_err(|error| Error::Incomplete(error.to_string()))?);
    }

    if !missing.is_empty() {
        return Err(Error::Incomplete(format!("no group has the slots {missing} open")));
    }
    Ok(feeds)
}
