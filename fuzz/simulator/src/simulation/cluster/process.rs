//! Drives replica processes: starts them, delivers events, handles their output and crashes them.

use strandline_disk::simulated::Fault;
use strandline_engine::Worked;
use strandline_replication::cluster::ControlInput;
use strandline_replication::group::{Effects, GroupId, Input, NodeId, PeerMessage};
use strandline_replication::{Error, Outcome, ReplicaId, Role};

use crate::simulation::checkers::promises::Promise;
use crate::simulation::cluster::node::{State, host, is_detection, is_state_file};
use crate::simulation::{Event, Phase, Simulation};
use crate::world::network::Delivery;
use crate::world::swarm::FaultClass;
use crate::world::time::{MILLISECOND, SECOND};
use crate::world::violation::{CheckResult, Checker, Violation};

/// The number of error stops after which a replica on a corrupt disk is given up.
const STOPS_MAX: u32 = 5;

/// The number of unexplained failures to open a healthy disk that count as a bug. The first few can
/// be the result of an injected I/O error.
const REFUSALS_MAX: u32 = 3;

/// The number of times that opening a replica tries a read before treating the data as unreadable.
const READS: u64 = 2;

/// The interval at which a node without a map looks for a node that admits it.
const ADMISSION_RETRY: u64 = 50 * MILLISECOND;

impl Simulation {
    /// Starts a new process on a node that is down.
    pub(crate) fn start_node(&mut self, id: ReplicaId) -> CheckResult {
        if !matches!(self.nodes[&id].state, State::Down) {
            return Ok(());
        }
        let (swarm, catalog) = (self.swarm.clone(), self.catalog.clone());
        let offered = self.map_for_admission(id);
        let node = self.node(id);
        let faults = node.disk.counters().faults;
        let opened = node.open(&swarm, catalog, offered);
        let faults = node.disk.counters().faults - faults;
        let hit_fault = faults > 0;
        if opened.is_ok() && !node.is_up() {
            self.trace(|| format!("{id} waits for a node that admits it"));
            self.queue.after(ADMISSION_RETRY, Event::Start { node: id });
            return Ok(());
        }

        self.trace(|| format!("{id} starts: {:?}", opened.as_ref().map(|_| "up")));
        match opened {
            Ok(()) if faults < READS && self.has_lost_its_state(id) => {
                let reason =
                    format!("the state of replica {id} is corrupt although its disk is healthy");
                Err(Violation::new(Checker::Opening, reason))
            }
            Ok(()) => {
                if self.has_lost_its_state(id) {
                    self.node(id).health.corrupt();
                }
                let lifetime = self.nodes[&id].lifetime;
                let tick = self.nodes[&id].clock.duration(self.swarm.shape.tick);
                let first = self.random.below(tick + 1);
                self.queue.after(first, Event::Tick { node: id, lifetime });
                self.queue.after(MILLISECOND, Event::Work { node: id, lifetime });
                self.read_apply_events(id)?;
                self.compare(id)?;
                self.start_control(id)?;
                self.process(id, Input::Flush)
            }
            Err(error) => self.refused_to_open(id, &error, hit_fault),
        }
    }

    fn refused_to_open(&mut self, id: ReplicaId, error: &Error, hit_fault: bool) -> CheckResult {
        let delay = 20 * MILLISECOND + self.random.below(200 * MILLISECOND);
        let node = self.node(id);
        node.crash(Fault::Kill);
        let is_replaceable =
            self.swarm.strength(FaultClass::Membership).is_none() && is_state_file(error);
        let node = self.node(id);
        if node.health.is_corrupt && is_detection(error) && !hit_fault {
            if is_replaceable {
                let reason = format!(
                    "replica {id} does not open although a snapshot could repair it: {error}"
                );
                return Err(Violation::new(Checker::Opening, reason));
            }
            self.lose(id);
            return Ok(());
        }
        if !hit_fault && !node.health.is_full {
            node.health.refusals += 1;
        }
        if node.health.refusals > REFUSALS_MAX {
            let reason =
                format!("replica {id} does not open although its disk is healthy: {error}");
            return Err(Violation::new(Checker::Opening, reason));
        }
        self.queue.after(delay, Event::Start { node: id });
        Ok(())
    }

