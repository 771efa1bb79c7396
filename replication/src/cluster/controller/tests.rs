//! Tests of whole controllers on a network without delay.
//!
//! Each controller is one node's part in deciding the cluster map by Paxos. `Cluster::step` panics
//! if two nodes get different maps for one version. Nodes are named by their ids, and `run` and
//! `serve` take milliseconds. A *lease* lets a node use the users in its map for 2 s. A change of
//! the users waits up to 3 s for a node that does not report it as applied.

use std::collections::BTreeMap;

use strandline_disk::SimulatedDisk;

use super::*;
use crate::cluster::LAYOUT_LEN_MAX;
use crate::cluster::RecoveryPlan;
use crate::cluster::detector::LeaseReport;
use crate::cluster::nodes::{NodeInfo, numbered};
use crate::cluster::paxos::Proposal;
use crate::cluster::{Leader, MapError, SlotSet};
use crate::ids::ClusterId;

const DIR: &str = "/node";
const TICK_US: u64 = 10_000;

type Outcome = std::result::Result<Arc<ClusterMap>, ChangeError>;

/// Returns true for the messages that are lost, given the sender and the receiver.
type LossRule = Box<dyn Fn(u64, u64, &Message) -> bool>;

struct Cluster {
    first: ClusterMap,
    disks: BTreeMap<u64, Arc<SimulatedDisk>>,
    running: BTreeMap<u64, Controller>,
    drops: LossRule,
    has_udp: bool,
    chosen: BTreeMap<u64, Arc<ClusterMap>>,
    results: BTreeMap<u64, Outcome>,
    errors: Vec<Error>,
    counter: u64,
    now_us: u64,
}

fn info(id: u64) -> NodeInfo {
    NodeInfo::parse_peer(&format!("{id}=localhost:{id}")).unwrap()
}

fn founding(count: u64) -> ClusterMap {
    ClusterMap::founding(&numbered(count))
        .with_directories((1..=count).map(|id| (NodeId(id), DirectoryId(id))))
}

impl Cluster {
    fn stopped(founders: u64) -> Cluster {
        Cluster {
            first: founding(founders),
            disks: BTreeMap::new(),
            running: BTreeMap::new(),
            drops: Box::new(|_, _, _| false),
            has_udp: true,
            chosen: BTreeMap::new(),
            results: BTreeMap::new(),
            errors: Vec::new(),
            counter: 0,
            now_us: 0,
        }
    }

    fn founded(founders: u64) -> Cluster {
        let mut cluster = Cluster::stopped(founders);
        for id in 1..=founders {
            cluster.create(id, DirectoryId(id), cluster.first.clone());
        }
        cluster.run(500);
        cluster
    }

    fn config(&mut self) -> ControlConfig {
        self.counter += 1;
        ControlConfig::new(TICK_US, self.counter)
    }

    /// Starts a node on an empty disk.
    fn create(&mut self, id: u64, directory: DirectoryId, map: ClusterMap) {
        let disk = SimulatedDisk::new(id);
        let config = self.config();
        let created =
            Controller::create(disk.mount(), DIR.as_ref(), config, NodeId(id), directory, map);
        self.running.insert(id, created.unwrap());
        self.disks.insert(id, disk);
    }

    /// Starts a node on an empty disk, with the map of node `via`.
    fn admit(&mut self, via: u64, id: u64) {
        self.create(id, DirectoryId(1000 + self.counter), ClusterMap::clone(&self.map(via)));
    }

    fn open(&mut self, id: u64) -> Option<Controller> {
        Controller::open(self.disks[&id].mount(), DIR.as_ref(), self.config()).unwrap()
    }

    fn start(&mut self, id: u64) {
        let controller = self.open(id).unwrap();
        self.running.insert(id, controller);
    }

    fn crash(&mut self, id: u64) {
        self.disks[&id].power_cut();
        self.running.remove(&id);
    }

