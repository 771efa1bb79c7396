//! The simulation of a follower whose log is full, for the profile `full-log`.
//!
//! Three replicas with a reserve of disk space take a steady stream of writes. The disk of one
//! follower fills, until its log takes no more entries and Raft takes no more input. The other
//! profiles fill disks too, but only briefly, so they cannot tell whether such a follower still
//! does its part.
//!
//! | stage | what must happen |
//! |---|---|
//! | the disk fills | the leader learns of it |
//! | the leader offers a snapshot | the follower tries to fetch it |
//! | the other follower is cut off | the follower's answers keep the leader in office |
//! | leadership is transferred | the follower learns of the new leader |
//! | less than a segment is freed, and the power may fail | no replica stops without a cause |
//! | the disk is emptied | all replicas have the same state, with every acknowledged write |
//!
//! A full disk may also stop a replica. The stages that remain for it then check nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use easy_ext::ext;
use strandline_disk::Disk;
use strandline_disk::simulated::Fault;
use strandline_engine::{Batch, Changes, Entry, KeyspaceId};
use strandline_replication::group::{Application, Completion, Input, ReplyBuffer};
use strandline_replication::{Event as ReplicaEvent, Options, ReplicaId, Role, Status};
use strandline_simulation::driver::node::Node;
use strandline_simulation::driver::{Launch, Scenario};
use strandline_simulation::world::swarm::FaultClass;
use strandline_simulation::world::time::{MILLISECOND, SECOND};
use strandline_simulation::world::violation::{CheckResult, Checker, Violation, ensure};

const NODES: [ReplicaId; 3] = [ReplicaId(1), ReplicaId(2), ReplicaId(3)];

/// The time in which each stage must reach its goal. It usually takes less than two seconds.
const STAGE_MAX: u64 = 20 * SECOND;

/// Each write replaces one large value of up to this many bytes, so the log outgrows the state.
const VALUE_LEN_MAX: usize = 6000;

type World = strandline_simulation::driver::World<FullLog>;

/// The only event: the client sends its next write to the leader.
pub(crate) struct Write;

#[derive(Default)]
pub(crate) struct FullLog {
    /// The tokens of the acknowledged writes. Each write also stores its token as a key.
    acknowledged: Vec<u64>,
    /// The follower whose disk is full, and the lifetime of its process when that began.
    full: Option<(ReplicaId, u64)>,
}

/// The writes are batches, which the engine executes itself.
pub(crate) struct NoCommands;

impl Application for NoCommands {
    fn apply(
        &mut self,
        _: &Entry<'_>,
        _: &mut Changes<'_>,
        _: ReplyBuffer<'_>,
    ) -> strandline_engine::Result<()> {
        Ok(())
    }
}

impl Scenario for FullLog {
    type Event = Write;
    type Address = ReplicaId;
    type Program = ();

    const NAME: &str = "full log";
    const HAS_RESERVE: bool = true;

    fn run(world: &mut World) -> CheckResult {
        for node in NODES {
            world.add_node(node, 0);
        }
        world.queue.after(0, Write);
        world
            .await_goal("no write is acknowledged", |world| !world.state.acknowledged.is_empty())?;

        // A follower that has flushed can trim its log, so it gets stuck only step by step.
        let delay = if world.random.chance(500) { world.random.below(2 * SECOND) } else { 0 };
        world.run_for(delay)?;
        if world.swarm.has(FaultClass::FullDisks) {
            world.fill_a_follower()?;
        }

        world.settle(World::unsettled)?;
        world.check_states(&world.state.acknowledged)
    }

    fn handle(world: &mut World, _: Write) -> CheckResult {
        if world.has_faults { world.write() } else { Ok(()) }
    }

    fn launch(
        world: &mut World,
        node: ReplicaId,
        _: &Arc<dyn Disk>,
        options: &mut Options,
    ) -> Launch<()> {
        world.adapt_to_short_run(node, options);
        Ok(Some((Box::new(NoCommands), ())))
    }

    fn ticked(world: &mut World, node: ReplicaId) -> CheckResult {
        // The reserve measures the free space again when the disk's own clock has advanced.
        world.nodes[&node].disk.advance_clock(Duration::from_micros(world.swarm.shape.tick));
        Ok(())
    }

    fn completed(world: &mut World, _: ReplicaId, all: Vec<Completion>) -> CheckResult {
        for completion in all {
            if completion.failure.is_none() {
                world.state.acknowledged.push(completion.tag.sequence);
                world.stats.acknowledged += 1;
            }
        }
        Ok(())
    }
}

#[ext(FullLogRun)]
impl World {
    fn write(&mut self) -> CheckResult {
        self.queue.after(MILLISECOND + self.random.below(20 * MILLISECOND), Write);
        let Some(leader) = self.current_leader() else { return Ok(()) };

        let token = self.next_serial();
        let mut value = vec![0; 1 + self.random.index(VALUE_LEN_MAX)];
        self.random.fill(&mut value);

        let mut batch = Batch::new();
        batch.put(KeyspaceId::DEFAULT, b"large", &value).expect("the value is small");
        batch.put(KeyspaceId::DEFAULT, &token.to_le_bytes(), b"x").expect("the value is small");
        self.submit(leader.id, token, vec![batch.as_entry().to_vec()])
    }

