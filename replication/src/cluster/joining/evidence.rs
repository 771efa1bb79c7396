//! The evidence on which a member *fences* itself: it stops serving until an operator steps in.
//!
//! Raft and Paxos assume that each node runs once and never loses what it has saved. Operators can
//! break that by copying or restoring a directory, or by founding a second cluster. This module
//! detects such mistakes:
//!
//! | mistake | evidence | function |
//! |---|---|---|
//! | a second cluster under the same addresses | a member of a larger or older one that has a leader | [`must_yield`] |
//! | a removed or replaced directory | a peer's newer map | [`check_link`] |
//! | two separate recoveries | a peer's map has a greater history | [`check_link`] |
//! | a clone | a peer still hears another process with this id | [`Processes`], [`Duplicates`] |
//! | a rollback | a peer has seen this directory further on | [`Starts`] |
//!
//! A *call* is one request and its answer, a *link* is the lasting connection for Raft and Paxos,
//! and a *run id* is the random id of one process of a node. A member calls a peer before each
//! link, and sends it nothing until the answer shows no such evidence. Only the node that is wrong
//! acts on it, so the others are not disturbed.
//!
//! Unrelated clusters may share a credential, and an address may lead to another node than it
//! names. A second cluster therefore counts only after each of the two nodes has dialled the
//! address that the other announces, and has reached that very process. See [`find_rivalry`].

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use strandline_disk::canary;

use super::{Affiliation, Call, Introduction, Purpose, Verdict};
use crate::cluster::controller::codec;
use crate::cluster::{ClusterMap, DirectoryId};
use crate::ids::NodeId;

/// A process counts as running for this long after its last heartbeat.
const SILENCE_US: u64 = 600_000;

/// A node is a clone once a peer has called it a [duplicate](Verdict::Duplicate) for this long. If
/// the peer had only heard the node's own earlier run, those heartbeats would have ended long
/// before.
pub const DUPLICATE_US: u64 = 2_000_000;

/// A process that is silent but still connected keeps its id for this much longer than
/// `SILENCE_US`, if the process that wants the id is at another address.
const STALL_MAX_US: u64 = 5_000_000;

/// The side of a call that must stop serving, if the two are members of rival clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rivalry {
    /// The caller's map has a member at the callee's address. The callee fences itself.
    CalleeYields,
    /// The callee answers [`Verdict::Outranked`].
    CallerYields,
}

/// Returns the side that yields because of a `call` to the member `own`. That member must call
/// back before it acts, and the answer must [confirm](Call::is_confirmed_by) the caller.
pub fn find_rivalry(own: &Introduction, call: &Call) -> Option<Rivalry> {
    if !call.has_dialled(&own.entry) {
        return None;
    }

    // The callee yields only if the caller's map has a member at its address. If it has to yield
    // because of the `join` lists, it learns that from its own calls. Acting on that here too would
    // make the two nodes call each other back without end.
    if matches!(call.purpose, Purpose::Link(_)) && must_yield(own, &call.from, true) {
        return Some(Rivalry::CalleeYields);
    }
    must_yield(&call.from, own, false).then_some(Rivalry::CallerYields)
}

/// Returns whether the member `own` must stop serving because of `other`, once each has reached the
/// other. That needs all of these conditions:
///
/// 1. They belong to different clusters.
/// 2. The other cluster has more nodes, or equally many and is older. So only one of them stops.
/// 3. The other cluster takes writes. A node that is left over from a dead one thus does no harm.
/// 4. The two were meant to be one cluster, as their `join` lists or `is_listed` show.
///
/// `is_listed` is whether the other node's map has a member at this node's address, and this node
/// has never changed its address. One that has moved may just have been given a used address.
pub fn must_yield(own: &Introduction, other: &Introduction, is_listed: bool) -> bool {
    let (Some(ours), Some(theirs)) = (own.affiliation(), other.affiliation()) else { return false };
    let rank = |place: &Affiliation| (Reverse(place.nodes), place.founded_ms, place.cluster);
    let takes_precedence = rank(theirs) < rank(ours);
    let is_alive = theirs.has_leader || canary!("cluster/dead-cluster-fences");
    if theirs.cluster == ours.cluster || !takes_precedence || !is_alive {
        return false;
    }

    // The lists count only if each names the other node, or both are the same. An address in only
    // one list may be a typing error, or a machine that has been reused. Equal lists must also name
    // the rival, which may otherwise just have copied this node's list.
    let names = |one: &Introduction, two: &Introduction| one.join.contains(&two.entry.peer_address);
    let is_named = names(own, other) || canary!("cluster/copied-list-fences");
    let do_lists_agree = is_named && (own.has_same_list(other) || names(other, own));

    // If this cluster has several nodes and a list of its own, it was not created by a mistaken
    // `cluster init`. The other cluster has only failed to remove a node whose address was reused.
    let is_stranger = ours.nodes > 1
        && !names(own, other)
        && other.join.iter().any(|address| !own.join.contains(address))
        && !canary!("cluster/stranger-fences");

    let is_meant_as_one = do_lists_agree || is_listed && !is_stranger;
    is_meant_as_one && !canary!("cluster/younger-cluster-serves")
}