    fn step(&mut self, id: u64, input: ControlInput) {
        let mut queue = VecDeque::from([(id, input)]);
        while let Some((id, input)) = queue.pop_front() {
            let Some(controller) = self.running.get_mut(&id) else { continue };
            let mut effects = ControlEffects::default();
            self.errors.extend(controller.step_and_save(self.now_us, input, &mut effects).err());
            if let Some(map) = effects.map {
                assert_eq!(*self.chosen.entry(map.version).or_insert(map.clone()), map);
            }
            self.results.extend(effects.results);
            let arrives = |(to, bytes): &(NodeId, Vec<u8>)| {
                !(self.drops)(id, to.0, &Envelope::decode(bytes).unwrap().message)
            };
            for (to, bytes) in effects.messages.into_iter().filter(arrives) {
                queue.push_back((to.0, ControlInput::Received(NodeId(id), bytes)));
            }
            for (to, bytes) in
                effects.datagrams.into_iter().filter(|it| self.has_udp && arrives(it))
            {
                queue.push_back((to.0, ControlInput::Datagram(NodeId(id), bytes)));
            }
        }
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms * 1000 / TICK_US {
            self.now_us += TICK_US;
            for id in self.running.keys().copied().collect::<Vec<_>>() {
                self.step(id, ControlInput::Tick);
            }
        }
    }

    fn submit(&mut self, id: u64, change: MapChange) -> u64 {
        self.counter += 1;
        self.step(id, ControlInput::Change { token: self.counter, change });
        self.counter
    }

    fn outcome(&mut self, token: u64) -> Outcome {
        while !self.results.contains_key(&token) {
            self.run(10);
        }
        self.results[&token].clone()
    }

    fn change(&mut self, id: u64, change: MapChange) -> Outcome {
        let token = self.submit(id, change);
        self.outcome(token)
    }

    /// Lets node `via` propose to add node `id` to the map, and waits for the outcome.
    fn add(&mut self, via: u64, id: u64) -> Outcome {
        self.change(via, MapChange::add_node(&info(id)))
    }

    /// Like `run`, with programs that apply each map.
    fn serve(&mut self, ms: u64) {
        for _ in 0..ms / 10 {
            for id in self.running.keys().copied().collect::<Vec<_>>() {
                self.step(id, ControlInput::UsersApplied(self.map(id).version));
            }
            self.run(10);
        }
    }

    /// Changes the users through node 1, and returns the milliseconds until that is acknowledged.
    fn revoke(&mut self) -> u64 {
        let after = self.counter.to_le_bytes().to_vec();
        self.change(1, MapChange::SetUsers { before: self.map(1).users.clone(), after }).unwrap();

        let began_us = self.now_us;
        self.step(1, ControlInput::AwaitUsers { token: 0 });
        while self.results.remove(&0).is_none() {
            self.serve(10);
        }
        (self.now_us - began_us) / 1000
    }

    fn lease_holders(&self) -> Vec<u64> {
        let holders = self.running.iter().filter(|(_, one)| one.lease_end_us() > self.now_us);
        holders.map(|(id, _)| *id).collect()
    }

    fn map(&self, id: u64) -> Arc<ClusterMap> {
        self.running[&id].map().clone()
    }

    fn acceptors(&self, id: u64) -> Vec<u64> {
        self.map(id).acceptors.keys().map(|id| id.0).collect()
    }

    fn health(&self, observer: u64, id: u64) -> Health {
        self.running[&observer].liveness().health(NodeId(id))
    }
}

#[test]
fn a_change_needs_a_majority() {
    let mut cluster = Cluster::founded(3);
    cluster.crash(3);
    assert_eq!(cluster.add(1, 4).unwrap().version, 2);
    cluster.crash(2);
    assert_eq!(cluster.add(1, 5), Err(ChangeError::NoQuorum));
    // Even a change that the map already contains is not confirmed from a map that may be stale.
    assert_eq!(cluster.add(1, 4), Err(ChangeError::NoQuorum));
    cluster.start(3);
    assert!(cluster.add(3, 5).unwrap().nodes.contains_key(&NodeId(4)));
}

