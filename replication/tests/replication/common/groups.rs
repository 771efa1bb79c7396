//! Runs group members that follow a cluster map, with links that deliver in order. A change of the
//! map takes effect at once, in place of Paxos, and reaches every connected node at its next tick.
//!
//! This is the harness for `GroupMember`, which adds forwarding and the cluster map to a bare Raft
//! replica. It panics if a term has two leaders. The *plan* is the map's list of wanted replicas.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use strandline_disk::SimulatedDisk;
use strandline_engine::{Changes, Entry, KeyspaceId};
use strandline_replication::cluster::{ClusterMap, GroupPlan, MapChange, Mode, Placement};
use strandline_replication::group::{
    AdminCommand, Application, ClusterId, Completion, Delay, Effects, Failure, GroupConfig,
    GroupId, GroupMember, Input, LogId, NodeId, NodeInfo, NodeList, Now, PeerMessage, Proposal,
    Reason, ReplyBuffer, Tag, Waiter,
};
use strandline_replication::{DiskTask, Event, MemberRole, Options, Participation, Role, Status};

use super::{DIR, command, options};

pub const GROUP: GroupId = GroupId::FIRST;
pub const MEMORY_FREE_MIN: u64 = 1 << 20;
const TICK_US: u64 = 10_000;

/// Returns true for the messages that are lost, given the sender and the receiver.
type LossRule = Box<dyn Fn(u64, u64, &PeerMessage) -> bool>;

/// Stores each command as a key, and replies with it.
pub struct Keys;

impl Application for Keys {
    fn apply(
        &mut self,
        entry: &Entry<'_>,
        changes: &mut Changes<'_>,
        reply: ReplyBuffer<'_>,
    ) -> strandline_engine::Result<()> {
        reply.bytes.extend_from_slice(entry.command);
        changes.put(KeyspaceId::DEFAULT, entry.command, b"")
    }
}

pub struct Groups {
    pub map: Arc<ClusterMap>,
    pub disks: BTreeMap<u64, Arc<SimulatedDisk>>,
    pub running: BTreeMap<u64, GroupMember>,
    /// The nodes that reach only each other, and receive no maps.
    pub apart: BTreeSet<u64>,
    /// The nodes that are not stepped, but keep their memory.
    pub frozen: BTreeSet<u64>,
    /// The nodes that learn of no newer map.
    pub without_maps: BTreeSet<u64>,
    /// The nodes whose stores neither flush nor compact.
    pub without_work: BTreeSet<u64>,
    /// If false, changes of the map are dropped, as if its acceptors had no majority.
    pub is_map_available: bool,
    pub drops: LossRule,
    /// The messages in flight, each with its sender and its receiver.
    pub queue: VecDeque<(u64, u64, PeerMessage)>,
    /// The bytes of the messages that each node has sent.
    pub sent: BTreeMap<u64, usize>,
    pub completions: Arc<Mutex<Vec<Completion>>>,
    /// The nodes that have reported a missed broadcast.
    pub missed_broadcasts: BTreeSet<u64>,
    /// Each node that has wanted a new connection, and its peer.
    pub redials: Vec<(u64, NodeId)>,
    adjust: Box<dyn Fn(&mut Options)>,
    machine: Box<dyn Fn(u64) -> Box<dyn Application>>,
    leaders: BTreeMap<u64, u64>,
    now: Now,
    opened: u64,
    /// The time that each disk task of a node takes.
    pub disk_delay_us: BTreeMap<u64, u64>,
    /// The tasks that have not run, each with the time at which it will.
    disk_tasks: BTreeMap<u64, VecDeque<(u64, DiskTask)>>,
    /// The transfers that were started: by which node, to which, and why.
    pub transfers: Vec<(u64, u64, Reason)>,
}

impl Groups {
    /// Starts the nodes 1 to `count`, and waits until all have joined.
    pub fn start(count: u64, witnesses: &[u64]) -> Self {
        Self::start_with(count, witnesses, Mode::default(), |_| {})
    }

    /// Like [`start`](Self::start), with the options that `adjust` leaves.
    pub fn start_with(
        count: u64,
        witnesses: &[u64],
        mode: Mode,
        adjust: impl Fn(&mut Options) + 'static,
    ) -> Self {
        Self::start_machines(count, witnesses, mode, adjust, |_| Box::new(Keys))
    }

