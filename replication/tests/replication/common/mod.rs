//! Runs a whole cluster in one thread, with simulated disks and a queue as the network.
//!
//! Every entry that any replica applies is compared with what the others applied at the same index.
//! Every acknowledged proposal must be among these entries.
//!
//! The harness also panics if a term has two leaders or a read is stale, so many tests need no
//! assertion of their own. `Cluster` drives bare Raft replicas, and `groups::Groups` drives members
//! that follow a cluster map. A *token* is the number that identifies a proposal or a read.
#![allow(dead_code, unreachable_pub, unused_imports, clippy::unwrap_used)]

pub mod blocked_task;
pub mod corrupt_log;
pub mod corrupt_state;
pub mod full_disks;
pub mod groups;
pub mod joining;
pub mod member_rules;
pub mod outdated_files;
pub mod reads;
mod recorder;
pub mod resuming;
pub mod script;
pub mod slow_disks;
mod steps;
pub mod takeover;
pub mod throttling;
pub mod transfers;
pub mod upgrades;
pub mod workload;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_disk::simulated::Random;
use strandline_disk::{Disk, SimulatedDisk};
use strandline_engine::Index;
use strandline_replication::group::{GroupId, PeerMessage};
use strandline_replication::{
    ApplyTask, Body, DiskTask, Envelope, Error, Event, Options, Outcome, Output, RaftReplica,
    Refusal, ReplicaId, Role,
};

pub use recorder::{
    AcceptedEntry, Applied, BEFORE_APPLY, IDLE, KEYSPACES, Recorder, command, options, set, voters,
};

pub const DIR: &str = "/store";
pub const TICK_US: u64 = 1000;

/// The step with which slow tests go through their seeds or crash points. Every case runs if
/// `STRANDLINE_EXHAUSTIVE=1`, and every fifth otherwise.
pub fn stride() -> usize {
    if std::env::var_os("STRANDLINE_EXHAUSTIVE").is_some_and(|value| value == "1") { 1 } else { 5 }
}

/// The path of a file in the directory of a replica's group.
pub fn group_file(name: &str) -> PathBuf {
    Path::new(DIR).join("groups/1").join(name)
}

/// Deletes the files whose paths contain `part`.
pub fn remove_files(disk: &SimulatedDisk, part: &str) {
    let mut files = disk.files();
    files.retain(|file| file.path.to_string_lossy().replace('\\', "/").contains(part));
    assert!(!files.is_empty());
    for file in &files {
        disk.remove(&file.path).unwrap();
    }
}

/// One replica with its disk and its recorded outputs.
pub struct Node {
    pub id: u64,
    pub disk: Arc<SimulatedDisk>,
    pub replica: Option<RaftReplica>,
    pub applied: Applied,
    pub options: Options,
    pub outcomes: Vec<Outcome>,
    pub refused_messages: Vec<Error>,
    /// The last index that was compared with the history.
    pub noted: u64,
    /// The error that stopped it.
    pub stopped: Option<Error>,
    /// Whether the test corrupts this node's state. Otherwise a corrupt state is a failure.
    pub may_be_corrupt: bool,
    /// The bytes that are scrubbed before each tick, in place of the store's background job.
    pub scrub_len: u64,
    /// Whether it keeps a reserve of disk space.
    pub has_reserve: bool,
    /// The disk tasks that have not run, and whether they must wait.
    pub disk_tasks: VecDeque<DiskTask>,
    pub is_disk_stalled: bool,
    /// The apply task that has not run yet.
    pub task: Option<ApplyTask>,
    /// The result of a task that has run, until it is reported.
    pub result: Option<strandline_replication::Applied>,
}

