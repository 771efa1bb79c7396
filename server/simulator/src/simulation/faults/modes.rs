//! Chooses the replication mode of a run, and changes it while the cluster is under load.

use easy_ext::ext;
use strandline_replication::cluster::{CommitRule, GroupPlan, MapChange, Mode, ModeChange, Route};
use strandline_simulation::world::swarm::{FaultClass, Swarm};
use strandline_simulation::world::time::SECOND;
use strandline_simulation::world::violation::CheckResult;

use crate::simulation::Simulation;
use crate::simulation::control::Controllers;
use crate::simulation::faults::membership::MembershipFaults;
use crate::simulation::faults::nemesis::Nemesis;

#[ext(FirstMode)]
pub(crate) impl Swarm {
    /// Returns the mode with which the cluster is founded.
    fn mode(&self) -> Mode {
        let commits_all = self.has(FaultClass::CommitAll);
        let wants_two = self.shape.replicas > 2 && self.stream("min-in-sync").chance(250);
        Mode {
            route: if self.has(FaultClass::Chain) { Route::Chain } else { Route::Star },
            commit: if commits_all { CommitRule::All } else { CommitRule::Majority },
            min_in_sync: 1 + u8::from(wants_two),
        }
    }
}

#[ext(ModeFaults)]
pub(crate) impl Simulation {
    /// Switches the route or the commit rule through one node. Another node may miss the messages
    /// about the map for a while, so that it can be elected without knowing the new mode.
    fn change_mode(&mut self) -> CheckResult {
        let running = self.running();
        let Some(mode) = self.plan().map(GroupPlan::mode) else { return Ok(()) };
        if running.is_empty() {
            return Ok(());
        }

        let now = self.queue.now();
        let random = self.stream(FaultClass::ModeChanges);
        let mut change = ModeChange::default();
        match (random.chance(300), mode.route, mode.commit) {
            (true, Route::Star, _) => change.route = Some(Route::Chain),
            (true, Route::Chain, _) => change.route = Some(Route::Star),
            (false, _, CommitRule::All) => change.commit = Some(CommitRule::Majority),
            (false, ..) => change.commit = Some(CommitRule::All),
        }

        let [via, unaware] = [(); 2].map(|()| running[random.index(running.len())]);
        let until = now.after(random.below(2 * SECOND));
        if unaware != via {
            self.state.misses_maps_until.insert(unaware, until);
        }
        self.suggest(via, MapChange::SetMode(change))
    }

    /// Acts as the operator who lowers `min-in-sync` after the faults, since machines may be gone.
    fn lower_min_in_sync(&mut self) -> CheckResult {
        let is_raised = self.plan().map(GroupPlan::mode).is_some_and(|mode| mode.min_in_sync > 1);
        let Some(leader) = self.leader() else { return Ok(()) };
        if !is_raised {
            return Ok(());
        }

        let change = ModeChange { min_in_sync: Some(1), ..ModeChange::default() };
        self.suggest(leader, MapChange::SetMode(change))
    }
}
