//! One snapshot of the whole cluster.
//!
//! It feeds `/status.json`, the `STATUS` command, the dashboard, the metrics and the watcher. The
//! cluster map and the failure detector give its outline on every node. Each node adds a
//! [`NodeReport`] about itself:
//!
//! - [`Snapshot::local`] has only this node's report. It never waits.
//! - [`Snapshot::gather`] also asks every node that is up, and waits for them briefly.
//!
//! A standalone server appears as node 0, which leads the only group.

pub(super) mod exchange;
mod growth;
mod prefixes;
pub(super) mod problems;
mod report;
pub(super) mod sample;
mod usage;
mod view;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use strandline_node::platform::clock;
use strandline_node::{GroupId, NodeId};
use strandline_redis::acl::{Selected, User};
use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::table;
use strandline_redis::moves::Progress;
use strandline_replication::cluster::{
    ClusterVersion, CommitRule, GroupPlan, MoveIntent, Route, SlotSet,
};

use crate::core::events::{Event, Record};
use crate::monitor::state::Monitor;
use view::View;

pub use crate::monitor::state::Backlog;
pub use crate::replicaof::Link;
pub use prefixes::{BlockReport, PrefixShare, PrefixStatus};
pub use problems::Problem;
pub use report::{EngineReport, Member, NodeReport, ReplicaReport, RoomWait};
pub use usage::{LoadReport, PrefixUsage, prefix_word, quoted_prefix};

/// The replacement for the name of a key.
const HIDDEN: &str = "(hidden from this user)";

/// The state of the cluster as one node sees it.
///
/// The command line deserializes it. That skips the problems and the events, because a newer server
/// may know more kinds of them, and the copy of the first group in each node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Snapshot {
    /// The Unix time in milliseconds.
    pub time_ms: u64,
    /// The node that took the snapshot.
    pub node_id: u64,
    /// The cluster, unless this is a standalone server.
    pub cluster_id: Option<u64>,
    /// The version of the cluster map, unless there is none.
    pub map_version: Option<u64>,
    /// The cluster version, unless there is no map.
    pub cluster_version: Option<VersionStatus>,
    /// The nodes that decide the next version of the map.
    pub acceptors: Vec<u64>,
    /// The number of groups that each node leads in a sharded database.
    pub groups_per_node: Option<u8>,
    /// How long a node must be down before its replicas are rebuilt elsewhere, or 0 for never.
    pub rebuild_after_ms: Option<u64>,
    /// Why this cluster node serves nothing: it has no cluster yet, was removed or is fenced.
    pub absence: Option<String>,
    /// Whether all is well or what is wrong, in one sentence.
    pub summary: String,
    /// The conditions that need attention, most urgent first.
    #[serde(skip_deserializing)]
    pub problems: Vec<Problem>,
    /// The events for the settings that differ between nodes. They appear among the problems.
    #[serde(skip)]
    pub differences: Vec<Event>,
    /// Whether there are groups and each has a leader.
    pub has_leader: bool,
    /// The state of the first group, which is the only one in most clusters.
    #[serde(flatten)]
    pub first_group: Leadership,
    /// All nodes, by id.
    pub nodes: Vec<NodeStatus>,
    /// All groups, by id.
    pub groups: Vec<GroupStatus>,
    /// The slot moves in progress.
    pub moves: Vec<MoveStatus>,
    /// The prefixes that have rules.
    pub prefixes: Vec<PrefixStatus>,
    /// The data and the load of the prefixes with or without a rule, the largest first.
    pub largest_prefixes: Vec<PrefixUsage>,
    /// Whether all parts of keys were left out, because the reader may not list the keys.
    pub hides_key_names: bool,
    /// The state of the backups, or `None` without `backup-to`.
    pub backup: Option<crate::backup::state::Status>,
    /// The newest events of all nodes, newest first.
    #[serde(skip_deserializing)]
    pub events: Vec<Record>,
}