pub struct Cluster {
    pub nodes: BTreeMap<u64, Node>,
    pub queue: VecDeque<Envelope>,
    /// The links that drop all messages, as (from, to).
    pub cut: BTreeSet<(u64, u64)>,
    /// Returns true for the messages that are always lost.
    pub drops: fn(&Body) -> bool,
    pub random: Random,
    /// This and the next two are chances per mille for each message.
    pub loss: u32,
    pub duplication: u32,
    pub reordering: u32,
    /// The chance, per mille, that a pending write completes at each opportunity.
    pub disk_speed: u32,
    /// The node whose clock and disk are slow; 0 for none.
    pub slow: u64,
    /// The node whose clock is stopped; 0 for none.
    pub paused: u64,
    /// The node whose log writes never complete; 0 for none.
    pub hangs: u64,
    /// The chance, per mille, that an apply task makes progress at each opportunity. At 1000 a task
    /// runs as soon as it is issued.
    pub apply_speed: u32,
    /// The node whose apply tasks do not run; 0 for none.
    pub apply_hangs: u64,
    /// The last token that was issued.
    pub token: u64,
    /// The time of the last round, if the replicas have clocks. A round takes [`TICK_US`].
    pub now_us: Option<u64>,
    /// Proposals by token.
    pub proposed: BTreeMap<u64, Vec<Vec<u8>>>,
    /// Entries by the token of their proposal.
    pub taken: BTreeMap<u64, Vec<AcceptedEntry>>,
    /// Tokens of proposals that were accepted and are not acknowledged.
    pub waiting: BTreeSet<u64>,
    /// Tokens of proposals that are acknowledged.
    pub acknowledged: BTreeSet<u64>,
    /// The highest index that was acknowledged.
    pub acknowledged_index: u64,
    /// The reads in progress, each with the lowest index that it may observe.
    pub reads: BTreeMap<u64, u64>,
    pub reads_done: u64,
    /// The leader of each term.
    pub leaders: BTreeMap<u64, u64>,
    /// The term and command that were applied at each index, by any replica.
    pub history: BTreeMap<u64, (u64, Vec<u8>)>,
    /// The hash of the whole state, for each applied index at which `converge` has compared it.
    pub digests: BTreeMap<u64, u64>,
}

impl Cluster {
    /// Opens the voters 1 to `count`.
    pub fn new(count: u64, seed: u64) -> Self {
        Cluster::of(&Vec::from_iter(1..=count), seed, |_| {})
    }

    pub fn empty(seed: u64) -> Self {
        Cluster {
            nodes: BTreeMap::new(),
            queue: VecDeque::new(),
            cut: BTreeSet::new(),
            drops: |_| false,
            random: Random::new(seed),
            loss: 0,
            duplication: 0,
            reordering: 0,
            disk_speed: 1000,
            slow: 0,
            paused: 0,
            hangs: 0,
            apply_speed: 1000,
            apply_hangs: 0,
            token: 0,
            now_us: None,
            proposed: BTreeMap::new(),
            taken: BTreeMap::new(),
            waiting: BTreeSet::new(),
            acknowledged: BTreeSet::new(),
            acknowledged_index: 0,
            reads: BTreeMap::new(),
            reads_done: 0,
            leaders: BTreeMap::new(),
            history: BTreeMap::new(),
            digests: BTreeMap::new(),
        }
    }

    pub fn add(&mut self, options: Options) {
        let id = options.id.0;
        self.add_closed(options);
        self.open(id).unwrap();
    }

    pub fn add_closed(&mut self, options: Options) {
        let id = options.id.0;
        let node = Node {
            id,
            disk: SimulatedDisk::new(options.seed),
            replica: None,
            applied: Applied::default(),
            options,
            outcomes: Vec::new(),
            refused_messages: Vec::new(),
            noted: 0,
            stopped: None,
            may_be_corrupt: false,
            scrub_len: 0,
            has_reserve: false,
            disk_tasks: Default::default(),
            is_disk_stalled: false,
            task: None,
            result: None,
        };
        self.nodes.insert(id, node);
    }

