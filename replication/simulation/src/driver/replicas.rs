//! Delivers ticks, messages and proposals to replicas, and handles their effects.
//!
//! `step` is the counterpart of a real node's driver. It passes one input to the replica, lets the
//! scenario check the result, and turns messages and disk writes into future events.
//!
//! A *flush* here is `Input::Flush`, which makes the replica release what it has batched. A
//! *promise* is a vote, an acknowledgement or a read ID that must still hold after a restart (see
//! `promises`). Delays are in microseconds, and `chance(n)` means `n` in 1,000.

use std::sync::Arc;

use strandline_disk::sync::lock;
use strandline_replication::group::{
    Effects, Input, NodeFacts, NodeId, PeerMessage, Proposal, SendQueue, Tag, Waiter,
};
use strandline_replication::{Error, Outcome, RaftReplica, ReplicaId, Role};

use super::broadcasts::is_owed;
use super::node::{COST, host, host_of_node};
use super::options::MEMORY_FREE_MIN;
use super::promises::Promise;
use super::{Address, DriverEvent, ProcessEvent, Scenario, World};
use crate::world::network::Delivery;
use crate::world::swarm::FaultClass;
use crate::world::violation::{CheckResult, ensure};

impl<S: Scenario> World<S> {
    /// Delivers a timer tick and schedules the next one.
    pub(super) fn on_tick(&mut self, id: S::Address) -> CheckResult {
        let tick = self.nodes[&id].clock.duration(self.swarm.shape.tick);
        self.schedule_in(id, tick, ProcessEvent::Tick);
        self.node(id).scrub();
        if self.nodes[&id].disk.is_down() {
            return self.dies(id, "while scrubbing");
        }

        if let Some(leader) = self.unconnected_leader(id) {
            self.step(id, Input::Unconnected(leader))?;
        }
        self.report_facts(id);
        self.step(id, Input::Tick)?;
        self.check_time(id)?;
        S::ticked(self, id)?;
        self.close_if_stopped(id)
    }

    /// Tells a replica about its node, as a real driver does before each tick.
    fn report_facts(&mut self, id: S::Address) {
        let is_reachable = |peer: &S::Address| {
            *peer != id && self.nodes[peer].is_up() && !self.network.is_cut(id.host(), peer.host())
        };
        let mut facts = NodeFacts {
            round_trips: Arc::new(S::round_trips(self, id)),
            is_unheard: !self.nodes.keys().any(is_reachable),
            // A node that swaps is both slow and short of memory.
            free_memory: Some(100 * MEMORY_FREE_MIN * COST / self.nodes[&id].cost.max(1)),
            ..NodeFacts::default()
        };

        // The network has no queues, so a message counts as queued until it has arrived.
        let now = self.queue.now();
        let Some(process) = self.process_mut(id) else { return };
        for (peer, (position, arrivals)) in &mut process.links {
            while arrivals.front().is_some_and(|at| *at <= now) {
                arrivals.pop_front();
                *position += 1;
            }
            facts.send_queues.insert(*peer, SendQueue { position: *position, len: arrivals.len() });
        }
        process.group.report(facts);
    }

    /// Returns a replica's leader if its process is down. A partition closes no connection.
    fn unconnected_leader(&self, id: S::Address) -> Option<NodeId> {
        let leader = self.process(id)?.group.followed()?;
        let node = self.nodes.get(&S::Address::new(id.group(), host_of_node(leader)))?;
        (!node.is_up()).then_some(leader)
    }

    /// Schedules the flush that the replica wants, unless one is scheduled.
    fn schedule_flush(&mut self, id: S::Address) {
        let Some(process) = self.process_mut(id) else { return };
        let Some(due_us) = process.group.flush_due_us() else { return };
        if std::mem::replace(&mut process.has_timer, true) {
            return;
        }

        // The extra microsecond makes up for the rounding of the node's clock.
        let node = &self.nodes[&id];
        let left_us = due_us.saturating_sub(node.now(self.queue.now()).steady_us);
        let delay = node.clock.duration(left_us) + 1;
        self.schedule_in(id, delay, ProcessEvent::FlushIsDue);
    }

    pub(super) fn on_flush_due(&mut self, id: S::Address) -> CheckResult {
        self.process_mut(id).expect("the replica runs").has_timer = false;
        self.step(id, Input::Flush)
    }

    /// Replaces a replica's connection to a peer, which notices that if it can be reached.
    fn redial(&mut self, id: S::Address, peer: NodeId) {
        self.trace(|| format!("{id} redials {peer}"));
        self.schedule_in(id, 1, ProcessEvent::Disconnected(peer));

        let to = S::Address::new(id.group(), host_of_node(peer));
        if self.nodes.contains_key(&to) && !self.network.is_cut(id.host(), to.host()) {
            self.schedule_in(to, 1, ProcessEvent::Interrupted(NodeId::hosting(id.host())));
        }
    }