/// Returns the objection of `map` to a link from `caller`, a member of the same cluster, if any.
pub fn check_link(map: &ClusterMap, caller: &Introduction, place: &Affiliation) -> Option<Verdict> {
    if map.supersedes(place.history) {
        return Some(Verdict::Superseded);
    }

    // An older map proves nothing.
    if map.version <= place.map_version {
        return None;
    }
    let Some(known) = map.nodes.get(&place.node) else {
        return Some(Verdict::Removed(Box::new(map.clone())));
    };

    // Two directories at the same address cannot run at once, so the node need not be fenced. The
    // replicas in the old directory are fenced by their ids, and are rebuilt.
    let has_other_directory = known.directory.is_some_and(|id| Some(id) != caller.entry.directory);
    let is_elsewhere = known.peer_address != caller.entry.peer_address;
    (has_other_directory && is_elsewhere).then_some(Verdict::Replaced)
}

/// The process that a node currently accepts for each of its peers. Times are in microseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Processes(BTreeMap<NodeId, Process>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Process {
    run_id: u64,
    /// The time of its last heartbeat, unless its connection has closed since.
    heard_us: Option<u64>,
}

impl Processes {
    /// Returns whether a process of `node` other than `run_id` is running.
    pub fn has_other(&self, node: NodeId, run_id: u64, now_us: u64) -> bool {
        let other = self.0.get(&node).filter(|process| process.run_id != run_id);
        let heard_us = other.and_then(|process| process.heard_us);
        heard_us.is_some_and(|heard_us| now_us.saturating_sub(heard_us) < SILENCE_US)
    }

    /// Accepts `run_id` as the process of `node`. Returns false if another one is still running.
    pub fn accept(&mut self, node: NodeId, run_id: u64, now_us: u64) -> bool {
        if self.has_other(node, run_id, now_us) && !canary!("cluster/clone-is-linked") {
            return false;
        }

        // The call counts as a sign of life, so that two processes cannot both slip in at once.
        self.0.insert(node, Process { run_id, heard_us: Some(now_us) });
        true
    }

