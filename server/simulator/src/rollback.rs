//! The simulation of a disk that is rolled back, for the profile `rollback`.
//!
//! Three or five replicas take writes under crashes, partitions and a bad network. The disk of one
//! is copied, and is later replaced by that copy, once or twice. Usually the others are divided
//! first, so that the rolled-back replica and those that lag form a majority with another history.
//!
//! Raft cannot survive that, so acknowledged writes may be lost, and each side may answer reads
//! while the two do not meet. No node is fenced for its position here, which is the case in which
//! nobody has seen its later state. These rules remain:
//!
//! | rule | checker |
//! |---|---|
//! | A replica that keeps running keeps every write that it knows to be committed. | durability |
//! | Once all replicas have met, those that answer a read have the same state. | linearizability |
//! | No replica reports a conflict before a disk has been rolled back. | fencing |
//! | The group comes to rest, unless a replica has reported a conflict. | liveness |
//!
//! A replica knows of a write once it has applied it and has ticked since. After a power cut it
//! need know only what it has flushed, because nothing syncs its commit point here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use easy_ext::ext;
use strandline_disk::Disk;
use strandline_disk::simulated::{Fault, SimulatedDisk};
use strandline_engine::{Batch, Index, KeyspaceId};
use strandline_replication::group::{Completion, Effects, Input};
use strandline_replication::{Conflict, Event as ReplicaEvent, MemberRole, Options, ReplicaId};
use strandline_replication::{Role, Status};
use strandline_simulation::driver::node::Node;
use strandline_simulation::driver::{DriverEvent, Launch, SETTLES_WITHIN, Scenario};
use strandline_simulation::world::network::{LinkFaults, Partition};
use strandline_simulation::world::swarm::FaultClass;
use strandline_simulation::world::time::{MILLISECOND, SECOND};
use strandline_simulation::world::violation::{CheckResult, Checker, Violation, ensure};

use crate::full_log::NoCommands;

/// The key whose value is the token of the last write. Each token is also a key of its own.
const LAST: &[u8] = b"last";

/// Each write also replaces a value of up to this many bytes, so that some runs flush.
const PADDING_LEN_MAX: usize = 1500;

/// The time after which a group that has lost replicas to a conflict is given up.
const GIVES_UP_AFTER: u64 = 3 * SECOND;

type World = strandline_simulation::driver::World<Rollback>;

pub(crate) enum Event {
    /// A client writes to some leader.
    Write,
    /// One of the other faults strikes.
    Fault,
}

/// The last write that a replica had applied at this index.
type Applied = (Index, Vec<u8>);

/// The entries that one replica knows to be committed.
#[derive(Default)]
struct Knowledge {
    /// The write that it had applied at its last tick, and the lifetime of that process.
    latest: Option<(Applied, u64)>,
    /// The write that it must keep.
    known: Option<Applied>,
    has_lost_power: bool,
}

#[derive(Default)]
pub(crate) struct Rollback {
    knowledge: BTreeMap<ReplicaId, Knowledge>,
    /// The tokens of the reads that have been answered.
    answered: BTreeSet<u64>,
    /// The chance, in thousandths, that the client writes when it is due.
    activity: u32,
}

impl Scenario for Rollback {
    type Event = Event;
    type Address = ReplicaId;
    type Program = ();

    const NAME: &str = "rollback";

    fn run(world: &mut World) -> CheckResult {
        for node in (1..=world.swarm.shape.replicas).map(ReplicaId) {
            world.add_node(node, 0);
        }
        world.network.link_faults = LinkFaults::mild(&world.swarm);
        world.queue.after(0, Event::Write);
        world.queue.after(SECOND, Event::Fault);
        world.run_stage()?;

        // The copy is what the disk would hold after a power cut, like a snapshot of a volume.
        let victim = world.pick(&world.ids());
        let copy = world.nodes[&victim].disk.fork(world.random.next_u64());
        copy.power_cut();
        for _ in 0..=world.random.below(2) {
            world.split_and_roll_back(victim, &copy)?;
        }

        world.end_faults();
        world.check_answers()
    }

    fn handle(world: &mut World, event: Event) -> CheckResult {
        match event {
            _ if !world.has_faults => Ok(()),
            Event::Write => world.write(),
            Event::Fault => world.inject_fault(),
        }
    }

    fn launch(
        world: &mut World,
        node: ReplicaId,
        _: &Arc<dyn Disk>,
        options: &mut Options,
    ) -> Launch<()> {
        world.adapt_to_short_run(node, options);
        for member in options.members.iter_mut().filter(|one| world.swarm.is_witness(one.id)) {
            member.role = MemberRole::Witness;
        }
        Ok(Some((Box::new(NoCommands), ())))
    }