#[test]
fn a_change_is_judged_by_the_newest_map() {
    let mut cluster = Cluster::founded(3);
    cluster.crash(3);
    cluster.add(1, 4).unwrap();
    cluster.start(3);
    assert_eq!(cluster.change(3, MapChange::RemoveNode(NodeId(4))).unwrap().nodes.len(), 3);
    assert!(cluster.add(2, 4).unwrap_err().to_string().contains("was used before"));
    let unknown = cluster.change(1, MapChange::RemoveNode(NodeId(9)));
    assert_eq!(unknown, Err(MapError::UnknownNode(NodeId(9)).into()));
}

#[test]
fn a_node_that_has_just_started_finds_out_who_is_down_before_it_judges_a_removal() {
    let mut cluster = Cluster::founded(3);
    cluster.crash(3);
    for (node, is_allowed) in [(2, false), (3, true)] {
        cluster.crash(1);
        cluster.start(1);
        let removal = MapChange::RemoveMember { node: NodeId(node), is_forced: false };
        assert_eq!(cluster.change(1, removal).is_ok(), is_allowed, "node {node}");
    }
}

#[test]
fn an_accepted_value_survives_its_proposer_and_a_power_cut() {
    let mut cluster = Cluster::founded(3);
    cluster.drops =
        Box::new(|_, _, it| matches!(it, Message::Reply { reply: Reply::Accepted { .. }, .. }));
    let token = cluster.submit(1, MapChange::add_node(&info(4)));
    assert!(!cluster.results.contains_key(&token));
    for id in 1..=3 {
        cluster.crash(id);
    }
    cluster.drops = Box::new(|_, _, _| false);
    for id in 2..=3 {
        cluster.start(id);
    }
    cluster.run(5000);
    assert!(cluster.map(2).nodes.contains_key(&NodeId(4)));
}

#[test]
fn a_change_that_was_proposed_without_an_answer_is_unknown() {
    let mut cluster = Cluster::founded(3);
    cluster.drops =
        Box::new(|_, _, it| matches!(it, Message::Request { request: Request::Accept(_), .. }));
    assert_eq!(cluster.add(1, 4), Err(ChangeError::Unknown));
}

#[test]
fn a_wiped_acceptor_is_silent_until_the_map_names_its_new_directory() {
    let mut cluster = Cluster::founded(3);
    cluster.crash(2);

    // Node 3 returns with an empty disk, so node 1 is the only acceptor left.
    cluster.admit(1, 3);
    assert_eq!(cluster.add(1, 4), Err(ChangeError::NoQuorum));
    assert_eq!(cluster.map(3).version, 1);
    cluster.start(2);
    cluster.run(1000);
    cluster.crash(2);
    cluster.add(1, 4).unwrap();
}

#[test]
fn the_file_survives_damage_to_one_copy() {
    let mut cluster = Cluster::founded(3);
    let path = Path::new(DIR).join(MAP_FILE);
    let directory = cluster.running[&1].directory();
    for (copies, is_kept) in [(0..1, true), (1..2, true), (0..2, false)] {
        cluster.crash(1);
        for copy in copies {
            cluster.disks[&1].flip_bit(&path, copy * 4096 * 8 + 100);
        }
        let opened = cluster.open(1);
        assert_eq!(opened.as_ref().map(Controller::directory), is_kept.then_some(directory));
    }
}

#[test]
fn an_acceptor_whose_syncs_fail_does_not_answer() {
    let mut cluster = Cluster::founded(3);
    cluster.crash(3);
    cluster.disks[&2].fail_writes_from(0, 1_000_000);
    assert_eq!(cluster.add(1, 4), Err(ChangeError::NoQuorum));
    assert!(!cluster.errors.is_empty());

    cluster.disks[&2].clear_faults();
    cluster.add(1, 4).unwrap();
}

