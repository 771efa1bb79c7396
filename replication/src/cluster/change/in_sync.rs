//! Changes a group's replication mode and its in-sync set.
//!
//! Under the commit rule `all`, the *in-sync set* lists the replicas that hold every committed
//! entry. It is stored in the cluster map. The leader replaces it by compare-and-swap on
//! `in_sync_epoch`, so that a late request cannot undo a newer one.
//!
//! A switch to `all` is *pending* at first, because a replica that has not heard of it could be
//! elected and commit by majority. `commit_changed_in` holds the version of the map that made the
//! switch. Once all replicas have reported that version, the leader records a first set that is not
//! empty, which clears the field. The leader's side of the protocol, with its rules, is in
//! `group/mode/in_sync.rs`.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use strandline_disk::canary;

use super::{MapError, invalid};
use crate::cluster::{ClusterMap, CommitRule, GroupPlan, Route};
use crate::{ReplicaId, Term};

/// How a group replicates. The default is ordinary Raft.
///
/// ```
/// use strandline_replication::cluster::{CommitRule, Mode};
///
/// let pipeline = Mode { route: "chain".parse()?, commit: CommitRule::All, min_in_sync: 2 };
/// assert_eq!(pipeline.to_string(), "route chain, commit all, min-in-sync 2");
/// # Ok::<(), strandline_replication::cluster::MapError>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mode {
    /// The path that entries take from the leader to the other replicas.
    pub route: Route,
    /// The replicas that must hold an entry before it is committed.
    pub commit: CommitRule,
    /// Under [`CommitRule::All`], writes are refused while fewer replicas are in sync. The leader
    /// counts, and witnesses do not. At least 1.
    pub min_in_sync: u8,
}

impl Default for Mode {
    fn default() -> Self {
        Self { route: Route::Star, commit: CommitRule::Majority, min_in_sync: 1 }
    }
}

/// An operator's change of a [`Mode`]. A field that is `None` keeps its value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ModeChange {
    /// The database whose groups change, or `None` for all present and future groups.
    pub database: Option<String>,
    /// The new route.
    pub route: Option<Route>,
    /// The new commit rule.
    pub commit: Option<CommitRule>,
    /// The new minimum, from 1 to the number of replicas that hold data.
    pub min_in_sync: Option<u8>,
}

/// A leader's request to replace the in-sync set.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InSyncChange {
    /// The change has no effect unless this is still the group's `in_sync_epoch`.
    pub epoch: u64,
    /// The leader's term.
    pub term: Term,
    /// The new set.
    pub members: BTreeSet<ReplicaId>,
}

impl GroupPlan {
    /// The group's route, commit rule and minimum.
    pub fn mode(&self) -> Mode {
        Mode { route: self.route, commit: self.commit, min_in_sync: self.min_in_sync }
    }

    /// Sets the mode of a group that is being created. Its log is empty, so all replicas that hold
    /// data start in sync.
    pub fn with_mode(self, Mode { route, commit, min_in_sync }: Mode) -> GroupPlan {
        let in_sync = self.data_replicas().filter(|_| commit == CommitRule::All).collect();
        GroupPlan { route, commit, min_in_sync, in_sync, ..self }
    }

    /// Whether writes must be refused because too few replicas are in sync. The empty set of a
    /// pending switch to `all` refuses none.
    pub fn has_too_few_in_sync(&self) -> bool {
        self.commit == CommitRule::All
            && self.commit_changed_in.is_none()
            && self.in_sync.len() < usize::from(self.min_in_sync)
    }

    /// Changes the commit rule in `version` of the map. A switch to `all` starts as pending.
    pub fn set_commit(&mut self, commit: CommitRule, version: u64) {
        if commit != self.commit {
            self.commit = commit;
            self.commit_changed_in = (commit == CommitRule::All).then_some(version);
            self.in_sync.clear();
            self.in_sync_epoch += 1;
        }
    }

    /// Applies a leader's change, unless the set has changed since the leader saw it or a later
    /// term has been recorded.
    pub fn set_in_sync(&mut self, change: &InSyncChange) {
        let is_current = change.epoch == self.in_sync_epoch && change.term >= self.in_sync_term;
        let is_late_but_applied = canary!("cluster/late-in-sync-change-applied")
            && self.commit == CommitRule::All
            && change.members != self.in_sync;
        if !is_current && !is_late_but_applied {
            return;
        }
        self.in_sync = change.members.clone();
        self.in_sync_term = change.term;
        self.in_sync_epoch += 1;

        // An empty set only records the leader's term, and leaves a switch pending.
        self.commit_changed_in.take_if(|_| !change.members.is_empty());
    }

    pub(super) fn data_replicas(&self) -> impl Iterator<Item = ReplicaId> {
        self.replicas
            .iter()
            .filter(|placement| !placement.is_witness)
            .map(|placement| placement.replica)
    }
}

