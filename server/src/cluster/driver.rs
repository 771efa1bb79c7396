//! The thread on which the replica lives: everything that happens to it, one thing after the other.
//!
//! ```text
//! sessions  --- proposals, reads ---+                  +--> peers: messages, forwards
//! peers     --- frames -------------+--> inputs --> Replica
//! the log   --- durable moved ------+       ^          +--> sessions: answers, reads
//! the clock --- a tick --------------------+
//! ```
//!
//! A round takes all inputs that are there, steps the replica once for what they have in common, and
//! then sends and answers: so a busy replica works in large pieces. How writes are proposed or forwarded
//! is in `proposing`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use strandline_engine::Index;
use strandline_replication::{
    ApplyTask, Body, Error, Event, Outcome, Output, RejectReason, Replica, ReplicaId, Role, Term,
    decode_shared, encode,
};
use tokio::sync::oneshot;

use super::answer::refusal_text;
use super::forward::{Answer, Forward, Forwards};
use super::group::{Command, Group, Input, Proposal};
use super::health::{self, Health};
use super::link::PIECE_LEN;
use super::members::Shelf;
use super::question::Questions;
use super::{Frame, PeerAddresses, Peers};
use crate::runtime::submission::{Mailbox, Submissions};
use strandline_node::clock::{self, Randomness};
use strandline_redis::state::apply::keyspaces_missing;

/// The length of a tick.
pub const TICK: Duration = Duration::from_millis(10);
/// Inputs of one round at the most: time must pass for the replica even when it is flooded.
const ROUND_MAX: usize = 4096;
/// See the module's documentation.
pub struct Driver {
    pub(super) replica: Replica,
    pub(super) group: Arc<Group>,
    pub(super) inputs: Receiver<Input>,
    pub(super) peers: Peers,
    /// Where the book of nodes is kept.
    pub(super) shelf: Shelf,
    /// Where accepted runs are registered.
    pub(super) submissions: Arc<Submissions>,
    /// Takes the answers of runs that other nodes forwarded.
    pub(super) remote: Arc<Mailbox>,
    /// The last long append to each node: what it follows, and its length.
    long: BTreeMap<ReplicaId, (Index, Term, usize)>,
    /// Runs that were forwarded.
    pub(super) forwarded: Forwards,
    /// Questions to the leader.
    pub(super) questions: Questions,
    /// Writes that wait while members change.
    pub(super) held: Vec<Proposal>,
    /// Reads that wait for the next round.
    new_reads: Vec<oneshot::Sender<Result<(), String>>>,
    /// Reads under way, by token.
    reads: BTreeMap<u64, Vec<oneshot::Sender<Result<(), String>>>>,
    /// Changes of membership under way, by token.
    pub(super) commands: BTreeMap<u64, oneshot::Sender<Result<(), String>>>,
    /// The last token or id given.
    last_token: u64,
    /// In which term this leader has proposed what the server's state needs.
    pub(super) prepared_in: Term,
    pub(super) role: Role,
    /// How this node does.
    pub(super) health: Health,
    output: Output,
    /// Feeds the apply thread, while the driver runs.
    tasks: Option<Sender<ApplyTask>>,
}

/// Where the tokens of this life begin. No two lives share any: what was forwarded before a restart may be
/// answered after it, and that must not pass for the answer to another write.
fn first_token() -> u64 {
    // With room to count on.
    Randomness::new().draw() >> 1
}

impl std::fmt::Debug for Driver {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Driver").field("replica", &self.replica).finish_non_exhaustive()
    }
}

impl Driver {
    /// Of a replica that was just opened.
    pub fn new(
        replica: Replica,
        group: Arc<Group>,
        inputs: Receiver<Input>,
        peers: Peers,
        shelf: Shelf,
        submissions: Arc<Submissions>,
        health: Health,
    ) -> Self {
        let role = replica.status().role;
        group.post(replica.status());
        Self {
            replica,
            group,
            inputs,
            peers,
            shelf,
            submissions,
            remote: Arc::default(),
            long: BTreeMap::new(),
            forwarded: Forwards::default(),
            questions: Questions::default(),
            held: Vec::new(),
            new_reads: Vec::new(),
            reads: BTreeMap::new(),
            commands: BTreeMap::new(),
            last_token: first_token(),
            prepared_in: Term(0),
            role,
            health,
            output: Output::default(),
            tasks: None,
        }
    }

