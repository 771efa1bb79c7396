//! The request path: clients send requests, nodes serve them, and replies enter the history.

use easy_ext::ext;
use strandline_client::split_replies;
use strandline_engine::{ENTRY_HEADER_LEN, Index};
use strandline_replication::group::{Completion, Failure, Input};
use strandline_replication::{Error, Event as ReplicaEvent, ReplicaId};
use strandline_simulation::driver::DriverEvent;
use strandline_simulation::world::swarm::FaultClass;
use strandline_simulation::world::time::{MILLISECOND, Time};
use strandline_simulation::world::violation::{CheckResult, Checker, Violation};

use crate::lock;
use crate::redis::bank::BankWorkload;
use crate::redis::jobs::JobWorkload;
use crate::redis::news::NewsWorkload;
use crate::redis::receipts::ReceiptWorkload;
use crate::redis::{Purpose, RedisProposals};
use crate::simulation::checkers::replies;
use crate::simulation::checkers::staleness::StaleRead;
use crate::simulation::replicas::ReplicaChecks;
use crate::simulation::workload::client::{PendingCall, Reply, Request};
use crate::simulation::workload::expiry::ExpiryWorkload;
use crate::simulation::workload::history::{CallKind, CallResult};
use crate::simulation::workload::machine::fingerprint;
use crate::simulation::workload::operation::{Answer, Operation, read_register};
use crate::simulation::workload::registers;
use crate::simulation::{Event, Simulation};

/// A read that a node has yet to answer.
pub(crate) struct PendingRead {
    key: u16,
    /// For a bounded-staleness read, the client ID and the lowest acceptable index.
    bound: Option<(u64, Index)>,
}

#[ext(ClientRequests)]
pub(crate) impl Simulation {
    /// Starts a client's next call or retries its current one.
    fn on_client_ready(&mut self, at: usize) {
        let client = &self.state.clients[at];
        match &client.pending {
            // An attempt is already in flight.
            Some(pending) if pending.token != 0 => return,
            Some(_) => self.stats.retries += 1,
            None if client.has_finished => return,
            None => self.begin_call(at),
        }

        let token = self.next_serial();
        let client = &mut self.state.clients[at];
        let pending = client.pending.as_mut().expect("a call is in progress");
        pending.token = token;
        self.state.attempts.insert(token, at);

        let to = client.target;
        let event = Event::RequestArrives { node: to, client: at, token, request: pending.request };
        self.queue.after(client.latency(), DriverEvent::Request { to, event });
        let timeout = Event::ReplyArrives { client: at, token, reply: Reply::Unknown };
        self.queue.after(client.timeout, timeout);
    }

    fn begin_call(&mut self, at: usize) {
        let client = &mut self.state.clients[at];
        let pending = |call, request| PendingCall { call, request, is_unknown: false, token: 0 };
        if client.has_sessions && client.session.is_none() {
            client.pending = Some(pending(None, Request::Open));
            return;
        }

        self.state.values += 1;
        let (kind, padding) = client.choose(&self.swarm, self.state.values, !self.has_faults);
        let (request, number) = match kind {
            CallKind::Read { key } => (Request::Read { key }, 0),
            CallKind::Stale { key } => (Request::Stale { key }, 0),
            CallKind::Write(action) => {
                client.number += 1;
                let number = client.number;
                let operation = Operation { client: client.id, number, action, padding };
                (Request::Write { operation, session: client.session }, number)
            }
        };
        let call = self.state.history.begin(client.id, number, kind);
        client.pending = Some(pending(Some(call), request));
    }

    /// Handles a request that arrives at a node.
    fn on_request(
        &mut self,
        id: ReplicaId,
        client: usize,
        token: u64,
        request: Request,
    ) -> CheckResult {
        // A witness has no state and cannot serve clients.
        let Some(process) = self.process(id).filter(|_| !self.swarm.is_witness(id)) else {
            self.send_reply(client, token, Reply::Refused);
            return Ok(());
        };
        let leader = process.leader.filter(|leader| self.nodes.contains_key(leader));
        if let Some(leader) = leader
            && self.state.clients[client].prefers_leader
        {
            self.state.clients[client].target = leader;
        }

        let entry = match request {
            // A read goes through the executor when it follows a write in a pipeline.
            Request::Read { key } if token.is_multiple_of(3) => registers::read_entry(key),
            Request::Read { key } => {
                self.await_read(id, token, PendingRead { key, bound: None });
                return self.step(id, Input::Read { token });
            }
            Request::Stale { key } => return self.on_stale_read(id, client, token, key),
            Request::Open => registers::open_session_entry(),
            Request::Write { operation, session } => {
                registers::operation_entry(&operation, session)
            }
        };
        let command = fingerprint(&entry[ENTRY_HEADER_LEN..]);
        let purpose = Purpose::Scenario((request, command));
        let mut entries = vec![entry];
        let Request::Write { operation, session } = request else {
            return self.propose(id, token, purpose, entries);
        };

        lock(&self.state.catalog).insert(command, (operation, session.is_some()));
        self.add_expiring_writes(&mut entries);
        self.add_transfer(id, &mut entries)?;
        self.add_job(id, &mut entries)?;
        self.propose(id, token, purpose, entries)?;
        self.add_attempt(id)?;
        self.add_news(id)
    }

