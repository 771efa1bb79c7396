//! Scripted scenario: the sequence of leader changes in figure 8 of the Raft paper.
//!
//! | stage | network | effect |
//! |---|---|---|
//! | 1 | the first leader is isolated | it appends entries that no other node has |
//! | 2 | a second leader is elected and isolated | it does the same in a later term |
//! | 3 | the first leader rejoins and is re-elected | its old entries reach a majority |
//! | 4 | the first is isolated, the second rejoins | the second may win and overwrite them |
//!
//! Random partitions produce this sequence only once in thousands of seeds. The replicas run real
//! elections. A stage starts when a leader is elected, before its first message is sent.

use easy_ext::ext;
use strandline_replication::group::Input;
use strandline_replication::{Event as ReplicaEvent, ReplicaId};
use strandline_simulation::world::time::MILLISECOND;
use strandline_simulation::world::violation::CheckResult;

use crate::simulation::faults::nemesis::Nemesis;
use crate::simulation::faults::stale_leader::StaleLeaderScript;
use crate::simulation::{Event, Simulation};

/// The current stage of the scenario and the leaders involved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Figure8 {
    /// The scenario is not running.
    #[default]
    None,
    /// The first leader is isolated.
    Abandoned { first: ReplicaId },
    /// The second leader is isolated too.
    Deposed { first: ReplicaId, second: ReplicaId },
    /// The first leader has rejoined but has not been re-elected yet.
    Returned { first: ReplicaId, second: ReplicaId },
    /// The first leader has been re-elected.
    Restored { first: ReplicaId, second: ReplicaId },
}

/// The time allowed for each stage: enough for two failed elections at the longest tick.
const STAGE_MAX: u64 = 1500 * MILLISECOND;

#[ext(Figure8Script)]
pub(crate) impl Simulation {
    /// Starts the scenario if there is a leader and no other scenario is running.
    fn start_figure8(&mut self) {
        let Some(first) = self.leader().filter(|_| !self.is_scenario_running()) else { return };
        self.state.figure8 = Figure8::Abandoned { first };
        self.isolate_only(&[first]);
        self.schedule_figure8_timeout(STAGE_MAX);
    }

    /// Schedules a timeout that abandons the scenario if it is still in the current stage.
    fn schedule_figure8_timeout(&mut self, duration: u64) {
        self.queue.after(duration, Event::Figure8TimesOut(self.state.figure8));
    }

    fn on_figure8_timeout(&mut self, figure8: Figure8) {
        if self.state.figure8 == figure8 && figure8 != Figure8::None {
            self.state.figure8 = Figure8::None;
            self.network.heal_all();
        }
    }

    /// Advances the scenario after an election, before the new leader's messages are sent.
    fn figure8_on_elected(&mut self, leader: ReplicaId) {
        match self.state.figure8 {
            Figure8::Abandoned { first } if leader != first => {
                self.state.figure8 = Figure8::Deposed { first, second: leader };
                self.cut_off(&[leader]);
                let duration = self.random.below(60 * MILLISECOND);
                self.queue.after(duration, Event::Figure8Advances);
                self.schedule_figure8_timeout(STAGE_MAX);
            }
            Figure8::Returned { first, second } if leader == first => {
                self.state.figure8 = Figure8::Restored { first, second };
                let duration = self.random.below(12 * MILLISECOND);
                self.queue.after(duration, Event::Figure8Advances);
            }
            _ => {}
        }
    }

    /// Advances the stages that are driven by time rather than by an election.
    fn advance_figure8(&mut self) -> CheckResult {
        if !self.has_faults {
            return Ok(());
        }
        match self.state.figure8 {
            Figure8::Deposed { first, second } => {
                self.state.figure8 = Figure8::Returned { first, second };
                self.isolate_only(&[second]);
                self.schedule_figure8_timeout(STAGE_MAX);
                self.queue.after(MILLISECOND, Event::Figure8Advances);
            }
            Figure8::Returned { first, .. } => {
                // Campaign repeatedly, so that the first leader wins before another node times out.
                let duration = 5 * MILLISECOND + self.random.below(20 * MILLISECOND);
                self.queue.after(duration, Event::Figure8Advances);
                self.step_if_ready(first, Input::Replica(ReplicaEvent::Campaign))?;
            }
            Figure8::Restored { first, .. } => {
                self.isolate_only(&[first]);
                self.schedule_figure8_timeout(STAGE_MAX / 3);
            }
            Figure8::None | Figure8::Abandoned { .. } => {}
        }
        Ok(())
    }
}
