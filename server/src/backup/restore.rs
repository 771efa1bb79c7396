//! Restores the backups of a store or a cluster, either into one directory or divided among several
//! nodes.
//!
//! Each group is archived independently, so the latest states of the groups are a few seconds
//! apart. The restore makes them agree on who owns each hash slot:
//!
//! 1. It restores each group to its latest state.
//! 2. If a slot moved within those seconds, it is now in two groups or in none. All groups are then
//!    restored again, to the last moment that every archive covers. The cluster may have had other
//!    groups at that moment.
//! 3. A slot move may have been in progress. Its slots go to the target group if that has begun to
//!    serve them, and otherwise stay with the source. One more log entry in each group records the
//!    result.
//! 4. The rules for spread prefixes are taken from the log of the home group. The cluster map has
//!    only the rules that the operator wanted, which may not have taken effect.
//!
//! In a divided restore, each node keeps one *part*, which is a subset of the groups. Only the logs
//! say who owns a slot, so each node still replays all groups. To save space, it deletes each group
//! of another part before it begins the next. The nodes thus reach the same result without talking
//! to each other, and compare a checksum of it before they found a cluster.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use strandline_backup::{Archiver, EMBEDDED, Restore, format_time};
use strandline_engine::{Engine, EngineOptions, GroupId, Index, StateMachine};
use strandline_node::backup::{
    Archive, Backup, DatabaseLayout, Error, Layout, Point, Progress, Restored, Result, Share,
    replaying,
};
use strandline_node::platform::disk;
use strandline_redis::executor::machine::{RedisMachine, Shared};
use strandline_redis::executor::run_without_rows;
use strandline_redis::feed::{Feed, FeedError};
use strandline_redis::slots::{Ledger, Ownership, SlotChange};
use strandline_replication::cluster::joining::Part;
use strandline_replication::cluster::{NODE_REPLICAS_MAX, Rule, SlotSet, USERS_HEADER};
use strandline_replication::group::round_entry;

use super::PROGRAM;

/// The archives record a change of the layout up to this much later.
const LAYOUT_LAG_MS: u64 = Archiver::LOG_INTERVAL.as_secs() * 1500;
/// The search for a time that can be restored goes back by this much, and then doubles the distance
/// up to about 20 minutes.
const SEARCH_STEP_MS: u64 = 10;
const SEARCH_DOUBLINGS_MAX: u32 = 18;

/// The result of a restore.
#[derive(Debug)]
pub struct Outcome {
    /// The groups that were restored. For a part, these are its own.
    pub groups: Vec<Restored>,
    /// `None` for an embedded store.
    pub layout: Option<Layout>,
}

/// The groups that a restore leaves in its directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kept {
    /// All groups.
    All,
    /// Those of one part. The groups are dealt out in the order of their ids.
    Part {
        /// The number of the part, from 1 to `count`.
        number: u16,
        /// The number of parts.
        count: u16,
    },
    /// None, because this is only a drill.
    Nothing,
}

impl Kept {
    /// Returns the number of the part for each group of `layout`.
    fn deal(self, layout: Option<&Layout>) -> BTreeMap<u64, u16> {
        let mut ids: Vec<u64> =
            layout.into_iter().flat_map(Layout::groups).map(|(id, _)| id.0).collect();
        ids.sort_unstable();

        let count = if let Kept::Part { count, .. } = self { count } else { 1 };
        ids.into_iter().zip((1..=count).cycle()).collect()
    }

    fn includes(self, parts: &BTreeMap<u64, u16>, group: GroupId) -> bool {
        match self {
            Kept::All => true,
            Kept::Part { number, .. } => parts.get(&group.0) == Some(&number),
            Kept::Nothing => false,
        }
    }
}

/// The groups that were restored to one point.
#[derive(Default)]
struct Attempt {
    groups: Vec<Restored>,
    /// The final state of each one's machine.
    states: BTreeMap<u64, Arc<Shared>>,
    /// Why a group that [may be absent](may_be_absent) is, if any.
    absence: Option<Error>,
}

