//! Runs group replicas that follow a cluster map. A change of the map takes effect at once, in
//! place of Paxos, and reaches every connected node with its next tick.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::sync::{Arc, Mutex};

use strandline_disk::SimulatedDisk;
use strandline_engine::{Changes, Entry, KeyspaceId, Read};
use strandline_replication::cluster::{ClusterMap, GroupPlan, MapChange, Placement};
use strandline_replication::group::{
    AdminCommand, ClusterId, Completion, Effects, GroupConfig, GroupId, GroupMember, Input, LogId,
    Machine, NodeId, NodeInfo, NodeList, Now, PeerMessage, Proposal, ReplyBuffer, Tag, Waiter,
};
use strandline_replication::{MemberRole, Options, Participation, Role, Status};

use super::{DIR, command, options};

pub const GROUP: GroupId = GroupId::FIRST;
const TICK_US: u64 = 10_000;

/// Stores each command as a key.
struct Keys;

impl Machine for Keys {
    fn apply(
        &mut self,
        entry: &Entry<'_>,
        changes: &mut Changes<'_>,
        _: ReplyBuffer<'_>,
    ) -> strandline_engine::Result<()> {
        changes.put(KeyspaceId::DEFAULT, entry.command, b"")
    }
}

pub struct Groups {
    pub map: Arc<ClusterMap>,
    pub disks: BTreeMap<u64, Arc<SimulatedDisk>>,
    pub running: BTreeMap<u64, GroupMember>,
    /// The nodes that reach only each other, and receive no maps.
    pub apart: BTreeSet<u64>,
    pub queue: VecDeque<(u64, u64, PeerMessage)>,
    completions: Arc<Mutex<Vec<Completion>>>,
    leaders: BTreeMap<u64, u64>,
    now: Now,
    opened: u64,
}

impl Groups {
    /// Starts the nodes 1 to `count`, and waits until all have joined.
    pub fn start(count: u64, witnesses: &[u64]) -> Self {
        let suffix = |id| if witnesses.contains(&id) { "+witness" } else { "" };
        let list: Vec<_> = (1..=count).map(|id| format!("{id}=host:{id}{}", suffix(id))).collect();
        let mut groups = Self {
            map: Arc::new(ClusterMap::founding(
                &NodeList::parse_peers(1, &list.join(",")).unwrap(),
            )),
            disks: BTreeMap::new(),
            running: BTreeMap::new(),
            apart: BTreeSet::new(),
            queue: VecDeque::new(),
            completions: Arc::default(),
            leaders: BTreeMap::new(),
            now: Now::default(),
            opened: 0,
        };
        (1..=count).for_each(|id| groups.open(id));
        groups.settle();
        groups
    }

    pub fn open(&mut self, id: u64) {
        self.open_in(self.map.cluster, id);
    }

    pub fn open_in(&mut self, cluster: ClusterId, id: u64) {
        self.opened += 1;
        let disk = self.disks.entry(id).or_insert_with(|| SimulatedDisk::new(self.opened));
        let list: Vec<_> = (1..=9).map(|id| format!("{id}=host:{id}")).collect();
        let mut nodes = NodeList::parse_peers(id, &list.join(",")).unwrap();
        nodes.cluster = cluster;
        let config = GroupConfig { nodes, tick_us: TICK_US };
        let is_witness = self.map.nodes.get(&NodeId(id)).is_some_and(|node| node.is_witness);
        let options = Options {
            cluster: cluster.0,
            starts_dormant: true,
            replaces_unusable: true,
            is_witness,
            ..options(id, &[], self.opened)
        };
        let replica =
            GroupMember::open(disk.mount(), Path::new(DIR), options, config, Box::new(Keys));
        self.running.insert(id, replica.unwrap());
    }

    pub fn stop(&mut self, id: u64) {
        self.disks[&id].kill();
        self.running.remove(&id);
    }

    /// Restarts a node on an empty disk. Returns the old disk.
    pub fn wipe(&mut self, id: u64) -> Arc<SimulatedDisk> {
        self.stop(id);
        let old = self.disks.remove(&id).unwrap();
        self.open(id);
        old
    }

