//! Awakenings: a leader that stood still wakes, and a follower of the one that leads since has lost its disk.
//!
//! | stage | who hears whom | what comes of it |
//! |---|---|---|
//! | 1 | the first leader stands still, and nobody hears it | what clients ask of it waits |
//! | 2 | a second one is elected | it commits something with the others |
//! | 3 | one of those gets an empty disk, and hears the first alone, which wakes | it takes what the first's clients had asked for, in place of what it had |
//! | 4 | it hears all, and the first nobody else | both leaders speak to it |
//! | 5 | all hear all | one of them is right |
//!
//! Each of them is drawn shorter than an election or longer than what replicas wait for before they help themselves;
//! the fourth may be left out.

use strandline_replication::ReplicaId;

use crate::coup::Coup;
use crate::simulation::{Happening, Phase, Simulation};
use crate::time::{MILLISECOND, SECOND, Time};

/// How far an awakening is, and who takes part.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Awakening {
    /// None is under way.
    #[default]
    None,
    /// The first leader stands still.
    Asleep { first: ReplicaId },
    /// The second one leads.
    Succeeded { first: ReplicaId, second: ReplicaId },
    /// The replaced one hears the first alone.
    Misled { first: ReplicaId, replaced: ReplicaId },
    /// It hears all.
    Between { replaced: ReplicaId },
}

/// How long it may take until there is a second leader.
const SUCCESSION_MAX: u64 = 2 * SECOND;

impl Simulation {
    /// An awakening begins, if there is a leader and nothing else is staged.
    pub(crate) fn begin_awakening(&mut self) {
        let Some(first) = self.leader().filter(|_| !self.is_staged()) else { return };
        if self.nodes.len() < 3 {
            return;
        }
        self.cut_off_alone(&[first]);
        let until = self.agenda.now().after(SUCCESSION_MAX);
        self.node(first).ready_at = until;
        self.awakening_comes_to(Awakening::Asleep { first }, SUCCESSION_MAX);
    }

    /// A stage, which is over after this time unless something else ends it.
    fn awakening_comes_to(&mut self, stage: Awakening, span: u64) {
        self.tell(|| format!("awakening: {stage:?}"));
        self.awakening = stage;
        self.agenda.after(span, Happening::AwakeningGoesOn(stage));
    }

    fn cut_off_alone(&mut self, some: &[ReplicaId]) {
        let ids: Vec<ReplicaId> = self.nodes.keys().copied().collect();
        self.network.join_all();
        self.network.cut_off(some, &ids);
    }

    /// Somebody has been elected.
    pub(crate) fn awakening_elected(&mut self, leader: ReplicaId) {
        if let Awakening::Asleep { first } = self.awakening
            && leader != first
        {
            let span = MILLISECOND + self.random.below(200 * MILLISECOND);
            self.awakening_comes_to(Awakening::Succeeded { first, second: leader }, span);
        }
    }

    /// A stage is over, if it is still that one.
    pub(crate) fn awakening_goes_on(&mut self, stage: Awakening) {
        if self.awakening != stage || self.phase != Phase::Trouble {
            return;
        }
        match stage {
            Awakening::Succeeded { first, second } => {
                let ids = self.nodes.keys().copied();
                let others: Vec<ReplicaId> = ids
                    .filter(|id| ![first, second].contains(id) && self.may_corruption(*id))
                    .collect();
                if others.is_empty() {
                    return self.awakening_ends(first);
                }
                let replaced = others[self.random.index(others.len())];
                self.cut_off_alone(&[first, replaced]);
                self.replace_disk(replaced, true, MILLISECOND);
                if self.random.chance(500) {
                    let latency = MILLISECOND + self.random.below(300 * MILLISECOND);
                    self.node(replaced).latency = (latency / 2, latency);
                }
                let wakes_at = self.agenda.now().after(self.random.below(20 * MILLISECOND));
                self.wake_at(first, wakes_at);
                let span = self.draw_stage();
                self.awakening_comes_to(Awakening::Misled { first, replaced }, span);
            }
            Awakening::Misled { first, replaced } if self.random.chance(500) => {
                self.network.join_all();
                let ids = self.nodes.keys().copied();
                let others: Vec<ReplicaId> = ids.filter(|id| *id != replaced).collect();
                self.network.cut_off(&[first], &others);
                let span = self.draw_stage();
                self.awakening_comes_to(Awakening::Between { replaced }, span);
            }
            Awakening::Misled { replaced, .. } | Awakening::Between { replaced } => {
                self.node(replaced).latency = (50, 400);
                self.awakening_ends(replaced);
            }
            Awakening::Asleep { first } => self.awakening_ends(first),
            Awakening::None => {}
        }
    }

    fn draw_stage(&mut self) -> u64 {
        let shape = &self.swarm.shape;
        let election = u64::from(shape.election_ticks) * shape.tick;
        let most = [election, election, 4 * election, 2 * shape.refill_patience()];
        let most = most[self.random.index(most.len())];
        20 * MILLISECOND + self.random.below(most)
    }

    /// All hear all, and nobody stands still.
    fn awakening_ends(&mut self, who: ReplicaId) {
        self.awakening = Awakening::None;
        self.network.join_all();
        self.wake_at(who, Time(0));
    }

    /// Whether the network belongs to a coup or an awakening just now.
    pub(crate) fn is_staged(&self) -> bool {
        self.coup != Coup::None || self.awakening != Awakening::None
    }
}