/// The cluster version, which says which formats the nodes use.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VersionStatus {
    /// The version whose formats are in use.
    pub active: ClusterVersion,
    /// The version that every program must support. It is ahead while the version is being raised.
    pub required: ClusterVersion,
    /// The newest version of the node that took the snapshot.
    pub supported: ClusterVersion,
}

/// A node of the cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeStatus {
    /// Its id.
    pub id: u64,
    /// Its `HOST:PORT` for clients.
    pub address: String,
    /// Its `HOST:PORT` for other nodes.
    pub peer_address: String,
    /// Its rack or data centre.
    pub zone: String,
    /// Whether it is alive, according to the failure detector.
    pub is_up: bool,
    /// Whether its heartbeats are missing, although it has not been declared down.
    pub is_suspected: bool,
    /// Whether it only passes requests on, and holds no replicas.
    pub is_proxy: bool,
    /// Whether its replicas are being moved away.
    pub is_draining: bool,
    /// The number of groups that it leads.
    pub leads: usize,
    /// Its membership in the first group.
    #[serde(flatten, skip_deserializing)]
    pub first_group: Option<Member>,
    /// Its own description, if it was asked and has answered.
    pub report: Option<NodeReport>,
}

/// The leader of a group and its progress. The indexes are `None` without a report from the leader.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Leadership {
    /// The node that leads.
    pub leader_id: Option<u64>,
    /// Its Raft term.
    pub term: Option<u64>,
    /// The last committed entry.
    pub committed: Option<u64>,
    /// The last entry that all voters have.
    pub min_match_index: Option<u64>,
}

/// A replication group.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GroupStatus {
    /// Its id.
    pub id: u64,
    /// The name of its database.
    pub database: String,
    /// `star` or `chain`.
    pub route: String,
    /// `majority` or `all`.
    pub commit: String,
    /// Under the commit rule `all`, the in-sync replicas that writes need. Otherwise 0.
    pub min_in_sync: u8,
    /// The setting `min-in-sync`, whatever the commit rule is.
    pub configured_min_in_sync: u8,
    /// Whether some replicas have yet to confirm a change of the commit rule.
    pub is_commit_pending: bool,
    /// Whether a membership change is incomplete on some replica. Until then, the old members are
    /// needed for an election too.
    pub is_changing_members: bool,
    /// Its leader.
    #[serde(flatten)]
    pub leadership: Leadership,
    /// The first and last slot of each range that it owns, if its database is sharded or has
    /// spread prefixes.
    pub slots: Option<Vec<[u16; 2]>>,
    /// Whether it has the keys that no rule has spread, in a database that is not sharded.
    pub is_home: bool,
    /// The number of keys on the leader.
    pub keys: Option<u64>,
    /// The size of the leader's tables, value files and log.
    pub stored_bytes: Option<u64>,
    /// The commands that its replicas execute.
    #[serde(flatten)]
    pub load: LoadReport,
    /// The number of replicas that it should have, including witnesses.
    pub copies_wanted: usize,
    /// Its replicas, in the order of the map.
    pub members: Vec<Member>,
}

/// A move of slots between two groups.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MoveStatus {
    /// The number by which it can be cancelled.
    pub id: u64,
    /// The name of the database.
    pub database: String,
    /// The first and last slot of each range.
    pub slots: Vec<[u16; 2]>,
    /// The group that still owns them.
    pub from: u64,
    /// The group that receives them.
    pub to: u64,
    /// Whether it should be abandoned.
    pub is_cancelled: bool,
    /// How much is done, if it is running and the source's leader has reported.
    pub progress: Option<Progress>,
}

impl Snapshot {
    /// Takes a snapshot without asking other nodes.
    pub fn local(monitor: &Monitor) -> Snapshot {
        Snapshot::assemble(monitor, BTreeMap::new())
    }

    /// Takes a snapshot with the reports of all nodes that answer in time.
    pub async fn gather(monitor: &Arc<Monitor>) -> Snapshot {
        let (reports, ()) = tokio::join!(exchange::reports(monitor), sample::refresh(monitor));
        Snapshot::assemble(monitor, reports)
    }