impl ClusterMap {
    /// Sets the mode of a cluster that is being founded, for its present and future groups.
    pub fn with_mode(self, mode: Mode) -> ClusterMap {
        let groups = self.groups.into_iter().map(|(id, plan)| (id, plan.with_mode(mode))).collect();
        ClusterMap { groups, default_mode: mode, ..self }
    }
}

pub(super) fn set_mode(map: &mut ClusterMap, change: &ModeChange) -> Result<(), MapError> {
    let ModeChange { database, route, commit, min_in_sync } = change;
    if let Some(name) = database.as_ref().filter(|name| !map.databases.contains_key(*name)) {
        return Err(MapError::UnknownDatabase(name.clone()));
    }
    if *min_in_sync == Some(0) {
        return invalid("min-in-sync must be at least 1");
    }

    if database.is_none() {
        let mode = &mut map.default_mode;
        mode.route = route.unwrap_or(mode.route);
        mode.commit = commit.unwrap_or(mode.commit);
        mode.min_in_sync = min_in_sync.unwrap_or(mode.min_in_sync);
    }

    for (group, plan) in &mut map.groups {
        if database.as_ref().is_some_and(|name| *name != plan.database) {
            continue;
        }
        if let Some(min) = *min_in_sync {
            let copies = plan.data_replicas().count();
            if usize::from(min) > copies {
                return invalid(format!(
                    "min-in-sync must be at most {copies}, the number of replicas of group \
                     {group} that hold data"
                ));
            }
            plan.min_in_sync = min;
        }
        plan.route = route.unwrap_or(plan.route);
        plan.set_commit(commit.unwrap_or(plan.commit), map.version);
    }
    Ok(())
}

impl fmt::Display for Mode {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Mode { route, commit, min_in_sync } = self;
        write!(out, "route {route}, commit {commit}, min-in-sync {min_in_sync}")
    }
}

impl fmt::Display for Route {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            Route::Star => "star",
            Route::Chain => "chain",
        })
    }
}

impl fmt::Display for CommitRule {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            CommitRule::Majority => "majority",
            CommitRule::All => "all",
        })
    }
}

impl FromStr for Route {
    type Err = MapError;

    fn from_str(name: &str) -> Result<Self, MapError> {
        parse_choice(name, [Route::Star, Route::Chain])
    }
}

impl FromStr for CommitRule {
    type Err = MapError;

    fn from_str(name: &str) -> Result<Self, MapError> {
        parse_choice(name, [CommitRule::Majority, CommitRule::All])
    }
}

fn parse_choice<T: fmt::Display + Copy>(name: &str, choices: [T; 2]) -> Result<T, MapError> {
    let [first, second] = choices;
    let found = choices.into_iter().find(|choice| choice.to_string().eq_ignore_ascii_case(name));
    found.ok_or_else(|| MapError::Invalid(format!("expected {first} or {second}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::MapChange;
    use crate::cluster::nodes::NodeList;
    use crate::ids::GroupId;

    fn founding() -> ClusterMap {
        ClusterMap::founding(&NodeList::parse_peers(1, "1=a:1,2=b:1,3=c:1+witness").unwrap())
    }

    #[test]
    fn a_change_of_the_set_applies_once_and_only_to_the_set_that_the_leader_saw() {
        let all = ModeChange { commit: Some(CommitRule::All), ..ModeChange::default() };
        let map = founding().apply(&MapChange::SetMode(all.clone())).unwrap().unwrap();
        assert_eq!(map.apply(&MapChange::SetMode(all)), Ok(None));
        assert_eq!(map.groups[&GroupId::FIRST].commit_changed_in, Some(2));

        let set = |epoch, term| {
            let change = InSyncChange { epoch, term: Term(term), members: [ReplicaId(1)].into() };
            MapChange::SetInSync { group: GroupId::FIRST, change }
        };

        // The switch has raised the epoch to 1. An older epoch, a repetition and an older term all
        // change nothing.
        assert_eq!(map.apply(&set(0, 5)), Ok(None));
        let map = map.apply(&set(1, 5)).unwrap().unwrap();
        assert_eq!(map.groups[&GroupId::FIRST].commit_changed_in, None);
        assert_eq!(map.apply(&set(1, 5)), Ok(None));
        assert_eq!(map.apply(&set(2, 4)), Ok(None));
    }

    #[test]
    fn the_minimum_cannot_exceed_the_replicas_that_hold_data() {
        for (min, is_valid) in [(0, false), (2, true), (3, false)] {
            let change = ModeChange { min_in_sync: Some(min), ..ModeChange::default() };
            assert_eq!(founding().apply(&MapChange::SetMode(change)).is_ok(), is_valid);
        }
    }
}
