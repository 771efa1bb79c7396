//! Keeps the writes that wait to enter the log, and appends them when they may.
//!
//! A proposal takes one of these paths, which `take` and `route` choose:
//!
//! ```text
//! follower ---------------------> forward to the leader, which takes one of the paths below
//! leader, with an executor -----> Execution --> Input::Round --> append_rounds --> log
//! leader, with a large entry ---> Fragmenter --> append_fragments ---------------> log
//! leader, otherwise ------------> offer, together with other proposals ----------> log
//! ```
//!
//! A leader *holds* proposals while it cannot append, for example during a membership change, and
//! tries them again at the end of each pass (see `Input`). Once a proposal is in the log, it is
//! registered in `Shared`, and the thread that applies its entries completes it.
//!
//! An *executor* runs requests on the leader before they are logged. A *round* is one batch of
//! those requests, whose changes become one log entry (see `execution`).

use std::collections::VecDeque;

use strandline_disk::canary;
use strandline_engine::{Entry, EntryHeader};

use super::interface::{Standing, StepError};
use super::leadership::{Leadership, Takeover};
use super::mode::ModeLayer;
use super::proposals::forwarding::Forwarding;
use super::proposals::fragments::{Fragmenter, Source, Step};
use super::{
    Accepted, Effects, Failure, LogId, NodeId, NodeList, Now, Proposal, Refusal, Round, Shared,
    Waiter, keyspace_entries,
};
use crate::{Index, RaftReplica};

/// Proposals are offered to the replica together up to this size. A larger one is offered alone, so
/// that no other proposal is refused because of its size.
const OFFER_LEN_MAX: usize = 64 << 10;

/// A step appends no further proposal after this many bytes, so that it cannot delay a heartbeat.
const STEP_LEN_MAX: usize = 4 << 20;

/// A step appends no further fragment after this many bytes. Each is also copied for every peer
/// before the next heartbeat leaves, and a large write keeps all processors busy meanwhile.
const STEP_FRAGMENTS_LEN_MAX: usize = 1 << 20;

/// A proposal that has not been appended or forwarded yet.
#[derive(Debug)]
struct Queued {
    proposal: Proposal,
    /// For a proposal that a peer forwarded, the only term in which it may be appended.
    term: Option<u64>,
}

impl Queued {
    fn source(&self) -> Source {
        let client = self.proposal.waiter.tag.client;
        if self.term.is_some() { Source::Peer(NodeId(client)) } else { Source::Client(client) }
    }
}

/// Consecutive proposals that are appended together.
#[derive(Default)]
struct Offer {
    entries: Vec<Vec<u8>>,
    len: usize,
    /// The number of entries in each proposal, and its waiter.
    waiters: Vec<(u64, Waiter)>,
}

/// The writes of one member that are not in the log yet.
#[derive(Debug, Default)]
pub(super) struct Unlogged {
    /// Proposals that cannot be appended yet, in their order. They wait for a membership change to
    /// end, for the log to accept more entries, or for earlier proposals to be applied before the
    /// executor starts.
    held: Vec<Queued>,
    /// The executor's rounds that wait for a membership change to end, for the log to accept more
    /// entries, or for the fragments of an earlier round.
    rounds: VecDeque<Round>,
    pub(super) fragmenter: Fragmenter,
    /// The bytes that the current step has appended.
    appended_len: usize,
    /// The keyspaces of the machine, and the term in which this leader last proposed the missing ones.
    keyspaces: Vec<String>,
    keyspaces_term: u64,
    /// The last term in which a request has [triggered](super::Executor::trigger) the executor.
    triggered_term: Option<u64>,
}

impl Unlogged {
    pub(super) fn new(keyspaces: Vec<String>, fragment_len: u32) -> Self {
        Self { keyspaces, fragmenter: Fragmenter::new(fragment_len), ..Self::default() }
    }

    pub(super) fn begin_step(&mut self) {
        self.appended_len = 0;
    }

    pub(super) fn push_round(&mut self, round: Round) {
        self.rounds.push_back(round);
    }

    /// Makes the next pass route a proposal of this node again.
    pub(super) fn hold(&mut self, proposal: Proposal) {
        self.held.push(Queued { proposal, term: None });
    }