    /// Delivers a timer tick and schedules the next one.
    pub(crate) fn ticks(&mut self, id: ReplicaId, lifetime: u64) -> CheckResult {
        if self.nodes[&id].lifetime != lifetime || !self.nodes[&id].is_up() {
            return Ok(());
        }
        let tick = self.nodes[&id].clock.duration(self.swarm.shape.tick);
        self.queue.after(tick, Event::Tick { node: id, lifetime });
        self.node(id).scrub();
        if self.nodes[&id].disk.is_down() {
            return self.dies(id, "while scrubbing");
        }
        self.process(id, Input::Tick)?;
        self.control(id, ControlInput::Tick)?;
        self.run_active_expiry(id)
    }

    /// Runs one step of background work (flush, compaction or segment preallocation).
    pub(crate) fn do_background_work(&mut self, id: ReplicaId, lifetime: u64) -> CheckResult {
        if self.nodes[&id].lifetime != lifetime {
            return Ok(());
        }
        let Some(replica) = self.nodes[&id].replica() else { return Ok(()) };
        let worked = replica.db().work();
        if matches!(worked, Ok(Worked::Done)) {
            let rewrites = replica.db().stats().0.rewrites;
            let counted = std::mem::replace(&mut self.node(id).rewrites, rewrites);
            self.stats.rewrites += rewrites - counted;
        }
        let duration = match &worked {
            Ok(Worked::Done) => 2 * MILLISECOND,
            _ => 30 * MILLISECOND,
        };
        let late = self.swarm.scaled(FaultClass::LateWork, 50 * MILLISECOND, 1000 * MILLISECOND);
        let duration = duration + self.random.below(late + duration);
        self.queue.after(duration, Event::Work { node: id, lifetime });
        match worked {
            Err(error) if !error.is_full() && !self.has_corrupt_state(id) => {
                self.stops(id, &error.into())
            }
            _ if self.nodes[&id].disk.is_down() => self.dies(id, "in background work"),
            _ => {
                self.schedule_writes(id);
                Ok(())
            }
        }
    }

    /// Decodes a message and delivers it to the replica.
    pub(crate) fn on_message(
        &mut self,
        from: ReplicaId,
        to: ReplicaId,
        bytes: Vec<u8>,
    ) -> CheckResult {
        if !self.nodes[&to].is_up() {
            return Ok(());
        }
        let Ok((GroupId::FIRST, message)) = PeerMessage::decode(bytes) else {
            self.stats.messages_refused += 1;
            return Ok(());
        };
        if let PeerMessage::Raft(envelope) = &message {
            self.promises.on_receive(envelope, self.nodes[&to].lifetime);
        }
        self.process(to, Input::Received(NodeId::hosting(from), message))
    }

    /// Completes a durable write and notifies the replica.
    pub(crate) fn on_write_complete(
        &mut self,
        id: ReplicaId,
        lifetime: u64,
        write: u64,
    ) -> CheckResult {
        let node = self.node(id);
        if node.lifetime != lifetime || !node.is_up() {
            return Ok(());
        }
        node.complete(write);
        if node.disk.is_down() {
            return self.dies(id, "in a durable write");
        }
        self.process(id, Input::Flush)
    }

    /// Delivers one input to a replica and handles all of its effects.
    pub(crate) fn process(&mut self, id: ReplicaId, input: Input) -> CheckResult {
        if !self.nodes[&id].is_up() {
            return Ok(());
        }
        let (now, delays_apply) = (self.queue.now(), self.delays_apply());
        let mut effects = Effects::default();
        let node = self.node(id);
        let (syncs, by_lease) = (node.syncs(), node.lease_reads());
        let stepped = node.step(input, now, delays_apply, &mut effects);
        let syncs = node.syncs() - syncs;
        let by_lease = node.lease_reads() - by_lease;
        let is_down = node.disk.is_down();
        self.stats.lease_reads += by_lease;
        // Executed entries were committed even if the process crashed later in this step.
        self.read_apply_events(id)?;
        if is_down {
            return self.dies(id, "in a step");
        }
        self.read_completions(id)?;
        match stepped {
            Err(Error::Message { reason, .. }) => {
                self.trace(|| format!("{id} refuses a message: {reason}"));
                self.stats.messages_refused += 1;
            }
            Err(error) => return self.stops(id, &error),
            Ok(()) => {}
        }
        self.mark_busy(id, syncs);
        self.split_if_changed(id);
        if let Some(task) = effects.apply {
            self.queue_apply(id, task);
        }
        for outcome in &effects.outcomes {
            self.outcome(id, outcome)?;
        }
        for (token, result) in effects.results {
            self.trace(|| format!("{id} answers request {token}: {result:?}"));
            match result {
                Ok(()) => self.readable(id, token)?,
                Err(_) => self.refused(id, token),
            }
        }
        let (ready_at, lifetime) = (self.nodes[&id].ready_at, self.nodes[&id].lifetime);
        for (to, message) in effects.messages {
            let to = ReplicaId::new(to, 0);
            if syncs > 0 && ready_at > now {
                let message = Box::new(message);
                self.queue.at(ready_at, Event::MessageDeparts { from: id, lifetime, to, message });
            } else {
                self.send(id, to, &message)?;
            }
        }
        self.schedule_writes(id);
        for outcome in effects.outcomes {
            if let Outcome::RoleChanged { role, term, .. } = outcome {
                let term = (role == Role::Leader).then_some(term);
                self.control(id, ControlInput::Leading(GroupId::FIRST, term))?;
            }
        }
        for change in effects.map_changes {
            self.control(id, ControlInput::Suggest(change))?;
        }
        self.run_executor(id)
    }

