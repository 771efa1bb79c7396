//! The request path: clients send requests, nodes serve them, and replies enter the history.

use strandline_client::split_replies;
use strandline_engine::{ENTRY_HEADER_LEN, Index};
use strandline_replication::group::{Failure, Input, Proposal, Tag, Waiter};
use strandline_replication::{Event as ReplicaEvent, ReplicaId};

use crate::simulation::checkers::replies;
use crate::simulation::checkers::staleness::StaleRead;
use crate::simulation::workload::bank::Transfer;
use crate::simulation::workload::client::{PendingCall, Reply};
use crate::simulation::workload::history::{CallKind, CallResult};
use crate::simulation::workload::machine::{fingerprint, lock};
use crate::simulation::workload::operation::{Answer, Operation};
use crate::simulation::workload::redis;
use crate::simulation::{Event, Phase, Simulation};
use crate::world::swarm::FaultClass;
use crate::world::time::{MILLISECOND, Time};
use crate::world::violation::{CheckResult, Checker, Violation};

/// A request from a client to a node.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Request {
    /// A linearizable read.
    Read { key: u16 },
    /// A read that may be stale by up to the run's staleness bound.
    Stale { key: u16 },
    /// Opens a session.
    Open,
    /// A write, with the session that identifies retries of it.
    Write { operation: Operation, session: Option<u64> },
}

/// The meaning of a proposal's first command.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Purpose {
    /// It opens a session for a client.
    Open,
    /// It is a client's operation.
    Write(Operation),
    /// It reads a register for a client, as a read does that follows a write in a pipeline.
    Read,
    /// It watches and reads the accounts of a transfer.
    Prepare(Transfer),
    /// It takes a job, or blocks.
    Consume,
    /// It withdraws the consumer with this ticket.
    Withdraw(u64),
    /// No client waits for it.
    Unwatched,
}

impl Simulation {
    /// Starts a client's next call or retries its current one.
    pub(crate) fn on_client_ready(&mut self, at: usize) -> CheckResult {
        // An attempt is already in flight.
        if self.clients[at].pending.as_ref().is_some_and(|pending| pending.token != 0) {
            return Ok(());
        }
        if self.clients[at].pending.is_none() {
            let is_settling = self.phase != Phase::Faults;
            if is_settling && self.clients[at].finished > 0 {
                return Ok(());
            }
            let client = &mut self.clients[at];
            if client.has_sessions && client.session.is_none() {
                let (call, operation) = (None, None);
                let (is_unknown, token, attempts) = (false, 0, 0);
                client.pending = Some(PendingCall { call, operation, is_unknown, token, attempts });
                self.attempt(at);
                return Ok(());
            }
            self.values += 1;
            let (kind, padding) = client.choose(&self.swarm, self.values, is_settling);
            let mut operation = None;
            if let CallKind::Write(action) = kind {
                client.number += 1;
                let (client, number) = (client.id, client.number);
                operation = Some(Operation { client, number, action, padding });
            }
            let number = operation.map_or(0, |operation| operation.number);
            let call = Some((self.history.begin(client.id, number, kind), kind));
            let (is_unknown, token, attempts) = (false, 0, 0);
            client.pending = Some(PendingCall { call, operation, is_unknown, token, attempts });
        }
        self.attempt(at);
        Ok(())
    }

    /// Sends the client's current call to its target node.
    fn attempt(&mut self, at: usize) {
        self.tokens += 1;
        let token = self.tokens;
        let client = &mut self.clients[at];
        let Some(mut pending) = client.pending.take() else { return };
        pending.token = token;
        pending.attempts += 1;
        self.stats.retries += u64::from(pending.attempts > 1);
        let request = match (pending.call, pending.operation) {
            (None, _) => Request::Open,
            (Some((_, CallKind::Stale { key })), None) => Request::Stale { key },
            (Some((_, kind)), None) => Request::Read { key: kind.key() },
            (Some(_), Some(operation)) => Request::Write { operation, session: client.session },
        };
        client.pending = Some(pending);
        let (node, latency, timeout) = (client.target, client.latency(), client.timeout);
        self.attempts.insert(token, at);
        self.queue.after(latency, Event::RequestArrives { node, client: at, token, request });
        self.queue.after(timeout, Event::RequestTimesOut { client: at, token });
    }