    /// Runs until it is told to stop.
    pub fn run(mut self) {
        let _gone = Gone(self.group.clone());
        health::note_opening(&self.replica);
        let (tasks, queue) = channel::<ApplyTask>();
        self.tasks = Some(tasks);
        let group = self.group.clone();
        let apply = move || queue.iter().for_each(|task| group.send(Input::Applied(task.run())));
        // If the thread cannot start, the first task is dropped, which stops the replica.
        let applier = std::thread::Builder::new().name("apply".into()).spawn(apply);
        let mut next_tick = Instant::now() + TICK;
        loop {
            let wait = next_tick.saturating_duration_since(Instant::now());
            match self.inputs.recv_timeout(wait) {
                Ok(Input::Stop) | Err(RecvTimeoutError::Disconnected) => break,
                Ok(input) => self.take(input),
                Err(RecvTimeoutError::Timeout) => {}
            }
            let mut is_stopping = false;
            for _ in 0..ROUND_MAX {
                match self.inputs.try_recv() {
                    Ok(Input::Stop) => is_stopping = true,
                    Ok(input) => self.take(input),
                    Err(_) => break,
                }
            }
            self.finish_round(&mut next_tick);
            if is_stopping {
                break;
            }
        }
        self.transfer_leadership();
        self.tasks = None;
        let _ = applier.map(std::thread::JoinHandle::join);
    }

    pub(super) fn finish_round(&mut self, next_tick: &mut Instant) {
        self.begin_reads();
        let now = Instant::now();
        let is_tick = now >= *next_tick;
        if is_tick {
            // A process that was stopped for a while has missed time, not gained it.
            *next_tick = now + TICK;
            if let Some(age_us_max) = self.group.take_age_wanted() {
                self.step(Event::KeepFresh { age_us_max });
            }
            self.step(Event::Tick);
            let leader = self.group.status().and_then(|status| status.leader);
            self.forwarded.forget(now, self.group.election, leader);
            self.watch(now);
            self.tell_time();
        } else {
            self.step(Event::LogMoved);
        }
        if let Some(book) = self.shelf.machine.take_book() {
            self.take_book(book);
        }
        self.release();
        self.prepare();
        self.answer_remote();
        self.group.set_fresh(self.replica.fresh_us().filter(|_| self.knows_time()));
        if is_tick {
            let status = self.replica.status();
            self.health.note_state(&status);
            self.group.post(status);
        }
    }

    pub(super) fn take(&mut self, input: Input) {
        match input {
            Input::Propose(proposals) => self.propose(proposals),
            Input::Read(sender) => {
                self.group.heard();
                self.new_reads.push(sender);
            }
            Input::Question(mark, sender) => {
                self.group.heard();
                self.ask(mark, sender);
            }
            Input::Frame(from, frame) => {
                self.group.taken(&frame);
                self.receive(from, frame);
            }
            Input::Command(command, sender) => self.command(command, sender),
            Input::Lost(peer) => {
                self.forwarded.hurry(peer);
                self.long.remove(&peer);
                self.step(Event::Lost(peer));
            }
            Input::Applied(result) => self.step(Event::Applied(result)),
            Input::Silent(peer) => self.forwarded.hurry(peer),
            // What has become durable is looked at in every round.
            Input::LogMoved | Input::Stop => {}
        }
    }

    pub(super) fn token(&mut self) -> u64 {
        self.last_token += 1;
        self.last_token
    }

    fn receive(&mut self, from: ReplicaId, frame: Frame) {
        match frame {
            Frame::Replica(bytes) | Frame::Word(bytes) => match decode_shared(&bytes.into()) {
                // Who speaks is known from the link, not from what is said.
                Ok(envelope) if envelope.from == from => self.step(Event::Received(envelope)),
                Ok(envelope) => {
                    tracing::warn!(%from, claimed = %envelope.from, "a message in another's name");
                }
                Err(error) => tracing::warn!(%from, %error, "a message that cannot be read"),
            },
            Frame::Forward(bytes) => match Forward::decode(&bytes) {
                Some(forward) => self.take_forward(from, forward),
                None => tracing::warn!(%from, "a forward that cannot be read"),
            },
            Frame::ForwardAnswer(bytes) => match Answer::decode(&bytes) {
                Some(answer) => self.take_answer(&answer),
                None => tracing::warn!(%from, "an answer that cannot be read"),
            },
            Frame::PeerAddresses(bytes) => match PeerAddresses::decode(&bytes) {
                Some(book) => self.take_book(book),
                None => tracing::warn!(%from, "a list of nodes that cannot be read"),
            },
            Frame::Question(bytes) => self.take_question(from, &bytes),
            Frame::QuestionAnswer(bytes) => self.take_question_answer(from, &bytes),
            Frame::Time(bytes) => self.take_time(from, &bytes),
        }
    }

    /// One question to the quorum serves all reads that wait.
    fn begin_reads(&mut self) {
        if self.new_reads.is_empty() || !self.knows_time() {
            return;
        }
        let token = self.token();
        self.reads.insert(token, std::mem::take(&mut self.new_reads));
        self.step(Event::Read { token });
    }