#[test]
fn a_change_that_fits_the_file_needs_no_free_space() {
    let mut cluster = Cluster::founded(3);
    for disk in cluster.disks.values() {
        disk.set_full(true);
    }
    cluster.add(1, 4).unwrap();
}

#[test]
fn the_acceptors_follow_the_nodes() {
    let mut cluster = Cluster::founded(1);
    for (id, count) in [(2, 1), (3, 3), (4, 3), (5, 5), (6, 5)] {
        cluster.add(1, id).unwrap();
        cluster.admit(1, id);
        cluster.run(1000);
        assert_eq!(cluster.acceptors(id).len(), count);
    }
    cluster.crash(2);
    cluster.run(6000);
    assert_eq!(cluster.acceptors(1), [1, 3, 4, 5, 6]);
    for id in [6, 5] {
        cluster.change(1, MapChange::RemoveNode(NodeId(id))).unwrap();
    }
    assert_eq!(cluster.acceptors(1), [1, 3, 4]);
}

#[test]
fn five_acceptors_decide_through_a_hub_while_one_is_dead() {
    let mut cluster = Cluster::founded(5);
    cluster.crash(5);
    cluster.drops = Box::new(|from, to, _| from != 3 && to != 3);
    for (via, id) in [(1, 6), (2, 7), (3, 8), (4, 9)] {
        cluster.add(via, id).unwrap();
    }
    cluster.run(1000);
    assert!((1..=4).all(|id| cluster.map(id).nodes.len() == 9));
}

#[test]
fn fifty_nodes_that_propose_at_once_all_succeed() {
    let mut cluster = Cluster::founded(50);
    let remove = |id| MapChange::RemoveReplica { group: GroupId::FIRST, node: NodeId(id) };

    // Drop the requests until every node has started a ballot, so that they all compete.
    cluster.drops = Box::new(|_, _, it| matches!(it, Message::Request { .. }));
    let tokens: Vec<u64> = (2..=50).map(|id| cluster.submit(id, remove(id))).collect();
    cluster.drops = Box::new(|_, _, _| false);
    for token in tokens {
        cluster.outcome(token).unwrap();
    }
    assert_eq!(cluster.map(1).groups[&GroupId::FIRST].replicas.len(), 1);
}

#[test]
fn a_forced_map_replaces_a_lost_majority() {
    let mut cluster = Cluster::founded(5);
    for id in [3, 4, 5] {
        cluster.crash(id);
    }
    cluster.step(1, ControlInput::Force { token: 0, map: Box::new((*cluster.map(1)).clone()) });
    assert_eq!(cluster.outcome(0).unwrap().version, 1_000_000);
    assert!(cluster.add(2, 6).unwrap().version > 1_000_000);
}

#[test]
fn a_map_from_a_separate_recovery_is_not_adopted() {
    let mut cluster = Cluster::founded(3);
    cluster.drops = Box::new(|_, _, _| true);
    for id in [1, 2] {
        let mut map = RecoveryPlan::default().forced_map(&cluster.map(id), id).unwrap();
        map.version = id * 1_000_000;
        cluster.step(id, ControlInput::Force { token: id, map: Box::new(map) });
    }

    cluster.drops = Box::new(|_, _, _| false);
    cluster.run(2000);
    assert_eq!(cluster.map(1).recoveries_ms, [1]);
    assert!(cluster.errors[0].to_string().contains("separate recovery"));

    // Only the node with the earlier recovery learns that it must stop.
    for (id, other) in [(1, 2), (2, 1)] {
        let input = ControlInput::Learned(Box::new((*cluster.map(other)).clone()));
        let mut effects = ControlEffects::default();
        let _ = cluster.running.get_mut(&id).unwrap().step(cluster.now_us, input, &mut effects);
        assert_eq!(effects.is_superseded, id == 1);
    }
}