    /// Decodes a message and delivers it to the replica.
    pub(super) fn receive_message(
        &mut self,
        from: ReplicaId,
        to: S::Address,
        bytes: Vec<u8>,
    ) -> CheckResult {
        if !self.nodes[&to].is_up() {
            return Ok(());
        }
        let message = match PeerMessage::decode(bytes) {
            Ok((group, message)) if group == to.group() => message,
            _ => {
                let is_excused = self.swarm.has(FaultClass::Garbling);
                ensure!(is_excused, Agreement, "{to} cannot decode an intact message from {from}");
                return self.refuse_message(to, "it cannot be decoded");
            }
        };

        let last_broadcast = self.broadcasts.on_receive(from, to, &message);
        self.step(to, Input::Received(NodeId::hosting(from), message))?;
        match last_broadcast {
            Some(last) if self.nodes[&to].is_up() => self.broadcasts.check(to, last),
            _ => Ok(()),
        }
    }

    /// Counts a message that its receiver has rejected.
    pub fn refuse_message(&mut self, id: S::Address, reason: &str) -> CheckResult {
        self.trace(|| format!("{id} refuses a message: {reason}"));
        self.stats.messages_refused += 1;
        Ok(())
    }

    /// Completes a durable write and notifies the replica.
    pub(super) fn on_write_complete(&mut self, id: S::Address, write: u64) -> CheckResult {
        let was_scheduled =
            self.process_mut(id).expect("the replica runs").scheduled.remove(&write);
        assert!(was_scheduled, "a write completes once, in the process that has submitted it");
        self.nodes[&id].disk.complete_id(write);
        if self.nodes[&id].disk.is_down() {
            return self.dies(id, "in a durable write");
        }
        self.step(id, Input::Flush)
    }

    /// Proposes entries on a replica, which need not be the leader. `token` becomes the sequence
    /// number in the tag of the completion.
    pub fn submit(&mut self, id: S::Address, token: u64, entries: Vec<Vec<u8>>) -> CheckResult {
        let Some(process) = self.process(id) else { return Ok(()) };
        let tag = Tag { sequence: token, ..Tag::default() };
        let sink = process.completions.clone();
        let waiter = Waiter { tag, format: 0, replies: Vec::new(), sink };
        self.step(id, Input::Propose(vec![Proposal { entries, waiter }]))
    }

    /// Delivers one input to a replica, if it is running, and handles all of its effects.
    pub fn step(&mut self, id: S::Address, input: Input) -> CheckResult {
        let Some(by_lease) = self.nodes[&id].replica().map(RaftReplica::lease_reads) else {
            return Ok(());
        };
        let now = self.queue.now();
        let delays_apply = self.delays_apply() || self.nodes[&id].limp.read() > 0;
        let mut effects = Effects::default();

        let node = self.node(id);
        let stepped = node.step(input, now, delays_apply, &mut effects);
        let by_lease = node.replica().map_or(0, RaftReplica::lease_reads) - by_lease;
        self.stats.lease_reads += by_lease;
        self.note_voters_clocks(id);

        if effects.has_missed_broadcast {
            self.trace(|| format!("{id} has missed a broadcast"));
            self.broadcasts.on_subscriptions_end(id);
        }

        // Check the applied entries even if the step has crashed, because they may be on the disk.
        // Its replies and messages are lost with the process.
        S::applied(self, id)?;
        if self.nodes[&id].disk.is_down() {
            return self.dies(id, "in a step");
        }
        self.take_completions(id)?;
        match stepped {
            Err(Error::Message { reason, .. }) => self.refuse_message(id, &reason)?,
            Err(error) => return self.stops(id, &error),
            Ok(()) => {}
        }

        let node = self.node(id);
        node.ready_at = node.ready_at.max(now).after(node.cost);
        self.queue_disk_tasks(id, std::mem::take(&mut effects.disk_tasks));
        if let Some((to, reason)) = effects.transfer {
            self.trace(|| format!("{id} hands over to {to}, because {reason}"));
            self.stats.fault_transfers += u64::from(reason.is_fault());
        }
        if let Some(task) = effects.apply.take() {
            self.queue_apply(id, task);
        }
        for outcome in &effects.outcomes {
            self.note_outcome(id, outcome)?;
        }
        S::stepped(self, id, &effects)?;

        for (to, message) in effects.messages.drain(..) {
            let to = host_of_node(to);
            if let PeerMessage::Broadcast { term, serial, .. } = message {
                self.note_broadcast(id, S::Address::new(id.group(), to), term, serial);
            }
            self.send_message(id, to, &message)?;
        }
        if let Some(peer) = effects.redial.take() {
            self.redial(id, peer);
        }

        self.schedule_flush(id);
        self.schedule_writes(id);
        S::sent(self, id, effects)?;
        self.run_executor(id)
    }