    /// Handles a request that arrives at a node.
    pub(crate) fn on_request(
        &mut self,
        id: ReplicaId,
        client: usize,
        token: u64,
        request: Request,
    ) -> CheckResult {
        // A witness has no state and cannot serve clients.
        if !self.nodes[&id].is_up() || self.swarm.is_witness(id) {
            let latency = self.clients[client].latency();
            let reply = Reply::Refused;
            self.queue.after(latency, Event::ReplyArrives { client, token, reply });
            return Ok(());
        }
        let leader = self.nodes[&id].leader.filter(|leader| self.nodes.contains_key(leader));
        if let Some(leader) = leader.filter(|_| self.clients[client].prefers_leader) {
            self.clients[client].target = leader;
        }
        match request {
            Request::Read { key } if token.is_multiple_of(3) => {
                self.propose(id, token, Purpose::Read, vec![redis::read_entry(key)])
            }
            Request::Read { key } => {
                self.node(id).reads.insert(token, key);
                self.process(id, Input::Read { token })
            }
            Request::Stale { key } => self.on_stale_read(id, client, token, key),
            Request::Open => {
                self.propose(id, token, Purpose::Open, vec![redis::open_session_entry()])
            }
            Request::Write { operation, session } => {
                let mut entries = vec![redis::operation_entry(&operation, session)];
                self.catalog.add(command_hash(&entries[0]), operation, session.is_some());
                self.add_expiring_writes(&mut entries);
                self.add_transfer(id, &mut entries)?;
                self.add_job(id, &mut entries)?;
                self.propose(id, token, Purpose::Write(operation), entries)?;
                if self.nodes[&id].is_up() { self.add_news(id) } else { Ok(()) }
            }
        }
    }

    /// Extends some proposals to a pipeline that also writes keys that expire.
    fn add_expiring_writes(&mut self, entries: &mut Vec<Vec<u8>>) {
        let chance = self.swarm.chance(FaultClass::Expiry, 300);
        let Some(random) = self.streams.get_mut(&FaultClass::Expiry) else { return };
        if self.phase == Phase::Faults && random.chance(chance) {
            entries.extend((0..=random.below(3)).map(|_| redis::expiring_entry(random)));
        }
    }

    /// Proposes entries on a node, which need not be the leader.
    pub(crate) fn propose(
        &mut self,
        id: ReplicaId,
        token: u64,
        purpose: Purpose,
        entries: Vec<Vec<u8>>,
    ) -> CheckResult {
        let node = self.node(id);
        let commands = entries.iter().map(|entry| command_hash(entry)).collect();
        node.proposals.insert(token, (purpose, commands));
        let tag = Tag { sequence: token, ..Tag::default() };
        let waiter = Waiter { tag, format: 0, replies: Vec::new(), sink: node.completions.clone() };
        self.process(id, Input::Propose(vec![Proposal { entries, waiter }]))
    }

    /// Checks the node's completed proposals and replies to their clients.
    pub(crate) fn read_completions(&mut self, id: ReplicaId) -> CheckResult {
        self.read_deliveries(id)?;
        self.check_news(id)?;
        let completions = std::mem::take(&mut *lock(&self.nodes[&id].completions));
        for completion in completions {
            let token = completion.tag.sequence;
            self.trace(|| {
                let (last, failure) = (completion.last, &completion.failure);
                format!("{id} completes proposal {token} at {last:?} with failure {failure:?}")
            });
            let violation = |what: &str| {
                Violation::new(Checker::Replies, format!("proposal {token} on replica {id} {what}"))
            };
            let proposal = self.node(id).proposals.remove(&token);
            let (purpose, commands) = proposal.ok_or_else(|| violation("is completed twice"))?;
            let is_operation = matches!(purpose, Purpose::Write(_));
            replies::check(is_operation.then_some(&self.oracle), &commands, &completion)?;
            let first = split_replies(&completion.replies, 1).map(|replies| replies[0]);
            let reply = match (purpose, first, &completion.failure) {
                (Purpose::Unwatched, ..) => continue,
                (Purpose::Prepare(transfer), ..) => {
                    self.finish_transfer(id, transfer, &completion);
                    continue;
                }
                (Purpose::Consume, ..) => {
                    self.finish_job_request(None, completion)?;
                    continue;
                }
                (Purpose::Withdraw(ticket), ..) => {
                    self.finish_job_request(Some(ticket), completion)?;
                    continue;
                }
                (_, None, Some(Failure::Refused(_))) => Some(Reply::Refused),
                (_, None, _) => Some(Reply::Unknown),
                (Purpose::Open, Some(reply), _) => redis::parse_session(reply).map(Reply::Opened),
                (Purpose::Read, Some(reply), _) => redis::parse_register(reply).map(Reply::Found),
                (Purpose::Write(operation), Some(reply), _) => self.write_reply(&operation, reply),
            };
            self.reply(token, reply.ok_or_else(|| violation("gets a reply that it cannot have"))?);
        }
        Ok(())
    }