    /// Whether a proposal or a round cannot be appended yet.
    pub(super) fn has_held(&self) -> bool {
        !self.held.is_empty() || !self.rounds.is_empty()
    }

    /// Whether this node leads, and passes all proposals to its executor.
    pub(super) fn is_executing(&self, shared: &Shared, standing: Standing) -> bool {
        let is_triggered = self.triggered_term == Some(standing.term);
        standing.is_leader()
            && shared
                .execution()
                .is_some_and(|execution| is_triggered || execution.trigger().is_none())
    }

    /// Logs proposals unchanged again, until one triggers the executor.
    pub(super) fn bypass_executor(&mut self) {
        self.triggered_term = None;
    }
}

/// The unlogged writes together with the parts of the member that they need, during one step.
pub(super) struct Appender<'a> {
    pub(super) unlogged: &'a mut Unlogged,
    pub(super) replica: &'a mut RaftReplica,
    pub(super) forwarding: &'a mut Forwarding,
    pub(super) leadership: &'a mut Leadership,
    pub(super) error: &'a mut StepError,
    pub(super) shared: &'a Shared,
    pub(super) mode: &'a ModeLayer,
    pub(super) nodes: &'a NodeList,
    pub(super) standing: Standing,
    pub(super) now: Now,
}

impl Appender<'_> {
    /// Appends proposals or queues them for the executor on the leader, and forwards or refuses
    /// them elsewhere. `term` is the one for which a peer has forwarded them.
    pub(super) fn propose(
        &mut self,
        proposals: impl IntoIterator<Item = Proposal>,
        term: Option<u64>,
        effects: &mut Effects,
    ) {
        self.take(proposals.into_iter().map(|proposal| Queued { proposal, term }), effects);
    }

    /// Tries again what has been waiting, except for the rounds.
    pub(super) fn retry(&mut self, effects: &mut Effects) {
        if !self.unlogged.held.is_empty()
            && (self.replica.has_stopped() || !self.is_changing_members())
        {
            let held = std::mem::take(&mut self.unlogged.held);
            self.take(held.into_iter(), effects);
        }
        if self.standing.is_leader() {
            // A refusal is retried in the next pass.
            let _ = self.propose_keyspaces();
        }
        self.append_fragments();
    }

    fn take(&mut self, proposals: impl Iterator<Item = Queued>, effects: &mut Effects) {
        let mut offer = Offer::default();
        for queued in proposals {
            // A stopped replica keeps its role, so it could otherwise hold proposals for ever.
            if self.replica.has_stopped() {
                queued.proposal.waiter.fail(Failure::Refused(Refusal::Stopped));
                continue;
            }

            // Until it knows the time, a leader cannot stamp an entry, and so is none for writers.
            if self.standing.is_leader() && !self.shared.time().is_known() {
                queued.proposal.waiter.fail(Failure::Refused(Refusal::NoLeader));
                continue;
            }

            if let Some(refusal) = self.leadership.takeover.as_ref().and_then(Takeover::refusal)
                && self.standing.is_leader()
                && self.has_command(&queued.proposal)
            {
                queued.proposal.waiter.fail(Failure::Refused(refusal.clone()));
                continue;
            }

            if self.standing.is_leader()
                && !self.unlogged.is_executing(self.shared, self.standing)
                && self.has_command(&queued.proposal)
            {
                // The executor starts from the committed state, so the proposals that were logged
                // without it must be applied first. Later proposals queue behind this one.
                let is_settled = offer.entries.is_empty()
                    && self.unlogged.held.is_empty()
                    && self.unlogged.fragmenter.len() == 0
                    && !self.shared.registry.has_unfinished();
                if !is_settled && !canary!("group/executor-triggered-early") {
                    self.unlogged.held.push(queued);
                    continue;
                }
                self.unlogged.triggered_term = Some(self.standing.term);

                // A round without proposals may have started the executor earlier in this term.
                if let Some(execution) = self.shared.execution() {
                    execution.invalidate();
                }
            }

            if self.unlogged.is_executing(self.shared, self.standing)
                && let Some(execution) = self.shared.execution()
            {
                let Queued { proposal, term } = queued;
                let origin = term.map(|_| NodeId(proposal.waiter.tag.client));
                execution.submit(proposal, origin, term.unwrap_or(self.standing.term));
                continue;
            }

            let source = queued.source();
            let is_fragmented = self.unlogged.fragmenter.takes(&queued.proposal.entries, source);
            if !is_fragmented && !self.has_log_space(&offer, &queued.proposal) {
                self.unlogged.held.push(queued);
                continue;
            }
            let Some(proposal) = self.route(queued, effects) else { continue };
            if is_fragmented {
                self.queue_fragmented(proposal, source);
                continue;
            }

            let Proposal { entries, waiter } = proposal;
            let len: usize = entries.iter().map(Vec::len).sum();
            if offer.len + len > OFFER_LEN_MAX {
                self.offer(std::mem::take(&mut offer));
            }
            offer.len += len;
            offer.waiters.push((entries.len() as u64, waiter));
            offer.entries.extend(entries);
        }
        self.offer(offer);
    }

    /// Whether a proposal has a request that [triggers](super::Executor::trigger) the executor.
    fn has_command(&self, proposal: &Proposal) -> bool {
        let trigger = self.shared.execution().and_then(|execution| execution.trigger());
        trigger.is_some_and(|trigger| proposal.entries.iter().any(|entry| trigger(entry)))
    }

    /// Returns the proposal if it is to be appended now. Otherwise holds, forwards or refuses it.
    fn route(&mut self, queued: Queued, effects: &mut Effects) -> Option<Proposal> {
        // Later proposals queue behind held ones, to keep their order.
        if !self.unlogged.held.is_empty() || self.is_changing_members() {
            self.unlogged.held.push(queued);
            return None;
        }

        let Queued { mut proposal, term } = queued;
        let is_proposable = |entry: &Vec<u8>| {
            Entry::decode(Index(0), entry).is_ok_and(|entry| !entry.header.kind.is_fragmenting())
        };
        let is_well_formed =
            !proposal.entries.is_empty() && proposal.entries.iter().all(is_proposable);
        let checked = match (term, self.standing.leader) {
            _ if !is_well_formed => Err(Refusal::Invalid("malformed log entry".into())),
            _ if self.standing.is_leader()
                && term.is_none_or(|term| term == self.standing.term) =>
            {
                self.mode.check_in_sync().and_then(|()| self.propose_keyspaces())
            }
            (None, Some(leader)) if leader != self.nodes.own => {
                self.forward(leader, proposal, effects);
                return None;
            }
            // No leader is known, or a peer has forwarded the proposal for a term that this node
            // does not lead. A forwarded proposal is never passed on to a third node.
            _ => Err(Refusal::NoLeader),
        };

        if let Err(refusal) = checked {
            proposal.waiter.fail(Failure::Refused(refusal));
            return None;
        }

        for entry in &mut proposal.entries {
            EntryHeader::stamp_time(entry, self.time_ms()).expect("the header was checked");
        }
        Some(proposal)
    }

    /// Whether the log has room for `proposal` after `offer`.
    fn has_log_space(&self, offer: &Offer, proposal: &Proposal) -> bool {
        let len = offer.len + proposal.entries.iter().map(Vec::len).sum::<usize>();
        let count = offer.entries.len() + proposal.entries.len();
        !self.standing.is_leader() || self.may_append(count, len)
    }

    /// Whether the log accepts `count` entries of `len` bytes now. If not, the caller tries again
    /// in a later pass. The log's hook starts one when it has preallocated segments or synced
    /// entries, and so does each tick.
    fn may_append(&self, count: usize, len: usize) -> bool {
        // If the segments for these entries would fill the disk, do not reserve them. The entries
        // pass this check, and the append then refuses them.
        let db = self.replica.engine();
        self.unlogged.appended_len < STEP_LEN_MAX
            && !self.replica.is_throttling()
            && (!db.has_room_for_segments(len) || db.log().reserve(count, len))
    }

    fn is_changing_members(&self) -> bool {
        // The entry that ends a joint membership may still be waiting for a segment of the log.
        self.standing.is_leader() && (self.replica.is_changing() || self.replica.waits_for_disk())
    }

    /// Proposes the machine's missing keyspaces, once per term and before any command.
    fn propose_keyspaces(&mut self) -> Result<(), Refusal> {
        if self.unlogged.keyspaces_term != self.standing.term {
            let entries = keyspace_entries(self.replica.engine(), &self.unlogged.keyspaces)
                .map_err(|error| Refusal::Invalid(error.to_string()))?;
            if !entries.is_empty() {
                self.append(entries)?;
            }
            self.unlogged.keyspaces_term = self.standing.term;
        }
        Ok(())
    }

    /// Appends a batch of proposals, and registers or fails each of their waiters.
    fn offer(&mut self, offer: Offer) {
        if offer.entries.is_empty() {
            return;
        }
        // A batch is refused as a whole. While disk space is short, append each proposal alone, so
        // that one which adds data does not get the deletions of other clients refused.
        if offer.waiters.len() > 1 && self.replica.is_short_of_space() {
            let mut rest = offer.entries.into_iter();
            for (count, waiter) in offer.waiters {
                let taken = usize::try_from(count).expect("the entries are in memory");
                let entries: Vec<_> = rest.by_ref().take(taken).collect();
                let len = entries.iter().map(Vec::len).sum();
                self.offer(Offer { entries, len, waiters: vec![(count, waiter)] });
            }
            return;
        }

        let mut appended = self.append(offer.entries);
        for (count, waiter) in offer.waiters {
            match &mut appended {
                Ok(first) => {
                    self.shared.register(*first, count, waiter);
                    first.index.0 += count;
                }
                // The log failed during the append, so it may have the entries.
                Err(Refusal::Stopped) if self.error.has_occurred() => waiter.fail(Failure::Unknown),
                Err(refusal) => waiter.fail(Failure::Refused(refusal.clone())),
            }
        }
    }

    /// Appends the rounds of the executor, up to one that has no entry. Returns the serial number of
    /// that one. The caller must start to confirm it, and then call this again.
    pub(super) fn append_rounds(&mut self) -> Option<u64> {
        let execution = self.shared.execution()?;
        while let Some(round) = self.unlogged.rounds.front() {
            // A round has read the changes of earlier ones, so it must not pass their fragments.
            if self.unlogged.fragmenter.has_source(Source::Executor)
                && !canary!("group/round-overtakes-fragments")
            {
                return None;
            }

            let entries = round.entries();
            let is_whole =
                entries.iter().all(|entry| entry.len() <= self.unlogged.fragmenter.entry_len_max());
            let must_wait = is_whole
                && !entries.is_empty()
                && self.standing.is_leader()
                && !self.replica.has_stopped()
                && (self.is_changing_members()
                    || !self.may_append(entries.len(), round.entries_len()));
            if must_wait {
                return None;
            }

            let round = self.unlogged.rounds.pop_front().expect("the front was just examined");
            match execution.accept(round) {
                None => {}
                Some(Accepted::Confirm(serial)) if canary!("group/reply-without-confirmation") => {
                    execution.confirm(serial, Ok(()));
                }
                Some(Accepted::Confirm(serial)) => return Some(serial),
                Some(Accepted::Append { entries, waiter, .. }) => {
                    let proposal = Proposal { entries, waiter };
                    match self.mode.check_in_sync().and_then(|()| self.propose_keyspaces()) {
                        Err(refusal) => self.refuse(proposal.waiter, Source::Executor, refusal),
                        Ok(()) if !is_whole => {
                            self.queue_fragmented(proposal, Source::Executor);
                            self.append_fragments();
                        }
                        Ok(()) => _ = self.append_alone(proposal, Source::Executor),
                    }
                }
            }
        }
        None
    }

    /// Queues a proposal that has a large entry, or that must stay behind one.
    fn queue_fragmented(&mut self, proposal: Proposal, source: Source) {
        if let Err(refusal) = self.replica.check_proposal(&proposal.entries) {
            self.note_refusal(&refusal);
            self.refuse(proposal.waiter, source, refusal);
        } else if self.replica.is_too_much_waiting(self.unlogged.fragmenter.len()) {
            self.refuse(proposal.waiter, source, Refusal::Overloaded);
        } else {
            self.unlogged.fragmenter.push(proposal, source, self.standing.term);
        }
    }

    /// Appends the next fragments of large entries, and the proposals whose fragments are complete.
    fn append_fragments(&mut self) {
        while !self.unlogged.fragmenter.is_idle() {
            if self.replica.has_stopped() {
                return self.refuse_fragmented(None, &Refusal::Stopped);
            }
            self.refuse_fragmented(
                self.standing.is_leader().then_some(self.standing.term),
                &Refusal::NoLeader,
            );

            // Under overload, wait instead of refusing. A large write often causes the write stall
            // itself by filling the memtables, and would then never complete.
            let (count, len) = self.unlogged.fragmenter.next_size();
            if self.unlogged.fragmenter.is_idle()
                || self.unlogged.appended_len >= STEP_FRAGMENTS_LEN_MAX
                || self.is_changing_members()
                || self.replica.is_overloaded()
                || !self.may_append(count, len)
            {
                return;
            }

            match self.unlogged.fragmenter.next(self.replica.engine(), self.replica.committed()) {
                Step::Wait => return,
                Step::Append(entry) => match self.append(vec![entry]) {
                    Ok(position) => self.unlogged.fragmenter.appended(position.index),
                    // The discard belongs to no waiting proposal, and the next pass repeats it.
                    Err(_) if self.unlogged.fragmenter.is_discarding() => return,
                    Err(refusal) => {
                        let Some((proposal, source)) = self.unlogged.fragmenter.give_up() else {
                            return;
                        };
                        self.refuse(proposal.waiter, source, refusal);
                    }
                },
                Step::Finish => self.finish_fragmented(),
            }
        }
    }

    /// Appends the proposal whose fragments are all in the log.
    fn finish_fragmented(&mut self) {
        let (mut proposal, source, has_fragments) = self.unlogged.fragmenter.finish();

        // Other entries have been appended since this proposal was stamped. Stamp it again, so that
        // it does not judge expiry by an earlier time than they did.
        if source != Source::Executor {
            for entry in &mut proposal.entries {
                EntryHeader::stamp_time(entry, self.time_ms()).expect("the header was checked");
            }
        }

        // The in-sync set may have shrunk since the proposal was queued.
        let is_appended = match self.mode.check_in_sync() {
            Ok(()) => self.append_alone(proposal, source),
            Err(refusal) => {
                self.refuse(proposal.waiter, source, refusal);
                false
            }
        };
        // The fragments are in the log without their `JOIN`, so they must be discarded.
        if !is_appended && has_fragments {
            self.unlogged.fragmenter.abandon(self.standing.term);
        }
    }

    /// Refuses the proposals that wait for their fragments, if none could be appended for too long.
    pub(super) fn refuse_stuck_fragmented(&mut self) {
        while self.unlogged.fragmenter.is_stuck(self.now.steady_us)
            && let Some((proposal, source)) = self.unlogged.fragmenter.give_up()
        {
            self.refuse(proposal.waiter, source, Refusal::Overloaded);
        }
    }

    /// Refuses the proposals that wait for their fragments, unless they are for `term`.
    fn refuse_fragmented(&mut self, term: Option<u64>, refusal: &Refusal) {
        while let Some((proposal, source)) = self.unlogged.fragmenter.take_outdated(term) {
            self.refuse(proposal.waiter, source, refusal.clone());
        }
    }

    /// Refuses the proposals that wait for a place in the log, except for those in the executor.
    pub(super) fn refuse_held(&mut self, refusal: &Refusal) {
        self.refuse_fragmented(None, refusal);
        for Queued { proposal, .. } in self.unlogged.held.drain(..) {
            proposal.waiter.fail(Failure::Refused(refusal.clone()));
        }
    }

    /// Like [`append_rounds`](Self::append_rounds), but refuses the rounds that have entries.
    pub(super) fn refuse_rounds(&mut self, refusal: &Refusal) -> Option<u64> {
        let execution = self.shared.execution()?;
        while let Some(round) = self.unlogged.rounds.pop_front() {
            match execution.accept(round) {
                None => {}
                Some(Accepted::Confirm(serial)) => return Some(serial),
                Some(Accepted::Append { waiter, .. }) => execution.refuse_append(waiter, refusal),
            }
        }
        execution.refuse_queued(refusal);
        None
    }

    /// Refuses everything that is not in the log, before a shutdown.
    pub(super) fn close(&mut self) {
        self.refuse_held(&Refusal::Closed);
        if let Some(execution) = self.shared.execution() {
            execution.lead(None, &Refusal::Closed);
            // The executor no longer leads, so `accept` refuses the proposals of each round.
            for round in self.unlogged.rounds.drain(..) {
                execution.accept(round);
            }
        }
    }

    /// Appends one proposal, or reports why not. Returns whether it was appended.
    fn append_alone(&mut self, proposal: Proposal, source: Source) -> bool {
        let Proposal { entries, waiter } = proposal;
        let count = entries.len() as u64;
        match self.append(entries) {
            Ok(first) => {
                self.shared.register(first, count, waiter);
                return true;
            }
            // The log failed during the append, so it may have the entries.
            Err(Refusal::Stopped) if self.error.has_occurred() => {
                self.follow_role();
                waiter.fail(Failure::Unknown);
            }
            Err(refusal) => self.refuse(waiter, source, refusal),
        }
        false
    }

    /// Appends all entries or none, and returns the position of the first. They cannot be committed
    /// before the replica's next step.
    fn append(&mut self, entries: Vec<Vec<u8>>) -> Result<LogId, Refusal> {
        let len: usize = entries.iter().map(Vec::len).sum();
        let refusal = match self.replica.offer(entries) {
            Ok(Ok(first)) => {
                // Rounds, fragments and forwarded proposals are valid in only one term, and have
                // been checked against `self.standing.term`.
                assert_eq!(
                    first.term, self.standing.term,
                    "the member knows the term in which it appends"
                );
                self.unlogged.appended_len += len;
                return Ok(first);
            }
            // Do not redirect the client. Any node accepts writes, so it should retry here.
            Ok(Err(Refusal::NotLeader(leader))) => Refusal::LeaderUnreachable(leader),
            Ok(Err(refusal)) => refusal,
            Err(error) => {
                self.error.note(error);
                Refusal::Stopped
            }
        };
        self.note_refusal(&refusal);
        Err(refusal)
    }

    /// Reports that a proposal was not appended. An executor must also drop its later rounds.
    fn refuse(&self, waiter: Waiter, source: Source, refusal: Refusal) {
        match (source, self.shared.execution()) {
            (Source::Executor, Some(execution)) => execution.refuse_append(waiter, &refusal),
            _ => waiter.fail(Failure::Refused(refusal)),
        }
    }

    fn note_refusal(&mut self, refusal: &Refusal) {
        // If the followers lack space, the refusal says nothing about this node's disk.
        if *refusal == Refusal::DiskFull && !self.replica.is_quorum_full() {
            self.leadership.health.note_disk_full();
        }
    }

    /// Sends a proposal to the leader. It is never sent again, because it might be executed twice.
    fn forward(&mut self, leader: NodeId, proposal: Proposal, effects: &mut Effects) {
        let is_traceable = !self.nodes.own().is_witness;
        let now_us = self.now.steady_us;
        self.forwarding.send(proposal, (leader, self.standing.term), is_traceable, now_us, effects);
    }

    /// Lets the executor run exactly while this replica leads, knows the time and is not a witness.
    pub(super) fn follow_role(&self) {
        let Some(execution) = self.shared.execution() else { return };
        if self.replica.has_stopped() {
            return execution.lead(None, &Refusal::Stopped);
        }
        let can_execute = self.standing.is_leader()
            && self.shared.time().is_known()
            && !self.nodes.own().is_witness;
        execution.lead(can_execute.then_some(self.standing.term), &Refusal::NoLeader);
        execution.wake();
    }

    fn time_ms(&self) -> u64 {
        self.shared.time().stamp_ms(self.now)
    }
}
