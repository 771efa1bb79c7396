//! The evidence on which a member stops serving.
//!
//! | mistake | evidence | function |
//! |---|---|---|
//! | a second cluster under the same addresses | a member of an older one that has a leader | [`must_yield`] |
//! | a removed or replaced directory | a peer's newer map | [`check_link`] |
//! | a clone | a peer still hears another process with this id | [`Processes`] |
//! | a rollback | a peer has seen this directory further on | [`find_rollback`] |
//!
//! A member calls a peer before each link, and sends it nothing until the answer shows no such
//! evidence. Only the node that is wrong acts on it, so the others are not disturbed.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use strandline_wal::canary;

use super::{Affiliation, Introduction, Verdict};
use crate::cluster::controller::codec;
use crate::cluster::{ClusterMap, DirectoryId};
use crate::ids::NodeId;

/// A process counts as running for this long after its last heartbeat.
const SILENCE_US: u64 = 600_000;

/// A node that a peer calls a [duplicate](Verdict::Duplicate) for this long is a clone. The
/// heartbeats of its own earlier run would have ended long before.
pub const DUPLICATE_US: u64 = 2_000_000;

/// Returns whether the member `own` must stop serving because of `other`, with which it has just
/// exchanged a call. `is_listed` is whether the other node's map has a member at this one's address.
///
/// The younger of two clusters yields, so that they never both stop. It yields only if the older one
/// takes writes, so a node that is left over from a dead cluster does no harm.
pub fn must_yield(own: &Introduction, other: &Introduction, is_listed: bool) -> bool {
    let (Some(ours), Some(theirs)) = (own.affiliation(), other.affiliation()) else { return false };
    let is_older = (theirs.founded_ms, theirs.cluster) < (ours.founded_ms, ours.cluster);
    let is_alive = theirs.has_leader || canary::is_on(canary::DEAD_CLUSTER_FENCES);
    if theirs.cluster == ours.cluster || !is_older || !is_alive {
        return false;
    }

    // A list that only one side has may be a typing error, or name a machine that has been reused.
    let names = |one: &Introduction, two: &Introduction| one.join.contains(&two.entry.peer_address);
    let has_same_list =
        !own.join.is_empty() && BTreeSet::from_iter(&own.join) == BTreeSet::from_iter(&other.join);
    let is_meant_as_one = is_listed || has_same_list || names(own, other) && names(other, own);
    is_meant_as_one && !canary::is_on(canary::YOUNGER_CLUSTER_SERVES)
}

/// Returns the objection of `map` to a link from `caller`, a member of the same cluster, if any.
pub fn check_link(map: &ClusterMap, caller: &Introduction, place: &Affiliation) -> Option<Verdict> {
    // An older map proves nothing.
    if map.version <= place.map_version {
        return None;
    }
    let Some(known) = map.nodes.get(&place.node) else {
        return Some(Verdict::Removed(Box::new(map.clone())));
    };

    // At the same address, the two directories cannot run at once. The replicas of the old one are
    // fenced by their ids, and are rebuilt.
    let has_other_directory = known.directory.is_some_and(|id| Some(id) != caller.entry.directory);
    let is_elsewhere = known.peer_address != caller.entry.peer_address;
    (has_other_directory && is_elsewhere).then_some(Verdict::Replaced)
}

/// The process that a node currently accepts for each of its peers. Times are in microseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Processes(BTreeMap<NodeId, Process>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Process {
    run: u64,
    /// The time of its last heartbeat, unless its connection has closed since.
    heard_us: Option<u64>,
}

impl Processes {
    /// Returns whether a process of `node` other than `run` is running.
    pub fn has_other(&self, node: NodeId, run: u64, now_us: u64) -> bool {
        let other = self.0.get(&node).filter(|process| process.run != run);
        let heard_us = other.and_then(|process| process.heard_us);
        heard_us.is_some_and(|heard_us| now_us.saturating_sub(heard_us) < SILENCE_US)
    }

    /// Accepts `run` as the process of `node`. Returns false if another one is still running.
    pub fn accept(&mut self, node: NodeId, run: u64, now_us: u64) -> bool {
        if self.has_other(node, run, now_us) && !canary::is_on(canary::CLONE_IS_LINKED) {
            return false;
        }

        // The call counts as a sign of life, so that two processes cannot both slip in at once.
        self.0.insert(node, Process { run, heard_us: Some(now_us) });
        true
    }

    /// Records a heartbeat from the accepted process of `node`.
    pub fn hear(&mut self, node: NodeId, now_us: u64) {
        self.0.entry(node).and_modify(|process| process.heard_us = Some(now_us));
    }

    /// Records that the connection from `node` has closed.
    pub fn disconnect(&mut self, node: NodeId) {
        self.0.entry(node).and_modify(|process| process.heard_us = None);
    }
}

/// A point that a directory has durably reached, and never goes back behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Position {
    /// The id of a group, or [`Position::MAP`].
    pub group: u64,
    /// The directory of the replica, or of the node.
    pub directory: DirectoryId,
    /// The index of a committed entry, or the version of the map.
    pub index: u64,
}

impl Position {
    /// The value of `group` for the cluster map.
    pub const MAP: u64 = 0;
}

/// The latest positions that the peers have reported, each with the run that reported it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PeerPositions(BTreeMap<NodeId, BTreeMap<u64, (u64, Position)>>);

impl PeerPositions {
    /// Records a report. The positions of groups that it omits are kept, because the peer may not
    /// have opened them yet.
    pub fn record(&mut self, node: NodeId, run: u64, positions: &[Position]) {
        let reported = positions.iter().map(|position| (position.group, (run, *position)));
        self.0.entry(node).or_default().extend(reported);
    }

    /// Forgets the nodes and the replicas that `map` does not have.
    pub fn retain(&mut self, map: &ClusterMap) {
        self.0.retain(|node, _| map.nodes.contains_key(node));
        for (node, positions) in &mut self.0 {
            let is_hosted = |group: u64| map.hosts(crate::ids::GroupId(group), *node);
            positions.retain(|group, _| *group == Position::MAP || is_hosted(*group));
        }
    }

    /// Returns the positions that `node` had reached in runs other than `run`.
    pub fn before_run(&self, node: NodeId, run: u64) -> Vec<Position> {
        let known = self.0.get(&node).into_iter().flat_map(BTreeMap::values);
        known.filter(|(reporter, _)| *reporter != run).map(|(_, position)| *position).collect()
    }

    /// Encodes the positions as a record of `docs/format/cluster-map.md`.
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(self)
    }

    /// Decodes the positions, or returns `None` if the record is damaged.
    pub fn decode(bytes: &[u8]) -> Option<PeerPositions> {
        codec::decode(bytes).ok()
    }
}

/// Compares the positions that a node found at its start with those that a peer has `seen` earlier.
/// Returns a description of the first that has gone back.
pub fn find_rollback(at_start: &[Position], seen: &[Position]) -> Option<String> {
    if canary::is_on(canary::ROLLBACK_IGNORED) {
        return None;
    }

    let pairs = at_start.iter().flat_map(|found| seen.iter().map(move |seen| (found, seen)));
    let mut same = pairs
        .filter(|(found, seen)| (found.group, found.directory) == (seen.group, seen.directory));
    let (found, seen) = same.find(|(found, seen)| found.index < seen.index)?;

    let subject = match found.group {
        Position::MAP => "its cluster map has version".to_owned(),
        group => format!("its log of group {group} ends at entry"),
    };
    Some(format!("{subject} {}, but had reached {}", found.index, seen.index))
}