/// Restores the archives of one store or cluster into `dir`.
/// It needs room only for the groups that are `kept`, or else for the largest.
pub fn run_keeping(
    kept: Kept,
    archives: &[Archive],
    dir: &Path,
    point: &Point,
    progress: &Progress,
) -> Result<Outcome> {
    match (restore_point(kept, archives, dir, point, progress), point) {
        (Err(Error::NoBackup(reason)), Point::Time(time_ms)) if archives.len() > 1 => {
            // A failure of the search must not hide the reason.
            let covered = covered_time_before(archives, *time_ms).ok().flatten();
            let advice = covered.map(|time_ms| {
                format!("; all groups are archived at the earlier time {}", format_time(time_ms))
            });
            Err(Error::NoBackup(reason + &advice.unwrap_or_default()))
        }
        (result, _) => result,
    }
}

/// Returns a time shortly before `time_ms` that the archives of all groups cover.
fn covered_time_before(archives: &[Archive], time_ms: u64) -> Result<Option<u64>> {
    let catalogs = archives.iter().map(|archive| Ok((archive.group(), archive.catalog()?)));
    let catalogs = catalogs.collect::<Result<BTreeMap<_, _>>>()?;
    let covers = |group, time_ms| {
        catalogs.get(&group).is_some_and(|catalog| {
            let span = |backup: &Backup| backup.time_ms()..=catalog.archived_until(backup).1;
            catalog.backups.iter().any(|backup| span(backup).contains(&time_ms))
        })
    };

    // Each candidate has the time by which its layout may lag. A backup records the exact one.
    let distances_ms = (0..SEARCH_DOUBLINGS_MAX).map(|doublings| SEARCH_STEP_MS << doublings);
    let steps = distances_ms.filter_map(|distance_ms| time_ms.checked_sub(distance_ms));
    let backups = catalogs.values().filter_map(|catalog| {
        catalog.backups.iter().map(Backup::time_ms).filter(|backup_ms| *backup_ms < time_ms).max()
    });
    let candidates: BTreeMap<u64, u64> =
        steps.map(|at_ms| (at_ms, LAYOUT_LAG_MS)).chain(backups.map(|at_ms| (at_ms, 0))).collect();

    for (at_ms, lag_ms) in candidates.into_iter().rev() {
        let Some(layout) = Layout::at(archives, &Point::Time(at_ms))? else { break };
        if !layout.groups().all(|(group, _)| covers(group, at_ms)) {
            continue;
        }

        // A group that is not listed yet may already have had slots of one that is.
        let later = Layout::at(archives, &Point::Time(at_ms + lag_ms))?;
        let is_listed = |id: &u64| database_of(&layout, GroupId(*id)).is_some();
        let has_grown = |database: &DatabaseLayout| {
            database.groups.keys().any(is_listed) && !database.groups.keys().all(is_listed)
        };
        if !later.iter().flat_map(|later| later.databases.values()).any(has_grown) {
            return Ok(Some(at_ms));
        }
    }
    Ok(None)
}