    pub fn ids(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    pub fn others(&self, id: u64) -> Vec<u64> {
        self.ids().into_iter().filter(|other| *other != id).collect()
    }

    pub fn disk(&self, id: u64) -> &Arc<SimulatedDisk> {
        &self.nodes[&id].disk
    }

    pub fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&id).unwrap()
    }

    pub fn replica(&self, id: u64) -> &RaftReplica {
        self.nodes[&id].replica.as_ref().unwrap()
    }

    /// Starts the process of a node.
    pub fn open(&mut self, id: u64) -> Result<(), Error> {
        let node = self.node(id);
        assert!(node.replica.is_none());
        // Writes complete at once while the replica opens. Afterwards they wait for `turn_disks`.
        node.disk.set_stepped(false);
        node.applied = Applied::default();
        node.noted = 0;
        node.disk_tasks.clear();
        node.task = None;
        node.result = None;
        let applied = node.applied.clone();
        let machine = Recorder { applied, count: 0 };
        let mut disk: Arc<dyn Disk> = node.disk.mount();
        if node.has_reserve {
            disk = strandline_engine::with_reserve(disk, Path::new(DIR));
        }
        let opened =
            RaftReplica::open(disk, Path::new(DIR), node.options.clone(), Box::new(machine));
        node.disk.set_stepped(true);
        let opened = opened?;
        let corruption = opened.status().state_corruption;
        assert!(
            corruption.is_none() || node.may_be_corrupt,
            "the state of {id} is lost: {corruption:?}"
        );
        node.replica = Some(opened);
        node.stopped = None;
        Ok(())
    }

    /// Kills a node's process, or cuts its power.
    pub fn crash(&mut self, id: u64, power_cut: bool) {
        self.note(id);
        let node = self.node(id);
        match power_cut {
            true => node.disk.power_cut(),
            false => node.disk.kill(),
        }
        node.replica = None;
        node.disk_tasks.clear();
        node.task = None;
        node.result = None;
        node.outcomes.clear();
        // Messages from a killed process are dropped. After a power cut they stay in flight.
        self.queue.retain(|envelope| envelope.from.0 != id || power_cut);
    }

    pub fn reopen(&mut self, id: u64, power_cut: bool) {
        self.crash(id, power_cut);
        self.open(id).unwrap();
    }

    /// Partitions a node from all others.
    pub fn isolate(&mut self, id: u64) {
        for other in self.others(id) {
            self.cut.extend([(id, other), (other, id)]);
        }
    }

    pub fn heal(&mut self) {
        self.cut.clear();
    }

    /// Steps one node and processes its output.
    pub fn step(&mut self, id: u64, event: Event) {
        let mut output = Output::default();
        let node = self.nodes.get_mut(&id).unwrap();
        let Some(replica) = &mut node.replica else { return };
        replica.set_time(self.now_us.unwrap_or(0));
        if matches!(event, Event::Tick) && node.scrub_len > 0 {
            replica.engine().scrub(node.scrub_len);
        }
        let mut result = replica.step(event, &mut output);
        node.disk_tasks.extend(output.disk_tasks.drain(..));
        while !node.is_disk_stalled
            && (node.options.resumes
                || !matches!(&result, Err(error) if !matches!(error, Error::Message { .. })))
        {
            let Some(task) = node.disk_tasks.pop_front() else { break };
            result = replica.step(Event::DiskDone(task.run()), &mut output).and(result);
            node.disk_tasks.extend(output.disk_tasks.drain(..));
        }

        match result {
            Ok(()) => {}
            Err(error @ Error::Message { .. }) => node.refused_messages.push(error),
            // The engine catches panics in the state machine, including failed assertions.
            Err(Error::Engine(error @ strandline_engine::Error::ApplyPanicked { .. })) => {
                panic!("{error}")
            }
            Err(error) => node.stopped = Some(error),
        }
        node.stopped.take_if(|_| !replica.has_stopped());
        for envelope in output.messages {
            assert_eq!(envelope.from.0, id);
            let bytes = PeerMessage::Raft(envelope).encode(GroupId::FIRST);
            let Ok((_, PeerMessage::Raft(decoded))) = PeerMessage::decode(bytes) else {
                panic!("a message cannot be decoded")
            };
            self.queue.push_back(decoded);
        }
        for outcome in output.outcomes {
            self.outcome(id, outcome);
        }
        if let Some(task) = output.apply {
            assert!(self.node(id).task.replace(task).is_none(), "one task at a time");
            if self.apply_speed == 1000 {
                self.turn_apply_thread(id);
            }
        }
    }

    /// Runs a node's apply task and reports the result. Each happens with chance `apply_speed`, so
    /// the replica is also stepped while its store is ahead of what it knows.
    pub fn turn_apply_thread(&mut self, id: u64) {
        if id == self.apply_hangs {
            return;
        }
        if self.nodes[&id].task.is_some() && self.apply_thread_is_ready() {
            let node = self.node(id);
            node.result = node.task.take().map(ApplyTask::run);
        }
        if self.nodes[&id].result.is_some() && self.apply_thread_is_ready() {
            let result = self.node(id).result.take().unwrap();
            self.step(id, Event::Applied(result));
        }
    }

    fn apply_thread_is_ready(&mut self) -> bool {
        self.apply_speed == 1000 || self.random.chance(self.apply_speed)
    }

    fn outcome(&mut self, id: u64, outcome: Outcome) {
        match &outcome {
            Outcome::Accepted { token, first, count, term } => {
                let commands = self.proposed[token].clone();
                assert_eq!(usize::try_from(*count).unwrap(), commands.len());
                let taken = (first.0..).zip(commands).map(|(index, command)| AcceptedEntry {
                    index,
                    term: term.0,
                    command,
                });
                self.taken.insert(*token, taken.collect());
                self.waiting.insert(*token);
            }
            Outcome::RoleChanged { role: Role::Leader, term, .. } => {
                let before = self.leaders.insert(term.0, id);
                assert!(before.is_none_or(|before| before == id), "two leaders in term {term}");
            }
            Outcome::Readable { token, index } => {
                let needed = self.reads.remove(token).expect("a read is answered once");
                assert!(index.0 >= needed, "read {token} at {index} after {needed}: stale");
                assert!(self.replica(id).engine().applied() >= *index);
                self.reads_done += 1;
            }
            Outcome::Refused { token, .. } => {
                self.reads.remove(token);
            }
            Outcome::Committed(index) => {
                self.note(id);
                self.acknowledge(id, *index);
            }
            _ => {}
        }
        self.node(id).outcomes.push(outcome);
    }

    /// Acknowledges the proposals whose entries, with the same term, are applied on their proposer.
    fn acknowledge(&mut self, id: u64, applied: Index) {
        let is_done = |entry: &AcceptedEntry| {
            self.leaders.get(&entry.term) == Some(&id)
                && entry.index <= applied.0
                && self.history.get(&entry.index).is_some_and(|(term, _)| *term == entry.term)
        };
        let done = self.waiting.iter().filter(|token| self.taken[token].iter().all(is_done));
        for token in Vec::from_iter(done.copied()) {
            self.waiting.remove(&token);
            let last = self.taken[&token].last().unwrap().index;
            self.acknowledged_index = self.acknowledged_index.max(last);
            self.acknowledged.insert(token);
        }
    }

    /// Compares the entries that a node has applied with the history, and extends the history.
    pub fn note(&mut self, id: u64) {
        let node = self.nodes.get_mut(&id).unwrap();
        let applied = node.applied.lock().unwrap();
        let new: Vec<_> = applied.range(node.noted + 1..).map(|(i, s)| (*i, s.clone())).collect();
        drop(applied);
        node.noted = new.last().map_or(node.noted, |(index, _)| *index);
        for (index, seen) in new {
            let before = self.history.entry(index).or_insert_with(|| seen.clone());
            assert_eq!(*before, seen, "replica {id} at index {index}");
        }
    }

    /// Proposes commands at a node. Returns the token.
    pub fn propose(&mut self, id: u64, commands: &[&[u8]]) -> u64 {
        self.token += 1;
        let token = self.token;
        let entries = commands.iter().map(|bytes| command(bytes)).collect();
        let commands = commands.iter().map(|bytes| bytes.to_vec()).collect();
        self.proposed.insert(token, commands);
        self.step(id, Event::Propose { token, entries });
        token
    }

    /// Starts a linearizable read at a node, and returns its token.
    pub fn read(&mut self, id: u64) -> u64 {
        self.token += 1;
        self.reads.insert(self.token, self.acknowledged_index);
        let token = self.token;
        self.step(id, Event::Read { token });
        token
    }

    pub fn refusal(&self, id: u64, token: u64) -> Option<Refusal> {
        self.nodes[&id].outcomes.iter().find_map(|outcome| match outcome {
            Outcome::Refused { token: refused, reason } if *refused == token => {
                Some(reason.clone())
            }
            _ => None,
        })
    }

    /// Delivers every queued message, subject to partitions, loss, duplication and reordering.
    pub fn deliver(&mut self) {
        let mut batch: Vec<Envelope> = self.queue.drain(..).collect();
        if self.reordering > 0 {
            for at in 1..batch.len() {
                if self.random.chance(self.reordering) {
                    let other = self.random.index(at + 1);
                    batch.swap(at, other);
                }
            }
        }
        for envelope in batch {
            let pair = (envelope.from.0, envelope.to.0);
            let is_cut = self.cut.contains(&pair) || (self.drops)(&envelope.message.body);
            if is_cut || self.random.chance(self.loss) {
                continue;
            }
            if self.random.chance(self.duplication) {
                self.queue.push_back(envelope.clone());
            }
            if self.nodes.contains_key(&pair.1) {
                self.step(pair.1, Event::Received(envelope));
            }
        }
    }

    /// Delivers the oldest message. Any replies go to the back of the queue.
    pub fn deliver_oldest(&mut self) {
        let mut rest = self.queue.split_off(self.queue.len().min(1));
        self.deliver();
        rest.append(&mut self.queue);
        self.queue = rest;
    }

    /// Delivers the oldest message. Any replies go to the front of the queue.
    pub fn deliver_one(&mut self) {
        let rest = self.queue.split_off(self.queue.len().min(1));
        self.deliver();
        self.queue.extend(rest);
    }

    /// Completes pending writes, each with the chance `disk_speed`.
    pub fn turn_disks(&mut self) {
        for id in self.others(self.hangs) {
            let speed = if self.slow == id { self.disk_speed / 10 } else { self.disk_speed };
            let mut ended = false;
            for _ in 0..self.disk(id).in_flight().len() {
                ended |= self.random.chance(speed) && self.disk(id).complete_one().is_some();
            }
            if ended {
                self.step(id, Event::LogMoved);
            }
        }
    }

    /// Ticks every node whose clock runs, then advances the network, the disks and the apply tasks.
    pub fn round(&mut self) {
        self.now_us = self.now_us.map(|now_us| now_us + TICK_US);
        for id in self.ids() {
            let chance = match id {
                _ if id == self.paused => 0,
                _ if id == self.slow => 300,
                _ => 1000,
            };
            if self.random.chance(chance) {
                self.step(id, Event::Tick);
            }
            if let Some(replica) = &self.nodes[&id].replica {
                let _ = replica.engine().work();
            }
        }
        for _ in 0..3 {
            self.exchange();
            for id in self.ids() {
                self.turn_apply_thread(id);
            }
        }
    }

    pub fn rounds(&mut self, count: usize) {
        for _ in 0..count {
            self.round();
        }
    }

    /// Runs rounds until the condition holds, and panics after 2,000.
    pub fn until(&mut self, what: &str, condition: impl Fn(&Cluster) -> bool) {
        for _ in 0..2000 {
            if condition(self) {
                return;
            }
            self.round();
        }
        for node in self.nodes.values() {
            println!("{}: {:?} {:?}", node.id, node.replica, node.stopped);
        }
        panic!("timed out waiting for: {what}");
    }

    /// The leader with the highest term.
    pub fn leader(&self) -> Option<u64> {
        let statuses = self.nodes.values().filter_map(|node| Some(node.replica.as_ref()?.status()));
        let leaders = statuses.filter(|status| status.role == Role::Leader);
        leaders.max_by_key(|status| status.term).map(|status| status.id.0)
    }

    /// Waits for a leader that every running, connected replica follows.
    pub fn elect(&mut self) -> u64 {
        self.until("a leader", |cluster| {
            cluster.leader().is_some_and(|leader| {
                let status = cluster.replica(leader).status();
                let follows = |node: &Node| {
                    node.replica.as_ref().is_none_or(|replica| {
                        let its = replica.status();
                        its.leader == Some(ReplicaId(leader)) && its.term == status.term
                    })
                };
                status.applied.0 > 1
                    && cluster.nodes.values().filter(|n| !cluster.is_cut(n.id)).all(follows)
            })
        });
        self.leader().unwrap()
    }

    fn is_cut(&self, id: u64) -> bool {
        self.cut.iter().any(|(from, _)| *from == id)
    }

    /// Waits until all running replicas have applied the whole log, and compares their states.
    pub fn converge(&mut self) {
        self.until("everybody has applied everything", |cluster| {
            let Some(leader) = cluster.leader() else { return false };
            let last = cluster.replica(leader).status().last;
            let open = cluster.nodes.values().filter_map(|node| node.replica.as_ref());
            open.into_iter().all(|replica| replica.status().applied == last)
        });
        for id in self.ids() {
            self.note(id);
            let Some(replica) = &self.nodes[&id].replica else { continue };
            let (applied, digest) =
                (replica.engine().applied().0, replica.engine().digest().unwrap());
            let before = *self.digests.entry(applied).or_insert(digest);
            assert_eq!(before, digest, "replica {id} at index {applied}");
        }
        self.check_acknowledged();
    }

    /// Checks that every acknowledged entry is in the history at its index.
    pub fn check_acknowledged(&self) {
        for token in &self.acknowledged {
            for taken in &self.taken[token] {
                let found = self.history.get(&taken.index);
                // Membership entries have a prefix before the recorded command.
                let is_there = found.is_some_and(|(term, command)| {
                    *term == taken.term && command.ends_with(&taken.command)
                });
                assert!(is_there, "acknowledged as {taken:?}, found {found:?}");
            }
        }
    }
}