#[test]
fn maps_of_clusters_that_were_founded_separately_do_not_mix() {
    let mut cluster = Cluster::founded(1);
    cluster.add(1, 2).unwrap();
    cluster.admit(1, 2);
    cluster.run(1000);
    cluster.create(1, DirectoryId(1), ClusterMap { cluster: ClusterId(2), ..founding(1) });
    cluster.run(2000);
    assert_eq!((cluster.map(1).version, cluster.map(2).version), (1, 3));
    assert!(cluster.errors[0].to_string().contains("another cluster"));
}

#[test]
fn a_node_is_down_only_if_a_majority_of_the_acceptors_suspect_it() {
    let mut cluster = Cluster::founded(3);

    // Cut only the link between nodes 1 and 3.
    cluster.drops = Box::new(|from, to, _| from + to == 4);
    cluster.run(1000);
    assert_eq!((cluster.health(1, 3), cluster.health(2, 3)), (Health::Suspected, Health::Up));
    cluster.crash(3);
    cluster.step(2, ControlInput::Disconnected(NodeId(3)));
    cluster.run(10);
    assert_eq!((cluster.health(1, 3), cluster.health(2, 3)), (Health::Down, Health::Down));
}

#[test]
fn no_node_is_suspected_when_all_datagrams_are_lost() {
    let mut cluster = Cluster::founded(3);
    cluster.has_udp = false;
    for _ in 0..200 {
        cluster.run(10);
        assert!(cluster.running.values().all(|node| node.liveness().suspected.is_empty()));
    }
}

#[test]
fn every_node_learns_of_a_new_leader_at_once() {
    let mut cluster = Cluster::founded(3);
    let mut claim = |id, term: Option<u64>| {
        cluster.step(id, ControlInput::Leading(GroupId::FIRST, term.map(Term)));
        cluster.running[&3].liveness().leaders.get(&GroupId::FIRST).copied()
    };
    assert_eq!(claim(2, Some(4)), Some(Leader { node: NodeId(2), term: Term(4) }));
    assert_eq!(claim(1, Some(5)), Some(Leader { node: NodeId(1), term: Term(5) }));
    assert_eq!(claim(1, None), None, "the claim of the deposed leader stays hidden");
}

/// One encoded message of each kind.
fn samples() -> Vec<Vec<u8>> {
    let first = Box::new(founding(2));
    let second = Box::new(ClusterMap { version: 2, ..*first.clone() });
    let ballot = Ballot { round: 3, node: NodeId(2), nonce: 9 };
    let proposal = Proposal { ballot, value: second };
    let heartbeat = Heartbeat {
        nonce: 9,
        sequence: 300,
        map_version: 1,
        suspected: BTreeSet::from([NodeId(3)]),
        leads: BTreeMap::from([(1, Term(5))]),
        supported: ClusterVersion(3),
        required: ClusterVersion(2),
        lease: LeaseReport {
            sent_us: 7,
            echo: Some(6),
            newest: Some(2),
            age_us: Some(4),
            applied_version: 1,
            held_us: 8,
        },
        unsupported: BTreeSet::from([NodeId(3)]),
    };
    let promise = Reply::Promise { ballot, accepted: Some(proposal.clone()) };
    let messages = [
        Message::Heartbeat { heartbeat, wants_reply: true },
        Message::Chosen(first.clone()),
        Message::Request { base: first.clone(), request: Request::Prepare(ballot) },
        Message::Request { base: first, request: Request::Accept(proposal) },
        Message::Reply { version: 2, reply: promise },
    ];
    let encode = |message| codec::encode(&Envelope { from: NodeId(2), to: NodeId(1), message });
    messages.into_iter().map(encode).collect()
}