    /// Marks the process as busy for its processing time plus the time of its blocking syncs.
    fn mark_busy(&mut self, id: ReplicaId, syncs: u64) {
        let now = self.queue.now();
        let slow = self.swarm.scaled(FaultClass::SlowSyncs, 500, 100 * MILLISECOND);
        let mut duration = self.nodes[&id].cost;
        for _ in 0..syncs {
            duration += 50 + self.random.below(slow + 100);
        }
        let node = self.node(id);
        node.ready_at = node.ready_at.max(now).after(duration);
    }

    /// Sends a message and records the promise that it makes, if any.
    pub(crate) fn send(
        &mut self,
        from: ReplicaId,
        to: ReplicaId,
        message: &PeerMessage,
    ) -> CheckResult {
        let lifetime = self.nodes[&from].lifetime;
        for (sender, promise) in Promise::all_of(message) {
            self.promises.on_send(sender, lifetime, promise)?;
        }
        let Some(receiver) = self.nodes.get(&to) else { return Ok(()) };
        if let PeerMessage::Forward { id, .. } = message {
            self.stats.forwards += 1;
            // The transport may already know that it has no connection.
            if (!receiver.is_up() || self.network.is_cut(from, to)) && self.random.chance(500) {
                self.queue.after(1, Event::ForwardNotSent { node: from, lifetime, forward: *id });
                return Ok(());
            }
        }
        let (now, bytes) = (self.queue.now(), message.encode(GroupId::FIRST));
        self.hash = self.hash.bytes(&bytes);
        let deliveries = match message {
            PeerMessage::Raft(_) => self.network.send(now, from, to, bytes),
            _ => self.network.send_intact(now, from, to, bytes),
        };
        for Delivery { at, bytes } in deliveries {
            self.queue.at(at, Event::MessageArrives { from, to, bytes });
        }
        Ok(())
    }

    /// Schedules the completion of the durable writes that the node has submitted.
    pub(crate) fn schedule_writes(&mut self, id: ReplicaId) {
        let node = self.node(id);
        let lifetime = node.lifetime;
        for (write, duration) in node.new_writes() {
            self.queue.after(duration, Event::WriteCompletes { node: id, lifetime, write });
        }
    }

    fn outcome(&mut self, id: ReplicaId, outcome: &Outcome) -> CheckResult {
        if !matches!(outcome, Outcome::Committed(_) | Outcome::MinMatchIndex(_)) {
            self.trace(|| format!("{id} {outcome:?}"));
        }
        self.hash = match outcome {
            // These two are by far the most frequent, so avoid formatting them.
            Outcome::Committed(index) => self.hash.word(1).word(index.0),
            Outcome::MinMatchIndex(index) => self.hash.word(2).word(index.0),
            _ => self.hash.bytes(format!("{outcome:?}").as_bytes()),
        };
        let Outcome::RoleChanged { role, term, leader } = outcome else { return Ok(()) };
        self.node(id).leader = leader.map(host);
        if let Some(state) = self.nodes[&id].replica().map(|replica| replica.hard_state()) {
            self.promises.check_identity(&state)?;
        }
        if *role != Role::Leader {
            return Ok(());
        }
        self.check_failover(id)?;
        self.figure8_on_elected(id);
        self.stale_leader_on_elected(id);
        self.leaders.elected(*term, id, self.nodes[&id].lifetime)
    }