    /// Like [`start_with`](Self::start_with), with the state machine that `machine` gives each node.
    pub fn start_machines(
        count: u64,
        witnesses: &[u64],
        mode: Mode,
        adjust: impl Fn(&mut Options) + 'static,
        machine: impl Fn(u64) -> Box<dyn Application> + 'static,
    ) -> Self {
        let suffix = |id| if witnesses.contains(&id) { "+witness" } else { "" };
        let list: Vec<_> = (1..=count).map(|id| format!("{id}=host:{id}{}", suffix(id))).collect();
        let nodes = NodeList::parse_peers(1, &list.join(",")).unwrap();
        let mut groups = Self {
            map: Arc::new(ClusterMap::founding(&nodes).with_mode(mode)),
            disks: BTreeMap::new(),
            running: BTreeMap::new(),
            apart: BTreeSet::new(),
            frozen: BTreeSet::new(),
            without_maps: BTreeSet::new(),
            without_work: BTreeSet::new(),
            is_map_available: true,
            drops: Box::new(|_, _, _| false),
            queue: VecDeque::new(),
            sent: BTreeMap::new(),
            completions: Arc::default(),
            missed_broadcasts: BTreeSet::new(),
            redials: Vec::new(),
            adjust: Box::new(adjust),
            machine: Box::new(machine),
            leaders: BTreeMap::new(),
            now: Now::default(),
            opened: 0,
            disk_delay_us: BTreeMap::new(),
            disk_tasks: BTreeMap::new(),
            transfers: Vec::new(),
        };

        for id in 1..=count {
            groups.open(id);
        }
        groups.settle();
        groups
    }

    pub fn open(&mut self, id: u64) {
        self.open_in(self.map.cluster, id);
    }

    pub fn open_in(&mut self, cluster: ClusterId, id: u64) {
        self.opened += 1;
        self.disk_tasks.remove(&id);
        let disk = self.disks.entry(id).or_insert_with(|| SimulatedDisk::new(self.opened));
        let list: Vec<_> = (1..=9).map(|id| format!("{id}=host:{id}")).collect();
        let mut nodes = NodeList::parse_peers(id, &list.join(",")).unwrap();
        nodes.cluster = cluster;
        let config =
            GroupConfig { memory_free_min: MEMORY_FREE_MIN, ..GroupConfig::new(nodes, TICK_US) };
        let is_witness = self.map.nodes.get(&NodeId(id)).is_some_and(|node| node.is_witness);
        let mut options = Options {
            cluster: cluster.0,
            starts_dormant: true,
            replaces_unusable: true,
            is_witness,
            ..options(id, &[], self.opened)
        };
        (self.adjust)(&mut options);

        let replica =
            GroupMember::open(disk.mount(), Path::new(DIR), options, config, (self.machine)(id));
        self.running.insert(id, replica.unwrap());
    }

    pub fn stop(&mut self, id: u64) {
        self.disks[&id].kill();
        self.running.remove(&id);
        self.disk_tasks.remove(&id);
    }

    /// Restarts a node on an empty disk. Returns the old disk.
    pub fn wipe(&mut self, id: u64) -> Arc<SimulatedDisk> {
        self.stop(id);
        let old = self.disks.remove(&id).unwrap();
        self.open(id);
        old
    }

