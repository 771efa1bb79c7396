//! Chooses the replication mode of a run, and changes it while the cluster is under load.

use strandline_replication::cluster::{
    CommitRule, ControlInput, MapChange, Mode, ModeChange, Route,
};
use strandline_replication::group::GroupId;

use crate::simulation::Simulation;
use crate::world::swarm::{FaultClass, Swarm};
use crate::world::time::SECOND;
use crate::world::violation::CheckResult;

impl Swarm {
    /// Returns the mode with which the cluster is founded.
    pub fn mode(&self) -> Mode {
        let is_on = |class| self.strength(class).is_some();
        let wants_two = self.shape.replicas > 2 && self.stream("min-in-sync").chance(250);
        Mode {
            route: if is_on(FaultClass::Chain) { Route::Chain } else { Route::Star },
            commit: if is_on(FaultClass::CommitAll) {
                CommitRule::All
            } else {
                CommitRule::Majority
            },
            min_in_sync: 1 + u8::from(wants_two),
        }
    }
}

impl Simulation {
    /// Switches the route or the commit rule through one node. Another node may miss the messages
    /// about the map for a while, so that it can be elected without knowing the new mode.
    pub(crate) fn change_mode(&mut self) -> CheckResult {
        let running = self.running();
        let Some(mode) = self.newest_mode().filter(|_| !running.is_empty()) else { return Ok(()) };
        let now = self.queue.now();
        let random = self.stream(FaultClass::ModeChanges);
        let change = match (random.chance(300), mode.route, mode.commit) {
            (true, Route::Star, _) => {
                ModeChange { route: Some(Route::Chain), ..ModeChange::default() }
            }
            (true, Route::Chain, _) => {
                ModeChange { route: Some(Route::Star), ..ModeChange::default() }
            }
            (false, _, CommitRule::All) => {
                ModeChange { commit: Some(CommitRule::Majority), ..ModeChange::default() }
            }
            (false, ..) => ModeChange { commit: Some(CommitRule::All), ..ModeChange::default() },
        };
        let [via, unaware] = [(); 2].map(|()| running[random.index(running.len())]);
        let until = now.after(random.below(2 * SECOND));
        if unaware != via {
            self.node(unaware).misses_maps_until = until;
        }
        self.control(via, ControlInput::Suggest(MapChange::SetMode(change)))
    }

    /// Acts as the operator who lowers `min-in-sync` after the faults, since machines may be gone.
    pub(crate) fn lower_min_in_sync(&mut self) -> CheckResult {
        let is_raised = self.newest_mode().is_some_and(|mode| mode.min_in_sync > 1);
        let Some(leader) = self.leader().filter(|_| is_raised) else { return Ok(()) };
        let change = ModeChange { min_in_sync: Some(1), ..ModeChange::default() };
        self.control(leader, ControlInput::Suggest(MapChange::SetMode(change)))
    }

    fn newest_mode(&self) -> Option<Mode> {
        Some(self.maps.newest()?.groups.get(&GroupId::FIRST)?.mode())
    }
}
