//! Scripted scenario: a node applies a change of the users, loses its disk, and gets the map from
//! before that change from a peer that has missed it.
//!
//! | stage | cut off | effect |
//! |---|---|---|
//! | 1 | the peer | the others change the users, and wait for the peer before they acknowledge that |
//! | 2 | the peer and the node | the node returns with an empty disk, and the peer admits it |
//! | 3 | the node | the peer applies the change, which is then acknowledged |
//!
//! The stages are short, so the scenario ends before the lease of the peer does.

use easy_ext::ext;
use strandline_replication::ReplicaId;
use strandline_simulation::driver::DriverEvent;
use strandline_simulation::world::time::MILLISECOND;
use strandline_simulation::world::violation::CheckResult;

use crate::simulation::control::Controllers;
use crate::simulation::faults::nemesis::Nemesis;
use crate::simulation::{Event, Simulation};

/// A later stage of the scenario.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StaleAdmission {
    /// The node loses its disk.
    Wipe { node: ReplicaId, peer: ReplicaId },
    /// The node is cut off alone.
    Isolate { node: ReplicaId },
}

#[ext(StaleAdmissionScript)]
pub(crate) impl Simulation {
    /// Starts the scenario for `node`, unless the network is partitioned.
    fn start_stale_admission(&mut self, node: ReplicaId) -> CheckResult {
        let mut others = self.running();
        others.retain(|id| *id != node);
        if !others.is_empty() && self.network.cut_count() == 0 {
            let peer = self.pick(&others);
            let duration = self.cut_off_briefly(&[peer]);
            let next = StaleAdmission::Wipe { node, peer };
            self.queue.after(duration, Event::StaleAdmissionAdvances(next));
        }
        self.propose_competing_changes()
    }

    fn advance_stale_admission(&mut self, stage: StaleAdmission) {
        if !self.has_faults {
            return;
        }

        self.trace(|| format!("stale admission scenario: {stage:?}"));
        match stage {
            StaleAdmission::Wipe { node, peer } => {
                if self.nodes[&node].has_existed && self.may_corrupt(node) {
                    self.replace_disk(node, MILLISECOND);
                }
                let duration = self.cut_off_briefly(&[node, peer]);
                let next = StaleAdmission::Isolate { node };
                self.queue.after(duration, Event::StaleAdmissionAdvances(next));
            }
            StaleAdmission::Isolate { node } => _ = self.cut_off_briefly(&[node]),
        }
    }

    /// Separates some nodes from the others for a few heartbeats, and returns for how long.
    fn cut_off_briefly(&mut self, some: &[ReplicaId]) -> u64 {
        let duration = 100 * MILLISECOND + self.random.below(400 * MILLISECOND);
        let cut = self.cut_off(some);
        self.queue.after(duration, DriverEvent::Heal(cut));
        duration
    }
}