    /// Goes through the stages in which a disk is full.
    fn fill_a_follower(&mut self) -> CheckResult {
        let Some(leader) = self.current_leader().map(|status| status.id) else { return Ok(()) };
        let followers: Vec<_> = NODES.into_iter().filter(|node| *node != leader).collect();
        let at = self.random.index(2);
        let full = followers[at];
        let healthy = followers[1 - at];

        self.stats.full_disks += 1;
        self.state.full = Some((full, self.nodes[&full].lifetime));
        self.node(full).set_full(true);
        self.await_goal("the leader does not learn of a full disk", |world| {
            let peers = world.current_leader().map(|status| status.peers).unwrap_or_default();
            peers.iter().any(|peer| peer.is_disk_full)
        })?;

        self.await_goal("a follower with a full log ignores a snapshot", |world| {
            let status = world.nodes[&full].status();
            status.is_some_and(|status| status.receiving.is_some() || status.lacks_room)
        })?;

        self.check_leader_stays_without(healthy)?;
        self.check_new_leader_is_known(healthy, full)?;
        self.free_a_little(full)
    }

    /// Leaves the leader with only the full follower for its quorum.
    fn check_leader_stays_without(&mut self, healthy: ReplicaId) -> CheckResult {
        let office = |world: &World| world.current_leader().map(|status| (status.id, status.term));
        let before = office(self);

        let cut = self.network.cut_off(&[healthy], &NODES);
        self.run_for(2 * SECOND)?;
        let stays = office(self) == before || self.has_full_follower_stopped();
        self.network.heal(cut);

        ensure!(stays, Liveness, "a follower with a full log lets its leader step down");
        Ok(())
    }

    fn check_new_leader_is_known(&mut self, successor: ReplicaId, full: ReplicaId) -> CheckResult {
        // A transfer is abandoned if the successor takes too long to catch up.
        let deadline = self.queue.now().after(STAGE_MAX);
        while self.queue.now() < deadline {
            match self.current_leader() {
                Some(leader) if leader.id == successor => break,
                Some(leader) => {
                    self.step(leader.id, Input::Replica(ReplicaEvent::Transfer { to: successor }))?
                }
                None => {}
            }
            self.run_for(200 * MILLISECOND)?;
        }

        self.await_goal("a follower with a full log does not learn of a new leader", |world| {
            let both = world.nodes[&full].status().zip(world.current_leader());
            both.is_some_and(|(own, leader)| own.term == leader.term && own.leader.is_some())
        })
    }

    /// Leaves room that may be enough for a snapshot, but is not for a segment of the log.
    fn free_a_little(&mut self, full: ReplicaId) -> CheckResult {
        let disk = self.nodes[&full].disk.clone();
        disk.set_capacity(Some(disk.used() + self.random.below(64 << 10)));
        disk.set_full(false);

        let duration = self.random.below(SECOND);
        self.run_for(duration)?;
        if self.nodes[&full].is_up() && self.random.chance(500) {
            self.crash(full, Fault::PowerCut);
        }
        self.run_for(SECOND)?;

        disk.set_capacity(None);
        Ok(())
    }

    /// Runs until the goal is reached, and reports `failure` if that takes too long.
    fn await_goal(&mut self, failure: &str, is_reached: impl Fn(&Self) -> bool) -> CheckResult {
        let deadline = self.queue.now().after(STAGE_MAX);
        while !is_reached(self) && !self.has_full_follower_stopped() {
            ensure!(self.queue.now() < deadline, Liveness, "{failure}");
            self.run_for(self.swarm.shape.tick)?;
        }
        Ok(())
    }

    fn has_full_follower_stopped(&self) -> bool {
        self.state.full.is_some_and(|(id, lifetime)| {
            let node = &self.nodes[&id];
            !node.is_up() || node.lifetime != lifetime
        })
    }
}

/// The steps that the scenarios with one group of plain writes share.
#[ext(PlainWrites)]
pub(crate) impl<S: Scenario<Address = ReplicaId>> strandline_simulation::driver::World<S> {
    fn run_for(&mut self, duration: u64) -> CheckResult {
        self.run_until(self.queue.now().after(duration))
    }

    fn current_leader(&self) -> Option<Status> {
        let statuses = self.nodes.values().filter_map(Node::status);
        statuses.filter(|status| status.role == Role::Leader).max_by_key(|status| status.term)
    }

    /// Returns the first reason why the cluster has not come to rest.
    fn unsettled(&self) -> Option<String> {
        let Some(leader) = self.current_leader() else { return Some("no replica leads".into()) };
        let lags = |node: &ReplicaId| {
            self.process(*node).is_none_or(|process| process.engine().applied() != leader.last)
        };

        let node = self.ids().into_iter().find(lags)?;
        Some(format!("replica {node} does not catch up: {:?}", self.nodes[&node].status()))
    }

    /// Checks that the states are equal, and have a key for each `acknowledged` token.
    fn check_states(&self, acknowledged: &[u64]) -> CheckResult {
        let mut digests = BTreeSet::new();
        for node in self.ids() {
            let db = self.process(node).expect("the cluster has settled").engine();
            let unreadable = |error: strandline_engine::Error| {
                let reason = format!("replica {node} cannot read its state: {error}");
                Violation::new(Checker::Durability, reason)
            };

            digests.insert(db.digest().map_err(unreadable)?);
            for token in acknowledged {
                let found =
                    db.get(KeyspaceId::DEFAULT, &token.to_le_bytes()).map_err(unreadable)?;
                ensure!(found.is_some(), Durability, "replica {node} lacks write {token}");
            }
        }

        ensure!(digests.len() == 1, Agreement, "the replicas have different states");
        Ok(())
    }
}
