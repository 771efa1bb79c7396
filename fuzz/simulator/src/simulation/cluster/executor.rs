//! Stands in for the executor's thread, and for the server around the executor.
//!
//! Normally a round runs as soon as it can, and reaches the replica at once. With
//! [`FaultClass::SlowApply`](crate::world::swarm::FaultClass::SlowApply) either step can wait for
//! a later event, so proposals pile up and rounds arrive after their term has ended.

use std::collections::VecDeque;

use strandline_redis::commands::Command;
use strandline_redis::error::Result;
use strandline_redis::executor::{Calls, Host};
use strandline_redis::resp::{Args, Reply};
use strandline_replication::ReplicaId;
use strandline_replication::group::{GroupMember, Input, Load, Now, Round};
use strandline_scripting::Scripts;

use crate::simulation::{Phase, Simulation};
use crate::world::violation::CheckResult;

/// Runs real scripts, forbids nothing and counts nothing.
#[derive(Debug, Default)]
pub(crate) struct ScriptHost(Scripts);

impl Host for ScriptHost {
    fn has_script(&self, sha: &[u8]) -> bool {
        self.0.contains(sha)
    }

    fn eval(
        &self,
        calls: &mut Calls<'_, '_, '_>,
        command: &Command,
        args: Args<'_>,
        reply: &mut Reply<'_>,
    ) -> Result {
        self.0.eval(calls, command, args, reply)?;
        // A script that reaches a real limit would take too long.
        if args.is(args.len() - 1, "abort") {
            return Err(strandline_redis::error::CommandError::Aborted("ERR killed".into()).into());
        }
        Ok(())
    }
}

/// Runs any executor of a replica until it has nothing to do, and appends its rounds to `rounds`.
pub(crate) fn run_rounds(group: &GroupMember, now: Now, rounds: &mut VecDeque<Round>) {
    let Some(execution) = group.execution() else { return };
    let mut emit = |round, loads: Vec<Load>| {
        rounds.push_back(round);
        loads.into_iter().for_each(Load::run);
    };
    while execution.run(group.replica().db(), &|| now, false, &mut emit) {}
}

impl Simulation {
    /// Lets the executor of a node run, and passes its rounds to the replica.
    pub(crate) fn run_executor(&mut self, id: ReplicaId) -> CheckResult {
        let execution = self.nodes[&id].group().and_then(GroupMember::execution);
        if execution.is_some_and(|execution| execution.is_runnable()) && !self.delays_apply() {
            let now = self.queue.now();
            self.node(id).run_executor(now);
            if self.nodes[&id].disk.is_down() {
                return self.dies(id, "while it executed requests");
            }
        }
        if self.nodes[&id].rounds.is_empty() || self.delays_apply() {
            return Ok(());
        }

        // The worst time for a late round is when its node leads again, and could append it.
        let is_deposed = self.nodes[&id].group().is_some_and(|group| !group.is_leader());
        if is_deposed && self.phase == Phase::Faults {
            return Ok(());
        }
        let round = self.node(id).rounds.pop_front().expect("there is a round");
        self.process(id, Input::Round(round))
    }
}