    /// Checks the completed proposal of a request whose command has this hash, and replies.
    fn answer(
        &mut self,
        id: ReplicaId,
        request: Request,
        command: u64,
        completion: &Completion,
    ) -> CheckResult {
        if matches!(request, Request::Write { .. }) {
            replies::check(&self.state.oracle, command, completion)?;
        }

        let first = split_replies(&completion.replies, 1).map(|replies| replies[0]);
        let reply = match (request, first, &completion.failure) {
            (_, None, Some(Failure::Refused(_))) => Some(Reply::Refused),
            (_, None, _) => Some(Reply::Unknown),
            (Request::Open, Some(reply), _) => registers::parse_session(reply).map(Reply::Opened),
            (Request::Write { operation, .. }, Some(reply), _) => {
                self.write_reply(&operation, reply)
            }
            (_, Some(reply), _) => {
                registers::parse_register(reply).map(CallResult::Found).map(Reply::Ended)
            }
        };

        let token = completion.tag.sequence;
        let Some(reply) = reply else {
            let reason =
                format!("proposal {token} on replica {id} gets a reply that it cannot have");
            return Err(Violation::new(Checker::Replies, reason));
        };
        self.reply(token, reply);
        Ok(())
    }

    /// Interprets the reply to an operation. A retry must get the answer of the first execution.
    fn write_reply(&self, operation: &Operation, reply: &[u8]) -> Option<Reply> {
        if registers::is_expired(reply) || registers::is_forgotten(reply) {
            return Some(Reply::Expired);
        }

        let oracle = &self.state.oracle;
        let first = oracle.at(oracle.index_of(operation.client, operation.number)?)?;
        match registers::parse_answer(operation.action, reply)? {
            answer if answer != first.answer => None,
            Answer::Done => Some(Reply::Ended(CallResult::Done)),
            Answer::Mismatch(found) => Some(Reply::Ended(CallResult::Mismatch(found))),
        }
    }

    /// Sends a reply to the client, unless the reply is lost.
    fn reply(&mut self, token: u64, reply: Reply) {
        let Some(client) = self.state.attempts.remove(&token) else { return };
        let is_lost = self.random.chance(self.swarm.chance(FaultClass::LostReplies, 200));
        if !is_lost || !self.has_faults {
            self.send_reply(client, token, reply);
        }
    }

    fn send_reply(&mut self, client: usize, token: u64, reply: Reply) {
        let latency = self.state.clients[client].latency();
        self.queue.after(latency, Event::ReplyArrives { client, token, reply });
    }

    fn await_read(&mut self, id: ReplicaId, token: u64, read: PendingRead) {
        self.local(id).expect("the node runs").reads.insert(token, read);
    }

    /// Rejects a read that the replica could not confirm.
    fn refused(&mut self, id: ReplicaId, token: u64) {
        if let Some(local) = self.local(id) {
            local.reads.remove(&token);
        }
        self.reply(token, Reply::Refused);
    }

    /// Answers a read that the replica has confirmed.
    fn readable(&mut self, id: ReplicaId, token: u64) -> CheckResult {
        let read = self.local(id).and_then(|local| local.reads.remove(&token));
        let Some(PendingRead { key, bound }) = read else { return Ok(()) };
        let value = match self.register(id, key) {
            Ok(value) => value,
            Err(_) if self.nodes[&id].has_corrupt_state() => {
                self.reply(token, Reply::Refused);
                return Ok(());
            }
            Err(error) => return self.stops(id, &error),
        };

        if let Some((client, least)) = bound {
            let lifetime = self.nodes[&id].lifetime;
            let most = self.state.oracle.last();
            self.state.stale.push(StaleRead {
                client,
                node: id,
                lifetime,
                key,
                value,
                least,
                most,
            });
        }
        self.reply(token, Reply::Ended(CallResult::Found(value)));
        Ok(())
    }