fn restore_point(
    kept: Kept,
    archives: &[Archive],
    dir: &Path,
    point: &Point,
    progress: &Progress,
) -> Result<Outcome> {
    let layout = Layout::at(archives, point)?;
    let (wanted, absence) = match &layout {
        Some(layout) => select(archives, layout, point)?,
        // This is an embedded store, or restoring the first group explains what is wrong.
        None => (archives.iter().take(1).collect(), None),
    };
    let parts = kept.deal(layout.as_ref());
    let is_kept = |group| kept.includes(&parts, group);
    check_count(parts.keys().filter(|id| is_kept(GroupId(**id))).count())?;

    let restore = Restore::begin(disk::open(dir, None)?, dir)?;
    let attempt = restore_groups(&restore, &wanted, &is_kept, layout.as_ref(), point, progress)?;
    let Attempt { mut groups, states, absence: later_absence } = attempt;
    let Some(mut layout) = layout else {
        if matches!(kept, Kept::Part { .. }) {
            return Err(Error::InvalidInput("an embedded store has no parts".into()));
        }
        return restore.finish(None).map(|()| Outcome { groups, layout: None });
    };

    if let Err(slots) = settle(&mut layout, &owners(&states)) {
        drop(restore);
        let earliest_ms = groups.iter().map(|group| group.time_ms).min().unwrap_or(0);
        if *point == Point::Latest && !groups.is_empty() {
            let point = Point::Time(common_time(archives, earliest_ms)?);
            return run_keeping(kept, archives, dir, &point, progress);
        }
        return Err(absence.or(later_absence).unwrap_or_else(|| disagreement(&slots, earliest_ms)));
    }

    // A change of the users is dated only when the log is next archived. Users that are slightly too
    // new are better than data without the password that has protected it.
    if let Point::Time(time_ms) = point {
        let later = Layout::at(archives, &Point::Time(time_ms.saturating_add(LAYOUT_LAG_MS)))?;
        if let Some(later) = later {
            layout.users = later.users;
            layout.login = later.login;
        }
    }

    groups.retain(|one| layout.groups().any(|(id, _)| id == one.group));
    let time_ms = groups.iter().map(|group| group.time_ms).max().unwrap_or(0);
    if let Kept::Part { number, count } = kept {
        let part = Part { state: checksum(&layout, &groups, &parts), number, count };
        groups.retain(|one| one.index > Index(0));
        let holders = groups.iter().map(|one| (one.group.0, parts[&one.group.0]));
        layout.share = Some(Share { part, groups: holders.collect() });
        groups.retain(|one| is_kept(one.group));
    }

    let staying: Vec<&Restored> = groups.iter().filter(|one| is_kept(one.group)).collect();
    for one in staying.iter().filter(|one| one.index > Index(0)) {
        let state = copy_users(&restore, &layout, &states[&one.group.0], time_ms)?;
        restart(&restore, &layout, one.group, &state, time_ms)?;
    }
    restore.retain(|group| staying.iter().any(|one| one.group == group))?;

    restore.finish(Some(&layout.encode()))?;
    Ok(Outcome { groups, layout: Some(layout) })
}

fn check_count(count: usize) -> Result<()> {
    if count <= NODE_REPLICAS_MAX {
        return Ok(());
    }
    Err(Error::Incompatible(format!(
        "this directory would get {count} groups, but one node can start with at most \
         {NODE_REPLICAS_MAX}; divide them among more nodes with `strandline restore --part`"
    )))
}

fn disagreement(slots: &SlotSet, time_ms: u64) -> Error {
    Error::NoBackup(format!(
        "at {} the groups do not agree on the owner of the slots {slots}, which were moving; \
         restore a slightly earlier time with --at",
        format_time(time_ms)
    ))
}

/// Returns a checksum of everything on which the parts of a restore must agree.
fn checksum(layout: &Layout, groups: &[Restored], parts: &BTreeMap<u64, u16>) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&layout.encode());
    for Restored { group, index, digest, .. } in groups {
        for number in [group.0, index.0, *digest, parts[&group.0].into()] {
            hasher.update(&number.to_le_bytes());
        }
    }
    hasher.finalize()
}

/// Gives the only group of a cluster the users of its map, because a standalone server may open the
/// directory. Returns the new state of the group's machine.
fn copy_users(
    restore: &Restore,
    layout: &Layout,
    state: &Arc<Shared>,
    time_ms: u64,
) -> Result<Arc<Shared>> {
    let Some(entry) = users_entry(layout, state, time_ms) else { return Ok(state.clone()) };

    let (machine, state) = machine(GroupId::FIRST, None);
    restore.append(EngineOptions::default(), machine, &entry)?;
    Ok(state)
}