    /// Removes all parts of keys, unless `reader` may list and read every key. The prefix of a rule
    /// stays, because it is a setting.
    pub(crate) fn shown_to(mut self, reader: Option<&User>) -> Snapshot {
        if reader.is_some_and(may_list_keys) {
            return self;
        }
        self.hides_key_names = true;

        let rules = &self.prefixes;
        let is_rule = |usage: &PrefixUsage| rules.iter().any(|rule| rule.prefix == usage.prefix);
        let hide = |usages: &mut Vec<PrefixUsage>| {
            usages.retain(is_rule);
            for usage in usages.iter_mut() {
                usage.longer.clear();
            }
        };
        hide(&mut self.largest_prefixes);

        for report in self.nodes.iter_mut().filter_map(|node| node.report.as_mut()) {
            report.findings.clear();
            for replica in &mut report.replicas {
                hide(&mut replica.prefixes);
                for block in &mut replica.blocks {
                    block.hide_key();
                }
            }
        }
        for status in &mut self.prefixes {
            for example in status.example.iter_mut().chain(status.warnings.values_mut()) {
                *example = HIDDEN.into();
            }
            if let Some(block) = &mut status.home {
                block.hide_key();
            }
        }

        for record in &mut self.events {
            if let Event::DiskFilling { step, .. } | Event::ExecutorBusy { step, .. } =
                &mut record.event
            {
                *step = "the status names the next step".into();
                record.description = record.event.to_string();
            }
        }
        self.problems = problems::without_key_names(&self);
        self.summary = problems::summary(&self);
        self
    }

    /// Returns the reports of a group's replicas.
    fn replicas_of(&self, group: u64) -> impl Iterator<Item = &ReplicaReport> + Clone {
        self.nodes.iter().filter_map(move |node| node.report.as_ref()?.replica(group))
    }

    /// Returns the id and the report of each node that has answered.
    fn reports(&self) -> impl Iterator<Item = (u64, &NodeReport)> {
        self.nodes.iter().filter_map(|node| Some((node.id, node.report.as_ref()?)))
    }

    fn report_of(&self, node: u64) -> Option<&NodeReport> {
        self.node(node)?.report.as_ref()
    }

    /// Returns a node by its id.
    pub fn node(&self, id: u64) -> Option<&NodeStatus> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// Returns the report of the node that took the snapshot.
    pub fn own(&self) -> &NodeReport {
        self.report_of(self.node_id).expect("a snapshot has the report of its node")
    }

    /// Returns the snapshot as one line of JSON.
    pub fn json(&self) -> String {
        serde_json::to_string(self).expect("a snapshot is plain data")
    }

    fn assemble(monitor: &Monitor, mut reports: BTreeMap<u64, NodeReport>) -> Snapshot {
        let node_id = monitor.core.node().map_or(0, |node| node.id().0);
        reports.insert(node_id, NodeReport::of(monitor));
        let mut snapshot = Snapshot {
            time_ms: clock::now_ms(),
            node_id,
            cluster_id: monitor.core.node().map(|node| node.cluster_id().0),
            absence: monitor.core.absence().map(|absence| absence.to_string()),
            backup: crate::backup::status(&monitor.backups),
            events: monitor.core.events.recent(),
            ..Snapshot::default()
        };

        match monitor.core.node().and_then(View::of) {
            Some(view) => snapshot.add_cluster(&view, &reports),
            None => snapshot.add_unmapped(monitor, &reports[&node_id]),
        }
        // This node may not have joined yet, or may have been removed.
        if snapshot.node(node_id).is_none() {
            let address =
                monitor.core.addresses().first().map(ToString::to_string).unwrap_or_default();
            snapshot.nodes.push(NodeStatus { id: node_id, address, is_up: true, ..<_>::default() });
        }

        let groups = &snapshot.groups;
        let first = snapshot.groups.first();
        for node in &mut snapshot.nodes {
            node.report = reports.remove(&node.id);
            node.leads =
                groups.iter().filter(|group| group.leadership.leader_id == Some(node.id)).count();
            node.first_group = first.and_then(|group| group.member(node.id)).cloned();
        }
        snapshot.has_leader =
            first.is_some() && groups.iter().all(|group| group.leadership.leader_id.is_some());
        snapshot.first_group = first.map(|group| group.leadership.clone()).unwrap_or_default();
        snapshot.largest_prefixes = PrefixUsage::all_of(&snapshot);

        snapshot.differences.clone_from(&monitor.observed().differences);
        snapshot.problems = problems::find(&snapshot, monitor.core.events.open());
        snapshot.problems.splice(0..0, fences(monitor).into_iter().map(Into::into));
        snapshot.summary = problems::summary(&snapshot);
        snapshot
    }