    /// Reads the current value of a register on a running node, or 0 if it does not exist.
    fn register(&self, id: ReplicaId, key: u16) -> Result<u64, Error> {
        let process = self.process(id).expect("the node runs");
        let Some(bytes) = registers::get(process, None, key)? else { return Ok(0) };
        let reason = || format!("register {key} has {} bytes", bytes.len());
        read_register(&bytes).ok_or_else(|| Error::Stopped { reason: reason() })
    }

    /// Serves a bounded-staleness read locally if the state is fresh enough, and as a linearizable
    /// read otherwise.
    fn on_stale_read(&mut self, id: ReplicaId, client: usize, token: u64, key: u16) -> CheckResult {
        let age_us_max = self.swarm.age_max();
        self.step(id, Input::Replica(ReplicaEvent::KeepFresh { age_us_max }))?;
        let Some(process) = self.process(id) else { return Ok(()) };

        let now = self.queue.now();
        let node = &self.nodes[&id];
        let age_us = process.group.fresh_us().map(|at| node.now(now).steady_us.saturating_sub(at));
        let is_fresh = age_us.is_some_and(|age_us| age_us <= age_us_max);
        // The bound has 5 µs of slack because both clocks round to whole microseconds.
        let bound = if is_fresh { node.clock.duration(age_us_max) + 5 } else { 0 };
        let least = self.executed_before(Time(now.0.saturating_sub(bound)));
        self.trace(|| {
            format!("{id} serves a stale read of {key}, fresh {is_fresh}, least {least}")
        });

        let bound = Some((self.state.clients[client].id, least));
        self.await_read(id, token, PendingRead { key, bound });
        if is_fresh {
            self.stats.stale_reads += 1;
            return self.readable(id, token);
        }
        self.step(id, Input::Read { token })
    }

    /// Returns the index of the last command that any replica had executed at `time`.
    fn executed_before(&self, time: Time) -> Index {
        let later = self.state.executed.partition_point(|(at, _)| *at <= time);
        later.checked_sub(1).map_or(Index(0), |at| self.state.executed[at].1)
    }

    /// Handles a reply that arrives at a client, and schedules the client's next action.
    fn on_reply(&mut self, at: usize, token: u64, reply: Reply) {
        let nodes = self.ids();
        let client = &mut self.state.clients[at];
        let Some(mut pending) = client.pending.take_if(|pending| pending.token == token) else {
            return;
        };
        // Ignore any later reply to this attempt.
        pending.token = 0;
        if matches!(reply, Reply::Refused | Reply::Unknown) {
            client.choose_target(&nodes);
        }

        let is_write = matches!(pending.request, Request::Write { .. });
        let may_give_up = self.has_faults && !pending.is_unknown && pending.call.is_some();
        let delay = match reply {
            Reply::Ended(result) => self.end_call(at, &pending, result),
            Reply::Refused if may_give_up && client.gives_up() => {
                self.end_call(at, &pending, CallResult::Rejected)
            }
            Reply::Unknown if is_write && client.session.is_none() => {
                self.give_up(at);
                self.state.clients[at].pause()
            }
            Reply::Refused | Reply::Unknown => {
                pending.is_unknown |= is_write && reply == Reply::Unknown;
                client.pending = Some(pending);
                client.pause()
            }
            Reply::Opened(session) => {
                self.stats.sessions += 1;
                client.session = Some(session);
                1
            }
            Reply::Expired => {
                self.give_up(at);
                1
            }
        };
        self.queue.after(delay, Event::ClientActs { client: at });
    }

    /// Abandons a write with an unknown outcome and gives the client a new ID.
    fn give_up(&mut self, at: usize) {
        self.stats.unknown += 1;
        self.state.names += 1;
        self.state.clients[at].rename(self.state.names);
    }

    /// Records the outcome of a call, and returns the time until the client's next one.
    fn end_call(&mut self, at: usize, pending: &PendingCall, result: CallResult) -> u64 {
        self.state.history.end(pending.call.expect("only opening a session is no call"), result);
        let client = &mut self.state.clients[at];
        match result {
            CallResult::Done | CallResult::Mismatch(_) => {
                self.stats.acknowledged += 1;
                client.has_finished |= !self.has_faults;
            }
            CallResult::Found(_) => self.stats.reads += 1,
            CallResult::Rejected => self.stats.refused += 1,
            CallResult::Unknown => {}
        }
        client.think(&self.swarm.shape).max(MILLISECOND / 10)
    }
}
