//! Restores all groups of a store or a cluster into one directory.
//!
//! The groups of a sharded database are archived independently, so their latest states are a few
//! seconds apart. If a slot moved in between, it is in two groups or in none. All groups are then
//! restored again, to the last moment that every archive covers. The cluster may have had other
//! groups then.
//!
//! A move may be in progress at that moment. Its slots go to the target if that has opened them,
//! and otherwise stay with the source. One more log entry in each group records the result.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use strandline_backup::{EMBEDDED, Restore, format_time};
use strandline_disk::RealDisk;
use strandline_engine::{Db, DbOptions, GroupId, StateMachine};
use strandline_node::backup::{
    Archive, Backup, DatabaseLayout, Error, Layout, Point, Progress, Restored, Result, replaying,
};
use strandline_redis::executor::machine::{RedisMachine, Shared};
use strandline_redis::executor::run_without_rows;
use strandline_redis::feed::{Feed, FeedError};
use strandline_redis::slots::{Ownership, Step};
use strandline_replication::cluster::{NODE_REPLICAS_MAX, SlotSet};
use strandline_replication::group::round_entry;

use super::PROGRAM;

/// The result of a restore.
#[derive(Debug)]
pub struct Outcome {
    /// The groups that were restored.
    pub groups: Vec<Restored>,
    /// `None` for an embedded store.
    pub layout: Option<Layout>,
}

/// The groups that were restored to one point, and the final state of each one's machine.
type Attempt = (Vec<Restored>, BTreeMap<u64, Arc<Shared>>);

/// Restores the archives of one store or cluster into `dir`.
pub fn run(
    archives: &[Archive],
    dir: &Path,
    point: &Point,
    progress: &Progress,
) -> Result<Outcome> {
    let layout = Layout::at(archives, point)?;
    let wanted = match &layout {
        Some(layout) => select(archives, layout, point)?,
        // This is an embedded store, or restoring the first group explains what is wrong.
        None => archives.iter().take(1).collect(),
    };

    let restore = Restore::begin(Arc::new(RealDisk::open(dir, None)?), dir)?;
    let (groups, states) = restore_groups(&restore, &wanted, layout.as_ref(), point, progress)?;
    let Some(mut settled) = layout.clone() else {
        return restore.finish(None).map(|()| Outcome { groups, layout: None });
    };

    let result = settle(&mut settled, &owners(&states));
    if result.is_err() && *point == Point::Latest {
        drop(restore);
        let earliest_ms = groups.iter().map(|group| group.time_ms).min().unwrap_or(0);
        return run(archives, dir, &Point::Time(common_time(archives, earliest_ms)?), progress);
    }
    result.map_err(|slots| {
        let time = format_time(groups.iter().map(|group| group.time_ms).min().unwrap_or(0));
        Error::NoBackup(format!(
            "at {time} the groups do not agree on the owner of the slots {slots}, which were \
             moving; restore a slightly earlier time with --at"
        ))
    })?;

    let has_ledger = |group: &GroupId| states[&group.0].slots.ownership().is_some();
    for (group, database) in settled.groups().filter(|(group, _)| has_ledger(group)) {
        let time_ms = groups.iter().map(|group| group.time_ms).max().unwrap_or(0);
        let step = Step::Restart(database.groups[&group.0].clone());
        let mut entry = round_entry(time_ms);
        run_without_rows(&step, states[&group.0].clone(), time_ms, &mut entry)?;
        let options = DbOptions { group, ..DbOptions::default() };
        restore.append(options, machine(group, Some(database)).0, &entry)?;
    }

    restore.finish(Some(&settled.encode()))?;
    Ok(Outcome { groups, layout: Some(settled) })
}

/// Returns the last time up to `time_ms` until which all groups that existed then are archived. The
/// archive of a removed group ends shortly before the first layout without it.
fn common_time(archives: &[Archive], mut time_ms: u64) -> Result<u64> {
    loop {
        let point = Point::Time(time_ms);
        let Some(layout) = Layout::at(archives, &point)? else { return Ok(time_ms) };

        let mut covered_ms = time_ms;
        for archive in select(archives, &layout, &point)? {
            let catalog = archive.catalog()?;
            let until_ms = catalog.latest().map(|backup| catalog.archived_until(backup).1);
            covered_ms = covered_ms.min(until_ms.unwrap_or(u64::MAX));
        }
        if covered_ms == time_ms {
            return Ok(time_ms);
        }
        time_ms = covered_ms;
    }
}

/// Opens the groups of a database that has been restored into `dir`, to read their keys.
pub fn open_feeds(
    dir: &Path,
    database: &DatabaseLayout,
) -> std::result::Result<Vec<Feed>, FeedError> {
    let disk = Arc::new(RealDisk::open(dir, None).map_err(strandline_engine::Error::from)?);
    let open = |(id, slots): (&u64, &SlotSet)| {
        let group = GroupId(*id);
        let (machine, shared) = machine(group, Some(database));
        let options = DbOptions { group, ..DbOptions::default() };
        let slots = if database.is_sharded || database.is_spread() {
            slots.clone()
        } else {
            SlotSet::all()
        };
        Feed::open(Db::open_with(disk.clone(), dir, options, machine)?, shared, slots)
    };
    database.groups.iter().map(open).collect()
}