#[test]
fn a_change_of_the_users_waits_only_for_the_leases_of_silent_nodes() {
    let mut cluster = Cluster::founded(5);
    cluster.serve(500);
    assert_eq!(cluster.revoke(), 10);
    assert_eq!(cluster.lease_holders(), [1, 2, 3, 4, 5]);

    // The two nodes of the minority still hear each other.
    cluster.drops = Box::new(|from, to, _| (from > 3) != (to > 3));
    assert_eq!(cluster.revoke(), 3000);
    assert_eq!(cluster.lease_holders(), [1, 2, 3]);

    // Neither heartbeats nor the map are enough, until the program has applied it.
    cluster.drops = Box::new(|_, _, message| matches!(message, Message::Chosen(_)));
    cluster.serve(500);
    cluster.drops = Box::new(|_, _, _| false);
    cluster.run(1000);
    assert_eq!(cluster.lease_holders(), [1, 2, 3]);
    cluster.serve(10);
    assert_eq!(cluster.lease_holders(), [1, 2, 3, 4, 5]);
}

#[test]
fn a_change_of_the_users_does_not_wait_for_leases_that_ended_long_ago() {
    let mut cluster = Cluster::founded(5);
    cluster.serve(500);
    cluster.drops = Box::new(|from, to, _| (from > 3) != (to > 3));
    cluster.serve(10_000);
    assert_eq!(cluster.revoke(), 10);
    assert_eq!(cluster.lease_holders(), [1, 2, 3]);

    // A node that has just started does not know whom its earlier process has supported.
    for restarted in [1, 2] {
        cluster.crash(restarted);
        cluster.start(restarted);
        cluster.serve(500);
        assert!(cluster.revoke() >= 2500, "after the restart of node {restarted}");
        assert_eq!(cluster.revoke(), 10);
    }
}

#[test]
fn a_node_that_is_heard_but_never_gets_the_map_stops_delaying_changes_of_the_users() {
    let mut cluster = Cluster::founded(3);
    cluster.serve(500);
    cluster.drops = Box::new(|_, to, _| to == 3);
    assert_eq!(cluster.revoke(), 3000);
    cluster.serve(2500);
    assert_eq!(cluster.revoke(), 10);

    cluster.drops = Box::new(|_, _, _| false);
    cluster.serve(1000);
    assert_eq!(cluster.lease_holders(), [1, 2, 3]);
}

#[test]
fn a_change_of_the_users_waits_for_a_node_that_only_another_one_hears() {
    let mut cluster = Cluster::founded(5);
    let is_cut = |from: u64, to: u64| from.max(to) == 5 && from.min(to) != 2;
    cluster.drops = Box::new(move |from, to, _| is_cut(from, to));
    cluster.serve(10_000);
    assert_eq!(cluster.lease_holders(), [1, 2, 3, 4, 5]);

    cluster.drops = Box::new(|from, to, _| from.max(to) == 5);
    cluster.revoke();
    assert_eq!(cluster.lease_holders(), [1, 2, 3, 4]);
}

#[test]
fn a_node_that_reaches_only_one_other_keeps_its_lease() {
    let mut cluster = Cluster::founded(5);
    cluster.drops = Box::new(|from, to, _| from.max(to) == 5 && from.min(to) != 1);
    cluster.serve(5000);
    assert_eq!(cluster.lease_holders(), [1, 2, 3, 4, 5]);
}

#[test]
fn acceptors_that_have_not_learnt_the_outcome_do_not_confirm_the_old_users() {
    let mut cluster = Cluster::founded(3);
    cluster.serve(500);

    // Nodes 2 and 3 accept the proposal, but can neither hear that it was chosen nor finish it.
    cluster.drops = Box::new(|from, _, message| match message {
        Message::Request { .. } => from != 1,
        _ => matches!(message, Message::Chosen(_)),
    });
    cluster.revoke();
    assert_eq!(cluster.lease_holders(), [1]);
}