    /// Interprets the reply to an operation. A retry must get the answer of the first execution.
    fn write_reply(&self, operation: &Operation, reply: &[u8]) -> Option<Reply> {
        if redis::is_expired(reply) || redis::is_forgotten(reply) {
            return Some(Reply::Expired);
        }
        let first = self.oracle.at(self.oracle.index_of(operation.client, operation.number)?)?;
        let answer = redis::parse_answer(operation.action, reply)?;
        (answer == first.answer).then_some(Reply::Executed(answer))
    }

    /// Sends a reply to the client, unless the reply is lost.
    pub(crate) fn reply(&mut self, token: u64, reply: Reply) {
        let Some(client) = self.attempts.remove(&token) else { return };
        if self.random.chance(self.swarm.chance(FaultClass::LostReplies, 200))
            && self.phase == Phase::Faults
        {
            return;
        }
        let latency = self.clients[client].latency();
        self.queue.after(latency, Event::ReplyArrives { client, token, reply });
    }

    /// Rejects a read that the replica could not confirm.
    pub(crate) fn refused(&mut self, id: ReplicaId, token: u64) {
        self.node(id).reads.remove(&token);
        self.node(id).stale.remove(&token);
        self.reply(token, Reply::Refused);
    }

    /// Answers a read that the replica has confirmed.
    pub(crate) fn readable(&mut self, id: ReplicaId, token: u64) -> CheckResult {
        let Some(key) = self.node(id).reads.remove(&token) else { return Ok(()) };
        match self.nodes[&id].register(key) {
            Ok(value) => {
                if let Some((client, least)) = self.node(id).stale.remove(&token) {
                    self.read_stale(id, client, key, value, least);
                }
                self.reply(token, Reply::Found(value));
                Ok(())
            }
            Err(_) if self.has_corrupt_state(id) => {
                self.node(id).stale.remove(&token);
                self.reply(token, Reply::Refused);
                Ok(())
            }
            Err(error) => self.stops(id, &error),
        }
    }

    /// Serves a bounded-staleness read locally if the state is fresh enough, and as a linearizable
    /// read otherwise.
    fn on_stale_read(&mut self, id: ReplicaId, client: usize, token: u64, key: u16) -> CheckResult {
        let age_us_max = self.swarm.age_max();
        self.process(id, Input::Replica(ReplicaEvent::KeepFresh { age_us_max }))?;
        let (now, who) = (self.queue.now(), self.clients[client].id);
        let node = &self.nodes[&id];
        let Some(group) = node.group() else { return Ok(()) };
        let now_us = node.now_us(now);
        let fresh_us = group.fresh_us();
        let is_fresh =
            fresh_us.is_some_and(|fresh_us| now_us.saturating_sub(fresh_us) <= age_us_max);
        // The bound has 5 µs of slack because both clocks round to whole microseconds.
        let bound = if is_fresh { node.clock.duration(age_us_max) + 5 } else { 0 };
        let least = self.executed_before(Time(now.0.saturating_sub(bound)));
        self.trace(|| {
            format!("{id} serves a stale read of {key}, fresh {is_fresh}, least {least}")
        });
        self.node(id).reads.insert(token, key);
        self.node(id).stale.insert(token, (who, least));
        if is_fresh {
            self.stats.stale_reads += 1;
            return self.readable(id, token);
        }
        self.process(id, Input::Read { token })
    }

    fn read_stale(&mut self, node: ReplicaId, client: u64, key: u16, value: u64, least: Index) {
        let (lifetime, most) = (self.nodes[&node].lifetime, self.oracle.last());
        self.stale.push(StaleRead { client, node, lifetime, key, value, least, most });
    }