/// Returns the archives of the layout's groups. The archives of removed groups are left out.
fn select<'a>(archives: &'a [Archive], layout: &Layout, point: &Point) -> Result<Vec<&'a Archive>> {
    let count = layout.groups().count();
    if count > 1 && matches!(point, Point::Index(_) | Point::Backup(_)) {
        let reason = "each group of this cluster has its own indexes and backups; name a time";
        return Err(Error::InvalidInput(reason.into()));
    } else if count > NODE_REPLICAS_MAX {
        return Err(Error::Incompatible(format!(
            "the cluster had {count} groups, but one node can start with at most {NODE_REPLICAS_MAX}"
        )));
    }
    let find = |(group, _): (GroupId, _)| {
        archives.iter().find(|archive| archive.group() == group).ok_or_else(|| {
            Error::NoBackup(format!(
                "{} has no backup of group {group}; if the group was new, restore an earlier time \
                 with --at, and if the target is a directory, all nodes must share it",
                archives[0].store_url()
            ))
        })
    };
    layout.groups().map(find).collect()
}

fn machine(
    group: GroupId,
    database: Option<&DatabaseLayout>,
) -> (Box<dyn StateMachine>, Arc<Shared>) {
    let shared = Arc::new(match database {
        Some(database) if database.is_sharded => Shared::sharded(group),
        Some(database) if database.home() != Some(group.0) => Shared::for_prefixes(group),
        _ => Shared::default(),
    });
    (replaying(Box::new(RedisMachine::new(shared.clone()))), shared)
}

fn restore_groups(
    restore: &Restore,
    archives: &[&Archive],
    layout: Option<&Layout>,
    point: &Point,
    progress: &Progress,
) -> Result<Attempt> {
    let (mut groups, mut states) = Attempt::default();
    for archive in archives {
        let group = archive.group();
        let found = layout.into_iter().flat_map(Layout::groups).find(|(id, _)| *id == group);
        let (machine, shared) = machine(group, found.map(|(_, database)| database));
        let machine = |backup: &Backup| match backup.program() {
            EMBEDDED => Ok(None),
            PROGRAM => Ok(Some(machine)),
            _ => Err(backup.of_another_program(PROGRAM)),
        };
        groups.push(restore.group(archive, point, DbOptions::default(), machine, progress)?);
        states.insert(group.0, shared);
    }
    Ok((groups, states))
}

/// Returns the slots of each group.
fn owners(states: &BTreeMap<u64, Arc<Shared>>) -> BTreeMap<u64, Arc<Ownership>> {
    states.iter().map(|(id, shared)| (*id, shared.slots.owned())).collect()
}

/// Gives each slot to the group that has it open, or else to the one that has sealed it. Fails with
/// the slots for which there is not exactly one such group, and then leaves `layout` unchanged.
fn settle(
    layout: &mut Layout,
    owners: &BTreeMap<u64, Arc<Ownership>>,
) -> std::result::Result<(), SlotSet> {
    let union = |sets: &mut dyn Iterator<Item = &SlotSet>| {
        SlotSet::from_ranges(sets.flat_map(SlotSet::ranges))
    };
    let mut databases = layout.databases.clone();
    for database in databases.values_mut() {
        let assigned = union(&mut database.groups.values());
        let open = union(&mut database.groups.keys().map(|id| &owners[id].open));
        let mut taken = SlotSet::default();
        for (id, slots) in &mut database.groups {
            *slots = owners[id].open.union(&owners[id].sealed.difference(&open));
            if !slots.is_disjoint(&taken) {
                return Err(slots.intersection(&taken));
            }
            taken = taken.union(slots);
        }
        if !assigned.is_subset(&taken) {
            return Err(assigned.difference(&taken));
        }
    }
    layout.databases = databases;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moving_slot_gets_exactly_one_owner() {
        let set = |slots: &[u16]| slots.iter().copied().collect::<SlotSet>();
        // Slot 2 moves from group 1 to group 2. Each case has the open and sealed slots of both.
        let settled = |source: [&[u16]; 2], target: &[u16]| {
            let groups = [(1, set(&[1, 2])), (2, set(&[3]))].into();
            let database = DatabaseLayout { is_sharded: true, groups, ..Default::default() };
            let databases = [("default".to_owned(), database)].into();
            let mut layout = Layout { cluster: None, databases, last_group: 2, users: Vec::new() };
            let owner = |id, open, sealed| {
                let ownership = Ownership {
                    group: GroupId(id),
                    open: set(open),
                    sealed: set(sealed),
                    rules: None,
                };
                (id, Arc::new(ownership))
            };
            let owners = [owner(1, source[0], source[1]), owner(2, target, &[])].into();
            settle(&mut layout, &owners).map(|()| layout.databases["default"].groups[&1].clone())
        };
        assert_eq!(settled([&[1, 2], &[]], &[3]), Ok(set(&[1, 2])));
        assert_eq!(settled([&[1], &[2]], &[3]), Ok(set(&[1, 2])));
        assert_eq!(settled([&[1], &[2]], &[2, 3]), Ok(set(&[1])));
        assert_eq!(settled([&[1], &[]], &[2, 3]), Ok(set(&[1])));
        assert_eq!(settled([&[1], &[]], &[3]), Err(set(&[2])));
        assert_eq!(settled([&[1, 2], &[]], &[2, 3]), Err(set(&[2])));
    }
}