#[test]
fn many_users_do_not_fill_the_map_and_a_full_map_refuses_only_additions() {
    let mut cluster = Cluster::founded(1);
    let after = vec![b'u'; 3 << 20];
    cluster.change(1, MapChange::SetUsers { before: Vec::new(), after }).unwrap();
    cluster.crash(1);
    cluster.start(1);
    let mut map = cluster.map(1).apply(&MapChange::add_node(&info(2))).unwrap().unwrap();

    map.recoveries_ms = vec![u64::MAX; LAYOUT_LEN_MAX / 10];
    assert_eq!(map.apply(&MapChange::add_node(&info(3))), Err(MapError::TooLarge));
    let revoke = MapChange::SetUsers { before: map.users.clone(), after: vec![b'v'; 7 << 20] };
    for change in [revoke, MapChange::RemoveNode(NodeId(2))] {
        assert!(map.apply(&change).unwrap().is_some());
    }
}

#[test]
fn the_death_of_a_proposer_costs_no_lease() {
    let mut cluster = Cluster::founded(3);
    cluster.serve(500);
    cluster.drops = Box::new(|from, _, message| from == 1 && matches!(message, Message::Chosen(_)));
    cluster.change(1, MapChange::SetUsers { before: Vec::new(), after: vec![1] }).unwrap();
    cluster.crash(1);

    for _ in 0..500 {
        cluster.serve(10);
        assert_eq!(cluster.lease_holders(), [2, 3]);
    }
}

#[test]
fn a_change_of_the_users_outlasts_the_lease_of_a_removed_node() {
    let mut cluster = Cluster::founded(3);
    cluster.add(1, 4).unwrap();
    cluster.admit(1, 4);
    cluster.serve(500);
    assert_eq!(cluster.lease_holders(), [1, 2, 3, 4]);

    cluster.drops = Box::new(|_, to, _| to == 4);
    cluster.change(1, MapChange::RemoveNode(NodeId(4))).unwrap();
    cluster.revoke();
    assert_eq!(cluster.lease_holders(), [1, 2, 3]);
}

/// Regression test: the change was acknowledged on the word of the node's earlier process, while the
/// new one had a lease through a peer that had not heard of the change.
#[test]
fn a_node_that_has_forgotten_a_change_of_the_users_gets_no_lease_on_the_old_ones() {
    // Node 3 is an acceptor with an empty disk. Node 4 is none, and its directory is rolled back.
    for (node, is_rolled_back) in [(3, false), (4, true)] {
        let mut cluster = Cluster::founded(3);
        cluster.add(1, 4).unwrap();
        cluster.admit(1, 4);
        cluster.serve(3000);
        assert_eq!(cluster.acceptors(1), [1, 2, 3]);
        let old = ClusterMap::clone(&cluster.map(2));
        let directory = cluster.running[&node].directory();

        // All but node 2 apply the change.
        cluster.drops = Box::new(|from, to, _| from == 2 || to == 2);
        cluster.change(1, MapChange::SetUsers { before: Vec::new(), after: vec![1] }).unwrap();
        cluster.step(1, ControlInput::AwaitUsers { token: 0 });
        cluster.serve(100);

        // The node returns with the old map, and reaches only node 2.
        cluster.crash(node);
        cluster.create(node, if is_rolled_back { directory } else { DirectoryId(9) }, old);
        let is_apart = move |id| id == 2 || id == node;
        cluster.drops = Box::new(move |from, to, _| is_apart(from) != is_apart(to));
        cluster.serve(300);

        cluster.drops = Box::new(move |from, to, _| from == node || to == node);
        cluster.serve(700);
        assert!(cluster.results.contains_key(&0), "every node has applied the change");
        assert!(!cluster.lease_holders().contains(&node), "node {node} has a lease");
    }
}