    /// Accepts `run_id` as the process of `node` for a link, or returns the objection to it.
    /// `has_moved` is whether it announces another address than the map has for that node.
    pub fn check_link(
        &mut self,
        node: NodeId,
        run_id: u64,
        has_moved: bool,
        now_us: u64,
    ) -> Option<Verdict> {
        // A process that is silent, but still connected, may only have stalled. A clone must not
        // take its place meanwhile, or the original would be the one that is fenced.
        let may_have_stalled = !self.has_other(node, run_id, now_us)
            && self.has_other(node, run_id, now_us.saturating_sub(STALL_MAX_US));
        if has_moved && may_have_stalled && !canary!("cluster/stalled-process-displaced") {
            let reason = format!("node {node} may still be running at its old address");
            return Some(Verdict::Busy(reason));
        }

        if self.accept(node, run_id, now_us) { None } else { Some(Verdict::Duplicate) }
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

/// The time since which each peer has been calling this node a [duplicate](Verdict::Duplicate), in
/// microseconds.
#[derive(Clone, Debug, Default)]
pub struct Duplicates(BTreeMap<NodeId, u64>);

impl Duplicates {
    /// Records the answer of `peer` to a request for a link that was made at `asked_us`. Returns
    /// whether it proves that this node is a clone.
    pub fn record(&mut self, peer: NodeId, verdict: &Verdict, asked_us: u64, now_us: u64) -> bool {
        if *verdict != Verdict::Duplicate {
            self.forget(peer);
            return false;
        }

        // An answer may be delayed, so only the time of the request shows that the other process
        // was still running.
        let since_us = *self.0.entry(peer).or_insert(now_us);
        asked_us >= since_us + DUPLICATE_US
    }

    /// Ends the series of refusals from `peer`, because a call to it has failed.
    pub fn forget(&mut self, peer: NodeId) {
        self.0.remove(&peer);
    }

    /// Forgets the peers that `map` does not have. They are no longer called, so their refusals would
    /// never end.
    pub fn retain(&mut self, map: &ClusterMap) {
        self.0.retain(|peer, _| map.nodes.contains_key(peer));
    }

    /// Returns whether no peer objects. Until then the node must open no link, not even to another.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// A point that a directory has durably reached. A directory that is later found before it has been
/// rolled back.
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

/// The latest positions that the peers have reported, each with the id of the run that reported it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PeerPositions(BTreeMap<NodeId, BTreeMap<u64, (u64, Position)>>);

impl PeerPositions {
    /// Records a report. The positions of groups that it omits are kept, because the peer may not
    /// have opened them yet.
    pub fn record(&mut self, node: NodeId, run_id: u64, positions: &[Position]) {
        let reported = positions.iter().map(|position| (position.group, (run_id, *position)));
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

    /// Returns the positions that `node` had reached in runs other than `run_id`, each with its run
    /// id.
    pub fn before_run(&self, node: NodeId, run_id: u64) -> Vec<(u64, Position)> {
        let known = self.0.get(&node).into_iter().flat_map(BTreeMap::values);
        known.filter(|(reporter, _)| *reporter != run_id).copied().collect()
    }

    /// Encodes the positions as a record of `controller/codec.rs`.
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(self)
    }

    /// Decodes the positions, or returns `None` if the record is damaged.
    pub fn decode(bytes: &[u8]) -> Option<PeerPositions> {
        codec::decode(bytes).ok()
    }
}

/// The positions that a node found in its directory at its latest starts, oldest first.
///
/// A rollback shows as a start that found less than a peer had seen in an earlier run. The current
/// start alone is not enough to detect it:
///
/// 1. Nodes A and B report entry 100 to C, and are then both rolled back to entry 50.
/// 2. They are a majority, so they go on without C, and write other entries up to 120.
/// 3. They restart, and meet C. Only their earlier start, at entry 50, is behind what C has seen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Starts(Vec<Start>);

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Start {
    run_id: u64,
    found: Vec<Position>,
}

impl Starts {
    /// The number of starts that are remembered.
    pub const LEN_MAX: usize = 64;

    /// Records a start, with the position of the map. It must be durable before `run_id` reports a
    /// position.
    pub fn begin(&mut self, run_id: u64, map: Position) {
        self.0.drain(..self.0.len().saturating_sub(Self::LEN_MAX - 1));
        self.0.push(Start { run_id, found: vec![map] });
    }

    /// Records the end of the log that the current run has found for `group`, or that it is unknown.
    ///
    /// # Panics
    ///
    /// If no start has begun.
    pub fn open_group(&mut self, group: u64, end: Option<Position>) {
        let found = &mut self.0.last_mut().expect("a start has begun").found;
        found.retain(|position| position.group != group);
        found.extend(end);
    }

    /// Looks for a start that found less than a peer has `seen` in an earlier run, and describes it.
    pub fn find_rollback(&self, seen: &[(u64, Position)]) -> Option<String> {
        if canary!("cluster/rollback-ignored") {
            return None;
        }

        let (found, seen) = seen.iter().find_map(|(run_id, seen)| {
            // Only the starts after the reporting run count. If that run is unknown, it is older
            // than all remembered starts, or has itself been rolled back, so all of them count.
            let later = self.0.iter().rev().take_while(|start| start.run_id != *run_id);
            let found = later.flat_map(|start| &start.found).find(|found| {
                (found.group, found.directory) == (seen.group, seen.directory)
                    && found.index < seen.index
            })?;
            Some((found, seen))
        })?;

        let subject = match found.group {
            Position::MAP => "its cluster map had version".to_owned(),
            group => format!("its log of group {group} ended at entry"),
        };
        Some(format!("at a start, {subject} {}, but it had reached {}", found.index, seen.index))
    }

    /// Encodes the starts as a record of `controller/codec.rs`.
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(self)
    }

    /// Decodes the starts, or returns `None` if the record is damaged.
    pub fn decode(bytes: &[u8]) -> Option<Starts> {
        codec::decode(bytes).ok()
    }
}