    /// Adds the groups that belong to no cluster map.
    fn add_unmapped(&mut self, monitor: &Monitor, report: &NodeReport) {
        let replicas = report.replicas.iter().filter(|one| monitor.replicaof.covers(one.group));
        self.groups.extend(replicas.map(|replica| GroupStatus {
            id: replica.group,
            database: strandline_replication::cluster::DEFAULT_DATABASE.into(),
            route: Route::Star.to_string(),
            commit: CommitRule::Majority.to_string(),
            leadership: Leadership::of(0, replica),
            is_home: true,
            keys: Some(replica.keys),
            stored_bytes: Some(replica.stored_bytes),
            load: replica.load,
            ..GroupStatus::default()
        }));
    }

    fn add_cluster(&mut self, view: &View, reports: &BTreeMap<u64, NodeReport>) {
        let map = &view.map;
        self.map_version = Some(map.version);
        self.cluster_version = Some(VersionStatus {
            active: map.formats.active,
            required: map.formats.required,
            supported: ClusterVersion::NEWEST,
        });
        self.groups_per_node = Some(map.balancing.groups_per_node);
        self.rebuild_after_ms = Some(map.balancing.rebuild_after_ms);
        self.acceptors.extend(map.acceptors.keys().map(|id| id.0));

        self.nodes.extend(map.nodes.iter().map(|(id, entry)| NodeStatus {
            id: id.0,
            address: entry.address.clone(),
            peer_address: entry.peer_address.clone(),
            zone: entry.zone.clone(),
            is_up: view.is_up(*id),
            is_suspected: view.is_suspected(*id),
            is_proxy: entry.is_proxy,
            is_draining: entry.is_draining,
            ..NodeStatus::default()
        }));

        self.groups.extend(map.groups.keys().map(|id| GroupStatus::of(*id, view, reports)));
        self.prefixes = PrefixStatus::all_of(map, self, reports);
        for (name, database) in &map.databases {
            self.moves.extend(database.moves.iter().map(|one| MoveStatus {
                database: name.clone(),
                slots: ranges(&one.slots),
                from: one.from.0,
                to: one.to.0,
                id: one.id,
                is_cancelled: one.intent == MoveIntent::Cancelled,
                progress: reports.values().find_map(|report| report.moves.get(&one.id)).copied(),
            }));
        }
    }
}

impl Leadership {
    fn of(node: u64, leader: &ReplicaReport) -> Leadership {
        Leadership {
            leader_id: Some(node),
            term: Some(leader.term),
            committed: Some(leader.committed),
            min_match_index: Some(leader.min_match_index),
        }
    }
}