#[test]
fn a_restarted_node_that_reaches_only_one_other_gets_a_lease() {
    let mut cluster = Cluster::founded(5);
    cluster.drops = Box::new(|from, to, _| from.max(to) == 5 && from.min(to) != 1);
    cluster.serve(500);
    cluster.crash(5);
    cluster.start(5);
    cluster.serve(500);
    assert_eq!(cluster.lease_holders(), [1, 2, 3, 4, 5]);
}

#[test]
fn any_damage_to_a_message_is_detected() {
    for bytes in samples() {
        assert_eq!(codec::encode(&Envelope::decode(&bytes).unwrap()), bytes);
        for at in 0..bytes.len() {
            assert!(Envelope::decode(&bytes[..at]).is_err());
            let mut changed = bytes.clone();
            changed[at] ^= 1 << (at % 8);
            assert!(Envelope::decode(&changed).is_err(), "byte {at}");
        }
    }
}

#[test]
fn mutated_messages_with_valid_checksums_cause_no_panic() {
    let samples = samples();
    let mut random = Random::new(1);
    let mut cluster = Cluster::stopped(2);
    for _ in 0..3000 {
        let mut bytes = samples[random.index(samples.len())].clone();
        for _ in 0..=random.below(3) {
            // Spare the header of 10 bytes.
            let at = 10 + random.index(bytes.len() - 10);
            bytes[at] = [0, 1, 0x7f, 0xff, random.next_u64().to_le_bytes()[0]][random.index(5)];
        }
        let checksum = crc32fast::hash(&bytes[4..]);
        bytes[..4].copy_from_slice(&checksum.to_le_bytes());
        cluster.create(1, DirectoryId(1), cluster.first.clone());
        let controller = cluster.running.get_mut(&1).unwrap();
        let inputs = [
            ControlInput::Datagram(NodeId(2), bytes.clone()),
            ControlInput::Received(NodeId(2), bytes),
            ControlInput::Suggest(MapChange::add_node(&info(3))),
            ControlInput::Tick,
        ];
        for input in inputs {
            let _ = controller.step_and_save(0, input, &mut ControlEffects::default());
        }
        for database in controller.map().databases.values() {
            assert!(database.slots.assigned().is_subset(&SlotSet::all()));
        }
    }
}

#[test]
fn each_of_fifty_nodes_sends_a_few_kilobytes_of_heartbeats_per_second() {
    let mut cluster = Cluster::founded(50);
    cluster.step(50, ControlInput::Leading(GroupId(50), Some(Term(3))));
    let mut count = 0;
    let mut bytes = 0;
    for _ in 0..1_000_000 / TICK_US {
        let mut effects = ControlEffects::default();
        let controller = cluster.running.get_mut(&50).unwrap();
        controller.step_and_save(cluster.now_us, ControlInput::Tick, &mut effects).unwrap();
        assert_eq!(effects.messages, [], "a quiet cluster needs no TCP");
        for (to, payload) in effects.datagrams {
            count += 1;
            bytes += payload.len();
            cluster.step(to.0, ControlInput::Datagram(NodeId(50), payload));
        }
        for id in 1..50 {
            cluster.step(id, ControlInput::Tick);
        }
    }
    println!("{count} datagrams with {bytes} bytes of payload per second");

    // Each of the 49 peers gets ten heartbeats in a second.
    assert!(count == 490 && bytes < 64 * count);
}

#[test]
fn messages_match_the_golden_file() {
    crate::golden::assert_matches(codec::FORMAT, "control.txt", &samples());
}

#[test]
fn the_record_in_the_file_matches_the_golden_file() {
    let map = Box::new(founding(2));
    let ballot = Ballot { round: 3, node: NodeId(2), nonce: 9 };
    let value = Box::new(ClusterMap { version: 2, ..*map.clone() });
    let mut acceptor = Acceptor::default();
    acceptor.accept(Proposal { ballot, value });

    let record = Record { node: NodeId(1), directory: DirectoryId(7), map, acceptor };
    crate::golden::assert_matches(codec::FORMAT, "cluster-map.txt", &[codec::encode(&record)]);
}