    fn started(world: &mut World, node: ReplicaId) -> CheckResult {
        let flushed = world.process(node).expect("the replica runs").engine().flushed();
        let knowledge = world.state.knowledge.entry(node).or_default();
        if std::mem::take(&mut knowledge.has_lost_power) {
            knowledge.known.take_if(|(index, _)| *index > flushed);
        }
        Ok(())
    }

    fn ticked(world: &mut World, node: ReplicaId) -> CheckResult {
        world.check_knowledge(node)
    }

    fn completed(world: &mut World, _: ReplicaId, all: Vec<Completion>) -> CheckResult {
        world.stats.acknowledged += all.iter().filter(|one| one.failure.is_none()).count() as u64;
        Ok(())
    }

    fn stepped(world: &mut World, _: ReplicaId, effects: &Effects) -> CheckResult {
        let answered = effects.results.iter().filter(|(_, result)| result.is_ok());
        world.state.answered.extend(answered.map(|(token, _)| *token));
        Ok(())
    }

    fn diverged(world: &mut World, node: ReplicaId, conflict: Conflict) -> CheckResult {
        ensure!(world.stats.rollbacks > 0, Fencing, "no disk was rolled back, but {conflict}");

        // A server is fenced, and stays so until an operator acts.
        world.stats.fenced += 1;
        world.node(node).lose();
        Ok(())
    }
}

#[ext(RollbackRun)]
impl World {
    /// Lets some time pass. The histories differ in length, because the load varies between stages.
    fn run_stage(&mut self) -> CheckResult {
        self.state.activity = self.pick(&[0, 100, 1000, 1000]);
        let duration = 300 * MILLISECOND + self.random.below(1200 * MILLISECOND);
        self.run_until(self.queue.now().after(duration))
    }

    /// Lets a bare majority with the victim go on, and then moves the victim to the other side.
    fn split_and_roll_back(&mut self, victim: ReplicaId, copy: &SimulatedDisk) -> CheckResult {
        let all = self.ids();
        let mut intact: Vec<_> = all.iter().copied().filter(|node| *node != victim).collect();
        let mut behind = Vec::new();
        let is_divided = self.random.chance(800);
        while is_divided && behind.len() < intact.len() {
            behind.push(intact.remove(self.random.index(intact.len())));
        }

        let cut = self.network.cut_off(&behind, &all);
        self.run_stage()?;
        self.network.heal(cut);

        let cut = self.network.cut_off(&intact, &all);
        if !self.nodes[&victim].is_lost {
            self.state.knowledge.remove(&victim);
            self.roll_back(victim, copy);
        }
        for node in intact {
            if self.random.chance(500) {
                self.crash_node(node);
            }
        }
        self.run_stage()?;
        self.network.heal(cut);

        self.run_stage()
    }

    fn leaders(&self) -> Vec<Status> {
        let statuses = self.nodes.values().filter_map(Node::status);
        statuses.filter(|status| status.role == Role::Leader).collect()
    }

    fn write(&mut self) -> CheckResult {
        self.queue.after(MILLISECOND + self.random.below(30 * MILLISECOND), Event::Write);
        let leaders: Vec<_> = self.leaders().iter().map(|status| status.id).collect();
        if leaders.is_empty() || !self.random.chance(self.state.activity) {
            return Ok(());
        }

        let token = self.next_serial();
        let key = token.to_le_bytes();
        let mut padding = vec![0; self.random.index(PADDING_LEN_MAX)];
        self.random.fill(&mut padding);

        let mut batch = Batch::new();
        for (key, value) in [(&key[..], &b""[..]), (LAST, &key), (b"padding", &padding)] {
            batch.put(KeyspaceId::DEFAULT, key, value).expect("the value is small");
        }
        let leader = self.pick(&leaders);
        self.submit(leader, token, vec![batch.as_entry().to_vec()])
    }

    fn inject_fault(&mut self) -> CheckResult {
        self.queue.after(self.random.below(1500 * MILLISECOND), Event::Fault);
        let node = self.pick(&self.ids());
        let class = self.pick(&[FaultClass::Kills, FaultClass::Partitions, FaultClass::Campaigns]);

        match class {
            _ if !self.swarm.has(class) => {}
            FaultClass::Kills => self.crash_node(node),
            FaultClass::Partitions => {
                let shape = self.pick(&[Partition::Split, Partition::OneWay, Partition::Bridge]);
                let all = self.ids();
                let cut = self.network.cut(shape, &all, Some(node));
                self.queue.after(self.random.below(500 * MILLISECOND), DriverEvent::Heal(cut));
            }
            _ => return self.step(node, Input::Replica(ReplicaEvent::Campaign)),
        }
        Ok(())
    }