impl GroupStatus {
    /// Returns the replica on a node.
    pub fn member(&self, node: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.node == node)
    }

    /// Returns the number of replicas that have been filled and vote.
    pub fn copies(&self) -> usize {
        let is_copy = |member: &&Member| member.role != "learner" && member.state != "missing";
        self.members.iter().filter(is_copy).count()
    }

    fn of(id: GroupId, view: &View, reports: &BTreeMap<u64, NodeReport>) -> GroupStatus {
        let plan = &view.map.groups[&id];
        let database = view.map.databases.get(&plan.database);
        let replicas =
            || reports.iter().filter_map(|(node, report)| Some((*node, report.replica(id.0)?)));

        // A deposed leader may not know it yet, so the highest term counts.
        let leaders = replicas().filter(|(node, replica)| replica.leader == Some(*node));
        let heard = view.leader(id);
        let leader = leaders
            .max_by_key(|(_, replica)| replica.term)
            .filter(|(_, replica)| heard.is_none_or(|(_, term)| term <= replica.term));
        let leadership = match leader {
            Some((node, replica)) => Leadership::of(node, replica),
            None => Leadership {
                leader_id: heard.map(|(node, _)| node),
                term: heard.map(|(_, term)| term),
                ..Leadership::default()
            },
        };

        let mut members = members(id, plan, leader.map(|(_, replica)| replica), reports);
        if leadership.leader_id.is_none() {
            mark_learners(&mut members, &replicas().collect());
        }

        GroupStatus {
            id: id.0,
            database: plan.database.clone(),
            route: plan.route.to_string(),
            commit: plan.commit.to_string(),
            min_in_sync: if plan.commit == CommitRule::All { plan.min_in_sync } else { 0 },
            configured_min_in_sync: plan.min_in_sync,
            is_commit_pending: plan.commit_changed_in.is_some(),
            is_changing_members: replicas().any(|(_, replica)| replica.is_changing_members),
            leadership,
            slots: database
                .filter(|one| one.is_divided())
                .map(|one| ranges(&one.slots.slots_of(id))),
            is_home: database.is_some_and(|database| database.home() == Some(id)),
            keys: leader.map(|(_, replica)| replica.keys),
            stored_bytes: leader.map(|(_, replica)| replica.stored_bytes),
            load: LoadReport::of_group(replicas().map(|(_, replica)| replica)),
            copies_wanted: database.map_or(0, |database| database.copies.into()),
            members,
        }
    }
}

/// Returns the replicas in the plan, with what their `leader` and their own nodes report.
fn members(
    group: GroupId,
    plan: &GroupPlan,
    leader: Option<&ReplicaReport>,
    reports: &BTreeMap<u64, NodeReport>,
) -> Vec<Member> {
    let members = plan.replicas.iter().map(|placement| {
        // The leader may still list the replica that a node had before it lost its disk, so members
        // are matched by their replica ids. One that the leader does not know has no vote yet.
        let NodeId(node) = placement.node();
        let replica = placement.replica.0;
        let reported = leader
            .and_then(|leader| leader.members.iter().find(|member| member.replica == replica));
        let role = match leader {
            Some(_) => "learner",
            None if placement.is_witness => "witness",
            None => "voter",
        };
        let role = role.into();
        let state = "unknown".into();
        let unknown = Member { node, replica, role, state, ..Member::default() };
        let mut member = reported.cloned().unwrap_or(unknown);

        // Until that node has taken a new id, neither the leader nor the map knows of the loss.
        let own_id = |report: &NodeReport| report.replica(group.0).and_then(|own| own.id);
        if reports.get(&node).is_some_and(|report| own_id(report) != Some(replica)) {
            member.state = "missing".into();
        }

        let has_in_sync_set = plan.commit == CommitRule::All && !placement.is_witness;
        let is_in_sync = has_in_sync_set.then(|| plan.in_sync.contains(&placement.replica));
        Member { is_in_sync, ..member }
    });
    members.collect()
}

/// Finds the learners of a group without a leader, from the `replicas` by node. The map does not say
/// who votes, so the most advanced replica decides.
fn mark_learners(members: &mut [Member], replicas: &BTreeMap<u64, &ReplicaReport>) {
    let filled = replicas.values().filter(|replica| !replica.voters.is_empty());
    let best = filled.max_by_key(|replica| replica.applied);

    for member in members {
        let is_learner = match best {
            Some(best) => !best.voters.contains(&member.replica),
            // All that have answered are empty, and they know nothing about the others.
            None => replicas.get(&member.node).is_some_and(|own| own.id == Some(member.replica)),
        };
        if is_learner {
            member.role = "learner".into();
        }
    }
}