    pub fn change(&mut self, change: &MapChange) {
        if let Some(map) = self.map.apply(change).unwrap() {
            self.map = Arc::new(map);
        }
    }

    /// Adds a node with a replica to the map, and starts it.
    pub fn add(&mut self, id: u64) {
        let node = NodeInfo::parse_peer(&format!("{id}=host:{id}")).unwrap();
        self.change(&MapChange::add_node(&node));
        self.change(&MapChange::AddReplica { group: GROUP, node: node.id });
        self.open(id);
    }

    pub fn remove(&mut self, id: u64) {
        self.change(&MapChange::RemoveReplica { group: GROUP, node: NodeId(id) });
    }

    /// Rebuilds the group from `seed`, as `cluster recover` does.
    pub fn recover(&mut self, seed: u64, others: &[u64]) {
        let placement = |id: &u64| {
            let Status { id: replica, directory, .. } = self.status(*id);
            Placement { replica, is_witness: false, directory: Some(directory) }
        };
        let status = self.status(seed);
        let last = LogId { index: status.last, term: status.last_term.0 };
        let (seed, others) = (placement(&seed), others.iter().map(placement).collect());
        self.change(&MapChange::RecoverGroup { group: GROUP, seed, last, others });
    }

    pub fn plan(&self) -> &GroupPlan {
        &self.map.groups[&GROUP]
    }

    pub fn status(&self, id: u64) -> Status {
        self.running[&id].replica().status()
    }

    /// The leader with the highest term.
    pub fn leader(&self) -> Option<u64> {
        let leaders = self.running.keys().filter(|id| self.status(**id).role == Role::Leader);
        leaders.max_by_key(|id| self.status(**id).term).copied()
    }

    pub fn has(&self, id: u64, key: &[u8]) -> bool {
        self.running[&id].replica().db().view().get(KeyspaceId::DEFAULT, key).unwrap().is_some()
    }

    /// Proposes a key on a node, and returns whether it was acknowledged.
    pub fn write(&mut self, id: u64, key: &[u8]) -> bool {
        self.completions = Arc::default();
        let sink = self.completions.clone();
        let waiter = Waiter { tag: Tag::default(), format: 0, replies: Vec::new(), sink };
        self.step(id, Input::Propose(vec![Proposal { entries: vec![command(key)], waiter }]));
        self.rounds(5);
        self.completions.lock().unwrap().pop().is_some_and(|done| done.failure.is_none())
    }

    pub fn transfer(&mut self, to: u64) {
        let command = AdminCommand::Transfer(NodeId(to));
        self.step(self.leader().unwrap(), Input::Admin { token: 1, command });
        self.until("the transfer", |groups| groups.leader() == Some(to));
    }

    pub fn step(&mut self, id: u64, input: Input) {
        let Some(replica) = self.running.get_mut(&id) else { return };
        let mut effects = Effects::default();
        let mut next = Some(input);
        while let Some(input) = next.take() {
            for input in [input, Input::Flush] {
                match replica.step(input, self.now, &mut effects) {
                    Ok(()) | Err(strandline_replication::Error::Message { .. }) => {}
                    Err(error) => panic!("node {id}: {error}"),
                }
            }
            next = effects.apply.take().map(|task| Input::Applied(task.run()));
        }
        if replica.is_leader() {
            let term = replica.replica().status().term.0;
            assert_eq!(*self.leaders.entry(term).or_insert(id), id, "two leaders in term {term}");
        }
        self.queue.extend(effects.messages.into_iter().map(|(to, message)| (id, to.0, message)));
        if !self.apart.contains(&id) {
            effects.map_changes.iter().for_each(|change| self.change(change));
        }
    }