    /// Handles a replica that stops with an error, which is a violation unless a fault explains it.
    pub(crate) fn stops(&mut self, id: ReplicaId, error: &Error) -> CheckResult {
        self.trace(|| format!("{id} stops: {error}"));
        self.stats.stops += 1;
        if self.nodes[&id].disk.is_down() {
            return self.dies(id, "while it stopped");
        }
        if matches!(error, Error::Engine(strandline_engine::Error::ApplyPanicked { .. })) {
            return Err(Violation::new(Checker::Panic, format!("on replica {id}: {error}")));
        }
        let is_corrupt = self.nodes[&id].health.is_corrupt;
        let is_excused = self.nodes[&id].hit_fault() || is_corrupt && is_detection(error);
        if !is_excused {
            let reason = format!("replica {id} stopped without an injected fault: {error}");
            return Err(Violation::new(Checker::Opening, reason));
        }
        let fault = if self.random.chance(500) { Fault::PowerCut } else { Fault::Kill };
        let health = &mut self.node(id).health;
        health.stops += 1;
        if is_corrupt && health.stops > STOPS_MAX {
            // Restarting does not help, so the operator takes the node out of service.
            self.node(id).crash(fault);
            self.lose(id);
            return Ok(());
        }
        self.crash(id, fault);
        Ok(())
    }

    /// Takes a replica with a corrupt disk out of service and schedules a disk replacement.
    pub(crate) fn lose(&mut self, id: ReplicaId) {
        self.trace(|| format!("{id} is lost"));
        self.node(id).lose();
        self.stats.lost_replicas += 1;
        let duration = 100 * MILLISECOND + self.random.below(3000 * MILLISECOND);
        self.queue.after(duration, Event::ReplaceDisk { node: id });
    }

    /// Restarts a lost replica on an empty disk.
    pub(crate) fn restart_on_empty_disk(&mut self, id: ReplicaId) {
        self.node(id).replace();
        self.queue.after(MILLISECOND, Event::Start { node: id });
    }

    /// Handles an injected crash that fired in the middle of a disk operation.
    pub(crate) fn dies(&mut self, id: ReplicaId, when: &str) -> CheckResult {
        self.trace(|| format!("{id} goes down {when}"));
        self.crash(id, Fault::Kill);
        Ok(())
    }

    /// Crashes a process and schedules its restart.
    pub(crate) fn crash(&mut self, id: ReplicaId, fault: Fault) {
        self.trace(|| format!("{id} crashes: {fault:?}"));
        let replica = self.nodes[&id].replica();
        self.stats.states_replaced += replica.map_or(0, |replica| replica.status().states_replaced);
        match fault {
            Fault::PowerCut => self.stats.power_cuts += 1,
            _ => self.stats.kills += 1,
        }
        self.node(id).crash(fault);
        let is_long = self.phase == Phase::Faults && self.random.chance(100);
        let most = if is_long { 8 * SECOND } else { 600 * MILLISECOND };
        let duration = 5 * MILLISECOND + self.random.below(most);
        self.queue.after(duration, Event::Start { node: id });
    }

    /// Compares a replica's whole state with the oracle.
    pub(crate) fn compare(&mut self, id: ReplicaId) -> CheckResult {
        // A witness has no state.
        if !self.nodes[&id].is_up() || self.swarm.is_witness(id) {
            return Ok(());
        }
        match self.nodes[&id].digest() {
            Ok((index, digest)) => {
                self.stats.states_compared += 1;
                self.oracle.compare(&format!("replica {id}"), index, digest)
            }
            // The replica has detected the corruption and will install a snapshot from the leader.
            Err(_) if self.has_corrupt_state(id) => Ok(()),
            Err(error) => self.stops(id, &error.into()),
        }
    }

    /// Returns true if the replica reports a corrupt state on a healthy disk. Repairing that from
    /// the leader would hide a bug.
    fn has_lost_its_state(&self, id: ReplicaId) -> bool {
        let node = &self.nodes[&id];
        let corruption = node.replica().and_then(|replica| replica.status().state_corruption);
        corruption.is_some() && !node.health.is_corrupt
    }

    /// Returns true if the replica has detected injected corruption in its state.
    pub(crate) fn has_corrupt_state(&self, id: ReplicaId) -> bool {
        let node = &self.nodes[&id];
        let knows = node.replica().is_some_and(|replica| replica.db().corruption().is_some());
        knows && node.health.is_corrupt && !node.disk.is_down()
    }
}