    fn command(&mut self, command: Command, sender: oneshot::Sender<Result<(), String>>) {
        if self.role != Role::Leader {
            let leader = self.group.status().and_then(|status| status.leader);
            let nodes = self.group.nodes();
            let text = match leader.and_then(|leader| nodes.get(leader)) {
                Some(node) => format!("READONLY node {} leads: ask {}", node.id, node.address),
                None => refusal_text(&RejectReason::NotLeader { leader: None }),
            };
            let _ = sender.send(Err(text));
            return;
        }
        match command {
            Command::Transfer(to) => {
                self.step(Event::Transfer { to });
                let _ = sender.send(Ok(()));
            }
            Command::StepDown => {
                let sent = match self.transfer_to_successor() {
                    true => Ok(()),
                    false => Err("NOREPLICAS no other node is up to date".to_owned()),
                };
                let _ = sender.send(sent);
            }
            Command::Add(node) => self.add(&node, sender),
            Command::Promote(id) => self.promote(id, sender),
            Command::Remove { id, force } => self.remove(id, force, sender),
        }
    }

    /// What a new leader proposes before it takes anything from clients.
    fn prepare(&mut self) {
        if self.role != Role::Leader || self.prepared_in == self.term() {
            return;
        }
        let entries = keyspaces_missing(self.replica.db());
        if !entries.is_empty()
            && !matches!(self.offer_entries(entries), Some(Outcome::Accepted { .. }))
        {
            return;
        }
        self.prepared_in = self.term();
    }

    pub(super) fn step(&mut self, event: Event) {
        let mut output = std::mem::take(&mut self.output);
        self.replica.set_time(clock::steady_us());
        let failed = self.replica.step(event, &mut output);
        self.note_failure(failed);
        if let (Some(task), Some(tasks)) = (output.apply.take(), &self.tasks) {
            let _ = tasks.send(task);
        }
        self.send(&output);
        for outcome in output.outcomes.drain(..) {
            self.take_outcome(outcome);
        }
        output.clear();
        self.output = output;
    }

    pub(super) fn note_failure(&self, result: strandline_replication::Result<()>) {
        match result {
            Ok(()) => {}
            Err(Error::Stopped { .. }) if self.group.has_stopped() => {}
            Err(error @ Error::Message { .. }) => {
                tracing::debug!(%error, "a peer's message was refused");
            }
            Err(error) => {
                self.group.stopped();
                tracing::error!(%error, "the replica has stopped; others take over, and this node opens again");
            }
        }
    }

    fn send(&mut self, output: &Output) {
        for envelope in &output.messages {
            let mut bytes = Vec::new();
            encode(envelope, &mut bytes);
            if let Body::Append { previous, previous_term, .. } = &envelope.message.body
                && bytes.len() > PIECE_LEN
            {
                // It leaves in pieces, and is not queued again behind itself.
                // As long as a peer has not answered it is sent again with each sign of life, and would leave once for each.
                let long = (*previous, *previous_term, bytes.len());
                if self.long.insert(envelope.to, long) == Some(long)
                    && self.peers.is_sending(envelope.to)
                {
                    continue;
                }
            }
            let is_word = matches!(
                envelope.message.body,
                Body::Heartbeat { .. }
                    | Body::HeartbeatAnswer { .. }
                    | Body::VoteRequest { .. }
                    | Body::VoteAnswer { .. }
                    | Body::ReadRequest { .. }
                    | Body::ReadAnswer { .. }
            );
            let frame = if is_word { Frame::Word(bytes) } else { Frame::Replica(bytes) };
            // What is lost is sent again when the peer has been heard.
            self.peers.send(envelope.to, frame);
        }
    }

    fn take_outcome(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::Readable { token, .. } => {
                for sender in self.reads.remove(&token).unwrap_or_default() {
                    let _ = sender.send(Ok(()));
                }
            }
            Outcome::Refused { token, reason } => {
                let text = refusal_text(&reason);
                for sender in self.reads.remove(&token).unwrap_or_default() {
                    let _ = sender.send(Err(text.clone()));
                }
                if let Some(sender) = self.commands.remove(&token) {
                    let _ = sender.send(Err(text));
                }
            }
            Outcome::Accepted { token, .. } => {
                if let Some(sender) = self.commands.remove(&token) {
                    let _ = sender.send(Ok(()));
                }
            }
            Outcome::RoleChanged { role, term, leader } => {
                self.role = role;
                tracing::info!(?role, term = term.0, leader = leader.map(|id| id.0), "new role");
                self.group.post(self.replica.status());
            }
            // Applied entries answer for themselves, and a restored state for those that it replaced; the board tells the watermarks.
            Outcome::Overwritten { .. }
            | Outcome::Unknown { .. }
            | Outcome::Committed(_)
            | Outcome::MinMatchIndex(_) => {}
        }
    }
}

/// A thread that ends in a panic has stopped the replica: the node opens again, instead of seeming to be there.
struct Gone(Arc<Group>);

impl Drop for Gone {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.stopped();
        }
    }
}

#[cfg(test)]
mod tests {
    /// Each life began at 1, and the answer to the first write of one could be taken for that of the next one's.
    #[test]
    fn two_lives_do_not_begin_alike() {
        assert_ne!(super::first_token(), super::first_token());
    }
}