/// Returns the entry for [`copy_users`], if one is needed.
pub(super) fn users_entry(layout: &Layout, state: &Shared, time_ms: u64) -> Option<Vec<u8>> {
    let mut own = Vec::new();
    state.users.table().encode(&mut own);
    let table = layout.users.strip_prefix(USERS_HEADER).unwrap_or(&own);
    if table == own || !layout.is_single() {
        return None;
    }

    let mut entry = round_entry(time_ms);
    state.push_users_round(table, &mut entry);
    Some(entry)
}

/// Makes a group forget the moves and the map's versions of the old cluster, and keep the slots
/// that it has in `layout`.
fn restart(
    restore: &Restore,
    layout: &Layout,
    group: GroupId,
    state: &Arc<Shared>,
    time_ms: u64,
) -> Result<()> {
    let Some(database) = database_of(layout, group) else { return Ok(()) };
    let Some(entry) = restart_entry(database, group, state, time_ms)? else { return Ok(()) };

    let options = EngineOptions { group, ..EngineOptions::default() };
    restore.append(options, machine(group, Some(database)).0, &entry)
}

/// Returns the entry for [`restart`], if one is needed.
pub(super) fn restart_entry(
    database: &DatabaseLayout,
    group: GroupId,
    state: &Arc<Shared>,
    time_ms: u64,
) -> strandline_engine::Result<Option<Vec<u8>>> {
    // A home remembers its moves even after its last rule has been removed.
    if *state.published.ledger() == Ledger::of_home() {
        return Ok(None);
    }

    let change = SlotChange::Restart(database.groups[&group.0].clone());
    let mut entry = round_entry(time_ms);
    run_without_rows(&change, state.clone(), time_ms, &mut entry)?;
    Ok(Some(entry))
}

pub(super) fn database_of(layout: &Layout, group: GroupId) -> Option<&DatabaseLayout> {
    layout.groups().find(|(id, _)| *id == group).map(|(_, database)| database)
}