    /// Returns the index of the last command that any replica had executed at `time`.
    fn executed_before(&self, time: Time) -> Index {
        let later = self.executed.partition_point(|(at, _)| *at <= time);
        later.checked_sub(1).map_or(Index(0), |at| self.executed[at].1)
    }

    /// Handles a reply that arrives at a client.
    pub(crate) fn on_reply(&mut self, at: usize, token: u64, reply: Reply) -> CheckResult {
        let Some(pending) = self.clients[at].pending.clone() else { return Ok(()) };
        if pending.token != token {
            return Ok(());
        }
        match reply {
            Reply::Unknown => return self.on_timeout(at, token),
            Reply::Refused => {
                let nodes: Vec<ReplicaId> = self.nodes.keys().copied().collect();
                let is_fault_phase = self.phase == Phase::Faults;
                let client = &mut self.clients[at];
                client.choose_target(&nodes);
                if is_fault_phase
                    && !pending.is_unknown
                    && pending.call.is_some()
                    && client.gives_up()
                {
                    self.end(at, &pending, CallResult::Rejected);
                } else {
                    let pause = client.pause();
                    // Ignore any later reply to this attempt.
                    self.silence(at);
                    self.queue.after(pause, Event::ClientActs { client: at });
                }
            }
            Reply::Executed(Answer::Done) => self.end(at, &pending, CallResult::Done),
            Reply::Executed(Answer::Mismatch(found)) => {
                self.end(at, &pending, CallResult::Mismatch(found));
            }
            Reply::Found(value) => self.end(at, &pending, CallResult::Found(value)),
            Reply::Opened(session) => {
                self.stats.sessions += 1;
                self.clients[at].session = Some(session);
                self.clients[at].pending = None;
                self.queue.after(1, Event::ClientActs { client: at });
            }
            Reply::Expired => {
                self.give_up(at);
                self.queue.after(1, Event::ClientActs { client: at });
            }
        }
        Ok(())
    }

    fn silence(&mut self, at: usize) {
        if let Some(pending) = &mut self.clients[at].pending {
            pending.token = 0;
        }
    }

    /// Handles an attempt whose outcome is unknown, usually because it timed out.
    pub(crate) fn on_timeout(&mut self, at: usize, token: u64) -> CheckResult {
        let Some(pending) = self.clients[at].pending.clone() else { return Ok(()) };
        if pending.token != token {
            return Ok(());
        }
        let nodes: Vec<ReplicaId> = self.nodes.keys().copied().collect();
        let client = &mut self.clients[at];
        client.choose_target(&nodes);
        let pause = client.pause();
        let is_write = pending.operation.is_some();
        if is_write && client.session.is_none() {
            self.give_up(at);
        } else if let Some(pending) = &mut client.pending {
            pending.is_unknown = is_write;
            pending.token = 0;
        }
        self.queue.after(pause, Event::ClientActs { client: at });
        Ok(())
    }

    /// Abandons a write with an unknown outcome and gives the client a new ID.
    fn give_up(&mut self, at: usize) {
        self.stats.unknown += 1;
        self.names += 1;
        let name = self.names;
        self.clients[at].rename(name);
    }

    /// Records the outcome of a call and schedules the client's next one.
    fn end(&mut self, at: usize, pending: &PendingCall, result: CallResult) {
        let Some((call, _)) = pending.call else { return };
        self.history.end(call, result);
        match result {
            CallResult::Done | CallResult::Mismatch(_) => self.stats.acknowledged += 1,
            CallResult::Found(_) => self.stats.reads += 1,
            CallResult::Rejected => self.stats.refused += 1,
            CallResult::Unknown => {}
        }
        let is_settling = self.phase != Phase::Faults;
        let client = &mut self.clients[at];
        client.pending = None;
        let is_executed = matches!(result, CallResult::Done | CallResult::Mismatch(_));
        if is_settling && is_executed {
            client.finished += 1;
        }
        let think = client.think(&self.swarm.shape).max(MILLISECOND / 10);
        self.queue.after(think, Event::ClientActs { client: at });
    }
}

fn command_hash(entry: &[u8]) -> u64 {
    fingerprint(&entry[ENTRY_HEADER_LEN..])
}