fn may_list_keys(user: &User) -> bool {
    let scan = table::find(b"scan").expect("SCAN is in the table");
    let words = OwnedArgs::new([&b"scan"[..], &b"0"[..]]);

    // Only a pattern that matches everything matches both of these.
    let reads_all = [&b""[..], &b"*"[..]].iter().all(|key| user.may_read_key_throughout(None, key));
    reads_all && user.check(scan, words.args(), Selected::FIRST).is_ok()
}

fn ranges(slots: &SlotSet) -> Vec<[u16; 2]> {
    slots.ranges().map(|range| [*range.start(), *range.end()]).collect()
}

/// Returns the fence of this node, and those of all nodes that hold another history.
fn fences(monitor: &Monitor) -> Vec<Event> {
    let Some(node) = monitor.core.node() else { return Vec::new() };
    let diverged = node.diverged();

    let own = node.fenced().filter(|_| !diverged.contains_key(&node.id()));
    let own = own.map(|cause| Event::NodeFenced { node: node.id().0, cause: cause.to_string() });
    let others =
        diverged.into_iter().map(|(id, cause)| Event::HistoriesDiverged { node: id.0, cause });
    own.into_iter().chain(others).collect()
}

#[cfg(test)]
mod tests {
    use strandline_node::NodeList;
    use strandline_replication::cluster::ClusterMap;

    use super::*;

    #[test]
    fn a_replica_whose_disk_is_lost_does_not_count_as_a_copy() {
        let nodes = NodeList::parse_peers(1, "1=a:1,2=b:1").unwrap();
        let (group, plan) = ClusterMap::founding(&nodes).groups.pop_first().unwrap();
        let old = plan.replicas[1].replica.0;
        let new = old + NodeId::MAX.0 + 1;

        // The columns are the replica on node 2 according to the map, the leader and the node.
        for (planned, listed, own, expected) in [
            (old, old, Some(old), "voter online, 1"),
            (old, old, None, "voter missing, 0"),
            (old, old, Some(new), "voter missing, 0"),
            (new, old, Some(new), "learner unknown, 0"),
        ] {
            let mut plan = GroupPlan { replicas: vec![plan.replicas[1]], ..plan.clone() };
            plan.replicas[0].replica.0 = planned;
            let NodeId(node) = plan.replicas[0].node();
            let (role, state) = ("voter".into(), "online".into());
            let listed = Member { node, replica: listed, role, state, ..Member::default() };
            let leader = ReplicaReport { members: vec![listed], ..ReplicaReport::default() };
            let own = ReplicaReport { group: group.0, id: own, ..ReplicaReport::default() };
            let reports = [(node, NodeReport { replicas: vec![own], ..NodeReport::default() })];

            let members = members(group, &plan, Some(&leader), &reports.into());
            let status = GroupStatus { members, ..GroupStatus::default() };
            let Member { role, state, .. } = &status.members[0];
            assert_eq!(format!("{role} {state}, {}", status.copies()), expected);
        }
    }

    #[test]
    fn without_a_leader_the_most_advanced_replica_says_who_votes() {
        let report = |id, applied, voters: &[u64]| ReplicaReport {
            id: Some(id),
            applied,
            voters: voters.to_vec(),
            ..ReplicaReport::default()
        };

        // Node 1 is down.
        for (second, third, expected) in [
            (report(2, 9, &[1, 2]), report(3, 5, &[1]), "voter voter learner"),
            (report(2, 0, &[]), report(3, 0, &[]), "voter learner learner"),
        ] {
            let mut members = [1, 2, 3].map(|id| Member {
                node: id,
                replica: id,
                role: "voter".into(),
                ..<_>::default()
            });
            mark_learners(&mut members, &[(2, &second), (3, &third)].into());
            assert_eq!(members.map(|member| member.role).join(" "), expected);
        }
    }
}
