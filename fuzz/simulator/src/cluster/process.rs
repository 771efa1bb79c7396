//! Drives replica processes: starts them, delivers events, handles their output and crashes them.

use strandline_engine::{Index, Skipped, Worked};
use strandline_replication::{
    Error, Event as ReplicaEvent, Outcome, ReplicaId, Role, decode, encode,
};
use strandline_wal::disk::simulated::Fault;

use crate::checkers::promises::Promise;
use crate::checkers::violation::{CheckResult, Checker, Violation};
use crate::cluster::node::{State, is_detection, is_state_file};
use crate::cluster::time::{MILLISECOND, SECOND};
use crate::faults::swarm::FaultClass;
use crate::simulation::{Event, Phase, Simulation};
use crate::workload::client::Reply;
use crate::workload::machine::ApplyEvent;

/// The number of error stops after which a replica on a corrupt disk is given up.
const STOPS_MAX: u32 = 5;

/// The number of unexplained failures to open a healthy disk that count as a bug. The first few can
/// be the result of an injected I/O error.
const REFUSALS_MAX: u32 = 3;

/// The initial capacity of a message buffer. Most messages fit.
const MESSAGE_LEN: usize = 256;

/// The number of times that opening a replica tries a read before treating the data as unreadable.
const READS: u64 = 2;