    fn note_broadcast(&mut self, from: S::Address, to: S::Address, term: u64, serial: u64) {
        let status = |id| self.nodes.get(&id)?.status();
        let both = status(from).zip(status(to));
        let is_owed = both.is_some_and(|(sender, recipient)| is_owed(&sender, &recipient));
        let position = (from.host(), self.nodes[&from].lifetime, term, serial);
        self.broadcasts.on_send(to, position, is_owed);
    }

    /// Passes the completed proposals of a running replica to the scenario.
    pub(super) fn take_completions(&mut self, id: S::Address) -> CheckResult {
        let process = self.process(id).expect("the replica runs");
        let completions = std::mem::take(&mut *lock(&process.completions));
        for done in &completions {
            self.hash = self.hash.bytes(&done.replies);
            self.trace(|| {
                let proposal = format!("proposal {} at {:?}", done.tag.sequence, done.last);
                format!("{id} completes {proposal} with failure {:?}", done.failure)
            });
        }
        S::completed(self, id, completions)
    }

    /// Sends a message and records the promise that it makes, if any.
    pub(super) fn send_message(
        &mut self,
        id: S::Address,
        to: ReplicaId,
        message: &PeerMessage,
    ) -> CheckResult {
        // A promise binds its sender even if the network loses the message.
        let promises = self.promises.entry(id.group()).or_default();
        for (sender, promise) in Promise::all_of(message) {
            promises.on_send(sender, self.nodes[&id].lifetime, promise)?;
        }

        self.check_logged_times(id, message)?;

        let from = id.host();
        let peer = S::Address::new(id.group(), to);
        let Some(receiver) = self.nodes.get(&peer) else { return Ok(()) };
        if let PeerMessage::Forward { id: forward, .. } = message {
            self.stats.forwards += 1;
            // The transport may already know that it has no connection.
            if (!receiver.is_up() || self.network.is_cut(from, to)) && self.random.chance(500) {
                self.schedule_in(id, 1, ProcessEvent::ForwardNotSent(*forward));
                return Ok(());
            }
        }

        let bytes = message.encode(id.group());
        self.hash = self.hash.bytes(&bytes);
        let deliveries = match message {
            PeerMessage::Raft(_) => self.network.send(self.queue.now(), from, to, bytes),
            _ => self.network.send_intact(self.queue.now(), from, to, bytes),
        };
        if let Some((process, first)) = self.process_mut(id).zip(deliveries.first()) {
            process.links.entry(NodeId::hosting(to)).or_default().1.push_back(first.at);
        }
        for Delivery { at, bytes } in deliveries {
            self.queue.at(at, DriverEvent::Message { from, to: peer, bytes });
        }
        Ok(())
    }

    /// Schedules the completion of the durable writes that the node has submitted.
    pub(super) fn schedule_writes(&mut self, id: S::Address) {
        for (write, duration) in self.node(id).new_writes() {
            self.schedule_in(id, duration, ProcessEvent::WriteCompletes(write));
        }
    }

    fn note_outcome(&mut self, id: S::Address, outcome: &Outcome) -> CheckResult {
        self.hash = match outcome {
            // This is by far the most frequent, so avoid formatting it.
            Outcome::Committed(index) => self.hash.word(1).word(index.0),
            _ => {
                self.trace(|| format!("{id} {outcome:?}"));
                self.hash.bytes(format!("{outcome:?}").as_bytes())
            }
        };
        let Outcome::RoleChanged { role, term, leader } = outcome else { return Ok(()) };

        let process = self.process_mut(id).expect("the replica runs");
        process.leader = leader.map(host);
        let state = process.group.replica().hard_state();
        self.promises.entry(id.group()).or_default().check_identity(&state)?;
        // A replica that was rolled back has forgotten its vote, so a term can then have two
        // leaders.
        if *role == Role::Leader && self.stats.rollbacks == 0 {
            let leaders = self.leaders.entry(id.group()).or_default();
            leaders.elected(*term, id.host(), self.nodes[&id].lifetime)?;
            self.stats.elections = self.leaders.values().map(|group| group.count() as u64).sum();
        }
        Ok(())
    }
}