    pub fn change(&mut self, change: &MapChange) {
        if let Some(map) = self.map.apply(change).unwrap()
            && self.is_map_available
        {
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

    /// Rebuilds the group from the log of the surviving node `seed`, as `cluster recover` does.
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

    /// When a node last noted one of `delays`, on its steady clock, or 0.
    pub fn delayed_us(&self, id: u64, delays: &[Delay]) -> u64 {
        let now_us = self.now.steady_us;
        let since = self.running[&id].shared().delays(now_us).since_excused(delays, Duration::ZERO);
        since.map_or(0, |since| now_us - u64::try_from(since.as_micros()).unwrap())
    }

    pub fn now(&self) -> Now {
        self.now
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
        self.running[&id].replica().engine().get(KeyspaceId::DEFAULT, key).unwrap().is_some()
    }

    pub fn propose(&mut self, id: u64, keys: &[&[u8]]) {
        self.propose_entries(id, keys.iter().map(|key| command(key)).collect());
    }

    pub fn propose_entries(&mut self, id: u64, entries: Vec<Vec<u8>>) {
        let sink = self.completions.clone();
        let waiter = Waiter { tag: Tag::default(), format: 0, replies: Vec::new(), sink };
        self.step(id, Input::Propose(vec![Proposal { entries, waiter }]));
    }

    /// Runs these rounds, and returns the replies or the failure of the proposal that has ended.
    pub fn outcome(&mut self, rounds: usize) -> Option<Result<Vec<u8>, Failure>> {
        self.rounds(rounds);
        let mut completions = self.completions.lock().unwrap();
        let Completion { replies, failure, .. } = completions.pop()?;
        assert!(completions.is_empty(), "a proposal ends once");
        assert!(failure.is_none() || replies.is_empty(), "{failure:?} has replies");
        Some(failure.map_or(Ok(replies), Err))
    }

    /// Proposes a key on a node, and returns whether it was acknowledged.
    pub fn write(&mut self, id: u64, key: &[u8]) -> bool {
        self.completions = Arc::default();
        self.propose(id, &[key]);
        self.outcome(5).is_some_and(|outcome| outcome.is_ok())
    }

    pub fn transfer(&mut self, to: u64) {
        let command = AdminCommand::Transfer(NodeId(to));
        self.step(self.leader().unwrap(), Input::Admin { token: 1, command });
        self.until("the transfer", |groups| groups.leader() == Some(to));
    }

    pub fn step(&mut self, id: u64, input: Input) {
        let running = self.running.get_mut(&id).filter(|_| !self.frozen.contains(&id));
        let Some(replica) = running else { return };
        let mut effects = Effects::default();
        let mut next = Some(input);
        while let Some(input) = next.take() {
            for input in [input, Input::Flush] {
                match replica.step(input, self.now, &mut effects) {
                    Ok(()) | Err(strandline_replication::Error::Message { .. }) => {}
                    Err(_) if replica.replica().is_resuming() => {}
                    Err(error) => panic!("node {id}: {error}"),
                }
            }
            let due_us = self.now.steady_us + self.disk_delay_us.get(&id).copied().unwrap_or(0);
            let tasks = self.disk_tasks.entry(id).or_default();
            tasks.extend(effects.disk_tasks.drain(..).map(|task| (due_us, task)));

            next = effects.apply.take().map(|task| Input::Applied(task.run()));
            if next.is_none()
                && tasks.front().is_some_and(|(due_us, _)| *due_us <= self.now.steady_us)
            {
                let (_, task) = tasks.pop_front().unwrap();
                next = Some(Input::Replica(Event::DiskDone(task.run())));
            }
        }
        if replica.is_leader() {
            let term = replica.replica().status().term.0;
            assert_eq!(*self.leaders.entry(term).or_insert(id), id, "two leaders in term {term}");
        }

        if effects.has_missed_broadcast {
            self.missed_broadcasts.insert(id);
        }
        self.transfers.extend(effects.transfer.map(|(to, reason)| (id, to.0, reason)));
        self.redials.extend(effects.redial.map(|peer| (id, peer)));
        for (to, message) in effects.messages {
            let bytes = message.encode(GROUP);
            *self.sent.entry(id).or_default() += bytes.len();
            self.queue.push_back((id, to.0, PeerMessage::decode(bytes).unwrap().1));
        }
        if !self.apart.contains(&id) {
            for change in &effects.map_changes {
                self.change(change);
            }
        }
    }

    /// Delivers messages until there are none, without letting time pass.
    pub fn deliver_all(&mut self) {
        while !self.queue.is_empty() {
            self.advance();
        }
    }

    fn set_time(&mut self, steady_us: u64) {
        self.now = Now { steady_us, wall_ms: steady_us / 1000 };
    }

    /// Returns the earliest time at which a node wants a flush, and that node.
    fn next_flush(&self) -> Option<(u64, u64)> {
        let stepped = self.running.iter().filter(|(id, _)| !self.frozen.contains(*id));
        stepped.filter_map(|(id, member)| Some((member.flush_due_us()?, *id))).min()
    }

    /// Delivers the oldest message. If there is none, goes on to the next flush that a node wants, or
    /// ticks every node. Returns whether it ticked.
    pub fn advance(&mut self) -> bool {
        if let Some((from, to, message)) = self.queue.pop_front() {
            let is_linked = self.apart.contains(&from) == self.apart.contains(&to);
            if is_linked && !(self.drops)(from, to, &message) {
                self.step(to, Input::Received(NodeId(from), message));
            }
            return false;
        }

        let next_tick_us = (self.now.steady_us / TICK_US + 1) * TICK_US;
        if let Some((due_us, id)) = self.next_flush()
            && due_us < next_tick_us
        {
            self.set_time(self.now.steady_us.max(due_us));
            self.step(id, Input::Flush);
            return false;
        }

        self.set_time(next_tick_us);
        for id in Vec::from_iter(self.running.keys().copied()) {
            let gets_maps = !self.apart.contains(&id) && !self.without_maps.contains(&id);
            if gets_maps && self.running[&id].map() != Some(&self.map) {
                self.step(id, Input::Map(self.map.clone()));
            }
            self.step(id, Input::Tick);
            if !self.without_work.contains(&id) {
                let _ = self.running[&id].replica().engine().work();
            }
        }
        true
    }

    /// Runs `count` rounds. Each delivers all messages and then ticks every node, which takes 10
    /// ms.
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