impl Simulation {
    /// Starts a new process on a node that is down.
    pub(crate) fn start_node(&mut self, id: ReplicaId) -> CheckResult {
        if !matches!(self.nodes[&id].state, State::Down) {
            return Ok(());
        }
        let is_joining = self.nodes[&id].is_joining;
        let members = if is_joining { Vec::new() } else { self.members.clone() };
        let swarm = self.swarm.clone();
        let node = self.node(id);
        let faults = node.disk.counters().faults;
        let must_refuse = node.health.is_wiped && !node.may_create();
        let opened = node.open(&swarm, &members);
        let faults = node.disk.counters().faults - faults;
        let hit_fault = faults > 0;
        self.trace(|| format!("{id} start_node: {:?}", opened.as_ref().map(|_| "up")));
        match opened {
            Ok(()) if must_refuse => {
                let reason =
                    format!("replica {id} start_node an empty disk under its old identity");
                Err(Violation::new(Checker::Identity, reason))
            }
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
                self.process(id, ReplicaEvent::LogMoved)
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
        self.process(id, ReplicaEvent::Tick)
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
    pub(crate) fn on_message(&mut self, to: ReplicaId, bytes: &[u8]) -> CheckResult {
        if !self.nodes[&to].is_up() {
            return Ok(());
        }
        match decode(bytes) {
            Ok(envelope) => {
                self.promises.on_receive(&envelope, self.nodes[&to].lifetime);
                self.process(to, ReplicaEvent::Received(envelope))
            }
            Err(_) => {
                self.stats.messages_refused += 1;
                Ok(())
            }
        }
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
        self.process(id, ReplicaEvent::LogMoved)
    }

    /// Delivers one event to a replica and handles all of its output.
    pub(crate) fn process(&mut self, id: ReplicaId, event: ReplicaEvent) -> CheckResult {
        let mut output = std::mem::take(&mut self.output);
        output.clear();
        let now = self.queue.now();
        let node = self.node(id);
        if !node.is_up() {
            self.output = output;
            return Ok(());
        }
        node.tell_time(now);
        let (syncs, by_lease) = (node.syncs(), node.lease_reads());
        let stepped = node.step(event, &mut output);
        let syncs = node.syncs() - syncs;
        let by_lease = node.lease_reads() - by_lease;
        let is_down = node.disk.is_down();
        self.stats.lease_reads += by_lease;
        // Executed entries were committed even if the process crashed later in this step.
        self.accepted(id, &output.outcomes);
        self.read_apply_events(id)?;
        match stepped {
            _ if is_down => {
                self.output = output;
                return self.dies(id, "in a step");
            }
            Err(Error::Message { reason, .. }) => {
                self.trace(|| format!("{id} refuses a message: {reason}"));
                self.stats.messages_refused += 1;
            }
            Err(error) => {
                self.output = output;
                return self.stops(id, &error);
            }
            Ok(()) => {}
        }
        self.mark_busy(id, syncs);
        self.split_if_changed(id);
        for outcome in &output.outcomes {
            self.outcome(id, outcome)?;
        }
        let (ready_at, lifetime) = (self.nodes[&id].ready_at, self.nodes[&id].lifetime);
        for envelope in &output.messages {
            let mut bytes = Vec::with_capacity(MESSAGE_LEN);
            encode(envelope, &mut bytes);
            self.hash = self.hash.bytes(&bytes);
            let (to, promise) = (envelope.to, Promise::of(envelope));
            if syncs > 0 && ready_at > self.queue.now() {
                let departs = Event::MessageDeparts { from: id, lifetime, to, bytes, promise };
                self.queue.at(ready_at, departs);
            } else {
                self.send(id, to, bytes, promise)?;
            }
        }
        self.output = output;
        self.schedule_writes(id);
        Ok(())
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
        bytes: Vec<u8>,
        promise: Option<Promise>,
    ) -> CheckResult {
        if let Some(promise) = promise {
            self.promises.on_send(from, self.nodes[&from].lifetime, promise)?;
        }
        if !self.nodes.contains_key(&to) {
            return Ok(());
        }
        let now = self.queue.now();
        for delivery in self.network.send(now, from, to, bytes) {
            let bytes = delivery.bytes;
            self.queue.at(delivery.at, Event::MessageArrives { from, to, bytes });
        }
        Ok(())
    }

    fn schedule_writes(&mut self, id: ReplicaId) {
        let node = self.node(id);
        let lifetime = node.lifetime;
        for (write, duration) in node.new_writes() {
            self.queue.after(duration, Event::WriteCompletes { node: id, lifetime, write });
        }
    }

    /// Checks the state machine's actions against the oracle and replies to waiting clients.
    fn read_apply_events(&mut self, id: ReplicaId) -> CheckResult {
        let apply_events = self.nodes[&id].apply_events();
        if apply_events.is_empty() {
            return Ok(());
        }
        let whose = format!("replica {id}");
        for note in apply_events {
            self.oracle.note(&whose, &note)?;
            if let ApplyEvent::Executed { chain, .. } = note {
                self.hash = self.hash.word(chain);
            }
            self.answer(id, &note);
        }
        let (now, last) = (self.queue.now(), self.oracle.last());
        if self.executed.last().is_none_or(|(_, index)| *index < last) {
            self.executed.push((now, last));
        }
        Ok(())
    }

    /// Replies to the clients that wait for the entry in this report.
    fn answer(&mut self, id: ReplicaId, note: &ApplyEvent) {
        let (index, term) = match note {
            ApplyEvent::Restored { .. } => {
                // A snapshot does not report the results of the entries that it covers.
                if self.nodes[&id].is_up() {
                    self.stats.snapshots += 1;
                }
                self.node(id).waiting.clear();
                return;
            }
            ApplyEvent::Session { index, term }
            | ApplyEvent::Skipped { index, term, .. }
            | ApplyEvent::Executed { index, term, .. } => (*index, *term),
        };
        // A proposal accepted at this index in another term has been overwritten.
        let at = (index, 0)..=(index, u64::MAX);
        let waiting = self.nodes[&id].waiting.range(at).map(|(key, token)| (*key, *token));
        for ((_, accepted_in), token) in waiting.collect::<Vec<_>>() {
            let reply = match note {
                _ if accepted_in != term => Reply::Refused { leader: None },
                ApplyEvent::Session { .. } if self.openings.contains(&token) => {
                    Reply::Opened(index.0)
                }
                ApplyEvent::Executed { answer, .. } => Reply::Executed(*answer),
                // A retry gets the answer of the original request, which the oracle recorded.
                ApplyEvent::Skipped { operation, reason: Skipped::Repeated, .. } => {
                    let position = self.oracle.index_of(operation.client, operation.number);
                    let executed = position.and_then(|position| self.oracle.at(position));
                    executed.map_or(Reply::Expired, |executed| Reply::Executed(executed.answer))
                }
                ApplyEvent::Skipped { .. } => Reply::Expired,
                ApplyEvent::Session { .. } | ApplyEvent::Restored { .. } => continue,
            };
            self.node(id).waiting.remove(&(index, accepted_in));
            self.reply(token, reply);
        }
    }

    /// Records the index of each accepted proposal. This must happen before the entry is executed.
    fn accepted(&mut self, id: ReplicaId, outcomes: &[Outcome]) {
        for outcome in outcomes {
            if let Outcome::Accepted { token, first, term, .. } = outcome {
                self.node(id).waiting.insert((*first, term.0), *token);
            }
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
        match outcome {
            Outcome::Refused { token, reason } => self.refused(id, *token, reason),
            Outcome::Readable { token, .. } => return self.readable(id, *token),
            Outcome::Overwritten { first, end, term } => {
                self.overwritten(id, *first, *end, term.0);
            }
            Outcome::Unknown { first, end, term } => {
                // The client gets no reply and retries after its timeout.
                self.take_waiting(id, *first, *end, term.0);
            }
            Outcome::RoleChanged { role: Role::Leader, term, .. } => {
                self.figure8_on_elected(id);
                self.stale_leader_on_elected(id);
                return self.leaders.elected(*term, id, self.nodes[&id].lifetime);
            }
            Outcome::Committed(index) => return self.committed(id, *index),
            _ => {}
        }
        Ok(())
    }

    fn overwritten(&mut self, id: ReplicaId, first: Index, end: Index, term: u64) {
        for token in self.take_waiting(id, first, end, term) {
            self.reply(token, Reply::Refused { leader: None });
        }
    }

    /// Removes and returns the tokens of the proposals accepted in this index range and term.
    fn take_waiting(&mut self, id: ReplicaId, first: Index, end: Index, term: u64) -> Vec<u64> {
        let waiting = &mut self.node(id).waiting;
        let there = waiting.range((first, 0)..(end, 0)).map(|(position, _)| *position);
        let indexes: Vec<(Index, u64)> = there.filter(|(_, of)| *of == term).collect();
        indexes.iter().filter_map(|position| waiting.remove(position)).collect()
    }

    /// Checks that no proposal at or below the applied index is still unanswered.
    fn committed(&mut self, id: ReplicaId, index: Index) -> CheckResult {
        while let Some(((at, term), token)) = self.nodes[&id].waiting.first_key_value() {
            if *at > index {
                break;
            }
            let (at, term, token) = (*at, *term, *token);
            self.node(id).waiting.remove(&(at, term));
            self.unanswered(id, at, token)?;
        }
        Ok(())
    }

    /// Handles a replica that stops with an error, which is a violation unless a fault explains it.
    pub(crate) fn stops(&mut self, id: ReplicaId, error: &Error) -> CheckResult {
        self.trace(|| format!("{id} stops: {error}"));
        self.stats.stops += 1;
        if self.nodes[&id].disk.is_down() {
            return self.dies(id, "while it stopped");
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

    /// Restarts a lost replica on an empty disk under its old ID.
    pub(crate) fn restart_on_empty_disk(&mut self, id: ReplicaId) {
        self.node(id).replace();
        self.queue.after(MILLISECOND, Event::Start { node: id });
    }

    /// Handles an injected crash that fired in the middle of a disk operation.
    fn dies(&mut self, id: ReplicaId, when: &str) -> CheckResult {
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
