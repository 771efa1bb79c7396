//! The planned work in a cluster test: rolling upgrades, and the replacement of a node. Both happen
//! during the faults.
//!
//! An upgrade restarts one node at a time, and takes one of them back to the previous version for a
//! while. The upgrade to a third version begins once all nodes have the second.
//!
//! A replacement takes the steps of a real leader, although there is no cluster map here:
//!
//! 1. Node 4 starts on an empty disk, and is added as a learner.
//! 2. Once it has caught up, one change makes it a voter and removes the old node. If that node
//!    leads, it hands over first.
//! 3. Once the change is complete, the old node is stopped for good.

use std::collections::BTreeMap;

use strandline_disk::simulated::Fault as Crash;
use strandline_replication::group::{AdminCommand, Input, NodeId};
use strandline_replication::{
    self as replication, Member, MemberRole, MembershipChange, PeerState, ReplicaId,
};
use strandline_simulation::world::swarm::FaultClass;
use strandline_simulation::world::time::MILLISECOND;

use super::faults::hand_over;
use super::scenario::{Event, FOUNDERS, World, deliver, leader, note, report};

const NEWCOMER: ReplicaId = ReplicaId(4);

/// The interval at which the progress of a replacement is examined.
const REVIEW_INTERVAL: u64 = 30 * MILLISECOND;

pub(super) enum Work {
    /// A founder, or the node that replaces it, restarts with this version.
    Install(ReplicaId, usize),
    Join,
    Review,
}

#[derive(Default)]
pub(super) struct Operator {
    /// The version that each founder starts next, unless that is the first.
    versions: BTreeMap<ReplicaId, usize>,
    /// The founder that the newcomer replaces.
    replaced: Option<ReplicaId>,
}

impl Operator {
    pub(super) fn version_of(&self, id: ReplicaId) -> usize {
        let founder = self.replaced.filter(|_| id == NEWCOMER).unwrap_or(id);
        self.versions.get(&founder).copied().unwrap_or(0)
    }

    pub(super) fn has_mixed_versions(&self) -> bool {
        FOUNDERS.iter().any(|id| self.version_of(*id) != self.version_of(FOUNDERS[0]))
    }
}

/// Schedules all work, so that it begins within the phase of faults.
pub(super) fn begin(world: &mut World) {
    let phase = world.swarm.shape.fault_phase;
    if world.swarm.has(FaultClass::Membership) {
        let delay = world.random.below(phase * 3 / 4);
        world.queue.after(delay, Event::Work(Work::Join));
    }

    let mut steps = Vec::new();
    for new in 1..world.state.run.program.versions.len() {
        let mut order = FOUNDERS;
        order.rotate_left(world.random.index(FOUNDERS.len()));
        let [first, second, third] = order;

        // The node goes back when it has the new version alone, or with a majority, or when all do.
        let mut upgrade = vec![(first, new), (second, new), (third, new)];
        let upgraded = 1 + world.random.index(FOUNDERS.len());
        let returning = order[world.random.index(upgraded)];
        upgrade.insert(upgraded, (returning, new - 1));
        upgrade.push((returning, new));
        steps.append(&mut upgrade);
    }

    let interval = phase / (steps.len() as u64 + 1);
    for (count, (id, version)) in (1..).zip(steps) {
        world.queue.after(count * interval, Event::Work(Work::Install(id, version)));
    }
}

pub(super) fn perform(world: &mut World, work: Work) {
    match work {
        Work::Install(founder, version) => install(world, founder, version),
        Work::Join => join(world),
        Work::Review => review(world),
    }
}

fn install(world: &mut World, founder: ReplicaId, version: usize) {
    let operator = &mut world.state.operator;
    let newcomer = (operator.replaced == Some(founder)).then_some(NEWCOMER);
    if operator.versions.insert(founder, version).unwrap_or(0) < version {
        report(world, |report| report.upgrades += 1);
    } else {
        report(world, |report| report.downgrades += 1);
    }

    for id in [founder].into_iter().chain(newcomer) {
        if !world.nodes[&id].is_lost {
            note(world, format_args!("node {id} gets version {}", version + 1));
        }
        if stop(world, id) {
            let downtime = world.random.below(50 * MILLISECOND);
            world.start_after(id, downtime);
        }
    }
}

/// Ends the process of a node, and closes its connections. Returns false if it had none.
fn stop(world: &mut World, id: ReplicaId) -> bool {
    if !world.nodes[&id].is_up() {
        return false;
    }

    world.node(id).crash(Crash::Kill);
    for peer in world.running() {
        deliver(world, peer, 0, Input::Disconnected(NodeId::hosting(id)));
    }
    true
}

fn join(world: &mut World) {
    let replaced = world.pick(&FOUNDERS);
    world.state.operator.replaced = Some(replaced);
    note(world, format_args!("node {NEWCOMER} joins, to replace node {replaced}"));

    world.add_node(NEWCOMER, 0);
    world.node(NEWCOMER).clock = world.nodes[&replaced].clock.clone();

    // The driver chooses its partitions among this many nodes.
    world.swarm.shape.replicas = NEWCOMER.0;
    world.queue.after(REVIEW_INTERVAL, Event::Work(Work::Review));
}

/// Takes the next step of the replacement. A step that fails is simply taken again.
fn review(world: &mut World) {
    let replaced = world.state.operator.replaced.expect("the newcomer has joined");
    let status = leader(world).and_then(|id| world.nodes[&id].status());

    if let Some(status) = status.filter(|status| !status.is_changing) {
        let set = |role| MembershipChange::Set(Member { id: NEWCOMER, role });
        let has_caught_up = status.peers.iter().any(|peer| {
            peer.id == NEWCOMER && peer.is_active && peer.state == PeerState::Replicating
        });

        match status.membership.get(NEWCOMER).map(|member| member.role) {
            None => change(world, status.id, vec![set(MemberRole::Learner)]),
            Some(MemberRole::Learner) if !has_caught_up => {}
            Some(MemberRole::Learner) if status.id == replaced => {
                hand_over(world, AdminCommand::StepDown);
            }
            Some(MemberRole::Learner) => {
                let changes = vec![set(MemberRole::Voter), MembershipChange::Remove(replaced)];
                change(world, status.id, changes);
            }
            Some(_) => return retire(world, replaced),
        }
    }
    world.queue.after(REVIEW_INTERVAL, Event::Work(Work::Review));
}

fn change(world: &mut World, leader: ReplicaId, changes: Vec<MembershipChange>) {
    let token = world.next_serial();
    let event = replication::Event::ChangeMembership { token, changes };
    deliver(world, leader, 0, Input::Replica(event));
}

fn retire(world: &mut World, id: ReplicaId) {
    stop(world, id);
    world.node(id).lose();
    report(world, |report| report.replacements += 1);
    note(world, format_args!("node {id} has left"));
}