    fn crash_node(&mut self, node: ReplicaId) {
        if !self.nodes[&node].is_up() {
            return;
        }

        let loses_power = self.swarm.has(FaultClass::PowerCuts) && self.random.chance(500);
        self.state.knowledge.entry(node).or_default().has_lost_power |= loses_power;
        self.crash(node, if loses_power { Fault::PowerCut } else { Fault::Kill });
    }

    /// Checks that a replica which has just ticked still has the last write that it knew of.
    fn check_knowledge(&mut self, node: ReplicaId) -> CheckResult {
        let Some(process) = self.process(node).filter(|_| !self.swarm.is_witness(node)) else {
            return Ok(());
        };
        let db = process.engine().clone();
        let get = |key: &[u8]| db.get(KeyspaceId::DEFAULT, key).map_err(unreadable);
        let lifetime = self.nodes[&node].lifetime;
        let knowledge = self.state.knowledge.entry(node).or_default();

        if let Some((index, token)) = &knowledge.known {
            // A restarted replica applies its log again.
            if db.applied() < *index {
                return Ok(());
            }
            let is_kept = get(token)?.is_some();
            ensure!(is_kept, Durability, "replica {node} has silently given up entry {index}");
        }

        let latest = get(LAST)?.map(|token| ((db.applied(), token.to_vec()), lifetime));
        let before = std::mem::replace(&mut knowledge.latest, latest);
        if let Some((applied, _)) = before.filter(|(_, then)| *then == lifetime) {
            knowledge.known = Some(applied);
        }
        Ok(())
    }

    /// The leader's id, term and last index, if every running replica has applied that much.
    fn resting_point(&self) -> Option<(ReplicaId, u64, Index)> {
        let [leader] = &self.leaders()[..] else { return None };
        let is_at_rest = |node: &Node<Rollback>| {
            let has_applied = node.status().is_some_and(|status| status.applied >= leader.last);
            has_applied || node.is_lost
        };
        self.nodes.values().all(is_at_rest).then_some((leader.id, leader.term.0, leader.last))
    }

    /// Reads on every replica until all of them answer while nothing changes, and compares them.
    fn check_answers(&mut self) -> CheckResult {
        let ended = self.queue.now();
        loop {
            let before = self.resting_point();
            let mut reads = BTreeMap::new();
            for node in self.running() {
                let token = self.next_serial();
                if !self.swarm.is_witness(node) {
                    reads.insert(node, token);
                    self.step(node, Input::Read { token })?;
                }
            }
            self.run_until(self.queue.now().after(300 * MILLISECOND))?;

            reads.retain(|node, _| self.nodes[node].is_up());
            let have_answered = reads.values().all(|token| self.state.answered.contains(token));
            if have_answered && before.is_some() && before == self.resting_point() {
                self.stats.reads += reads.len() as u64;
                return self.compare_states(reads.into_keys());
            }

            let waited = self.queue.now().since(ended);
            if self.stats.fenced > 0 && waited > GIVES_UP_AFTER || self.running().is_empty() {
                return Ok(());
            }
            let statuses = || Vec::from_iter(self.nodes.values().filter_map(Node::status));
            ensure!(waited < SETTLES_WITHIN, Liveness, "the group is stuck: {:?}", statuses());
        }
    }

    fn compare_states(&self, nodes: impl Iterator<Item = ReplicaId>) -> CheckResult {
        let mut digests = BTreeMap::new();
        for node in nodes {
            let db = self.process(node).expect("it has just answered").engine();
            digests.insert(db.digest().map_err(unreadable)?, node);

            // The other history may be too short for the check at each tick.
            let known = self.state.knowledge.get(&node).and_then(|one| one.known.as_ref());
            if let Some((index, token)) = known {
                let is_kept = db.get(KeyspaceId::DEFAULT, token).map_err(unreadable)?.is_some();
                ensure!(is_kept, Durability, "replica {node} has silently given up entry {index}");
            }
        }

        let nodes = Vec::from_iter(digests.values());
        ensure!(nodes.len() <= 1, Linearizability, "replicas {nodes:?} answer a read differently");
        Ok(())
    }
}

fn unreadable(error: strandline_engine::Error) -> Violation {
    Violation::new(Checker::Durability, format!("a replica cannot read its state: {error}"))
}