    /// Delivers the oldest message, or ticks every node if there is none. Returns whether it
    /// ticked.
    pub fn advance(&mut self) -> bool {
        if let Some((from, to, message)) = self.queue.pop_front() {
            if self.apart.contains(&from) == self.apart.contains(&to) {
                self.step(to, Input::Received(NodeId(from), message));
            }
            return false;
        }
        self.now.steady_us += TICK_US;
        for id in Vec::from_iter(self.running.keys().copied()) {
            if !self.apart.contains(&id) && self.running[&id].map() != Some(&self.map) {
                self.step(id, Input::Map(self.map.clone()));
            }
            self.step(id, Input::Tick);
            let _ = self.running[&id].replica().db().work();
        }
        true
    }

    pub fn rounds(&mut self, count: usize) {
        for _ in 0..count {
            while !self.advance() {}
        }
    }

    pub fn until(&mut self, what: &str, condition: impl Fn(&Groups) -> bool) {
        for _ in 0..2000 {
            if condition(self) {
                return;
            }
            self.rounds(1);
        }
        panic!("timed out waiting for: {what}\n{:#?}\n{:?}", self.plan(), self.running);
    }

    /// Waits until the membership equals the plan, and every running member has applied the log.
    pub fn settle(&mut self) {
        self.until("the group follows the plan", |groups| {
            let Some(leader) = groups.leader().map(|id| groups.status(id)) else { return false };
            let (plan, members) = (groups.plan(), &leader.membership);
            let is_ready = |placement: &Placement| {
                let Some(replica) = groups.running.get(&placement.node().0) else { return true };
                let status = replica.replica().status();
                let role = members.get(status.id).map(|member| member.role);
                (status.id, status.participation) == (placement.replica, Participation::Active)
                    && role.is_some_and(MemberRole::votes)
                    && status.applied == leader.last
            };
            plan.leaving.is_empty() && !leader.is_changing && plan.replicas.iter().all(is_ready)
        });
    }
}

/// A write is on the leader and one follower. That follower's disk is replaced while the leader is
/// down, so only the third node, which lacks the write, could be elected.
pub fn replace_the_disk_of_the_second_copy() {
    let mut groups = Groups::start(3, &[]);
    groups.transfer(1);
    groups.apart.insert(3);
    assert!(groups.write(1, b"precious"));
    groups.stop(1);
    groups.queue.clear();
    groups.apart.clear();
    groups.wipe(2);
    groups.rounds(200);
    assert_eq!(groups.leader(), None);
    groups.open(1);
    groups.settle();
    assert!((1..=3).all(|id| groups.has(id, b"precious")));
}

/// A majority returns with its old data after the group was rebuilt without it.
pub fn return_after_a_recovery() {
    let mut groups = Groups::start(3, &[]);
    groups.transfer(2);
    assert!(groups.write(2, b"kept"));
    groups.apart.insert(1);
    assert!(groups.write(2, b"lost"));
    [2, 3].into_iter().for_each(|id| groups.stop(id));
    groups.queue.clear();
    groups.apart.clear();
    groups.recover(1, &[]);
    groups.settle();
    assert!(groups.write(1, b"new"));
    [2, 3].into_iter().for_each(|id| groups.open(id));
    groups.rounds(100);
    for id in [2, 3] {
        assert!(!groups.write(id, b"forked"), "an old member acknowledged a write");
        assert_eq!(groups.status(id).participation, Participation::Fenced);
        groups.wipe(id);
    }
    groups.settle();
    for id in 1..=3 {
        assert!(groups.has(id, b"kept") && groups.has(id, b"new") && !groups.has(id, b"lost"));
    }
}

/// A group is rebuilt from one survivor, although another has applied a later write.
pub fn recover_from_the_older_survivor() {
    let mut groups = Groups::start(5, &[]);
    groups.transfer(3);
    groups.rounds(5);
    groups.apart.insert(1);
    assert!(groups.write(3, b"lost"));
    (3..=5).for_each(|id| groups.stop(id));
    groups.queue.clear();
    groups.apart.clear();
    groups.recover(1, &[2]);
    groups.rounds(100);
    assert_eq!(groups.status(2).participation, Participation::Fenced);
    assert!(groups.write(1, b"new") && !groups.has(1, b"lost"));
}
