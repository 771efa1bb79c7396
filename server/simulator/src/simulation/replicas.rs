//! Runs the recording machine on each replica, and compares its actions with the oracle.

use std::collections::BTreeMap;
use std::sync::Arc;

use easy_ext::ext;
use strandline_disk::Disk;
use strandline_engine::{Index, Range, Read};
use strandline_redis::executor::machine::Shared;
use strandline_replication::cluster::Controller;
use strandline_replication::group::Effects;
use strandline_replication::{Outcome, ReplicaId, Role};
use strandline_simulation::driver::Launch;
use strandline_simulation::driver::node::Node;
use strandline_simulation::hash::Digest;
use strandline_simulation::world::violation::CheckResult;

use super::checkers::in_sync::InSyncCheck;
use super::control::Controllers;
use super::faults::figure8::Figure8Script;
use super::faults::joint_partition::JointPartitionScript;
use super::faults::stale_leader::StaleLeaderScript;
use super::workload::machine::{ApplyEvent, ApplyLog, RecordingMachine, TRACES};
use super::workload::operation::register_key;
use super::workload::registers;
use super::workload::requests::{ClientRequests, PendingRead};
use super::{OneGroup, Simulation};
use crate::lock;
use crate::redis::{Server, news};

/// The state of a process beside its Redis server.
pub(crate) struct Local {
    pub(super) controller: Controller,
    /// The reads that wait for their confirmation, by request token.
    pub(super) reads: BTreeMap<u64, PendingRead>,
    /// The state machine's reports.
    apply_log: ApplyLog,
}

#[ext(NodeController)]
pub(super) impl Node<OneGroup> {
    /// Returns the controller of the running process.
    fn controller(&self) -> Option<&Controller> {
        Some(&self.process.as_ref()?.program.local.controller)
    }
}

#[ext(ReplicaChecks)]
pub(super) impl Simulation {
    fn launch(&mut self, id: ReplicaId, disk: &Arc<dyn Disk>) -> Launch<Server<OneGroup>> {
        let mut redis = Shared::default();
        redis.limits = news::LIMITS;
        redis.cache.set_len_max([0, 1 << 20][self.node(id).random.index(2)]);
        let Some(controller) = self.open_controller(id, disk)? else { return Ok(None) };

        let apply_log = ApplyLog::default();
        let local = Local { controller, reads: BTreeMap::new(), apply_log: apply_log.clone() };
        let server = Server::new(redis, local);
        let catalog = self.state.catalog.clone();
        Ok(Some((
            Box::new(RecordingMachine::new(server.redis.clone(), catalog, apply_log)),
            server,
        )))
    }

    fn local(&mut self, id: ReplicaId) -> Option<&mut Local> {
        Some(&mut self.process_mut(id)?.program.local)
    }

    /// Advances the scripted scenarios, and answers the reads that a step has confirmed or refused.
    fn observe_step(&mut self, id: ReplicaId, effects: &Effects) -> CheckResult {
        self.split_if_changed(id);
        for outcome in &effects.outcomes {
            if let Outcome::RoleChanged { role: Role::Leader, .. } = outcome {
                self.check_failover(id)?;
                self.figure8_on_elected(id);
                self.stale_leader_on_elected(id);
            }
        }

        for (token, result) in &effects.results {
            self.trace(|| format!("{id} answers request {token}: {result:?}"));
            match result {
                Ok(()) => self.readable(id, *token)?,
                Err(_) => self.refused(id, *token),
            }
        }
        Ok(())
    }

    /// Checks the state machine's actions against the oracle.
    fn read_apply_events(&mut self, id: ReplicaId) -> CheckResult {
        let Some(local) = self.local(id) else { return Ok(()) };
        let events = std::mem::take(&mut *lock(&local.apply_log));
        if events.is_empty() {
            return Ok(());
        }
        for event in events {
            self.state.oracle.note(id, &event)?;
            match event {
                ApplyEvent::Applied { record, .. } => self.hash = self.hash.word(record.reply),
                ApplyEvent::Executed(_, execution) => self.hash = self.hash.word(execution.chain),
                ApplyEvent::Restored { .. } | ApplyEvent::Skipped { .. } => {}
            }
        }

        let last = self.state.oracle.last();
        if self.state.executed.last().is_none_or(|(_, index)| *index < last) {
            self.state.executed.push((self.queue.now(), last));
            self.check_in_sync()?;
        }
        Ok(())
    }

    /// Compares a replica's whole state with the oracle.
    fn compare(&mut self, id: ReplicaId) -> CheckResult {
        // A witness has no state.
        if !self.nodes[&id].is_up() || self.swarm.is_witness(id) {
            return Ok(());
        }

        let mut digest = Digest::default();
        match self.visit(id, |key, value| digest.add(&key, value)) {
            Ok(index) => {
                self.stats.states_compared += 1;
                self.state.oracle.compare(id, index, digest)
            }
            // The replica has detected the corruption and will install a snapshot from the leader.
            Err(_) if self.nodes[&id].has_corrupt_state() => Ok(()),
            Err(error) => self.stops(id, &error.into()),
        }
    }

    /// Visits the registers and traces of a replica in key order, and returns its applied index.
    fn visit(
        &self,
        id: ReplicaId,
        mut visitor: impl FnMut(Vec<u8>, &[u8]),
    ) -> strandline_engine::Result<Index> {
        let Some(process) = self.process(id) else { return Ok(Index(0)) };
        let view = process.engine().view();
        for key in 0..self.swarm.shape.keys {
            if let Some(value) = registers::get(process, Some(&view), key)? {
                visitor(register_key(key), &value);
            }
        }

        if let Some(traces) = process.engine().keyspace(TRACES) {
            for pair in view.range(traces, Range::all()) {
                let (key, value) = pair?;
                visitor(key, &value);
            }
        }
        Ok(view.index())
    }
}
