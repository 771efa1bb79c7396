//! Scripted scenario: a paused leader resumes after a follower of its successor has lost its disk.
//!
//! | stage | network | effect |
//! |---|---|---|
//! | 1 | the first leader is paused and isolated | its client requests queue up |
//! | 2 | a second leader is elected | it commits entries with the other nodes |
//! | 3 | a wiped follower reaches only the resumed first leader | it receives stale entries |
//! | 4 | that follower reaches both leaders | both replicate to it |
//! | 5 | the partition heals | the cluster must converge |
//!
//! Stages 3 and 4 last a random time, from less than an election timeout to more than the tail
//! repair timeout. Stage 4 is skipped half of the time.

use easy_ext::ext;
use strandline_replication::ReplicaId;
use strandline_simulation::world::time::{MILLISECOND, SECOND, Time};

use crate::simulation::faults::figure8::Figure8;
use crate::simulation::faults::nemesis::Nemesis;
use crate::simulation::{Event, Simulation};

/// The current stage of the scenario and the nodes involved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum StaleLeader {
    /// The scenario is not running.
    #[default]
    None,
    /// The first leader is paused.
    Paused { first: ReplicaId },
    /// A second leader has been elected.
    Superseded { first: ReplicaId, second: ReplicaId },
    /// The node with the replaced disk can reach only the first leader.
    FollowsFirst { first: ReplicaId, replaced: ReplicaId },
    /// The node with the replaced disk can reach both leaders.
    ReachesBoth { replaced: ReplicaId },
}

/// The time allowed for electing the second leader.
const SUCCESSION_MAX: u64 = 2 * SECOND;

#[ext(StaleLeaderScript)]
pub(crate) impl Simulation {
    /// Starts the scenario if there is a leader and no other scenario is running.
    fn start_stale_leader(&mut self) {
        let Some(first) = self.leader().filter(|_| !self.is_scenario_running()) else { return };
        if self.nodes.len() < 3 {
            return;
        }
        self.isolate_only(&[first]);
        let until = self.queue.now().after(SUCCESSION_MAX);
        self.node(first).ready_at = until;
        self.enter_stage(StaleLeader::Paused { first }, SUCCESSION_MAX);
    }

    /// Enters a stage and schedules its end. An election can end it earlier.
    fn enter_stage(&mut self, stage: StaleLeader, duration: u64) {
        self.trace(|| format!("stale leader scenario: {stage:?}"));
        self.state.stale_leader = stage;
        self.queue.after(duration, Event::StaleLeaderAdvances(stage));
    }

    fn isolate_only(&mut self, some: &[ReplicaId]) {
        self.network.heal_all();
        self.cut_off(some);
    }

    /// Advances the scenario when a second leader is elected.
    fn stale_leader_on_elected(&mut self, leader: ReplicaId) {
        if let StaleLeader::Paused { first } = self.state.stale_leader
            && leader != first
        {
            let duration = MILLISECOND + self.random.below(200 * MILLISECOND);
            self.enter_stage(StaleLeader::Superseded { first, second: leader }, duration);
        }
    }

    /// Ends `stage`, unless the scenario has already left it.
    fn advance_stale_leader(&mut self, stage: StaleLeader) {
        if self.state.stale_leader != stage || !self.has_faults {
            return;
        }
        match stage {
            StaleLeader::Superseded { first, second } => {
                let mut others = self.ids();
                others.retain(|id| ![first, second].contains(id) && self.may_corrupt(*id));
                if others.is_empty() {
                    return self.end_stale_leader(first);
                }
                let replaced = self.pick(&others);
                self.isolate_only(&[first, replaced]);
                self.replace_disk(replaced, MILLISECOND);
                if self.random.chance(500) {
                    let latency = MILLISECOND + self.random.below(300 * MILLISECOND);
                    self.node(replaced).latency = (latency / 2, latency);
                }
                let wakes_at = self.queue.now().after(self.random.below(20 * MILLISECOND));
                self.wake_at(first, wakes_at);
                let duration = self.random_stage_length();
                self.enter_stage(StaleLeader::FollowsFirst { first, replaced }, duration);
            }
            StaleLeader::FollowsFirst { first, replaced } if self.random.chance(500) => {
                self.network.heal_all();
                let mut others = self.ids();
                others.retain(|id| *id != replaced);
                self.network.cut_off(&[first], &others);
                let duration = self.random_stage_length();
                self.enter_stage(StaleLeader::ReachesBoth { replaced }, duration);
            }
            StaleLeader::FollowsFirst { replaced, .. } | StaleLeader::ReachesBoth { replaced } => {
                self.node(replaced).latency = self.swarm.shape.write_latency;
                self.end_stale_leader(replaced);
            }
            StaleLeader::Paused { first } => self.end_stale_leader(first),
            StaleLeader::None => {}
        }
    }

    fn random_stage_length(&mut self) -> u64 {
        let shape = &self.swarm.shape;
        let election = u64::from(shape.election_ticks) * shape.tick;
        let most = [election, election, 4 * election, 2 * shape.tail_repair_timeout()];
        let most = self.pick(&most);
        20 * MILLISECOND + self.random.below(most)
    }

    /// Heals the network and resumes the node.
    fn end_stale_leader(&mut self, who: ReplicaId) {
        self.state.stale_leader = StaleLeader::None;
        self.network.heal_all();
        self.wake_at(who, Time(0));
    }

    /// Returns true while a scripted scenario controls the network.
    fn is_scenario_running(&self) -> bool {
        self.state.figure8 != Figure8::None || self.state.stale_leader != StaleLeader::None
    }
}