/// Returns the last time up to `time_ms` until which all groups that existed then are archived. The
/// archive of a removed group ends shortly before the first layout without it.
fn common_time(archives: &[Archive], mut time_ms: u64) -> Result<u64> {
    loop {
        let point = Point::Time(time_ms);
        let Some(layout) = Layout::at(archives, &point)? else { return Ok(time_ms) };

        let mut covered_ms = time_ms;
        for archive in select(archives, &layout, &point)?.0 {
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
    let disk = disk::open(dir, None).map_err(strandline_engine::Error::from)?;
    let open = |(id, slots): (&u64, &SlotSet)| {
        let group = GroupId(*id);
        let (machine, shared) = machine(group, Some(database));
        let options = EngineOptions { group, ..EngineOptions::default() };
        let slots = if database.is_sharded || database.is_spread() {
            slots.clone()
        } else {
            SlotSet::all()
        };
        Feed::open(Engine::open_with(disk.clone(), dir, options, machine)?, shared, slots)
    };
    database.groups.iter().map(open).collect()
}

/// Whether a restore goes on without a group whose archive does not cover the point. That happens
/// around the creation and the removal of a group, and does no harm if the others have all slots.
fn may_be_absent(group: GroupId, database: &DatabaseLayout) -> bool {
    database.groups[&group.0].is_empty() || database.home().is_some_and(|home| home != group.0)
}

/// Returns the archives of the layout's groups, and the error for one that may be absent and is.
/// The archives of removed groups are left out.
fn select<'a>(
    archives: &'a [Archive],
    layout: &Layout,
    point: &Point,
) -> Result<(Vec<&'a Archive>, Option<Error>)> {
    if layout.groups().count() > 1 && matches!(point, Point::Index(_) | Point::Backup(_)) {
        let reason = "each group of this cluster has its own indexes and backups; name a time";
        return Err(Error::InvalidInput(reason.into()));
    }

    let missing = |group| {
        Error::NoBackup(format!(
            "{} has no backup of group {group}; if the group was new, restore an earlier time with \
             --at, and if the target is a directory, all nodes must share it",
            archives[0].store_url()
        ))
    };
    let mut found = Vec::new();
    let mut absence = None;
    for (group, database) in layout.groups() {
        match archives.iter().find(|archive| archive.group() == group) {
            Some(archive) => found.push(archive),
            None if may_be_absent(group, database) => absence = Some(missing(group)),
            None => return Err(missing(group)),
        }
    }
    Ok((found, absence))
}

pub(super) fn machine(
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
    is_kept: &dyn Fn(GroupId) -> bool,
    layout: Option<&Layout>,
    point: &Point,
    progress: &Progress,
) -> Result<Attempt> {
    // The groups that are not kept come first, while the disk is still empty.
    let mut ordered = archives.to_vec();
    ordered.sort_by_key(|archive| is_kept(archive.group()));

    let mut attempt = Attempt::default();
    for archive in ordered {
        let group = archive.group();
        let database = layout.and_then(|layout| database_of(layout, group));
        let (machine, shared) = machine(group, database);
        let machine = |backup: &Backup| match backup.program() {
            EMBEDDED => Ok(None),
            PROGRAM => Ok(Some(machine)),
            _ => Err(backup.of_another_program(PROGRAM)),
        };

        match restore.group(archive, point, EngineOptions::default(), machine, progress) {
            Ok(restored) => {
                attempt.groups.push(restored);
                attempt.states.insert(group.0, shared);
            }
            Err(error @ Error::NoBackup(_))
                if database.is_some_and(|database| may_be_absent(group, database)) =>
            {
                attempt.absence = Some(error);
            }
            Err(error) => return Err(error),
        }
        restore.retain(|other| is_kept(other) && attempt.states.contains_key(&other.0))?;
    }

    let position = |group| archives.iter().position(|archive| archive.group() == group);
    attempt.groups.sort_by_key(|restored| position(restored.group));
    Ok(attempt)
}

/// The slots and the rules of each group that was restored.
pub(super) type Owners = BTreeMap<u64, Arc<Ownership>>;

fn owners(states: &BTreeMap<u64, Arc<Shared>>) -> Owners {
    states.iter().map(|(id, shared)| (*id, shared.slots.owned())).collect()
}

/// Gives the databases of `layout` the slots and the rules that the logs have. Fails with the slots
/// on which those disagree.
pub(super) fn settle(layout: &mut Layout, owners: &Owners) -> std::result::Result<(), SlotSet> {
    for database in layout.databases.values_mut() {
        settle_slots(database, owners)?;
        settle_rules(database, owners)?;
    }
    Ok(())
}

/// Gives each slot to the group that has it open, or else to the one that has sealed it. There must
/// be exactly one such group.
fn settle_slots(
    database: &mut DatabaseLayout,
    owners: &Owners,
) -> std::result::Result<(), SlotSet> {
    let union = |sets: &mut dyn Iterator<Item = &SlotSet>| {
        SlotSet::from_ranges(sets.flat_map(SlotSet::ranges))
    };
    let assigned = union(&mut database.groups.values());
    let is_complete = database.groups.keys().all(|id| owners.contains_key(id));
    database.groups.retain(|id, _| owners.contains_key(id));

    // A group that is absent may have opened any sealed slot.
    let open = union(&mut database.groups.keys().map(|id| &owners[id].open));
    let maybe_open = if is_complete { open } else { SlotSet::all() };

    let mut taken = SlotSet::default();
    for (id, slots) in &mut database.groups {
        *slots = owners[id].open.union(&owners[id].sealed.difference(&maybe_open));
        if !slots.is_disjoint(&taken) {
            return Err(slots.intersection(&taken));
        }
        taken = taken.union(slots);
    }
    if assigned.is_subset(&taken) { Ok(()) } else { Err(assigned.difference(&taken)) }
}

/// Takes the rules from the home. Another group may have only slots of a block that is apart, and
/// under the same rule. If none is apart, the home is the only group that stays.
fn settle_rules(
    database: &mut DatabaseLayout,
    owners: &Owners,
) -> std::result::Result<(), SlotSet> {
    let Some(home) = database.home() else { return Ok(()) };
    let rules_of = |id: u64| owners[&id].rules.iter().flatten().map(|(rule, _)| rule);
    let is_agreed =
        |rule: &&Rule| rules_of(home).any(|own| own.stage.is_apart() && own.places_like(rule));

    for (id, slots) in database.groups.iter().filter(|(id, _)| **id != home) {
        let agreed = rules_of(*id).filter(is_agreed);
        let disputed = agreed.fold(slots.clone(), |left, rule| left.difference(&rule.slots()));
        if !disputed.is_empty() {
            return Err(disputed);
        }
    }

    database.rules = rules_of(home).map(|rule| Rule { version: 0, ..rule.clone() }).collect();
    if !database.is_spread() {
        database.groups.retain(|id, _| *id == home);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use strandline_redis::slots::Placement;
    use strandline_replication::cluster::RuleStage;

    use super::*;

    #[test]
    fn a_moving_slot_gets_exactly_one_owner() {
        let set = |slots: &[u16]| slots.iter().copied().collect::<SlotSet>();
        // Slot 2 moves from group 1 to group 2. Each case has the open and sealed slots of both.
        let settled = |source: [&[u16]; 2], target: &[u16]| {
            let groups = [(1, set(&[1, 2])), (2, set(&[3]))].into();
            let database = DatabaseLayout { is_sharded: true, groups, ..Default::default() };
            let databases = [("default".to_owned(), database)].into();
            let mut layout = Layout { databases, ..Layout::standalone() };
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

    #[test]
    fn the_log_of_the_home_decides_the_rules_and_the_groups() {
        use RuleStage::{Apart, Together};

        let rule = |prefix: &str, stage| Rule { stage, ..Rule::new(prefix.as_bytes(), b"", 1) };
        let owner = |id, open: &SlotSet, sealed: &SlotSet, rule| {
            let rules = Some(vec![(rule, Placement::Block)]);
            let group = GroupId(id);
            (id, Arc::new(Ownership { group, open: open.clone(), sealed: sealed.clone(), rules }))
        };
        let none = SlotSet::default();
        let block = rule("s:", Apart).slots();
        let rest = block.complement();

        // Returns the number of groups, and whether the database is spread.
        let settled = |owners: Vec<_>| {
            let groups = [(1, rest.clone()), (2, block.clone())].into();
            let database = DatabaseLayout { groups, ..Default::default() };
            let databases = [("default".to_owned(), database)].into();
            let mut layout = Layout { databases, ..Layout::standalone() };
            settle(&mut layout, &owners.into_iter().collect()).ok()?;
            Some((layout.groups().count(), layout.databases["default"].is_spread()))
        };
        let home = |stage| owner(1, &rest, &none, rule("s:", stage));
        let full_home = |stage| owner(1, &SlotSet::all(), &none, rule("s:", stage));
        let other = |prefix, open| owner(2, open, &none, rule(prefix, Apart));

        assert_eq!(settled(vec![home(Apart), other("s:", &block)]), Some((2, true)));
        assert_eq!(settled(vec![home(Apart), other("t:", &block)]), None);
        assert_eq!(settled(vec![home(Together), other("s:", &block)]), None);
        assert_eq!(settled(vec![full_home(Together), other("s:", &none)]), Some((1, false)));

        // The second group has no backup.
        assert_eq!(settled(vec![full_home(Apart)]), Some((1, true)));
        assert_eq!(settled(vec![home(Apart)]), None);
        assert_eq!(settled(vec![owner(1, &rest, &block, rule("s:", Apart))]), None);
    }
}
